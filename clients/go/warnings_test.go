package kv

import (
	"log/slog"
	"strings"
	"testing"
	"time"

	"dynamo.rs/kv/internal/pb"
)

// logLines receives each line that a log handler writes.
type logLines chan string

func (l logLines) Write(line []byte) (int, error) {
	select {
	case l <- string(line):
	default:
	}
	return len(line), nil
}

func TestUnreachableMembersAndAnUnknownZoneAreLoggedOnce(t *testing.T) {
	lines := make(logLines, 16)
	defer slog.SetDefault(slog.Default())
	slog.SetDefault(slog.New(slog.NewTextHandler(lines, nil)))
	expectLine := func(want string) {
		t.Helper()
		select {
		case line := <-lines:
			if !strings.Contains(line, "level=WARN") || !strings.Contains(line, want) {
				t.Fatalf("%q, want a warning with %q", line, want)
			}
		case <-time.After(time.Minute):
			t.Fatalf("no warning with %q", want)
		}
	}
	isRouting, zone := true, "nowhere"
	r := newRouter(newNodePool(nil, nil), &settings{routing: &isRouting, zone: &zone}, nil)
	defer r.close()
	reply := twoPartitions()
	// Without an address, every handshake fails.
	reply.Ring.Members = []*pb.RingMember{{MemberId: "a"}, {MemberId: "b"}, {MemberId: "c"}}
	r.adopt(ringOf(reply))
	r.adopt(ringOf(reply))
	expectLine("zone=nowhere")

	members := r.routes.Load().members
	for _, index := range []int{0, 0, 1, 1, 1} {
		members[index].open(0, "")
	}
	expectLine("member=b")
	r.warnUnreachable(members[2])
	if len(lines) > 0 {
		t.Fatalf("repeated warning: %q", <-lines)
	}
}
