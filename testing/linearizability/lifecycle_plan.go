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

// A planState is the part of a lifecycle's state that decides which steps are possible. It starts with an
// unfinished upgrade, so that a plan is valid for any first cluster.
type planState struct {
	addedNodes         int
	isLinearizable     bool
	hasRegisters       bool // True once the conditional clients have run.
	hasBackup          bool
	backupHasRegisters bool
}

func isAlwaysPossible(*planState) bool { return true }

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
	finishStep  = step{"finish-upgrade", (*lifecycle).finishUpgrade, func(s *planState) bool {
		s.isLinearizable, s.hasRegisters = true, true
		return true
	}}
	backupStep = step{"backup", (*lifecycle).backUp, func(s *planState) bool {
		s.hasBackup, s.backupHasRegisters = true, s.hasRegisters
		return true
	}}
	restoreStep           = newRestoreStep("restore", upgradeFinished)
	restoreUnfinishedStep = newRestoreStep("restore-before-finish-upgrade", upgradeUnfinished)
	restoreBucketsStep    = step{"restore-into-new-buckets", (*lifecycle).restoreIntoNewBuckets,
		func(s *planState) bool { return s.hasBackup }}
	restoreKeysStep = step{"restore-deleted-keys", (*lifecycle).restoreDeletedKeys,
		func(s *planState) bool { return s.backupHasRegisters && s.isLinearizable }}
	tenantStep = step{"bulk-load-and-quota", (*lifecycle).runTenant, func(s *planState) bool { return s.isLinearizable }}

	// The steps that every plan has at random positions.
	floatingSteps = []step{scaleOutStep, scaleInStep, policyStep, exportStep, restoreBucketsStep, restoreKeysStep,
		tenantStep}
	// The steps that a long plan repeats. Without a backup in between, two restores use the same backup.
	repeatableSteps = slices.Concat(floatingSteps, []step{upgradeStep, backupStep, restoreStep})
)

func newRestoreStep(name string, state upgradeState) step {
	return step{name, func(l *lifecycle) { l.restoreCluster(state) }, func(s *planState) bool {
		s.addedNodes, s.isLinearizable = 0, state == upgradeFinished
		return s.hasBackup && s.hasRegisters
	}}
}

// newPlan returns every kind of step, and up to repeats more steps, in a random order. Without repeats, the
// first restore uses a backup from before the upgrade, and the other two use backups of restored clusters.
func newPlan(random *rand.Rand, repeats int) []step {
	recoveries := [][]step{{backupStep, restoreStep}, {backupStep, restoreUnfinishedStep, finishStep}}
	first := random.IntN(2)
	plan := slices.Concat([]step{backupStep, upgradeStep, finishStep, restoreStep}, recoveries[first], recoveries[1-first])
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
