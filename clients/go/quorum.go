package kv

import (
	"cmp"
	"math"

	"dynamo.rs/kv/internal/pb"
)

// Replicas is a positive number of replicas, or one of the constants below. Zero leaves the setting unchanged.
type Replicas int

// Amounts that do not depend on the number of replicas.
const (
	// NoReplicas requires none. It turns off a bucket's PR, PW or DW.
	NoReplicas Replicas = math.MinInt32 + iota
	// OneReplica requires one.
	OneReplica
	// Majority requires more than half.
	Majority
	// AllReplicas requires all.
	AllReplicas
)

// Quorum overrides a bucket's consistency settings. An amount that is out of range makes calls fail with [ErrInvalid].
type Quorum struct {
	// R replicas must answer a read, and W replicas must acknowledge a write.
	R, W Replicas
	// PR and PW of them must be primaries, as opposed to fallback nodes.
	PR, PW Replicas
	// DW replicas must have synced a write to disk.
	DW Replicas
}

// Quorums sets the quorums of all the client's calls.
func Quorums(quorum Quorum) Option {
	return func(s *settings) { s.quorum = quorum }
}

// WithQuorum returns a client that shares this client's connections and overrides its quorums with the non-zero
// fields of quorum. It is cheap enough to use for a single call.
func (c *Client) WithQuorum(quorum Quorum) *Client {
	other := *c
	other.quorum = Quorum{
		R: cmp.Or(quorum.R, c.quorum.R), W: cmp.Or(quorum.W, c.quorum.W),
		PR: cmp.Or(quorum.PR, c.quorum.PR), PW: cmp.Or(quorum.PW, c.quorum.PW), DW: cmp.Or(quorum.DW, c.quorum.DW),
	}
	return &other
}

func (q Quorum) forRead() (r, pr *pb.Replicas) { return q.R.toProto(), q.PR.toProto() }

func (q Quorum) forWrite() (w, pw, dw *pb.Replicas) {
	return q.W.toProto(), q.PW.toProto(), q.DW.toProto()
}

func (r Replicas) toProto() *pb.Replicas {
	level := func(level pb.Replicas_Level) *pb.Replicas {
		return &pb.Replicas{Amount: &pb.Replicas_Level_{Level: level}}
	}
	switch r {
	case 0:
		return nil
	case NoReplicas:
		return &pb.Replicas{Amount: &pb.Replicas_Count{}}
	case OneReplica:
		return level(pb.Replicas_LEVEL_ONE)
	case Majority:
		return level(pb.Replicas_LEVEL_QUORUM)
	case AllReplicas:
		return level(pb.Replicas_LEVEL_ALL)
	}
	// A negative or huge amount saturates, so that the node rejects it.
	return &pb.Replicas{Amount: &pb.Replicas_Count{Count: uint32(min(uint64(r), math.MaxUint32))}}
}
