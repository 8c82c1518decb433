package kv_test

import (
	"context"
	"errors"
	"maps"
	"strings"
	"testing"
	"time"

	"dynamo.rs/kv"
	"dynamo.rs/kv/dynamotest"
)

// boundedContext keeps a failing test from waiting forever on a watch.
func boundedContext(t *testing.T) context.Context { return contextFor(t, 3*time.Minute) }

func TestWatchDeliversValueAndExpiry(t *testing.T) {
	t.Parallel()
	c, ctx := newClient(t), boundedContext(t)
	write := kv.OnReady(func() { must[kv.Found](t)(c.Put(ctx, "a", []byte("x"), kv.TTL(time.Hour))) })
	var events []kv.Found
	var earliestExpiry time.Time
	for found, err := range c.Watch(ctx, "a", write) {
		check(t, err)
		if events = append(events, found); len(events) == 2 {
			// Node timestamps have millisecond precision.
			earliestExpiry = time.Now().Add(499 * time.Millisecond)
			must[kv.Found](t)(c.Touch(ctx, found, 500*time.Millisecond))
		} else if len(events) > 2 && found.Absent() {
			// The watch may also have delivered the new TTL.
			break
		}
	}
	expect(t, events[0])
	expect(t, events[1], "x")
	if events[1].Expires.IsZero() || time.Now().Before(earliestExpiry) {
		t.Fatalf("the value had no expiry, or disappeared before %v: %+v", earliestExpiry, events)
	}
}

func TestWatchFailsOverToAnotherNode(t *testing.T) {
	t.Parallel()
	ring := dynamotest.StartRing(t, "--nodes", "3")
	nodes := strings.Split(ring.Endpoint, ",")
	for _, fault := range [][2]string{{"pause", "resume"}, {"kill", "start"}} {
		ctx, bucket := boundedContext(t), kv.Bucket(fault[0])
		writer := ring.Client(t, bucket, kv.Endpoint(nodes[1:]...), kv.Timeout(time.Minute, 2*time.Second))
		for _, key := range []string{"flag:a", "flag:b", "other"} {
			must[kv.Found](t)(writer.Put(ctx, key, []byte("x")))
		}
		// The watch starts at node-1, because its other address rejects connections at first.
		spare := startProxy(t, "127.0.0.1:0", nodes[1])
		spare.isRejecting.Store(true)
		c := ring.Client(t, bucket, kv.Endpoint(nodes[0], spare.Addr().String()))
		last, lost := map[string]string{}, false
		ready := kv.OnReady(func() {
			if !maps.Equal(last, map[string]string{"flag:a": "x", "flag:b": "x"}) {
				t.Fatal("unexpected initial snapshot:", last)
			}
			lost = false
			spare.isRejecting.Store(false)
			ring.Do(t, fault[0]+" node-1")
			check(t, writer.Delete(ctx, "flag:a"))
			must[kv.Found](t)(writer.Put(ctx, "flag:b", []byte("y")))
		})
		alive := kv.OnAlive(func(followed, _ int, cause error) {
			lost = lost || followed == 0 && errors.Is(cause, kv.ErrUnavailable)
		})
		for found, err := range c.WatchPrefix(ctx, "flag:", ready, alive, kv.Silence(3*time.Second)) {
			check(t, err)
			last[found.Key] = strings.Join(texts(found), ",")
			if maps.Equal(last, map[string]string{"flag:a": "", "flag:b": "y"}) {
				break
			}
		}
		if !lost {
			t.Fatal("OnAlive did not report the node's failure")
		}
		ring.Do(t, fault[1]+" node-1")
	}
}

func TestWatchEndsWhenClientCloses(t *testing.T) {
	c := newClient(t)
	var last error
	for _, last = range c.Watch(boundedContext(t), "a") {
		check(t, c.Close())
	}
	if !errors.Is(last, kv.ErrInvalid) || !strings.Contains(last.Error(), "closed") {
		t.Fatal(last)
	}
}
