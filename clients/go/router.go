package kv

import (
	"context"
	"errors"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"dynamo.rs/kv/internal/pb"
)

const (
	// A request refreshes the ring after this interval, or after the shorter one if the ring is suspect.
	ringInterval        = 30 * time.Second
	ringIntervalSuspect = time.Second
	// A request checks after this interval whether the streams' credentials are still current.
	credentialsInterval = time.Second
)

// router keeps the ring and its members, for the rules in clients/conformance/routing.md. Requests trigger all its work,
// and never wait for that work.
type router struct {
	nodes          *nodePool
	isEnabled      bool
	isBackground   bool
	zone           string
	attemptTimeout time.Duration
	// ctx ends when the client is closed.
	ctx    context.Context
	cancel context.CancelCauseFunc

	routes    atomic.Pointer[routes] // nil without a ring
	isSuspect atomic.Bool

	mu                    sync.Mutex
	isFetching            bool
	fetchedAt             time.Time
	isCheckingCredentials bool
	credentialsCheckedAt  time.Time
}

// routes is a ring with a member for each of its entries. It is immutable.
type routes struct {
	ring    *ring
	members []*member
}

// streamCredentials are the credentials of a stream, which cannot change while it is open.
type streamCredentials struct {
	identity *identity
	token    string
}

func newRouter(nodes *nodePool, s *settings) *router {
	r := &router{
		nodes: nodes, isEnabled: *s.routing, isBackground: s.isBackground, zone: *s.zone, attemptTimeout: s.attemptTimeout,
	}
	r.ctx, r.cancel = context.WithCancelCause(context.Background())
	return r
}

// close ends all streams.
func (r *router) close() { r.cancel(errors.New(closedMessage)) }

// appendCandidates appends the ready primaries for a keyHash, in the order of the ring. In the background, it opens
// streams to the other primaries, and refreshes the ring and the credentials if they are due.
func (r *router) appendCandidates(candidates []candidate, hash uint64) []candidate {
	if !r.isEnabled || r.ctx.Err() != nil {
		return candidates
	}
	now, routes := time.Now(), r.routes.Load()
	r.startDueRefreshes(now, routes)
	if routes == nil {
		return candidates
	}
	for _, index := range routes.ring.primariesOf(hash) {
		m := routes.members[index]
		if s := m.readyStream(routes.ring.epoch, now); s != nil {
			isInZone := r.zone != "" && routes.ring.members[index].GetZone() == r.zone
			candidates = append(candidates, candidate{m, s, isInZone, s.overdue.Load() > 0})
		}
	}
	return candidates
}

func (r *router) startDueRefreshes(now time.Time, routes *routes) {
	r.mu.Lock()
	defer r.mu.Unlock()
	age := now.Sub(r.fetchedAt)
	if !r.isFetching && (age >= ringInterval || age >= ringIntervalSuspect && r.isSuspect.Load()) {
		r.isFetching, r.fetchedAt = true, now
		r.isSuspect.Store(false)
		go r.refreshRing()
	}
	if routes != nil && !r.isCheckingCredentials && now.Sub(r.credentialsCheckedAt) >= credentialsInterval {
		r.isCheckingCredentials, r.credentialsCheckedAt = true, now
		go r.checkCredentials(routes.members)
	}
}

// observeEpoch notes the ring epoch of a response.
func (r *router) observeEpoch(epoch uint64) {
	if routes := r.routes.Load(); routes != nil && epoch > routes.ring.epoch {
		r.isSuspect.Store(true)
	}
}

// replaceSilent replaces the streams and the endpoints' connections that have delivered nothing since the start of an
// attempt that timed out. A NAT gateway may have forgotten them all.
func (r *router) replaceSilent(since time.Time) {
	if routes := r.routes.Load(); routes != nil {
		for _, m := range routes.members {
			m.retireIfSilent(since)
		}
	}
	r.nodes.reconnectSilent(since)
}

func (r *router) refreshRing() {
	if reply, failed := r.fetchRing(); failed != nil && failed.isRetryable() {
		r.isSuspect.Store(true)
	} else {
		r.adopt(ringOf(reply))
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.isFetching = false
}

// fetchRing makes one attempt at an endpoint. The result does not affect the endpoint's health.
func (r *router) fetchRing() (*pb.GetRingResponse, *failure) {
	ctx, cancel := context.WithTimeout(r.ctx, r.attemptTimeout)
	defer cancel()
	node, failed := r.nodes.pickForBackground(ctx)
	if failed != nil {
		return nil, failed
	}
	if ctx, failed = withToken(ctx, node); failed != nil {
		return nil, failed
	}
	var trailer metadata.MD
	request, reply := &pb.GetRingRequest{WithPrimaries: true}, new(pb.GetRingResponse)
	if err := node.connection().Invoke(ctx, service+"GetRing", request, reply, grpc.Trailer(&trailer)); err != nil {
		return nil, failureOf(err, trailer, true)
	}
	return reply, nil
}

// adopt replaces the ring, unless next is older. If next is nil, the client is left without a ring. Members that remain
// at their address keep their streams. Calls must not be concurrent.
func (r *router) adopt(next *ring) {
	departed := map[memberID]*member{}
	if current := r.routes.Load(); current != nil {
		if next.isOlderThan(current.ring) {
			return
		}
		for _, m := range current.members {
			departed[m.memberID] = m
		}
	}
	var adopted *routes
	if next != nil {
		adopted = &routes{ring: next}
		known := maps.Clone(departed)
		for _, entry := range next.members {
			id := memberID{next.cluster, entry.GetMemberId(), entry.GetClientAddress()}
			if known[id] == nil {
				known[id] = &member{memberID: id, router: r}
			}
			adopted.members = append(adopted.members, known[id])
			delete(departed, id)
		}
	}
	r.routes.Store(adopted)
	for _, m := range departed {
		m.leave()
	}
}

func (r *router) readCredentials() (streamCredentials, error) {
	id := r.nodes.currentIdentity()
	token, err := id.token()
	return streamCredentials{id, token}, err
}

// checkCredentials retires the streams whose token or certificate has changed.
func (r *router) checkCredentials(members []*member) {
	// The pool reloads the certificate only when it is used.
	_, _ = r.nodes.snapshot(r.ctx)
	// An unreadable token differs from that of the streams, and the calls at the endpoints then report the error.
	current, _ := r.readCredentials()
	for _, m := range members {
		m.onCredentials(current)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.isCheckingCredentials = false
}
