package linearizability

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"
)

// Each round has a new cluster, because Porcupine's memory use is quadratic in the length of a key's history.
func TestSoakHistoriesAreLinearizableUnderRandomFaults(t *testing.T) {
	random := newRandom(t, rand.Uint64())
	end := now() + time.Duration(numberIn(t, "LINEARIZABILITY_MINUTES", 10))*time.Minute
	for round := 1; round == 1 || (now() < end && !t.Failed()); round++ {
		t.Run(fmt.Sprint("round", round), func(t *testing.T) {
			c := startCluster(t, releaseIn(t, "DYNAMO_BINARIES"))
			runChecked(c, func(w *workload) {
				for _, f := range randomSchedule(random) {
					w.inject(f, pick(random, c.nodes), time.Duration(random.IntN(4000))*time.Millisecond)
				}
			})
		})
	}
}

// randomSchedule returns every fault in random order, while the cluster grows to five nodes and shrinks to
// three. Each ring transition overlaps another fault.
func randomSchedule(random *rand.Rand) (schedule []fault) {
	faults := slices.Concat(minorityFaults, []fault{freezeMajority, killAll, wipe})
	random.Shuffle(len(faults), func(i, j int) { faults[i], faults[j] = faults[j], faults[i] })
	for step, resize := range []fault{scaleOut, scaleOut, scaleIn, scaleIn} {
		overlapping := pick(random, minorityFaults).during(resize, random)
		schedule = append(schedule, faults[2*step], faults[2*step+1], overlapping)
	}
	return append(schedule, faults[8:]...)
}

func TestSoakNoOperationFailsWhileOneNodeIsDown(t *testing.T) {
	c := startCluster(t, releaseIn(t, "DYNAMO_BINARIES"))
	recorded := runChecked(c, func(w *workload) {
		for _, duration := range []time.Duration{0, 3 * time.Second} {
			for _, f := range []fault{freeze, kill, restart} {
				for _, target := range c.nodes {
					w.inject(f, target, duration)
				}
			}
		}
	})
	slowest := slices.MaxFunc(recorded, func(a, b operation) int { return int((a.end - a.start) - (b.end - b.start)) })
	t.Logf("the slowest operation took %v: %v", slowest.end-slowest.start, slowest)
	failures := recorded.filter(func(op operation) bool { return !op.isComplete() })
	if len(failures) > 0 {
		t.Errorf("timing failure: %d operations did not complete within %v (%s). The first are:\n%v",
			len(failures), operationTimeout, loadAverage(), failures[:min(10, len(failures))])
	}
}
