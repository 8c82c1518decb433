// Package kv is a client of Dynamo for Kubernetes: a replicated, eventually consistent key-value store.
//
//	carts, err := kv.Open(kv.Bucket("carts"))
//	_, err = carts.Put(ctx, "alice", []byte("milk"))
//	found, err := carts.Get(ctx, "alice")
//
// A client finds nodes and credentials by itself, speaks with each node over one connection, and repeats what fails at
// another node until the operation's time is over. Retries reuse the write's operation ID. It is safe for concurrent use:
// open one for each program, and use [Client.Bucket] for further buckets.
package kv

import (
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

// What clients of one Open share.
type shared struct {
	settings settings
	nodes    *nodes
	gate     gate
	budget   budget
	policies policies
}

// Open makes a client. It connects when it is first used, so an error is one of the options, of the environment, or of the
// credentials.
//
// The nodes are those of [Endpoint], else of the variable DYNAMO_ENDPOINT, else of the file `endpoint` in the credentials.
// The credentials are the folder of [Credentials], else of the variable DYNAMO_CREDENTIALS, else /var/run/dynamo if it is
// there, as in a pod.
func Open(options ...Option) (*Client, error) {
	settings := settings{operation: 2 * time.Second, attempt: 500 * time.Millisecond}
	for _, option := range options {
		option(&settings)
	}
	endpoints, identity, err := settings.find()
	if err != nil {
		return nil, &Error{Kind: ErrInvalid, Operation: "open", Bucket: settings.bucket, Message: err.Error()}
	}
	common := &Client{quorum: settings.quorum, shared: &shared{settings: settings, nodes: newNodes(endpoints, identity)}}
	return common.Bucket(settings.bucket), nil
}

// Bucket is a client for another bucket. It shares this client's connections and quorums.
func (c *Client) Bucket(name string) *Client {
	// gRPC sends no other text. That such a name cannot be, the node says.
	return &Client{strings.ToValidUTF8(name, "?"), c.quorum, c.shared}
}

// Close ends all connections, also those of clients that share them. Operations under way fail.
func (c *Client) Close() error {
	c.shared.nodes.close()
	return nil
}

// Gives an operation its deadline and its span, and carries it out.
func (c *Client) do(ctx context.Context, name, key string, carry func(*operation) error) error {
	settings := &c.shared.settings
	o := &operation{client: c, name: name, key: key, caller: ctx, cancel: func() {}}
	ended := func(error) {}
	if settings.trace != nil {
		o.traceparent, ended = settings.trace(ctx, name, c.bucket)
	}
	o.within(settings.operation, settings.attempt)
	defer func() { o.cancel() }()
	err := carry(o)
	ended(err)
	return err
}
