package kv

import (
	"context"
	"time"

	"dynamo.rs/kv/internal/pb"
)

// Counter is a number that many can change at once. Its bucket must be one of [Counters].
type Counter struct {
	client *Client
	key    string
}

// Set has members that many can add and remove at once. Its bucket must be one of [Sets].
type Set struct {
	client *Client
	key    string
}

// Counter is the counter of this key. It is 0 until something is added.
func (c *Client) Counter(key string) Counter { return Counter{c, key} }

// Set is the set of this key. It is empty until something is added.
func (c *Client) Set(key string) Set { return Set{c, key} }

// Add increments the counter (by may be negative) and returns the coordinator's view of it. Concurrent calls can return the
// same number. If the call fails and may have been applied, retry it with [Again].
func (n Counter) Add(ctx context.Context, by int64, options ...WriteOption) (number int64, err error) {
	w := writeOf(options)
	err = n.client.doWrite(ctx, "counter_add", n.key, &w, func(o *operation) error {
		request := &pb.UpdateRequest{Operation: &pb.UpdateRequest_Increment{Increment: by}, ReturnValue: true}
		reply, err := o.update(request, &w)
		if err != nil {
			return err
		}
		value := reply.GetTyped()
		if value == nil {
			// A node of an older release.
			there, err := o.get()
			if err != nil {
				return err
			}
			value = there.GetTyped()
		}
		number = value.GetCounter()
		return nil
	})
	return number, err
}

// Get reads the number.
func (n Counter) Get(ctx context.Context) (number int64, err error) {
	err = n.client.do(ctx, "counter_get", n.key, func(o *operation) error {
		reply, err := o.getTyped("counter", isCounter)
		number = reply.GetTyped().GetCounter()
		return err
	})
	return number, err
}

// Add adds members.
func (s Set) Add(ctx context.Context, members ...string) error {
	if len(members) == 0 {
		return nil
	}
	return s.client.do(ctx, "set_add", s.key, func(o *operation) error {
		w := writeOf(nil)
		_, err := o.update(setRequest(&pb.SetUpdate{Add: bytesOf(members)}, nil), &w)
		return err
	})
}

// Remove removes members. One that somebody adds at the same time stays.
func (s Set) Remove(ctx context.Context, members ...string) error {
	if len(members) == 0 {
		return nil
	}
	return s.client.do(ctx, "set_remove", s.key, func(o *operation) error {
		o.outcome = NotApplied
		there, err := o.getTyped("set", isSet)
		if err != nil || len(there.GetTyped().GetSet().GetMembers()) == 0 {
			return err
		}
		w := writeOf(nil)
		_, err = o.update(setRequest(&pb.SetUpdate{Remove: bytesOf(members)}, there.GetContext()), &w)
		return err
	})
}

// Members reads all members, in ascending order.
func (s Set) Members(ctx context.Context) (members []string, err error) {
	err = s.client.do(ctx, "set_members", s.key, func(o *operation) error {
		reply, err := o.getTyped("set", isSet)
		for _, member := range reply.GetTyped().GetSet().GetMembers() {
			members = append(members, string(member))
		}
		return err
	})
	return members, err
}

// Reads a key that must be absent or hold the given data type.
func (o *operation) getTyped(kind string, matches func(*pb.TypedValue) bool) (*pb.GetResponse, error) {
	reply, err := o.get()
	if err == nil && !matches(reply.GetTyped()) && (reply.GetTyped() != nil || len(reply.GetVersions()) > 0) {
		return nil, o.refuse(ErrInvalid, "the key holds no "+kind+", but a value of another kind; check the bucket")
	}
	return reply, err
}

func isCounter(value *pb.TypedValue) bool {
	_, ok := value.GetValue().(*pb.TypedValue_Counter)
	return ok
}

func isSet(value *pb.TypedValue) bool { return value.GetSet() != nil }

func setRequest(update *pb.SetUpdate, seen []byte) *pb.UpdateRequest {
	return &pb.UpdateRequest{Operation: &pb.UpdateRequest_Set{Set: update}, Context: seen}
}

func bytesOf(texts []string) [][]byte {
	all := make([][]byte, len(texts))
	for i, text := range texts {
		all[i] = []byte(text)
	}
	return all
}

func (o *operation) update(request *pb.UpdateRequest, w *write) (*pb.UpdateResponse, error) {
	o.id = w.id
	request.Bucket, request.Key, request.OpId = o.client.bucket, []byte(o.key), w.id
	request.BucketVersion = o.policy()
	request.W, request.Pw, request.Dw = o.client.quorum.ofWrite()
	if w.ttl > 0 {
		request.ExpiresAtMs = uint64(time.Now().Add(w.ttl).UnixMilli())
	}
	reply := new(pb.UpdateResponse)
	if err := o.call("Update", true, request, reply); err != nil {
		return nil, err
	}
	o.wrote(reply.GetInfo())
	return reply, nil
}
