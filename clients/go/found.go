package kv

import (
	"bytes"
	"errors"
	"time"

	"dynamo.rs/kv/internal/pb"
)

// Found is the state of a key, as seen by one operation.
type Found struct {
	Key string
	// Values has the plain values. Several values are siblings, written concurrently; [Client.Update] merges them.
	Values [][]byte
	// Context is the opaque causal context of the values. It can be stored, for example in a web form, and passed
	// back in a Found of the same key.
	Context []byte
	// Deleted reports that a delete was concurrent with one of the values.
	Deleted bool
	// Expires is the earliest expiry of the values. It is zero if none expires, and in the result of a write.
	Expires time.Time
	// Data is the value of a CRDT: an int64 (counter), []string (set), bool (flag), []byte (register) or [MapValue].
	// It is nil for plain values and absent keys.
	Data any
	// FencingToken increases with every conditional write of the key. The result of a conditional write has
	// that write's token. The result of [Client.GetLinearizable] and [Error.Current] have the token of the
	// conditional write that stored the value. It is 0 in all other cases.
	FencingToken uint64
	// FallbacksCounted is the number of fallback nodes in the quorum. If it is not 0 (a sloppy quorum), the values
	// may be stale.
	FallbacksCounted int

	// Whether this is the result of a read. Only then is latestExpiryMs known.
	isRead         bool
	latestExpiryMs uint64
}

// ErrSeveral is returned by [Found.Value] if the key has siblings that differ.
var ErrSeveral = errors.New("the key holds several concurrently written values (siblings): merge them with Update")

const notPlainMessage = "the key holds a CRDT, not a plain value: use Counter, Set, Map, Flag or Register"

// Absent reports whether the key has neither a plain value nor a CRDT.
func (f Found) Absent() bool { return len(f.Values) == 0 && f.Data == nil }

// Value returns the plain value, or nil if the key is absent. Identical siblings count as one value. It fails with
// [ErrSeveral] if siblings differ, and with [ErrInvalid] if the key holds a CRDT.
func (f Found) Value() ([]byte, error) {
	if f.Absent() {
		return nil, nil
	}
	if len(f.Values) == 0 {
		return nil, &Error{Kind: ErrInvalid, Operation: "get", Key: f.Key, Message: notPlainMessage}
	}
	for _, other := range f.Values[1:] {
		if !bytes.Equal(other, f.Values[0]) {
			return nil, ErrSeveral
		}
	}
	return f.Values[0], nil
}

// Counter returns the counter's value, and whether the key holds a counter.
func (f Found) Counter() (value int64, ok bool) { return dataAs[int64](f) }

// Set returns the set's members in ascending order, and whether the key holds a set.
func (f Found) Set() (members []string, ok bool) { return dataAs[[]string](f) }

// Flag returns the flag's state, and whether the key holds a flag.
func (f Found) Flag() (enabled, ok bool) { return dataAs[bool](f) }

// Register returns the register's value, and whether the key holds a register.
func (f Found) Register() (value []byte, ok bool) { return dataAs[[]byte](f) }

// Map returns the map's fields, and whether the key holds a map.
func (f Found) Map() (fields MapValue, ok bool) { return dataAs[MapValue](f) }

func dataAs[T any](found Found) (T, bool) {
	value, ok := found.Data.(T)
	return value, ok
}

func foundOf(key string, reply *pb.GetResponse) Found {
	found := Found{
		Key: key, Context: reply.GetContext(), Deleted: reply.GetDeletedConcurrently(), Data: dataOf(reply.GetTyped()),
		FencingToken: reply.GetInfo().GetFencingToken(), FallbacksCounted: int(reply.GetInfo().GetFallbacksCounted()),
		isRead: true, latestExpiryMs: latestExpiry(reply),
	}
	earliest := reply.GetTypedExpiresAtMs()
	for _, version := range reply.GetVersions() {
		found.Values = append(found.Values, nonNil(version.GetValue()))
		if expiry := version.GetExpiresAtMs(); expiry > 0 && (earliest == 0 || expiry < earliest) {
			earliest = expiry
		}
	}
	if earliest > 0 {
		found.Expires = time.UnixMilli(int64(earliest))
	}
	return found
}

func writeResult(key string, value []byte, reply *pb.PutResponse) Found {
	return Found{
		Key: key, Values: [][]byte{append([]byte{}, value...)}, Context: reply.GetContext(),
		FencingToken: reply.GetInfo().GetFencingToken(), FallbacksCounted: int(reply.GetInfo().GetFallbacksCounted()),
	}
}

// dataOf converts a CRDT to one of the types of Found.Data.
func dataOf(typed *pb.TypedValue) any {
	switch value := typed.GetValue().(type) {
	case *pb.TypedValue_Counter:
		return value.Counter
	case *pb.TypedValue_Set:
		var members []string
		for _, member := range value.Set.GetMembers() {
			members = append(members, string(member))
		}
		return members
	case *pb.TypedValue_Flag:
		return value.Flag
	case *pb.TypedValue_Register:
		return nonNil(value.Register.GetValue())
	case *pb.TypedValue_Map:
		return mapValueOf(value.Map)
	}
	return nil
}

// nonNil distinguishes an empty value from nil, which means absent.
func nonNil(value []byte) []byte {
	if value == nil {
		return []byte{}
	}
	return value
}

// latestExpiry returns when the last sibling expires, in Unix milliseconds, or 0 if there is no sibling or one never
// expires.
func latestExpiry(reply *pb.GetResponse) (latest uint64) {
	for _, version := range reply.GetVersions() {
		if version.GetExpiresAtMs() == 0 {
			return 0
		}
		latest = max(latest, version.GetExpiresAtMs())
	}
	return latest
}
