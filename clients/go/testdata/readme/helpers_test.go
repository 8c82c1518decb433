package main

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"dynamo.rs/kv"
)

var ctx = context.Background()

func openBucket(t *testing.T, bucket string, conflicts kv.Conflicts) *kv.Client {
	t.Helper()
	c, err := kv.Open(kv.Bucket(bucket), kv.Timeout(2*time.Minute, 3*time.Second))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	if err := c.EnsureBucket(ctx, conflicts, 0); err != nil {
		t.Fatal(err)
	}
	return c
}

func uniqueUser() string { return fmt.Sprint("user-", time.Now().UnixNano()) }

// inParallel runs count requests concurrently, and fails the test if any returns an error.
func inParallel(t *testing.T, count int, request func(i int) error) {
	t.Helper()
	var group sync.WaitGroup
	for i := range count {
		group.Add(1)
		go func() {
			defer group.Done()
			if err := request(i); err != nil {
				t.Error(err)
			}
		}()
	}
	group.Wait()
}
