package kv

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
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
	binding        *binding
	isEnabled      bool
	isBackground   bool
	zone           string
	attemptTimeout time.Duration
	// The position in the ring of the preferred fallback node. It is random, to spread the clients over the members.
	fallbackOffset uint64
	// ctx ends when the client is closed.
	ctx    context.Context
	cancel context.CancelCauseFunc

	routes    atomic.Pointer[routes] // nil without a ring
	isSuspect atomic.Bool
	// Whether a request has ever found a ready member.
	hasReachedMember atomic.Bool

	unreachableWarning, zoneWarning sync.Once
	// Whether the last request for the ring failed at an endpoint. Only the refresh in progress uses it.
	hasRingEndpointFailed bool

	mu                   sync.Mutex
	isFetching           bool
	fetchedAt            time.Time
	credentialsCheckedAt time.Time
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

func newRouter(nodes *nodePool, s *settings, onMove func()) *router {
	r := &router{
		nodes: nodes, isEnabled: *s.routing, isBackground: s.isBackground, zone: *s.zone, attemptTimeout: s.attemptTimeout,
		fallbackOffset: rand.Uint64N(1 << 32),
	}
	r.binding = &binding{router: r, onMove: onMove}
	r.ctx, r.cancel = context.WithCancelCause(context.Background())
	return r
}

// close ends all streams.
func (r *router) close() { r.cancel(errors.New(closedMessage)) }

// appendCandidates appends the ready primaries for a keyHash, in the order of the ring. In the background, it opens
// streams to the other primaries, and refreshes the ring if it is due.
func (r *router) appendCandidates(candidates []candidate, hash uint64) []candidate {
	if !r.isEnabled || r.ctx.Err() != nil {
		return candidates
	}
	now, routes := time.Now(), r.routes.Load()
	r.runDueRefreshes(now)
	if routes == nil {
		return candidates
	}
	for _, index := range routes.ring.primariesOf(hash) {
		m := routes.members[index]
		if s, isFailing := m.readyStream(routes.ring.epoch, now); s != nil {
			r.hasReachedMember.CompareAndSwap(false, true)
			isInZone := r.zone != "" && routes.ring.members[index].GetZone() == r.zone
			candidates = append(candidates, candidate{m, s, isInZone, s.overdue.Load() > 0})
		} else if isFailing && r.hasReachedMember.Load() {
			r.isSuspect.Store(true)
		}
	}
	return candidates
}

func (r *router) runDueRefreshes(now time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	age := now.Sub(r.fetchedAt)
	if !r.isFetching && (age >= ringInterval || age >= ringIntervalSuspect && r.isSuspect.Load()) {
		r.isFetching, r.fetchedAt = true, now
		r.isSuspect.Store(false)
		go r.refreshRing()
	}
	if now.Sub(r.credentialsCheckedAt) >= credentialsInterval {
		r.checkCredentials()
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

// requestRing requests the ring from an endpoint, or from a ready member if the last request failed at an endpoint.
func (r *router) requestRing() (*pb.GetRingResponse, *failure) {
	request := &pb.GetRingRequest{WithPrimaries: true}
	if r.hasRingEndpointFailed {
		if members, ok := r.memberNodes(rand.Uint64N(1<<32), func(*node) bool { return true }); ok {
			r.hasRingEndpointFailed = false
			return r.getRing(r.binding.withCluster(r.ctx), members[0].connection(), request, r.attemptTimeout)
		}
	}
	reply, failed := r.getRingFromEndpoint(request, r.attemptTimeout)
	r.hasRingEndpointFailed = failed != nil
	return reply, failed
}

func (r *router) refreshRing() {
	reply, failed := r.requestRing()
	r.mu.Lock()
	defer r.mu.Unlock()
	r.isFetching = false
	if next := ringOf(reply); failed != nil && failed.isRetryable() || next != nil && !r.binding.bind(next.cluster) {
		r.isSuspect.Store(true)
	} else {
		r.adopt(next)
	}
}

// dropRing discards the ring and calls changeCluster. No ring is adopted in between.
func (r *router) dropRing(changeCluster func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.adopt(nil)
	changeCluster()
	r.isSuspect.Store(true)
}

// getRingFromEndpoint makes one attempt that names the client's cluster. A timeout does not eject the endpoint.
func (r *router) getRingFromEndpoint(request *pb.GetRingRequest, timeout time.Duration) (*pb.GetRingResponse, *failure) {
	node, failed := r.nodes.pickForBackground(r.ctx)
	if failed != nil {
		return nil, failed
	}
	reply, failed := r.getRing(r.binding.withCluster(r.ctx), node.connection(), request, timeout)
	if failed != nil && failed.reason == foreignCluster {
		r.onForeignEndpoint(node)
	}
	return reply, failed
}

// onForeignEndpoint handles a rejection by an endpoint that leads to another cluster.
func (r *router) onForeignEndpoint(n *node) {
	r.nodes.onForeign(n)
	r.binding.isInDoubt.Store(true)
}

func (r *router) getRing(
	ctx context.Context, conn *grpc.ClientConn, request *pb.GetRingRequest, timeout time.Duration,
) (*pb.GetRingResponse, *failure) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	ctx, failed := withToken(ctx, r.nodes.currentIdentity())
	if failed != nil {
		return nil, failed
	}
	var trailer metadata.MD
	reply := new(pb.GetRingResponse)
	if err := conn.Invoke(ctx, service+"GetRing", request, reply, grpc.Trailer(&trailer)); err != nil {
		return nil, failureOf(err, trailer, true)
	}
	return reply, nil
}

// adopt replaces the ring, unless next is older. If next is nil, the client is left without a ring. Members that remain
// at their address keep their streams. The caller must hold mu.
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
		if r.zone != "" && !slices.ContainsFunc(next.members, func(m *pb.RingMember) bool { return m.GetZone() == r.zone }) {
			// The application's log handler must not run under the lock.
			go r.zoneWarning.Do(func() { slog.Warn("dynamo: no member is in the client's zone; check DYNAMO_ZONE", "zone", r.zone) })
		}
		adopted = &routes{ring: next}
		known := maps.Clone(departed)
		for _, entry := range next.members {
			id := memberID{next.cluster, entry.GetMemberId(), entry.GetClientAddress()}
			ip := entry.GetIpAddress()
			if known[id] == nil {
				known[id] = &member{memberID: id, router: r, location: location{ip: ip, skippedIP: ip}}
			}
			known[id].onReportedIP(ip)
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

// checkCredentials retires the streams whose token or certificate has changed. The caller must hold mu.
func (r *router) checkCredentials() {
	// An unreadable token differs from that of the streams, and the calls at the endpoints then report the error.
	current, err := r.readCredentials()
	if err != nil {
		current = streamCredentials{}
	}
	r.credentialsCheckedAt = time.Now()
	if routes := r.routes.Load(); routes != nil {
		for _, m := range routes.members {
			m.onCredentials(current)
		}
	}
}

// isOutdated reports whether the credentials have changed since a stream was opened.
func (r *router) isOutdated(s *stream) bool {
	current, _ := r.readCredentials()
	return s.credentials != current
}

func (r *router) warnUnreachable(m *member) {
	if r.ctx.Err() != nil {
		return
	}
	r.unreachableWarning.Do(func() {
		slog.Warn("dynamo: cannot connect to a member, so its requests go to other members or the endpoints; "+
			"set DYNAMO_ROUTING=off if the members are not reachable from this network", "member", m.id, "address", m.address)
	})
}
