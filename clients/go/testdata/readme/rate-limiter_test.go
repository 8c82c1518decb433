package main

import (
	"context"
	"fmt"
	"testing"
	"time"

	"dynamo.rs/kv"
)

func TestParallelRequestsAreCountedAndLimited(t *testing.T) {
	const limit = 4
	limits := openBucket(t, "limits", kv.Counters)
	repeat(t, func(user string) {
		inParallel(t, limit, func(int) error {
			if pause, err := retryAfter(ctx, limits, user, limit); pause != 0 || err != nil {
				return fmt.Errorf("a request within the limit got %v, %v", pause, err)
			}
			return nil
		})
		if count, err := limits.Counter(user).Get(ctx); err != nil || count != limit {
			t.Fatalf("got %d, %v; want %d requests", count, err, limit)
		}
		cancelEarly(t, func(ctx context.Context) error {
			_, err := retryAfter(ctx, limits, user+"-canceled", limit)
			return err
		})
		if pause, err := retryAfter(ctx, limits, user+"-canceled", limit); pause != 0 || err != nil {
			t.Fatalf("got %v, %v after three canceled requests", pause, err)
		}
		// Even if replication lags, a coordinator sees its own increments, and its window shrinks.
		for range 1000 {
			pause, err := retryAfter(ctx, limits, user, limit)
			if err != nil {
				t.Fatal(err)
			}
			if pause > 50*time.Minute && pause < time.Hour {
				return
			}
		}
		t.Fatal("no request was rejected for the rest of the window")
	})
}
