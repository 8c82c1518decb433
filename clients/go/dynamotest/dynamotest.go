// Package dynamotest starts a real cluster for tests, in about a second:
//
//	func TestCheckout(t *testing.T) {
//		carts := dynamotest.Start(t)
//		...
//
// It needs the dynamo-local binary, in PATH or at the path in DYNAMO_LOCAL. All tests of a package share one cluster,
// and each test has its own bucket. If DYNAMO_ENDPOINT is set, as by `dynamo-local --temporary -- go test ./...`, the
// tests use that cluster.
package dynamotest

import (
	"crypto/rand"
	"encoding/hex"
	"fmt"
	"os"
	"strings"
	"sync"
	"testing"

	"dynamo.rs/kv"
)

var (
	once       sync.Once
	sharedRing *Ring
	startErr   error
)

// Start returns a client with a bucket that no other test uses. The options override the cluster's defaults.
func Start(t testing.TB, options ...kv.Option) *kv.Client {
	t.Helper()
	if os.Getenv("DYNAMO_ENDPOINT") != "" {
		return open(t, options)
	}
	// The cluster stops when the test process exits.
	once.Do(func() { sharedRing, startErr = start("--nodes", "1") })
	if startErr != nil {
		t.Fatal(startErr)
	}
	return sharedRing.Client(t, options...)
}

func open(t testing.TB, options []kv.Option) *kv.Client {
	t.Helper()
	client, err := kv.Open(append([]kv.Option{kv.Bucket(uniqueBucket(t.Name()))}, options...)...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = client.Close() })
	return client
}

// uniqueBucket returns a bucket name made of the test's name and a random suffix.
func uniqueBucket(test string) string {
	name := strings.Map(func(r rune) rune {
		if r >= 'a' && r <= 'z' || r >= '0' && r <= '9' {
			return r
		}
		return '-'
	}, strings.ToLower(test))
	random := make([]byte, 4)
	_, _ = rand.Read(random)
	return name[:min(len(name), 50)] + "-" + hex.EncodeToString(random)
}

// Main is for packages whose tests or examples open their own clients. It sets DYNAMO_ENDPOINT while they run:
//
//	func TestMain(m *testing.M) { dynamotest.Main(m) }
func Main(m *testing.M) {
	if os.Getenv("DYNAMO_ENDPOINT") != "" {
		os.Exit(m.Run())
	}
	ring, err := start("--nodes", "1")
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	_ = os.Setenv("DYNAMO_ENDPOINT", ring.Endpoint)
	code := m.Run()
	if err := ring.stop(); err != nil && code == 0 {
		fmt.Fprintln(os.Stderr, "dynamo-local:", err)
		code = 1
	}
	os.Exit(code)
}
