package main

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"sync/atomic"
	"testing"
	"time"

	"dynamo.rs/kv"
)

func TestParallelWorkersHoldTheLockOneAtATime(t *testing.T) {
	locks := openBucket(t, "locks", kv.Siblings)
	repeat(t, func(name string) {
		var holders, highest atomic.Uint64
		inParallel(t, 3, func(i int) error {
			return exclusively(ctx, locks, name, func(work context.Context, token uint64) error {
				defer holders.Store(0)
				if holders.Add(1) != 1 || highest.Swap(token) >= token {
					return fmt.Errorf("the holder with the token %d overlaps another", token)
				}
				if i == 0 {
					rival := exec.Command("dynamoctl", "lock", name, "-b", "locks", "--wait", "0s", "--", "true")
					if output, _ := rival.CombinedOutput(); rival.ProcessState.ExitCode() != 4 {
						return fmt.Errorf("dynamoctl was not excluded: %v: %s", rival.ProcessState, output)
					}
				}
				return work.Err()
			})
		})
		for _, delay := range []time.Duration{0, time.Millisecond, 5 * time.Millisecond} {
			impatient, cancel := context.WithTimeout(ctx, delay)
			err := exclusively(impatient, locks, name, func(work context.Context, _ uint64) error {
				<-work.Done()
				return work.Err()
			})
			cancel()
			if found, readErr := locks.GetLinearizable(ctx, name); !errors.Is(err, context.DeadlineExceeded) || readErr != nil || !found.Absent() {
				t.Errorf("a canceled call returned %v, and left %+v, %v", err, found, readErr)
			}
		}
	})
}
