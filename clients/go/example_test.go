package kv_test

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"log"
	"time"

	"dynamo.rs/kv"
)

// README.md shows the functions of this file as they stand here.

func openBuckets(ctx context.Context) (carts, sessions, limits *kv.Client, err error) {
	carts, err = kv.Open(kv.Bucket("carts"))
	if err != nil {
		return nil, nil, nil, err
	}
	sessions, limits = carts.Bucket("sessions"), carts.Bucket("limits")
	return carts, sessions, limits, errors.Join(
		carts.EnsureBucket(ctx, kv.Sets, 0),
		sessions.EnsureBucket(ctx, kv.LastWriteWins, 30*time.Minute),
		limits.EnsureBucket(ctx, kv.Counters, 2*time.Minute))
}

func addToCart(ctx context.Context, carts *kv.Client, user, item string) ([]string, error) {
	cart := carts.Set(user)
	if err := cart.Add(ctx, item); err != nil {
		return nil, err
	}
	return cart.Members(ctx)
}

func logIn(ctx context.Context, sessions *kv.Client, user string) (id string, err error) {
	id = newSessionID()
	_, err = sessions.Create(ctx, id, []byte(user), kv.TTL(30*time.Minute))
	return id, err
}

func whoIs(ctx context.Context, sessions *kv.Client, id string) (user string, err error) {
	if id == "" || len(id) > 100 { // a cookie can hold anything
		return "", nil
	}
	found, err := sessions.GetAndTouch(ctx, id, 30*time.Minute)
	if err != nil || found.Absent() {
		return "", err
	}
	return string(found.Values[0]), nil
}

func logOut(ctx context.Context, sessions *kv.Client, id string) error {
	return sessions.Delete(ctx, id)
}

func allowed(ctx context.Context, limits *kv.Client, user string, perMinute int64) (bool, error) {
	minute := time.Now().Truncate(time.Minute).Unix()
	requests, err := limits.Counter(fmt.Sprint(user, ":", minute)).Add(ctx, 1)
	return requests <= perMinute, err
}

func turn(ctx context.Context, flags *kv.Client, name, state string) error {
	_, err := flags.Put(ctx, name, []byte(state))
	return err
}

func follow(ctx context.Context, flags *kv.Client, apply func(name string, on bool)) error {
	for found, err := range flags.WatchPrefix(ctx, "") {
		if err != nil {
			return err
		}
		apply(found.Key, !found.Absent() && string(found.Values[0]) == "on")
	}
	return nil
}

func newSessionID() string {
	id := make([]byte, 16)
	_, _ = rand.Read(id)
	return hex.EncodeToString(id)
}

func Example_cart() {
	ctx := context.Background()
	carts, _, _, err := openBuckets(ctx)
	if err != nil {
		log.Fatal(err)
	}
	_, err = addToCart(ctx, carts, "alice", "milk")
	fmt.Println(err)
	fmt.Println(addToCart(ctx, carts, "alice", "bread"))
	// Output:
	// <nil>
	// [bread milk] <nil>
}

func Example_session() {
	ctx := context.Background()
	_, sessions, _, err := openBuckets(ctx)
	if err != nil {
		log.Fatal(err)
	}
	id, err := logIn(ctx, sessions, "alice")
	fmt.Println(err)
	fmt.Println(whoIs(ctx, sessions, id))
	fmt.Println(logOut(ctx, sessions, id))
	fmt.Println(whoIs(ctx, sessions, id))
	// Output:
	// <nil>
	// alice <nil>
	// <nil>
	//  <nil>
}

func Example_flags() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	flags, err := kv.Open(kv.Bucket("features"))
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(turn(ctx, flags, "shop", "on"))
	err = follow(ctx, flags, func(name string, on bool) {
		fmt.Println(name, on)
		if !on || turn(ctx, flags, name, "off") != nil {
			cancel()
		}
	})
	fmt.Println(errors.Is(err, context.Canceled))
	// Output:
	// <nil>
	// shop true
	// shop false
	// true
}

func Example_rateLimiter() {
	ctx := context.Background()
	_, _, limits, err := openBuckets(ctx)
	if err != nil {
		log.Fatal(err)
	}
	refused := 0
	for range 10 {
		ok, err := allowed(ctx, limits, "alice", 4)
		if err != nil {
			log.Fatal(err)
		}
		if !ok {
			refused++
		}
	}
	// Six, or fewer if a minute begins meanwhile.
	fmt.Println(refused >= 2 && refused <= 6)
	// Output: true
}
