package kv

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"
)

const (
	lockTTLDefault, lockTTLMin, lockTTLMax = 15 * time.Second, time.Second, 24 * time.Hour
	// The pause after a failed renewal.
	renewalPause = 100 * time.Millisecond
)

// LockOption configures one call of [Client.Lock].
type LockOption func(*lease)

// LockTTL sets how long the lock outlives a crashed holder: from a second to a day, by default 15 s.
func LockTTL(ttl time.Duration) LockOption {
	return func(l *lease) { l.ttl = ttl }
}

// Lock is a held lock. It renews itself until [Lock.Unlock] is called.
type Lock struct {
	// Token is the fencing token, which is greater than that of every earlier holder.
	Token uint64

	ctx    context.Context
	unlock func() error
}

// Lock takes the lock name, and waits up to timeout while it is held or the cluster is unavailable. It fails with
// [ErrConflict] if the lock is still held then. If ctx ends, Lock awaits a write in flight and undoes it.
//
// The lock is the key name of the client's bucket, which must get no other writes. It is not reentrant.
func (c *Client) Lock(ctx context.Context, name string, timeout time.Duration, options ...LockOption) (*Lock, error) {
	l := newLease(c, name)
	for _, option := range options {
		option(l)
	}
	if l.ttl < lockTTLMin || l.ttl > lockTTLMax {
		return nil, l.newError(ErrInvalid, "", fmt.Sprintf("the TTL is %v; it must be between a second and a day", l.ttl))
	}
	var err error
	if ctx.Err() == nil {
		waiting, stopWaiting := context.WithTimeout(ctx, timeout)
		err = l.acquire(waiting)
		stopWaiting()
	}
	isAcquired := err == nil
	switch {
	case ctx.Err() != nil:
		canceled := l.newError(ErrUnavailable, "", "the context ended before the lock was taken")
		canceled.cause, err = ctx.Err(), canceled
	case !isAcquired:
	case l.last.FencingToken == 0:
		err = l.newError(ErrInvalid, olderRelease, nodeTooOld+"it returns no fencing token; run `dynamoctl finish-upgrade`")
	default:
		return hold(ctx, l), nil
	}
	if isAcquired {
		// If this fails, the lease expires.
		_ = l.release(context.WithoutCancel(ctx))
	}
	return nil, err
}

// Context returns the context for the protected work. It ends when the context of [Client.Lock] ends, when the lock
// is released, or when it is lost: renewals have failed for two thirds of the TTL, or the key has another owner.
// After a loss, [context.Cause] returns the error of [Lock.Unlock].
func (l *Lock) Context() context.Context { return l.ctx }

// Unlock releases the lock, even if its context has ended. Further calls return the first result.
//
// If the lock was lost, it fails with [ErrUnavailable] and the reason LOCK_LOST. After any other error, the lock is
// free again at the end of its TTL.
func (l *Lock) Unlock() error { return l.unlock() }

// hold starts renewing a lease that has been acquired.
func hold(parent context.Context, l *lease) *Lock {
	ctx, cancel := context.WithCancelCause(parent)
	detached := context.WithoutCancel(parent)
	renewing, stopRenewing := context.WithCancel(detached)
	lost := l.newError(ErrUnavailable, "LOCK_LOST", "the lock was lost: it could not be renewed in time, or its key was changed")
	lock, isLost := &Lock{Token: l.last.FencingToken, ctx: ctx}, make(chan bool, 1)
	go func() {
		isHeld := keepAlive(renewing, l)
		if !isHeld {
			cancel(lost)
		}
		isLost <- !isHeld
	}()
	lock.unlock = sync.OnceValue(func() error {
		stopRenewing()
		wasLost := <-isLost
		cancel(nil)
		if err := l.release(detached); !wasLost {
			return err
		}
		return lost
	})
	return lock
}

// keepAlive renews the lease until ctx ends or the lock is lost. It reports whether the lock is still held.
func keepAlive(ctx context.Context, l *lease) bool {
	for ctx.Err() == nil {
		validUntil := l.validUntil()
		if !renew(ctx, l, validUntil) || !time.Now().Before(validUntil) {
			return false
		}
	}
	return true
}

// renew waits until a renewal is due, and tries until it succeeds, ctx ends or the deadline passes. It returns false
// if the key no longer has the owner's ID.
func renew(ctx context.Context, l *lease, deadline time.Time) bool {
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	for pause := time.Until(l.writtenAt.Add(l.ttl / 5)); sleep(ctx, pause); pause = renewalPause {
		if err := l.write(ctx); err == nil || errors.Is(err, ErrConflict) {
			return err == nil
		}
	}
	return true
}

func (l *lease) newError(kind error, reason, message string) *Error {
	return &Error{Kind: kind, Operation: "lock", Bucket: l.client.bucket, Key: l.name, Reason: reason, Message: message}
}
