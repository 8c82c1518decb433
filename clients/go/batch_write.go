package kv

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"dynamo.rs/kv/internal/pb"
)

const (
	// The nodes' limit on the length of a key.
	keyBytesMax = 4096
	// The limit on the keys, values and contexts of a BatchPut request, unless it has a single entry.
	batchBytesMax = 1 << 20
)

// PutMany replaces the values of many keys, like [Client.Put]. It writes them in ascending key order, in chunks of
// 100, and each chunk has the client's timeout. It accepts the option [TTL].
//
// The call is not atomic. The first permanent error ends it and names its key, with the outcome [Unknown] if any
// entry may have been written. It is safe to repeat the call.
func (c *Client) PutMany(ctx context.Context, items map[string][]byte, options ...WriteOption) error {
	w := newWrite(options...)
	return c.doWrite(ctx, "put_many", "", w, func(o *operation) error {
		if w.seen != nil {
			return o.newError(ErrInvalid, "Seen applies to a single key; use Put")
		}
		return o.writeChunks(slices.Sorted(maps.Keys(items)), func(keys []string) error {
			return o.putChunk(keys, items, w.ttl)
		})
	})
}

// DeleteMany deletes all values of many keys, like [Client.Delete]. Absent keys are not an error. Chunks, timeouts
// and errors are as for [Client.PutMany].
func (c *Client) DeleteMany(ctx context.Context, keys ...string) error {
	var distinct []string
	isDuplicate := make(map[string]bool, len(keys))
	for _, key := range keys {
		if !isDuplicate[key] {
			isDuplicate[key] = true
			distinct = append(distinct, key)
		}
	}
	return c.doWrite(ctx, "delete_many", "", new(write), func(o *operation) error {
		return o.writeChunks(distinct, o.deleteChunk)
	})
}

// writeChunks validates all keys, and then writes them chunk by chunk.
func (o *operation) writeChunks(keys []string, writeChunk func(keys []string) error) error {
	for _, key := range keys {
		if len(key) == 0 || len(key) > keyBytesMax {
			message := fmt.Sprintf("a key has %d bytes; it must have 1 to %d", len(key), keyBytesMax)
			return withKey(o.newError(ErrInvalid, message), key)
		}
	}
	for chunk := range slices.Chunk(keys, batchKeysMax) {
		o.restartTimeout()
		if err := writeChunk(chunk); err != nil {
			// Partial describes the replicas of one key, and would be misleading for the call as a whole.
			if failed, ok := errors.AsType[*Error](err); ok && failed.Outcome == Partial {
				failed.Outcome = Unknown
			}
			return err
		}
	}
	return nil
}

func (o *operation) putChunk(keys []string, items map[string][]byte, ttl time.Duration) error {
	read := newBatchRead(keys)
	err := read.run(o)
	if err := cmp.Or(cmp.Or(read.errs...), err); err != nil {
		return err
	}
	var entries []entry[*pb.PutRequest]
	for i, key := range keys {
		found := read.found[i]
		if found.Data != nil && len(found.Values) == 0 {
			return withKey(o.newError(ErrInvalid, notPlainMessage), key)
		}
		if !slices.Contains(read.oversized, i) {
			w := newWrite(TTL(ttl))
			request := o.putRequest(key, items[key], found.Context, w)
			entries = append(entries, entry[*pb.PutRequest]{request, w.id, &request.Attempt})
		}
	}
	for len(entries) > 0 {
		count := countFitting(entries)
		if err := writeEntries(o, entries[:count], o.sendPuts); err != nil {
			return err
		}
		entries = entries[count:]
	}
	defer func() { o.key = "" }()
	for _, i := range read.oversized {
		o.key = keys[i]
		o.restartTimeout()
		if _, err := o.overwrite(items[o.key], newWrite(TTL(ttl))); err != nil {
			return err
		}
	}
	return nil
}

// countFitting returns how many leading entries fit into one BatchPut. The first always does.
func countFitting(entries []entry[*pb.PutRequest]) int {
	size := 0
	for i, put := range entries {
		size += len(put.request.GetKey()) + len(put.request.GetValue()) + len(put.request.GetContext())
		if size > batchBytesMax && i > 0 {
			return i
		}
	}
	return len(entries)
}

func (o *operation) deleteChunk(keys []string) error {
	entries := make([]entry[*pb.DeleteRequest], len(keys))
	for i, key := range keys {
		id := newID()
		request := o.deleteRequest(key, id)
		entries[i] = entry[*pb.DeleteRequest]{request, id, &request.Attempt}
	}
	return writeEntries(o, entries, o.sendDeletes)
}

// entry is the write of one key in a batch.
type entry[R any] struct {
	request R
	id      *writeID
	// Points to the request's field of the same name.
	attempt **pb.Attempt
}

// entryResult is a node's response to one entry of a batch. The zero value means that no response arrived.
type entryResult struct {
	isDone bool
	err    *pb.Error
}

// sendEntries makes one attempt at a batch. It returns one result per request, even together with an error.
type sendEntries[R any] func(context.Context, *grpc.ClientConn, []R, ...grpc.CallOption) ([]entryResult, error)

// writeEntries sends a batch, and resends the entries that failed with a retryable error or got no response.
func writeEntries[R interface{ GetKey() []byte }](o *operation, pending []entry[R], send sendEntries[R]) error {
	err := o.retry(true, func(ctx context.Context, conn *grpc.ClientConn, options ...grpc.CallOption) error {
		start, requests := time.Now(), make([]R, len(pending))
		for i, write := range pending {
			requests[i], *write.attempt = write.request, write.id.nextAttempt()
		}
		results, sendErr := send(ctx, conn, requests, options...)
		var remaining []entry[R]
		var permanent, retryable *failure
		for i, result := range results {
			if result.isDone {
				continue
			}
			remaining = append(remaining, pending[i])
			if result.err == nil {
				o.unanswered = append(o.unanswered, pending[i].id)
				continue
			}
			failed := entryFailure(string(requests[i].GetKey()), result.err)
			pending[i].id.recordAttempt(start, failed.outcome)
			o.outcome = o.outcome.worst(failed.outcome)
			if !failed.isRetryable() {
				permanent = cmp.Or(permanent, failed)
			} else if retryable == nil || failed.reason == overloaded {
				// OVERLOADED takes precedence, because the limiter and the retry budget must see it.
				retryable = failed
			}
		}
		hasUnanswered := len(o.unanswered) > 0
		if hasUnanswered && (sendErr == nil || permanent != nil) {
			// In the other cases, the outcome follows from sendErr.
			o.outcome = o.outcome.worst(Unknown)
		}
		pending = remaining
		switch {
		case permanent != nil:
			return permanent
		case hasUnanswered && sendErr != nil:
			return sendErr
		case retryable != nil:
			retryable.hasProgress = len(remaining) < len(results)
			return retryable
		case hasUnanswered:
			return &failure{code: codes.Unavailable, message: "the node did not respond to every entry of the batch"}
		}
		return nil
	})
	if err != nil && len(pending) == 1 {
		return withKey(err, string(pending[0].request.GetKey()))
	}
	return err
}

func (o *operation) sendPuts(
	ctx context.Context, conn *grpc.ClientConn, requests []*pb.PutRequest, options ...grpc.CallOption,
) ([]entryResult, error) {
	results, reply := make([]entryResult, len(requests)), new(pb.BatchPutResponse)
	if err := conn.Invoke(ctx, service+"BatchPut", &pb.BatchPutRequest{Requests: requests}, reply, options...); err != nil {
		return results, err
	}
	for i, result := range reply.GetResults()[:min(len(reply.GetResults()), len(requests))] {
		results[i] = entryResult{isDone: result.GetResponse() != nil, err: result.GetError()}
		if results[i].isDone {
			o.recordWrite(result.GetResponse().GetInfo())
		}
	}
	return results, nil
}

// sendDeletes multiplexes the deletes on one Serve stream, because the protocol has no batch delete.
func (o *operation) sendDeletes(
	ctx context.Context, conn *grpc.ClientConn, requests []*pb.DeleteRequest, options ...grpc.CallOption,
) ([]entryResult, error) {
	timeoutMs := o.attemptTimeoutMs()
	message := new(pb.Requests)
	for i, request := range requests {
		message.Requests = append(message.Requests, &pb.Request{
			Id: uint64(i + 1), TimeoutMs: timeoutMs, Traceparent: o.traceparent,
			Request: &pb.Request_Delete{Delete: request},
		})
	}
	results := make([]entryResult, len(requests))
	stream, err := openStream(ctx, conn, "Serve", message, options...)
	if err != nil {
		return results, err
	}
	for {
		reply := new(pb.Responses)
		if err := stream.RecvMsg(reply); errors.Is(err, io.EOF) {
			return results, nil
		} else if err != nil {
			return results, err
		}
		for _, response := range reply.GetResponses() {
			id := response.GetId()
			if id == 0 || id > uint64(len(results)) {
				continue
			}
			deleted, isAbsent := response.GetDelete(), codes.Code(response.GetError().GetCode()) == codes.NotFound
			results[id-1] = entryResult{isDone: deleted != nil || isAbsent, err: response.GetError()}
			if deleted != nil {
				o.recordWrite(deleted.GetInfo())
			}
		}
	}
}
