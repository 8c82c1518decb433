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

	"dynamo.rs/kv/internal/pb"
)

// WatchOption is a choice for one watch. Its functions are called by the goroutine of the loop, between two turns.
type WatchOption func(*watch)

// OnReady calls the function once, when the loop has got all that was there at the start.
func OnReady(ready func()) WatchOption {
	return func(w *watch) { w.onReady = ready }
}

// OnAlive is told every two seconds how many of the replicas the node hears. It is told 0 and the cause each time that a
// node fails, while the watch keeps trying.
func OnAlive(alive func(followed, replicas int, cause error)) WatchOption {
	return func(w *watch) { w.onAlive = alive }
}

// Silence is how long a node may say nothing before the watch leaves it (6 s). Nodes speak every two seconds.
func Silence(limit time.Duration) WatchOption {
	return func(w *watch) { w.silence = limit }
}

// Watch gives what a key holds, and then each change. The Found is absent while the key is absent, deleted or expired. Of
// changes in quick succession perhaps only the last is given.
//
// A watch that loses its node goes on at another one, and keeps trying for ever. An error is the last turn of the loop: the
// context has ended, the client is closed, or no node will ever allow it.
func (c *Client) Watch(ctx context.Context, key string, options ...WatchOption) iter.Seq2[Found, error] {
	return c.watch(ctx, "watch", key, &pb.WatchRequest{What: &pb.WatchRequest_Key{Key: []byte(key)}}, options)
}

// WatchPrefix gives each key that begins so, and then each change, as [Client.Watch] does. An absent key is gone.
func (c *Client) WatchPrefix(ctx context.Context, prefix string, options ...WatchOption) iter.Seq2[Found, error] {
	return c.watch(ctx, "watch_prefix", prefix, &pb.WatchRequest{What: &pb.WatchRequest_Prefix{Prefix: []byte(prefix)}}, options)
}

func (c *Client) watch(ctx context.Context, name, key string, request *pb.WatchRequest, options []WatchOption) iter.Seq2[Found, error] {
	request.Bucket, request.ReplyBytesMax = c.bucket, replyBytesMax
	return func(yield func(Found, error) bool) {
		w := &watch{
			o:       &operation{client: c, name: name, key: key, caller: ctx, tried: map[*node]int{}},
			request: request, yield: yield, digests: map[string]uint64{}, pause: pauseMin, tooLargePause: tooLargePauseMin,
			silence: 6 * time.Second, onReady: func() {}, onAlive: func(int, int, error) {},
		}
		for _, option := range options {
			option(w)
		}
		if err := w.run(); err != errLeft {
			yield(Found{Key: key}, err)
		}
	}
}

// The pause after a node ran out of memory for watches. It doubles, because each attempt lists all watched keys.
const tooLargePauseMin, tooLargePauseMax = 250 * time.Millisecond, 30 * time.Second

// The caller has left the loop.
var errLeft = errors.New("left")

// One watch. It reads only between two turns of the loop, so gRPC's flow control bounds what waits for a slow caller.
type watch struct {
	// Its attempts are those since the last Ready.
	o       *operation
	request *pb.WatchRequest
	yield   func(Found, error) bool
	silence time.Duration
	onReady func()
	onAlive func(followed, replicas int, cause error)

	// Of the keys that the caller knows as present.
	digests       map[string]uint64
	told, ready   bool
	replicas      int
	pause         time.Duration
	tooLargePause time.Duration
}

// Follows one node after the other. Returns what ends the watch.
func (w *watch) run() error {
	o := w.o
	if w.silence <= 0 {
		return o.refuse(ErrInvalid, "a timeout must be longer than nothing")
	}
	for {
		node, failed := o.client.shared.nodes.pick(o.caller, o.tried)
		o.lastNode = ""
		if failed == nil {
			o.tried[node]++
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
			return o.error()
		case failed.reason == watchTooLarge && w.ready:
			// The watch has fitted before, so other clients' watches may be the cause.
			slog.WarnContext(o.caller, "dynamo: the watch keeps trying", "error", o.error())
			pause, w.tooLargePause = w.tooLargePause, min(2*w.tooLargePause, tooLargePauseMax)
		case !failed.again() && !w.othersMayWatch(failed):
			return o.error()
		}
		w.onAlive(0, w.replicas, o.error())
		select {
		case <-time.After(pause):
		case <-o.caller.Done():
			return o.error()
		}
		w.pause = min(2*w.pause, pauseMax)
	}
}

// During an upgrade only some nodes can watch.
func (w *watch) othersMayWatch(failed *failure) bool {
	list, _ := w.o.client.shared.nodes.known(w.o.caller)
	return failed.code == codes.Unimplemented && slices.ContainsFunc(list, func(n *node) bool { return w.o.tried[n] == 0 })
}

// Takes the events of one stream. Returns its *failure, or what ends the watch.
func (w *watch) follow(n *node) error {
	ctx, cancel := context.WithCancel(w.o.caller)
	defer cancel()
	ctx, failed := authorized(ctx, n)
	if failed != nil {
		return failed
	}
	began := time.Now()
	// It runs only while the node is waited for.
	silence := time.AfterFunc(w.silence, cancel)
	defer silence.Stop()
	stream, err := n.connection().NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, service+"Watch")
	if err != nil {
		return w.broken(ctx, n, began, failureOf(err, nil, false))
	}
	// What goes wrong here, RecvMsg tells.
	_ = stream.SendMsg(w.request)
	unnamed := maps.Clone(w.digests)
	for err == nil {
		event := new(pb.WatchEvent)
		began = time.Now()
		silence.Reset(w.silence)
		if err := stream.RecvMsg(event); errors.Is(err, io.EOF) {
			return w.broken(ctx, n, began, &failure{code: codes.Unavailable, message: "the stream has ended"})
		} else if err != nil {
			return w.broken(ctx, n, began, failureOf(err, stream.Trailer(), true))
		}
		silence.Stop()
		switch event := event.GetEvent().(type) {
		case *pb.WatchEvent_Alive:
			n.heard()
			w.replicas = int(event.Alive.GetReplicas())
			w.onAlive(int(event.Alive.GetFollowed()), w.replicas, nil)
		case *pb.WatchEvent_Changed:
			delete(unnamed, string(event.Changed.GetKey()))
			err = w.changed(event.Changed)
		case *pb.WatchEvent_Ready:
			// Of nodes that do equally well, this one comes last when it has failed.
			w.o.tried, w.o.attempts, w.pause = map[*node]int{n: 1}, 1, pauseMin
			w.tooLargePause = tooLargePauseMin
			err = w.complete(slices.Sorted(maps.Keys(unnamed)))
		}
	}
	return err
}

// What the end of a stream says about its node.
func (w *watch) broken(stream context.Context, n *node, began time.Time, failed *failure) *failure {
	if !failed.silent() || w.o.caller.Err() != nil {
		return failed
	}
	unheard := stream.Err() != nil
	if unheard {
		failed = &failure{code: codes.DeadlineExceeded, message: "the node is silent"}
	}
	n.silent(began, unheard)
	w.o.client.shared.nodes.doubt()
	return failed
}

func (w *watch) changed(changed *pb.Changed) error {
	key := string(changed.GetKey())
	digest, had := w.digests[key]
	if had && digest == changed.GetDigest() {
		return nil
	}
	if isTyped(changed.GetFound()) {
		return withKey(w.o.refuse(ErrInvalid, isTypedMessage), key)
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
	} else if !had {
		return nil
	}
	return w.tell(found)
}

// A stream has named all that is there.
func (w *watch) complete(gone []string) error {
	if _, one := w.request.GetWhat().(*pb.WatchRequest_Key); one && !w.told {
		gone = []string{w.o.key}
	}
	for _, key := range gone {
		if err := w.tell(Found{Key: key}); err != nil {
			return err
		}
	}
	if !w.ready {
		w.ready = true
		w.onReady()
	}
	return nil
}

func (w *watch) tell(found Found) error {
	if found.Absent() {
		delete(w.digests, found.Key)
	}
	w.told = true
	if !w.yield(found, nil) {
		return errLeft
	}
	return nil
}
