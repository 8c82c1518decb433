package kv

import (
	"context"
	"errors"
	"math/rand/v2"
	"time"

	"dynamo.rs/kv/internal/pb"
)

const (
	mergeRounds = 8
	// Rounds of a compare-and-swap loop. A round is lost only if another writer succeeds.
	swapRounds = 32
	// The longest pause before the second round. It doubles, so that concurrent writers spread out.
	roundPause = 10 * time.Millisecond
)

// Update reads a key, calls merge with all its values (none for an absent key), writes the result, and returns the
// final state. After a concurrent write merge is called again, possibly with its own result, so it must be
// idempotent: a union is right, a sum is not (see [Client.Counter]).
//
// In a [LastWriteWins] bucket the write is conditional, and fails with [ErrConflict] after losing 32 rounds to other
// writers. Without [TTL] or [InitialTTL] the bucket's TTL restarts; if the bucket has none, the value keeps its
// expiry.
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
			found, err = o.compareAndSwap(current, w, prepare)
		} else {
			found, err = o.mergeSiblings(current, w, prepare)
		}
		return err
	})
	return found, err
}

// keepExpiry sets the expiry fields for one round of an update, from the result of that round's read.
func (w *write) keepExpiry(hasValue bool, expiryMs uint64) {
	switch {
	case w.initialTTL != nil && hasValue:
		w.ttl, w.expiresAtMs = 0, expiryMs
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
		var failed *Error
		// Concurrent writers have reached the sibling limit. The next round replaces their values.
		isFull := errors.As(putErr, &failed) && failed.Reason == tooManySiblings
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
		o.pauseAfter(round)
		w.id = newID()
	}
}

// compareAndSwap repeats a conditional write until it succeeds, prepare fails, or swapRounds is reached.
func (o *operation) compareAndSwap(current *pb.GetResponse, w *write, prepare prepareFunc) (Found, error) {
	for round := 1; ; round++ {
		value, err := prepare(current)
		if err != nil {
			return Found{}, err
		}
		causalContext := current.GetContext()
		if len(current.GetVersions()) == 0 {
			// A conditional write with the context of a deleted or expired value would be rejected.
			causalContext = nil
		}
		written, err := o.putIf(value, causalContext, w)
		if !errors.Is(err, ErrConflict) || round == swapRounds {
			return written, err
		}
		o.pauseAfter(round)
		w.id = newID()
		o.restartTimeout()
		if current, err = o.getPlain(); err != nil {
			return Found{}, err
		}
	}
}

func (o *operation) pauseAfter(round int) {
	select {
	case <-time.After(rand.N(min(roundPause<<(round-1), pauseMax))):
	case <-o.caller.Done():
	}
}
