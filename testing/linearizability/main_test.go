package linearizability

import (
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"strconv"
	"syscall"
	"testing"
)

// TestMain runs the tests in a child process with a network namespace of its own, so that they neither change
// nor reach the machine's network.
func TestMain(m *testing.M) {
	const marker = "DYNAMO_TEST_IN_NAMESPACE"
	if os.Getenv(marker) != "" {
		os.Exit(m.Run())
	}
	child := exec.Command("sh", append([]string{"-ec", createBridge + `; exec "$@"`, "sh"}, os.Args...)...)
	child.Env, child.Stdout, child.Stderr = append(os.Environ(), marker+"=1"), os.Stdout, os.Stderr
	child.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET, Pdeathsig: syscall.SIGKILL}
	if err := child.Start(); err != nil {
		fmt.Println("cannot create a network namespace; these tests need root:", err)
		os.Exit(1)
	}
	if child.Wait() != nil {
		os.Exit(1)
	}
}

// releaseIn returns the binaries in the directory that an environment variable names.
func releaseIn(t *testing.T, variable string) release {
	dir := os.Getenv(variable)
	if _, err := os.Stat(dir + "/dynamo-node"); err != nil {
		t.Fatalf("%s must be the absolute path of a directory with dynamo-node and dynamoctl: %v", variable, err)
	}
	return release(dir)
}

// numberIn returns the value of an environment variable, or fallback if it is empty.
func numberIn(t *testing.T, variable string, fallback uint64) uint64 {
	if os.Getenv(variable) == "" {
		return fallback
	}
	number, err := strconv.ParseUint(os.Getenv(variable), 10, 64)
	if err != nil {
		t.Fatalf("%s must be a number: %v", variable, err)
	}
	return number
}

// newRandom returns the generator that chooses faults, lifecycle steps and their targets.
func newRandom(t *testing.T, defaultSeed uint64) *rand.Rand {
	seed := numberIn(t, "SEED", defaultSeed)
	t.Logf("SEED=%d", seed)
	return rand.New(rand.NewPCG(seed, 0))
}

// runChecked runs a scenario under the full workload and checks the history, even if the scenario fails.
func runChecked(c *cluster, scenario func(*workload)) history {
	w := newWorkload(c, allOperations)
	w.start()
	defer func() {
		if err := check(w.stop()); err != nil {
			c.t.Error(err)
		}
	}()
	w.awaitProgress(0)
	scenario(w)
	w.awaitEveryKind()
	w.stop()
	w.readAllKeys()
	c.t.Logf("%d operations: %v", len(w.history), w.history.counts())
	return w.history
}
