package kv

import (
	"context"
	"errors"
	"time"

	"dynamo.rs/kv/internal/pb"
)

// Create writes a value only if the key has none, and otherwise fails with [ErrConflict]. It is not a lock: two conditional
// writes can both succeed around a node restart or during a network partition.
func (c *Client) Create(ctx context.Context, key string, value []byte, options ...WriteOption) (Found, error) {
	return c.putIf(ctx, "create", key, value, nil, writeOf(options))
}

// Replace writes a value only if the key has not changed since found was read. Otherwise it fails with [ErrConflict], and
// [Error.There] has the current value.
func (c *Client) Replace(ctx context.Context, found Found, value []byte, options ...WriteOption) (Found, error) {
	return c.putIf(ctx, "replace", found.Key, value, found.Context, writeOf(options))
}

// Touch sets a new TTL. It fails with [ErrConflict] if the value was changed, deleted, or touched by another caller; for
// sessions use [Client.GetAndTouch]. A zero ttl restarts the bucket's TTL, or keeps the expiry if the bucket has none.
func (c *Client) Touch(ctx context.Context, found Found, ttl time.Duration) (written Found, err error) {
	w := writeOf([]WriteOption{TTL(ttl)})
	err = c.doWrite(ctx, "touch", found.Key, &w, func(o *operation) error {
		var expiry uint64
		switch {
		case found.Absent():
			refused := o.refuse(ErrConflict, "there is no value to keep")
			refused.There = found
			return refused
		case ttl > 0:
		case !found.Expires.IsZero():
			expiry = uint64(found.Expires.UnixMilli())
		default:
			// The result of a write does not include the expiry.
			there, err := o.getPlain()
			if err != nil {
				return err
			}
			expiry = latestExpiry(there)
		}
		if written, err = o.touch(found, &w); err == nil && expiry > 0 {
			written, err = o.restoreExpiry(written, expiry)
		}
		return err
	})
	return written, err
}

// GetAndTouch reads a key and renews its TTL, like Redis's GETEX. Concurrent calls all return the value. The result is absent
// if the key is absent, has expired, or was deleted concurrently with its last write. The ttl must be positive.
func (c *Client) GetAndTouch(ctx context.Context, key string, ttl time.Duration) (found Found, err error) {
	w := writeOf([]WriteOption{TTL(ttl)})
	err = c.doWrite(ctx, "get_and_touch", key, &w, func(o *operation) error {
		if ttl == 0 {
			return o.refuse(ErrInvalid, "the TTL must be positive")
		}
		there, err := o.getPlain()
		if err != nil {
			return err
		}
		if found = foundOf(key, there); !found.Absent() && !found.Deleted {
			found, err = o.touch(found, &w)
			if conflict := (*Error)(nil); errors.As(err, &conflict) && conflict.Kind == ErrConflict {
				found, err = conflict.There, nil
			}
		}
		if found.Deleted {
			found.Values, found.Expires = nil, time.Time{}
		}
		return err
	})
	return found, err
}

func (c *Client) putIf(ctx context.Context, name, key string, value, seen []byte, w write) (found Found, err error) {
	err = c.doWrite(ctx, name, key, &w, func(o *operation) error {
		found, err = o.putIf(value, seen, &w)
		return err
	})
	return found, err
}

func (o *operation) touch(found Found, w *write) (Found, error) {
	value, err := found.Value()
	if err != nil {
		return Found{}, o.refuse(ErrInvalid, err.Error())
	}
	return o.putIf(value, found.Context, w)
}

func (o *operation) putIf(value, seen []byte, w *write) (Found, error) {
	reply := new(pb.PutIfResponse)
	if err := o.call("PutIf", true, &pb.PutIfRequest{Put: o.putRequest(value, seen, w)}, reply); err != nil {
		return Found{}, err
	}
	there := reply.GetThere()
	if there == nil {
		o.wrote(reply.GetWritten().GetInfo())
		return writtenOf(o.key, value, reply.GetWritten().GetContext()), nil
	}
	o.learn(there.GetInfo())
	refused := o.refuse(ErrConflict, "nothing was written")
	refused.There = foundOf(o.key, there)
	return Found{}, refused
}
