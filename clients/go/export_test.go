package kv

import (
	"context"
	"net/netip"
	"time"

	"dynamo.rs/kv/internal/pb"
)

// SetResolver replaces a client's DNS resolver and its refresh interval.
func SetResolver(c *Client, interval time.Duration, resolve func(host string) []netip.Addr) {
	c.shared.nodes.mu.Lock()
	defer c.shared.nodes.mu.Unlock()
	c.shared.nodes.interval = interval
	c.shared.nodes.resolve = func(_ context.Context, _, host string) ([]netip.Addr, error) { return resolve(host), nil }
}

// ReadyPrimaries returns the key's primaries that have a stream, in the order of the ring. Like a request, it starts
// opening the other streams.
func ReadyPrimaries(c *Client, key string) (primaries []*pb.RingMember) {
	router := c.shared.router
	router.binding.onAttempt()
	if router.binding.hasExpired.Load() {
		return nil
	}
	for _, candidate := range router.appendCandidates(nil, keyHash(c.bucket, key)) {
		for _, entry := range router.routes.Load().ring.members {
			if entry.GetMemberId() == candidate.member.id {
				primaries = append(primaries, entry)
			}
		}
	}
	return primaries
}

// ExpireCredentials has the effect of a second without requests on the streams' credentials.
func ExpireCredentials(c *Client) {
	c.shared.router.mu.Lock()
	defer c.shared.router.mu.Unlock()
	c.shared.router.credentialsCheckedAt = time.Time{}
}

// GetInfo reads a key, and returns how the request was served.
func GetInfo(ctx context.Context, c *Client, key string) (info *pb.ResponseInfo, err error) {
	err = c.do(ctx, "get", key, func(o *operation) error {
		reply, err := o.get()
		info = reply.GetInfo()
		return err
	})
	return info, err
}

// UnansweredCalls returns the number of calls in progress on the streams of ready members.
func UnansweredCalls(c *Client) (count int) {
	for _, m := range c.shared.router.routes.Load().members {
		m.mu.Lock()
		if s := m.stream; s != nil {
			s.mu.Lock()
			count += len(s.unanswered)
			s.mu.Unlock()
		}
		m.mu.Unlock()
	}
	return count
}
