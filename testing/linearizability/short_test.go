package linearizability

import (
	"errors"
	"fmt"
	"net/http"
	"slices"
	"testing"
	"time"
)

var everyFault = slices.Concat(minorityFaults, []fault{freezeMajority, killAll, wipe, scaleOut, scaleIn})

func TestHistoryIsLinearizableUnderEveryFault(t *testing.T) {
	c := startCluster(t, releaseIn(t, "DYNAMO_BINARIES"))
	recorded := runChecked(c, func(w *workload) { w.injectEach(everyFault) }).byKey()[keyName(0)]

	// A control: the same history must be rejected once the result of a replaced write is altered. That write
	// must be acknowledged, because one with an unknown outcome can take effect after it has ended.
	index := -1
	for _, op := range recorded {
		isReplaced := func(old operation) bool {
			return old.outcome == written && old.value == op.expected.value
		}
		if op.method == replace && op.outcome == written {
			index = max(index, slices.IndexFunc(recorded, isReplaced))
		}
	}
	for want, wrongOutcome := range map[error]outcome{errNotLinearizable: failed, errWrongToken: written} {
		altered := slices.Clone(recorded)
		altered[index].outcome, altered[index].result.token = wrongOutcome, 1
		if err := check(altered); !t.Failed() && !errors.Is(err, want) {
			t.Errorf("the check of an altered history returned %v, want %v", err, want)
		}
	}
}

// A control with real responses: ordinary gets at an isolated node return replaced values.
func TestCheckerRejectsStaleGetsOfAnIsolatedNode(t *testing.T) {
	c := startCluster(t, releaseIn(t, "DYNAMO_BINARIES"))
	// No deletes, because one replica cannot report that a key is absent.
	w, target := newWorkload(c, mix{}), c.nodes[0]
	ordinaryGet := func(key string) (op operation) {
		c.await(target.name+" returns a value of "+key, func() error {
			start := now()
			reply, err := send(waitTimeout, target.ip, "GET", key+"?r=1", "")
			if err == nil && reply.status != http.StatusOK {
				err = fmt.Errorf("%v", reply)
			}
			op = operation{method: get, key: key, start: start, end: now(), outcome: observed, result: reply.version()}
			return err
		})
		return op
	}
	w.start()
	for index := range hotKeyCount {
		ordinaryGet(keyName(index))
	}
	var gets history
	isolate.inject(c, target, func() {
		w.awaitProgress(0)
		for index := range hotKeyCount {
			gets = append(gets, ordinaryGet(keyName(index)))
		}
	})
	recorded := w.stop()
	c.must(check(recorded))
	if err := check(slices.Concat(recorded, gets)); !errors.Is(err, errNotLinearizable) {
		t.Errorf("the check returned %v, want %v for these gets:\n%v", err, errNotLinearizable, gets)
	}
}

// injectEach injects each fault once, at a random node.
func (w *workload) injectEach(faults []fault) {
	random := newRandom(w.cluster.t, 1)
	for _, f := range faults {
		w.inject(f, pick(random, w.cluster.nodes), time.Second)
	}
}
