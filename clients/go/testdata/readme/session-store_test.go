package main

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"dynamo.rs/kv"
)

func TestLogoutIgnoresAnInvalidCookie(t *testing.T) {
	sessions := openBucket(t, "sessions", kv.LastWriteWins)
	for _, cookie := range []string{"", strings.Repeat("x", 5000)} {
		if err := logOut(ctx, sessions, cookie); err != nil {
			t.Error(err)
		}
	}
}

func TestParallelRequestsFindTheUserUntilLogout(t *testing.T) {
	sessions := openBucket(t, "sessions", kv.LastWriteWins)
	repeat(t, func(string) {
		id, err := logIn(ctx, sessions, "alice")
		if err != nil {
			t.Fatal(err)
		}
		expectUser := func(want string) func(int) error {
			return func(int) error {
				if user, err := userOf(ctx, sessions, id); user != want || err != nil {
					return fmt.Errorf("got %q, %v; want %q", user, err, want)
				}
				return nil
			}
		}
		inParallel(t, 6, expectUser("alice"))
		cancelEarly(t, func(ctx context.Context) error {
			_, err := save(ctx, sessions, id, "alice")
			return err
		})
		inParallel(t, 6, func(i int) error {
			if i == 3 {
				return logOut(ctx, sessions, id)
			}
			if i%2 == 0 {
				_, err := save(ctx, sessions, id, "alice")
				return err
			}
			_, err := userOf(ctx, sessions, id)
			return err
		})
		inParallel(t, 6, expectUser(""))
	})
}
