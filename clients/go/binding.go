package kv

import (
	"cmp"
	"context"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"dynamo.rs/kv/internal/pb"
)

const (
	clusterHeader = "dynamo-cluster"
	// A client with a ring checks an endpoint after checkInterval. After checkValidity, it avoids the members until the
	// check has ended.
	checkInterval, checkValidity = 2 * time.Second, 5 * time.Second
	// The pause after a survey, and after a failure to learn the cluster.
	surveyPause = time.Second
	// The minimum number of connections that a move is based on. Behind a load balancer, each may reach another node.
	surveyConnections = 8
	// The time for connecting that a check or an identification gets in addition to the attempt timeout.
	checkConnectTimeout = 2 * time.Second
)

// binding decides which cluster the client uses, by the rules in clients/conformance/clusters.md.
type binding struct {
	router *router
	// onMove discards the state that belongs to the former cluster.
	onMove func()

	id atomic.Pointer[string] // nil until a node has reported the cluster
	// Whether an endpoint has led to another cluster since the last survey ended.
	isInDoubt atomic.Bool
	// Whether the last survey was inconclusive, although an endpoint led to another cluster.
	isUndecided atomic.Bool
	// Whether no check has been conclusive since an idle period.
	hasExpired atomic.Bool
	// The members ([]*pb.RingMember) in the last identification of each cluster.
	members sync.Map
	// Only the check in progress uses lastWarning.
	lastWarning string

	mu                                sync.Mutex
	isRunning                         bool
	startedAt, checkedAt, pausedUntil time.Time
}

// cluster returns the cluster's UUID, or "" if it is not known yet.
func (b *binding) cluster() string {
	if id := b.id.Load(); id != nil {
		return *id
	}
	return ""
}

// bind sets the client's first cluster, and reports whether the client uses the given cluster.
func (b *binding) bind(cluster string) bool {
	return cluster != "" && (b.id.CompareAndSwap(nil, &cluster) || b.cluster() == cluster)
}

// withCluster adds the metadata with which a node of another cluster rejects the request.
func (b *binding) withCluster(ctx context.Context) context.Context {
	if cluster := b.cluster(); cluster != "" {
		return metadata.AppendToOutgoingContext(ctx, clusterHeader, cluster)
	}
	return ctx
}

// requestedCluster returns the cluster that withCluster has added to ctx, or "" if it was not known.
func requestedCluster(ctx context.Context) string {
	headers, _ := metadata.FromOutgoingContext(ctx)
	return cmp.Or(headers.Get(clusterHeader)...)
}

// canUseMembers returns false after an idle period, except for a call's last attempt while the endpoints are silent.
func (b *binding) canUseMembers(o *operation) bool {
	if !b.hasExpired.Load() {
		return true
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	isSilent := !b.isInDoubt.Load() && !b.isUndecided.Load() && time.Since(b.startedAt) >= o.attemptTimeout/2
	return isSilent && o.timeLeft()-o.attemptTimeout <= o.attemptTimeout/2
}

// canWatchAtMembers returns false after an idle period if an endpoint has led to another cluster.
func (b *binding) canWatchAtMembers() bool {
	return !b.hasExpired.Load() || !b.isInDoubt.Load() && !b.isUndecided.Load()
}

// timeout returns the timeout of a check or an identification. The maximum guards against an overflow.
func (b *binding) timeout() time.Duration {
	return max(b.router.attemptTimeout, b.router.attemptTimeout+checkConnectTimeout)
}

// onAttempt starts the background work that is due.
func (b *binding) onAttempt() {
	now, routes := time.Now(), b.router.routes.Load()
	b.mu.Lock()
	defer b.mu.Unlock()
	age := now.Sub(b.checkedAt)
	isUrgent := (b.cluster() == "" || b.isInDoubt.Load()) && !now.Before(b.pausedUntil)
	if b.isRunning || !isUrgent && (routes == nil || age < checkInterval) {
		return
	}
	b.isRunning, b.startedAt = true, now
	b.hasExpired.Store(routes != nil && (b.hasExpired.Load() || age > checkValidity))
	go func() {
		pause := b.run(routes)
		b.mu.Lock()
		defer b.mu.Unlock()
		b.isRunning, b.checkedAt, b.pausedUntil = false, time.Now(), time.Now().Add(pause)
		b.hasExpired.Store(b.hasExpired.Load() && b.isUndecided.Load())
	}()
}

// run learns, checks or changes the cluster, and returns the pause that follows. routes may be nil.
func (b *binding) run(routes *routes) time.Duration {
	nodes, _ := b.router.nodes.snapshot(b.router.ctx)
	own := b.cluster()
	if own == "" {
		return b.learn(nodes)
	}
	if !b.isInDoubt.Load() && (routes == nil || !b.needsSurvey(routes.ring.epoch)) {
		b.isUndecided.Store(false)
		return 0
	}
	next := b.survey(own, nodes, routes)
	if next != "" && next != own && b.router.ctx.Err() == nil {
		slog.Warn("dynamo: the client follows its endpoints to another cluster", "from", own, "to", next)
		b.router.dropRing(func() { b.id.Store(&next) })
		b.onMove()
		b.lastWarning = ""
	}
	b.isUndecided.Store(next == "" && b.isInDoubt.Load())
	b.isInDoubt.Store(false)
	return surveyPause
}

// learn binds the client to the cluster of the first endpoint that reports one, and returns the pause that follows.
func (b *binding) learn(nodes []*node) time.Duration {
	for _, n := range nodes {
		if b.bind(b.identify(n.connection())); b.cluster() != "" {
			return 0
		}
	}
	return surveyPause
}

// needsSurvey checks one endpoint.
func (b *binding) needsSurvey(epoch uint64) bool {
	_, failed := b.router.getRingFromEndpoint(&pb.GetRingRequest{KnownEpoch: epoch}, b.timeout())
	return failed != nil && (failed.reason == foreignCluster || b.hasExpired.Load())
}

// surveyTarget is one address of an endpoint or a member.
type surveyTarget struct {
	endpoint endpoint
	address  string
}

// survey returns the cluster that the client must use, or "" if the survey is inconclusive.
func (b *binding) survey(own string, nodes []*node, routes *routes) string {
	var targets []surveyTarget
	for _, n := range nodes {
		targets = append(targets, surveyTarget{n.endpoint, n.address})
	}
	reports := b.identifyAll(targets)
	if slices.Contains(reports, own) {
		return own
	}
	other := cmp.Or(reports...)
	if other == "" {
		return ""
	}
	b.isInDoubt.Store(true)
	targets = slices.Repeat(targets, (surveyConnections-1)/len(targets))
	repeats := len(targets)
	for _, m := range b.knownMembers(own, routes) {
		if e, _, err := parseEndpoint(m.GetClientAddress()); err == nil {
			targets = append(targets, surveyTarget{e, e.String()})
		}
	}
	more := b.identifyAll(targets)
	reports, members := append(reports, more[:repeats]...), more[repeats:]
	if slices.Contains(reports, own) {
		return own
	}
	if reused := slices.Index(members, other); reused >= 0 && slices.Contains(members, own) {
		b.warnOfStay(other, "the other cluster reuses the member address "+targets[repeats+reused].address+
			"; if the switch is deliberate, stop the former cluster or restart the client")
		return own
	}
	next := agreedCluster(own, reports)
	if next == "" {
		b.warnOfStay(other, "most endpoints do not respond, or they lead to different clusters")
	}
	return next
}

// knownMembers returns the members of the ring or, if routes is nil, of the cluster's last identification.
func (b *binding) knownMembers(cluster string, routes *routes) []*pb.RingMember {
	if routes != nil {
		return routes.ring.members
	}
	stored, _ := b.members.Load(cluster)
	members, _ := stored.([]*pb.RingMember)
	return members
}

func (b *binding) warnOfStay(other, reason string) {
	if reason != b.lastWarning && b.router.ctx.Err() == nil {
		b.lastWarning = reason
		slog.Warn("dynamo: the client does not follow its endpoints", "from", b.cluster(), "to", other, "reason", reason)
	}
}

// agreedCluster returns the cluster other than own that all responding endpoints report, if at least half respond.
// Otherwise it returns "", which is also the report of an endpoint without a response.
func agreedCluster(own string, reports []string) string {
	clusters := slices.DeleteFunc(slices.Clone(reports), func(cluster string) bool { return cluster == "" })
	if 2*len(clusters) < len(reports) || len(slices.Compact(clusters)) != 1 || clusters[0] == own {
		return ""
	}
	return clusters[0]
}

// identifyAll returns the cluster that a new connection to each target leads to.
func (b *binding) identifyAll(targets []surveyTarget) []string {
	reports := make([]string, len(targets))
	var requests sync.WaitGroup
	for i, target := range targets {
		requests.Go(func() {
			if conn, err := dial(target.endpoint, target.address, b.router.nodes.currentIdentity()); err == nil {
				reports[i] = b.identify(conn)
				_ = conn.Close()
			}
		})
	}
	requests.Wait()
	return reports
}

// identify returns the cluster of a connection's node, or "" after a failure.
func (b *binding) identify(conn *grpc.ClientConn) string {
	reply, _ := b.router.getRing(b.router.ctx, conn, new(pb.GetRingRequest), b.timeout())
	cluster := formatUUID(reply.GetRing().GetClusterId())
	b.members.Store(cluster, reply.GetRing().GetMembers())
	return cluster
}
