package kv

import (
	"cmp"
	"context"
	"errors"
	"math"
	"math/rand/v2"
	"time"

	"dynamo.rs/kv/internal/pb"
)

const (
	mergeRounds = 8
	// The longest pause before the second round of merging. It doubles, so that concurrent writers spread out.
	roundPause = 10 * time.Millisecond
	// The `expires_at_ms` of a value that never expires, even in a bucket with a TTL.
	noExpiryMs = math.MaxUint64
)

// Update reads a key, calls merge with all its values (none for an absent key), writes the result, and returns the
// final state. After a concurrent write merge is called again, possibly with its own result, so it must be
// idempotent: a union is right, a sum is not (see [Client.Counter] and [Client.UpdateAtomic]).
//
// In a [LastWriteWins] bucket the write is conditional, and conflicts are retried for as long as in
// [Client.UpdateAtomic]. Without [TTL] or [InitialTTL] the bucket's TTL restarts; if the bucket has none, the value
// keeps its expiry.
func (c *Client) Update(
	ctx context.Context, key string, merge func(values [][]byte) ([]byte, error), options ...WriteOption,
) (found Found, err error) {
	err = c.doUpdate(ctx, "update", key, options, func(o *operation, w *write) error {
		current, err := o.getPlain()
		if err != nil {
			return err
		}
		// A bucket without a policy keeps siblings.
		isLWW := false
		if current.GetInfo().GetBucketVersion() > 0 {
			if isLWW, err = o.isLastWriteWins(); err != nil {
				return err
			}
		}
		var expiryMs uint64
		prepare := func(current *pb.GetResponse) ([]byte, error) {
			// A concurrent sibling without an expiry must not remove the expiry that an earlier round read.
			if latest := latestExpiry(current); latest > 0 || isLWW {
				expiryMs = latest
			}
			w.keepExpiry(len(current.GetVersions()) > 0, expiryMs)
			// The time spent in the caller's function does not count towards the timeout.
			defer o.restartTimeout()
			return merge(foundOf(key, current).Values)
		}
		if isLWW {
			found, err = o.compareAndSwap(current, w, prepare, true)
		} else {
			found, err = o.mergeSiblings(current, w, prepare)
		}
		return err
	})
	return found, err
}

// UpdateAtomic is an atomic read-modify-write, in any bucket of plain values. It reads the key with
// [Client.GetLinearizable], calls modify with the result, writes the new value conditionally, and returns the
// written value. After a conflict it calls modify again with the current value. An error from modify ends
// the call. TTLs work as for [Client.Update].
//
// Conflicts are retried for 30 s from the first one, or for the client's [Timeout] if that is longer. Then the
// call fails with [ErrConflict]. The context can end the call sooner.
//
// At most one result of modify is written, so modify need not be idempotent. The update is atomic if all
// writes of the key are conditional. After an error whose outcome is not [NotApplied], repeating the call can
// apply the change a second time. [Again] cannot prevent that, and is rejected with [ErrInvalid], as is
// [Seen].
func (c *Client) UpdateAtomic(
	ctx context.Context, key string, modify func(current Found) ([]byte, error), options ...WriteOption,
) (written Found, err error) {
	return c.updateAtomic(ctx, "update_atomic", key, modify, options)
}

// PutIfPresent replaces a key's value only if it has one, and reports whether it has written. A session that is saved
// with this call stays ended after a logout, also a concurrent one. TTLs and errors are as for [Client.UpdateAtomic].
func (c *Client) PutIfPresent(ctx context.Context, key string, value []byte, options ...WriteOption) (bool, error) {
	isPresent := false
	_, err := c.updateAtomic(ctx, "put_if_present", key, func(current Found) ([]byte, error) {
		if isPresent = !current.Absent() && !current.Deleted; !isPresent {
			return nil, errNothingToWrite
		}
		return value, nil
	}, options)
	return isPresent && err == nil, err
}

// errNothingToWrite ends an atomic update successfully, without a write.
var errNothingToWrite = errors.New("nothing to write")

func (c *Client) updateAtomic(
	ctx context.Context, name, key string, modify func(current Found) ([]byte, error), options []WriteOption,
) (written Found, err error) {
	err = c.doUpdate(ctx, name, key, options, func(o *operation, w *write) error {
		if w.isAgain || w.seen != nil {
			return o.newError(ErrInvalid, "Again and Seen do not apply to UpdateAtomic or PutIfPresent; use Replace")
		}
		current, err := o.getWith(&methodGetLinearizable, key)
		if err != nil {
			return err
		}
		prepare := func(current *pb.GetResponse) ([]byte, error) {
			if hasOnlyCRDT(current) {
				return nil, o.newError(ErrInvalid, notPlainMessage)
			}
			w.keepExpiry(len(current.GetVersions()) > 0, latestExpiry(current))
			// The time spent in the caller's function does not count towards the timeout.
			defer o.restartTimeout()
			return modify(foundOf(key, current))
		}
		if written, err = o.compareAndSwap(current, w, prepare, false); err == errNothingToWrite {
			return nil
		}
		return err
	})
	return written, err
}

// keepExpiry sets the expiry fields for one round of an update, from the result of that round's read.
func (w *write) keepExpiry(hasValue bool, expiryMs uint64) {
	switch {
	case w.initialTTL != nil && hasValue:
		w.ttl, w.expiresAtMs = 0, cmp.Or(expiryMs, noExpiryMs)
	case w.initialTTL != nil:
		w.ttl, w.expiresAtMs = *w.initialTTL, 0
	case w.ttl == 0:
		w.defaultExpiresAtMs = expiryMs
	}
}

// prepareFunc computes the value to write from a read.
type prepareFunc func(current *pb.GetResponse) ([]byte, error)

func (o *operation) isLastWriteWins() (bool, error) {
	request := &pb.ReplicaGetRequest{Bucket: o.client.bucket, Key: []byte(probeKey), BucketVersion: o.policyVersion()}
	reply := new(pb.ReplicaGetResponse)
	err := o.call("ReplicaGet", false, request, reply)
	return reply.GetRules().GetLastWriteWins(), err
}

// mergeSiblings writes the merged value and reads again, until one value is left or mergeRounds is reached.
func (o *operation) mergeSiblings(current *pb.GetResponse, w *write, prepare prepareFunc) (Found, error) {
	for round := 1; ; round++ {
		value, err := prepare(current)
		if err != nil {
			return Found{}, err
		}
		written, putErr := o.put(value, current.GetContext(), w)
		failed, ok := errors.AsType[*Error](putErr)
		// Concurrent writers have reached the sibling limit. The next round replaces their values.
		isFull := ok && failed.Reason == tooManySiblings
		if putErr != nil && (!isFull || round == mergeRounds) {
			return Found{}, putErr
		}
		o.restartTimeout()
		current, err = o.getPlain()
		if putErr == nil && err != nil {
			// The write has succeeded. The next update merges any remaining siblings.
			return written, nil
		}
		if err != nil {
			return Found{}, err
		}
		if putErr == nil && (len(current.GetVersions())+int(current.GetLeftOut()) < 2 || round == mergeRounds) {
			return foundOf(o.key, current), nil
		}
		sleep(o.caller, rand.N(min(roundPause<<(round-1), pauseMax)))
		w.id = newID()
	}
}

// compareAndSwap repeats a conditional write until it succeeds, prepare fails, or conflictBackoff gives up.
// After a conflict it continues from a new read if readsAgain is true, and otherwise from the conflict's
// current value.
func (o *operation) compareAndSwap(
	current *pb.GetResponse, w *write, prepare prepareFunc, readsAgain bool,
) (Found, error) {
	backoff := conflictBackoff{clientTimeout: o.timeout}
	for {
		value, err := prepare(current)
		if err != nil {
			return Found{}, err
		}
		causalContext := current.GetContext()
		if len(current.GetVersions()) == 0 {
			// An empty context is the condition that the key has no value.
			causalContext = nil
		}
		var written Found
		if written, current, err = o.tryPutIf(value, causalContext, w); current == nil {
			return written, err
		}
		pause, canRetry := backoff.onConflict(time.Now())
		if !canRetry {
			return Found{}, o.conflictError(current)
		}
		sleep(o.caller, pause)
		w.id = newID()
		o.restartTimeout()
		if readsAgain {
			if current, err = o.getPlain(); err != nil {
				return Found{}, err
			}
		}
	}
}
