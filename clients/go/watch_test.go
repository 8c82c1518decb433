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
func boundedContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	t.Cleanup(cancel)
	return ctx
}

func TestWatchDeliversValueAndExpiry(t *testing.T) {
	t.Parallel()
	c, ctx := newClient(t), boundedContext(t)
	write := kv.OnReady(func() { must[kv.Found](t)(c.Put(ctx, "a", []byte("x"), kv.TTL(2*time.Second))) })
	var events []kv.Found
	for found, err := range c.Watch(ctx, "a", write) {
		check(t, err)
		if events = append(events, found); len(events) == 3 {
			break
		}
	}
	expect(t, events[0])
	expect(t, events[1], "x")
	expect(t, events[2])
	if expiry := events[1].Expires; expiry.IsZero() || time.Now().Before(expiry) {
		t.Fatal("the value disappeared before its expiry at", expiry)
	}
}

func TestWatchFailsOverToAnotherNode(t *testing.T) {
	t.Parallel()
	ring := dynamotest.StartRing(t, "--nodes", "3")
	nodes := strings.Split(ring.Endpoint, ",")
	for _, fault := range [][2]string{{"pause", "resume"}, {"kill", "start"}} {
		ctx, bucket := boundedContext(t), kv.Bucket(fault[0])
		writer := ring.Client(t, bucket, kv.Endpoint(nodes[1:]...), kv.Timeout(20*time.Second, 2*time.Second))
		for _, key := range []string{"flag:a", "flag:b", "other"} {
			must[kv.Found](t)(writer.Put(ctx, key, []byte("x")))
		}
		// The watch starts at node-1, because its other address has no listener yet.
		spare := startProxy(t, "127.0.0.1:0", nodes[1])
		check(t, spare.Close())
		c := ring.Client(t, bucket, kv.Endpoint(nodes[0], spare.Addr().String()))
		last, lost := map[string]string{}, false
		ready := kv.OnReady(func() {
			if !maps.Equal(last, map[string]string{"flag:a": "x", "flag:b": "x"}) {
				t.Fatal("unexpected initial snapshot:", last)
			}
			lost = false
			startProxy(t, spare.Addr().String(), nodes[1])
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
