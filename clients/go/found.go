package kv

import (
	"bytes"
	"errors"
	"time"

	"dynamo.rs/kv/internal/pb"
)

// Found is what a key holds, as an operation has seen it.
type Found struct {
	Key string
	// Values are several if they were written without seeing each other. [Client.Update] makes one of them.
	Values [][]byte
	// Context stands for all that was seen. Whoever keeps it, as in a form of a web page, can pass it back in a Found of the
	// same key.
	Context []byte
	// Deleted: somebody has deleted the key at the same time as a value was written.
	Deleted bool
	// Expires is when the first of the values counts as deleted. Zero: never, or not known after a write.
	Expires time.Time
}

// ErrSeveral is returned by [Found.Value] if the key has siblings that differ.
var ErrSeveral = errors.New("the key holds several values that were written without seeing each other: merge them with Update")

// Absent says that there is no value.
func (f Found) Absent() bool { return len(f.Values) == 0 }

// Value returns the value, or nil if there is none. Identical siblings count as one value.
func (f Found) Value() ([]byte, error) {
	if f.Absent() {
		return nil, nil
	}
	for _, other := range f.Values[1:] {
		if !bytes.Equal(other, f.Values[0]) {
			return nil, ErrSeveral
		}
	}
	return f.Values[0], nil
}

func foundOf(key string, reply *pb.GetResponse) Found {
	found := Found{Key: key, Context: reply.GetContext(), Deleted: reply.GetDeletedConcurrently()}
	soonest := uint64(0)
	for _, version := range reply.GetVersions() {
		value := version.GetValue()
		if value == nil {
			// Nil would say that there is none.
			value = []byte{}
		}
		found.Values = append(found.Values, value)
		if ends := version.GetExpiresAtMs(); ends > 0 && (soonest == 0 || ends < soonest) {
			soonest = ends
		}
	}
	if soonest > 0 {
		found.Expires = time.UnixMilli(int64(soonest))
	}
	return found
}
