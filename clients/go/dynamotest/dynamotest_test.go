package dynamotest_test

import (
	"context"
	"testing"
	"time"

	"dynamo.rs/kv"
	"dynamo.rs/kv/dynamotest"
)

func TestEachTestGetsItsOwnBucket(t *testing.T) {
	ctx := context.Background()
	for range 2 {
		t.Run("A name with: punctuation (and more characters than a bucket name allows)", func(t *testing.T) {
			c := dynamotest.Start(t, kv.Timeout(time.Minute, 20*time.Second))
			found, err := c.Get(ctx, "a")
			if err != nil || !found.Absent() {
				t.Fatal(found, err)
			}
			if _, err := c.Put(ctx, "a", nil); err != nil {
				t.Fatal(err)
			}
		})
	}
}
