package kv

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"dynamo.rs/kv/internal/pb"
)

// keyRequest is a single-key request, with the state of its attempts at members.
type keyRequest struct {
	methodRules
	hash     uint64
	envelope *pb.Request
	// accept stores the reply, and returns false if the response is of another kind.
	accept func(*pb.Response) bool
	// The write's ID and its `attempt` field. Both are nil if the request has no operation ID.
	id      *writeID
	attempt **pb.Attempt

	tried []*member
	// The attempts at endpoints since tried was last empty.
	endpointAttempts int
	// Whether a stream's credentials were rejected.
	needsEndpoint bool
}

// bestPrimary returns the best ready primary that the request has not tried.
func (r *keyRequest) bestPrimary(router *router) (candidate, bool) {
	return selectPrimary(router.appendCandidates(make([]candidate, 0, 5), r.hash), r.tried, r.prefersZone)
}

// selectMember returns the member for the request's next attempt, or false if the attempt goes to an endpoint.
func (r *keyRequest) selectMember(router *router) (candidate, bool) {
	target, ok := r.bestPrimary(router)
	if !ok && len(r.tried) > 0 && r.endpointAttempts >= len(router.nodes.endpointNodes()) {
		r.tried, r.endpointAttempts = nil, 0
		target, ok = r.bestPrimary(router)
	}
	if !ok || r.needsEndpoint {
		r.endpointAttempts++
		return candidate{}, false
	}
	return target, true
}

// attemptAtMember makes one attempt at a member, and possibly a hedge. A failure comes with the address of its member.
func (o *operation) attemptAtMember(r *keyRequest, target candidate, send sendFunc) (string, *failure) {
	if proto.Size(r.envelope) <= requestBytesMax {
		return o.attemptOnStream(r, target)
	}
	o.countAttempt(r, target)
	s, start, isCutShort := target.stream, time.Now(), o.timeLeft() < o.attemptTimeout
	if !s.leaseConnection() {
		return target.member.address, drainingFailure()
	}
	defer s.unaryCalls.Done()
	failed, hasResponse := o.invoke(metadata.NewOutgoingContext(o.ctx, s.headers), s.conn, send)
	if !hasResponse && failed.code == codes.DeadlineExceeded && !isCutShort && s.isSilentSince(start) {
		s.abort()
		s.onSilence(start)
	}
	r.onResult(target, failed)
	return target.member.address, failed
}

func (o *operation) countAttempt(r *keyRequest, target candidate) {
	o.attempts++
	r.tried = append(r.tried, target.member)
}

// onResult sends the request's further attempts to endpoints if the member has rejected the stream's credentials
// or cluster.
func (r *keyRequest) onResult(target candidate, failed *failure) {
	if failed == nil {
		return
	}
	if failed.needsEndpoint || failed.code == codes.Unauthenticated || failed.reason == foreignCluster ||
		failed.code == codes.PermissionDenied && target.member.router.isOutdated(target.stream) {
		failed.needsEndpoint, r.needsEndpoint = true, true
		target.member.retire(target.stream)
	}
}

// streamAttempt is an attempt on a stream, or its hedge.
type streamAttempt struct {
	candidate
	call   *call
	failed *failure
}

// attemptOnStream sends the request, hedges it if it becomes overdue, and waits for the first success or all failures.
func (o *operation) attemptOnStream(r *keyRequest, target candidate) (string, *failure) {
	shared := o.client.shared
	latencies := &shared.otherDelay
	if r.name == methodGet.name {
		latencies = &shared.getDelay
	}
	delay, canHedge := latencies.get(), r.canHedge && *shared.settings.hedging
	if canHedge && r.isWrite {
		r.envelope.HedgeAfterMs = milliseconds32(delay)
	}
	shared.hedges.deposit()

	events := make(chan event, 2*eventsPerCall)
	unanswered := append(make([]streamAttempt, 0, 2), o.sendOnStream(r, target, nil, delay, events))
	first := unanswered[0].call
	var failures []streamAttempt
	var hedgeTimer <-chan time.Time
	for len(unanswered) > 0 {
		select {
		case <-hedgeTimer:
		case <-o.ctx.Done():
			for _, a := range unanswered {
				a.failed = contextFailure(o.ctx)
				r.recordAttempt(a.call, Unknown)
				failures = append(failures, a)
			}
			return o.decisiveFailure(r, failures)
		case e := <-events:
			index := slices.IndexFunc(unanswered, func(a streamAttempt) bool { return a.call == e.call })
			if index < 0 {
				// The hedge has replaced this attempt.
				continue
			}
			if e.isOverdue() {
				break
			}
			a := unanswered[index]
			unanswered = slices.Delete(unanswered, index, index+1)
			if a.failed = r.failureOf(e); a.failed == nil {
				latencies.record(time.Since(first.start))
				o.recordSuccess(r, a, unanswered, failures)
				return "", nil
			}
			r.onResult(a.candidate, a.failed)
			r.recordAttempt(a.call, a.failed.outcome)
			failures = append(failures, a)
			continue
		}
		if !canHedge {
			continue
		}
		next, ok := r.bestPrimary(shared.router)
		if !ok || next.isOverdue || !shared.hedges.withdraw() {
			// The obstacle may be brief: after a pause of this process, all members are overdue for a moment.
			hedgeTimer = time.After(delay)
			continue
		}
		if r.isWrite && r.id == nil {
			// Nodes cannot deduplicate the write, so the hedge must not outlive the call. It replaces the attempt.
			unanswered, r.envelope.HedgeAfterMs, o.outcome = nil, 0, o.outcome.worst(Unknown)
		}
		unanswered, canHedge = append(unanswered, o.sendOnStream(r, next, first, delay, events)), false
	}
	return o.decisiveFailure(r, failures)
}

// sendOnStream starts an attempt. For a hedge, original is the unanswered call.
func (o *operation) sendOnStream(
	r *keyRequest, target candidate, original *call, delay time.Duration, events chan<- event,
) streamAttempt {
	o.countAttempt(r, target)
	if r.id != nil {
		*r.attempt = r.id.nextAttempt()
		if original != nil {
			(*r.attempt).RetryAgeMs = max((*r.attempt).RetryAgeMs, ageMs(original.start))
		}
	}
	r.envelope.TimeoutMs, r.envelope.Traceparent = o.attemptTimeoutMs(), o.traceparent
	return streamAttempt{candidate: target, call: target.stream.send(r.envelope, delay, events)}
}

// failureOf returns the failure in a call's result. If there is none, it stores the reply.
func (r *keyRequest) failureOf(result event) *failure {
	switch {
	case result.failed != nil:
		return result.failed
	case result.response.GetError() != nil:
		return entryFailure("", result.response.GetError())
	case !r.accept(result.response):
		return &failure{code: codes.Internal, message: "the node's response does not match the request", outcome: Unknown}
	}
	return nil
}

func contextFailure(ctx context.Context) *failure {
	return failureOf(status.FromContextError(ctx.Err()).Err(), nil, true)
}

func (r *keyRequest) recordAttempt(c *call, outcome Outcome) {
	if r.id != nil {
		r.id.recordAttempt(c.start, outcome)
	}
}

// recordSuccess notes the outcomes of a successful attempt and of its counterpart, which is unanswered or has failed.
// They matter if the response is a conflict, or if a later request of the operation fails.
func (o *operation) recordSuccess(r *keyRequest, winner streamAttempt, unanswered, failures []streamAttempt) {
	if !r.isWrite {
		return
	}
	r.recordAttempt(winner.call, Unknown)
	for _, a := range unanswered {
		r.recordAttempt(a.call, Unknown)
		o.outcome = o.outcome.worst(Unknown)
	}
	for _, a := range failures {
		o.outcome = o.outcome.worst(a.failed.outcome)
	}
}

// decisiveFailure returns the failure that decides about a retry. If an attempt and its hedge have both failed, that is
// a permanent error, else OVERLOADED, else the later one. It records the other failure.
func (o *operation) decisiveFailure(r *keyRequest, failures []streamAttempt) (string, *failure) {
	decisive := failures[len(failures)-1]
	if len(failures) > 1 {
		other := failures[0]
		if decisive.failed.isRetryable() && (!other.failed.isRetryable() || other.failed.reason == overloaded) {
			decisive, other = other, decisive
		}
		o.recordFailure(other.member.address, other.failed, r.isWrite)
	}
	return decisive.member.address, decisive.failed
}
