package kv_test

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"dynamo.rs/kv"
)

// expectTTL checks that the key "a" expires in the given number of hours, and returns its expiry.
func expectTTL(t *testing.T, c *kv.Client, hours time.Duration) time.Time {
	t.Helper()
	expiry := must[kv.Found](t)(c.Get(context.Background(), "a")).Expires
	expectEqual(t, time.Until(expiry).Round(time.Hour), hours*time.Hour)
	return expiry
}

func updateA(ctx context.Context, c *kv.Client, options ...kv.WriteOption) error {
	_, err := c.Update(ctx, "a", func([][]byte) ([]byte, error) { return []byte("x"), nil }, options...)
	return err
}

func TestTTLOptionsOfUpdates(t *testing.T) {
	tests := map[string]crdtWrite{
		"siblings": {conflicts: kv.Siblings, write: updateA}, "lww": {conflicts: kv.LastWriteWins, write: updateA},
	}
	maps.Copy(tests, crdtWrites)
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			ctx, c := context.Background(), newBucket(t, test.conflicts, 0)
			expectInvalid(t, test.write(ctx, c, kv.InitialTTL(0)))
			expectInvalid(t, test.write(ctx, c, kv.TTL(-time.Hour)))
			expectInvalid(t, test.write(ctx, c, kv.TTL(time.Hour), kv.InitialTTL(time.Hour)))

			check(t, test.write(ctx, c, kv.InitialTTL(2*time.Hour)))
			expiry := expectTTL(t, c, 2)
			check(t, test.write(ctx, c, kv.InitialTTL(5*time.Hour)))
			check(t, test.write(ctx, c))
			expectEqual(t, expectTTL(t, c, 2), expiry)
			check(t, test.write(ctx, c, kv.TTL(7*time.Hour)))
			expectTTL(t, c, 7)
		})
	}
}

func TestOnlyInitialTTLKeepsTheExpiryInABucketWithATTL(t *testing.T) {
	ctx, c := context.Background(), newBucket(t, kv.LastWriteWins, 9*time.Hour)
	for range 2 {
		check(t, updateA(ctx, c, kv.InitialTTL(2*time.Hour)))
		expectTTL(t, c, 2)
	}
	check(t, updateA(ctx, c))
	expectTTL(t, c, 9)
}

func TestTouchWithoutATTLKeepsTheLatestExpiry(t *testing.T) {
	ctx, c, found := context.Background(), newClient(t), must[kv.Found](t)
	found(c.Add(ctx, "a", []byte("x"), kv.TTL(2*time.Hour)))
	found(c.Add(ctx, "a", []byte("x"), kv.TTL(5*time.Hour)))
	written := found(c.Touch(ctx, found(c.Get(ctx, "a")), 0))
	expiry := expectTTL(t, c, 5)
	found(c.Touch(ctx, written, 0))
	expectEqual(t, expectTTL(t, c, 5), expiry)
}

func TestInitialTTLIsRejectedWhereItHasNoEffect(t *testing.T) {
	ctx, c := context.Background(), newClient(t)
	_, err := c.Put(ctx, "a", nil, kv.InitialTTL(time.Hour))
	expectInvalid(t, err)
	expectInvalid(t, c.PutMany(ctx, map[string][]byte{"a": nil}, kv.InitialTTL(time.Hour)))
}

func TestEnsureBucketWithAnotherTTLLogsAWorkingCommand(t *testing.T) {
	var logged strings.Builder
	defer slog.SetDefault(slog.Default())
	slog.SetDefault(slog.New(slog.NewTextHandler(&logged, nil)))
	ctx, c, endpoint := context.Background(), newClient(t), os.Getenv("DYNAMO_ENDPOINT")
	check(t, c.EnsureBucket(ctx, kv.LastWriteWins, 2*time.Hour))
	check(t, c.EnsureBucket(ctx, kv.LastWriteWins, 2*time.Hour))
	expectInvalid(t, c.EnsureBucket(ctx, kv.Sets, 2*time.Hour))
	expectEqual(t, logged.String(), "")

	check(t, c.EnsureBucket(ctx, kv.LastWriteWins, 5*time.Hour))
	warning := regexp.MustCompile(`^[^\n]*level=WARN.* ttl=7200s requested_ttl=18000s .*"dynamoctl (.*)"\n$`)
	match := warning.FindStringSubmatch(logged.String())
	if match == nil {
		t.Fatalf("unexpected log: %q", logged.String())
	}
	must[kv.Found](t)(c.Put(ctx, "a", nil))
	expectTTL(t, c, 2)

	// The admin port of a dynamo-local node is its client port plus 2.
	admin := fmt.Sprint("127.0.0.1:", must[int](t)(strconv.Atoi(port(endpoint)))+2)
	arguments := append(strings.Fields(match[1]), "--endpoint", endpoint, "--admin", admin, "--timeout", "1m")
	runCommand(t, exec.Command("dynamoctl", arguments...))
	must[kv.Found](t)(c.Put(ctx, "a", nil))
	expectTTL(t, c, 5)
}
