package kv

import (
	"container/list"
	"context"
	"sync"
)

const (
	// As many as even a slow node takes at a time.
	roomBegin = 64
	roomMin   = 8
	roomMax   = 8192
)

// Lets as many requests through at a time as the nodes take; the others wait for their turn. So a crowd of callers is served
// one after the other, where the nodes would refuse most of it. Each request that a node refuses as too many takes its place
// away; while all are taken and none is refused, one is added for each time that all were used.
type gate struct {
	mu      sync.Mutex
	room    float64
	inside  int
	waiting list.List // of chan struct{}, which are closed when it is their turn
}

// Waits for a turn, and returns false if the context ends first. With first, the request goes to the head of the queue.
func (g *gate) enter(ctx context.Context, first bool) bool {
	g.mu.Lock()
	if g.room == 0 {
		g.room = roomBegin
	}
	if g.inside < int(g.room) && g.waiting.Len() == 0 {
		g.inside++
		g.mu.Unlock()
		return true
	}
	turn := make(chan struct{})
	place := g.waiting.PushBack(turn)
	if first {
		g.waiting.MoveToFront(place)
	}
	g.mu.Unlock()
	select {
	case <-turn:
		return true
	case <-ctx.Done():
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	select {
	case <-turn:
		// The turn came at the same moment. Somebody else takes it.
		g.inside--
		g.admit()
	default:
		g.waiting.Remove(place)
	}
	return false
}

func (g *gate) leave(refused bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !refused && g.inside >= int(g.room) {
		g.room = min(g.room+1/g.room, roomMax)
	} else if refused {
		g.room = max(g.room-1, roomMin)
	}
	g.inside--
	g.admit()
}

func (g *gate) admit() {
	for g.inside < int(g.room) && g.waiting.Len() > 0 {
		g.inside++
		close(g.waiting.Remove(g.waiting.Front()).(chan struct{}))
	}
}
