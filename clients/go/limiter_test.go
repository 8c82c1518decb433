package kv

import (
	"context"
	"runtime"
	"sync"
	"testing"
	"time"
)

// The simulated node serves a fixed number of concurrent requests and rejects the rest.
func TestLimiterAdaptsToNodeCapacity(t *testing.T) {
	const capacity, callers, calls = 40, 400, 20
	var limiter concurrencyLimiter
	var mu sync.Mutex
	inFlight, rejections := 0, 0
	request := func() bool {
		mu.Lock()
		full := inFlight >= capacity
		if full {
			rejections++
		} else {
			inFlight++
		}
		mu.Unlock()
		if full {
			return false
		}
		time.Sleep(time.Millisecond)
		mu.Lock()
		inFlight--
		mu.Unlock()
		return true
	}
	var group sync.WaitGroup
	for range callers {
		group.Go(func() {
			for served := 0; served < calls; {
				if !limiter.acquire(context.Background(), false) {
					t.Error("not admitted")
					return
				}
				ok := request()
				limiter.release(!ok)
				if ok {
					served++
				} else {
					time.Sleep(time.Millisecond)
				}
			}
		})
	}
	group.Wait()
	// Without the limiter, nine of ten would be rejected.
	if rejections > callers*calls/5 || limiter.inFlight != 0 || limiter.queue.Len() != 0 {
		t.Fatalf("%d rejections, %d in flight, %d queued", rejections, limiter.inFlight, limiter.queue.Len())
	}
	t.Logf("%d requests, %d rejections, limit %.0f", callers*calls, rejections, limiter.limit)
}

func TestCanceledWaiterLeaksNoSlot(t *testing.T) {
	limiter := concurrencyLimiter{limit: 1}
	limiter.acquire(context.Background(), false)
	shortCtx, cancel := context.WithTimeout(context.Background(), time.Millisecond)
	defer cancel()
	if limiter.acquire(shortCtx, false) {
		t.Fatal("the limit was exceeded")
	}
	limiter.release(false)
	if !limiter.acquire(context.Background(), false) || limiter.queue.Len() != 0 {
		t.Fatal("the slot was not released")
	}
}

func TestStartedOperationHasPriority(t *testing.T) {
	limiter := concurrencyLimiter{limit: limitMin}
	for range limitMin {
		limiter.acquire(context.Background(), false)
	}
	admitted := make(chan bool, 2)
	for queued, hasStarted := range []bool{false, true} {
		go func() {
			limiter.acquire(context.Background(), hasStarted)
			admitted <- hasStarted
		}()
		for waiting := 0; waiting <= queued; runtime.Gosched() {
			limiter.mu.Lock()
			waiting = limiter.queue.Len()
			limiter.mu.Unlock()
		}
	}
	limiter.release(false)
	if !<-admitted {
		t.Fatal("the new operation was admitted first")
	}
	limiter.release(false)
}
