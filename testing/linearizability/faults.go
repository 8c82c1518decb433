package linearizability

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"time"
)

// A fault disturbs the cluster, and then ends the disturbance. If a majority remains, it calls hold in
// between. It fails the test if the disturbance had no effect.
type fault struct {
	name   string
	inject func(c *cluster, target *node, hold func())
}

var (
	kill    = fault{"kill", stopWith(syscall.SIGKILL)}
	restart = fault{"clean restart", stopWith(syscall.SIGTERM)}
	killAll = fault{"kill of all nodes", func(c *cluster, _ *node, _ func()) {
		for _, n := range c.nodes {
			n.stop(syscall.SIGKILL)
		}
		for _, n := range c.nodes {
			n.start()
		}
	}}
	freeze = fault{"freeze", func(c *cluster, target *node, hold func()) {
		target.freeze()
		hold()
		c.must(target.checkFrozen())
		target.signal(syscall.SIGCONT)
	}}
	freezeMajority = fault{"freeze of all other nodes", func(c *cluster, target *node, _ func()) {
		for _, n := range c.others(target) {
			n.freeze()
		}
		// Outlasts the clients' timeout, so that writes are still pending when the nodes resume.
		goal := c.timeouts.Load() + clientCount
		c.await("the clients time out", func() error {
			if missing := goal - c.timeouts.Load(); missing > 0 {
				return fmt.Errorf("%d timeouts are missing", missing)
			}
			return nil
		})
		for _, n := range c.others(target) {
			n.signal(syscall.SIGCONT)
		}
	}}
	wipe = fault{"wiped disk", func(c *cluster, target *node, hold func()) {
		target.stop(syscall.SIGKILL)
		c.must(os.RemoveAll(target.dataDir()))
		target.start()
		c.await(target.name+" has lost its identity", func() error {
			if status, _ := target.ctl("status"); !strings.Contains(status, `"state":"unassigned"`) {
				return fmt.Errorf("its status is %s", status)
			}
			return nil
		})
		target.join()
		hold()
	}}

	isolate  = fault{"symmetric partition", partition(true, true, allPeers)}
	cutLink  = fault{"partition between two nodes", partition(true, true, 1)}
	inbound  = fault{"one-way partition of inbound calls", partition(true, false, allPeers)}
	outbound = fault{"one-way partition of outbound calls", partition(false, true, allPeers)}

	scaleOut = fault{"scale-out", func(c *cluster, target *node, hold func()) {
		added := c.addNode()
		added.start()
		added.join()
		target.awaitCtl("change", "commit", "--yes", "--add", added.name)
		hold()
		c.awaitRing(c.nodes)
	}}
	scaleIn = fault{"scale-in", func(c *cluster, target *node, hold func()) {
		target.awaitCtl("change", "commit", "--yes", "--remove", target.name)
		hold()
		c.awaitRing(c.others(target))
		c.setNodes(c.others(target))
		// A removed node exits by itself.
		target.awaitExit()
	}}

	// These faults leave a majority of every key's primaries connected, and can overlap a ring transition.
	minorityFaults = []fault{kill, restart, freeze, isolate, cutLink, inbound, outbound}
)

func stopWith(signal syscall.Signal) func(*cluster, *node, func()) {
	return func(_ *cluster, target *node, hold func()) {
		target.stop(signal)
		hold()
		target.start()
	}
}

const allPeers = 1000

// partition blocks calls between the target and up to peerCount other nodes.
func partition(blocksInbound, blocksOutbound bool, peerCount int) func(*cluster, *node, func()) {
	return func(c *cluster, target *node, hold func()) {
		peers := c.others(target)
		for _, peer := range peers[:min(peerCount, len(peers))] {
			if blocksInbound {
				c.must(target.blockCallsFrom(peer.host))
			}
			if blocksOutbound {
				c.must(peer.blockCallsFrom(target.host))
			}
		}
		hold()
		c.await("the partition drops a packet", func() error {
			if !slices.ContainsFunc(c.nodes, (*node).hasDroppedPackets) {
				return errors.New("no rule has matched")
			}
			return nil
		})
		for _, n := range c.nodes {
			c.must(n.unblock())
		}
	}
}

// during returns a fault that injects inner at another node while outer lasts.
func (inner fault) during(outer fault, random *rand.Rand) fault {
	return fault{inner.name + " during " + outer.name, func(c *cluster, target *node, hold func()) {
		outer.inject(c, target, func() {
			others := c.others(target)
			inner.inject(c, others[random.IntN(len(others))], hold)
		})
	}}
}

// inject applies a fault for at least duration. Writes must succeed both during the fault and after it.
func (w *workload) inject(f fault, target *node, duration time.Duration) {
	c := w.cluster
	c.t.Logf("%.3f: %s at %s (%s); %s", now().Seconds(), f.name, target.name, target.ip, loadAverage())
	f.inject(c, target, func() { w.awaitProgress(duration) })
	c.awaitHealthy()
	w.awaitProgress(0)
}

func pick[T any](random *rand.Rand, items []T) T { return items[random.IntN(len(items))] }

// loadAverage describes the machine's load, which can explain a timing failure but never a wrong history.
func loadAverage() string {
	averages, _ := os.ReadFile("/proc/loadavg")
	lastMinute, _, _ := strings.Cut(string(averages), " ")
	return fmt.Sprintf("load average %s on %d cores", lastMinute, runtime.NumCPU())
}
