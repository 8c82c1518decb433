// What example_test.go does, with go-redis 9. README.md counts the lines of both.
package goredis

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/redis/go-redis/v9"
)

func addToCart(ctx context.Context, db *redis.Client, user, item string) ([]string, error) {
	if err := db.SAdd(ctx, "cart:"+user, item).Err(); err != nil {
		return nil, err
	}
	return db.SMembers(ctx, "cart:"+user).Result()
}

func logIn(ctx context.Context, db *redis.Client, user string) (id string, err error) {
	id = newSessionID()
	err = db.Set(ctx, "session:"+id, user, 30*time.Minute).Err()
	return id, err
}

func whoIs(ctx context.Context, db *redis.Client, id string) (user string, err error) {
	user, err = db.GetEx(ctx, "session:"+id, 30*time.Minute).Result()
	if errors.Is(err, redis.Nil) {
		return "", nil
	}
	return user, err
}

func logOut(ctx context.Context, db *redis.Client, id string) error {
	return db.Del(ctx, "session:"+id).Err()
}

func allowed(ctx context.Context, db *redis.Client, user string, perMinute int64) (bool, error) {
	key := fmt.Sprint("limit:", user, ":", time.Now().Truncate(time.Minute).Unix())
	both := db.Pipeline()
	requests := both.Incr(ctx, key)
	both.Expire(ctx, key, 2*time.Minute)
	_, err := both.Exec(ctx)
	return requests.Val() <= perMinute, err
}

func turn(ctx context.Context, db *redis.Client, name, state string) error {
	both := db.TxPipeline()
	both.HSet(ctx, "features", name, state)
	both.Publish(ctx, "features", name)
	_, err := both.Exec(ctx)
	return err
}

func follow(ctx context.Context, db *redis.Client, apply func(name string, on bool)) error {
	changes := db.Subscribe(ctx, "features")
	context.AfterFunc(ctx, func() { _ = changes.Close() })
	for range changes.ChannelWithSubscriptions() {
		all, err := db.HGetAll(ctx, "features").Result()
		if err != nil {
			return err
		}
		for name, state := range all {
			apply(name, state == "on")
		}
	}
	return ctx.Err()
}
