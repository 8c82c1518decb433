package kv

import (
	"context"
	"time"

	"dynamo.rs/kv/internal/pb"
)

// Counter is a CRDT counter: concurrent increments add up. Its bucket must be of type [Counters].
type Counter struct {
	client *Client
	key    string
}

// Set is a CRDT set: an addition wins against a concurrent removal. Its bucket must be of type [Sets].
type Set struct {
	client *Client
	key    string
}

// Flag is a CRDT boolean: enabling wins against concurrent disabling. Its bucket must be of type [Flags].
type Flag struct {
	client *Client
	key    string
}

// Register is a CRDT byte string: the last write wins, by the nodes' clocks. Its bucket must be of type [Registers].
type Register struct {
	client *Client
	key    string
}

// Counter returns a handle for the counter at key. It sends no request.
func (c *Client) Counter(key string) Counter { return Counter{c, key} }

// Set returns a handle for the set at key. It sends no request.
func (c *Client) Set(key string) Set { return Set{c, key} }

// Flag returns a handle for the flag at key. It sends no request.
func (c *Client) Flag(key string) Flag { return Flag{c, key} }

// Register returns a handle for the register at key. It sends no request.
func (c *Client) Register(key string) Register { return Register{c, key} }

// Add increments the counter (by may be negative) and returns the coordinator's view of it. Concurrent calls can
// return the same number. If the call fails and may have been applied, retry it with [Again].
func (n Counter) Add(ctx context.Context, by int64, options ...WriteOption) (number int64, err error) {
	number, _, err = n.add(ctx, by, false, options)
	return number, err
}

// AddInWindow is [Counter.Add] with window as the [InitialTTL], for a rate limiter. It also returns the time until the
// window ends, or the whole window if the node does not report an expiry.
func (n Counter) AddInWindow(
	ctx context.Context, by int64, window time.Duration, options ...WriteOption,
) (number int64, remaining time.Duration, err error) {
	number, remaining, err = n.add(ctx, by, true, append([]WriteOption{InitialTTL(window)}, options...))
	if err == nil && remaining == 0 {
		remaining = window
	}
	return number, remaining, err
}

func (n Counter) add(
	ctx context.Context, by int64, mustExpire bool, options []WriteOption,
) (number int64, remaining time.Duration, err error) {
	err = n.client.doUpdate(ctx, "counter_add", n.key, options, func(o *operation, w *write) error {
		request := &pb.UpdateRequest{Operation: &pb.UpdateRequest_Increment{Increment: by}, ReturnValue: true}
		request.MustExpire = mustExpire
		reply, err := o.update(request, w)
		if err != nil {
			return err
		}
		value := reply.GetTyped()
		if value == nil {
			// The node omits the value if its own read after the update fails.
			current, err := o.get()
			if err != nil {
				return err
			}
			value = current.GetTyped()
		}
		number, remaining = value.GetCounter(), time.Duration(reply.GetExpiresInMs())*time.Millisecond
		return nil
	})
	return number, remaining, err
}

// Get returns the counter's value, or 0 if the key is absent.
func (n Counter) Get(ctx context.Context) (number int64, err error) {
	return readData[int64](ctx, n.client, "counter_get", n.key, "counter")
}

// Add adds members to the set.
func (s Set) Add(ctx context.Context, members ...string) error { return s.AddWith(ctx, members) }

// AddWith is [Set.Add] with options, such as [TTL] or [InitialTTL].
func (s Set) AddWith(ctx context.Context, members []string, options ...WriteOption) error {
	return s.client.doUpdate(ctx, "set_add", s.key, options, func(o *operation, w *write) error {
		if len(members) == 0 {
			return nil
		}
		change := &pb.UpdateRequest_Set{Set: &pb.SetUpdate{Add: bytesOf(members)}}
		_, err := o.update(&pb.UpdateRequest{Operation: change}, w)
		return err
	})
}

// Remove reads the set and removes members from it. A member that is added concurrently remains.
func (s Set) Remove(ctx context.Context, members ...string) error {
	if len(members) == 0 {
		return nil
	}
	return s.client.doUpdate(ctx, "set_remove", s.key, nil, func(o *operation, w *write) error {
		current, found, err := getData[[]string](o, "set")
		if err != nil || len(current) == 0 {
			return err
		}
		change := &pb.UpdateRequest_Set{Set: &pb.SetUpdate{Remove: bytesOf(members)}}
		_, err = o.update(&pb.UpdateRequest{Operation: change, Context: found.Context}, w)
		return err
	})
}

// Members returns the members in ascending order, or none if the key is absent.
func (s Set) Members(ctx context.Context) (members []string, err error) {
	return readData[[]string](ctx, s.client, "set_members", s.key, "set")
}

// Enable turns the flag on.
func (f Flag) Enable(ctx context.Context, options ...WriteOption) error {
	return f.client.doUpdate(ctx, "flag_enable", f.key, options, func(o *operation, w *write) error {
		_, err := o.update(&pb.UpdateRequest{Operation: &pb.UpdateRequest_Flag{Flag: true}}, w)
		return err
	})
}

// Disable reads the flag and turns it off. A flag that is enabled concurrently stays on, and an absent key stays
// absent.
func (f Flag) Disable(ctx context.Context) error {
	return f.client.doUpdate(ctx, "flag_disable", f.key, nil, func(o *operation, w *write) error {
		_, found, err := getData[bool](o, "flag")
		if err != nil || found.Absent() {
			return err
		}
		_, err = o.update(&pb.UpdateRequest{Operation: &pb.UpdateRequest_Flag{Flag: false}, Context: found.Context}, w)
		return err
	})
}

// Get reports whether the flag is on. It returns false if the key is absent.
func (f Flag) Get(ctx context.Context) (bool, error) {
	return readData[bool](ctx, f.client, "flag_get", f.key, "flag")
}

// Set assigns the register's value.
func (r Register) Set(ctx context.Context, value []byte, options ...WriteOption) error {
	return r.client.doUpdate(ctx, "register_set", r.key, options, func(o *operation, w *write) error {
		_, err := o.update(&pb.UpdateRequest{Operation: &pb.UpdateRequest_Register{Register: value}}, w)
		return err
	})
}

// Get returns the register's value. The result is nil only if the key is absent.
func (r Register) Get(ctx context.Context) ([]byte, error) {
	return readData[[]byte](ctx, r.client, "register_get", r.key, "register")
}

// readData runs an operation that reads a CRDT. T is one of the types of Found.Data, and kind is its name.
func readData[T any](ctx context.Context, c *Client, name, key, kind string) (value T, err error) {
	err = c.do(ctx, name, key, func(o *operation) error {
		value, _, err = getData[T](o, kind)
		return err
	})
	return value, err
}

// getData reads the operation's key. It returns T's zero value if the key is absent, and fails with ErrInvalid if the
// key holds another kind of value.
func getData[T any](o *operation, kind string) (value T, found Found, err error) {
	reply, err := o.get()
	if err != nil {
		return value, found, err
	}
	found = foundOf(o.key, reply)
	value, ok := dataAs[T](found)
	if !ok && !found.Absent() {
		err = o.newError(ErrInvalid, "the key holds no "+kind+", but a value of another kind; check the bucket")
	}
	return value, found, err
}

// doUpdate is doWrite for the operations that support InitialTTL.
func (c *Client) doUpdate(
	ctx context.Context, name, key string, options []WriteOption, run func(*operation, *write) error,
) error {
	w := newWrite(options...)
	w.supportsInitialTTL = true
	return c.doWrite(ctx, name, key, w, func(o *operation) error { return run(o, w) })
}

// update completes a CRDT request with the key, quorums and options, and sends it.
func (o *operation) update(request *pb.UpdateRequest, w *write) (*pb.UpdateResponse, error) {
	request.Bucket, request.Key, request.OpId = o.client.bucket, []byte(o.key), w.id.bytes
	request.BucketVersion = o.policyVersion()
	request.W, request.Pw, request.Dw = o.client.quorum.forWrite()
	request.TtlMs, request.KeepExpiry = milliseconds(w.ttl), true
	if w.initialTTL != nil {
		request.InitialTtlMs = milliseconds(*w.initialTTL)
	}
	reply, err := methodUpdate.write(o, request, w.id, &request.Attempt)
	if err != nil {
		return nil, err
	}
	o.recordWrite(reply.GetInfo())
	return reply, nil
}

func bytesOf(texts []string) [][]byte {
	converted := make([][]byte, len(texts))
	for i, text := range texts {
		converted[i] = []byte(text)
	}
	return converted
}
