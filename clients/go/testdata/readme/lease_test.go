package main

import (
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"dynamo.rs/kv"
)

func TestParallelWorkersHoldTheLeaseOneAtATime(t *testing.T) {
	leases, name, report := openBucket(t, "leases", kv.Siblings), uniqueUser(), new(resource)
	for range 5 {
		var holder atomic.Pointer[kv.Found]
		inParallel(t, 6, func(i int) error {
			lease, err := acquire(ctx, leases, name, fmt.Sprint("worker-", i), time.Hour)
			if errors.Is(err, kv.ErrConflict) {
				return nil
			}
			if err == nil && holder.Swap(&lease) != nil {
				return errors.New("two workers hold the lease")
			}
			return err
		})
		lease := holder.Load()
		if lease == nil || lease.FencingToken <= report.highest {
			t.Fatalf("got the lease %+v; want a token above %d", lease, report.highest)
		}
		renewed, err := renew(ctx, leases, *lease, time.Hour)
		if err != nil || renewed.FencingToken <= lease.FencingToken || !report.write(renewed.FencingToken, "") {
			t.Fatalf("renewing %+v returned %+v, %v", lease, renewed, err)
		}
		if err := release(ctx, leases, renewed); err != nil {
			t.Fatal(err)
		}
	}
}

func TestHolderOfAnExpiredLeaseIsFencedOff(t *testing.T) {
	leases, name, report := openBucket(t, "leases", kv.Siblings), uniqueUser(), new(resource)
	expired, err := acquire(ctx, leases, name, "paused", 200*time.Millisecond)
	if err != nil {
		t.Fatal(err)
	}
	current, err := acquire(ctx, leases, name, "successor", time.Hour)
	for deadline := time.Now().Add(time.Minute); errors.Is(err, kv.ErrConflict) && time.Now().Before(deadline); {
		time.Sleep(20 * time.Millisecond) // The polling interval.
		current, err = acquire(ctx, leases, name, "successor", time.Hour)
	}
	if err != nil {
		t.Fatal(err)
	}
	if !report.write(current.FencingToken, "current") || report.write(expired.FencingToken, "stale") {
		t.Fatalf("the resource holds %q after the tokens %d and %d", report.content, current.FencingToken,
			expired.FencingToken)
	}
	if _, err := renew(ctx, leases, expired, time.Hour); !errors.Is(err, kv.ErrConflict) {
		t.Fatalf("renewing a lost lease returned %v", err)
	}
	if err := release(ctx, leases, expired); !errors.Is(err, kv.ErrConflict) {
		t.Fatalf("releasing a lost lease returned %v", err)
	}
	if err := release(ctx, leases, current); err != nil {
		t.Fatal(err)
	}
}
