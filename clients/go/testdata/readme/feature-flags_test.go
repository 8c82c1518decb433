package main

import (
	"context"
	"errors"
	"testing"

	"dynamo.rs/kv"
)

func TestParallelWatchDeliversEachChangeUntilItIsCanceled(t *testing.T) {
	switches := openBucket(t, "many-switches", kv.Flags)
	watching, cancel := context.WithCancel(ctx)
	defer cancel()
	enabledFlags := make(chan string)
	var result error
	go func() {
		defer close(enabledFlags)
		result = follow(watching, switches, func(name string, enabled bool) {
			if enabled {
				enabledFlags <- name
			}
		})
	}()
	repeat(t, func(name string) {
		if err := switches.Flag(name).Enable(ctx); err != nil {
			t.Fatal(err)
		}
		for delivered := range enabledFlags {
			if delivered == name {
				return
			}
		}
		t.Fatalf("the watch ended: %v", result)
	})
	cancel()
	for range enabledFlags {
	}
	if !errors.Is(result, context.Canceled) {
		t.Fatalf("a canceled watch returned %v", result)
	}
}
