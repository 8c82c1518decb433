// Package linearizability runs concurrent HTTP clients against real node processes under faults and
// administrative steps, and checks their history with Porcupine. It shares no code with the nodes or the client
// libraries. Run it with ./test.
package linearizability

import (
	"fmt"
	"strings"
	"time"
)

type method string

const (
	get     method = "get"     // GET ?linearizable
	create  method = "create"  // PUT with If-None-Match: *
	replace method = "replace" // PUT with If-Match
	remove  method = "delete"  // DELETE with If-Match

	// A backup has read the key. The result is the value that a restore of the backup produced.
	snapshot method = "snapshot"
	// A restore into a new cluster has set the key's value. Later tokens must exceed all earlier tokens.
	restore method = "restore"
)

type outcome string

const (
	written  outcome = "written"  // The write succeeded.
	observed outcome = "observed" // A get, or a write whose condition failed, returned the current value.
	failed   outcome = "failed"   // The operation had no effect and returned no value.
	unknown  outcome = "unknown"  // The write may take effect at any later time, or never.
)

// A version is a key's value as a response reports it. Every put writes a different value, so a value also
// identifies its ETag. The empty value means that the key is absent.
type version struct {
	value string
	etag  string
	token uint64
}

// An operation is one logical request with all its attempts.
type operation struct {
	client   int
	method   method
	key      string // BUCKET/KEY
	expected version
	value    string // Empty for a get or a delete.

	idempotencyKey string
	// For a snapshot: the values that unacknowledged writes of its result tried to replace.
	predecessors []string

	start, end time.Duration // Since testStart.
	outcome    outcome
	result     version
	attempts   []string
}

var testStart = time.Now()

// now returns the monotonic time that histories and fault logs use.
func now() time.Duration { return time.Since(testStart) }

// An interval is a period of time since testStart.
type interval struct{ start, end time.Duration }

// isComplete returns true if the client has received a result.
func (op operation) isComplete() bool { return op.outcome == written || op.outcome == observed }

func (op operation) String() string {
	return fmt.Sprintf("%.4f..%.4f client %d: %s %s %q -> %q: %s %q, token %d [%s]",
		op.start.Seconds(), op.end.Seconds(), op.client, op.method, op.key, op.expected.value, op.value,
		op.outcome, op.result.value, op.result.token, strings.Join(op.attempts, "; "))
}

// A history lists operations in order of completion.
type history []operation

func (h history) filter(keep func(operation) bool) (matches history) {
	for _, op := range h {
		if keep(op) {
			matches = append(matches, op)
		}
	}
	return matches
}

func (h history) byKey() map[string]history {
	keys := map[string]history{}
	for _, op := range h {
		keys[op.key] = append(keys[op.key], op)
	}
	return keys
}

// counts returns the number of operations for labels such as "create written".
func (h history) counts() map[string]int {
	counts := map[string]int{}
	for _, op := range h {
		counts[fmt.Sprint(op.method, " ", op.outcome)]++
		if len(op.attempts) > 1 {
			counts[fmt.Sprint("retry ", op.outcome)]++
		}
	}
	return counts
}

func (h history) String() string {
	var text strings.Builder
	for _, op := range h {
		fmt.Fprintln(&text, op)
	}
	return text.String()
}
