package kv

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"dynamo.rs/kv/internal/pb"
)

func TestKeyHash(t *testing.T) {
	// The expected values are from Python's hashlib.
	for input, want := range map[[2]string]uint64{
		{"b", "a"}:                         0x8c33478e68c312fa,
		{"", "a"}:                          0x5f19f78bfb1b9693,
		{"b", strings.Repeat("\xff", 300)}: 0xeabe487b8d5eb702,
	} {
		if got := keyHash(input[0], input[1]); got != want {
			t.Errorf("%q: %x, want %x", input, got, want)
		}
	}
}

func twoPartitions() *pb.GetRingResponse {
	return &pb.GetRingResponse{
		Ring:      &pb.Ring{ClusterId: make([]byte, 16), Factor: 2, Members: make([]*pb.RingMember, 3), Owners: []uint32{0, 2}},
		Primaries: []uint32{0, 1, 2, 0},
	}
}

func TestPartitionIsTheTopBitsOfTheHash(t *testing.T) {
	reply := twoPartitions()
	r := ringOf(reply)
	if low, high := r.primariesOf(1<<63-1), r.primariesOf(1<<63); !slices.Equal(low, []uint32{0, 1}) ||
		!slices.Equal(high, []uint32{2, 0}) {
		t.Fatal(low, high)
	}
	reply.Ring.Owners, reply.Primaries = []uint32{0}, []uint32{0, 1}
	if only := ringOf(reply).primariesOf(1<<64 - 1); !slices.Equal(only, reply.Primaries) {
		t.Fatal(only)
	}
}

func TestInconsistentRingsAreRejected(t *testing.T) {
	for name, damage := range map[string]func(*pb.GetRingResponse){
		"no ring":          func(r *pb.GetRingResponse) { r.Ring = nil },
		"no primaries":     func(r *pb.GetRingResponse) { r.Primaries = nil },
		"no partitions":    func(r *pb.GetRingResponse) { r.Ring.Owners, r.Primaries = nil, nil },
		"three partitions": func(r *pb.GetRingResponse) { r.Ring.Owners, r.Primaries = make([]uint32, 3), make([]uint32, 6) },
		"factor 0":         func(r *pb.GetRingResponse) { r.Ring.Factor, r.Primaries = 0, nil },
		"unknown member":   func(r *pb.GetRingResponse) { r.Primaries[3] = 3 },
		"short cluster id": func(r *pb.GetRingResponse) { r.Ring.ClusterId = []byte{1} },
	} {
		reply := twoPartitions()
		if damage(reply); ringOf(reply) != nil {
			t.Error(name)
		}
	}
}

func TestSelectionOrder(t *testing.T) {
	var candidates []candidate
	for _, c := range []candidate{{isOverdue: true}, {isOverdue: true, isInZone: true}, {}, {isInZone: true}, {}} {
		c.member = &member{id: string(rune('a' + len(candidates)))}
		candidates = append(candidates, c)
	}
	for prefersZone, want := range map[bool]string{true: "dceba", false: "cdeab"} {
		var tried []*member
		order := ""
		for c, ok := selectPrimary(candidates, nil, prefersZone); ok; c, ok = selectPrimary(candidates, tried, prefersZone) {
			tried, order = append(tried, c.member), order+c.member.id
		}
		if order != want {
			t.Errorf("prefersZone %v: %s, want %s", prefersZone, order, want)
		}
	}
}

func TestHedgeDelayFollowsRecentLatencies(t *testing.T) {
	var delay hedgeDelay
	for i, step := range []struct {
		count             int
		latencyMs, wantMs int64
	}{
		{15, 1, 100}, {1, 1, 20}, {112, 30, 60},
		// Six outliers of 128 are above the 95th percentile, and seven are not.
		{6, 400, 60}, {10, 30, 60}, {1, 400, 60}, {15, 30, 800},
		{128, 15, 30},
	} {
		for range step.count {
			delay.record(time.Duration(step.latencyMs) * time.Millisecond)
		}
		if got := delay.get(); got.Milliseconds() != step.wantMs {
			t.Fatalf("step %d: %v, want %d ms", i, got, step.wantMs)
		}
	}
}

func TestHedgeBudget(t *testing.T) {
	var budget hedgeBudget
	for _, step := range []struct{ requests, want int }{{0, 100}, {19, 0}, {1, 1}, {10_000, 100}} {
		for range step.requests {
			budget.deposit()
		}
		hedges := 0
		for budget.withdraw() {
			hedges++
		}
		if hedges != step.want {
			t.Fatalf("%d hedges after %d requests, want %d", hedges, step.requests, step.want)
		}
	}
}

func TestWaitingRequestsShareMessages(t *testing.T) {
	s := &stream{timeout: time.Hour, openedAt: time.Now(), unanswered: map[uint64]*call{}, onEnd: func(*stream) {}}
	defer s.end(errors.New("the test has ended"))
	value := make([]byte, 20<<10)
	for i := range 5 {
		// The caller may reuse its buffer while the request is queued.
		value[0] = byte(i)
		request := &pb.Request{Request: &pb.Request_Put{Put: &pb.PutRequest{Value: value}}}
		s.send(request, time.Hour, make(chan event, eventsPerCall))
	}
	for _, want := range [][]byte{{0, 1, 2}, {3, 4}, nil} {
		encoded, _ := s.takeMessage()
		message := new(pb.Requests)
		if err := proto.Unmarshal(encoded, message); err != nil {
			t.Fatal(err)
		}
		var got []byte
		for _, request := range message.GetRequests() {
			got = append(got, request.GetPut().GetValue()[0])
		}
		if !slices.Equal(got, want) {
			t.Fatalf("a message has the requests %v, want %v", got, want)
		}
	}
}

func TestOptionsOverrideRoutingVariables(t *testing.T) {
	t.Setenv("DYNAMO_ROUTING", " OFF ")
	t.Setenv("DYNAMO_HEDGING", "")
	t.Setenv("DYNAMO_ZONE", "zone-a")
	expect := func(routing, hedging bool, zone string, options ...Option) {
		t.Helper()
		c, err := Open(append(options, Endpoint("127.0.0.1:1"))...)
		if err != nil {
			t.Fatal(err)
		}
		if s := c.shared.settings; *s.routing != routing || *s.hedging != hedging || *s.zone != zone {
			t.Fatal(*s.routing, *s.hedging, *s.zone)
		}
	}
	expect(false, true, "zone-a")
	t.Setenv("DYNAMO_HEDGING", "maybe")
	expect(true, false, "", Routing(true), Hedging(false), Zone(""))
	if _, err := Open(Endpoint("127.0.0.1:1")); !errors.Is(err, ErrInvalid) || !strings.Contains(err.Error(), "DYNAMO_HEDGING") {
		t.Fatal(err)
	}
}
