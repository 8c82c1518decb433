package linearizability

import (
	"compress/gzip"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// Each key has one writer. Together they exceed the initial rate of background work.
	tenantKeys = 96
	// The prefix of the tenant's keys and values.
	tenantSecret = "confidential-"
)

func tenantKey(index int) string { return fmt.Sprint(tenantSecret, index) }

// runTenant runs background work in a new bucket beside the checked clients. It then sets a quota below the bucket's
// size, and checks that puts fail, that deletes succeed, and that the diagnostics name the bucket.
func (l *lifecycle) runTenant() {
	bucket, n := "tenant-"+uniqueID(), pick(l.random, l.nodes)
	l.createBucket(bucket, "siblings")
	for index, value := range l.loadUntilThrottled(n, bucket) {
		var r reading
		l.await("the tenant's key is read", func() (err error) {
			r, err = readKey(n.ip, bucket, dataKey{"siblings", tenantKey(index)})
			return err
		})
		if !slices.Contains(r.elements, value) {
			l.t.Fatalf("wrong value: %s has %v after a put of %s", tenantKey(index), r.elements, value)
		}
	}
	l.ctl("bucket", "set", bucket, "--storage-quota", "1KiB")
	l.awaitStatus(n, "PUT", bucket+"/"+tenantKey(0), http.StatusInsufficientStorage)
	if log := n.awaitCtl("slow-requests", "--failed", "--bucket", bucket); !strings.Contains(log, "QUOTA_EXCEEDED") {
		l.t.Fatalf("the rejected put has left no record: %s", log)
	}
	if report := l.readReport(); !strings.Contains(report, bucket) || strings.Contains(report, tenantSecret) {
		l.t.Fatalf("the report must name %s, and none of its keys or values", bucket)
	}
	for index := range tenantKeys {
		l.awaitStatus(n, "DELETE", bucket+"/"+tenantKey(index), http.StatusNoContent)
	}
}

// loadUntilThrottled overwrites the tenant's keys at one node, until that node has queued puts and the checked
// clients have made progress. Returns the last acknowledged value of each key.
func (l *lifecycle) loadUntilThrottled(n *node, bucket string) []string {
	values := make([]string, tenantKeys)
	var writers sync.WaitGroup
	var isStopped atomic.Bool
	defer writers.Wait()
	defer isStopped.Store(true)
	deadline := now() + waitTimeout
	for index := range values {
		writers.Go(func() {
			// A writer ends with an acknowledged put, because a put without a result can replace the value.
			for isAcknowledged := false; !(isAcknowledged && isStopped.Load()) && now() < deadline; {
				values[index] = tenantSecret + uniqueID()
				reply, err := send(waitTimeout, n.ip, "PUT", bucket+"/"+tenantKey(index), values[index],
					"Dynamo-Priority", "background")
				if isAcknowledged = err == nil && reply.status == http.StatusNoContent && !isSloppy(reply); !isAcknowledged {
					time.Sleep(retryPause)
				}
			}
		})
	}
	l.await("top shows that the background work is queued", func() error {
		var top struct {
			Buckets []struct {
				Bucket      string
				QueueMeanUs int `json:"queue_mean_us"`
			}
		}
		l.must(json.Unmarshal([]byte(n.awaitCtl("top", "--once", "--limit", "100")), &top))
		for _, b := range top.Buckets {
			if b.Bucket == bucket && b.QueueMeanUs > 0 {
				return nil
			}
		}
		return fmt.Errorf("the buckets are %v", top.Buckets)
	})
	l.awaitProgress()
	return values
}

// readReport runs `dynamoctl report`, and returns the uncompressed archive.
func (l *lifecycle) readReport() string {
	path := filepath.Join(l.dir, uniqueID()+".tar.gz")
	l.ctl("report", path)
	file, err := os.Open(path)
	l.must(err)
	defer file.Close()
	reader, err := gzip.NewReader(file)
	l.must(err)
	archive, err := io.ReadAll(reader)
	l.must(err)
	return string(archive)
}
