package linearizability

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	dataClientCount = 4
	// Per bucket. Only the first half is ever deleted, so that the others keep content for the whole run.
	dataKeyCount = 4
	// Limits the output of a failed test.
	dataErrorsMax = 5
)

// writeLogs has the writes to one cluster. It starts with the restored content, if there is any.
type writeLogs map[dataKey]*writeLog

// A dataWorkload is a group of clients that write unconditionally to every kind of bucket, and check each get.
type dataWorkload struct {
	cluster    *cluster
	clients    sync.WaitGroup
	isStopping atomic.Bool
	keys       []dataKey // All keys, in any cluster. Only the test's goroutine uses them.

	mutex      sync.Mutex // Guards the remaining fields, and the logs of earlier clusters.
	logs       writeLogs
	counts     map[string]int // By labels such as "set written".
	errorCount int
}

// newDataWorkload creates the buckets, without starting clients.
func newDataWorkload(c *cluster) *dataWorkload {
	d := &dataWorkload{cluster: c, logs: writeLogs{}, counts: map[string]int{}}
	for _, rule := range conflictRules {
		c.createBucket(dataBucket(rule), rule)
		for index := range dataKeyCount {
			d.keys = append(d.keys, dataKey{rule, fmt.Sprint("key", index)})
		}
	}
	c.t.Cleanup(d.stop)
	return d
}

// of returns the log of a key, and creates it if necessary.
func (logs writeLogs) of(key dataKey) *writeLog {
	if logs[key] == nil {
		logs[key] = &writeLog{}
	}
	return logs[key]
}

func (d *dataWorkload) start() {
	d.isStopping.Store(false)
	for range dataClientCount {
		d.clients.Go(func() {
			for !d.isStopping.Load() {
				d.visitKey()
				// Limits the CPU load and the size of the logs.
				time.Sleep(rand.N(80 * time.Millisecond))
			}
		})
	}
}

func (d *dataWorkload) stop() {
	d.isStopping.Store(true)
	d.clients.Wait()
}

// visitKey reads and checks a random key at a random node, and then writes it there. The get keeps writes away
// from nodes that are down, because each unknown outcome weakens the check.
func (d *dataWorkload) visitKey() {
	index, node := rand.N(dataKeyCount), rand.N(1000)
	key := dataKey{conflictRules[rand.N(len(conflictRules))], fmt.Sprint("key", index)}
	ip := d.cluster.address(node)
	r, err := readKey(ip, dataBucket(key.rule), key)
	if err != nil {
		return
	}
	d.check(d.logs, dataBucket(key.rule), key, r, r.interval)

	update := newUpdate(key.rule)
	switch choice := rand.N(10); {
	// A flag is cleared by writing false.
	case choice == 0 && index < dataKeyCount/2 && key.rule != "flag":
		d.record(key, newDelete(), func(r request) outcome { return r.send(ip, key) })
	case choice == 1:
		// The quorum exceeds the number of replicas, so the node must reject the write.
		update.query.Set("w", "9")
		d.record(key, update, func(r request) outcome { return r.send(ip, key) })
	case choice < 5:
		d.record(key, update, func(r request) outcome {
			id := uniqueID()
			outcome := r.send(ip, key, "Idempotency-Key", id)
			// Imitates a lost response. The retry of an acknowledged write must have no effect.
			if outcome == written {
				r.send(d.cluster.address(node+1), key, "Idempotency-Key", id)
			}
			return outcome
		})
	default:
		d.record(key, update, func(r request) outcome { return r.send(ip, key) })
	}
}

// record logs a write before it calls send, so that concurrent gets may return the write.
func (d *dataWorkload) record(key dataKey, r request, send func(request) outcome) outcome {
	w := r.effect
	w.start, w.outcome = now(), unknown
	ttl, _ := time.ParseDuration(r.query.Get("ttl"))
	if ttl > 0 {
		w.expiry = interval{w.start + ttl - clockTolerance, never}
	}
	d.mutex.Lock()
	log := d.logs.of(key)
	index := len(*log)
	*log = append(*log, w)
	d.mutex.Unlock()

	w.outcome = send(r)
	w.end = now()
	if ttl > 0 && w.outcome == written {
		w.expiry.end = w.end + ttl + clockTolerance
	}
	d.mutex.Lock()
	defer d.mutex.Unlock()
	(*log)[index] = w
	d.counts[fmt.Sprint(key.rule, " ", w.outcome)]++
	return w.outcome
}

// writeExpiringKeys writes a new key with a TTL to each bucket.
func (d *dataWorkload) writeExpiringKeys(ttl time.Duration) {
	for _, rule := range conflictRules {
		d.cluster.await("a write with a TTL succeeds", func() error {
			key, update := dataKey{rule, "expiring-" + uniqueID()}, newUpdate(rule)
			update.query.Set("ttl", fmt.Sprint(ttl.Milliseconds(), "ms"))
			d.keys = append(d.keys, key)
			ip := d.cluster.address(rand.Int())
			if outcome := d.record(key, update, func(r request) outcome { return r.send(ip, key) }); outcome != written {
				return fmt.Errorf("its outcome in %s is %s", dataBucket(rule), outcome)
			}
			return nil
		})
	}
}

// check fails the test unless r is a possible content of the key during period.
func (d *dataWorkload) check(logs writeLogs, bucket string, key dataKey, r reading, period interval) {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	log := *logs.of(key)
	if err := log.check(r, period); err != nil && d.errorCount < dataErrorsMax {
		d.errorCount++
		recent := slices.DeleteFunc(slices.Clone(log), func(w write) bool { return w.start > period.end })
		d.cluster.t.Errorf("wrong value: %s/%s as of %.4f..%.4f: %v. It has %q, and its last writes are:\n%v",
			bucket, key.name, period.start.Seconds(), period.end.Seconds(), err, r.elements,
			recent[max(0, len(recent)-20):])
	}
}

// readAll reads every key from the buckets that are named dataBucket plus suffix.
func (d *dataWorkload) readAll(suffix string) map[dataKey]reading {
	readings := map[dataKey]reading{}
	for _, key := range d.keys {
		d.cluster.await("a get succeeds", func() (err error) {
			readings[key], err = readKey(d.cluster.address(rand.Int()), dataBucket(key.rule)+suffix, key)
			return err
		})
	}
	return readings
}

// verify checks every key against the current logs.
func (d *dataWorkload) verify() {
	for key, r := range d.readAll("") {
		d.check(d.logs, dataBucket(key.rule), key, r, r.interval)
	}
}

// verifyCopy checks that the buckets with suffix have the content that logs describe during period.
func (d *dataWorkload) verifyCopy(suffix string, logs writeLogs, period interval) map[dataKey]reading {
	readings := d.readAll(suffix)
	for key, r := range readings {
		d.check(logs, dataBucket(key.rule)+suffix, key, r, period)
	}
	return readings
}

// continueFrom verifies a restored cluster, and starts new logs from its content. The clients must be stopped.
func (d *dataWorkload) continueFrom(logs writeLogs, period interval) {
	d.logs = writeLogs{}
	for key, r := range d.verifyCopy("", logs, period) {
		*d.logs.of(key) = logs.of(key).restoredAs(r)
	}
}

// awaitProgress waits until two more writes have succeeded in every bucket.
func (d *dataWorkload) awaitProgress() { d.awaitCounts(d.currentCounts(), 2, written) }

// awaitCounts waits until every bucket's number of writes with the outcome exceeds that in base by count.
func (d *dataWorkload) awaitCounts(base map[string]int, count int, outcome outcome) {
	d.cluster.await("every bucket has unconditional writes", func() error {
		counts := d.currentCounts()
		for _, rule := range conflictRules {
			label := fmt.Sprint(rule, " ", outcome)
			if missing := base[label] + count - counts[label]; missing > 0 {
				return fmt.Errorf("%d of the kind %q are missing", missing, label)
			}
		}
		return nil
	})
}

func (d *dataWorkload) currentCounts() map[string]int {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	return maps.Clone(d.counts)
}
