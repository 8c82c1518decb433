package kv

import (
	"testing"
	"time"
)

func TestConflictBackoffShrinksAndSkipsEverySecondPause(t *testing.T) {
	backoff, now := conflictBackoff{}, time.Now()
	for conflicts := 1; conflicts <= 1000; conflicts++ {
		var bound time.Duration
		if conflicts%2 == 0 {
			bound = max(400*time.Millisecond/time.Duration(conflicts), 10*time.Millisecond)
		}
		if pause, canRetry := backoff.onConflict(now); !canRetry || pause > bound {
			t.Fatalf("conflict %d: got %v, %v; want a pause of at most %v", conflicts, pause, canRetry, bound)
		}
	}
}

func TestConflictBackoffEndsAfter30SecondsOrALongerTimeout(t *testing.T) {
	limits := map[time.Duration]time.Duration{2 * time.Second: 30 * time.Second, time.Minute: time.Minute}
	for timeout, limit := range limits {
		backoff, start := conflictBackoff{clientTimeout: timeout}, time.Now()
		for _, elapsed := range []time.Duration{0, limit - time.Millisecond, limit} {
			if _, canRetry := backoff.onConflict(start.Add(elapsed)); canRetry != (elapsed < limit) {
				t.Fatalf("timeout %v: canRetry is %v after %v", timeout, canRetry, elapsed)
			}
		}
	}
}
