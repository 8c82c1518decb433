package kv

import (
	"cmp"
	"context"
	"errors"
	"io"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"dynamo.rs/kv/internal/pb"
)

const (
	// The largest message on a stream, and the largest request in a message.
	messageBytesMax = 64 << 10
	requestBytesMax = 32 << 10
	// The id of a stream's first call.
	handshakeID = 1
)

// stream multiplexes requests on one Serve call. It owns its connection.
type stream struct {
	conn *grpc.ClientConn
	// The credentials and the cluster's id.
	headers     metadata.MD
	credentials streamCredentials
	timeout     time.Duration // of each call
	openedAt    time.Time
	// The member's name, and the address that conn leads to.
	endpoint endpoint
	address  string
	// See member.fallbackNode. Guarded by the member's mutex.
	fallback *node
	// cancel ends the Serve call, and closes the connection and done.
	cancel context.CancelFunc
	done   <-chan struct{}
	// wake signals the sender that queue or isDraining has changed.
	wake     chan struct{}
	lastID   atomic.Uint64
	overdue  atomic.Int64 // the number of overdue calls
	hasEnded atomic.Bool
	// The unary calls on conn. None is added once isDraining is set.
	unaryCalls sync.WaitGroup
	// onEnd is called at least once, before the unanswered calls fail.
	onEnd func(*stream)
	// onSilence receives the start of a call, other than the handshake, whose timeout ends the stream.
	onSilence func(since time.Time)

	mu          sync.Mutex
	unanswered  map[uint64]*call
	queue       []*call
	deliveredAt time.Time
	// Whether the stream accepts no more calls.
	isDraining bool
}

// call is one request on a stream. It outlives a caller that stops waiting, until it is answered or times out.
type call struct {
	stream *stream
	id     uint64
	start  time.Time
	// Receives at most eventsPerCall events, and must have the capacity for them.
	events chan<- event

	// Guarded by the stream's mutex.
	encoded   []byte // a Requests message with only this request
	timer     *time.Timer
	isOverdue bool
}

const eventsPerCall = 2

// event is the result of a call. If it has neither a response nor a failure, the call has become overdue.
type event struct {
	call     *call
	response *pb.Response
	failed   *failure
}

func (e event) isOverdue() bool { return e.response == nil && e.failed == nil }

// startStream opens a stream in the background. Calls can be sent at once. The stream ends with ctx.
func startStream(
	ctx context.Context, conn *grpc.ClientConn, headers metadata.MD, timeout time.Duration,
	onEnd func(*stream), onSilence func(since time.Time),
) *stream {
	ctx, cancel := context.WithCancel(metadata.NewOutgoingContext(ctx, headers))
	context.AfterFunc(ctx, func() { _ = conn.Close() })
	s := &stream{
		conn: conn, headers: headers, timeout: timeout, openedAt: time.Now(), cancel: cancel, done: ctx.Done(),
		onEnd: onEnd, onSilence: onSilence, wake: make(chan struct{}, 1), unanswered: map[uint64]*call{},
	}
	go func() {
		defer cancel()
		err := s.run(ctx)
		s.end(cmp.Or(context.Cause(ctx), err))
		s.unaryCalls.Wait()
	}()
	return s
}

// run receives responses, and returns the error that ends the stream.
func (s *stream) run(ctx context.Context) error {
	serve, err := s.conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, service+"Serve")
	if err != nil {
		return err
	}
	go s.sendQueued(ctx, serve)
	for {
		message := new(pb.Responses)
		if err := serve.RecvMsg(message); err != nil {
			return err
		}
		s.deliver(message.GetResponses())
	}
}

// send queues a request, and sets its id and sent_at_ms. The request is encoded before send returns, so the caller can
// then change it. The call becomes overdue after overdueAfter.
func (s *stream) send(request *pb.Request, overdueAfter time.Duration, events chan<- event) *call {
	c := &call{stream: s, id: s.lastID.Add(1), start: time.Now(), events: events}
	request.Id, request.SentAtMs = c.id, 1+uint64(c.start.Sub(s.openedAt).Milliseconds())
	encoded, err := proto.Marshal(&pb.Requests{Requests: []*pb.Request{request}})
	if err != nil {
		events <- event{call: c, failed: &failure{code: codes.InvalidArgument, message: err.Error(), outcome: NotApplied}}
		return c
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.isDraining {
		events <- event{call: c, failed: drainingFailure()}
		return c
	}
	c.encoded, c.timer = encoded, time.AfterFunc(min(overdueAfter, s.timeout), c.onTimer)
	s.unanswered[c.id], s.queue = c, append(s.queue, c)
	s.wakeSender()
	return c
}

func drainingFailure() *failure {
	return &failure{code: codes.Unavailable, message: "the stream ended before the request was sent", outcome: NotApplied}
}

func (s *stream) wakeSender() {
	select {
	case s.wake <- struct{}{}:
	default:
	}
}

// sendQueued sends the queue whenever it has calls, and half-closes a draining stream.
func (s *stream) sendQueued(ctx context.Context, serve grpc.ClientStream) {
	for {
		select {
		case <-s.wake:
		case <-ctx.Done():
			return
		}
		// The scheduler runs a woken goroutine next. Yielding lets callers that are already runnable share the message.
		runtime.Gosched()
		encoded, isLast := s.takeMessage()
		if len(encoded) > 0 {
			// Protobuf writes unknown fields verbatim, and concatenated messages merge their repeated fields.
			message := new(pb.Requests)
			message.ProtoReflect().SetUnknown(encoded)
			if serve.SendMsg(message) != nil {
				// RecvMsg returns the stream's status.
				return
			}
		}
		if isLast {
			_ = serve.CloseSend()
			return
		}
	}
}

// takeMessage removes as many calls from the queue as fit into one message, and returns the encoded message.
func (s *stream) takeMessage() (encoded []byte, isLast bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	count, size := 0, 0
	for ; count < len(s.queue) && (size == 0 || size+len(s.queue[count].encoded) <= messageBytesMax); count++ {
		size += len(s.queue[count].encoded)
	}
	encoded = make([]byte, 0, size)
	for _, c := range s.queue[:count] {
		encoded, c.encoded = append(encoded, c.encoded...), nil
	}
	if s.queue = slices.Delete(s.queue, 0, count); len(s.queue) > 0 {
		s.wakeSender()
	}
	return encoded, s.isDraining && len(s.queue) == 0
}

func (s *stream) deliver(responses []*pb.Response) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.deliveredAt = time.Now()
	for _, response := range responses {
		if c := s.unanswered[response.GetId()]; c != nil {
			c.finish(response, nil)
		}
	}
}

// finish reports the result of an unanswered call. The caller must hold the stream's mutex.
func (c *call) finish(response *pb.Response, failed *failure) {
	delete(c.stream.unanswered, c.id)
	c.timer.Stop()
	// A call that is still queued is not sent.
	c.encoded = nil
	if c.isOverdue {
		c.stream.overdue.Add(-1)
	}
	c.events <- event{c, response, failed}
}

// onTimer runs when the call becomes overdue, and when it times out.
func (c *call) onTimer() {
	s := c.stream
	timeLeft := s.timeout - time.Since(c.start)
	isSilent := timeLeft <= 0 && s.isSilentSince(c.start)
	if isSilent {
		// The member must stop being ready before the caller retries.
		s.onEnd(s)
		if c.id != handshakeID {
			s.onSilence(c.start)
		}
	}
	s.mu.Lock()
	switch {
	case s.unanswered[c.id] == nil:
	case timeLeft > 0:
		c.isOverdue = true
		s.overdue.Add(1)
		c.timer.Reset(timeLeft)
		c.events <- event{call: c}
	default:
		c.finish(nil, &failure{code: codes.DeadlineExceeded, message: "the node did not respond in time", outcome: Unknown})
	}
	s.mu.Unlock()
	if isSilent {
		s.abort()
	}
}

// isSilentSince reports whether the stream has delivered nothing since the given time.
func (s *stream) isSilentSince(since time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.deliveredAt.Before(since)
}

// leaseConnection keeps the connection open for a unary call, unless the stream is aborted. It returns false if the
// stream accepts no more calls. Otherwise the caller must call unaryCalls.Done.
func (s *stream) leaseConnection() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.isDraining {
		s.unaryCalls.Add(1)
	}
	return !s.isDraining
}

// drain half-closes the stream. The calls in progress continue.
func (s *stream) drain() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.isDraining {
		s.isDraining = true
		s.wakeSender()
		// An unresponsive node would never end the stream.
		time.AfterFunc(max(s.timeout, drainTime), s.cancel)
	}
}

// abort ends the stream and closes its connection.
func (s *stream) abort() {
	s.end(errors.New("the node stopped responding"))
	s.cancel()
}

// end fails the unanswered calls.
func (s *stream) end(err error) {
	message := "the node ended the stream"
	if !errors.Is(err, io.EOF) {
		message = status.Convert(err).Message()
	}
	s.hasEnded.Store(true)
	s.onEnd(s)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.isDraining = true
	for _, c := range s.unanswered {
		c.finish(nil, &failure{
			code: codes.Unavailable, message: message, outcome: Unknown,
			needsEndpoint: status.Code(err) == codes.Unauthenticated,
		})
	}
}
