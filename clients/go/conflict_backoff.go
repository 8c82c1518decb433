package kv

import (
	"math/rand/v2"
	"time"
)

const (
	// How long a compare-and-swap loop continues after its first conflict, unless the client's timeout is longer.
	conflictTimeoutMin = 30 * time.Second
	// The upper bound of a pause is conflictPauseScale divided by the number of conflicts, and at least
	// conflictPauseFloor.
	conflictPauseScale = 400 * time.Millisecond
	conflictPauseFloor = 10 * time.Millisecond
)

// conflictBackoff paces the rounds of one compare-and-swap loop, and decides when the loop gives up.
//
// The pauses shrink, so that the call that has waited longest competes most often. Exponential backoff would starve
// that call. Only every second conflict causes a pause: a conflict's value is stale after a pause, so the next round
// mostly serves as a read, and the round after that must follow at once.
type conflictBackoff struct {
	clientTimeout   time.Duration
	conflicts       int
	firstConflictAt time.Time
}

// onConflict returns the pause before the next round, or false if the loop's deadline has passed.
func (b *conflictBackoff) onConflict(now time.Time) (pause time.Duration, canRetry bool) {
	b.conflicts++
	if b.conflicts == 1 {
		b.firstConflictAt = now
	}
	if now.Sub(b.firstConflictAt) >= max(b.clientTimeout, conflictTimeoutMin) {
		return 0, false
	}
	if b.conflicts%2 == 1 {
		return 0, true
	}
	return rand.N(max(conflictPauseScale/time.Duration(b.conflicts), conflictPauseFloor)), true
}
