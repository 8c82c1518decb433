package kv

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"

	"dynamo.rs/kv/internal/pb"
)

// WriteOption is a choice for one write.
type WriteOption func(*write)

type write struct {
	ttl  time.Duration
	seen *Found
	id   []byte
	// An absolute expiry in Unix milliseconds, which takes precedence over ttl; 0: none.
	expiresAtMs uint64
}

// TTL makes the value expire after this time. Zero, like no option, applies the bucket's TTL. A negative TTL fails with
// [ErrInvalid].
func TTL(ttl time.Duration) WriteOption {
	return func(w *write) { w.ttl = ttl }
}

// Seen has a put or delete take the place of just this. What others have written meanwhile stays beside it.
func Seen(found Found) WriteOption {
	return func(w *write) { w.seen = &found }
}

// Again retries the write that failed with this error, under the same operation ID. A counter deduplicates the retry within
// its coordinator's last 256 updates of the key.
func Again(err error) WriteOption {
	return func(w *write) {
		var failed *Error
		if errors.As(err, &failed) {
			w.id = failed.id
		}
	}
}

func writeOf(options []WriteOption) write {
	var w write
	for _, option := range options {
		option(&w)
	}
	if w.id == nil {
		w.id = newID()
	}
	return w
}

// Milliseconds for the wire, where 0 means that the bucket decides.
func (w *write) ttlMs() uint64 {
	if w.ttl <= 0 {
		return 0
	}
	return uint64(max(w.ttl.Milliseconds(), 1))
}

// Runs a write operation, after validating its options.
func (c *Client) doWrite(ctx context.Context, name, key string, w *write, carry func(*operation) error) error {
	return c.do(ctx, name, key, func(o *operation) error {
		o.outcome = NotApplied
		if w.ttl < 0 {
			return o.refuse(ErrInvalid, fmt.Sprintf("the TTL is %v; it must not be negative", w.ttl))
		}
		return carry(o)
	})
}

// Get reads a key. That it is absent is no error.
func (c *Client) Get(ctx context.Context, key string) (Found, error) {
	return c.read(ctx, "get", key)
}

func (c *Client) read(ctx context.Context, name, key string) (found Found, err error) {
	err = c.do(ctx, name, key, func(o *operation) error {
		reply, err := o.getPlain()
		found = foundOf(key, reply)
		return err
	})
	return found, err
}

// Put writes a value in the place of what is there. It reads the key first, to know what that is; with [Seen] it does not.
func (c *Client) Put(ctx context.Context, key string, value []byte, options ...WriteOption) (found Found, err error) {
	w := writeOf(options)
	err = c.doWrite(ctx, "put", key, &w, func(o *operation) error {
		if w.seen != nil {
			found, err = o.put(value, w.seen.Context, &w)
			return err
		}
		for {
			there, err := o.getPlain()
			if err != nil {
				return err
			}
			if found, err = o.put(value, there.GetContext(), &w); err != nil || there.GetLeftOut() == 0 {
				return err
			}
			// Values that had no room in the reply are still there: once more.
			w.id = newID()
		}
	})
	return found, err
}

// Add writes a value without looking at what is there. Unless the last write wins in this bucket, it stays beside that.
func (c *Client) Add(ctx context.Context, key string, value []byte, options ...WriteOption) (found Found, err error) {
	w := writeOf(options)
	err = c.doWrite(ctx, "add", key, &w, func(o *operation) error {
		found, err = o.put(value, nil, &w)
		return err
	})
	return found, err
}

// Delete deletes whatever is there, and with [Seen] just that.
func (c *Client) Delete(ctx context.Context, key string, options ...WriteOption) error {
	w := writeOf(options)
	return c.do(ctx, "delete", key, func(o *operation) error {
		request := &pb.DeleteRequest{
			Bucket: c.bucket, Key: []byte(key), Force: w.seen == nil, OpId: w.id, BucketVersion: o.policy(),
		}
		request.W, request.Pw, request.Dw = c.quorum.ofWrite()
		if w.seen != nil {
			request.Context = w.seen.Context
			if len(request.Context) == 0 {
				// It has seen that the key never existed.
				return nil
			}
		}
		o.id = w.id
		reply := new(pb.DeleteResponse)
		err := o.call("Delete", true, request, reply)
		o.learn(reply.GetInfo())
		if err != nil && o.last.code == codes.NotFound {
			// There was nothing to delete.
			return nil
		}
		return err
	})
}

// Reads the key of the operation.
func (o *operation) get() (*pb.GetResponse, error) {
	request := &pb.GetRequest{
		Bucket: o.client.bucket, Key: []byte(o.key), AbsentOk: true, ReplyBytesMax: replyBytesMax, BucketVersion: o.policy(),
	}
	request.R, request.Pr = o.client.quorum.ofRead()
	reply := new(pb.GetResponse)
	if err := o.call("Get", false, request, reply); err != nil {
		return nil, err
	}
	o.learn(reply.GetInfo())
	return reply, nil
}

// The same where only plain values are expected.
func (o *operation) getPlain() (*pb.GetResponse, error) {
	reply, err := o.get()
	if err == nil && isTyped(reply) {
		return nil, o.refuse(ErrInvalid, isTypedMessage)
	}
	return reply, err
}

const isTypedMessage = "the key holds a value of a data type: see Counter and Set"

func isTyped(reply *pb.GetResponse) bool {
	return reply.GetTyped() != nil && len(reply.GetVersions()) == 0
}

func (o *operation) putRequest(value, seen []byte, w *write) *pb.PutRequest {
	o.id = w.id
	request := &pb.PutRequest{
		Bucket: o.client.bucket, Key: []byte(o.key), Value: value, Context: seen, OpId: w.id, TtlMs: w.ttlMs(),
		ExpiresAtMs: w.expiresAtMs, BucketVersion: o.policy(),
	}
	request.W, request.Pw, request.Dw = o.client.quorum.ofWrite()
	return request
}

func (o *operation) put(value, seen []byte, w *write) (Found, error) {
	reply := new(pb.PutResponse)
	if err := o.call("Put", true, o.putRequest(value, seen, w), reply); err != nil {
		return Found{}, err
	}
	o.wrote(reply.GetInfo())
	return writtenOf(o.key, value, reply.GetContext()), nil
}

func writtenOf(key string, value, seen []byte) Found {
	return Found{Key: key, Values: [][]byte{append([]byte{}, value...)}, Context: seen}
}

func (o *operation) policy() uint64 { return o.client.shared.policies.version(o.client.bucket) }

func (o *operation) learn(info *pb.ResponseInfo) {
	o.client.shared.policies.learn(o.client.bucket, info)
}

// A write has succeeded. If a later request of the operation fails, its caller must not hear that nothing was written.
func (o *operation) wrote(info *pb.ResponseInfo) {
	o.outcome = o.outcome.worst(Unknown)
	o.learn(info)
}
