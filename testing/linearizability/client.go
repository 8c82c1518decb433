package linearizability

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"
)

// The defaults of the client libraries.
const (
	operationTimeout = 2 * time.Second
	attemptTimeout   = 500 * time.Millisecond
)

const (
	retryPause   = 10 * time.Millisecond
	doublingsMax = 3
)

// The transport has no proxy, whatever the environment says.
var transport = &http.Transport{MaxIdleConnsPerHost: 32}

type response struct {
	status int
	header http.Header
	body   string
}

// send sends one HTTP request for /v1/PATH to a node. headers alternates names and values.
func send(timeout time.Duration, ip, verb, path, body string, headers ...string) (response, error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	// net/http silently resends a request with an Idempotency-Key, unless it cannot rewind the body.
	reader := io.NopCloser(strings.NewReader(body))
	request, err := http.NewRequestWithContext(ctx, verb, "http://"+ip+":7700/v1/"+path, reader)
	if err != nil {
		return response{}, err
	}
	request.ContentLength = int64(len(body))
	for i := 0; i < len(headers); i += 2 {
		request.Header.Set(headers[i], headers[i+1])
	}
	reply, err := transport.RoundTrip(request)
	if err != nil {
		return response{}, err
	}
	defer reply.Body.Close()
	content, err := io.ReadAll(reply.Body)
	return response{reply.StatusCode, reply.Header, string(content)}, err
}

// version returns the version that the response reports. Siblings appear as one value that no client wrote.
func (r response) version() version {
	token, _ := strconv.ParseUint(r.header.Get("Dynamo-Fencing-Token"), 10, 64)
	if etag := r.header.Get("ETag"); etag != "" {
		return version{r.body, etag, token}
	}
	return version{token: token}
}

var lastID atomic.Uint64

// uniqueID returns a new value or idempotency key.
func uniqueID() string { return fmt.Sprint("v", lastID.Add(1)) }

// A client sends one operation at a time. It stays with a node until an attempt fails.
type client struct {
	id      int
	cluster *cluster
	node    int // The argument of cluster.address.
	// The percentage of writes whose first response is discarded, as if the network had lost it.
	lostResponses int
	// The number of times that the timeouts are doubled. It grows with each operation that times out, so that
	// clients also make progress on an overloaded machine, and is reset by a result.
	doublings int
}

// execute runs op with retries, and returns it with its result.
func (c *client) execute(op operation) operation {
	op.client, op.start, op.outcome = c.id, now(), failed
	op.idempotencyKey = uniqueID()
	deadline := op.start + operationTimeout<<c.doublings
	discardsResponse := op.method != get && rand.N(100) < c.lostResponses
	for remaining := deadline - op.start; remaining > 0; remaining = deadline - now() {
		ip := c.cluster.address(c.node)
		reply, err := attempt(op, ip, min(attemptTimeout<<c.doublings, remaining))
		outcome, description := classify(op.method, reply, err)
		op.attempts = append(op.attempts, ip+" "+description)
		if discardsResponse && outcome != failed {
			outcome = unknown
		}
		if outcome == written || outcome == observed {
			op.outcome, op.result = outcome, reply.version()
			break
		}
		if outcome == unknown {
			op.outcome = unknown
		}
		discardsResponse = false
		c.node++
		time.Sleep(retryPause)
	}
	if op.outcome == written {
		op.result.value = op.value
	}
	op.end = now()
	if op.isComplete() {
		c.doublings = 0
	} else {
		c.doublings = min(c.doublings+1, doublingsMax)
		c.cluster.timeouts.Add(1)
	}
	return op
}

func attempt(op operation, ip string, timeout time.Duration) (response, error) {
	verb, condition, tag := "PUT", "If-Match", op.expected.etag
	switch op.method {
	case get:
		return send(timeout, ip, "GET", op.key+"?linearizable", "")
	case create:
		condition, tag = "If-None-Match", "*"
	case remove:
		verb = "DELETE"
	}
	return send(timeout, ip, verb, op.key, op.value, condition, tag, "Idempotency-Key", op.idempotencyKey)
}

// classify returns the outcome of one attempt, and a description for the history.
func classify(method method, reply response, err error) (outcome, string) {
	description := fmt.Sprint(reply.status)
	if err != nil {
		reply, description = response{}, err.Error()
	}
	switch reply.status {
	case http.StatusNoContent:
		return written, description
	case http.StatusOK, http.StatusMultipleChoices, http.StatusNotFound, http.StatusPreconditionFailed:
		return observed, description
	}
	reported := reply.header.Get("Dynamo-Outcome")
	description = strings.TrimSpace(fmt.Sprint(description, " ", reported, " ", reply.body))
	if method == get || reported == "not_applied" || errors.Is(err, syscall.ECONNREFUSED) {
		return failed, description
	}
	return unknown, description
}
