package kv

import (
	"bytes"
	"context"
	"net"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"dynamo.rs/kv/internal/pb"
)

func TestRetryAgeCountsFromTheEarliestAttemptAndSaturates(t *testing.T) {
	id, now := newID(), time.Now()
	id.recordAttempt(now.Add(-5*time.Hour), NotApplied)
	for _, hours := range []time.Duration{1, 3, 2} {
		id.recordAttempt(now.Add(-hours*time.Hour), Unknown)
	}
	if age := time.Duration(id.nextAttempt().GetRetryAgeMs()) * time.Millisecond; age.Round(time.Hour) != 3*time.Hour {
		t.Fatalf("got the age %v", age)
	}
	id.recordAttempt(now.Add(-100*24*time.Hour), Partial)
	if age := id.nextAttempt().GetRetryAgeMs(); age != 1<<32-1 {
		t.Fatalf("got the age %d ms", age)
	}
}

// The conformance vectors cover the retries within a call, but not Again.
func TestAgainReportsTheAttemptsOfEarlierCalls(t *testing.T) {
	outcomes, requests := make(chan Outcome, 1), make(chan *pb.UpdateRequest, 1)
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		request := new(pb.UpdateRequest)
		if method, _ := grpc.MethodFromServerStream(stream); method != service+"Update" || stream.RecvMsg(request) != nil {
			return status.Error(codes.Unimplemented, "")
		}
		requests <- request
		stream.SetTrailer(metadata.Pairs("dynamo-outcome", string(<-outcomes)))
		return status.Error(codes.FailedPrecondition, "")
	}))
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	go func() { _ = server.Serve(listener) }()
	defer server.Stop()
	c, err := Open(Endpoint("http://"+listener.Addr().String()), Timeout(time.Minute, time.Minute))
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()

	var previous *pb.UpdateRequest
	for i, outcome := range []Outcome{NotApplied, Unknown, NotApplied, NotApplied} {
		outcomes <- outcome
		_, err = c.Counter("n").Add(context.Background(), 1, Again(err))
		if len(requests) == 0 {
			t.Fatal(err)
		}
		request := <-requests
		isRetry := request.GetAttempt().GetRetryAgeMs() > 0
		if request.GetAttempt() == nil || isRetry != (i > 1) || i > 0 && !bytes.Equal(request.OpId, previous.OpId) {
			t.Fatalf("call %d sent %v after %v", i, request, previous)
		}
		previous = request
	}
}
