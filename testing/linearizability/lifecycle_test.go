package linearizability

import (
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"testing"
	"time"
)

func TestLifecycleKeepsDataAndFencingTokens(t *testing.T) {
	current := releaseIn(t, "DYNAMO_BINARIES")
	first := current
	if os.Getenv("DYNAMO_RELEASED") != "" {
		first = releaseIn(t, "DYNAMO_RELEASED")
	}
	random := newRandom(t, 1)
	runLifecycle(startCluster(t, first), current, newPlan(random, 0), random)
}

func TestLifecyclePlanHasEveryKindOfStep(t *testing.T) {
	for seed := range uint64(200) {
		plan := newPlan(rand.New(rand.NewPCG(seed, 0)), 0)
		for _, want := range repeatableSteps {
			if !slices.ContainsFunc(plan, func(s step) bool { return s.name == want.name }) {
				t.Fatalf("the plan of SEED=%d lacks %v: %v", seed, want, plan)
			}
		}
	}
}

// Each round starts again from the older release. Its seed follows that of the previous round, so SEED can
// replay a failed round first.
func TestSoakLifecycleKeepsDataAndFencingTokens(t *testing.T) {
	older, current := releaseIn(t, "DYNAMO_RELEASED"), releaseIn(t, "DYNAMO_BINARIES")
	seed := numberIn(t, "SEED", uint64(rand.Uint32()))
	end := now() + time.Duration(numberIn(t, "LIFECYCLE_MINUTES", 5))*time.Minute
	for round := 1; round == 1 || (now() < end && !t.Failed()); round, seed = round+1, seed+1 {
		t.Run(fmt.Sprint("round", round), func(t *testing.T) {
			t.Logf("SEED=%d", seed)
			random := rand.New(rand.NewPCG(seed, 0))
			runLifecycle(startCluster(t, older), current, newPlan(random, 15), random)
		})
	}
}
