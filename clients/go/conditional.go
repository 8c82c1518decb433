package kv

import (
	"context"
	"fmt"
	"time"

	"dynamo.rs/kv/internal/pb"
)

// Create writes a value only if the key has none, and otherwise fails with [ErrConflict].
//
// Conditional writes (Create, [Client.Replace], [Client.Touch], [Client.DeleteIf] and [Client.UpdateAtomic])
// need a majority of the key's primaries. They are linearizable if the key is written only conditionally.
func (c *Client) Create(ctx context.Context, key string, value []byte, options ...WriteOption) (Found, error) {
	return c.putIf(ctx, "create", key, value, nil, newWrite(options...))
}

// Replace writes a value only if the key has not changed since found was read. Otherwise it fails with
// [ErrConflict], and [Error.Current] has the current value.
func (c *Client) Replace(ctx context.Context, found Found, value []byte, options ...WriteOption) (Found, error) {
	return c.putIf(ctx, "replace", found.Key, value, found.Context, newWrite(options...))
}

// DeleteIf deletes a key only if it has not changed since found was read. Otherwise it fails with
// [ErrConflict], and [Error.Current] has the current value. If found is [Found.Absent], it fails in the same
// way and sends no request.
//
// The result is absent, and has the delete's context and fencing token. DeleteIf accepts the option [Again].
func (c *Client) DeleteIf(ctx context.Context, found Found, options ...WriteOption) (deleted Found, err error) {
	w := newWrite(options...)
	err = c.doWrite(ctx, "delete_if", found.Key, w, func(o *operation) error {
		if found.Absent() {
			return o.newConflict("the key has no value to delete", found)
		}
		request := &pb.DeleteIfRequest{Delete: o.deleteRequest(found.Key, w.id)}
		request.Delete.Force, request.Delete.Context = false, found.Context
		reply, err := methodDeleteIf.write(o, request, w.id, &request.Delete.Attempt)
		if err != nil {
			return err
		}
		if current := reply.GetThere(); current != nil {
			o.observe(current.GetInfo())
			return o.conflictError(current)
		}
		written := reply.GetWritten()
		o.recordWrite(written.GetInfo())
		deleted = Found{Key: found.Key, Context: written.GetContext(), FencingToken: written.GetInfo().GetFencingToken()}
		return nil
	})
	return deleted, err
}

// Touch sets a new TTL. It fails with [ErrConflict] if the value was changed, deleted, or touched by another caller;
// for sessions use [Client.GetAndTouch]. A zero ttl restarts the bucket's TTL, or keeps the expiry if the bucket has
// none.
func (c *Client) Touch(ctx context.Context, found Found, ttl time.Duration) (written Found, err error) {
	w := newWrite(TTL(ttl))
	err = c.doWrite(ctx, "touch", found.Key, w, func(o *operation) error {
		switch {
		case found.Absent():
			return o.newConflict("the key has no value to renew", found)
		case ttl > 0:
		case found.isRead:
			w.defaultExpiresAtMs = found.latestExpiryMs
		default:
			// The result of a write does not include the expiry, and a stale replica may have an older one.
			request := o.getRequest(o.key)
			request.ReplyBytesMax = replyBytesMax
			request.Pr = &pb.Replicas{Amount: &pb.Replicas_Level_{Level: pb.Replicas_LEVEL_QUORUM}}
			current, err := methodGet.call(o, o.key, request)
			if err != nil {
				return err
			}
			w.defaultExpiresAtMs = latestExpiry(current)
		}
		value, err := o.renewableValue(found)
		if err != nil {
			return err
		}
		written, err = o.putIf(value, found.Context, w)
		return err
	})
	return written, err
}

// GetAndTouch reads a key and renews its TTL, like Redis's GETEX. Concurrent calls all return the value. The result
// is absent if the key is absent, has expired, or was deleted concurrently with its last write. The ttl must be
// positive.
func (c *Client) GetAndTouch(ctx context.Context, key string, ttl time.Duration) (found Found, err error) {
	return c.GetAndTouchWithTolerance(ctx, key, ttl, 0)
}

// GetAndTouchWithTolerance is like [Client.GetAndTouch], but may skip the write if it would move the expiry by less
// than ttl times tolerance. The value can therefore expire that much earlier. With a tolerance of 0.01, most calls for
// a busy session are only reads. The tolerance must be at least 0 and less than 1.
func (c *Client) GetAndTouchWithTolerance(
	ctx context.Context, key string, ttl time.Duration, tolerance float64,
) (found Found, err error) {
	w := newWrite(TTL(ttl))
	err = c.doWrite(ctx, "get_and_touch", key, w, func(o *operation) error {
		if ttl == 0 {
			return o.newError(ErrInvalid, "the TTL must be positive")
		}
		if !(tolerance >= 0 && tolerance < 1) {
			return o.newError(ErrInvalid, fmt.Sprintf("the tolerance is %v; it must be at least 0 and less than 1", tolerance))
		}
		found, err = o.getAndTouch(w, tolerance)
		if found.Deleted {
			found = Found{Key: key, Context: found.Context, Deleted: true, FallbacksCounted: found.FallbacksCounted}
		}
		return err
	})
	return found, err
}

func (o *operation) getAndTouch(w *write, tolerance float64) (Found, error) {
	request := &pb.GetAndTouchRequest{Get: o.getRequest(o.key), TtlMs: milliseconds(w.ttl)}
	request.Get.ReplyBytesMax, request.ToleranceMs = replyBytesMax, uint64(float64(request.TtlMs)*tolerance)
	request.W, request.Pw, request.Dw = o.client.quorum.forWrite()
	method := methodGetAndTouch
	// With a tolerance, most requests are only reads.
	method.prefersZone = request.ToleranceMs > 0
	reply, err := method.call(o, o.key, request)
	if err != nil {
		return Found{}, err
	}
	o.observe(reply.GetInfo())
	found := foundOf(o.key, reply)
	if !found.Absent() && !found.Deleted {
		if _, err := o.renewableValue(found); err != nil {
			return Found{}, err
		}
	}
	return found, nil
}

func (c *Client) putIf(
	ctx context.Context, name, key string, value, causalContext []byte, w *write,
) (found Found, err error) {
	err = c.doWrite(ctx, name, key, w, func(o *operation) error {
		found, err = o.putIf(value, causalContext, w)
		return err
	})
	return found, err
}

// renewableValue returns the single plain value of a key that is not absent.
func (o *operation) renewableValue(found Found) ([]byte, error) {
	if len(found.Values) == 0 {
		return nil, o.newError(ErrInvalid, notPlainMessage)
	}
	value, err := found.Value()
	if err != nil {
		return nil, o.newError(ErrInvalid, err.Error())
	}
	return value, nil
}

func (o *operation) putIf(value, causalContext []byte, w *write) (Found, error) {
	written, current, err := o.tryPutIf(value, causalContext, w)
	if current != nil {
		return Found{}, o.conflictError(current)
	}
	return written, err
}

// tryPutIf sends a conditional put. If the condition fails, it returns the key's current state and no error.
func (o *operation) tryPutIf(value, causalContext []byte, w *write) (written Found, current *pb.GetResponse, err error) {
	request := &pb.PutIfRequest{Put: o.putRequest(o.key, value, causalContext, w)}
	reply, err := methodPutIf.write(o, request, w.id, &request.Put.Attempt)
	if err != nil {
		return Found{}, nil, err
	}
	if current = reply.GetThere(); current != nil {
		o.observe(current.GetInfo())
		return Found{}, current, nil
	}
	o.recordWrite(reply.GetWritten().GetInfo())
	return writeResult(o.key, value, reply.GetWritten()), nil, nil
}

func (o *operation) conflictError(current *pb.GetResponse) error {
	return o.newConflict("the key is not in the expected state; nothing was written", foundOf(o.key, current))
}

func (o *operation) newConflict(message string, current Found) error {
	conflict := o.newError(ErrConflict, message)
	conflict.Current, conflict.There = current, current
	return conflict
}
