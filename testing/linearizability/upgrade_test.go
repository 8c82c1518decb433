package linearizability

import (
	"encoding/json"
	"net/http"
	"strings"
	"syscall"
	"testing"
)

func TestUpgradeAndRollbackAreLinearizableAndKeepAllData(t *testing.T) {
	previous, current := releaseIn(t, "DYNAMO_RELEASED"), releaseIn(t, "DYNAMO_BINARIES")
	c := startCluster(t, previous)
	d := newDataset(c)
	runChecked(c, func(w *workload) {
		// install replaces the binaries of one node at a time, and checks the data after each.
		install := func(release release, signal syscall.Signal, nodes ...*node) {
			for _, n := range nodes {
				n.install(release, signal)
				w.awaitProgress(0)
				d.writeWithCtl(n)
				d.writeTwice(n)
				d.verify()
			}
		}
		install(current, syscall.SIGTERM, c.nodes[0])
		w.injectEach(minorityFaults)
		install(current, syscall.SIGTERM, c.nodes[1:]...)

		// After a kill, the previous release must also replay the write-ahead log of the current release.
		install(previous, syscall.SIGKILL, c.nodes[:2]...)
		install(previous, syscall.SIGTERM, c.nodes[2])
		install(current, syscall.SIGTERM, c.nodes...)

		c.nodes[0].awaitCtl("finish-upgrade", "--yes")
		c.release = current
		w.injectEach([]fault{killAll, wipe, scaleOut, scaleIn})
		d.verify()
	})
}

func TestUpgradeOfThePreviousReleaseMustBeFinishedFirst(t *testing.T) {
	previous, current := releaseIn(t, "DYNAMO_RELEASED"), releaseIn(t, "DYNAMO_BINARIES")
	c := startCluster(t, previous, "--upgrade-unfinished")
	d, first := newDataset(c), c.nodes[0]
	first.checkRefusesToStart(current)
	_, err := current.ctl("--admin", first.ip+":7702", "--timeout", "60s", "finish-upgrade", "--yes")
	c.must(err)
	for _, n := range c.nodes {
		c.awaitStatus(n, "GET", "default/absent?linearizable", http.StatusNotFound)
	}
	first.install(current, syscall.SIGTERM)
	d.verify()
}

// A dataset makes sequential writes to all replicas and tracks the expected data.
type dataset struct {
	*cluster
	values  map[string]string // By BUCKET/KEY.
	counter int
}

// newDataset creates the counter's bucket, and makes the first writes.
func newDataset(c *cluster) *dataset {
	c.createBucket("counter", "counter")
	d := &dataset{cluster: c, values: map[string]string{}}
	d.writeWithCtl(c.nodes[0])
	return d
}

// writeWithCtl makes writes that every release supports.
func (d *dataset) writeWithCtl(n *node) {
	for _, bucket := range []string{"default", "lww"} {
		value := uniqueID()
		_, err := n.ctl("put", "plain-"+value, value, "--bucket", bucket, "-w", "all")
		d.must(err)
		d.values[bucket+"/plain-"+value] = value
	}
	_, err := n.ctl("update", "counter", "total", "+1", "--bucket", "counter", "-w", "all")
	d.must(err)
	d.counter++
}

// writeTwice sends a put and an increment twice, each with one idempotency key.
func (d *dataset) writeTwice(n *node) {
	id := uniqueID()
	for range 2 {
		put := d.send(n, "PUT", "default/"+id+"?w=all", id, "Idempotency-Key", "put-"+id)
		add := d.send(n, "POST", "counter/total?add=1&w=all", "", "Idempotency-Key", "add-"+id)
		if put.status != http.StatusNoContent || add.status/100 != 2 {
			d.t.Fatalf("idempotent writes returned %v and %v", put, add)
		}
	}
	d.values["default/"+id] = id
	d.counter++
}

func (d *dataset) send(n *node, verb, path, body string, headers ...string) response {
	reply, err := send(waitTimeout, n.ip, verb, path, body, headers...)
	d.must(err)
	return reply
}

// verify reads all data through each node, and compares it with the keys in values.
func (d *dataset) verify() {
	for _, n := range d.nodes {
		found := map[string]string{}
		for _, bucket := range []string{"default", "lww"} {
			for line := range strings.Lines(n.awaitCtl("export", "--bucket", bucket, "--route", "endpoint")) {
				var record struct{ Key, Value string }
				d.must(json.Unmarshal([]byte(line), &record))
				found[bucket+"/"+record.Key] += record.Value
			}
		}
		for key, want := range d.values {
			if found[key] != want {
				d.t.Fatalf("wrong value: %s returned %q for %s, want %q", n.name, found[key], key, want)
			}
		}
		total := strings.TrimSpace(n.awaitCtl("get", "total", "--bucket", "counter"))
		var counter struct{ Typed struct{ Value int } }
		if err := json.Unmarshal([]byte(total), &counter); err != nil || counter.Typed.Value != d.counter {
			d.t.Fatalf("wrong value: %s returned %s for the counter, want %d", n.name, total, d.counter)
		}
	}
}
