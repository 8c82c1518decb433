package linearizability

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"
)

const waitTimeout = 3 * time.Minute

// A cluster has a replication factor of 3. Its methods fail the test, so they must run on its goroutine.
type cluster struct {
	t         *testing.T
	id        string
	release   release // The release of new nodes.
	dir, logs string
	nodes     []*node
	nodeCount int                      // Includes removed nodes.
	addresses atomic.Pointer[[]string] // The IP addresses of nodes, for clients.
	timeouts  atomic.Int64             // Operations that ended without a result.
}

// startCluster starts three nodes, and passes flags to `dynamoctl bootstrap`. The logs are kept if the
// test fails.
func startCluster(t *testing.T, release release, flags ...string) *cluster {
	logs, err := os.MkdirTemp(os.Getenv("DYNAMO_TEST_LOGS"), strings.ReplaceAll(t.Name(), "/", "-")+"-")
	c := &cluster{t: t, release: release, dir: t.TempDir(), logs: logs}
	c.must(err)
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("the logs and the history are in %s; its time 0 is %v", logs, testStart.UTC())
		} else {
			c.must(os.RemoveAll(logs))
		}
	})
	c.must(os.WriteFile(c.configFile(), []byte(nodeConfig), 0o644))
	c.bootstrap(8, flags...)
	c.createBucket("lww", "lww")
	return c
}

// bootstrap forms a cluster with a new ID from three new nodes.
func (c *cluster) bootstrap(partitions int, flags ...string) {
	c.id = fmt.Sprintf("11111111-2222-4333-8444-%012d", c.nodeCount)
	bootstrap := []string{"bootstrap", "--cluster-id", c.id, "--partitions", fmt.Sprint(partitions)}
	for range 3 {
		n := c.addNode()
		bootstrap = append(bootstrap, "--member", n.name+",peer="+n.ip+":7701")
	}
	for _, n := range c.nodes {
		n.start()
	}
	c.nodes[0].awaitCtl(slices.Concat(bootstrap, flags, []string{"--member-id", c.nodes[0].name})...)
	for _, n := range c.nodes[1:] {
		n.join()
	}
	c.awaitHealthy()
}

// destroy kills all nodes and deletes their data. No client may run until the next bootstrap.
func (c *cluster) destroy() {
	for _, n := range c.nodes {
		n.stop(syscall.SIGKILL)
		c.must(os.RemoveAll(n.dataDir()))
	}
	c.setNodes(nil)
}

func (c *cluster) configFile() string { return filepath.Join(c.dir, "node.yaml") }

// createBucket creates a bucket with a conflict rule, and waits until all nodes have its policy.
func (c *cluster) createBucket(name, conflict string) {
	c.nodes[0].awaitCtl("bucket", "set", name, "--conflict", conflict)
	for _, n := range c.nodes {
		c.await(n.name+" has the bucket policy", func() error {
			list, err := n.ctl("bucket", "list")
			if err == nil && !strings.Contains(list, `"name":"`+name+`"`) {
				err = fmt.Errorf("its buckets are %s", list)
			}
			return err
		})
	}
}

// addNode creates a node without starting it.
func (c *cluster) addNode() *node {
	host, err := newHost()
	c.must(err)
	c.nodeCount++
	n := &node{host: host, cluster: c, name: fmt.Sprint("n", c.nodeCount), release: c.release}
	c.t.Cleanup(func() {
		if n.process != nil {
			_ = n.process.Process.Kill()
			<-n.exited
		}
		host.close()
	})
	c.setNodes(append(c.nodes, n))
	return n
}

func (c *cluster) setNodes(nodes []*node) {
	var addresses []string
	for _, n := range nodes {
		addresses = append(addresses, n.ip)
	}
	c.nodes = nodes
	c.addresses.Store(&addresses)
}

// address returns the IP address of the node at index, modulo the number of nodes. Safe for concurrent use.
func (c *cluster) address(index int) string {
	addresses := *c.addresses.Load()
	return addresses[index%len(addresses)]
}

func (c *cluster) others(n *node) []*node {
	return slices.DeleteFunc(slices.Clone(c.nodes), func(other *node) bool { return other == n })
}

func (c *cluster) awaitHealthy() {
	for _, n := range c.nodes {
		n.awaitHealthy()
	}
}

// awaitRing waits until all nodes have finished the transition to a ring of exactly these nodes.
func (c *cluster) awaitRing(members []*node) {
	for _, n := range members {
		c.await(n.name+" has finished the ring transition", func() error {
			var change struct {
				Base         struct{ Members []string }
				IsInProgress bool `json:"under_way"`
			}
			stdout, err := n.ctl("change", "status")
			if err == nil {
				err = json.Unmarshal([]byte(stdout), &change)
			}
			if err == nil && (change.IsInProgress || len(change.Base.Members) != len(members)) {
				err = fmt.Errorf("its status is %s", stdout)
			}
			return err
		})
	}
}

// awaitStatus repeats a request without a body until its response has the status.
func (c *cluster) awaitStatus(n *node, verb, path string, status int) {
	c.await(fmt.Sprintf("%s %s returns %d at %s", verb, path, status, n.name), func() error {
		reply, err := send(waitTimeout, n.ip, verb, path, "")
		if err == nil && reply.status != status {
			err = fmt.Errorf("%v", reply)
		}
		return err
	})
}

// await polls until condition returns nil, and fails the test after waitTimeout.
func (c *cluster) await(description string, condition func() error) {
	deadline := now() + waitTimeout
	for err := condition(); err != nil; err = condition() {
		if now() > deadline {
			c.t.Fatalf("timed out waiting until %s: %v (%s)", description, err, loadAverage())
		}
		time.Sleep(100 * time.Millisecond)
	}
}

func (c *cluster) must(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}
