package main

import (
	"context"
	"fmt"
	"maps"
	"testing"

	"dynamo.rs/kv"
)

func TestParallelChangesGiveTheRightQuantity(t *testing.T) {
	baskets := openBucket(t, "baskets", kv.Maps)
	repeat(t, func(user string) {
		inParallel(t, 6, func(i int) error { return addToCart(ctx, baskets, user, fmt.Sprint("item", i%2), 2) })
		inParallel(t, 2, func(int) error { return setQuantity(ctx, baskets, user, "item0", 3) })
		inParallel(t, 1, func(int) error { return addToCart(ctx, baskets, user, "item0", 1) })
		cart, err := quantities(ctx, baskets, user)
		if want := map[string]int64{"item0": 4, "item1": 6}; err != nil || !maps.Equal(cart, want) {
			t.Fatalf("got %v, %v; want %v", cart, err, want)
		}
		cancelEarly(t, func(ctx context.Context) error { return addToCart(ctx, baskets, user, "item1", 1) })
		if cart, err := quantities(ctx, baskets, user); err != nil || cart["item1"] < 6 || cart["item1"] > 9 {
			t.Fatalf("got %v, %v after three canceled additions", cart, err)
		}
	})
}
