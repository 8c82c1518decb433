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
	// Any key returns the bucket's rules. An unused key avoids transferring a value.
	rulesKey = "\x00"
)

// Update reads a key, calls merge with all its values (none for an absent key), writes the result, and returns the final
// state. After a concurrent write merge is called again, possibly with its own result, so it must be idempotent: a union is
// right, a sum is not (see [Client.Counter]).
//
// In a [LastWriteWins] bucket the write is conditional, and fails with [ErrConflict] after losing 32 rounds to other writers.
// Without [TTL] the bucket's TTL restarts; if the bucket has none, the value keeps its expiry.
func (c *Client) Update(
	ctx context.Context, key string, merge func(values [][]byte) ([]byte, error), options ...WriteOption,
) (found Found, err error) {
	w := writeOf(options)
	err = c.doWrite(ctx, "update", key, &w, func(o *operation) error {
		there, err := o.getPlain()
		if err != nil {
			return err
		}
		// A bucket without a policy keeps siblings and has no default TTL.
		hasPolicy, lww := there.GetInfo().GetBucketVersion() > 0, false
		if hasPolicy {
			if lww, err = o.isLastWriteWins(); err != nil {
				return err
			}
		}
		expiry := latestExpiry(there)
		merged := func(there *pb.GetResponse) ([]byte, error) {
			if lww {
				expiry = latestExpiry(there)
			}
			w.expiresAtMs = 0
			if !hasPolicy && w.ttl == 0 && len(there.GetVersions()) > 0 {
				w.expiresAtMs = expiry
			}
			defer o.renew()
			return merge(foundOf(key, there).Values)
		}
		if lww {
			found, err = o.swap(there, &w, merged)
		} else {
			found, err = o.mergeSiblings(there, &w, merged)
		}
		if err == nil && hasPolicy && w.ttl == 0 && expiry > 0 && found.Expires.IsZero() {
			found, err = o.restoreExpiry(found, expiry)
		}
		return err
	})
	return found, err
}

// Computes the value to write from a read.
type plan func(there *pb.GetResponse) ([]byte, error)

func (o *operation) isLastWriteWins() (bool, error) {
	request := &pb.ReplicaGetRequest{Bucket: o.client.bucket, Key: []byte(rulesKey), BucketVersion: o.policy()}
	reply := new(pb.ReplicaGetResponse)
	err := o.call("ReplicaGet", false, request, reply)
	return reply.GetRules().GetLastWriteWins(), err
}

// Writes the merged value and reads again, until one value is left.
func (o *operation) mergeSiblings(there *pb.GetResponse, w *write, merged plan) (Found, error) {
	for round := 1; ; round++ {
		value, err := merged(there)
		if err != nil {
			return Found{}, err
		}
		written, putErr := o.put(value, there.GetContext(), w)
		var failed *Error
		// Concurrent writers have reached the sibling limit. The next round replaces their values.
		full := errors.As(putErr, &failed) && failed.Reason == tooManySiblings
		if putErr != nil && (!full || round == mergeRounds) {
			return Found{}, putErr
		}
		o.renew()
		there, err = o.getPlain()
		if putErr == nil && err != nil {
			// The write has succeeded. The next update merges any remaining siblings.
			return written, nil
		}
		if err != nil {
			return Found{}, err
		}
		if putErr == nil && (len(there.GetVersions())+int(there.GetLeftOut()) < 2 || round == mergeRounds) {
			return foundOf(o.key, there), nil
		}
		o.pauseAfter(round)
		w.id = newID()
	}
}

// Runs a compare-and-swap loop. An error of next ends it.
func (o *operation) swap(there *pb.GetResponse, w *write, next plan) (Found, error) {
	for round := 1; ; round++ {
		value, err := next(there)
		if err != nil {
			return Found{}, err
		}
		seen := there.GetContext()
		if len(there.GetVersions()) == 0 {
			// A conditional write with the context of a deleted or expired value would be rejected.
			seen = nil
		}
		written, err := o.putIf(value, seen, w)
		if !errors.Is(err, ErrConflict) || round == swapRounds {
			return written, err
		}
		o.pauseAfter(round)
		w.id = newID()
		o.renew()
		if there, err = o.getPlain(); err != nil {
			return Found{}, err
		}
	}
}

var errNothingToRestore = errors.New("nothing to restore")

// Writes the expiry back if a write without a TTL has removed it, and returns the last write. The protocol does not report a
// bucket's default TTL, so only a read shows whether one was applied.
func (o *operation) restoreExpiry(written Found, expiry uint64) (Found, error) {
	o.renew()
	there, err := o.getPlain()
	if err != nil {
		return Found{}, err
	}
	restored, err := o.swap(there, &write{id: newID(), expiresAtMs: expiry}, func(there *pb.GetResponse) ([]byte, error) {
		if versions := there.GetVersions(); len(versions) == 1 && versions[0].GetExpiresAtMs() == 0 {
			return versions[0].GetValue(), nil
		}
		return nil, errNothingToRestore
	})
	if err == errNothingToRestore {
		return written, nil
	}
	return restored, err
}

func (o *operation) pauseAfter(round int) {
	select {
	case <-time.After(rand.N(min(roundPause<<(round-1), pauseMax))):
	case <-o.caller.Done():
	}
}

// Returns when the last sibling expires, in Unix milliseconds; 0 if there is none or one never expires.
func latestExpiry(there *pb.GetResponse) (latest uint64) {
	for _, version := range there.GetVersions() {
		if version.GetExpiresAtMs() == 0 {
			return 0
		}
		latest = max(latest, version.GetExpiresAtMs())
	}
	return latest
}
