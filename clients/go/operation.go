package kv

import (
	"cmp"
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"
)

const (
	service = "/dynamo.v1.KeyValue/"
	// The metadata of background work.
	priorityHeader, backgroundPriority = "dynamo-priority", "background"
	// The largest response that the client accepts, enough for a key with many large siblings.
	replyBytesMax = 64 << 20
	// The upper bound of the random backoff, after the first failure and after many.
	pauseMin = 20 * time.Millisecond
	pauseMax = 500 * time.Millisecond
	// An attempt with less time than this is not worth starting.
	attemptMin = 5 * time.Millisecond
)

// operation is one API call. It consists of one or more requests, each with one or more attempts.
type operation struct {
	client      *Client
	name, key   string
	traceparent string
	// The caller's context, and its child with the operation's deadline.
	caller, ctx             context.Context
	cancel                  context.CancelFunc
	timeout, attemptTimeout time.Duration
	// Whether the limiter has admitted one of the operation's requests.
	hasStarted bool
	// Whether a denial has been retried with freshly read credentials, so that the next denial is final.
	hasRetriedDenial bool

	// The state of the current request.
	attemptsByNode map[*node]int
	attempts       int
	last           *failure
	lastNode       string

	// The worst outcome of all writes, and the operation ID of the last one.
	outcome Outcome
	id      *writeID
	// The writes of the current attempt that have no result of their own, and so share the attempt's outcome.
	// The sendFunc sets it.
	unanswered []*writeID
}

// setTimeouts replaces the operation's deadline with one that is timeout from now.
func (o *operation) setTimeouts(timeout, attemptTimeout time.Duration) {
	o.cancel()
	o.timeout, o.attemptTimeout = timeout, attemptTimeout
	o.ctx, o.cancel = context.WithTimeout(o.caller, timeout)
}

// restartTimeout gives the rest of an operation the full timeout again, after it has made progress.
func (o *operation) restartTimeout() { o.setTimeouts(o.timeout, o.attemptTimeout) }

func (o *operation) timeLeft() time.Duration {
	deadline, _ := o.ctx.Deadline()
	return time.Until(deadline)
}

// attemptTimeoutMs returns the `timeout_ms` of a request that is sent on a stream now.
func (o *operation) attemptTimeoutMs() uint32 {
	return max(milliseconds32(min(o.attemptTimeout, o.timeLeft())), 1)
}

// call sends a unary request that is not a single-key request, with retries.
func (o *operation) call(method string, isWrite bool, request, reply proto.Message) error {
	return o.retry(isWrite, func(ctx context.Context, conn *grpc.ClientConn, options ...grpc.CallOption) error {
		return conn.Invoke(ctx, service+method, request, reply, options...)
	})
}

// openStream starts a server-streaming call: it sends one message and half-closes the stream. The caller must cancel
// ctx or read the stream to its end.
func openStream(
	ctx context.Context, conn *grpc.ClientConn, method string, request proto.Message, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, service+method, options...)
	if err != nil {
		return nil, err
	}
	// After io.EOF, RecvMsg returns the stream's status.
	if err := errors.Join(stream.SendMsg(request), stream.CloseSend()); err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	return stream, nil
}

// sendFunc makes one attempt. It returns a gRPC error, or a *failure for an error inside a successful response.
type sendFunc func(context.Context, *grpc.ClientConn, ...grpc.CallOption) error

// retry attempts a request on one node after another, until it succeeds, fails permanently or times out.
func (o *operation) retry(isWrite bool, send sendFunc) error {
	return o.retryRouted(isWrite, nil, send)
}

// retryRouted is like retry, but prefers the primaries of the key if request is not nil.
func (o *operation) retryRouted(isWrite bool, request *keyRequest, send sendFunc) error {
	budget := &o.client.shared.budget
	budget.deposit()
	o.attemptsByNode, o.attempts, o.last = map[*node]int{}, 0, nil
	if isWrite {
		o.outcome = o.outcome.worst(NotApplied)
	}
	for pauseLimit := pauseMin; ; pauseLimit = min(2*pauseLimit, pauseMax) {
		address, failed, isThrottling := o.admitAndAttempt(request, send)
		if failed == nil {
			return nil
		}
		o.recordFailure(address, failed, isWrite)
		if o.recoverFromDenial(failed) {
			if request != nil {
				request.needsEndpoint = true
			}
			continue
		}
		if !failed.isRetryable() || o.ctx.Err() != nil {
			return o.lastError()
		}
		// A rejection costs no budget if the retry adds less load: the limiter is throttling, or the batch has shrunk.
		if failed.reason == overloaded && !isThrottling && !failed.hasProgress && !budget.withdraw() {
			return o.lastError()
		}
		pause := rand.N(pauseLimit)
		if o.timeLeft() < pause+attemptMin {
			return o.lastError()
		}
		select {
		case <-time.After(pause):
		case <-o.ctx.Done():
			return o.lastError()
		}
	}
}

// recoverFromDenial reports whether failed is a denial that must be retried at an endpoint, and prepares that retry.
func (o *operation) recoverFromDenial(failed *failure) bool {
	if o.hasRetriedDenial || failed.isRetryable() || failed.kind() != ErrDenied {
		return false
	}
	o.hasRetriedDenial = true
	return o.client.shared.nodes.recoverFromDenial()
}

// admitAndAttempt waits for admission and makes one attempt on the best node. See release for isThrottling.
func (o *operation) admitAndAttempt(
	request *keyRequest, send sendFunc,
) (address string, failed *failure, isThrottling bool) {
	shared := o.client.shared
	// Started operations have priority. Otherwise, in a burst, every update would read and none would write in time.
	if !shared.limiter.acquire(o.ctx, o.hasStarted) {
		message := "timed out or was canceled while queued behind the client's other requests"
		return "", &failure{code: codes.DeadlineExceeded, message: message, outcome: NotApplied}, false
	}
	o.hasStarted = true
	address, failed = o.attempt(request, send)
	return address, failed, shared.limiter.release(failed != nil && failed.reason == overloaded)
}

// attempt makes one attempt on the best node. A failure comes with the node's address, or "" if there was no node.
func (o *operation) attempt(request *keyRequest, send sendFunc) (string, *failure) {
	shared := o.client.shared
	shared.router.binding.onAttempt()
	// A request on a stream cannot be canceled, so none is sent after the context has ended.
	if request != nil && o.ctx.Err() == nil && shared.router.binding.canUseMembers(o) {
		if target, ok := request.selectMember(shared.router); ok {
			return o.attemptAtMember(request, target, send)
		}
	}
	var fallbacks []*node
	if request == nil && !o.hasRetriedDenial && shared.router.binding.canUseMembers(o) {
		fallbacks = shared.router.fallbackNodes(o.attemptsByNode)
	}
	node, failed := shared.nodes.pick(o.ctx, o.attemptsByNode, fallbacks...)
	if failed != nil {
		return "", failed
	}
	return node.address, o.attemptAtEndpoint(node, send)
}

// attemptAtEndpoint sends one request to an endpoint or a fallback node, and updates the node's health from the result.
func (o *operation) attemptAtEndpoint(node *node, send sendFunc) *failure {
	o.attemptsByNode[node]++
	o.attempts++
	node.inFlight.Add(1)
	defer node.inFlight.Add(-1)
	start := time.Now()
	ctx, failed := o.client.shared.withHeaders(o.ctx)
	if failed != nil {
		return failed
	}
	failed, hasResponse := o.invoke(ctx, node.connection(), send)
	if failed != nil && failed.reason == foreignCluster {
		o.client.shared.router.onForeignEndpoint(node)
	} else if hasResponse {
		node.onResponse()
	} else if o.isNodeAtFault(start) {
		o.client.shared.nodes.onUnresponsive(node, start, failed.code == codes.DeadlineExceeded, o.attempts > 1)
	}
	return failed
}

// invoke runs send with the attempt's timeout. It also reports whether the node responded.
func (o *operation) invoke(ctx context.Context, conn *grpc.ClientConn, send sendFunc) (failed *failure, hasResponse bool) {
	start := time.Now()
	ctx, cancel := context.WithTimeout(ctx, o.attemptTimeout)
	defer cancel()
	if o.traceparent != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "traceparent", o.traceparent)
	}
	var trailer metadata.MD
	var remote peer.Peer
	o.unanswered = nil
	err := send(ctx, conn, grpc.Trailer(&trailer), grpc.Peer(&remote))
	if err == nil || errors.As(err, &failed) {
		// A success counts too: a later request of the operation can fail, and the caller can then use Again.
		o.recordUnanswered(start, Unknown)
		return failed, true
	}
	failed = failureOf(err, trailer, remote.Addr != nil)
	o.recordUnanswered(start, failed.outcome)
	return failed, !failed.isUnresponsive()
}

// isNodeAtFault reports whether an unanswered attempt that began at start counts against its node. It does not if the
// caller canceled, or if the deadline left the attempt too little time.
func (o *operation) isNodeAtFault(start time.Time) bool {
	return o.ctx.Err() == nil || errors.Is(o.ctx.Err(), context.DeadlineExceeded) && time.Since(start) > o.attemptTimeout/2
}

func (o *operation) recordUnanswered(start time.Time, outcome Outcome) {
	for _, id := range o.unanswered {
		id.recordAttempt(start, outcome)
	}
}

// withHeaders adds the metadata of an application's request to an endpoint.
func (s *shared) withHeaders(ctx context.Context) (context.Context, *failure) {
	if s.settings.isBackground {
		ctx = metadata.AppendToOutgoingContext(ctx, priorityHeader, backgroundPriority)
	}
	return withToken(s.router.binding.withCluster(ctx), s.nodes.currentIdentity())
}

// withToken adds the current bearer token to the request metadata, if there is a token.
func withToken(ctx context.Context, id *identity) (context.Context, *failure) {
	token, err := id.token()
	if err != nil {
		return ctx, &failure{code: codes.InvalidArgument, message: err.Error(), outcome: NotApplied}
	}
	if token != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+token)
	}
	return ctx, nil
}

func (o *operation) recordFailure(address string, failed *failure, isWrite bool) {
	if isWrite {
		o.outcome = o.outcome.worst(failed.outcome)
	}
	switch {
	case address == "" && o.last == nil:
		o.last, o.lastNode = failed, ""
	case address != "" && (o.last == nil || !failed.isUnresponsive() || o.last.reason == ""):
		// An error with a reason from a node is more useful than a later connection failure.
		o.last, o.lastNode = failed, address
	}
}

// lastError converts the recorded failure to the error that the caller receives.
func (o *operation) lastError() *Error {
	err := o.newError(o.last.kind(), o.last.message)
	err.Key, err.Reason, err.Node = cmp.Or(o.last.key, o.key), o.last.reason, o.lastNode
	err.id, err.cause = o.id, o.caller.Err()
	return err
}

// newError returns an error with the operation's name, key and outcome.
func (o *operation) newError(kind error, message string) *Error {
	return &Error{
		Kind: kind, Operation: o.name, Bucket: o.client.bucket, Key: o.key, Message: message, Attempts: o.attempts,
		Outcome: o.outcome,
	}
}

// retryBudget limits retries after OVERLOADED to a burst of 10 plus one for every five requests, so that retries do
// not amplify an overload.
type retryBudget struct{ budget }

const budgetMax, retryCost = 50, 5

func (b *retryBudget) withdraw() bool { return b.spend(retryCost, budgetMax) }
