// Vectortest executes the calls that clients/conformance/run.py sends to it. The README there defines the protocol.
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

// call is one line of input.
type call struct {
	Call             string
	Endpoint         string
	Bucket           string
	OperationMs      int64 `json:"operation_ms"`
	AttemptMs        int64 `json:"attempt_ms"`
	Key              string
	Keys             []string
	Prefix           string
	Value            string
	TTLMs            int64  `json:"ttl_ms"`
	InitialTTLMs     *int64 `json:"initial_ttl_ms"`
	Items            map[string]string
	Changes          []change
	Seen             bool
	Item             string
	By               int64
	Members          []string
	Conflict         string
	SilenceMs        int64 `json:"silence_ms"`
	PauseMs          int64 `json:"pause_ms"`
	Take             int
	Quorum           map[string]any
	Routing, Hedging *bool
	Zone             string
	Background       bool
	Tolerance        float64
	WaitMs           int64 `json:"wait_ms"`
	HoldMs           int64 `json:"hold_ms"`
	CancelMs         int64 `json:"cancel_ms"`
	WindowMs         int64 `json:"window_ms"`
}

// change is one field operation of a map_update.
type change struct {
	Field        string
	Increment    *int64
	Add, Discard []string
	Flag         *bool
	Register     *string
	Remove       bool
}

func (c change) toMapChange() kv.MapChange {
	switch {
	case c.Increment != nil:
		return kv.IncrementField(c.Field, *c.Increment)
	case c.Add != nil:
		return kv.AddToField(c.Field, c.Add...)
	case c.Discard != nil:
		return kv.RemoveFromField(c.Field, c.Discard...)
	case c.Flag != nil:
		return kv.SetFlagField(c.Field, *c.Flag)
	case c.Register != nil:
		return kv.SetRegisterField(c.Field, []byte(*c.Register))
	case c.Remove:
		return kv.RemoveField(c.Field)
	}
	return kv.MapChange{}
}

func (c call) quorum() kv.Quorum {
	amount := func(name string) kv.Replicas {
		if count, _ := c.Quorum[name].(float64); count > 0 {
			return kv.Replicas(count)
		}
		levels := map[any]kv.Replicas{0.0: kv.NoReplicas, "one": kv.OneReplica, "quorum": kv.Majority, "all": kv.AllReplicas}
		return levels[c.Quorum[name]]
	}
	return kv.Quorum{R: amount("r"), W: amount("w"), PR: amount("pr"), PW: amount("pw"), DW: amount("dw")}
}

type answer map[string]any

// program holds the client under test and the last result for each key.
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
		answer, err := program.execute(call)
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

func (p *program) execute(c call) (answer, error) {
	ctx := context.Background()
	last := p.found[c.Key]
	var options []kv.WriteOption
	if c.TTLMs != 0 {
		options = append(options, kv.TTL(time.Duration(c.TTLMs)*time.Millisecond))
	}
	if c.InitialTTLMs != nil {
		options = append(options, kv.InitialTTL(time.Duration(*c.InitialTTLMs)*time.Millisecond))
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
		return p.remember(client.Get(ctx, c.Key))
	case "put":
		return p.remember(client.Put(ctx, c.Key, value, options...))
	case "add":
		return p.remember(client.Add(ctx, c.Key, value, options...))
	case "create":
		return p.remember(client.Create(ctx, c.Key, value, options...))
	case "replace":
		return p.remember(client.Replace(ctx, last, value, options...))
	case "touch":
		return p.remember(client.Touch(ctx, last, time.Duration(c.TTLMs)*time.Millisecond))
	case "get_and_touch":
		return p.remember(client.GetAndTouchWithTolerance(ctx, c.Key, time.Duration(c.TTLMs)*time.Millisecond, c.Tolerance))
	case "get_linearizable":
		return p.remember(client.GetLinearizable(ctx, c.Key))
	case "update":
		merge := func(values [][]byte) ([]byte, error) { return union(values, c.Item), nil }
		return p.remember(client.Update(ctx, c.Key, merge, options...))
	case "update_atomic":
		modify := func(current kv.Found) ([]byte, error) { return union(current.Values, c.Item), nil }
		return p.remember(client.UpdateAtomic(ctx, c.Key, modify, options...))
	case "put_if_present":
		isWritten, err := client.PutIfPresent(ctx, c.Key, value, options...)
		return answer{"written": isWritten}, err
	case "lock":
		return lock(client, c)
	case "counter_add_in_window":
		number, remaining, err := client.Counter(c.Key).AddInWindow(ctx, c.By, time.Duration(c.WindowMs)*time.Millisecond)
		return answer{"number": number, "remaining_ms": remaining.Milliseconds()}, err
	case "delete_if":
		_, err := client.DeleteIf(ctx, last)
		return done, err
	case "delete":
		return done, client.Delete(ctx, c.Key, options...)
	case "status":
		status := client.Status()
		members, connected := append([]string{}, status.Members...), append([]string{}, status.Connected...)
		return answer{"cluster": status.Cluster, "zone": status.Zone, "members": members, "connected": connected}, nil
	case "ping":
		return done, client.Ping(ctx)
	case "put_many":
		items := map[string][]byte{}
		for key, value := range c.Items {
			items[key] = []byte(value)
		}
		return done, client.PutMany(ctx, items, options...)
	case "delete_many":
		return done, client.DeleteMany(ctx, c.Keys...)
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
		return done, client.Set(c.Key).AddWith(ctx, c.Members, options...)
	case "set_remove":
		return done, client.Set(c.Key).Remove(ctx, c.Members...)
	case "set_members":
		members, err := client.Set(c.Key).Members(ctx)
		return answer{"members": append([]string{}, members...)}, err
	case "flag_enable":
		return done, client.Flag(c.Key).Enable(ctx, options...)
	case "flag_disable":
		return done, client.Flag(c.Key).Disable(ctx)
	case "flag_get":
		enabled, err := client.Flag(c.Key).Get(ctx)
		return dataOf(enabled), err
	case "register_set":
		return done, client.Register(c.Key).Set(ctx, value, options...)
	case "register_get":
		value, err := client.Register(c.Key).Get(ctx)
		if value == nil {
			return answer{"register": nil}, err
		}
		return dataOf(value), err
	case "map_update":
		var changes []kv.MapChange
		for _, change := range c.Changes {
			changes = append(changes, change.toMapChange())
		}
		return done, client.Map(c.Key).Update(ctx, changes, options...)
	case "map_get":
		fields, err := client.Map(c.Key).Get(ctx)
		return dataOf(fields), err
	case "ensure_bucket":
		conflicts := map[string]kv.Conflicts{
			"siblings": kv.Siblings, "lww": kv.LastWriteWins, "counter": kv.Counters, "set": kv.Sets,
			"map": kv.Maps, "flag": kv.Flags, "register": kv.Registers,
		}
		return done, client.EnsureBucket(ctx, conflicts[c.Conflict], time.Duration(c.TTLMs)*time.Millisecond)
	}
	return nil, fmt.Errorf("unknown call %q", c.Call)
}

func lock(client *kv.Client, c call) (answer, error) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	if c.CancelMs > 0 {
		time.AfterFunc(time.Duration(c.CancelMs)*time.Millisecond, cancel)
	}
	held, err := client.Lock(ctx, c.Key, time.Duration(c.WaitMs)*time.Millisecond, kv.LockTTL(time.Duration(c.TTLMs)*time.Millisecond))
	if errors.Is(err, context.Canceled) {
		return answer{"cancelled": true}, nil
	} else if err != nil {
		return nil, err
	}
	select {
	case <-held.Context().Done():
	case <-time.After(time.Duration(c.HoldMs) * time.Millisecond):
	}
	isSignalled := held.Context().Err() != nil
	var failed *kv.Error
	isLost := errors.As(held.Unlock(), &failed) && failed.Reason == "LOCK_LOST"
	return answer{"token": held.Token, "signalled": isSignalled, "lost": isLost}, nil
}

// union merges comma-separated lists and one more item into a sorted list.
func union(lists [][]byte, item string) []byte {
	items := []string{item}
	for _, list := range lists {
		items = append(items, strings.Split(string(list), ",")...)
	}
	slices.Sort(items)
	return []byte(strings.Join(slices.Compact(items), ","))
}

func (p *program) open(c call) (err error) {
	if p.client != nil {
		err = p.client.Close()
	}
	options := []kv.Option{
		kv.Endpoint(c.Endpoint), kv.Bucket(c.Bucket), kv.Quorums(c.quorum()), kv.Zone(c.Zone),
		kv.Routing(c.Routing == nil || *c.Routing), kv.Hedging(c.Hedging == nil || *c.Hedging), kv.Background(c.Background),
	}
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
	result, events := answer{}, []answer{}
	take := func(event answer) {
		if events = append(events, event); len(events) == c.Take {
			cancel()
		} else {
			time.Sleep(time.Duration(c.PauseMs) * time.Millisecond)
		}
	}
	alive := kv.OnAlive(func(followed, replicas int, _ error) { result["followed"], result["replicas"] = followed, replicas })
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
			result = errorOf(err)
			break
		}
		event := foundOf(found)
		event["key"] = found.Key
		take(event)
	}
	result["told"] = events
	return result
}

func (p *program) remember(found kv.Found, err error) (answer, error) {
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
	result := answer{
		"values": values, "context": string(found.Context), "deleted": found.Deleted, "expires_at_ms": expires,
		"fencing_token": found.FencingToken, "fallbacks_counted": found.FallbacksCounted,
	}
	if found.Data != nil {
		result["data"] = dataOf(found.Data)
	}
	return result
}

// dataOf converts one of the types of Found.Data.
func dataOf(data any) answer {
	switch value := data.(type) {
	case int64:
		return answer{"counter": value}
	case []string:
		return answer{"set": append([]string{}, value...)}
	case bool:
		return answer{"flag": value}
	case []byte:
		return answer{"register": string(value)}
	case kv.MapValue:
		sets, registers := answer{}, answer{}
		for name, members := range value.Sets {
			sets[name] = append([]string{}, members...)
		}
		for name, register := range value.Registers {
			registers[name] = string(register)
		}
		return answer{"map": answer{"counters": value.Counters, "sets": sets, "flags": value.Flags, "registers": registers}}
	}
	return nil
}

func errorOf(err error) answer {
	var failed *kv.Error
	if !errors.As(err, &failed) {
		return answer{"error": answer{"kind": "other", "message": err.Error()}}
	}
	kinds := map[error]string{
		kv.ErrConflict: "conflict", kv.ErrInvalid: "invalid", kv.ErrUnavailable: "unavailable", kv.ErrDenied: "denied",
	}
	details := answer{
		"kind": kinds[failed.Kind], "operation": failed.Operation, "bucket": failed.Bucket, "key": failed.Key,
		"reason": failed.Reason, "node": failed.Node, "attempts": failed.Attempts, "message": err.Error(),
	}
	if failed.Outcome != "" {
		details["outcome"] = string(failed.Outcome)
	}
	if failed.Kind == kv.ErrConflict {
		details["there"] = foundOf(failed.Current)
	}
	return answer{"error": details}
}
