package kv

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"dynamo.rs/kv/internal/pb"
)

// Conflicts is a bucket's rule for resolving concurrent writes.
type Conflicts int

// The conflict rules.
const (
	// Siblings keeps all concurrent values until [Client.Update] merges them.
	Siblings = Conflicts(pb.EnsureBucketRequest_CONFLICT_SIBLINGS)
	// LastWriteWins keeps the value with the latest timestamp, by the nodes' clocks.
	LastWriteWins = Conflicts(pb.EnsureBucketRequest_CONFLICT_LWW)
	// Counters stores a [Counter] under each key.
	Counters = Conflicts(pb.EnsureBucketRequest_CONFLICT_COUNTER)
	// Sets stores a [Set] under each key.
	Sets = Conflicts(pb.EnsureBucketRequest_CONFLICT_SET)
	// Maps stores a [Map] under each key.
	Maps = Conflicts(pb.EnsureBucketRequest_CONFLICT_MAP)
	// Flags stores a [Flag] under each key.
	Flags = Conflicts(pb.EnsureBucketRequest_CONFLICT_FLAG)
	// Registers stores a [Register] under each key.
	Registers = Conflicts(pb.EnsureBucketRequest_CONFLICT_REGISTER)
)

// EnsureBucket creates the bucket's policy if it has none, so that an application can create its buckets at startup.
// The ttl applies to values written without a TTL; 0 means that they never expire.
//
// It fails with [ErrInvalid] if the bucket has another conflict rule. If only the TTL differs, the bucket keeps its
// TTL, and the call succeeds and logs a warning with [slog].
func (c *Client) EnsureBucket(ctx context.Context, conflicts Conflicts, ttl time.Duration) error {
	w := &write{ttl: ttl}
	return c.doWrite(ctx, "ensure_bucket", "", w, func(o *operation) error {
		request := &pb.EnsureBucketRequest{
			Bucket: c.bucket, Conflict: pb.EnsureBucketRequest_Conflict(conflicts), TtlMs: milliseconds(ttl),
		}
		reply := new(pb.EnsureBucketResponse)
		if err := o.call("EnsureBucket", true, request, reply); err != nil {
			return err
		}
		if reply.TtlMs == nil {
			err := o.newError(ErrInvalid, nodeTooOld+"its response lacks the bucket's TTL")
			err.Reason, err.Outcome = olderRelease, Unknown
			return err
		}
		if reply.GetTtlMs() != request.GetTtlMs() {
			bucket, requested := cmp.Or(c.bucket, "default"), formatTTL(request.GetTtlMs())
			slog.WarnContext(ctx, "dynamo: the bucket already has a different TTL and keeps it",
				"bucket", bucket, "ttl", formatTTL(reply.GetTtlMs()), "requested_ttl", requested,
				"change_with", fmt.Sprintf("dynamoctl bucket set %s --ttl %s", bucket, requested))
		}
		return nil
	})
}

// formatTTL formats milliseconds for dynamoctl, which does not accept the format of [time.Duration].
func formatTTL(ms uint64) string {
	switch {
	case ms == 0:
		return "never"
	case ms%1000 == 0:
		return fmt.Sprintf("%ds", ms/1000)
	}
	return fmt.Sprintf("%dms", ms)
}

// policyVersions records the highest policy version seen for each bucket. Requests carry that version, so that no
// node applies an older policy.
type policyVersions struct {
	mu       sync.RWMutex
	byBucket map[string]uint64
}

func (p *policyVersions) get(bucket string) uint64 {
	p.mu.RLock()
	defer p.mu.RUnlock()
	return p.byBucket[bucket]
}

func (p *policyVersions) observe(bucket string, info *pb.ResponseInfo) {
	if version := info.GetBucketVersion(); version > p.get(bucket) {
		p.mu.Lock()
		defer p.mu.Unlock()
		if p.byBucket == nil {
			p.byBucket = map[string]uint64{}
		}
		p.byBucket[bucket] = max(version, p.byBucket[bucket])
	}
}

func (p *policyVersions) clear() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.byBucket = nil
}

func (o *operation) policyVersion() uint64 { return o.client.shared.policies.get(o.client.bucket) }

// observe notes the policy version and the ring epoch of a response.
func (o *operation) observe(info *pb.ResponseInfo) {
	o.client.shared.router.observeEpoch(info.GetRingEpoch())
	o.client.shared.policies.observe(o.client.bucket, info)
}
