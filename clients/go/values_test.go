package kv_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"dynamo.rs/kv"
	"dynamo.rs/kv/dynamotest"
)

func TestMain(m *testing.M) { dynamotest.Main(m) }

// generousTimeout keeps tests independent of the machine's load.
var generousTimeout = kv.Timeout(time.Minute, 20*time.Second)

func newClient(t testing.TB, options ...kv.Option) *kv.Client {
	t.Helper()
	return dynamotest.Start(t, append([]kv.Option{generousTimeout}, options...)...)
}

func newBucket(t testing.TB, conflicts kv.Conflicts, ttl time.Duration) *kv.Client {
	t.Helper()
	c := newClient(t)
	check(t, c.EnsureBucket(context.Background(), conflicts, ttl))
	return c
}

// must returns a function that unwraps the result of a call, and fails the test on an error.
func must[T any](t testing.TB) func(T, error) T {
	return func(value T, err error) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return value
	}
}

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// eventually polls until the condition holds, and fails the test after a minute.
func eventually(t testing.TB, description string, condition func() bool) {
	t.Helper()
	for deadline := time.Now().Add(time.Minute); !condition(); time.Sleep(5 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("timed out waiting until", description)
		}
	}
}

// contextFor returns a context that ends after the timeout, or with the test.
func contextFor(t testing.TB, timeout time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	t.Cleanup(cancel)
	return ctx
}

func texts(found kv.Found) []string {
	var all []string
	for _, value := range found.Values {
		all = append(all, string(value))
	}
	slices.Sort(all)
	return all
}

func expect(t testing.TB, found kv.Found, values ...string) {
	t.Helper()
	if got := texts(found); !slices.Equal(got, values) {
		t.Fatalf("%q holds %q, not %q", found.Key, got, values)
	}
}

func TestPutReplacesValues(t *testing.T) {
	c, ctx, found := newClient(t), context.Background(), must[kv.Found](t)
	if absent := found(c.Get(ctx, "a")); !absent.Absent() {
		t.Fatal(absent)
	}
	found(c.Put(ctx, "a", []byte("1")))
	seen := found(c.Put(ctx, "a", []byte("2")))
	expect(t, found(c.Get(ctx, "a")), "2")

	found(c.Add(ctx, "a", []byte("3")))
	several := found(c.Get(ctx, "a"))
	expect(t, several, "2", "3")
	if _, err := several.Value(); !errors.Is(err, kv.ErrSeveral) {
		t.Fatal(err)
	}
	// Only the values that were read are superseded.
	found(c.Put(ctx, "a", []byte("4"), kv.Seen(seen)))
	expect(t, found(c.Get(ctx, "a")), "3", "4")
	check(t, c.Delete(ctx, "a", kv.Seen(several)))
	expect(t, found(c.Get(ctx, "a")), "4")
	check(t, c.Delete(ctx, "a"))
	expect(t, found(c.Get(ctx, "a")))

	// An empty value is present.
	found(c.Put(ctx, "empty", nil))
	if empty := found(c.Get(ctx, "empty")); empty.Absent() {
		t.Fatal("an empty value is absent")
	}
	// Keys and values are arbitrary bytes.
	found(c.Put(ctx, "\x00\xff", []byte("\xfe\x00")))
	expect(t, found(c.Get(ctx, "\x00\xff")), "\xfe\x00")
}

func TestUpdateMergesConcurrentWrites(t *testing.T) {
	c, ctx := newClient(t), context.Background()
	var all sync.WaitGroup
	for i := range 10 {
		all.Go(func() {
			_, err := kv.UpdateJSON(ctx, c, "cart", func(carts [][]int) ([]int, error) {
				merged := append(slices.Concat(carts...), i)
				slices.Sort(merged)
				return slices.Compact(merged), nil
			})
			if err != nil {
				t.Error(err)
			}
		})
	}
	all.Wait()
	// The last writer may have left siblings.
	merged, err := kv.UpdateJSON(ctx, c, "cart", func(carts [][]int) ([]int, error) {
		merged := slices.Concat(carts...)
		slices.Sort(merged)
		return slices.Compact(merged), nil
	})
	if err != nil || len(merged) != 10 {
		t.Fatal(merged, err)
	}
	read, found, err := kv.GetJSON[[]int](ctx, c, "cart")
	if err != nil || !slices.Equal(read, merged) || found.Absent() {
		t.Fatal(read, err)
	}
	if _, err := kv.PutJSON(ctx, c, "cart", map[string]int{"a": 1}); err != nil {
		t.Fatal(err)
	}
	if _, _, err := kv.GetJSON[[]int](ctx, c, "cart"); err == nil || !strings.Contains(err.Error(), `"cart"`) {
		t.Fatal(err)
	}
	errMerge := errors.New("mine")
	if _, err := c.Update(ctx, "cart", func([][]byte) ([]byte, error) { return nil, errMerge }); !errors.Is(err, errMerge) {
		t.Fatal(err)
	}
}

func TestOneConcurrentCreateSucceeds(t *testing.T) {
	c, ctx := newClient(t), context.Background()
	var winners, losers atomic.Int32
	var all sync.WaitGroup
	for i := range 100 {
		all.Go(func() {
			_, err := c.Create(ctx, "name", fmt.Append(nil, i))
			var conflict *kv.Error
			switch {
			case err == nil:
				winners.Add(1)
			case errors.Is(err, kv.ErrConflict) && errors.As(err, &conflict) && len(conflict.There.Values) == 1:
				losers.Add(1)
			default:
				t.Error(err)
			}
		})
	}
	all.Wait()
	if winners.Load() != 1 || losers.Load() != 99 {
		t.Fatal(winners.Load(), losers.Load())
	}
	seen := must[kv.Found](t)(c.Get(ctx, "name"))
	must[kv.Found](t)(c.Replace(ctx, seen, []byte("x")))
	if _, err := c.Replace(ctx, seen, []byte("y")); !errors.Is(err, kv.ErrConflict) {
		t.Fatal(err)
	}
}

func TestDeleteWinsAgainstConcurrentTouch(t *testing.T) {
	c, ctx := newClient(t), context.Background()
	check(t, c.EnsureBucket(ctx, kv.LastWriteWins, time.Hour))
	var touched atomic.Int32
	for i := range 150 {
		id := fmt.Sprint(i)
		found := must[kv.Found](t)(c.Create(ctx, id, []byte("alice")))
		var both sync.WaitGroup
		both.Add(2)
		go func() {
			defer both.Done()
			if _, err := c.Touch(ctx, found, time.Minute); err == nil {
				touched.Add(1)
			} else if !errors.Is(err, kv.ErrConflict) {
				t.Error(err)
			}
		}()
		go func() {
			defer both.Done()
			if err := c.Delete(ctx, id); err != nil {
				t.Error(err)
			}
		}()
		both.Wait()
		if left := must[kv.Found](t)(c.Get(ctx, id)); !left.Absent() {
			t.Fatalf("session %d was revived: %+v", i, left)
		}
	}
	t.Logf("%d of 150 were touched before they were deleted", touched.Load())
}

func TestConcurrentUpdatesInAnLWWBucketLoseNothing(t *testing.T) {
	c, ctx, found := newClient(t), context.Background(), must[kv.Found](t)
	check(t, c.EnsureBucket(ctx, kv.LastWriteWins, 0))
	found(c.Put(ctx, "cart", []byte("a"), kv.TTL(time.Hour)))
	before := found(c.Get(ctx, "cart"))
	var all sync.WaitGroup
	for _, item := range []byte("bcdefghi") {
		all.Go(func() {
			_, err := c.Update(ctx, "cart", func(values [][]byte) ([]byte, error) {
				items := append(slices.Concat(values...), item)
				slices.Sort(items)
				return slices.Compact(items), nil
			})
			if err != nil {
				t.Error(err)
			}
		})
	}
	all.Wait()
	after := found(c.Get(ctx, "cart"))
	expect(t, after, "abcdefghi")
	if !after.Expires.Equal(before.Expires) {
		t.Fatalf("expires at %v, want %v", after.Expires, before.Expires)
	}
}

func TestValuesExpire(t *testing.T) {
	c, ctx, found := newClient(t), context.Background(), must[kv.Found](t)
	found(c.Put(ctx, "a", []byte("x"), kv.TTL(time.Hour)))
	seen := found(c.Get(ctx, "a"))
	if left := time.Until(seen.Expires); left < 59*time.Minute || left > time.Hour {
		t.Fatal(left)
	}
	found(c.Touch(ctx, seen, 50*time.Millisecond))
	eventually(t, "the value expires", func() bool { return found(c.Get(ctx, "a")).Absent() })
	if _, err := c.Touch(ctx, found(c.Get(ctx, "a")), time.Hour); !errors.Is(err, kv.ErrConflict) {
		t.Fatal(err)
	}
}

func TestManyKeys(t *testing.T) {
	c, ctx := newClient(t), context.Background()
	var names []string
	var all sync.WaitGroup
	for i := range 1100 {
		name := fmt.Sprintf("k%d", i)
		names = append(names, name)
		all.Go(func() {
			if _, err := c.Add(ctx, name, []byte(name)); err != nil {
				t.Error(err)
			}
		})
		if i%100 == 99 {
			all.Wait()
		}
	}
	must[kv.Found](t)(c.Put(ctx, "other", nil))
	var listed []string
	for key, err := range c.Keys(ctx, "k") {
		check(t, err)
		listed = append(listed, key)
	}
	slices.Sort(listed)
	sorted := slices.Sorted(slices.Values(names))
	if !slices.Equal(listed, sorted) {
		t.Fatalf("%d keys are listed, not %d", len(listed), len(sorted))
	}
	requested := append(names[:250:250], "none")
	at := 0
	for found, err := range c.GetMany(ctx, requested...) {
		check(t, err)
		if found.Key != requested[at] || found.Absent() != (found.Key == "none") {
			t.Fatalf("%d: %+v", at, found)
		}
		at++
	}
	if at != len(requested) {
		t.Fatal(at)
	}
	// These values do not fit into one response.
	large := bytes.Repeat([]byte("x"), 1<<20)
	for i := range 6 {
		must[kv.Found](t)(c.Add(ctx, fmt.Sprintf("large%d", i), large))
	}
	at = 0
	for found, err := range c.GetMany(ctx, "large0", "large1", "large2", "large3", "large4", "large5") {
		check(t, err)
		if len(found.Values) != 1 || !bytes.Equal(found.Values[0], large) {
			t.Fatal(found.Key)
		}
		at++
	}
	if at != 6 {
		t.Fatal(at)
	}
	for _, err := range c.GetMany(ctx, "k1", "", "k2") {
		if err != nil && !errors.Is(err, kv.ErrInvalid) {
			t.Fatal(err)
		}
	}
}

func TestErrorsDescribeTheFailure(t *testing.T) {
	c, ctx := newClient(t), context.Background()
	_, err := c.Put(ctx, "", []byte("x"))
	var failed *kv.Error
	if !errors.As(err, &failed) || !errors.Is(err, kv.ErrInvalid) || failed.Operation != "put" || failed.Outcome != kv.NotApplied {
		t.Fatal(err)
	}
	if _, err = c.Add(ctx, "large", make([]byte, 3<<20)); !errors.Is(err, kv.ErrInvalid) || !strings.Contains(err.Error(), `"large"`) {
		t.Fatal(err)
	}
	if _, err = c.Bucket("caf\xe9").Get(ctx, "a"); !errors.Is(err, kv.ErrInvalid) {
		t.Fatal(err)
	}
	for _, w := range []kv.Replicas{-1, 100, kv.NoReplicas} {
		if _, err = c.WithQuorum(kv.Quorum{W: w}).Add(ctx, "a", nil); !errors.Is(err, kv.ErrInvalid) {
			t.Fatal(w, err)
		}
	}
	ended, cancel := context.WithCancel(ctx)
	cancel()
	if _, err = c.Get(ended, "a"); !errors.Is(err, context.Canceled) {
		t.Fatal(err)
	}
	shortCtx, cancel := context.WithTimeout(ctx, time.Nanosecond)
	defer cancel()
	if _, err = c.Get(shortCtx, "a"); !errors.Is(err, context.DeadlineExceeded) || !errors.Is(err, kv.ErrUnavailable) {
		t.Fatal(err)
	}
	check(t, c.Close())
	if _, err = c.Get(ctx, "a"); !errors.Is(err, kv.ErrInvalid) || !strings.Contains(err.Error(), "closed") {
		t.Fatal(err)
	}
}

func TestEveryOperationIsTraced(t *testing.T) {
	var spans []string
	c := newClient(t, kv.Trace(func(_ context.Context, operation, bucket string) (string, func(error)) {
		if !strings.HasPrefix(bucket, "testeveryoperation") {
			t.Error(bucket)
		}
		return "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01", func(err error) {
			spans = append(spans, fmt.Sprint(operation, " ", err == nil))
		}
	}))
	must[kv.Found](t)(c.Put(context.Background(), "a", nil))
	if _, err := c.Get(context.Background(), ""); err == nil {
		t.Fatal("an empty key was accepted")
	}
	if !slices.Equal(spans, []string{"put true", "get false"}) {
		t.Fatal(spans)
	}
}

func TestTracedErrorsHaveNoKeyAndAMissIsNoError(t *testing.T) {
	var traced []error
	ctx, c := context.Background(), newClient(t, kv.Trace(func(context.Context, string, string) (string, func(error)) {
		return "", func(err error) { traced = append(traced, err) }
	}))
	written := must[kv.Found](t)(c.Create(ctx, "secret", nil))
	_, _ = c.Create(ctx, "secret", nil)
	_, _ = c.Update(ctx, "secret", func([][]byte) ([]byte, error) { return nil, errors.New("secret") })
	check(t, c.Delete(ctx, "secret"))
	if _, err := c.Touch(ctx, written, time.Hour); !errors.Is(err, kv.ErrConflict) {
		t.Fatal(err)
	}
	if fmt.Sprint(traced) != "[<nil> CONFLICT *errors.errorString <nil> <nil>]" || !errors.Is(traced[1], kv.ErrConflict) {
		t.Fatal(traced)
	}
}

func TestPingReportsWhetherTheClientCanRead(t *testing.T) {
	ctx, c := context.Background(), newClient(t)
	check(t, c.Ping(ctx))
	expectInvalid(t, c.WithQuorum(kv.Quorum{R: 100}).Ping(ctx))
}
