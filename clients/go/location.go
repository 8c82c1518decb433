package kv

// location selects between a member's name and its IP address, by the rules in clients/conformance/routing.md.
type location struct {
	// The last IP address that a ring has reported, or "".
	ip string
	// Connections use the name while ip has this value.
	skippedIP string
}

// nextIP returns the IP address for the next connection, or "" for the name.
func (l *location) nextIP() string {
	if l.ip == l.skippedIP {
		return ""
	}
	return l.ip
}

// onFailure records a failed handshake at an IP address, or at the name if ip is "".
func (l *location) onFailure(ip string) { l.skippedIP = ip }

// update stores the IP address from a ring, and reports whether the address has changed.
func (l *location) update(ip string) bool {
	if ip == "" || ip == l.ip {
		return false
	}
	l.ip = ip
	return true
}
