package linearizability

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"time"
)

const (
	never = time.Duration(math.MaxInt64)
	// Nodes use the wall clock in milliseconds, and the test uses the monotonic clock.
	clockTolerance = 250 * time.Millisecond
)

// A write is an unconditional write. It can remove the key's earlier elements, and add an element or an amount.
type write struct {
	interval
	outcome   outcome // written, failed or unknown. A write in progress is unknown.
	element   string  // A value, set member or map field. Empty for an increment or a delete.
	amount    int     // A positive increment.
	overrides bool    // True if the write removes the earlier writes that it has seen.
	// The earliest and the latest possible expiry, or zero without a TTL. A key with a TTL has only one write.
	expiry interval
}

func (w write) isDelete() bool { return w.element == "" && w.amount == 0 }

// precedes returns true if w was acknowledged before the time start.
func (w write) precedes(start time.Duration) bool { return w.outcome == written && w.end < start }

// A reading is the content of a key, as a get has returned it.
type reading struct {
	interval // The duration of the get.
	elements []string
	total    int           // The value of a counter.
	expiry   time.Duration // Zero if the value does not expire.
}

// A writeLog lists the unconditional writes of one key. It is the model for every kind of bucket.
type writeLog []write

// check returns an error unless r is a possible content of the key at some time during period. The period is
// that of the get itself, or of the backup or export from which the key was copied.
func (log writeLog) check(r reading, period interval) error {
	var possible []string
	totalMin, totalMax := 0, 0
	for _, w := range log {
		if log.canBePresent(w, r, period) {
			possible = append(possible, w.element)
			totalMax += w.amount
		}
		if !w.mustBeApplied(r, period) {
			continue
		}
		isEmpty := len(r.elements) == 0 && r.total == 0
		if !log.canBeRemoved(w, period, func(other write) bool { return other.overrides }) {
			totalMin += w.amount
			if w.element != "" && !slices.Contains(r.elements, w.element) {
				return fmt.Errorf("the acknowledged write of %q is missing", w.element)
			}
		} else if isEmpty && !log.canBeRemoved(w, period, write.isDelete) {
			return fmt.Errorf("the key is empty, although no delete follows the write of %q", w.element)
		}
		if w.expiry.end > 0 && !isEmpty && (r.expiry < w.expiry.start || r.expiry > w.expiry.end) {
			return fmt.Errorf("the value expires at %v, want %v to %v", r.expiry, w.expiry.start, w.expiry.end)
		}
	}
	for index, element := range r.elements {
		if !slices.Contains(possible, element) {
			return fmt.Errorf("%q is present, but was rejected, removed, expired or not yet written", element)
		}
		if slices.Contains(r.elements[:index], element) {
			return fmt.Errorf("%q is present twice", element)
		}
	}
	if r.total < totalMin || r.total > totalMax {
		return fmt.Errorf("the counter is %d, want %d to %d", r.total, totalMin, totalMax)
	}
	return nil
}

// canBePresent returns false if w was rejected, began after period, was overridden before it, or has expired.
func (log writeLog) canBePresent(w write, r reading, period interval) bool {
	hasExpired := w.expiry.end > 0 && w.expiry.end < r.start
	isOverridden := slices.ContainsFunc(log, func(other write) bool {
		return other.overrides && w.precedes(other.start) && other.precedes(period.start)
	})
	return w.outcome != failed && w.start <= period.end && !hasExpired && !isOverridden
}

// mustBeApplied returns true if w adds content, was acknowledged before period, and cannot have expired.
func (w write) mustBeApplied(r reading, period interval) bool {
	return !w.isDelete() && w.precedes(period.start) && (w.expiry.end == 0 || r.end < w.expiry.start)
}

// canBeRemoved returns true if another write that matches removes can have followed w by the end of period.
func (log writeLog) canBeRemoved(w write, period interval, removes func(write) bool) bool {
	return slices.ContainsFunc(log, func(other write) bool {
		return other != w && removes(other) && other.outcome != failed && other.start <= period.end &&
			!other.precedes(w.start)
	})
}

// restoredAs returns the log of a key that a restore has set to r.
func (log writeLog) restoredAs(r reading) (restored writeLog) {
	base := write{outcome: written}
	if len(log) > 0 {
		base.expiry = log[0].expiry
	}
	for _, element := range r.elements {
		w := base
		w.element = element
		restored = append(restored, w)
	}
	if base.amount = r.total; base.amount > 0 {
		restored = append(restored, base)
	}
	return restored
}

func (log writeLog) String() string {
	var text strings.Builder
	for _, w := range log {
		fmt.Fprintf(&text, "%.4f..%.4f %s: element %q, amount %d, overrides %t, expiry %v..%v\n", w.start.Seconds(),
			w.end.Seconds(), w.outcome, w.element, w.amount, w.overrides, w.expiry.start, w.expiry.end)
	}
	return text.String()
}
