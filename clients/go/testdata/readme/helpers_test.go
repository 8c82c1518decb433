package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"dynamo.rs/kv"
)

var ctx = context.Background()

func openBucket(t *testing.T, bucket string, conflicts kv.Conflicts) *kv.Client {
	t.Helper()
	c, err := kv.Open(kv.Bucket(bucket))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	if err := c.EnsureBucket(ctx, conflicts, 0); err != nil {
		t.Fatal(err)
	}
	return c
}

// repeat runs rounds with a new key each, until standard input ends. It prints a line after each round.
func repeat(t *testing.T, round func(key string)) {
	var isDone atomic.Bool
	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin)
		isDone.Store(true)
	}()
	for isLast := false; !isLast && !t.Failed(); isLast = isDone.Load() {
		round(fmt.Sprint("key-", time.Now().UnixNano()))
		fmt.Println("round")
		time.Sleep(20 * time.Millisecond) // Limits the load.
	}
}

// cancelEarly makes a request three times, with contexts that end before or during it.
func cancelEarly(t *testing.T, request func(ctx context.Context) error) {
	t.Helper()
	for _, delay := range []time.Duration{0, time.Millisecond, 5 * time.Millisecond} {
		impatient, cancel := context.WithCancel(ctx)
		time.AfterFunc(delay, cancel)
		if err := request(impatient); err != nil && !errors.Is(err, context.Canceled) {
			t.Errorf("a canceled request returned %v", err)
		}
	}
}

// inParallel runs count requests concurrently, and fails the test if any returns an error.
func inParallel(t *testing.T, count int, request func(i int) error) {
	t.Helper()
	var group sync.WaitGroup
	for i := range count {
		group.Go(func() {
			if err := request(i); err != nil {
				t.Error(err)
			}
		})
	}
	group.Wait()
}
