package kv

import (
	"context"
	"net/netip"
	"time"
)

// SetResolver replaces a client's DNS resolver and its refresh interval.
func SetResolver(c *Client, interval time.Duration, resolve func(host string) []netip.Addr) {
	c.shared.nodes.mu.Lock()
	defer c.shared.nodes.mu.Unlock()
	c.shared.nodes.interval = interval
	c.shared.nodes.resolve = func(_ context.Context, _, host string) ([]netip.Addr, error) { return resolve(host), nil }
}
