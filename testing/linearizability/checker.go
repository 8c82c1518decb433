package linearizability

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

const checkTimeout = time.Minute // Per key.

var (
	errNotLinearizable = errors.New("wrong value: the history is not linearizable")
	errWrongToken      = errors.New("wrong value: the fencing tokens do not follow the order of the writes")
)

// A register is the sequential specification of one key: compare-and-set with fencing tokens.
type register struct {
	value string
	token uint64 // The highest token so far, in any cluster.
	// True if the last write's token is unknown. It is then greater than token.
	isTokenUnknown bool
	// True if the value comes from a backup. Reads then return the token of an earlier write.
	isRestored bool
	// True after the end of the history.
	hasEnded bool
}

// endOfHistory follows all completed operations. Unknown writes that never took effect are ordered after it.
// If they could be no-ops at any point, the search would be exponential in their number.
type endOfHistory struct{}

// valueExists is the first half of a rejected create that returned no value. A retry, by the client or by a
// node, repeats the rejection of an earlier attempt but reads the key again. The key must then have had a
// value during the operation, and also no value.
type valueExists struct{}

// step applies op. It returns false if op's result is impossible in this state.
func (r register) step(op operation, checksTokens bool) (bool, register) {
	holds := op.method != get && op.expected.value == r.value
	token := op.result.token
	isTokenNew := !checksTokens || (token > r.token && token < 1<<48)
	switch {
	case op.method == snapshot:
		return op.result.value == r.value || slices.Contains(op.predecessors, r.value), r
	case op.method == restore:
		return true, register{value: op.value, token: r.token, isRestored: true}
	case op.outcome == unknown && r.hasEnded:
		return true, r
	case op.outcome == unknown:
		return holds, register{value: op.value, token: r.token, isTokenUnknown: true}
	case op.outcome == written:
		return holds && isTokenNew, register{value: op.value, token: token}
	case holds || op.result.value != r.value:
		return false, r
	case !checksTokens || r.value == "":
		return true, r
	case r.isRestored:
		return true, register{value: r.value, token: max(token, r.token), isRestored: true}
	case r.isTokenUnknown:
		return isTokenNew, register{value: r.value, token: token}
	default:
		return token == r.token, r
	}
}

// newSnapshot returns the operation by which a backup read value during period. Like an ordinary get, a backup
// can read a proposal that never takes effect, provided that the proposal's condition held.
func newSnapshot(h history, key, value string, period interval) operation {
	op := operation{method: snapshot, key: key, start: period.start, end: period.end, outcome: observed,
		result: version{value: value}}
	for _, write := range h {
		isPending := write.outcome == unknown || (write.outcome == observed && write.end >= period.start)
		isProposal := write.method == create || write.method == replace || write.method == remove
		if write.key == key && write.value == value && isProposal && isPending && write.start <= period.end {
			op.predecessors = append(op.predecessors, write.expected.value)
		}
	}
	return op
}

// check returns an error unless every key's values and fencing tokens are linearizable. Keys start without a
// value.
func check(h history) error {
	var valueErrors, tokenErrors []error
	for _, ops := range h.byKey() {
		if err := checkKey(ops, false); err != nil {
			valueErrors = append(valueErrors, err)
		} else if err := checkKey(ops, true); err != nil {
			tokenErrors = append(tokenErrors, err)
		}
	}
	return errors.Join(summarize("values", valueErrors), summarize("fencing tokens", tokenErrors))
}

// summarize returns the number of keys that failed a check and the first errors, or nil if there are none.
func summarize(subject string, errs []error) error {
	if len(errs) == 0 {
		return nil
	}
	examples := errors.Join(errs[:min(3, len(errs))]...)
	return fmt.Errorf("%d keys failed the check of their %s, for example:\n%w", len(errs), subject, examples)
}

// checkKey checks the history of one key. The error lists the operations around the first contradiction.
func checkKey(h history, checksTokens bool) error {
	h = h.filter(func(op operation) bool { return op.outcome != failed })
	// Snapshots are recorded late, when their backup is restored.
	slices.SortStableFunc(h, func(a, b operation) int { return cmp.Compare(a.end, b.end) })
	var ops, firstHalves []porcupine.Operation
	for _, op := range h {
		end := int64(op.end)
		if op.outcome == unknown {
			end = math.MaxInt64
		}
		if op.method == create && op.outcome == observed && op.result.value == "" {
			op.method = get
			half := porcupine.Operation{Input: valueExists{}, Call: int64(op.start), Return: end}
			firstHalves = append(firstHalves, half)
		}
		ops = append(ops, porcupine.Operation{Input: op, Call: int64(op.start), Return: end})
	}
	ops = append(ops, firstHalves...)
	ops = append(ops, porcupine.Operation{Input: endOfHistory{}, Call: math.MaxInt64 - 2, Return: math.MaxInt64 - 1})
	model := porcupine.Model{
		Init: func() any { return register{} },
		Step: func(state, input, _ any) (bool, any) {
			switch op := input.(type) {
			case operation:
				return state.(register).step(op, checksTokens)
			case valueExists:
				return state.(register).value != "", state
			default:
				return true, register{hasEnded: true}
			}
		},
	}
	switch porcupine.CheckOperationsTimeout(model, ops, checkTimeout) {
	case porcupine.Ok:
		return nil
	case porcupine.Unknown:
		return fmt.Errorf("checking the %d operations of %s timed out", len(h), h[0].key)
	}
	err := errNotLinearizable
	if checksTokens {
		err = errWrongToken
	}
	_, info := porcupine.CheckOperationsVerbose(model, ops, checkTimeout)
	return fmt.Errorf("%w; %s", err, describeContradiction(h, info.PartialLinearizations()[0]))
}

// describeContradiction lists the first completed operation that the longest valid order omits, and its
// neighbours. An order is a list of indexes into h.
func describeContradiction(h history, orders [][]int) string {
	longest := slices.MaxFunc(append(orders, nil), func(a, b []int) int { return len(a) - len(b) })
	for index, op := range h {
		if op.outcome != unknown && !slices.Contains(longest, index) {
			return fmt.Sprintf("no valid order includes\n%v\namong\n%v", op, h[max(0, index-8):min(len(h), index+4)])
		}
	}
	return h.String()
}
