package linearizability

import (
	"errors"
	"slices"
	"testing"
	"time"
)

func TestCheckerClassifiesKnownHistories(t *testing.T) {
	// An operation that starts at time `at` overlaps only those that start at the same time.
	write := func(at time.Duration, expected, value string, outcome outcome, token uint64) operation {
		return operation{method: replace, expected: version{value: expected}, value: value,
			start: 2 * at, end: 2*at + 1, outcome: outcome, result: version{token: token}}
	}
	read := func(at time.Duration, value string, token uint64) operation {
		return operation{method: get, start: 2 * at, end: 2*at + 1, outcome: observed,
			result: version{value: value, token: token}}
	}
	reject := func(at time.Duration, expected, current string, token uint64) operation {
		op := write(at, expected, "rejected", observed, token)
		op.result.value = current
		return op
	}
	rejectCreate := func(at time.Duration) operation {
		op := reject(at, "", "", 0)
		op.method = create
		return op
	}
	// The backup runs at time 1, and is restored at time 5.
	restored := func(value string, before history, after ...operation) history {
		return slices.Concat(before, history{newSnapshot(before, "", value, interval{2, 3}),
			{method: restore, value: value, start: 10, end: 11, outcome: written}}, after)
	}
	later := history{write(2, "a", "b", written, 9)}
	open := write(1, "a", "b", unknown, 0)
	// Each history follows a write of "a" with the token 5.
	for name, test := range map[string]struct {
		history history
		want    error
	}{
		"one winner":           {history{reject(1, "a", "b", 6), write(1, "a", "b", written, 6)}, nil},
		"unknown, never":       {history{open, read(2, "a", 5)}, nil},
		"unknown, late":        {history{open, read(2, "a", 5), read(3, "b", 6)}, nil},
		"repeated rejection":   {history{rejectCreate(1), write(1, "a", "", written, 6)}, nil},
		"rejection if absent":  {history{write(1, "a", "", written, 6), rejectCreate(2)}, errNotLinearizable},
		"two winners":          {history{write(1, "a", "b", written, 6), write(1, "a", "c", written, 7)}, errNotLinearizable},
		"two deletes":          {history{write(1, "a", "", written, 6), write(1, "a", "", written, 7)}, errNotLinearizable},
		"stale read":           {history{write(1, "a", "b", written, 6), read(2, "a", 5)}, errNotLinearizable},
		"unknown, undone":      {history{open, read(2, "b", 6), read(3, "a", 5)}, errNotLinearizable},
		"failed, applied":      {history{write(1, "a", "b", failed, 0), read(2, "b", 6)}, errNotLinearizable},
		"needless rejection":   {history{reject(1, "a", "a", 5)}, errNotLinearizable},
		"repeated token":       {history{write(1, "a", "b", written, 5)}, errWrongToken},
		"token after a delete": {history{write(1, "a", "", written, 7), write(2, "", "b", written, 6)}, errWrongToken},
		"token of a read":      {history{read(1, "a", 6)}, errWrongToken},
		"token of an unknown":  {history{open, read(2, "b", 4)}, errWrongToken},

		"restore":                  {restored("a", later, read(6, "a", 5), write(7, "a", "c", written, 10)), nil},
		"backup of a proposal":     {restored("rejected", history{write(1, "a", "b", written, 6), reject(1, "a", "b", 6)}), nil},
		"backup without a write":   {restored("", nil), errNotLinearizable},
		"backup of a later write":  {restored("b", later), errNotLinearizable},
		"lost after a restore":     {restored("a", nil, write(6, "a", "c", written, 6), read(7, "a", 5)), errNotLinearizable},
		"old token after a backup": {restored("a", later, write(6, "a", "c", written, 8)), errWrongToken},
	} {
		err := check(append(history{write(0, "", "a", written, 5)}, test.history...))
		if !errors.Is(err, test.want) {
			t.Errorf("%s: got %v, want %v", name, err, test.want)
		}
	}
}
