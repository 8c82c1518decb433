package kv

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"unicode/utf16"
)

// identity is a snapshot of the credentials directory: the client's certificate and the CAs that it trusts.
type identity struct {
	dir         string
	ca          []byte
	certificate []byte
	key         []byte
	config      *tls.Config
}

func readIdentity(dir string) (*identity, error) {
	id := &identity{dir: dir}
	for name, content := range map[string]*[]byte{"ca.crt": &id.ca, "tls.crt": &id.certificate, "tls.key": &id.key} {
		text, err := readText(filepath.Join(dir, name))
		if err != nil && !(errors.Is(err, fs.ErrNotExist) && name != "ca.crt") {
			return nil, fmt.Errorf("failed to read the credentials: %w", err)
		}
		*content = []byte(text)
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(id.ca) {
		return nil, fmt.Errorf("%s contains no certificate in PEM format", filepath.Join(dir, "ca.crt"))
	}
	id.config = &tls.Config{RootCAs: roots, MinVersion: tls.VersionTLS12}
	if len(id.certificate)+len(id.key) > 0 {
		pair, err := tls.X509KeyPair(id.certificate, id.key)
		if err != nil {
			return nil, fmt.Errorf("failed to load tls.crt and tls.key from %s: %w", dir, err)
		}
		id.config.Certificates = []tls.Certificate{pair}
	}
	return id, nil
}

// reload returns the directory's current credentials if they have changed and are valid, and otherwise id itself.
func (id *identity) reload() *identity {
	if id == nil {
		return nil
	}
	current, err := readIdentity(id.dir)
	if err != nil || bytes.Equal(current.ca, id.ca) && bytes.Equal(current.certificate, id.certificate) &&
		bytes.Equal(current.key, id.key) {
		return id
	}
	return current
}

// token returns the bearer token, or "" if there is none. It reads the file on every call, because Kubernetes rotates
// the token.
func (id *identity) token() (string, error) {
	if id == nil {
		return "", nil
	}
	token, err := readText(filepath.Join(id.dir, "token"))
	if errors.Is(err, fs.ErrNotExist) {
		return "", nil
	}
	if err == nil && strings.ContainsFunc(token, func(r rune) bool { return r <= ' ' || r > '~' }) {
		err = fmt.Errorf("%s: a token must be printable ASCII without spaces", filepath.Join(id.dir, "token"))
	}
	return token, err
}

// readText reads a small UTF-8 or UTF-16 file, without its byte order mark and surrounding whitespace.
func readText(path string) (string, error) {
	content, err := os.ReadFile(path)
	text := string(content)
	for bom, order := range map[string]binary.ByteOrder{"\xff\xfe": binary.LittleEndian, "\xfe\xff": binary.BigEndian} {
		if bytes.HasPrefix(content, []byte(bom)) {
			units := make([]uint16, len(content)/2)
			for i := range units {
				units[i] = order.Uint16(content[2*i:])
			}
			text = string(utf16.Decode(units))
		}
	}
	return strings.TrimSpace(strings.TrimPrefix(text, "\ufeff")), err
}
