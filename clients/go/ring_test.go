package kv_test

import (
	"context"
	"errors"
	"fmt"
	"io"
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

// The short time always, the long one if the tests are told so.
func lasting(short, long time.Duration) time.Duration {
	if os.Getenv("KV_TEST_LONG") != "" {
		return long
	}
	return short
}

// Many who write and read at once.
type load struct {
	stop        chan struct{}
	all         sync.WaitGroup
	calls, slow atomic.Int64
	mu          sync.Mutex
	failures    []error
}

func startLoad(c *kv.Client, workers int) *load {
	l := &load{stop: make(chan struct{})}
	for worker := range workers {
		l.all.Add(1)
		go func() {
			defer l.all.Done()
			key := fmt.Sprint("load", worker)
			for i := 0; ; i++ {
				select {
				case <-l.stop:
					return
				default:
				}
				began := time.Now()
				_, err := c.Get(context.Background(), key)
				if err == nil && i%4 == 0 {
					_, err = c.Put(context.Background(), key, []byte("x"))
				}
				l.calls.Add(1)
				if time.Since(began) > 400*time.Millisecond {
					l.slow.Add(1)
				}
				if err != nil {
					l.mu.Lock()
					l.failures = append(l.failures, err)
					l.mu.Unlock()
				}
			}
		}()
	}
	return l
}

func (l *load) end() {
	close(l.stop)
	l.all.Wait()
}

func TestNodesThatFail(t *testing.T) {
	ring := dynamotest.StartRing(t, "--nodes", "3")
	ctx := context.Background()
	c := ring.Client(t)
	check(t, c.EnsureBucket(ctx, kv.Siblings, 0))
	counters := ring.Client(t)
	check(t, counters.EnsureBucket(ctx, kv.Counters, 0))
	must[int64](t)(counters.Counter("n").Add(ctx, 1))

	t.Run("one is frozen", func(t *testing.T) {
		load := startLoad(c, 8)
		ring.Do(t, "pause node-2")
		time.Sleep(lasting(3*time.Second, 10*time.Second))
		ring.Do(t, "resume node-2")
		load.end()
		t.Logf("%d calls, %d of them slow", load.calls.Load(), load.slow.Load())
		if load.failures != nil || load.calls.Load() < 100 {
			t.Fatalf("%d calls, %d failures: %v", load.calls.Load(), len(load.failures), errors.Join(load.failures...))
		}
	})

	t.Run("a connection without answers is replaced", func(t *testing.T) {
		node, _, _ := strings.Cut(ring.Endpoint, ",")
		door := openDoor(t, "127.0.0.1:0", node)
		c := ring.Client(t, kv.Endpoint(door.Addr().String()))
		must[kv.Found](t)(c.Get(ctx, "a"))
		ring.Do(t, "pause all")
		_, err := c.Get(ctx, "a")
		ring.Do(t, "resume all")
		if !errors.Is(err, kv.ErrUnavailable) || door.accepted.Load() < 2 {
			t.Fatal(door.accepted.Load(), err)
		}
	})

	t.Run("a write whose outcome is unknown counts once", func(t *testing.T) {
		ring.Do(t, "pause all")
		_, err := counters.Counter("n").Add(ctx, 1)
		ring.Do(t, "resume all")
		var failed *kv.Error
		if !errors.As(err, &failed) || failed.Outcome != kv.Unknown || !errors.Is(err, kv.ErrUnavailable) {
			t.Fatal(err)
		}
		if n := must[int64](t)(counters.Counter("n").Add(ctx, 1, kv.Again(err))); n != 2 {
			t.Fatalf("it counts %d times", n-1)
		}
	})

	t.Run("all are killed", func(t *testing.T) {
		must[kv.Found](t)(c.Put(ctx, "kept", []byte("x")))
		ring.Do(t, "kill all")
		for until := time.Now().Add(lasting(3*time.Second, 45*time.Second)); time.Now().Before(until); {
			if _, err := c.Get(ctx, "kept"); !errors.Is(err, kv.ErrUnavailable) {
				t.Fatal(err)
			}
		}
		ring.Do(t, "start all")
		for back := time.Now(); ; {
			found, err := c.Get(ctx, "kept")
			if err == nil {
				t.Logf("a call succeeded %v after the nodes were back", time.Since(back))
				expect(t, found, "x")
				break
			}
			if time.Since(back) > 20*time.Second {
				t.Fatal(err)
			}
		}
	})

	t.Run("five hundred callers", func(t *testing.T) {
		load := startLoad(c, 500)
		time.Sleep(3 * time.Second)
		load.end()
		calls, refused := load.calls.Load(), int64(0)
		for _, err := range load.failures {
			var failed *kv.Error
			if !errors.As(err, &failed) || !errors.Is(err, kv.ErrUnavailable) {
				t.Fatal(err)
			}
			if failed.Reason == "OVERLOADED" {
				refused++
			}
		}
		t.Logf("%d calls, %d failures, %d of them because nodes refused too much", calls, len(load.failures), refused)
		// One of a hundred is usual at most. Where the machine is busy with other things, nodes refuse more, and time runs out.
		if refused*5 > calls {
			t.Fatal("the callers are not held back")
		}
	})
}

// Hands connections on to a node, as if that had an address of its own.
type door struct {
	net.Listener
	accepted, passed atomic.Int64
}

func openDoor(t *testing.T, address, node string) *door {
	t.Helper()
	listener, err := net.Listen("tcp", address)
	check(t, err)
	door := &door{Listener: listener}
	t.Cleanup(func() { _ = listener.Close() })
	go func() {
		for {
			in, err := listener.Accept()
			if err != nil {
				return
			}
			door.accepted.Add(1)
			out, err := net.Dial("tcp", node)
			if err != nil {
				_ = in.Close()
				continue
			}
			go func() { _, _ = io.Copy(out, io.TeeReader(in, door)); _ = out.Close() }()
			go func() { _, _ = io.Copy(in, out); _ = in.Close() }()
		}
	}()
	return door
}

func (d *door) Write(bytes []byte) (int, error) {
	d.passed.Add(int64(len(bytes)))
	return len(bytes), nil
}

func TestANewAddressGetsRequests(t *testing.T) {
	node := os.Getenv("DYNAMO_ENDPOINT")
	first := openDoor(t, "127.0.0.1:0", node)
	_, port, _ := net.SplitHostPort(first.Addr().String())
	second := openDoor(t, "127.0.0.2:"+port, node)
	var grown atomic.Bool
	c := dynamotest.Start(t, kv.Endpoint("nodes.test:"+port))
	kv.LookUp(c, 100*time.Millisecond, func(string) []netip.Addr {
		addresses := []netip.Addr{netip.MustParseAddr("127.0.0.1"), netip.MustParseAddr("127.0.0.2")}
		if grown.Load() {
			return addresses
		}
		return addresses[:1]
	})
	ctx := context.Background()
	must[kv.Found](t)(c.Get(ctx, "a"))
	if second.passed.Load() > 0 {
		t.Fatal("an address that nobody has named was used")
	}
	grown.Store(true)
	for until := time.Now().Add(10 * time.Second); second.passed.Load() < 10_000; {
		if time.Now().After(until) {
			t.Fatalf("the new address got %d bytes", second.passed.Load())
		}
		must[kv.Found](t)(c.Get(ctx, "a"))
	}
	// And one that is gone gets none.
	grown.Store(false)
	for until, last := time.Now().Add(10*time.Second), int64(-1); ; {
		for range 20 {
			must[kv.Found](t)(c.Get(ctx, "a"))
		}
		now := second.passed.Load()
		if now == last {
			break
		}
		if last = now; time.Now().After(until) {
			t.Fatal("an address that is gone is still used")
		}
	}
}

func TestIPv6(t *testing.T) {
	if listener, err := net.Listen("tcp", "[::1]:0"); err != nil {
		t.Skip("this machine has no IPv6")
	} else {
		_ = listener.Close()
	}
	door := openDoor(t, "[::1]:0", os.Getenv("DYNAMO_ENDPOINT"))
	c := dynamotest.Start(t, kv.Endpoint(door.Addr().String()))
	must[kv.Found](t)(c.Put(context.Background(), "a", []byte("x")))
}

func TestAFolderOfCredentials(t *testing.T) {
	ring := dynamotest.StartRing(t, "--nodes", "1", "--tls")
	ctx := context.Background()
	t.Setenv("DYNAMO_ENDPOINT", "")
	// The folder also names the nodes.
	t.Setenv("DYNAMO_CREDENTIALS", ring.Credentials)
	c := must[*kv.Client](t)(kv.Open())
	defer c.Close()
	must[kv.Found](t)(c.Put(ctx, "a", []byte("x")))

	// Nodes show a certificate for the name that was looked up, or are not spoken with.
	stranger := ring.Client(t, kv.Endpoint("elsewhere.test:"+port(ring.Endpoint)))
	kv.LookUp(stranger, time.Minute, func(string) []netip.Addr { return []netip.Addr{netip.MustParseAddr("127.0.0.1")} })
	if _, err := stranger.Get(ctx, "a"); err == nil || !strings.Contains(err.Error(), "elsewhere.test") {
		t.Fatal(err)
	}
	known := ring.Client(t, kv.Endpoint("localhost:"+port(ring.Endpoint)))
	must[kv.Found](t)(known.Get(ctx, "a"))

	// Without a certificate one is nobody.
	folder := t.TempDir()
	ca, err := os.ReadFile(filepath.Join(ring.Credentials, "ca.crt"))
	check(t, err)
	check(t, os.WriteFile(filepath.Join(folder, "ca.crt"), ca, 0o600))
	nobody := ring.Client(t, kv.Credentials(folder))
	if _, err := nobody.Get(ctx, "a"); !errors.Is(err, kv.ErrDenied) {
		t.Fatal(err)
	}
	// Once the folder holds one, it is used.
	for _, name := range []string{"tls.crt", "tls.key"} {
		content, err := os.ReadFile(filepath.Join(ring.Credentials, name))
		check(t, err)
		check(t, os.WriteFile(filepath.Join(folder, name), content, 0o600))
	}
	kv.LookUp(nobody, 0, func(host string) []netip.Addr { return []netip.Addr{netip.MustParseAddr(host)} })
	for until := time.Now().Add(10 * time.Second); ; {
		if _, err = nobody.Get(ctx, "a"); err == nil {
			break
		}
		if time.Now().After(until) {
			t.Fatal(err)
		}
	}
	plain := ring.Client(t, kv.Endpoint("http://"+ring.Endpoint))
	if _, err := plain.Get(ctx, "a"); !errors.Is(err, kv.ErrDenied) && !errors.Is(err, kv.ErrInvalid) {
		t.Fatal(err)
	}
}

func port(address string) string {
	_, port, _ := net.SplitHostPort(address)
	return port
}
