package kv_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"dynamo.rs/kv"
)

func TestPutManyReplacesAndDeleteManyDeletes(t *testing.T) {
	ctx, c := context.Background(), newClient(t)
	items := map[string][]byte{"a": []byte("a")}
	for i := range 1050 {
		items[fmt.Sprint("k", i)] = fmt.Append(nil, "k", i)
	}
	keys := slices.Sorted(maps.Keys(items))
	for _, sibling := range []string{"x", "y"} {
		must[kv.Found](t)(c.Add(ctx, "a", []byte(sibling)))
	}
	check(t, c.PutMany(ctx, items, kv.TTL(2*time.Hour)))
	expectTTL(t, c, 2)
	for found, err := range c.GetMany(ctx, keys...) {
		check(t, err)
		expect(t, found, found.Key)
	}
	check(t, c.DeleteMany(ctx, append(slices.Clone(keys[1:]), "absent", "k1")...))
	for found, err := range c.GetMany(ctx, keys...) {
		check(t, err)
		expectEqual(t, found.Absent(), found.Key != "a")
	}
}

func TestPutManyHandlesLargeValues(t *testing.T) {
	ctx, c, large := context.Background(), newClient(t), bytes.Repeat([]byte("x"), 1<<20)
	// These siblings do not fit into a BatchGet response, and the new values do not fit into one BatchPut.
	for range 5 {
		must[kv.Found](t)(c.Add(ctx, "k3", large))
	}
	items := map[string][]byte{}
	for i := range 6 {
		items[fmt.Sprint("k", i)] = bytes.Repeat([]byte{byte(i)}, 1<<20)
	}
	check(t, c.PutMany(ctx, items))
	for found, err := range c.GetMany(ctx, slices.Collect(maps.Keys(items))...) {
		check(t, err)
		if len(found.Values) != 1 || !bytes.Equal(found.Values[0], items[found.Key]) {
			t.Fatalf("%s has %d values, or the wrong value", found.Key, len(found.Values))
		}
	}
}

func TestBatchErrorsNameTheKeyAndOutcome(t *testing.T) {
	ctx, c, longKey := context.Background(), newClient(t), strings.Repeat("z", 4097)
	expectError := func(err error, key string, outcome kv.Outcome) {
		t.Helper()
		expectInvalid(t, err)
		var failed *kv.Error
		errors.As(err, &failed)
		expectEqual(t, failed.Key, key)
		expectEqual(t, failed.Outcome, outcome)
	}
	expectError(c.PutMany(ctx, map[string][]byte{"a": nil, longKey: nil}), longKey, kv.NotApplied)
	expect(t, must[kv.Found](t)(c.Get(ctx, "a")))
	expectError(c.PutMany(ctx, map[string][]byte{"a": []byte("x"), "b": make([]byte, 3<<20)}), "b", kv.Unknown)
	expectError(c.DeleteMany(ctx, "a", ""), "", kv.NotApplied)
	expect(t, must[kv.Found](t)(c.Get(ctx, "a")), "x")
}
