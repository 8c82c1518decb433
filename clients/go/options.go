package kv

import (
	"cmp"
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

// podCredentials is the credentials directory inside a pod.
const podCredentials = "/var/run/dynamo"

// Option configures [Open].
type Option func(*settings)

type settings struct {
	bucket         string
	endpoints      []string
	credentials    string
	timeout        time.Duration
	attemptTimeout time.Duration
	trace          TraceFunc
	quorum         Quorum
	isBackground   bool
	// Nil until an option or resolveRouting sets them.
	routing, hedging *bool
	zone             *string
}

// TraceFunc is called at the start of an operation such as "get". It returns the span's W3C `traceparent`, which is
// sent to the node unless it is empty, and a function that is called when the operation ends.
//
// The text of the error that end receives is only a reason or a kind, such as QUORUM_NOT_MET, and never contains a key.
// [errors.Is] and [errors.As] find the operation's error. A conflict that only reports an absent key is passed as nil.
type TraceFunc func(ctx context.Context, operation, bucket string) (traceparent string, end func(error))

// Bucket selects the bucket: 1 to 63 characters of a-z, 0-9 and "-". The default is "default".
func Bucket(name string) Option {
	return func(s *settings) { s.bucket = name }
}

// Endpoint sets the nodes' addresses as host:port, in separate arguments or separated by commas. If a host name
// resolves to several addresses, as a headless Service does, the client connects to each. The prefix "http://"
// selects plaintext even if there are credentials.
func Endpoint(endpoints ...string) Option {
	return func(s *settings) { s.endpoints = endpoints }
}

// Credentials enables TLS with a directory that contains ca.crt and either token, or tls.crt and tls.key. The client
// reloads the files when they change.
func Credentials(dir string) Option {
	return func(s *settings) { s.credentials = dir }
}

// Timeout sets the timeout of an operation including its retries (default 2 s), and of each attempt on one node
// (default 500 ms). A context can end an operation sooner.
func Timeout(operation, attempt time.Duration) Option {
	return func(s *settings) { s.timeout, s.attemptTimeout = operation, attempt }
}

// Trace sets a hook that is called for every operation, for example to create spans.
func Trace(trace TraceFunc) Option {
	return func(s *settings) { s.trace = trace }
}

// Routing sets whether the client sends single-key requests directly to a replica of the key, on one multiplexed stream
// per node. The default is DYNAMO_ROUTING ("on" or "off"), else on. The client uses its endpoints for as long as it
// cannot reach the replicas, as behind a proxy.
func Routing(isEnabled bool) Option {
	return func(s *settings) { s.routing = &isEnabled }
}

// Zone sets the client's zone, so that routed requests prefer a replica there. The default is DYNAMO_ZONE. An empty name
// means no zone.
func Zone(name string) Option {
	return func(s *settings) { s.zone = &name }
}

// Hedging sets whether a routed request that takes unusually long is also sent to a second replica. [Client.Delete] and
// updates of CRDTs are never hedged. The default is DYNAMO_HEDGING ("on" or "off"), else on.
func Hedging(isEnabled bool) Option {
	return func(s *settings) { s.hedging = &isEnabled }
}

// Background declares all of the client's requests as background work, such as a bulk load. Nodes slow such requests
// down in favour of other clients, and may reject them with OVERLOADED. The default is false.
func Background(isEnabled bool) Option {
	return func(s *settings) { s.isBackground = isEnabled }
}

// resolveRouting takes the routing settings that no option has set from the environment.
func (s *settings) resolveRouting() error {
	if s.zone == nil {
		Zone(strings.TrimSpace(os.Getenv("DYNAMO_ZONE")))(s)
	}
	return cmp.Or(resolveSwitch(&s.routing, "DYNAMO_ROUTING"), resolveSwitch(&s.hedging, "DYNAMO_HEDGING"))
}

// resolveSwitch sets a nil setting from an environment variable. The default is on.
func resolveSwitch(setting **bool, variable string) error {
	if *setting != nil {
		return nil
	}
	*setting = new(bool)
	switch value := os.Getenv(variable); strings.ToLower(strings.TrimSpace(value)) {
	case "", "on", "true", "1":
		**setting = true
	case "off", "false", "0":
	default:
		return fmt.Errorf("%s is %q; it must be on or off", variable, value)
	}
	return nil
}

// resolve determines the endpoints and the credentials. A nil identity means plaintext.
func (s *settings) resolve() ([]endpoint, *identity, error) {
	if s.timeout <= 0 || s.attemptTimeout <= 0 {
		return nil, nil, errors.New("timeouts must be positive")
	}
	dir := cmp.Or(s.credentials, os.Getenv("DYNAMO_CREDENTIALS"))
	if dir == "" {
		if _, err := os.Stat(podCredentials); err == nil {
			dir = podCredentials
		}
	}
	list := strings.Join(s.endpoints, ",")
	list = cmp.Or(list, os.Getenv("DYNAMO_ENDPOINT"))
	if strings.TrimSpace(list) == "" && dir != "" {
		content, err := readText(filepath.Join(dir, "endpoint"))
		if err != nil && !errors.Is(err, os.ErrNotExist) {
			return nil, nil, err
		}
		list = content
	}
	endpoints, scheme, err := parseEndpoints(list)
	switch {
	case err != nil:
		return nil, nil, err
	case scheme == "http":
		return endpoints, nil, nil
	case dir == "" && scheme == "https":
		return nil, nil, errors.New("https:// needs credentials: a directory with the cluster's ca.crt")
	case dir == "":
		return endpoints, nil, nil
	}
	identity, err := readIdentity(dir)
	return endpoints, identity, err
}

// endpoint is the address of a node, or a host name that resolves to several nodes.
type endpoint struct {
	host, port string
}

func (e endpoint) String() string { return net.JoinHostPort(e.host, e.port) }

// parseEndpoints parses a list separated by commas or newlines. It also returns the list's common scheme: "http",
// "https" or "".
func parseEndpoints(list string) (endpoints []endpoint, scheme string, err error) {
	for _, text := range strings.FieldsFunc(list, func(r rune) bool { return r == ',' || r == '\n' }) {
		text = strings.TrimSpace(text)
		if text == "" {
			continue
		}
		endpoint, itemScheme, err := parseEndpoint(text)
		if err != nil {
			return nil, "", fmt.Errorf("invalid endpoint %q: %w", text, err)
		}
		if itemScheme != "" && scheme != "" && itemScheme != scheme {
			return nil, "", errors.New("the endpoints mix http:// and https://; use one scheme")
		}
		scheme = cmp.Or(itemScheme, scheme)
		endpoints = append(endpoints, endpoint)
	}
	if endpoints == nil {
		return nil, "", errors.New("no endpoint is configured: set DYNAMO_ENDPOINT or kv.Endpoint to a node's host:port")
	}
	return endpoints, scheme, nil
}

func parseEndpoint(text string) (e endpoint, scheme string, err error) {
	address := text
	if strings.Contains(text, "://") {
		parsed, err := url.Parse(text)
		if err != nil || parsed.Scheme != "http" && parsed.Scheme != "https" || strings.Trim(parsed.Path, "/") != "" {
			return e, "", errors.New("expected host:port")
		}
		scheme, address = parsed.Scheme, parsed.Host
	}
	e.host, e.port, err = net.SplitHostPort(address)
	if err != nil && strings.Contains(err.Error(), "missing port") {
		return e, "", errors.New("the port is missing; expected host:port, such as 127.0.0.1:7700")
	}
	port, portErr := strconv.ParseUint(e.port, 10, 16)
	if err != nil || portErr != nil || port == 0 || e.host == "" || strings.ContainsAny(e.host, "/ ") {
		return e, "", errors.New("expected host:port, such as 127.0.0.1:7700 or [::1]:7700")
	}
	return e, scheme, nil
}
