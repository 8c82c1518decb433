package kv

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"
)

// Where pods have their credentials.
const podCredentials = "/var/run/dynamo"

// Option is a choice for [Open].
type Option func(*settings)

type settings struct {
	bucket      string
	endpoints   []string
	credentials string
	operation   time.Duration
	attempt     time.Duration
	trace       TraceFunc
	quorum      Quorum
}

// TraceFunc is called when an operation such as "get" begins. It returns the span's `traceparent`, as W3C spells it, which
// goes to the node (empty: none), and what to call when the operation has ended.
type TraceFunc func(ctx context.Context, operation, bucket string) (traceparent string, ended func(error))

// Bucket says where the keys are: 1 to 63 characters of a-z, 0-9 and "-". Without it, they are in the bucket "default".
func Bucket(name string) Option {
	return func(s *settings) { s.bucket = name }
}

// Endpoint names the nodes as host:port, in several arguments or with commas. A name may stand for many nodes, as that of a
// headless Service does: each of its addresses gets a connection. With credentials, "http://" before it means plaintext.
func Endpoint(endpoints ...string) Option {
	return func(s *settings) { s.endpoints = endpoints }
}

// Credentials names a folder with ca.crt, and a token, or tls.crt and tls.key. The client then speaks TLS. The files may
// change at any time.
func Credentials(folder string) Option {
	return func(s *settings) { s.credentials = folder }
}

// Timeout ends each operation with all its repetitions (2 s), and each attempt at one node (500 ms). A context may end an
// operation sooner.
func Timeout(operation, attempt time.Duration) Option {
	return func(s *settings) { s.operation, s.attempt = operation, attempt }
}

// Trace has every operation reported, for spans.
func Trace(trace TraceFunc) Option {
	return func(s *settings) { s.trace = trace }
}

// Where the nodes are, and who the client is; no identity means plaintext.
func (s *settings) find() ([]endpoint, *identity, error) {
	if s.operation <= 0 || s.attempt <= 0 {
		return nil, nil, errors.New("a timeout must be longer than nothing")
	}
	folder := firstOf(s.credentials, os.Getenv("DYNAMO_CREDENTIALS"))
	if folder == "" {
		if _, err := os.Stat(podCredentials); err == nil {
			folder = podCredentials
		}
	}
	named := strings.Join(s.endpoints, ",")
	named = firstOf(named, os.Getenv("DYNAMO_ENDPOINT"))
	if strings.TrimSpace(named) == "" && folder != "" {
		content, err := readText(filepath.Join(folder, "endpoint"))
		if err != nil && !errors.Is(err, os.ErrNotExist) {
			return nil, nil, err
		}
		named = content
	}
	endpoints, scheme, err := parseEndpoints(named)
	switch {
	case err != nil:
		return nil, nil, err
	case scheme == "http":
		return endpoints, nil, nil
	case folder == "" && scheme == "https":
		return nil, nil, errors.New("https:// needs credentials: a folder with the cluster's ca.crt")
	case folder == "":
		return endpoints, nil, nil
	}
	identity, err := readIdentity(folder)
	return endpoints, identity, err
}

func firstOf(texts ...string) string {
	for _, text := range texts {
		if text != "" {
			return text
		}
	}
	return ""
}

// A node, or a name with an address for each node.
type endpoint struct {
	host, port string
}

func (e endpoint) String() string { return net.JoinHostPort(e.host, e.port) }

// Reads a list as people write it, with commas or on lines of its own, and what all of it begins with, http or https.
func parseEndpoints(list string) (endpoints []endpoint, scheme string, err error) {
	for _, text := range strings.FieldsFunc(list, func(r rune) bool { return r == ',' || r == '\n' }) {
		text = strings.TrimSpace(text)
		if text == "" {
			continue
		}
		endpoint, with, err := parseEndpoint(text)
		if err != nil {
			return nil, "", fmt.Errorf("the endpoint %q cannot be used: %w", text, err)
		}
		if with != "" && scheme != "" && with != scheme {
			return nil, "", errors.New("endpoints begin with http:// and with https://: a client speaks one of them")
		}
		scheme = firstOf(with, scheme)
		endpoints = append(endpoints, endpoint)
	}
	if endpoints == nil {
		return nil, "", errors.New("no endpoint is given: set DYNAMO_ENDPOINT, or pass kv.Endpoint, with host:port of a node")
	}
	return endpoints, scheme, nil
}

func parseEndpoint(text string) (e endpoint, scheme string, err error) {
	address := text
	if strings.Contains(text, "://") {
		parsed, err := url.Parse(text)
		if err != nil || parsed.Scheme != "http" && parsed.Scheme != "https" || strings.Trim(parsed.Path, "/") != "" {
			return e, "", errors.New("it is not host:port")
		}
		scheme, address = parsed.Scheme, parsed.Host
	}
	e.host, e.port, err = net.SplitHostPort(address)
	if err != nil && strings.Contains(err.Error(), "missing port") {
		return e, "", errors.New("the port is missing, as in 127.0.0.1:7700")
	}
	port, notNumber := strconv.ParseUint(e.port, 10, 16)
	if err != nil || notNumber != nil || port == 0 || e.host == "" || strings.ContainsAny(e.host, "/ ") {
		return e, "", errors.New("it is not host:port")
	}
	return e, scheme, nil
}
