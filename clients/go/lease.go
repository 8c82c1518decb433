package kv

import (
	"bytes"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"
)

// The upper bound of the pause after a lost race is the write's duration times a factor, which doubles each time.
const (
	raceFactorMin, raceFactorMax = 4, 32
	racePauseMin, racePauseMax   = 8 * time.Millisecond, 2 * time.Second
)

// lease is one owner's conditional writes to a lock's key. clients/conformance/locks.md specifies the protocol.
type lease struct {
	client *Client
	name   string
	owner  []byte
	ttl    time.Duration
	// The key's last known state.
	last Found
	// The start of the last successful write. The node has started the TTL no earlier.
	writtenAt time.Time
}

func newLease(c *Client, name string) *lease {
	return &lease{client: c, name: name, owner: hex.AppendEncode(nil, newID().bytes), ttl: lockTTLDefault}
}

func (l *lease) isOwner() bool {
	return len(l.last.Values) == 1 && bytes.Equal(l.last.Values[0], l.owner)
}

// validUntil returns when the lock counts as lost, unless it is renewed.
func (l *lease) validUntil() time.Time { return l.writtenAt.Add(l.ttl * 2 / 3) }

// acquire tries to take the lock until waiting ends. A write in flight is never canceled, because it could take the
// lock after the cleanup.
func (l *lease) acquire(waiting context.Context) error {
	ctx := context.WithoutCancel(waiting)
	turns, isUncertain, start := waiter{lease: l, raceFactor: raceFactorMin}, false, time.Now()
	for {
		rival, triedAt := l.last.Values, time.Now()
		var failed *Error
		if err := l.write(ctx); !errors.As(err, &failed) {
			return err
		}
		isConflict := failed.Kind == ErrConflict
		isUncertain = isUncertain || !isConflict && failed.Outcome != NotApplied
		hasNewRival := len(rival) > 0 && !slices.EqualFunc(rival, l.last.Values, bytes.Equal)
		if (isConflict || failed.Kind == ErrUnavailable) && turns.wait(waiting, time.Since(triedAt), hasNewRival) {
			continue
		}
		if isConflict {
			failed.Message = fmt.Sprintf("the lock is held by another owner; waited %.1f s", time.Since(start).Seconds())
		}
		if isUncertain {
			if current, err := l.client.GetLinearizable(ctx, l.name); err == nil {
				l.last = current
			}
		}
		// If this fails, the lease expires.
		_ = l.release(ctx)
		return failed
	}
}

// write creates or renews the lease. ErrConflict means that the key is absent or has another owner.
func (l *lease) write(ctx context.Context) error {
	for {
		var condition []byte
		if l.isOwner() {
			condition = l.last.Context
		}
		start := time.Now()
		written, err := l.client.putIf(ctx, "lock", l.name, l.owner, condition, newWrite(TTL(l.ttl)))
		if err == nil {
			l.last, l.writtenAt = written, start
			return nil
		}
		if !l.adoptConflict(err) || !l.isOwner() {
			return err
		}
	}
}

// release deletes the key if it has this owner's ID.
func (l *lease) release(ctx context.Context) error {
	for l.isOwner() {
		if _, err := l.client.DeleteIf(ctx, l.last); !l.adoptConflict(err) {
			return err
		}
	}
	return nil
}

// adoptConflict reports whether err is a conflict, and if so records the key's state. That state has this owner's ID
// after a write whose response was lost.
func (l *lease) adoptConflict(err error) bool {
	failed, ok := errors.AsType[*Error](err)
	if !ok || failed.Kind != ErrConflict {
		return false
	}
	l.last = failed.Current
	return true
}

// waiter is the state of a caller that waits for a lock.
type waiter struct {
	lease *lease
	// The latest state that the watch has reported, if it has not been received yet. Nil before the first wait.
	changes    chan bool
	isFree     bool
	raceFactor int
}

// wait blocks until the next write is due, after a write that has failed within the given duration. It returns false
// once ctx has ended, which also ends the watch.
func (w *waiter) wait(ctx context.Context, duration time.Duration, hasNewRival bool) bool {
	if ctx.Err() != nil {
		return false
	}
	select {
	case w.isFree = <-w.changes:
	default:
	}
	if w.changes == nil {
		w.changes = make(chan bool, 1)
		go w.watch(ctx)
	}
	if w.isFree || hasNewRival {
		bound := min(max(time.Duration(w.raceFactor)*duration, racePauseMin), racePauseMax)
		w.raceFactor = min(2*w.raceFactor, raceFactorMax)
		return sleep(ctx, rand.N(bound))
	}
	for poll := time.After(w.lease.ttl / 10); !w.isFree; {
		select {
		case w.isFree = <-w.changes:
		case <-poll:
			return true
		case <-ctx.Done():
			return false
		}
	}
	return ctx.Err() == nil
}

func (w *waiter) watch(waiting context.Context) {
	// A watch has no deadline.
	ctx, cancel := context.WithCancel(context.WithoutCancel(waiting))
	context.AfterFunc(waiting, cancel)
	for found, err := range w.lease.client.Watch(ctx, w.lease.name) {
		select {
		case <-w.changes:
		default:
		}
		w.changes <- err == nil && found.Absent()
	}
}

// sleep pauses, and reports whether ctx is still active afterwards.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-time.After(duration):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}
