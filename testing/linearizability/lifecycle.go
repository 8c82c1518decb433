package linearizability

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"syscall"
	"time"
)

// A lifecycle performs administrative steps while conditional and unconditional clients run. Their histories
// continue when a restore replaces the cluster.
type lifecycle struct {
	*cluster
	random    *rand.Rand
	current   release // The release that upgrades and restores install.
	registers *workload
	data      *dataWorkload
	leases    leases
	backup    backup // The latest backup.
}

// runLifecycle performs the steps of a plan and checks the histories, even if a step fails.
func runLifecycle(c *cluster, current release, plan []step, random *rand.Rand) {
	c.t.Logf("the plan is %v", plan)
	l := &lifecycle{cluster: c, random: random, current: current}
	l.registers, l.data = newWorkload(c, allOperations), newDataWorkload(c)
	// Leaves most of the CPU time to the steps.
	l.registers.pauseMax = 250 * time.Millisecond
	l.leases.workload = l.registers
	defer func() {
		l.data.stop()
		if err := check(l.registers.stop()); err != nil {
			c.t.Error(err)
		}
	}()
	l.startClients()
	l.awaitProgress()
	for _, s := range plan {
		// The short TTL ends during one of the next steps.
		l.data.writeExpiringKeys(pick(random, []time.Duration{time.Second, 5 * time.Second}))
		c.t.Logf("%.3f: %v; %s", now().Seconds(), s, loadAverage())
		s.run(l)
		c.awaitHealthy()
		l.awaitProgress()
		l.data.verify()
	}
	l.registers.awaitEveryKind()
	l.data.awaitCounts(nil, 3, failed)
	l.registers.stop()
	l.registers.readAllKeys()
	c.t.Logf("conditional operations: %v", l.registers.history.counts())
	c.t.Logf("unconditional writes: %v", l.data.currentCounts())
}

func (l *lifecycle) startClients() {
	l.data.start()
	// The leases go first: a write of another key could raise their partition's round, and hide a low token.
	l.leases.acquireAndRelease()
	l.registers.start()
}

func (l *lifecycle) awaitProgress() {
	l.data.awaitProgress()
	l.registers.awaitProgress(0)
}

// ctl runs dynamoctl once against a random node, and fails the test if the command fails.
func (l *lifecycle) ctl(args ...string) string {
	n := l.nodes[rand.N(len(l.nodes))]
	stdout, err := n.ctl(append([]string{"--timeout", "60s"}, args...)...)
	l.must(err)
	return stdout
}

func (l *lifecycle) scaleOut() { scaleOut.inject(l.cluster, pick(l.random, l.nodes), l.awaitProgress) }

func (l *lifecycle) scaleIn() { scaleIn.inject(l.cluster, pick(l.random, l.nodes), l.awaitProgress) }

// upgrade restarts one node at a time with the current release, and finishes the upgrade.
func (l *lifecycle) upgrade() {
	l.release = l.current
	for _, n := range l.nodes {
		n.install(l.current, syscall.SIGTERM)
		l.awaitProgress()
	}
	l.ctl("finish-upgrade", "--yes")
}

// changePolicies changes the settings that affect no guarantee: read repair, a higher R, and a distant TTL.
func (l *lifecycle) changePolicies() {
	readRepair := func() string { return pick(l.random, []string{"async", "blocking", "off"}) }
	l.ctl("bucket", "set", "lww", "--conflict", "lww", "--read-repair", readRepair())
	for _, rule := range conflictRules {
		l.ctl("bucket", "set", dataBucket(rule), "--conflict", rule, "--read-repair", readRepair(),
			"-r", pick(l.random, []string{"2", "3"}), "--ttl", pick(l.random, []string{"never", "7d"}))
	}
}

type policy struct {
	Name, Conflict string
	ReadRepair     string `json:"read_repair"`
	ReadQuorum     int    `json:"read_quorum"`
	TTL            int64  `json:"ttl_ms"`
}

// policies returns a node's policies for the buckets that changePolicies changes.
func (l *lifecycle) policies(n *node) []policy {
	var list struct{ Buckets []policy }
	l.must(json.Unmarshal([]byte(n.awaitCtl("bucket", "list")), &list))
	return slices.DeleteFunc(list.Buckets, func(p policy) bool {
		return p.Name != "lww" && p.Name != dataBucket(p.Conflict)
	})
}

// exportAndImport copies each bucket of the unconditional clients into a new bucket, through a file.
func (l *lifecycle) exportAndImport() {
	l.data.writeExpiringKeys(24 * time.Hour)
	suffix := fmt.Sprint("-import-", uniqueID())
	file := func(rule string) string { return filepath.Join(l.dir, rule+suffix+".ndjson") }
	period := interval{start: now()}
	for _, rule := range conflictRules {
		l.ctl("export", file(rule), "--bucket", dataBucket(rule))
	}
	period.end = now()
	for _, rule := range conflictRules {
		l.createBucket(dataBucket(rule)+suffix, rule)
		l.ctl("import", file(rule), "--bucket", dataBucket(rule)+suffix)
	}
	l.data.verifyCopy(suffix, l.data.logs, period)
}
