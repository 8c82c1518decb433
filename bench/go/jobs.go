// The job loop of both Go load programs. bench/peers has a symbolic link to this file.

package main

import (
	"crypto/rand"
	"encoding/json"
	"errors"
	"io"
	"log"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
)

// Go's timers fire up to a millisecond late, which is longer than a get. If this is set, the latency of an
// operation that waited for its timer starts when the timer fires.
var excludesTimerDelay = os.Getenv("LOAD_EXCLUDE_TIMER_DELAY") != ""

// caller runs one operation.
type caller func(operation, key string, value []byte) error

// target is one bucket of the system under test. Its lock is nil if the system has no locks.
type target struct {
	call caller
	lock locker
}

// run runs one operation that was due at the given time, and returns its latency.
func (t target) run(operation, key string, value []byte, due time.Time) (latency time.Duration, err error) {
	switch waiters := handoverWaiters[operation]; {
	case t.lock != nil && waiters > 0:
		return handOver(t.lock, "lock-"+key, waiters)
	case t.lock != nil && operation == "lock":
		err = lockOnce(t.lock, "lock-"+key)
	default:
		err = t.call(operation, key, value)
	}
	return time.Since(due), err
}

type job struct {
	Bucket      string
	Operations  []string
	Keys        int
	ValueBytes  int `json:"value_bytes"`
	Concurrency int
	// Operations per second, or 0 for a closed loop.
	Rate  float64
	Count int
}

type result struct {
	Seconds     float64            `json:"seconds"`
	Failed      int                `json:"failed"`
	FirstError  string             `json:"first_error"`
	LatenciesUs map[string][]int64 `json:"latencies_us"`
}

// serveJobs runs the jobs on standard input. It calls open once per bucket.
func serveJobs(open func(bucket string) target) {
	jobs, results := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	buckets := map[string]target{}
	for {
		var job job
		if err := jobs.Decode(&job); errors.Is(err, io.EOF) {
			return
		} else if err != nil {
			log.Fatal(err)
		}
		if len(job.Operations) == 0 || job.Keys < 1 || job.Concurrency < 1 {
			log.Fatal("a job needs operations, keys and a concurrency")
		}
		if buckets[job.Bucket].call == nil {
			buckets[job.Bucket] = open(job.Bucket)
		}
		if err := results.Encode(runJob(job, buckets[job.Bucket])); err != nil {
			log.Fatal(err)
		}
	}
}

func runJob(job job, bucket target) result {
	value := make([]byte, job.ValueBytes)
	_, _ = rand.Read(value)
	total := result{LatenciesUs: map[string][]int64{}}
	for _, operation := range job.Operations {
		total.LatenciesUs[operation] = []int64{}
	}
	var mu sync.Mutex
	var workers sync.WaitGroup
	var started atomic.Int64
	start := time.Now()
	for range job.Concurrency {
		workers.Go(func() {
			for i := int(started.Add(1) - 1); i < job.Count; i = int(started.Add(1) - 1) {
				due := time.Now()
				if job.Rate > 0 {
					due = start.Add(time.Duration(float64(i) / job.Rate * float64(time.Second)))
					if wait := time.Until(due); wait > 0 {
						time.Sleep(wait)
						if excludesTimerDelay {
							due = time.Now()
						}
					}
				}
				operation := job.Operations[i%len(job.Operations)]
				latency, err := bucket.run(operation, "key-"+strconv.Itoa(i%job.Keys), value, due)
				mu.Lock()
				if err == nil {
					total.LatenciesUs[operation] = append(total.LatenciesUs[operation], latency.Microseconds())
				} else if total.Failed++; total.Failed == 1 {
					total.FirstError = err.Error()
				}
				mu.Unlock()
			}
		})
	}
	workers.Wait()
	total.Seconds = time.Since(start).Seconds()
	return total
}
