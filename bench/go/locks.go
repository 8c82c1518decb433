// The lock operations of both Go load programs. bench/peers has a symbolic link to this file.

package main

import (
	"errors"
	"time"
)

const lockTimeout = time.Minute

// locker takes a lock, and returns the function that releases it.
type locker func(name string) (unlock func() error, err error)

// The number of waiters in each handover operation.
var handoverWaiters = map[string]int{"handover": 1, "handover_100": 100}

func lockOnce(lock locker, name string) error {
	unlock, err := lock(name)
	if err != nil {
		return err
	}
	return unlock()
}

// handOver holds a lock until the waiters have settled, and lets each of them take and release it. It returns the time
// from the start of the first release until the next holder has the lock.
func handOver(lock locker, name string, waiters int) (time.Duration, error) {
	unlock, err := lock(name)
	if err != nil {
		return 0, err
	}
	acquiredAt, results := make(chan time.Time, waiters), make(chan error, waiters)
	for range waiters {
		go func() {
			unlock, err := lock(name)
			acquiredAt <- time.Now()
			if err == nil {
				err = unlock()
			}
			results <- err
		}()
	}
	// A new etcd watch can take 100 ms to catch up, which would otherwise count as part of the handover.
	time.Sleep(time.Duration(250+5*waiters) * time.Millisecond)
	releasedAt := time.Now()
	err = unlock()
	for range waiters {
		err = errors.Join(err, <-results)
	}
	return (<-acquiredAt).Sub(releasedAt), err
}
