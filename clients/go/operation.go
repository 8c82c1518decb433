package kv

import (
	"context"
	"crypto/rand"
	"errors"
	"io"
	mrand "math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"dynamo.rs/kv/internal/pb"
)

const (
	service = "/dynamo.v1.KeyValue/"
	// What a client takes in one message: a key with many large values.
	replyBytesMax = 64 << 20
	// The longest pause after the first failure, and after many.
	pauseMin = 20 * time.Millisecond
	pauseMax = 500 * time.Millisecond
	// No node answers in less.
	attemptMin = 5 * time.Millisecond
)

// One call of the user: some requests, each with its attempts.
type operation struct {
	client      *Client
	name, key   string
	traceparent string
	// The caller's context, and the same with the operation's deadline.
	caller, ctx context.Context
	cancel      context.CancelFunc
	// How long all may take, and one attempt.
	whole, limit time.Duration
	// Whether the gate has admitted one of its requests.
	begun bool

	// Of the last request.
	tried    map[*node]int
	attempts int
	last     *failure
	lastNode string
	// Of all writes.
	outcome Outcome
	id      []byte
}

// Gives the operation so much time from now on.
func (o *operation) within(whole, attempt time.Duration) {
	o.cancel()
	o.whole, o.limit = whole, attempt
	o.ctx, o.cancel = context.WithTimeout(o.caller, whole)
}

// Something was achieved: the time begins anew for what is left to do.
func (o *operation) renew() { o.within(o.whole, o.limit) }

// Sends a request until a node answers it.
func (o *operation) call(method string, write bool, request, reply proto.Message) error {
	return o.try(write, func(ctx context.Context, conn *grpc.ClientConn, options ...grpc.CallOption) error {
		return conn.Invoke(ctx, service+method, request, reply, options...)
	})
}

type send func(context.Context, *grpc.ClientConn, ...grpc.CallOption) error

// Makes attempts at one node after the other.
func (o *operation) try(write bool, send send) error {
	shared := o.client.shared
	shared.budget.earn()
	o.tried, o.attempts, o.last = map[*node]int{}, 0, nil
	if write {
		o.outcome = o.outcome.worst(NotApplied)
	}
	for pause := pauseMin; ; pause = min(2*pause, pauseMax) {
		node, failed := o.next(send)
		if failed == nil {
			return nil
		}
		o.note(node, failed, write)
		if !failed.again() || o.ctx.Err() != nil || failed.reason == overloaded && !shared.budget.spend() {
			return o.error()
		}
		rest := mrand.N(pause)
		if deadline, _ := o.ctx.Deadline(); time.Until(deadline) < rest+attemptMin {
			return o.error()
		}
		select {
		case <-time.After(rest):
		case <-o.ctx.Done():
			return o.error()
		}
	}
}

// Waits for its turn, and makes an attempt at the best node.
func (o *operation) next(send send) (*node, *failure) {
	shared := o.client.shared
	// Operations that have begun go first. Otherwise, in a burst, every put would read and none would write in time.
	if !shared.gate.enter(o.ctx, o.begun) {
		message := "no time was left to ask a node"
		return nil, &failure{code: codes.DeadlineExceeded, message: message, outcome: NotApplied}
	}
	o.begun = true
	node, failed := shared.nodes.pick(o.ctx, o.tried)
	if failed == nil {
		failed = o.attempt(node, send)
	}
	shared.gate.leave(failed != nil && failed.reason == overloaded)
	return node, failed
}

// One request to one node, and what its end says about the node.
func (o *operation) attempt(node *node, send send) *failure {
	o.tried[node]++
	o.attempts++
	node.asked.Add(1)
	defer node.asked.Add(-1)
	began := time.Now()
	ctx, cancel := context.WithTimeout(o.ctx, o.limit)
	defer cancel()
	if o.traceparent != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "traceparent", o.traceparent)
	}
	ctx, failed := authorized(ctx, node)
	if failed != nil {
		return failed
	}
	var trailer metadata.MD
	var reached peer.Peer
	err := send(ctx, node.connection(), grpc.Trailer(&trailer), grpc.Peer(&reached))
	switch {
	case err == nil:
		node.heard()
		return nil
	case errors.As(err, &failed):
		node.heard()
		return failed
	}
	failed = failureOf(err, trailer, reached.Addr != nil)
	switch {
	case !failed.silent():
		node.heard()
	case o.ctx.Err() == nil || errors.Is(o.ctx.Err(), context.DeadlineExceeded) && time.Since(began) > o.limit/2:
		// Else the caller did not wait, or too little time was left to blame the node.
		node.silent(began, failed.code == codes.DeadlineExceeded)
		o.client.shared.nodes.doubt()
	}
	return failed
}

// Adds the token of the moment, if there is one.
func authorized(ctx context.Context, node *node) (context.Context, *failure) {
	token, err := node.identity.token()
	if err != nil {
		return ctx, &failure{code: codes.InvalidArgument, message: err.Error(), outcome: NotApplied}
	}
	if token != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+token)
	}
	return ctx, nil
}

func failureOf(err error, trailer metadata.MD, reached bool) *failure {
	if errors.Is(err, io.EOF) {
		err = io.ErrUnexpectedEOF
	}
	told := status.Convert(err)
	failed := &failure{code: told.Code(), message: told.Message(), reason: first(trailer, "dynamo-reason")}
	if failed.code == codes.Unimplemented && failed.message == "" {
		failed.message = "UNIMPLEMENTED: the node's release does not have this call"
	}
	switch outcome := first(trailer, "dynamo-outcome"); {
	case outcome == "applied" || outcome == "partial":
		failed.outcome = Partial
	case outcome == "not_applied" || !reached:
		failed.outcome = NotApplied
	default:
		failed.outcome = failed.guess()
	}
	return failed
}

func first(trailer metadata.MD, name string) string {
	if values := trailer.Get(name); len(values) > 0 {
		return values[0]
	}
	return ""
}

func (o *operation) note(node *node, failed *failure, write bool) {
	if write {
		o.outcome = o.outcome.worst(failed.outcome)
	}
	switch {
	case node == nil && o.last == nil:
		o.last, o.lastNode = failed, ""
	case node != nil && (o.last == nil || !failed.silent() || o.last.reason == ""):
		// A node's own word is worth more than a broken connection after it.
		o.last, o.lastNode = failed, node.address
	}
}

// What the last failure means for the caller.
func (o *operation) error() *Error {
	return &Error{
		Kind: o.last.kind(), Operation: o.name, Bucket: o.client.bucket, Key: o.key, Reason: o.last.reason,
		Message: o.last.message, Node: o.lastNode, Attempts: o.attempts, Outcome: o.outcome, id: o.id,
		cause: o.caller.Err(),
	}
}

// An error that the client itself finds.
func (o *operation) refuse(kind error, message string) *Error {
	return &Error{
		Kind: kind, Operation: o.name, Bucket: o.client.bucket, Key: o.key, Message: message, Attempts: o.attempts,
		Outcome: o.outcome,
	}
}

// An error that belongs to one key of many, or that a batch answers for it.
func (f *failure) Error() string { return f.message }

// 16 bytes that all attempts of a write repeat, so that it counts once.
func newID() []byte {
	id := make([]byte, 16)
	_, _ = rand.Read(id)
	return id
}

// Repetitions of what nodes refuse because they are overloaded: 10 at once, and one for each five operations. More would
// only add to the load.
type budget struct{ spent atomic.Int64 }

const budgetMax, budgetPrice = 50, 5

func (b *budget) earn() {
	if b.spent.Add(-1) < 0 {
		b.spent.Add(1)
	}
}

func (b *budget) spend() bool {
	if b.spent.Add(budgetPrice) > budgetMax {
		b.spent.Add(-budgetPrice)
		return false
	}
	return true
}

// The highest version of each bucket's policy that a node has told: no node may serve requests by an older one.
type policies struct {
	mu       sync.RWMutex
	byBucket map[string]uint64
}

func (p *policies) version(bucket string) uint64 {
	p.mu.RLock()
	defer p.mu.RUnlock()
	return p.byBucket[bucket]
}

func (p *policies) learn(bucket string, info *pb.ResponseInfo) {
	if version := info.GetBucketVersion(); version > p.version(bucket) {
		p.mu.Lock()
		defer p.mu.Unlock()
		if p.byBucket == nil {
			p.byBucket = map[string]uint64{}
		}
		p.byBucket[bucket] = max(version, p.byBucket[bucket])
	}
}
