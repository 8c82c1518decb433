// Vectortest carries out the calls that clients/vectors/run.py sends it, as the README there says.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"slices"
	"strings"
	"time"

	"dynamo.rs/kv"
)

// A line of input.
type call struct {
	Call        string
	Endpoint    string
	Bucket      string
	OperationMs int64 `json:"operation_ms"`
	AttemptMs   int64 `json:"attempt_ms"`
	Key         string
	Keys        []string
	Prefix      string
	Value       string
	TTLMs       int64 `json:"ttl_ms"`
	Seen        bool
	Item        string
	By          int64
	Members     []string
	Conflict    string
	SilenceMs   int64 `json:"silence_ms"`
	PauseMs     int64 `json:"pause_ms"`
	Take        int
	Quorum      map[string]any
}

func (c call) quorum() kv.Quorum {
	amount := func(name string) kv.Replicas {
		if count, _ := c.Quorum[name].(float64); count > 0 {
			return kv.Replicas(count)
		}
		named := map[any]kv.Replicas{0.0: kv.NoReplicas, "one": kv.OneReplica, "quorum": kv.Majority, "all": kv.AllReplicas}
		return named[c.Quorum[name]]
	}
	return kv.Quorum{R: amount("r"), W: amount("w"), PR: amount("pr"), PW: amount("pw"), DW: amount("dw")}
}

type answer map[string]any

// The client under test, and what it has last found of each key.
type program struct {
	client  *kv.Client
	found   map[string]kv.Found
	silence time.Duration
}

func main() {
	lines := bufio.NewScanner(os.Stdin)
	lines.Buffer(nil, 64<<20)
	program := program{}
	for lines.Scan() {
		var call call
		if err := json.Unmarshal(lines.Bytes(), &call); err != nil {
			log.Fatal(err)
		}
		answer, err := program.carry(call)
		if err != nil {
			answer = errorOf(err)
		}
		text, err := json.Marshal(answer)
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(string(text))
	}
}

func (p *program) carry(c call) (answer, error) {
	ctx := context.Background()
	last := p.found[c.Key]
	var options []kv.WriteOption
	if c.TTLMs != 0 {
		options = append(options, kv.TTL(time.Duration(c.TTLMs)*time.Millisecond))
	}
	if c.Seen {
		options = append(options, kv.Seen(last))
	}
	value := []byte(c.Value)
	done := answer{"done": true}
	if c.Call == "open" {
		return done, p.open(c)
	}
	client := p.client.WithQuorum(c.quorum())
	switch c.Call {
	case "get":
		return p.keep(client.Get(ctx, c.Key))
	case "put":
		return p.keep(client.Put(ctx, c.Key, value, options...))
	case "add":
		return p.keep(client.Add(ctx, c.Key, value, options...))
	case "create":
		return p.keep(client.Create(ctx, c.Key, value, options...))
	case "replace":
		return p.keep(client.Replace(ctx, last, value, options...))
	case "touch":
		return p.keep(client.Touch(ctx, last, time.Duration(c.TTLMs)*time.Millisecond))
	case "get_and_touch":
		return p.keep(client.GetAndTouch(ctx, c.Key, time.Duration(c.TTLMs)*time.Millisecond))
	case "update":
		return p.keep(client.Update(ctx, c.Key, func(values [][]byte) ([]byte, error) {
			items := []string{c.Item}
			for _, value := range values {
				items = append(items, strings.Split(string(value), ",")...)
			}
			slices.Sort(items)
			return []byte(strings.Join(slices.Compact(items), ",")), nil
		}, options...))
	case "delete":
		return done, client.Delete(ctx, c.Key, options...)
	case "get_many":
		many := answer{}
		for found, err := range client.GetMany(ctx, c.Keys...) {
			if err != nil {
				return nil, err
			}
			many[found.Key] = foundOf(found)
		}
		return answer{"many": many}, nil
	case "keys":
		keys := []string{}
		for key, err := range client.Keys(ctx, c.Prefix) {
			if err != nil {
				return nil, err
			}
			keys = append(keys, key)
		}
		return answer{"keys": keys}, nil
	case "watch", "watch_prefix":
		return p.watch(c), nil
	case "counter_add":
		number, err := client.Counter(c.Key).Add(ctx, c.By, options...)
		return answer{"number": number}, err
	case "counter_get":
		number, err := client.Counter(c.Key).Get(ctx)
		return answer{"number": number}, err
	case "set_add":
		return done, client.Set(c.Key).Add(ctx, c.Members...)
	case "set_remove":
		return done, client.Set(c.Key).Remove(ctx, c.Members...)
	case "set_members":
		members, err := client.Set(c.Key).Members(ctx)
		return answer{"members": append([]string{}, members...)}, err
	case "ensure_bucket":
		conflicts := map[string]kv.Conflicts{
			"siblings": kv.Siblings, "lww": kv.LastWriteWins, "counter": kv.Counters, "set": kv.Sets,
		}
		return done, client.EnsureBucket(ctx, conflicts[c.Conflict], time.Duration(c.TTLMs)*time.Millisecond)
	}
	return nil, fmt.Errorf("there is no call %q", c.Call)
}

func (p *program) open(c call) (err error) {
	if p.client != nil {
		err = p.client.Close()
	}
	options := []kv.Option{kv.Endpoint(c.Endpoint), kv.Bucket(c.Bucket), kv.Quorums(c.quorum())}
	if c.OperationMs > 0 || c.AttemptMs > 0 {
		operation, attempt := 2*time.Second, 500*time.Millisecond
		if c.OperationMs > 0 {
			operation = time.Duration(c.OperationMs) * time.Millisecond
		}
		if c.AttemptMs > 0 {
			attempt = time.Duration(c.AttemptMs) * time.Millisecond
		}
		options = append(options, kv.Timeout(operation, attempt))
	}
	client, openErr := kv.Open(options...)
	p.client, p.found, p.silence = client, map[string]kv.Found{}, time.Duration(c.SilenceMs)*time.Millisecond
	return errors.Join(err, openErr)
}

func (p *program) watch(c call) answer {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	all, told := answer{}, []answer{}
	take := func(one answer) {
		if told = append(told, one); len(told) == c.Take {
			cancel()
		} else {
			time.Sleep(time.Duration(c.PauseMs) * time.Millisecond)
		}
	}
	alive := kv.OnAlive(func(followed, replicas int, _ error) { all["followed"], all["replicas"] = followed, replicas })
	changes := p.client.Watch(ctx, c.Key, alive, kv.Silence(p.silence))
	if c.Call == "watch_prefix" {
		ready := kv.OnReady(func() { take(answer{"ready": true}) })
		changes = p.client.WatchPrefix(ctx, c.Prefix, alive, ready, kv.Silence(p.silence))
	}
	for found, err := range changes {
		if ctx.Err() != nil {
			break
		}
		if err != nil {
			all = errorOf(err)
			break
		}
		one := foundOf(found)
		one["key"] = found.Key
		take(one)
	}
	all["told"] = told
	return all
}

func (p *program) keep(found kv.Found, err error) (answer, error) {
	if err != nil {
		return nil, err
	}
	p.found[found.Key] = found
	return answer{"found": foundOf(found)}, nil
}

func foundOf(found kv.Found) answer {
	values := []string{}
	for _, value := range found.Values {
		values = append(values, string(value))
	}
	expires := int64(0)
	if !found.Expires.IsZero() {
		expires = found.Expires.UnixMilli()
	}
	return answer{"values": values, "context": string(found.Context), "deleted": found.Deleted, "expires_at_ms": expires}
}

func errorOf(err error) answer {
	var failed *kv.Error
	if !errors.As(err, &failed) {
		return answer{"error": answer{"kind": "other", "message": err.Error()}}
	}
	kinds := map[error]string{
		kv.ErrConflict: "conflict", kv.ErrInvalid: "invalid", kv.ErrUnavailable: "unavailable", kv.ErrDenied: "denied",
	}
	told := answer{
		"kind": kinds[failed.Kind], "operation": failed.Operation, "bucket": failed.Bucket, "key": failed.Key,
		"reason": failed.Reason, "node": failed.Node, "attempts": failed.Attempts, "message": err.Error(),
	}
	if failed.Outcome != "" {
		told["outcome"] = string(failed.Outcome)
	}
	if failed.Kind == kv.ErrConflict {
		told["there"] = foundOf(failed.There)
	}
	return answer{"error": told}
}
