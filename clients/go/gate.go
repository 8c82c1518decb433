package kv

import (
	"container/list"
	"context"
	"sync"
)

// Limits on concurrent requests. Even a slow node accepts the initial limit.
const (
	limitInitial = 64
	limitMin     = 8
	limitMax     = 8192
)

// gate is an adaptive concurrency limit with a queue, so that a burst waits in the client instead of being rejected
// by the nodes. Each OVERLOADED rejection lowers the limit by one. While the limit is reached, it grows by one per
// round trip.
type gate struct {
	mu       sync.Mutex
	limit    float64
	inFlight int
	queue    list.List // of chan struct{}, closed on admission
}

// enter waits for admission, and returns false if the context ends first. A request with priority goes to the head of
// the queue. After admission the caller must call leave.
func (g *gate) enter(ctx context.Context, hasPriority bool) bool {
	g.mu.Lock()
	if g.limit == 0 {
		g.limit = limitInitial
	}
	if g.inFlight < int(g.limit) && g.queue.Len() == 0 {
		g.inFlight++
		g.mu.Unlock()
		return true
	}
	admission := make(chan struct{})
	element := g.queue.PushBack(admission)
	if hasPriority {
		g.queue.MoveToFront(element)
	}
	g.mu.Unlock()
	select {
	case <-admission:
		return true
	case <-ctx.Done():
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	select {
	case <-admission:
		// Admission raced with the end of the context. Pass the slot on.
		g.inFlight--
		g.admit()
	default:
		g.queue.Remove(element)
	}
	return false
}

// leave releases a slot and adapts the limit. It returns true if a rejection lowered the limit while other requests
// were in flight. The gate is then reducing the load, so the retry needs no budget.
func (g *gate) leave(isOverloaded bool) (isThrottling bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if isOverloaded {
		isThrottling = g.limit > limitMin && g.inFlight > 1
		g.limit = max(g.limit-1, limitMin)
	} else if g.inFlight >= int(g.limit) {
		g.limit = min(g.limit+1/g.limit, limitMax)
	}
	g.inFlight--
	g.admit()
	return isThrottling
}

func (g *gate) admit() {
	for g.inFlight < int(g.limit) && g.queue.Len() > 0 {
		g.inFlight++
		close(g.queue.Remove(g.queue.Front()).(chan struct{}))
	}
}
