package kv

// Status is a snapshot of a client's routing state.
type Status struct {
	// Cluster is the UUID of the client's cluster, or "" until a node has reported it.
	Cluster string
	// Zone is the client's zone, or "".
	Zone string
	// Members has the ids of the ring's members. It is empty without a ring.
	Members []string
	// Connected has the ids of the members to which the client has a ready stream.
	Connected []string
}

// Status returns the client's cluster, zone and connected members, without sending a request.
func (c *Client) Status() Status {
	r := c.shared.router
	status := Status{Cluster: r.binding.cluster(), Zone: r.zone}
	if routes := r.routes.Load(); routes != nil {
		for _, m := range routes.members {
			status.Members = append(status.Members, m.id)
			if m.isReady() {
				status.Connected = append(status.Connected, m.id)
			}
		}
	}
	return status
}
