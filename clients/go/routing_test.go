package kv_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"dynamo.rs/kv"
	"dynamo.rs/kv/dynamotest"
	"dynamo.rs/kv/internal/pb"
)

// awaitPrimaries waits until the client has streams to the key's three primaries.
func awaitPrimaries(t *testing.T, c *kv.Client, key string) (primaries []*pb.RingMember) {
	t.Helper()
	eventually(t, "the primaries are ready", func() bool {
		primaries = kv.ReadyPrimaries(c, key)
		return len(primaries) == 3
	})
	return primaries
}

func TestRoutingWithTLS(t *testing.T) {
	t.Parallel()
	ring := dynamotest.StartRing(t, "--nodes", "4", "--tls")
	addresses := strings.Split(ring.Endpoint, ",")
	nodeName := func(member *pb.RingMember) string {
		return fmt.Sprint("node-", 1+slices.Index(addresses, member.GetClientAddress()))
	}
	ctx := context.Background()

	t.Run("requests go to the first primary and bypass the endpoint", func(t *testing.T) {
		proxy := startProxy(t, "127.0.0.1:0", addresses[0])
		c := ring.Client(t, kv.Endpoint(proxy.Addr().String()), kv.Hedging(false), generousTimeout)
		// The first value fits on a stream, and the second does not.
		for _, size := range []int{20 << 10, 200 << 10} {
			for i := range 10 {
				key, value := fmt.Sprint(size, "-", i), bytes.Repeat([]byte("x"), size)
				first := awaitPrimaries(t, c, key)[0]
				must[kv.Found](t)(c.Put(ctx, key, value))
				expect(t, must[kv.Found](t)(c.Get(ctx, key)), string(value))
				info := must[*pb.ResponseInfo](t)(kv.GetInfo(ctx, c, key))
				if info.GetCoordinator() != first.GetMemberId() || info.GetHops() != 0 {
					t.Fatalf("%v; want the coordinator %v", info, first)
				}
			}
		}
		if sent := proxy.forwarded.Load(); sent >= 20<<10 {
			t.Fatalf("the endpoint received %d bytes", sent)
		}
	})

	t.Run("reads stay in the client's zone", func(t *testing.T) {
		c := ring.Client(t, kv.Zone("zone-b"), kv.Hedging(false), generousTimeout)
		for i := range 20 {
			key := fmt.Sprint(i)
			primaries := awaitPrimaries(t, c, key)
			info := must[*pb.ResponseInfo](t)(kv.GetInfo(ctx, c, key))
			if !slices.ContainsFunc(primaries, func(m *pb.RingMember) bool {
				return m.GetZone() == "zone-b" && m.GetMemberId() == info.GetCoordinator()
			}) {
				t.Fatalf("%v; the primaries are %v", info, primaries)
			}
		}
	})

	t.Run("streams use a changed token", func(t *testing.T) {
		dir := t.TempDir()
		check(t, os.CopyFS(dir, os.DirFS(ring.Credentials)))
		c := ring.Client(t, kv.Credentials(dir), generousTimeout)
		awaitPrimaries(t, c, "a")
		check(t, os.WriteFile(filepath.Join(dir, "token"), []byte("invalid"), 0o600))
		kv.ExpireCredentials(c)
		if _, err := c.Get(ctx, "a"); !errors.Is(err, kv.ErrDenied) {
			t.Fatalf("the first request after the change returned %v", err)
		}
		check(t, os.Remove(filepath.Join(dir, "token")))
		awaitPrimaries(t, c, "a")
		must[kv.Found](t)(c.Get(ctx, "a"))
	})

	// The timeouts of these clients never expire, so only a hedge can get past the frozen node.
	for name, call := range map[string]func(context.Context, *kv.Client, kv.Found) (kv.Found, error){
		"get": func(ctx context.Context, c *kv.Client, _ kv.Found) (kv.Found, error) { return c.Get(ctx, "a") },
		"put": func(ctx context.Context, c *kv.Client, _ kv.Found) (kv.Found, error) {
			return c.Put(ctx, "a", []byte("x"))
		},
		"replace": func(ctx context.Context, c *kv.Client, found kv.Found) (kv.Found, error) {
			return c.Replace(ctx, found, []byte("x"))
		},
	} {
		t.Run("a "+name+" is hedged if its primary is frozen", func(t *testing.T) {
			c := ring.Client(t, kv.Timeout(time.Hour, time.Hour))
			created := must[kv.Found](t)(c.Create(ctx, "a", []byte("x")))
			node := nodeName(awaitPrimaries(t, c, "a")[0])
			ring.Do(t, "pause "+node)
			defer ring.Do(t, "resume "+node)
			expect(t, must[kv.Found](t)(call(boundedContext(t), c, created)), "x")
		})
	}

	t.Run("cancellation and Close end a call on a stream", func(t *testing.T) {
		c := ring.Client(t, kv.Hedging(false), kv.Timeout(time.Hour, time.Hour))
		node := nodeName(awaitPrimaries(t, c, "a")[0])
		ring.Do(t, "pause "+node)
		defer ring.Do(t, "resume "+node)
		put := func(ctx context.Context) error {
			_, err := c.Put(ctx, "a", []byte("x"))
			return err
		}
		var failed *kv.Error
		err := cancelAfter(t, "the put is sent", func() bool { return kv.UnansweredCalls(c) == 1 }, put)
		if !errors.Is(err, context.Canceled) || !errors.As(err, &failed) || failed.Outcome != kv.Unknown {
			t.Fatal(err)
		}
		ring.Do(t, "pause all")
		defer ring.Do(t, "resume all")
		result := make(chan error, 1)
		go func() { result <- put(boundedContext(t)) }()
		eventually(t, "the second put is sent", func() bool { return kv.UnansweredCalls(c) == 2 })
		check(t, c.Close())
		if err := <-result; err == nil || !strings.Contains(err.Error(), "the client is closed") {
			t.Fatal(err)
		}
	})

	t.Run("a restarted member gets a new stream", func(t *testing.T) {
		c := ring.Client(t, generousTimeout)
		node := nodeName(awaitPrimaries(t, c, "a")[0])
		ring.Do(t, "kill "+node)
		must[kv.Found](t)(c.Put(ctx, "a", []byte("x")))
		eventually(t, "the stream has ended", func() bool { return len(kv.ReadyPrimaries(c, "a")) == 2 })
		ring.Do(t, "start "+node)
		awaitPrimaries(t, c, "a")
	})
}

// startGateway returns the address of a proxy for unary calls, whose ring has memberAddress for every member.
func startGateway(t *testing.T, node, memberAddress string) string {
	t.Helper()
	conn := must[*grpc.ClientConn](t)(grpc.NewClient(node, grpc.WithTransportCredentials(insecure.NewCredentials())))
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		method, _ := grpc.MethodFromServerStream(stream)
		// An empty message preserves all fields as unknown fields.
		request, ring, reply := new(emptypb.Empty), new(pb.GetRingResponse), proto.Message(new(emptypb.Empty))
		if strings.HasSuffix(method, "/GetRing") {
			reply = ring
		}
		if err := stream.RecvMsg(request); err != nil {
			return err
		}
		if err := conn.Invoke(stream.Context(), method, request, reply); err != nil {
			return err
		}
		for _, member := range ring.GetRing().GetMembers() {
			member.ClientAddress = memberAddress
		}
		return stream.SendMsg(reply)
	}))
	listener := must[net.Listener](t)(net.Listen("tcp", "127.0.0.1:0"))
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(func() {
		server.Stop()
		_ = conn.Close()
	})
	return listener.Addr().String()
}

func TestClientUsesItsEndpointIfMembersAreUnreachable(t *testing.T) {
	members := must[net.Listener](t)(net.Listen("tcp", "127.0.0.1:0"))
	defer members.Close()
	var rejected atomic.Int64
	go func() {
		for conn, err := members.Accept(); err == nil; conn, err = members.Accept() {
			rejected.Add(1)
			_ = conn.Close()
		}
	}()
	node, _, _ := strings.Cut(os.Getenv("DYNAMO_ENDPOINT"), ",")
	c, ctx := newClient(t, kv.Endpoint(startGateway(t, node, members.Addr().String()))), context.Background()
	eventually(t, "two handshakes have failed", func() bool {
		must[kv.Found](t)(c.Put(ctx, "a", []byte("x")))
		expect(t, must[kv.Found](t)(c.Get(ctx, "a")), "x")
		return rejected.Load() >= 2
	})
}

func TestToleranceSkipsSmallRenewals(t *testing.T) {
	c, ctx, found := newClient(t), context.Background(), must[kv.Found](t)
	found(c.Create(ctx, "a", []byte("x"), kv.TTL(100*time.Hour)))
	before := found(c.Get(ctx, "a")).Expires
	expect(t, found(c.GetAndTouchWithTolerance(ctx, "a", 101*time.Hour, 0.1)), "x")
	if after := found(c.Get(ctx, "a")).Expires; !after.Equal(before) {
		t.Fatalf("the expiry moved from %v to %v", before, after)
	}
	expect(t, found(c.GetAndTouchWithTolerance(ctx, "a", 200*time.Hour, 0.1)), "x")
	if after := found(c.Get(ctx, "a")).Expires; after.Sub(before) < 100*time.Hour {
		t.Fatalf("the expiry moved from %v to %v", before, after)
	}
	for _, tolerance := range []float64{-0.1, 1, math.NaN()} {
		if _, err := c.GetAndTouchWithTolerance(ctx, "a", time.Hour, tolerance); !errors.Is(err, kv.ErrInvalid) {
			t.Errorf("%v: %v", tolerance, err)
		}
	}
}
