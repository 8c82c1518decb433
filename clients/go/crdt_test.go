package kv_test

import (
	"context"
	"errors"
	"reflect"
	"testing"

	"dynamo.rs/kv"
)

func expectEqual[T any](t testing.TB, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Fatalf("got %#v, want %#v", got, want)
	}
}

func expectInvalid(t testing.TB, err error) {
	t.Helper()
	if !errors.Is(err, kv.ErrInvalid) {
		t.Fatalf("got %v, want ErrInvalid", err)
	}
}

func TestCounter(t *testing.T) {
	ctx, number := context.Background(), must[int64](t)
	visits := newBucket(t, kv.Counters, 0).Counter("home")
	expectEqual(t, number(visits.Get(ctx)), 0)
	number(visits.Add(ctx, 5))
	expectEqual(t, number(visits.Add(ctx, -2)), 3)
	expectEqual(t, number(visits.Get(ctx)), 3)
}

func TestSet(t *testing.T) {
	ctx, cart := context.Background(), newBucket(t, kv.Sets, 0).Set("alice")
	check(t, cart.Remove(ctx, "none"))
	check(t, cart.Add(ctx, "milk", "eggs"))
	check(t, cart.Add(ctx, "bread"))
	check(t, cart.Remove(ctx, "milk"))
	expectEqual(t, must[[]string](t)(cart.Members(ctx)), []string{"bread", "eggs"})
}

func TestFlag(t *testing.T) {
	ctx, c := context.Background(), newBucket(t, kv.Flags, 0)
	flag := c.Flag("beta")
	check(t, flag.Disable(ctx))
	expectEqual(t, must[kv.Found](t)(c.Get(ctx, "beta")).Absent(), true)
	expectEqual(t, must[bool](t)(flag.Get(ctx)), false)
	check(t, flag.Enable(ctx))
	expectEqual(t, must[bool](t)(flag.Get(ctx)), true)
	check(t, flag.Disable(ctx))
	expectEqual(t, must[bool](t)(flag.Get(ctx)), false)
}

func TestRegisterDistinguishesEmptyFromAbsent(t *testing.T) {
	ctx, register := context.Background(), newBucket(t, kv.Registers, 0).Register("motd")
	expectEqual(t, must[[]byte](t)(register.Get(ctx)), nil)
	check(t, register.Set(ctx, []byte("hello")))
	expectEqual(t, must[[]byte](t)(register.Get(ctx)), []byte("hello"))
	check(t, register.Set(ctx, nil))
	expectEqual(t, must[[]byte](t)(register.Get(ctx)), []byte{})
}

func TestMap(t *testing.T) {
	ctx, c := context.Background(), newBucket(t, kv.Maps, 0)
	profile, fields := c.Map("alice"), must[kv.MapValue](t)
	want := kv.MapValue{
		Counters: map[string]int64{}, Sets: map[string][]string{}, Flags: map[string]bool{},
		Registers: map[string][]byte{},
	}
	check(t, profile.Remove(ctx, "none"))
	check(t, profile.Update(ctx, []kv.MapChange{kv.AddToField("tags")}))
	expectInvalid(t, profile.Update(ctx, []kv.MapChange{kv.IncrementField("logins", 1), {}}))
	expectEqual(t, must[kv.Found](t)(c.Get(ctx, "alice")).Absent(), true)
	expectEqual(t, fields(profile.Get(ctx)), want)

	// The key is absent, so the removals are dropped and the other changes apply.
	check(t, profile.Update(ctx, []kv.MapChange{
		kv.RemoveField("old"), kv.SetFlagField("banned", false), kv.RemoveFromField("tags", "c"),
		kv.IncrementField("logins", 2), kv.AddToField("tags", "b", "a"), kv.SetFlagField("admin", true),
	}))
	check(t, profile.Increment(ctx, "logins", 1))
	check(t, profile.Set(ctx, "name", []byte("Alice")))
	want.Counters["logins"], want.Sets["tags"] = 3, []string{"a", "b"}
	want.Flags["admin"], want.Registers["name"] = true, []byte("Alice")
	expectEqual(t, fields(profile.Get(ctx)), want)

	check(t, profile.Update(ctx, []kv.MapChange{kv.RemoveFromField("tags", "a"), kv.SetFlagField("admin", false)}))
	check(t, profile.Remove(ctx, "logins"))
	got := fields(profile.Get(ctx))
	expectEqual(t, got.Counters, map[string]int64{})
	expectEqual(t, got.Sets["tags"], []string{"b"})
	expectEqual(t, got.Flags["admin"], false)
}

func TestAgainKeepsTheOperationIDIfARetryFailsInItsRead(t *testing.T) {
	ctx, basket := context.Background(), newBucket(t, kv.Maps, 0).Map("alice")
	changes := []kv.MapChange{kv.IncrementField("milk", 1), kv.RemoveField("tea")}
	canceled, cancel := context.WithCancel(ctx)
	cancel()
	first := basket.Update(canceled, changes)
	// This stands for a first attempt that was applied although it failed.
	check(t, basket.Update(ctx, changes, kv.Again(first)))
	second := basket.Update(canceled, changes, kv.Again(first))
	check(t, basket.Update(ctx, changes, kv.Again(second)))
	expectEqual(t, must[kv.MapValue](t)(basket.Get(ctx)).Counters["milk"], 1)
}

func TestReadingAnotherKindIsInvalid(t *testing.T) {
	ctx, c := context.Background(), newBucket(t, kv.Counters, 0)
	must[int64](t)(c.Counter("a").Add(ctx, 1))
	_, err := c.Flag("a").Get(ctx)
	expectInvalid(t, err)
	_, err = c.Register("a").Get(ctx)
	expectInvalid(t, err)
	_, err = c.Map("a").Get(ctx)
	expectInvalid(t, err)
	_, _, err = kv.GetJSON[int](ctx, c, "a")
	expectInvalid(t, err)
	_, err = c.Touch(ctx, must[kv.Found](t)(c.Get(ctx, "a")), 0)
	expectInvalid(t, err)
	expectInvalid(t, c.PutMany(ctx, map[string][]byte{"a": nil}))
}

// crdtWrite is a write that creates the key "a" in a bucket of one data type.
type crdtWrite struct {
	conflicts kv.Conflicts
	write     func(context.Context, *kv.Client, ...kv.WriteOption) error
	data      any
}

var crdtWrites = map[string]crdtWrite{
	"counter": {kv.Counters, func(ctx context.Context, c *kv.Client, options ...kv.WriteOption) error {
		_, err := c.Counter("a").Add(ctx, 2, options...)
		return err
	}, int64(2)},
	"set": {kv.Sets, func(ctx context.Context, c *kv.Client, options ...kv.WriteOption) error {
		return c.Set("a").AddWith(ctx, []string{"x"}, options...)
	}, []string{"x"}},
	"flag": {kv.Flags, func(ctx context.Context, c *kv.Client, options ...kv.WriteOption) error {
		return c.Flag("a").Enable(ctx, options...)
	}, true},
	"register": {kv.Registers, func(ctx context.Context, c *kv.Client, options ...kv.WriteOption) error {
		return c.Register("a").Set(ctx, []byte("x"), options...)
	}, []byte("x")},
	"map": {kv.Maps, func(ctx context.Context, c *kv.Client, options ...kv.WriteOption) error {
		return c.Map("a").Increment(ctx, "f", 2, options...)
	}, kv.MapValue{
		Counters: map[string]int64{"f": 2}, Sets: map[string][]string{}, Flags: map[string]bool{},
		Registers: map[string][]byte{},
	}},
}

func TestGetsAndWatchesExposeEveryDataType(t *testing.T) {
	for name, test := range crdtWrites {
		t.Run(name, func(t *testing.T) {
			ctx, c := boundedContext(t), newBucket(t, test.conflicts, 0)
			for found, err := range c.Watch(ctx, "a", kv.OnReady(func() { check(t, test.write(ctx, c)) })) {
				check(t, err)
				if !found.Absent() {
					expectEqual(t, found.Data, test.data)
					break
				}
			}
			for found, err := range c.GetMany(ctx, "a") {
				check(t, err)
				expectEqual(t, found.Data, test.data)
			}
			found := must[kv.Found](t)(c.Get(ctx, "a"))
			expectEqual(t, found.Data, test.data)
			_, isCounter := found.Counter()
			_, isSet := found.Set()
			_, isFlag := found.Flag()
			_, isRegister := found.Register()
			_, isMap := found.Map()
			for kind, ok := range map[string]bool{
				"counter": isCounter, "set": isSet, "flag": isFlag, "register": isRegister, "map": isMap,
			} {
				expectEqual(t, ok, kind == name)
			}
		})
	}
}
