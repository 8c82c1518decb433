// Package kv is the Go client for Dynamo for Kubernetes, a replicated, eventually consistent key-value store.
//
//	carts, err := kv.Open(kv.Bucket("carts"))
//	_, err = carts.Put(ctx, "alice", []byte("milk"))
//	found, err := carts.Get(ctx, "alice")
//
// A client discovers nodes and credentials, sends each request to a replica of its key, and retries a failed request
// on another node until the operation times out. Retries reuse the write's operation ID. A client is safe for
// concurrent use: open one per process, and use [Client.Bucket] for other buckets.
package kv

import (
	"cmp"
	"context"
	"strings"
	"time"
)

// Client reads and writes the keys of one bucket.
type Client struct {
	bucket string
	quorum Quorum
	shared *shared
}

// shared is the state common to all clients derived from one call to Open.
type shared struct {
	settings settings
	nodes    *nodePool
	limiter  concurrencyLimiter
	budget   retryBudget
	policies policyVersions

	router *router
	hedges hedgeBudget
	// The hedge delays of Get and of all other requests.
	getDelay, otherDelay hedgeDelay
}

// Open creates a client. The client connects on first use, so Open fails only if the options, the environment or the
// credentials are invalid.
//
// The nodes come from [Endpoint], else from DYNAMO_ENDPOINT, else from the file `endpoint` in the credentials
// directory. That directory comes from [Credentials], else from DYNAMO_CREDENTIALS, else it is /var/run/dynamo if
// that exists, as in a pod.
func Open(options ...Option) (*Client, error) {
	settings := settings{timeout: 2 * time.Second, attemptTimeout: 500 * time.Millisecond}
	for _, option := range options {
		option(&settings)
	}
	endpoints, identity, err := settings.resolve()
	if err = cmp.Or(err, settings.resolveRouting()); err != nil {
		return nil, &Error{Kind: ErrInvalid, Operation: "open", Bucket: settings.bucket, Message: err.Error()}
	}
	state := &shared{settings: settings, nodes: newNodePool(endpoints, identity)}
	state.router = newRouter(state.nodes, &settings, state.policies.clear)
	return (&Client{quorum: settings.quorum, shared: state}).Bucket(settings.bucket), nil
}

// Bucket returns a client for another bucket, which shares this client's connections and quorums.
func (c *Client) Bucket(name string) *Client {
	// Protobuf strings must be valid UTF-8. The node rejects the resulting name with a clear error.
	return &Client{strings.ToValidUTF8(name, "?"), c.quorum, c.shared}
}

// Ping is a health check for readiness probes. It reads one reserved key with the client's quorum, timeout and
// retries, which shows that the credentials work and that a read quorum for that key is reachable.
func (c *Client) Ping(ctx context.Context) error {
	return c.do(ctx, "ping", "", func(o *operation) error {
		_, err := o.getKey(probeKey)
		return err
	})
}

// Close closes all connections, including those of clients that share them. Operations in progress fail.
func (c *Client) Close() error {
	c.shared.nodes.close()
	c.shared.router.close()
	return nil
}

// do runs an operation with the client's timeout, inside a trace span.
func (c *Client) do(ctx context.Context, name, key string, run func(*operation) error) error {
	settings := &c.shared.settings
	o := &operation{client: c, name: name, key: key, caller: ctx, cancel: func() {}}
	endSpan := func(error) {}
	if settings.trace != nil {
		o.traceparent, endSpan = settings.trace(ctx, name, c.bucket)
	}
	o.setTimeouts(settings.timeout, settings.attemptTimeout)
	defer func() { o.cancel() }()
	err := run(o)
	endSpan(errorForTrace(err))
	return err
}
