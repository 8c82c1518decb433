package kv

import (
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"dynamo.rs/kv/internal/pb"
)

// WriteOption configures one write.
type WriteOption func(*write)

type write struct {
	ttl        time.Duration
	initialTTL *time.Duration
	seen       *Found
	id         *writeID
	// Whether Again has supplied the ID.
	isAgain bool
	// Whether the operation implements InitialTTL.
	supportsInitialTTL bool
	// The PutRequest fields of the same names, in Unix milliseconds; 0 means unset.
	expiresAtMs, defaultExpiresAtMs uint64
}

// TTL makes the value expire this long after the write. Zero is the same as no option. A negative TTL fails with
// [ErrInvalid].
func TTL(ttl time.Duration) WriteOption {
	return func(w *write) { w.ttl = ttl }
}

// InitialTTL sets a TTL only if the write creates the value; an existing value keeps its expiry. It applies
// to [Client.Update], to [Client.UpdateAtomic], and to counters, sets, maps, flags and registers. The write
// fails with [ErrInvalid] if the TTL is not positive, if [TTL] is also given, or if the operation is of
// another kind.
func InitialTTL(ttl time.Duration) WriteOption {
	return func(w *write) { w.initialTTL = &ttl }
}

// Seen makes a put or delete supersede only the values in found. Values written concurrently remain as siblings.
func Seen(found Found) WriteOption {
	return func(w *write) { w.seen = &found }
}

// Again retries the write that failed with this error, under the same operation ID. Pass the same key and
// value. The nodes deduplicate the retry for 60 s, or less if they run out of memory for write receipts. A
// later retry of a write that may have been applied fails with the reason OUTCOME_UNKNOWN.
func Again(err error) WriteOption {
	return func(w *write) {
		if failed, ok := errors.AsType[*Error](err); ok {
			w.id, w.isAgain = failed.id, true
		}
	}
}

func newWrite(options ...WriteOption) *write {
	w := new(write)
	for _, option := range options {
		option(w)
	}
	if w.id == nil {
		w.id = newID()
	}
	return w
}

func (w *write) validate() error {
	switch {
	case w.ttl < 0:
		return fmt.Errorf("the TTL is %v; it must not be negative", w.ttl)
	case w.initialTTL == nil:
		return nil
	case !w.supportsInitialTTL:
		return errors.New(
			"InitialTTL applies only to Update, UpdateAtomic, counters, sets, maps, flags and registers; use TTL")
	case *w.initialTTL <= 0:
		return fmt.Errorf("the initial TTL is %v; it must be positive", *w.initialTTL)
	case w.ttl > 0:
		return errors.New("TTL and InitialTTL are mutually exclusive")
	}
	return nil
}

// milliseconds converts a duration for the protocol, where 0 means unset. A positive duration is at least 1.
func milliseconds(duration time.Duration) uint64 {
	if duration <= 0 {
		return 0
	}
	return uint64(max(duration.Milliseconds(), 1))
}

// milliseconds32 is like milliseconds, but saturates.
func milliseconds32(duration time.Duration) uint32 {
	return uint32(min(milliseconds(duration), math.MaxUint32))
}

// doWrite validates a write's options and then runs the operation.
func (c *Client) doWrite(ctx context.Context, name, key string, w *write, run func(*operation) error) error {
	return c.do(ctx, name, key, func(o *operation) error {
		// The ID is recorded before any read, so that Again keeps it even if a retry fails before it writes.
		o.outcome, o.id = NotApplied, w.id
		if err := w.validate(); err != nil {
			return o.newError(ErrInvalid, err.Error())
		}
		return run(o)
	})
}

// recordWrite notes a successful write, so that a later failure of the operation is not reported as NotApplied.
func (o *operation) recordWrite(info *pb.ResponseInfo) {
	o.outcome = o.outcome.worst(Unknown)
	o.observe(info)
}
