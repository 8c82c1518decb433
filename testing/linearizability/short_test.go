package linearizability

import (
	"errors"
	"slices"
	"testing"
	"time"
)

func TestHistoryIsLinearizableUnderEveryFault(t *testing.T) {
	c := startCluster(t, releaseIn(t, "DYNAMO_BINARIES"), "--upgrade-finished")
	recorded := runEveryFault(c, nil).byKey()[keyName(0)]

	// A control: the same history must be rejected once the result of its last replaced write is altered.
	writes := recorded.filter(func(op operation) bool { return op.method == replace && op.outcome == written })
	replaced := writes[len(writes)-1].expected.value
	index := slices.IndexFunc(recorded, func(op operation) bool { return op.value == replaced })
	for want, wrongOutcome := range map[error]outcome{errNotLinearizable: failed, errWrongToken: written} {
		altered := slices.Clone(recorded)
		altered[index].outcome, altered[index].result.token = wrongOutcome, 1
		if err := check(altered, nil); !t.Failed() && !errors.Is(err, want) {
			t.Errorf("the check of an altered history returned %v, want %v", err, want)
		}
	}
}

// runEveryFault injects each kind of fault once, and checks the history.
func runEveryFault(c *cluster, initial map[string]string) history {
	random := newRandom(c.t, 1)
	return runChecked(c, initial, func(w *workload) {
		for _, f := range slices.Concat(minorityFaults, []fault{freezeMajority, killAll, wipe, scaleOut, scaleIn}) {
			w.inject(f, pick(random, c.nodes), time.Second)
		}
	})
}
