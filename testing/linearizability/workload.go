package linearizability

import (
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"
)

const (
	clientCount = 8
	// Clients race for the hot keys. The others are idle for long enough to be moved, repaired and
	// garbage-collected between operations.
	hotKeyCount = 4
	keyCount    = 64
)

// keyName returns a key of the workload. Half of the keys are in a `siblings` bucket, half in `lww`.
func keyName(index int) string { return fmt.Sprint([]string{"default", "lww"}[index%2], "/key", index) }

// A mix is the composition of a workload, in percent.
type mix struct {
	gets          int // Of all operations.
	deletes       int // Of the writes to existing values.
	lostResponses int // Of the writes. The client retries at the next node.
	lateAttempts  int // Of the completed writes. Another attempt arrives later, and must have no effect.
}

var allOperations = mix{gets: 25, deletes: 25, lostResponses: 5, lateAttempts: 10}

// A workload is a group of running clients.
type workload struct {
	cluster *cluster
	mix     mix
	// A client's longest pause between keys. It limits the CPU load and the size of the history.
	pauseMax   time.Duration
	clients    sync.WaitGroup
	isStopping atomic.Bool
	writes     atomic.Int64 // Successful writes.
	mutex      sync.Mutex
	history    history
}

func newWorkload(c *cluster, mix mix) *workload {
	w := &workload{cluster: c, mix: mix, pauseMax: 30 * time.Millisecond}
	// Keeps the history even if a fault ends the test early.
	c.t.Cleanup(func() {
		path := filepath.Join(c.logs, "history.txt")
		c.must(os.WriteFile(path, []byte(w.stop().String()), 0o644))
	})
	return w
}

// start starts new clients, which have no ETags. After stop, they continue the same history.
func (w *workload) start() {
	w.isStopping.Store(false)
	for id := range clientCount {
		client := &client{id: id, cluster: w.cluster, node: id, lostResponses: w.mix.lostResponses}
		w.clients.Go(func() { w.runClient(client) })
	}
}

func (w *workload) runClient(c *client) {
	lastSeen := map[string]version{}
	for !w.isStopping.Load() {
		key := keyName(rand.N(hotKeyCount))
		if rand.N(4) == 0 {
			key = keyName(rand.N(keyCount))
		}
		// Returns clients to nodes that they have left, including frozen and isolated nodes.
		if rand.N(8) == 0 {
			c.node++
		}
		for range 3 {
			op := w.record(c.execute(w.mix.choose(key, lastSeen[key])))
			if !op.isComplete() {
				continue
			}
			lastSeen[key] = op.result
			if op.method != get && rand.N(100) < w.mix.lateAttempts {
				w.clients.Go(func() { w.sendLateAttempt(op) })
			}
		}
		time.Sleep(rand.N(w.pauseMax))
	}
}

// sendLateAttempt imitates a first attempt that the network or a frozen node has delayed past its retry.
func (w *workload) sendLateAttempt(op operation) {
	time.Sleep(rand.N(time.Second))
	_, _ = attempt(op, w.cluster.address(rand.Int()), operationTimeout)
}

func (m mix) choose(key string, lastSeen version) operation {
	switch {
	case rand.N(100) < m.gets:
		return operation{method: get, key: key}
	case lastSeen.value == "":
		return operation{method: create, key: key, value: uniqueID()}
	case rand.N(100) < m.deletes:
		return operation{method: remove, key: key, expected: lastSeen}
	default:
		return operation{method: replace, key: key, expected: lastSeen, value: uniqueID()}
	}
}

func (w *workload) record(op operation) operation {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	w.history = append(w.history, op)
	if op.outcome == written {
		w.writes.Add(1)
	}
	return op
}

// awaitProgress waits until 30 more writes have succeeded and at least duration has passed.
func (w *workload) awaitProgress(duration time.Duration) {
	goal, end := w.writes.Load()+30, now()+duration
	w.cluster.await("conditional writes succeed", func() error {
		if missing := goal - w.writes.Load(); missing > 0 || now() < end {
			return fmt.Errorf("%d writes are missing", missing)
		}
		return nil
	})
}

// awaitEveryKind waits until the history has enough operations of each kind for a meaningful check.
func (w *workload) awaitEveryKind() {
	w.cluster.await("the history has every kind of operation", func() error {
		w.mutex.Lock()
		defer w.mutex.Unlock()
		counts := w.history.counts()
		for _, label := range []string{"get observed", "create written", "create observed", "replace written",
			"replace observed", "delete written", "delete observed", "retry written"} {
			if counts[label] < 10 {
				return fmt.Errorf("it has %d of the kind %q", counts[label], label)
			}
		}
		return nil
	})
}

// stop ends the clients and returns their history.
func (w *workload) stop() history {
	w.isStopping.Store(true)
	w.clients.Wait()
	return w.history
}

// readAllKeys adds a successful get of every key to the history, to detect the loss of a last write.
func (w *workload) readAllKeys() {
	for index := range keyCount {
		w.read(keyName(index))
	}
}

// read adds a successful get to the history, and returns its result.
func (w *workload) read(key string) (current version) {
	w.cluster.await("a linearizable get succeeds", func() error {
		op := w.execute(operation{method: get, key: key})
		if current = op.result; op.outcome != observed {
			return fmt.Errorf("%v", op)
		}
		return nil
	})
	return current
}

// execute runs and records an operation of the test itself, at any node and with the longest timeouts.
func (w *workload) execute(op operation) operation {
	c := client{id: clientCount, cluster: w.cluster, node: rand.N(1000), doublings: doublingsMax}
	return w.record(c.execute(op))
}

// delete deletes a key conditionally, unless it is absent.
func (w *workload) delete(key string) {
	w.cluster.await(key+" is deleted", func() error {
		current := w.read(key)
		if current.value == "" {
			return nil
		}
		if op := w.execute(operation{method: remove, key: key, expected: current}); op.outcome != written {
			return fmt.Errorf("%v", op)
		}
		return nil
	})
}
