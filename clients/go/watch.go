package kv

import (
	"context"
	"errors"
	"io"
	"iter"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"dynamo.rs/kv/internal/pb"
)

// WatchOption configures one watch. Callbacks run on the goroutine of the range loop, between iterations.
type WatchOption func(*watch)

// OnReady sets a function that is called once, after the initial snapshot has been delivered.
func OnReady(ready func()) WatchOption {
	return func(w *watch) { w.onReady = ready }
}

// OnAlive sets a function that is called every two seconds with the number of replicas that the node receives changes
// from. Whenever a node fails and the watch retries, the function is called with 0 and the cause.
func OnAlive(alive func(followed, replicas int, cause error)) WatchOption {
	return func(w *watch) { w.onAlive = alive }
}

// Silence sets how long the watch waits for an event before it fails over to another node (default 6 s). Nodes send a
// heartbeat every two seconds.
func Silence(limit time.Duration) WatchOption {
	return func(w *watch) { w.silence = limit }
}

// Watch yields a key's current state and then each change, for plain values and all data types. The Found is absent
// while the key is absent, deleted or expired. The latest value is delivered at least once; intermediate values may
// be skipped.
//
// If its node fails, the watch resumes on another node, and retries indefinitely. An error ends the iteration: the
// context has ended, the client is closed, or the nodes have rejected the watch permanently.
func (c *Client) Watch(ctx context.Context, key string, options ...WatchOption) iter.Seq2[Found, error] {
	return c.watch(ctx, "watch", key, &pb.WatchRequest{What: &pb.WatchRequest_Key{Key: []byte(key)}}, options)
}

// WatchPrefix yields each key with the prefix and then each change, like [Client.Watch]. An absent Found means that
// the key was deleted or has expired.
func (c *Client) WatchPrefix(ctx context.Context, prefix string, options ...WatchOption) iter.Seq2[Found, error] {
	return c.watch(ctx, "watch_prefix", prefix, &pb.WatchRequest{What: &pb.WatchRequest_Prefix{Prefix: []byte(prefix)}}, options)
}

func (c *Client) watch(ctx context.Context, name, key string, request *pb.WatchRequest, options []WatchOption) iter.Seq2[Found, error] {
	request.Bucket, request.ReplyBytesMax = c.bucket, replyBytesMax
	return func(yield func(Found, error) bool) {
		w := &watch{
			o:       &operation{client: c, name: name, key: key, caller: ctx, attemptsByNode: map[*node]int{}},
			request: request, yield: yield, digests: map[string]uint64{}, pause: pauseMin, tooLargePause: tooLargePauseMin,
			silence: 6 * time.Second, onReady: func() {}, onAlive: func(int, int, error) {},
		}
		for _, option := range options {
			option(w)
		}
		if err := w.run(); err != errStopped {
			yield(Found{Key: key}, err)
		}
	}
}

// The pause after a node ran out of memory for watches. It doubles, because each attempt lists all watched keys.
const tooLargePauseMin, tooLargePauseMax = 250 * time.Millisecond, 30 * time.Second

// errStopped means that the caller has broken out of the range loop.
var errStopped = errors.New("iteration stopped")

// watch is the state of one watch. It receives only between iterations of the caller's loop, so gRPC flow control
// bounds the events buffered for a slow caller.
type watch struct {
	// The operation counts the attempts since the last Ready.
	o       *operation
	request *pb.WatchRequest
	yield   func(Found, error) bool
	silence time.Duration
	onReady func()
	onAlive func(followed, replicas int, cause error)

	// The digests of the keys that were last delivered as present.
	digests             map[string]uint64
	hasEmitted, isReady bool
	replicas            int
	pause               time.Duration
	tooLargePause       time.Duration
}

// run streams from one node after another, and returns the error that ends the watch.
func (w *watch) run() error {
	o := w.o
	if w.silence <= 0 {
		return o.newError(ErrInvalid, "the Silence timeout must be positive")
	}
	for {
		router := o.client.shared.router
		router.binding.onAttempt()
		var fallbacks []*node
		if router.binding.canWatchAtMembers() {
			fallbacks = router.fallbackNodes(o.attemptsByNode)
		}
		node, failed := o.client.shared.nodes.pick(o.caller, o.attemptsByNode, fallbacks...)
		o.lastNode = ""
		if failed == nil {
			o.attemptsByNode[node]++
			o.attempts++
			o.lastNode = node.address
			if err := w.follow(node); !errors.As(err, &failed) {
				return err
			}
		}
		o.last = failed
		pause := rand.N(w.pause)
		switch {
		case o.caller.Err() != nil:
			return o.lastError()
		case failed.reason == watchTooLarge && w.isReady:
			// The watch has fitted before, so other clients' watches may be the cause.
			slog.WarnContext(o.caller, "dynamo: the node has no memory left for the watch; retrying", "error", o.lastError())
			pause, w.tooLargePause = w.tooLargePause, min(2*w.tooLargePause, tooLargePauseMax)
		case o.recoverFromDenial(failed):
			// The endpoints have the new credentials first.
			clear(o.attemptsByNode)
		case !failed.isRetryable():
			return o.lastError()
		}
		w.onAlive(0, w.replicas, o.lastError())
		select {
		case <-time.After(pause):
		case <-o.caller.Done():
			return o.lastError()
		}
		w.pause = min(2*w.pause, pauseMax)
	}
}

// follow processes the events of one stream. It returns the stream's *failure, or an error that ends the watch.
func (w *watch) follow(n *node) error {
	ctx, cancel := context.WithCancel(w.o.caller)
	defer cancel()
	binding := w.o.client.shared.router.binding
	ctx, failed := w.o.client.shared.withHeaders(ctx)
	if failed != nil {
		return failed
	}
	cluster := requestedCluster(ctx)
	start := time.Now()
	// The timer runs only while waiting for the node, not while the caller handles an event.
	silence := time.AfterFunc(w.silence, cancel)
	defer silence.Stop()
	conn, release := n.leaseConnection()
	defer release()
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, service+"Watch")
	if err != nil {
		return w.onStreamFailure(ctx, n, start, failureOf(err, nil, false))
	}
	request := proto.CloneOf(w.request)
	request.Resume = w.hasEmitted || w.isReady
	// RecvMsg reports any error.
	_ = stream.SendMsg(request)
	unconfirmed := maps.Clone(w.digests)
	for err == nil {
		event := new(pb.WatchEvent)
		start = time.Now()
		silence.Reset(w.silence)
		if err := stream.RecvMsg(event); errors.Is(err, io.EOF) {
			return w.onStreamFailure(ctx, n, start, &failure{code: codes.Unavailable, message: "the stream has ended"})
		} else if err != nil {
			return w.onStreamFailure(ctx, n, start, failureOf(err, stream.Trailer(), true))
		}
		silence.Stop()
		if current := binding.cluster(); cluster == "" {
			cluster = current
		} else if cluster != current {
			return &failure{code: codes.Unavailable, message: "the client has moved to another cluster"}
		}
		switch event := event.GetEvent().(type) {
		case *pb.WatchEvent_Alive:
			n.onResponse()
			if n.isMember {
				// A switch of the endpoints does not end this stream, so only a check can detect it.
				binding.onAttempt()
			}
			w.replicas = int(event.Alive.GetReplicas())
			w.onAlive(int(event.Alive.GetFollowed()), w.replicas, nil)
		case *pb.WatchEvent_Changed:
			delete(unconfirmed, string(event.Changed.GetKey()))
			err = w.onChanged(event.Changed)
		case *pb.WatchEvent_Ready:
			// If this node fails later, prefer the others.
			w.o.attemptsByNode, w.o.attempts, w.pause = map[*node]int{n: 1}, 1, pauseMin
			w.tooLargePause, w.o.hasRetriedDenial = tooLargePauseMin, false
			err = w.onSnapshotEnd(slices.Sorted(maps.Keys(unconfirmed)))
		}
	}
	return err
}

// onStreamFailure updates the node's health after its stream has failed.
func (w *watch) onStreamFailure(stream context.Context, n *node, start time.Time, failed *failure) *failure {
	if failed.reason == foreignCluster {
		w.o.client.shared.router.onForeignEndpoint(n)
	}
	if !failed.isUnresponsive() || w.o.caller.Err() != nil {
		return failed
	}
	timedOut := stream.Err() != nil
	if timedOut {
		failed = &failure{code: codes.DeadlineExceeded, message: "timed out waiting for a heartbeat from the node"}
	}
	w.o.client.shared.nodes.onUnresponsive(n, start, timedOut, false)
	return failed
}

func (w *watch) onChanged(changed *pb.Changed) error {
	key := string(changed.GetKey())
	digest, wasPresent := w.digests[key]
	if wasPresent && digest == changed.GetDigest() {
		return nil
	}
	found := foundOf(key, changed.GetFound())
	if changed.GetFound().GetLeftOut() > 0 {
		var err error
		if found, err = w.o.client.read(w.o.caller, w.o.name, key); errors.Is(err, ErrUnavailable) {
			return &failure{code: codes.Unavailable, message: err.Error()}
		} else if err != nil {
			return err
		}
	}
	if !found.Absent() {
		w.digests[key] = changed.GetDigest()
	} else if !wasPresent {
		return nil
	}
	return w.emit(found)
}

// onSnapshotEnd delivers the keys that were missing from a stream's snapshot as absent.
func (w *watch) onSnapshotEnd(deleted []string) error {
	if _, isSingleKey := w.request.GetWhat().(*pb.WatchRequest_Key); isSingleKey && !w.hasEmitted {
		deleted = []string{w.o.key}
	}
	for _, key := range deleted {
		if err := w.emit(Found{Key: key}); err != nil {
			return err
		}
	}
	if !w.isReady {
		w.isReady = true
		w.onReady()
	}
	return nil
}

func (w *watch) emit(found Found) error {
	if found.Absent() {
		delete(w.digests, found.Key)
	}
	w.hasEmitted = true
	if !w.yield(found, nil) {
		return errStopped
	}
	return nil
}
