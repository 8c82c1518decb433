package kv

import (
	"math/rand/v2"
	"slices"
	"time"
)

// fallbackNodes returns the ready members that compete with the endpoints for the next attempt of a request that is not
// a single-key request. There are none while an endpoint is neither tried nor ejected. In the background, it refreshes
// the ring if that is due, and opens streams if no ready member is left.
func (r *router) fallbackNodes(attemptsByNode map[*node]int) []*node {
	if !r.isEnabled || r.ctx.Err() != nil {
		return nil
	}
	now := time.Now()
	r.runDueRefreshes(now)
	isUsable := func(n *node) bool { return attemptsByNode[n] == 0 && !n.isEjected(now) }
	if slices.ContainsFunc(r.nodes.endpointNodes(), isUsable) {
		return nil
	}
	members, hasUsable := r.memberNodes(r.fallbackOffset, isUsable)
	if !hasUsable {
		r.appendCandidates(nil, rand.Uint64())
	}
	return members
}

// memberNodes returns the nodes of the ready members from an offset in the ring, up to the first that isLast accepts.
// It reports whether isLast accepted a node.
func (r *router) memberNodes(offset uint64, isLast func(*node) bool) (nodes []*node, ok bool) {
	routes := r.routes.Load()
	if routes == nil {
		return nil, false
	}
	for i := range routes.members {
		if n := routes.members[(offset+uint64(i))%uint64(len(routes.members))].fallbackNode(); n != nil {
			if nodes = append(nodes, n); isLast(n) {
				return nodes, true
			}
		}
	}
	return nodes, false
}

// fallbackNode returns a second connection to the address of the member's stream, or nil if the member is not ready.
// The connection is closed drainTime after the stream has ended, or with the client.
func (m *member) fallbackNode() *node {
	m.mu.Lock()
	defer m.mu.Unlock()
	s := m.stream
	if s == nil {
		return nil
	}
	if s.fallback == nil {
		n, err := newNode(s.endpoint, s.address, s.credentials.identity)
		if err != nil {
			return nil
		}
		n.isMember, s.fallback = true, n
		go func() {
			defer n.close()
			<-s.done
			select {
			case <-time.After(drainTime):
			case <-m.router.ctx.Done():
			}
		}()
	}
	return s.fallback
}
