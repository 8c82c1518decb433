package main

import (
	"fmt"
	"maps"
	"testing"

	"dynamo.rs/kv"
)

func TestParallelAdditionsLoseNoItem(t *testing.T) {
	baskets, user := openBucket(t, "baskets", kv.Maps), uniqueUser()
	inParallel(t, 30, func(i int) error { return addToCart(ctx, baskets, user, fmt.Sprint("item", i%3), 2) })
	cart, err := baskets.Map(user).Get(ctx)
	if want := map[string]int64{"item0": 20, "item1": 20, "item2": 20}; err != nil || !maps.Equal(cart.Counters, want) {
		t.Fatalf("got %v, %v; want %v", cart.Counters, err, want)
	}
}
