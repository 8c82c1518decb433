package kv_test

import (
	"context"
	"errors"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"dynamo.rs/kv"
	"dynamo.rs/kv/dynamotest"
)

func inParallel(count int, run func()) {
	var group sync.WaitGroup
	for range count {
		group.Go(run)
	}
	group.Wait()
}

// increment is not idempotent, so a lost or repeated update changes the final count.
func increment(current kv.Found) ([]byte, error) {
	value, err := current.Value()
	if err != nil || value == nil {
		return []byte("1"), err
	}
	count, err := strconv.Atoi(string(value))
	return []byte(strconv.Itoa(count + 1)), err
}

func TestConditionalWritesOnThreeNodes(t *testing.T) {
	ring, ctx := dynamotest.StartRing(t, "--nodes", "3"), context.Background()
	for name, conflicts := range map[string]kv.Conflicts{"siblings": kv.Siblings, "lww": kv.LastWriteWins} {
		t.Run("concurrent atomic updates count exactly in "+name, func(t *testing.T) {
			c := ring.Client(t, generousTimeout)
			check(t, c.EnsureBucket(ctx, conflicts, 0))
			inParallel(6, func() {
				for range 10 {
					if _, err := c.UpdateAtomic(ctx, "n", increment); err != nil {
						t.Error(err)
					}
				}
			})
			expect(t, must[kv.Found](t)(c.GetLinearizable(ctx, "n")), "60")
		})
	}

	t.Run("one concurrent conditional delete succeeds", func(t *testing.T) {
		c, found := ring.Client(t, generousTimeout), must[kv.Found](t)
		for range 10 {
			created := found(c.Create(ctx, "job", []byte("x")))
			var winners atomic.Int32
			inParallel(6, func() {
				deleted, err := c.DeleteIf(ctx, created)
				var conflict *kv.Error
				if err == nil && deleted.Absent() && deleted.FencingToken > created.FencingToken {
					winners.Add(1)
				} else if !errors.As(err, &conflict) || conflict.Kind != kv.ErrConflict || !conflict.Current.Absent() {
					t.Errorf("got %+v, %v; want a higher token or a conflict with an absent key", deleted, err)
				}
			})
			if winners.Load() != 1 {
				t.Fatalf("%d deletes succeeded", winners.Load())
			}
			expect(t, found(c.GetLinearizable(ctx, "job")))
		}
	})
}

func TestReadsAndConflictsHaveTheTokenOfTheLatestWrite(t *testing.T) {
	c, ctx, found := newClient(t), context.Background(), must[kv.Found](t)
	first := found(c.Create(ctx, "a", []byte("1")))
	second := found(c.UpdateAtomic(ctx, "a", increment))
	if first.FencingToken == 0 || second.FencingToken <= first.FencingToken {
		t.Fatalf("the tokens are %d and %d", first.FencingToken, second.FencingToken)
	}
	var conflict *kv.Error
	if _, err := c.DeleteIf(ctx, first); !errors.As(err, &conflict) || conflict.Kind != kv.ErrConflict {
		t.Fatal(err)
	}
	for _, current := range []kv.Found{conflict.Current, found(c.GetLinearizable(ctx, "a"))} {
		expect(t, current, "2")
		if current.FencingToken != second.FencingToken {
			t.Fatalf("got the token %d; want %d", current.FencingToken, second.FencingToken)
		}
	}
	deleted := found(c.DeleteIf(ctx, conflict.Current))
	expect(t, found(c.Replace(ctx, deleted, []byte("3"))), "3")
}

func TestUpdateAtomicWritesNothingAfterAnError(t *testing.T) {
	c, ctx, found := newClient(t), context.Background(), must[kv.Found](t)
	// A conflict that the function returns is its own error, and must not start another round.
	calls := 0
	_, err := c.UpdateAtomic(ctx, "a", func(kv.Found) ([]byte, error) {
		calls++
		return []byte("x"), kv.ErrConflict
	})
	if err != kv.ErrConflict || calls != 1 {
		t.Fatalf("got %v after %d calls", err, calls)
	}
	for _, option := range []kv.WriteOption{kv.Again(new(kv.Error)), kv.Seen(kv.Found{}), kv.TTL(-time.Second)} {
		if _, err := c.UpdateAtomic(ctx, "a", increment, option); !errors.Is(err, kv.ErrInvalid) {
			t.Fatal(err)
		}
	}
	expect(t, found(c.GetLinearizable(ctx, "a")))
}
