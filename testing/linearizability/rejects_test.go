package linearizability

import (
	"os"
	"strings"
	"syscall"
	"testing"
)

// The remedy that nodes and dynamoctl must name.
const fullRestart = "stop all members"

// DYNAMO_RELEASED is a release before format generation 5.
func TestRejectsRollingUpgradeOfOlderGenerationButOpensItsData(t *testing.T) {
	older, current := releaseIn(t, "DYNAMO_RELEASED"), releaseIn(t, "DYNAMO_BINARIES")
	c := startCluster(t, older)
	d, first := newDataset(c), c.nodes[0]

	status, _ := current.ctl("--admin", first.ip+":7702", "status")
	if !strings.Contains(status, "too old for a rolling upgrade") {
		t.Errorf("the status does not report the older release: %s", status)
	}
	_, err := current.ctl("--admin", first.ip+":7702", "finish-upgrade", "--yes")
	if err == nil || !strings.Contains(err.Error(), fullRestart) {
		t.Errorf("finish-upgrade returned %v, want an error that names the steps", err)
	}

	first.checkRefusesToStart(current)
	d.writeWithCtl(first)
	d.verify()

	for _, n := range c.nodes {
		n.stop(syscall.SIGTERM)
	}
	for _, n := range c.nodes {
		n.release = current
		n.start()
	}
	for _, n := range c.nodes {
		n.checkStoreIsKept()
	}
	d.verify()
	// Conditional writes are linearizable without finish-upgrade.
	runChecked(c, func(w *workload) { w.injectEach([]fault{kill}) })
}

// checkRefusesToStart restarts the node with a release that must exit with an error and name the remedy. It then
// checks that the node's own release still starts with its store.
func (n *node) checkRefusesToStart(newer release) {
	c, own := n.cluster, n.release
	n.stop(syscall.SIGTERM)
	n.release = newer
	n.start()
	state := n.awaitExit()
	log, err := os.ReadFile(n.logFile())
	c.must(err)
	if state.ExitCode() <= 0 || !strings.Contains(string(log), fullRestart) {
		c.t.Fatalf("%s must fail and name the steps, but has ended with %v", n.name, state)
	}
	n.release = own
	n.start()
	c.awaitHealthy()
	n.checkStoreIsKept()
}
