package kv_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"dynamo.rs/kv"
	"dynamo.rs/kv/dynamotest"
)

// shortOrLong returns the long duration if KV_TEST_LONG is set.
func shortOrLong(short, long time.Duration) time.Duration {
	if os.Getenv("KV_TEST_LONG") != "" {
		return long
	}
	return short
}

// load is a group of concurrent readers and writers.
type load struct {
	isStopping atomic.Bool
	group      sync.WaitGroup
	calls      atomic.Int64
	mu         sync.Mutex
	failures   []error
}

func startLoad(t *testing.T, c *kv.Client, workers int) *load {
	l := new(load)
	t.Cleanup(l.end)
	for worker := range workers {
		l.group.Go(func() {
			key := fmt.Sprint("load", worker)
			for i := 0; !l.isStopping.Load(); i++ {
				_, err := c.Get(context.Background(), key)
				if err == nil && i%4 == 0 {
					_, err = c.Put(context.Background(), key, []byte("x"))
				}
				l.calls.Add(1)
				if err != nil {
					l.mu.Lock()
					l.failures = append(l.failures, err)
					l.mu.Unlock()
				}
			}
		})
	}
	return l
}

// await waits until count more calls have ended. It fails the test only if the calls stop ending.
func (l *load) await(t *testing.T, count int64) {
	t.Helper()
	for goal := l.calls.Load() + count; l.calls.Load() < goal; {
		before := l.calls.Load()
		eventually(t, "another call has ended", func() bool { return l.calls.Load() > before })
	}
}

func (l *load) end() {
	l.isStopping.Store(true)
	l.group.Wait()
}

// cancelAfter starts a call that does not end by itself, cancels it once the condition holds, and returns its
// error.
func cancelAfter(t *testing.T, event string, condition func() bool, call func(context.Context) error) error {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	result := make(chan error, 1)
	go func() { result <- call(ctx) }()
	eventually(t, event, condition)
	cancel()
	return <-result
}

func TestNodeFailures(t *testing.T) {
	t.Parallel()
	ring := dynamotest.StartRing(t, "--nodes", "3")
	firstNode, _, _ := strings.Cut(ring.Endpoint, ",")
	ctx := context.Background()
	c := ring.Client(t, generousTimeout)
	check(t, c.EnsureBucket(ctx, kv.Siblings, 0))

	t.Run("one node is frozen", func(t *testing.T) {
		// The long run has the default timeouts, and needs an idle machine.
		timeout := kv.Timeout(shortOrLong(time.Minute, 2*time.Second), 500*time.Millisecond)
		load := startLoad(t, ring.Client(t, timeout), 8)
		load.await(t, 100)
		ring.Do(t, "pause node-2")
		// The duration of the fault, in which the client probes the frozen node.
		time.Sleep(shortOrLong(3*time.Second, 10*time.Second))
		load.await(t, 100)
		ring.Do(t, "resume node-2")
		load.end()
		check(t, errors.Join(load.failures...))
	})

	t.Run("an unresponsive connection is replaced", func(t *testing.T) {
		proxy := startProxy(t, "127.0.0.1:0", firstNode)
		c := ring.Client(t, kv.Endpoint(proxy.Addr().String()), kv.Routing(false), kv.Timeout(time.Hour, 500*time.Millisecond))
		must[kv.Found](t)(c.Get(boundedContext(t), "a"))
		ring.Do(t, "pause all")
		defer ring.Do(t, "resume all")
		before := proxy.accepted.Load()
		hasReconnected := func() bool { return proxy.accepted.Load() > before }
		err := cancelAfter(t, "the client reconnects", hasReconnected, func(ctx context.Context) error {
			_, err := c.Get(ctx, "a")
			return err
		})
		if !errors.Is(err, kv.ErrUnavailable) {
			t.Fatal(err)
		}
	})

	t.Run("a write whose outcome is unknown counts once", func(t *testing.T) {
		proxy := startProxy(t, "127.0.0.1:0", firstNode)
		counters := ring.Client(t, kv.Endpoint(proxy.Addr().String()), kv.Routing(false), generousTimeout)
		check(t, counters.EnsureBucket(ctx, kv.Counters, 0))
		// The long key distinguishes a request from other traffic.
		key := strings.Repeat("n", 1000)
		counter := counters.Counter(key)
		must[int64](t)(counter.Add(ctx, 1))
		ring.Do(t, "pause all")
		before := proxy.forwarded.Load()
		isSent := func() bool { return proxy.forwarded.Load() > before+int64(len(key)) }
		err := cancelAfter(t, "the write is sent", isSent, func(ctx context.Context) error {
			_, err := counter.Add(ctx, 1)
			return err
		})
		ring.Do(t, "resume all")
		var failed *kv.Error
		if !errors.As(err, &failed) || failed.Outcome != kv.Unknown || !errors.Is(err, kv.ErrUnavailable) {
			t.Fatal(err)
		}
		if n := must[int64](t)(counter.Add(ctx, 1, kv.Again(err))); n != 2 {
			t.Fatalf("the increment was applied %d times", n-1)
		}
	})

	t.Run("all nodes are killed", func(t *testing.T) {
		must[kv.Found](t)(c.Put(ctx, "kept", []byte("x")))
		ring.Do(t, "kill all")
		for end := time.Now().Add(shortOrLong(3*time.Second, 45*time.Second)); time.Now().Before(end); {
			if _, err := c.Get(contextFor(t, time.Second), "kept"); !errors.Is(err, kv.ErrUnavailable) {
				t.Fatal(err)
			}
		}
		ring.Do(t, "start all")
		expect(t, must[kv.Found](t)(c.Get(contextFor(t, 20*time.Second), "kept")), "x")
	})

	t.Run("five hundred callers", func(t *testing.T) {
		load := startLoad(t, c, 500)
		load.await(t, 5000)
		load.end()
		calls, rejected := load.calls.Load(), int64(0)
		for _, err := range load.failures {
			var failed *kv.Error
			if !errors.As(err, &failed) || !errors.Is(err, kv.ErrUnavailable) {
				t.Fatal(err)
			}
			if failed.Reason == "OVERLOADED" {
				rejected++
			}
		}
		t.Logf("%d calls, %d failures, %d of them OVERLOADED", calls, len(load.failures), rejected)
		// Up to 1% is typical. On a busy machine the nodes reject more.
		if rejected*5 > calls {
			t.Fatal("the limiter did not limit the callers")
		}
	})
}

// proxy forwards TCP connections to a node, which gives the node a second address.
type proxy struct {
	net.Listener
	accepted, forwarded atomic.Int64
	// While this is true, the proxy closes new connections.
	isRejecting atomic.Bool
}

func startProxy(t *testing.T, address, node string) *proxy {
	t.Helper()
	listener, err := net.Listen("tcp", address)
	check(t, err)
	proxy := &proxy{Listener: listener}
	t.Cleanup(func() { _ = listener.Close() })
	go func() {
		for {
			in, err := listener.Accept()
			if err != nil {
				return
			}
			if proxy.isRejecting.Load() {
				_ = in.Close()
				continue
			}
			proxy.accepted.Add(1)
			out, err := net.Dial("tcp", node)
			if err != nil {
				_ = in.Close()
				continue
			}
			go func() { _, _ = io.Copy(out, io.TeeReader(in, proxy)); _ = out.Close() }()
			go func() { _, _ = io.Copy(in, out); _ = in.Close() }()
		}
	}()
	return proxy
}

func (d *proxy) Write(bytes []byte) (int, error) {
	d.forwarded.Add(int64(len(bytes)))
	return len(bytes), nil
}

func TestClientFollowsDNSChanges(t *testing.T) {
	node := os.Getenv("DYNAMO_ENDPOINT")
	first := startProxy(t, "127.0.0.1:0", node)
	_, port, _ := net.SplitHostPort(first.Addr().String())
	second := startProxy(t, "127.0.0.2:"+port, node)
	var hasSecond atomic.Bool
	c := newClient(t, kv.Endpoint("nodes.test:"+port), kv.Routing(false))
	kv.SetResolver(c, 100*time.Millisecond, func(string) []netip.Addr {
		addresses := []netip.Addr{netip.MustParseAddr("127.0.0.1"), netip.MustParseAddr("127.0.0.2")}
		if hasSecond.Load() {
			return addresses
		}
		return addresses[:1]
	})
	ctx := context.Background()
	must[kv.Found](t)(c.Get(ctx, "a"))
	if second.forwarded.Load() > 0 {
		t.Fatal("an address was used before DNS returned it")
	}
	hasSecond.Store(true)
	// Returns the number of bytes that 20 gets send to the second address.
	bytesToSecond := func() int64 {
		before := second.forwarded.Load()
		for range 20 {
			must[kv.Found](t)(c.Get(ctx, "a"))
		}
		return second.forwarded.Load() - before
	}
	eventually(t, "the new address gets requests", func() bool {
		return bytesToSecond() > 0 && second.forwarded.Load() >= 10_000
	})
	hasSecond.Store(false)
	eventually(t, "the removed address gets no requests", func() bool { return bytesToSecond() == 0 })
}

func TestIPv6(t *testing.T) {
	if listener, err := net.Listen("tcp", "[::1]:0"); err != nil {
		t.Skip("IPv6 is not available")
	} else {
		_ = listener.Close()
	}
	proxy := startProxy(t, "[::1]:0", os.Getenv("DYNAMO_ENDPOINT"))
	c := newClient(t, kv.Endpoint(proxy.Addr().String()), kv.Routing(false))
	must[kv.Found](t)(c.Put(context.Background(), "a", []byte("x")))
}

func TestCredentialsDirectory(t *testing.T) {
	ring := dynamotest.StartRing(t, "--nodes", "1", "--tls")
	ctx := context.Background()
	t.Setenv("DYNAMO_ENDPOINT", "")
	// The directory also contains the endpoints.
	t.Setenv("DYNAMO_CREDENTIALS", ring.Credentials)
	c := must[*kv.Client](t)(kv.Open(generousTimeout))
	defer c.Close()
	must[kv.Found](t)(c.Put(ctx, "a", []byte("x")))

	// The node's certificate must match the host name.
	wrongName := ring.Client(t, kv.Endpoint("elsewhere.test:"+port(ring.Endpoint)), generousTimeout)
	kv.SetResolver(wrongName, time.Minute, func(string) []netip.Addr { return []netip.Addr{netip.MustParseAddr("127.0.0.1")} })
	eventually(t, "the error names the host", func() bool {
		_, err := wrongName.Get(contextFor(t, 200*time.Millisecond), "a")
		if err == nil {
			t.Fatal("the certificate of another host was accepted")
		}
		return strings.Contains(err.Error(), "elsewhere.test")
	})
	rightName := ring.Client(t, kv.Endpoint("localhost:"+port(ring.Endpoint)), generousTimeout)
	must[kv.Found](t)(rightName.Get(ctx, "a"))

	// A client without a certificate is denied.
	dir := t.TempDir()
	ca, err := os.ReadFile(filepath.Join(ring.Credentials, "ca.crt"))
	check(t, err)
	check(t, os.WriteFile(filepath.Join(dir, "ca.crt"), ca, 0o600))
	anonymous, watcher := ring.Client(t, kv.Credentials(dir), generousTimeout), ring.Client(t, kv.Credentials(dir), generousTimeout)
	read := func() []error {
		_, getErr := anonymous.Get(ctx, "a")
		next, stop := iter.Pull2(watcher.Watch(ctx, "a"))
		defer stop()
		_, watchErr, _ := next()
		return []error{getErr, watchErr}
	}
	for _, err := range read() {
		if !errors.Is(err, kv.ErrDenied) {
			t.Fatal(err)
		}
	}
	// A denial is final only with freshly read credentials.
	for _, name := range []string{"tls.crt", "tls.key"} {
		content, err := os.ReadFile(filepath.Join(ring.Credentials, name))
		check(t, err)
		check(t, os.WriteFile(filepath.Join(dir, name), content, 0o600))
	}
	check(t, errors.Join(read()...))
	plain := ring.Client(t, kv.Endpoint("http://"+ring.Endpoint), generousTimeout)
	if _, err := plain.Get(ctx, "a"); !errors.Is(err, kv.ErrDenied) && !errors.Is(err, kv.ErrInvalid) {
		t.Fatal(err)
	}
}

func port(address string) string {
	_, port, _ := net.SplitHostPort(address)
	return port
}
