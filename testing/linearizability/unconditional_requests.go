package linearizability

import (
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"
)

var conflictRules = []string{"siblings", "lww", "counter", "set", "map", "flag", "register"}

// dataBucket returns the bucket for unconditional writes with a conflict rule.
func dataBucket(rule string) string { return "data-" + rule }

// A dataKey is a key in the dataBucket of a conflict rule.
type dataKey struct{ rule, name string }

// A request is an unconditional write in HTTP, with its effect in the model.
type request struct {
	verb, body string
	query      url.Values
	effect     write
}

// newUpdate returns a request that adds new content to a key with the conflict rule.
func newUpdate(rule string) request {
	id := uniqueID()
	switch {
	case rule == "counter":
		return request{"POST", "", url.Values{"add": {"1"}}, write{amount: 1}}
	case rule == "set":
		return request{"POST", "", url.Values{"add": {id}}, write{element: id}}
	case rule == "map":
		return request{"PUT", id, url.Values{"field": {id}}, write{element: id}}
	case rule == "siblings" && rand.N(3) > 0:
		return request{"PUT", id, url.Values{"blind": {""}}, write{element: id}}
	case rule == "flag":
		id = fmt.Sprint(rand.N(2) == 0)
	}
	return request{"PUT", id, url.Values{}, write{element: id, overrides: true}}
}

func newDelete() request { return request{"DELETE", "", url.Values{}, write{overrides: true}} }

// send sends one attempt of the request to a node, and returns its outcome.
func (r request) send(ip string, key dataKey, headers ...string) outcome {
	path := dataBucket(key.rule) + "/" + key.name + "?" + r.query.Encode()
	reply, err := send(waitTimeout, ip, r.verb, path, r.body, headers...)
	if err == nil && reply.status/100 == 2 && !isSloppy(reply) {
		return written
	}
	if outcome, _ := classify(replace, reply, err); outcome == failed {
		return failed
	}
	return unknown
}

// isSloppy returns true if a fallback node counted towards the quorum. Gets can then miss writes.
func isSloppy(reply response) bool { return reply.header.Get("Dynamo-Fallbacks-Counted") != "" }

// readKey reads a key at a node. bucket is the key's dataBucket or a copy of it.
func readKey(ip, bucket string, key dataKey) (reading, error) {
	start := now()
	reply, err := send(waitTimeout, ip, "GET", bucket+"/"+key.name, "")
	r := reading{interval: interval{start, now()}}
	if outcome, description := classify(get, reply, err); outcome != observed || isSloppy(reply) {
		return r, fmt.Errorf("the get of %s/%s at %s reached no strict quorum: %s", bucket, key.name, ip, description)
	}
	if expiry, err := strconv.ParseInt(reply.header.Get("Dynamo-Expires"), 10, 64); err == nil {
		r.expiry = time.UnixMilli(expiry).Sub(testStart)
	}
	if reply.status != http.StatusNotFound && r.decode(key.rule, reply) != nil {
		// No client has written this element, so the check fails.
		r.elements = []string{"malformed: " + reply.body}
	}
	return r, nil
}

// decode sets the content from the response to a get.
func (r *reading) decode(rule string, reply response) error {
	body := []byte(reply.body)
	switch {
	case rule == "counter":
		return json.Unmarshal(body, &r.total)
	case rule == "set":
		return json.Unmarshal(body, &r.elements)
	case rule == "map":
		var fields map[string]string
		err := json.Unmarshal(body, &fields)
		// Each field's value equals its name.
		if r.elements = slices.Sorted(maps.Keys(fields)); !slices.Equal(r.elements, slices.Sorted(maps.Values(fields))) {
			return fmt.Errorf("the fields are %v", fields)
		}
		return err
	case rule == "siblings" && reply.status == http.StatusMultipleChoices:
		return json.Unmarshal(body, &struct{ Values *[]string }{&r.elements})
	}
	r.elements = []string{strings.TrimSpace(reply.body)}
	return nil
}
