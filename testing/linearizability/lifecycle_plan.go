package linearizability

import (
	"math/rand/v2"
	"slices"
)

// A step is an administrative action in a lifecycle.
type step struct {
	name string
	run  func(*lifecycle)
	// simulate applies the step to a planState, and returns false if the step is impossible in that state.
	simulate func(*planState) bool
}

func (s step) String() string { return s.name }

// A planState is the part of a lifecycle's state that decides which steps are possible.
type planState struct {
	addedNodes int
	hasBackup  bool
}

func isAlwaysPossible(*planState) bool { return true }

func needsBackup(s *planState) bool { return s.hasBackup }

var (
	scaleOutStep = step{"scale-out", (*lifecycle).scaleOut, func(s *planState) bool {
		s.addedNodes++
		return s.addedNodes <= 2
	}}
	scaleInStep = step{"scale-in", (*lifecycle).scaleIn, func(s *planState) bool {
		s.addedNodes--
		return s.addedNodes >= 0
	}}
	policyStep  = step{"change-policies", (*lifecycle).changePolicies, isAlwaysPossible}
	exportStep  = step{"export-and-import", (*lifecycle).exportAndImport, isAlwaysPossible}
	upgradeStep = step{"upgrade", (*lifecycle).upgrade, isAlwaysPossible}
	tenantStep  = step{"bulk-load-and-quota", (*lifecycle).runTenant, isAlwaysPossible}
	backupStep  = step{"backup", (*lifecycle).backUp, func(s *planState) bool {
		s.hasBackup = true
		return true
	}}
	restoreStep = step{"restore", (*lifecycle).restoreCluster, func(s *planState) bool {
		s.addedNodes = 0
		return s.hasBackup
	}}
	restoreBucketsStep = step{"restore-into-new-buckets", (*lifecycle).restoreIntoNewBuckets, needsBackup}
	restoreKeysStep    = step{"restore-deleted-keys", (*lifecycle).restoreDeletedKeys, needsBackup}

	// The steps that every plan has at random positions.
	floatingSteps = []step{scaleOutStep, scaleInStep, policyStep, exportStep, restoreBucketsStep, restoreKeysStep,
		tenantStep}
	// The steps that a long plan repeats. Without a backup in between, two restores use the same backup.
	repeatableSteps = slices.Concat(floatingSteps, []step{upgradeStep, backupStep, restoreStep})
)

// newPlan returns every kind of step, and up to repeats more steps, in a random order. Without repeats, the
// first restore uses a backup from before the upgrade, and the second a backup of the restored cluster.
func newPlan(random *rand.Rand, repeats int) []step {
	plan := []step{backupStep, upgradeStep, restoreStep, backupStep, restoreStep}
	for _, s := range floatingSteps {
		plan = insertAtRandom(random, plan, s)
	}
	for range repeats {
		plan = insertAtRandom(random, plan, pick(random, repeatableSteps))
	}
	return plan
}

// insertAtRandom inserts s where all steps remain possible. If there is no such position, it returns plan.
func insertAtRandom(random *rand.Rand, plan []step, s step) []step {
	var candidates [][]step
	for index := range len(plan) + 1 {
		if candidate := slices.Insert(slices.Clone(plan), index, s); isPossible(candidate) {
			candidates = append(candidates, candidate)
		}
	}
	if len(candidates) == 0 {
		return plan
	}
	return pick(random, candidates)
}

func isPossible(plan []step) bool {
	var state planState
	return !slices.ContainsFunc(plan, func(s step) bool { return !s.simulate(&state) })
}
