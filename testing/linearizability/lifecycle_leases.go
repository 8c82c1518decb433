package linearizability

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
)

// leases are registers that are released and garbage-collected before each backup. No backup has a record of
// their fencing tokens, which must increase after a restore all the same.
type leases struct {
	workload *workload
	keys     []string
}

// acquireAndRelease adds two leases, and then creates and deletes every lease.
func (l *leases) acquireAndRelease() {
	for _, bucket := range []string{"default", "lww"} {
		l.keys = append(l.keys, fmt.Sprint(bucket, "/lease", len(l.keys)))
	}
	for _, key := range l.keys {
		l.workload.cluster.await(key+" is acquired", func() error {
			if op := l.workload.execute(operation{method: create, key: key, value: uniqueID()}); !op.isComplete() {
				return fmt.Errorf("%v", op)
			}
			return nil
		})
		l.workload.delete(key)
	}
}

// awaitGarbageCollection waits until no replica has a record of a lease.
func (l *leases) awaitGarbageCollection() {
	type replica struct {
		Present bool
		Error   string
	}
	c := l.workload.cluster
	for _, key := range l.keys {
		bucket, name, _ := strings.Cut(key, "/")
		c.await("the tombstone of "+key+" is garbage-collected", func() error {
			var report struct{ Replicas []replica }
			stdout := c.nodes[0].awaitCtl("inspect", name, "--bucket", bucket)
			c.must(json.Unmarshal([]byte(stdout), &report))
			if !slices.Equal(report.Replicas, make([]replica, 3)) {
				return fmt.Errorf("its replicas are %s", stdout)
			}
			return nil
		})
	}
}
