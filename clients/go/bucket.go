package kv

import (
	"context"
	"time"

	"dynamo.rs/kv/internal/pb"
)

// Conflicts says what becomes of writes that do not see each other.
type Conflicts int

// What a bucket can hold.
const (
	// Siblings: all values stay, until [Client.Update] makes one of them.
	Siblings = Conflicts(pb.EnsureBucketRequest_CONFLICT_SIBLINGS)
	// LastWriteWins: by the clocks of the nodes.
	LastWriteWins = Conflicts(pb.EnsureBucketRequest_CONFLICT_LWW)
	// Counters: see [Client.Counter].
	Counters = Conflicts(pb.EnsureBucketRequest_CONFLICT_COUNTER)
	// Sets: see [Client.Set].
	Sets = Conflicts(pb.EnsureBucketRequest_CONFLICT_SET)
)

// EnsureBucket gives the client's bucket its policy if it has none, so that a program can make what it needs when it starts.
// If the bucket has another policy, the error is [ErrInvalid]. Values without a time to live of their own get ttl; 0 means
// that they stay.
func (c *Client) EnsureBucket(ctx context.Context, conflicts Conflicts, ttl time.Duration) error {
	w := &write{ttl: ttl}
	return c.doWrite(ctx, "ensure_bucket", "", w, func(o *operation) error {
		request := &pb.EnsureBucketRequest{
			Bucket: c.bucket, Conflict: pb.EnsureBucketRequest_Conflict(conflicts), TtlMs: w.ttlMs(),
		}
		return o.call("EnsureBucket", true, request, new(pb.EnsureBucketResponse))
	})
}
