package kv

import (
	"context"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
)

const (
	// DNS names and credentials are refreshed on the first use after this interval, or after the shorter one if a
	// node is unresponsive.
	refreshInterval    = 10 * time.Second
	refreshIntervalMin = time.Second
	// Addresses older than staleAfter are suspect, so a request waits up to staleWait for the refresh.
	staleAfter = 15 * time.Second
	staleWait  = 200 * time.Millisecond
	// How long a retired connection stays open for its requests in flight.
	drainTime = 10 * time.Second
	// How long an unresponsive node is avoided, initially and at most.
	ejectionMin = time.Second
	ejectionMax = 8 * time.Second
	// After this many consecutive timeouts the connection is replaced. It may lead to a machine that no longer
	// exists, and behind a Kubernetes Service a new connection may reach another node.
	timeoutsMax = 2
	// The minimum interval between new connections to an endpoint that leads to another cluster.
	foreignInterval = 250 * time.Millisecond
)

const closedMessage = "the client is closed"

// nodePool keeps one connection for each address that the endpoints resolve to.
type nodePool struct {
	endpoints    []endpoint
	interval     time.Duration
	resolve      func(ctx context.Context, network, host string) ([]netip.Addr, error)
	rotation     atomic.Uint64
	needsRefresh atomic.Bool

	mu          sync.Mutex
	identity    *identity
	list        []*node // never modified in place
	refreshedAt time.Time
	refreshDone chan struct{} // closed when the refresh in progress ends
	refreshErr  error
	deniedAt    time.Time // when a denial last caused new connections
	closed      bool
}

// node is the connection to one address, with its health as seen by this client.
type node struct {
	endpoint endpoint
	address  string
	inFlight atomic.Int64
	// Whether the node is a member that replaces the endpoints. See router.fallbackNodes.
	isMember bool

	mu           sync.Mutex
	identity     *identity
	conn         *grpc.ClientConn
	closed       bool
	ejectedUntil time.Time     // the node is avoided until then
	failedAt     time.Time     // the last failure that counted
	ejection     time.Duration // 0 while the node is healthy
	timeouts     int           // consecutive
	// When conn delivered its last response, or else was first seen connected. Zero until then.
	aliveAt time.Time
	// The number of watches on each connection, including retired connections.
	watches map[*grpc.ClientConn]int
}

func newNodePool(endpoints []endpoint, identity *identity) *nodePool {
	p := &nodePool{
		endpoints: endpoints, identity: identity, interval: refreshInterval, resolve: net.DefaultResolver.LookupNetIP,
	}
	// A random start keeps clients from all choosing the same node first.
	p.rotation.Store(rand.Uint64N(1 << 32))
	return p
}

// snapshot returns the current nodes. It starts a refresh if one is due, and waits for it if the list is empty or
// stale.
func (p *nodePool) snapshot(ctx context.Context) ([]*node, *failure) {
	p.mu.Lock()
	if p.closed {
		p.mu.Unlock()
		return nil, &failure{code: codes.FailedPrecondition, message: closedMessage}
	}
	age := time.Since(p.refreshedAt)
	if p.refreshDone == nil && (age > p.interval || age > refreshIntervalMin && p.needsRefresh.Load()) {
		p.refreshDone = make(chan struct{})
		go p.refresh(p.refreshDone, p.list, p.identity)
	}
	list, refreshDone := p.list, p.refreshDone
	p.mu.Unlock()
	if refreshDone == nil || len(list) > 0 && age < staleAfter {
		return list, nil
	}
	var timeout <-chan time.Time
	if len(list) > 0 {
		timeout = time.After(staleWait)
	}
	select {
	case <-refreshDone:
	case <-timeout:
	case <-ctx.Done():
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.list) > 0 {
		return p.list, nil
	}
	message := "no endpoint has been resolved yet"
	if p.refreshErr != nil {
		message = p.refreshErr.Error()
	}
	return nil, &failure{code: codes.Unavailable, message: message}
}

// endpointNodes returns the current nodes, without a refresh.
func (p *nodePool) endpointNodes() []*node {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.list
}

func (p *nodePool) currentIdentity() *identity {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.identity
}

// recoverFromDenial reads the credentials again and replaces all connections, unless the credentials are unchanged and
// an earlier denial has done that recently. It returns false if the client has no credentials.
func (p *nodePool) recoverFromDenial() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	current := p.identity.reload()
	if current != nil && (current != p.identity || time.Since(p.deniedAt) >= refreshInterval) {
		p.identity, p.deniedAt = current, time.Now()
		for _, n := range p.list {
			n.mu.Lock()
			n.identity = current
			n.reconnect()
			n.mu.Unlock()
		}
	}
	return current != nil
}

// refresh resolves all endpoints and reloads the credentials. An endpoint that fails to resolve keeps its addresses.
func (p *nodePool) refresh(done chan struct{}, list []*node, id *identity) {
	ctx, cancel := context.WithTimeout(context.Background(), refreshInterval)
	defer cancel()
	current := id.reload()
	old := map[string]*node{}
	if current == id {
		for _, n := range list {
			old[n.address] = n
		}
	}
	var refreshErr error
	var next []*node
	isListed := map[string]bool{}
	for _, e := range p.endpoints {
		addresses, err := p.addresses(ctx, e)
		if err != nil {
			refreshErr = err
			for _, n := range list {
				if n.endpoint == e {
					addresses = append(addresses, n.address)
				}
			}
		}
		for _, address := range addresses {
			if isListed[address] {
				continue
			}
			n := old[address]
			if n == nil {
				if n, err = newNode(e, address, current); err != nil {
					refreshErr = err
					continue
				}
			}
			isListed[address] = true
			next = append(next, n)
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	defer close(done)
	p.refreshDone, p.refreshErr, p.identity = nil, refreshErr, current
	if len(next) > 0 {
		p.refreshedAt = time.Now()
		p.needsRefresh.Store(false)
	}
	isRetained := map[*node]bool{}
	for _, n := range next {
		isRetained[n] = true
	}
	for _, n := range p.list {
		if !isRetained[n] {
			time.AfterFunc(drainTime, n.close)
		}
	}
	p.list = next
	if p.closed {
		p.closeNodes()
	}
}

func (p *nodePool) addresses(ctx context.Context, e endpoint) ([]string, error) {
	// The resolver would drop the zone of a link-local IPv6 address.
	if ip, err := netip.ParseAddr(e.host); err == nil && ip.Zone() != "" {
		return []string{e.String()}, nil
	}
	found, err := p.resolve(ctx, "ip", e.host)
	addresses := make([]string, len(found))
	for i, ip := range found {
		addresses[i] = net.JoinHostPort(ip.Unmap().String(), e.port)
	}
	return addresses, err
}

func newNode(e endpoint, address string, id *identity) (*node, error) {
	n := &node{endpoint: e, address: address, identity: id, watches: map[*grpc.ClientConn]int{}}
	conn, err := n.dial()
	n.conn = conn
	return n, err
}

func (n *node) dial() (*grpc.ClientConn, error) { return dial(n.endpoint, n.address, n.identity) }

// dial starts connecting to one address of e. A nil identity means plaintext.
func dial(e endpoint, address string, id *identity, options ...grpc.DialOption) (*grpc.ClientConn, error) {
	transport := insecure.NewCredentials()
	if id != nil {
		transport = credentials.NewTLS(id.config)
	}
	// The zone of an IPv6 address has a meaning only on this machine, and must be escaped in the target, a URL.
	host, _, _ := strings.Cut(e.host, "%")
	conn, err := grpc.NewClient("passthrough:///"+strings.ReplaceAll(address, "%", "%25"), append(options,
		grpc.WithTransportCredentials(transport),
		// The certificate must match the host name, not the resolved address.
		grpc.WithAuthority(net.JoinHostPort(host, e.port)),
		// A custom dialer also keeps gRPC from using a proxy.
		grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "tcp", address)
		}),
		grpc.WithDisableServiceConfig(), grpc.WithDisableRetry(),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: 800 * time.Millisecond},
			MinConnectTimeout: 2 * time.Second,
		}),
		// Without keepalives, a connection to a dead machine would appear healthy for many minutes.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 2 * time.Second}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(replyBytesMax+1<<20)))...)
	if err != nil {
		return nil, err
	}
	conn.Connect()
	return conn, nil
}

// connection returns the current connection, which a failure may replace.
func (n *node) connection() *grpc.ClientConn {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.conn
}

// A node allows 1,024 concurrent calls per connection, and gRPC queues the rest. Watches may use half of them.
const connectionWatchesMax = 512

// leaseConnection returns the current connection for a watch. If the connection is replaced, it stays open until
// release is called.
func (n *node) leaseConnection() (conn *grpc.ClientConn, release func()) {
	n.mu.Lock()
	defer n.mu.Unlock()
	conn = n.conn
	n.watches[conn]++
	if n.watches[conn] >= connectionWatchesMax {
		n.reconnect()
	}
	return conn, func() {
		n.mu.Lock()
		defer n.mu.Unlock()
		if n.watches[conn]--; n.watches[conn] == 0 {
			delete(n.watches, conn)
			if conn != n.conn {
				n.closeWhenDrained(conn)
			}
		}
	}
}

// closeWhenDrained closes a retired connection after drainTime, unless a watch uses it. The caller must hold mu.
func (n *node) closeWhenDrained(conn *grpc.ClientConn) {
	if n.watches[conn] == 0 {
		time.AfterFunc(drainTime, func() { _ = conn.Close() })
	}
}

// reconnect replaces the connection. The caller must hold mu.
func (n *node) reconnect() {
	if n.closed {
		return
	}
	if conn, err := n.dial(); err == nil {
		n.closeWhenDrained(n.conn)
		n.conn, n.aliveAt = conn, time.Time{}
	}
}

func (n *node) close() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.closed = true
	_ = n.conn.Close()
	for conn := range n.watches {
		_ = conn.Close()
	}
}

// pick returns the best node for a request's next attempt. Nodes that were already tried, are disconnected or are
// ejected rank last. Among equals it picks the fewest requests in flight, so that a slow node gets less load, and
// breaks ties round-robin. The fallbacks compete with the endpoints.
func (p *nodePool) pick(ctx context.Context, attemptsByNode map[*node]int, fallbacks ...*node) (*node, *failure) {
	list, failed := p.snapshot(ctx)
	if failed != nil {
		return nil, failed
	}
	now := time.Now()
	best := bestNode(append(slices.Clip(list), fallbacks...), p.rotation.Add(1), attemptsByNode, now)
	best.claimProbe(now)
	return best, nil
}

// pickForBackground is like pick, but does not affect the nodes that other requests get.
func (p *nodePool) pickForBackground(ctx context.Context) (*node, *failure) {
	list, failed := p.snapshot(ctx)
	if failed != nil {
		return nil, failed
	}
	return bestNode(list, rand.Uint64N(1<<32), nil, time.Now()), nil
}

func bestNode(list []*node, rotation uint64, attemptsByNode map[*node]int, now time.Time) *node {
	var best *node
	var bestRank int64
	for i := range list {
		n := list[(rotation+uint64(i))%uint64(len(list))]
		if rank := int64(n.rank(now)+2*attemptsByNode[n])<<32 + n.inFlight.Load(); best == nil || rank < bestRank {
			best, bestRank = n, rank
		}
	}
	return best
}

func (n *node) rank(now time.Time) int {
	n.mu.Lock()
	defer n.mu.Unlock()
	rank := 0
	switch n.conn.GetState() {
	case connectivity.Ready:
		if n.aliveAt.IsZero() {
			n.aliveAt = now
		}
	case connectivity.Idle:
		// Nodes close connections periodically.
		n.conn.Connect()
		rank = 1
	case connectivity.Connecting:
		rank = 1
	default:
		rank = 3
	}
	if now.Before(n.ejectedUntil) {
		rank += 4
	}
	return rank
}

func (n *node) isEjected(now time.Time) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return now.Before(n.ejectedUntil)
}

// claimProbe lets a single request probe a node whose ejection has ended. Other requests avoid the node until the
// probe succeeds.
func (n *node) claimProbe(now time.Time) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.ejection > 0 && now.After(n.ejectedUntil) {
		n.ejectedUntil = now.Add(ejectionMin)
	}
}

func (n *node) onResponse() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.ejectedUntil, n.ejection, n.timeouts = time.Time{}, 0, 0
	n.aliveAt = time.Now()
}

// reconnectIfSilent replaces the connection if it has worked before the given time, but has delivered no response
// after it. It reports whether that was the case.
func (n *node) reconnectIfSilent(since time.Time) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	isSilent := !n.aliveAt.IsZero() && !n.aliveAt.After(since)
	if isSilent {
		n.reconnect()
	}
	return isSilent
}

// onUnresponsive handles an attempt that began at start and got no response from the node.
//
// A NAT gateway drops all idle connections together, and trying them in turn would outlast the call. So if a connection
// that used to work times out, or fails a retry, all connections without a response since start are replaced.
func (p *nodePool) onUnresponsive(n *node, start time.Time, timedOut, isRetry bool) {
	if (timedOut || isRetry) && n.reconnectIfSilent(start) {
		p.reconnectSilent(start)
	}
	n.eject(start, timedOut)
	// The node may have a new address.
	p.needsRefresh.Store(true)
}

// onForeign ejects an endpoint that leads to another cluster, and replaces its connection. Behind a load balancer, a
// new connection may reach the client's cluster.
func (p *nodePool) onForeign(n *node) {
	p.needsRefresh.Store(true)
	n.mu.Lock()
	defer n.mu.Unlock()
	if now := time.Now(); now.Sub(n.failedAt) >= foreignInterval {
		n.failedAt, n.ejection, n.ejectedUntil = now, ejectionMin, now.Add(ejectionMin)
		n.reconnect()
	}
}

// reconnectSilent replaces the connections that used to work, but have delivered no response after the given time.
func (p *nodePool) reconnectSilent(since time.Time) {
	p.mu.Lock()
	list := p.list
	p.mu.Unlock()
	for _, n := range list {
		n.reconnectIfSilent(since)
	}
}

// eject avoids the node for a while, with exponential backoff. Failures of concurrent requests count once.
func (n *node) eject(start time.Time, timedOut bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if start.Before(n.failedAt) {
		return
	}
	n.failedAt = time.Now()
	n.ejection = min(max(2*n.ejection, ejectionMin), ejectionMax)
	n.ejectedUntil = n.failedAt.Add(n.ejection)
	if !timedOut {
		n.timeouts = 0
		return
	}
	if n.timeouts++; n.timeouts >= timeoutsMax {
		n.timeouts = 0
		n.reconnect()
	}
}

func (p *nodePool) close() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.closed = true
	p.closeNodes()
}

func (p *nodePool) closeNodes() {
	for _, n := range p.list {
		n.close()
	}
	p.list = nil
}
