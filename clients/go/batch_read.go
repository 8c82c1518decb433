package kv

import (
	"context"
	"errors"
	"iter"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"dynamo.rs/kv/internal/pb"
)

// batchKeysMax is the nodes' limit on the keys of one request.
const batchKeysMax = 100

// GetMany reads keys in batches of 100 and yields them in order. Each key fails independently; the Found that
// accompanies an error has the key.
func (c *Client) GetMany(ctx context.Context, keys ...string) iter.Seq2[Found, error] {
	return func(yield func(Found, error) bool) {
		for chunk := range slices.Chunk(keys, batchKeysMax) {
			found, errs := c.getChunk(ctx, chunk)
			for i, key := range chunk {
				found[i].Key = key
				if !yield(found[i], errs[i]) {
					return
				}
			}
		}
	}
}

func (c *Client) getChunk(ctx context.Context, keys []string) ([]Found, []error) {
	b := newBatchRead(keys)
	err := c.do(ctx, "get_many", "", b.run)
	for _, i := range b.pending {
		b.errs[i] = withKey(err, keys[i])
	}
	for _, i := range b.oversized {
		b.found[i], b.errs[i] = c.read(ctx, "get_many", keys[i])
	}
	return b.found, b.errs
}

// batchRead is the progress of reading up to batchKeysMax keys.
type batchRead struct {
	keys  []string
	found []Found
	errs  []error
	// Indexes of the keys that have no result yet.
	pending []int
	// Indexes of the keys whose values do not fit into a batch response and need a single Get.
	oversized []int
}

func newBatchRead(keys []string) *batchRead {
	b := &batchRead{keys: keys, found: make([]Found, len(keys)), errs: make([]error, len(keys))}
	for i := range keys {
		b.pending = append(b.pending, i)
	}
	return b
}

// run sends BatchGet until no key is pending. A node always serves the first key, so each request makes progress.
func (b *batchRead) run(o *operation) error {
	for {
		err := o.retry(false, func(ctx context.Context, conn *grpc.ClientConn, options ...grpc.CallOption) error {
			request, reply := new(pb.BatchGetRequest), new(pb.BatchGetResponse)
			for _, i := range b.pending {
				request.Requests = append(request.Requests, o.getRequest(b.keys[i]))
			}
			if err := conn.Invoke(ctx, service+"BatchGet", request, reply, options...); err != nil {
				return err
			}
			if retryable := b.record(o, reply.GetResults()); retryable != nil {
				return retryable
			}
			return nil
		})
		if err != nil || len(b.pending) == 0 {
			return err
		}
		o.restartTimeout()
	}
}

// record stores the results of the pending keys. It returns a retryable failure if any key had one; REPLY_FULL leaves
// a key pending but is not a failure.
func (b *batchRead) record(o *operation, results []*pb.GetResult) (retryable *failure) {
	requested := b.pending
	b.pending = nil
	for position, i := range requested {
		if position >= len(results) {
			b.pending = append(b.pending, requested[position:]...)
			return &failure{code: codes.Internal, message: "the node's response omits keys"}
		}
		response, entryErr := results[position].GetResponse(), results[position].GetError()
		failed := entryFailure(b.keys[i], entryErr)
		switch {
		case response.GetLeftOut() > 0 || failed.reason == valueTooLarge:
			b.oversized = append(b.oversized, i)
		case response != nil:
			o.observe(response.GetInfo())
			b.found[i] = foundOf(b.keys[i], response)
		case failed.code == codes.NotFound:
			b.found[i] = Found{Context: entryErr.GetNotFound().GetContext()}
		case failed.reason == replyFull:
			b.pending = append(b.pending, i)
		case failed.isRetryable():
			b.pending, retryable = append(b.pending, i), failed
		default:
			err := o.newError(failed.kind(), failed.message)
			err.Key, err.Reason = b.keys[i], failed.reason
			b.errs[i] = err
		}
	}
	return retryable
}

// withKey returns a copy of an *Error that names the key. Other errors are returned unchanged.
func withKey(err error, key string) error {
	failed, ok := errors.AsType[*Error](err)
	if !ok {
		return err
	}
	clone := *failed
	clone.Key = key
	return &clone
}
