package linearizability

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"
)

// nodeConfig shortens background intervals from minutes to seconds, so that hinted handoff, anti-entropy and
// tombstone garbage collection happen during a run. Request and peer timeouts keep their defaults. Eight
// threads give the writer two shards.
const nodeConfig = `
background: {hintsIntervalMs: 300, exchangeIntervalMs: 2000, reapIntervalMs: 1000, reapGraceMs: 1000,
  recoveryDelayMs: 2000, p99TargetMs: 30000}
limits: {blockCacheBytes: 4194304, threads: 8}
log: {format: text}
shutdownGraceS: 5
leaveS: 0
`

// A node is a member with its host, data directory and process.
type node struct {
	*host
	cluster *cluster
	name    string
	release release
	process *exec.Cmd
	exited  chan struct{}
}

type nodeStatus struct {
	NotReadyReason    string   `json:"not_ready_reason"`
	PeersDown         []string `json:"peers_down"`
	PartitionsSuspect int      `json:"partitions_suspect"`
	Data              struct {
		Quarantined []any `json:"set_aside"`
	}
}

func (n *node) dataDir() string { return filepath.Join(n.cluster.dir, n.name) }

func (n *node) logFile() string { return filepath.Join(n.cluster.logs, n.name+".log") }

func (n *node) start() {
	c := n.cluster
	args := []string{filepath.Join(string(n.release), "dynamo-node"), "--config", c.configFile(),
		"--data-dir", n.dataDir(), "--advertise-host", n.ip}
	for _, seed := range c.others(n) {
		args = append(args, "--seed", seed.ip+":7701")
	}
	log, err := os.OpenFile(n.logFile(), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	c.must(err)
	defer log.Close()
	process, exited := n.command(args...), make(chan struct{})
	process.Env, process.Stdout, process.Stderr = n.release.environment(), log, log
	c.must(process.Start())
	n.process, n.exited = process, exited
	go func() {
		_ = process.Wait()
		close(exited)
	}()
}

// signal fails the test if the process has already exited.
func (n *node) signal(signal syscall.Signal) {
	if err := n.process.Process.Signal(signal); err != nil {
		n.cluster.t.Fatalf("%s has exited unexpectedly: %v", n.name, err)
	}
}

// freeze sends SIGSTOP and waits until it has taken effect. Until then, threads can still serve requests.
func (n *node) freeze() {
	n.signal(syscall.SIGSTOP)
	n.cluster.await(n.name+" is frozen", n.checkFrozen)
}

// checkFrozen returns an error unless all threads of the process are stopped.
func (n *node) checkFrozen() error {
	tasks := fmt.Sprintf("/proc/%d/task", n.process.Process.Pid)
	threads, err := os.ReadDir(tasks)
	for _, thread := range threads {
		status, _ := os.ReadFile(filepath.Join(tasks, thread.Name(), "status"))
		if !strings.Contains(string(status), "\nState:\tT") {
			return fmt.Errorf("thread %s of %s is not stopped", thread.Name(), n.name)
		}
	}
	return err
}

// stop sends SIGKILL or SIGTERM and waits for the exit, which must be clean after SIGTERM.
func (n *node) stop(signal syscall.Signal) {
	n.signal(signal)
	if state := n.awaitExit(); signal == syscall.SIGTERM && !state.Success() {
		n.cluster.t.Fatalf("%s did not stop cleanly: %v", n.name, state)
	}
}

func (n *node) awaitExit() *os.ProcessState {
	select {
	case <-n.exited:
	case <-time.After(waitTimeout):
		n.cluster.t.Fatalf("%s has not exited", n.name)
	}
	return n.process.ProcessState
}

// install restarts the node with the binaries of a release, and waits until the cluster is healthy.
func (n *node) install(release release, signal syscall.Signal) {
	c := n.cluster
	c.t.Logf("%.3f: %s gets %s", now().Seconds(), n.name, release)
	n.stop(signal)
	n.release = release
	n.start()
	c.awaitHealthy()
	n.checkStoreIsKept()
}

// checkStoreIsKept fails the test if the node has quarantined a store. Recovery from the other replicas would
// hide an unreadable store.
func (n *node) checkStoreIsKept() {
	if stores := n.awaitHealthy().Data.Quarantined; len(stores) > 0 {
		n.cluster.t.Fatalf("%s has quarantined its store: %v", n.name, stores)
	}
}

// ctl runs the dynamoctl of the node's release against the node, and returns its JSON output.
func (n *node) ctl(args ...string) (string, error) {
	options := []string{"--admin", n.ip + ":7702", "--endpoint", n.ip + ":7700", "--output", "json"}
	return n.release.ctl(append(options, args...)...)
}

// awaitCtl repeats an idempotent dynamoctl command until it succeeds.
func (n *node) awaitCtl(args ...string) (stdout string) {
	n.cluster.await("dynamoctl succeeds", func() (err error) {
		stdout, err = n.ctl(args...)
		return err
	})
	return stdout
}

// awaitHealthy waits until the node is ready, fully recovered and connected to all members.
func (n *node) awaitHealthy() nodeStatus {
	var report struct{ Nodes [1]nodeStatus }
	n.cluster.await(n.name+" is healthy", func() error {
		stdout, err := n.ctl("status")
		if err == nil {
			err = json.Unmarshal([]byte(stdout), &report)
		}
		if s := report.Nodes[0]; err == nil && (s.NotReadyReason != "" || len(s.PeersDown)+s.PartitionsSuspect > 0) {
			err = fmt.Errorf("%+v", s)
		}
		return err
	})
	return report.Nodes[0]
}

// join assigns the member ID to an empty node.
func (n *node) join() { n.awaitCtl("join", "--cluster-id", n.cluster.id, "--member-id", n.name) }
