package kv

import (
	"context"
	"runtime"
	"sync"
	"testing"
	"time"
)

// A node that takes so many requests at a time, and refuses more.
func TestACrowdIsLetInAsTheNodesTakeIt(t *testing.T) {
	const takes, crowd, calls = 40, 400, 20
	var gate gate
	var mu sync.Mutex
	inside, refusals := 0, 0
	request := func() bool {
		mu.Lock()
		full := inside >= takes
		if full {
			refusals++
		} else {
			inside++
		}
		mu.Unlock()
		if full {
			return false
		}
		time.Sleep(time.Millisecond)
		mu.Lock()
		inside--
		mu.Unlock()
		return true
	}
	var all sync.WaitGroup
	for range crowd {
		all.Add(1)
		go func() {
			defer all.Done()
			for served := 0; served < calls; {
				if !gate.enter(context.Background(), false) {
					t.Error("not let in")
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
	all.Wait()
	// Without the gate, nine of ten would be refused.
	if refusals > crowd*calls/5 || gate.inside != 0 || gate.waiting.Len() != 0 {
		t.Fatalf("%d refusals, %d inside, %d waiting", refusals, gate.inside, gate.waiting.Len())
	}
	t.Logf("%d requests, %d refusals, room for %.0f", crowd*calls, refusals, gate.room)
}

func TestWhoGivesUpLeavesNoGap(t *testing.T) {
	gate := gate{room: 1}
	gate.enter(context.Background(), false)
	soon, cancel := context.WithTimeout(context.Background(), time.Millisecond)
	defer cancel()
	if gate.enter(soon, false) {
		t.Fatal("two are inside")
	}
	gate.leave(false)
	if !gate.enter(context.Background(), false) || gate.waiting.Len() != 0 {
		t.Fatal("nobody can enter")
	}
}

func TestAnOperationThatHasBegunGoesFirst(t *testing.T) {
	gate := gate{room: roomMin}
	for range roomMin {
		gate.enter(context.Background(), false)
	}
	admitted := make(chan bool, 2)
	for queued, begun := range []bool{false, true} {
		go func() {
			gate.enter(context.Background(), begun)
			admitted <- begun
		}()
		for waiting := 0; waiting <= queued; runtime.Gosched() {
			gate.mu.Lock()
			waiting = gate.waiting.Len()
			gate.mu.Unlock()
		}
	}
	gate.leave(false)
	if !<-admitted {
		t.Fatal("the new operation was admitted first")
	}
	gate.leave(false)
}
