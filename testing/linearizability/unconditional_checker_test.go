package linearizability

import (
	"testing"
	"time"
)

func TestCheckerClassifiesKnownUnconditionalWrites(t *testing.T) {
	// A write at the time `at` overlaps only those at the same time. The get is at time 5.
	at := func(at time.Duration) interval { return interval{2 * at, 2*at + 1} }
	add := func(time time.Duration, element string, outcome outcome) write {
		return write{interval: at(time), element: element, outcome: outcome}
	}
	put := func(time time.Duration, element string, outcome outcome) write {
		return write{interval: at(time), element: element, outcome: outcome, overrides: true}
	}
	increment := func(time time.Duration, outcome outcome) write {
		return write{interval: at(time), amount: 1, outcome: outcome}
	}
	expiring := func(expiry time.Duration) writeLog {
		return writeLog{{interval: at(1), element: "a", outcome: written, expiry: at(expiry)}}
	}
	has := func(elements ...string) reading { return reading{elements: elements} }
	increments := writeLog{increment(1, written), increment(2, unknown), increment(3, failed)}
	for name, test := range map[string]struct {
		log     writeLog
		reading reading
		isValid bool
	}{
		"all adds":            {writeLog{add(1, "a", written), add(2, "b", written)}, has("a", "b"), true},
		"lost add":            {writeLog{add(1, "a", written), add(2, "b", written)}, has("b"), false},
		"duplicate":           {writeLog{add(1, "a", written)}, has("a", "a"), false},
		"concurrent add":      {writeLog{add(5, "a", written)}, has(), true},
		"later add":           {writeLog{add(6, "a", written)}, has("a"), false},
		"rejected add":        {writeLog{add(1, "a", failed)}, has("a"), false},
		"unknown, late":       {writeLog{put(1, "a", unknown), put(2, "b", written)}, has("a"), true},
		"stale value":         {writeLog{put(1, "a", written), put(2, "b", written)}, has("a", "b"), false},
		"concurrent puts":     {writeLog{put(1, "a", written), put(1, "b", written)}, has("a"), true},
		"both puts lost":      {writeLog{put(1, "a", written), put(1, "b", written)}, has(), false},
		"delete":              {writeLog{add(1, "a", written), put(2, "", written)}, has(), true},
		"resurrected":         {writeLog{add(1, "a", written), put(2, "", written)}, has("a"), false},
		"rejected delete":     {writeLog{add(1, "a", written), put(2, "", failed)}, has(), false},
		"unknown increment":   {increments, reading{total: 2}, true},
		"lost increment":      {increments, reading{total: 0}, false},
		"one increment twice": {increments, reading{total: 3}, false},
		"expired":             {expiring(3), has(), true},
		"outlives its TTL":    {expiring(3), has("a"), false},
		"expires early":       {expiring(9), has(), false},
		"keeps its expiry":    {expiring(9), reading{elements: []string{"a"}, expiry: at(9).start}, true},
		"loses its expiry":    {expiring(9), has("a"), false},
	} {
		test.reading.interval = at(5)
		if err := test.log.check(test.reading, at(5)); (err == nil) != test.isValid {
			t.Errorf("%s: got %v, want valid: %t", name, err, test.isValid)
		}
	}
}
