package kv

import (
	"context"
	"runtime"
	"sync"
	"testing"
	"time"
)

// The simulated node serves a fixed number of concurrent requests and rejects the rest.
func TestGateAdaptsToNodeCapacity(t *testing.T) {
	const capacity, callers, calls = 40, 400, 20
	var gate gate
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
		group.Add(1)
		go func() {
			defer group.Done()
			for served := 0; served < calls; {
				if !gate.enter(context.Background(), false) {
					t.Error("not admitted")
					return
				}
				ok := request()
				gate.leave(!ok)
				if ok {
					served++
				} else {
					time.Sleep(time.Millisecond)
				}
			}
		}()
	}
	group.Wait()
	// Without the gate, nine of ten would be rejected.
	if rejections > callers*calls/5 || gate.inFlight != 0 || gate.queue.Len() != 0 {
		t.Fatalf("%d rejections, %d in flight, %d queued", rejections, gate.inFlight, gate.queue.Len())
	}
	t.Logf("%d requests, %d rejections, limit %.0f", callers*calls, rejections, gate.limit)
}

func TestCanceledWaiterLeaksNoSlot(t *testing.T) {
	gate := gate{limit: 1}
	gate.enter(context.Background(), false)
	soon, cancel := context.WithTimeout(context.Background(), time.Millisecond)
	defer cancel()
	if gate.enter(soon, false) {
		t.Fatal("the limit was exceeded")
	}
	gate.leave(false)
	if !gate.enter(context.Background(), false) || gate.queue.Len() != 0 {
		t.Fatal("the slot was not released")
	}
}

func TestStartedOperationHasPriority(t *testing.T) {
	gate := gate{limit: limitMin}
	for range limitMin {
		gate.enter(context.Background(), false)
	}
	admitted := make(chan bool, 2)
	for queued, hasStarted := range []bool{false, true} {
		go func() {
			gate.enter(context.Background(), hasStarted)
			admitted <- hasStarted
		}()
		for waiting := 0; waiting <= queued; runtime.Gosched() {
			gate.mu.Lock()
			waiting = gate.queue.Len()
			gate.mu.Unlock()
		}
	}
	gate.leave(false)
	if !<-admitted {
		t.Fatal("the new operation was admitted first")
	}
	gate.leave(false)
}
