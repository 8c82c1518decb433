package main

import (
	"fmt"
	"testing"
	"time"

	"dynamo.rs/kv"
)

func TestParallelRequestsAreCountedAndLimited(t *testing.T) {
	const limit, nodes = 10, 3
	limits, user := openBucket(t, "limits", kv.Counters), uniqueUser()
	inParallel(t, limit, func(int) error {
		if ok, err := allow(ctx, limits, user, limit, time.Hour); !ok || err != nil {
			return fmt.Errorf("a request within the limit got %v, %v", ok, err)
		}
		return nil
	})
	found, err := limits.Get(ctx, user)
	if count, _ := found.Counter(); err != nil || count != limit || time.Until(found.Expires).Round(time.Hour) != time.Hour {
		t.Fatalf("got %+v, %v; want %d requests in a window of one hour", found, err, limit)
	}
	// Even if replication lags, a coordinator sees its own increments.
	for range nodes*limit + 1 {
		ok, err := allow(ctx, limits, user, limit, time.Hour)
		if err != nil {
			t.Fatal(err)
		}
		if !ok {
			return
		}
	}
	t.Fatal("no request was rejected")
}
