package kv

import (
	"context"
	"slices"

	"dynamo.rs/kv/internal/pb"
)

// Map is a CRDT map whose fields are counters, sets, flags and registers. Its bucket must be of type [Maps].
type Map struct {
	client *Client
	key    string
}

// MapValue holds a map's fields by type. A field is identified by its name and type, so one name can occur in
// several of the four maps.
type MapValue struct {
	Counters map[string]int64
	// Sets has each set's members in ascending order.
	Sets      map[string][]string
	Flags     map[string]bool
	Registers map[string][]byte
}

// MapChange is an operation on one field, for [Map.Update]. Create it with [IncrementField], [AddToField],
// [RemoveFromField], [SetFlagField], [SetRegisterField] or [RemoveField].
type MapChange struct {
	update *pb.FieldUpdate
}

// IncrementField adds to a counter field; by may be negative.
func IncrementField(field string, by int64) MapChange {
	return MapChange{&pb.FieldUpdate{Name: []byte(field), Operation: &pb.FieldUpdate_Increment{Increment: by}}}
}

// AddToField adds members to a set field.
func AddToField(field string, members ...string) MapChange {
	change := &pb.FieldUpdate_Set{Set: &pb.SetUpdate{Add: bytesOf(members)}}
	return MapChange{&pb.FieldUpdate{Name: []byte(field), Operation: change}}
}

// RemoveFromField removes members from a set field.
func RemoveFromField(field string, members ...string) MapChange {
	change := &pb.FieldUpdate_Set{Set: &pb.SetUpdate{Remove: bytesOf(members)}}
	return MapChange{&pb.FieldUpdate{Name: []byte(field), Operation: change}}
}

// SetFlagField enables or disables a flag field. Disabling counts as a removal.
func SetFlagField(field string, enabled bool) MapChange {
	return MapChange{&pb.FieldUpdate{Name: []byte(field), Operation: &pb.FieldUpdate_Flag{Flag: enabled}}}
}

// SetRegisterField assigns a register field.
func SetRegisterField(field string, value []byte) MapChange {
	return MapChange{&pb.FieldUpdate{Name: []byte(field), Operation: &pb.FieldUpdate_Register{Register: value}}}
}

// RemoveField removes the fields of all types that have this name.
func RemoveField(field string) MapChange {
	return MapChange{&pb.FieldUpdate{Name: []byte(field), Operation: &pb.FieldUpdate_Remove{Remove: true}}}
}

// Map returns a handle for the map at key. It sends no request.
func (c *Client) Map(key string) Map { return Map{c, key} }

// Get returns the map's fields, or four empty maps if the key is absent.
func (m Map) Get(ctx context.Context) (MapValue, error) {
	value, err := readData[MapValue](ctx, m.client, "map_get", m.key, "map")
	if err == nil && value.Counters == nil {
		value = mapValueOf(nil)
	}
	return value, err
}

// Update applies the changes atomically and in order. If they include a removal, it reads the map first, and the
// removal does not affect concurrent writes. If the call fails and may have been applied, retry it with [Again].
func (m Map) Update(ctx context.Context, changes []MapChange, options ...WriteOption) error {
	return m.client.doUpdate(ctx, "map_update", m.key, options, func(o *operation, w *write) error {
		var fields []*pb.FieldUpdate
		for _, change := range changes {
			if change.update == nil {
				return o.newError(ErrInvalid, "a MapChange is the zero value; create it with a function such as IncrementField")
			}
			// Adding or removing no members is a no-op, as it is for a Set.
			if set := change.update.GetSet(); set == nil || len(set.GetAdd())+len(set.GetRemove()) > 0 {
				fields = append(fields, change.update)
			}
		}
		request := new(pb.UpdateRequest)
		if slices.ContainsFunc(fields, isRemoval) {
			_, found, err := getData[MapValue](o, "map")
			if err != nil {
				return err
			}
			if found.Absent() {
				fields = slices.DeleteFunc(fields, isRemoval)
			} else {
				request.Context = found.Context
			}
		}
		if len(fields) == 0 {
			return nil
		}
		request.Operation = &pb.UpdateRequest_Map{Map: &pb.MapUpdate{Fields: fields}}
		_, err := o.update(request, w)
		return err
	})
}

// Increment is [Map.Update] with a single [IncrementField].
func (m Map) Increment(ctx context.Context, field string, by int64, options ...WriteOption) error {
	return m.Update(ctx, []MapChange{IncrementField(field, by)}, options...)
}

// Set is [Map.Update] with a single [SetRegisterField].
func (m Map) Set(ctx context.Context, field string, value []byte, options ...WriteOption) error {
	return m.Update(ctx, []MapChange{SetRegisterField(field, value)}, options...)
}

// Remove is [Map.Update] with a single [RemoveField].
func (m Map) Remove(ctx context.Context, field string) error {
	return m.Update(ctx, []MapChange{RemoveField(field)})
}

// isRemoval reports whether the node requires a causal context for the update.
func isRemoval(update *pb.FieldUpdate) bool {
	if flag, ok := update.GetOperation().(*pb.FieldUpdate_Flag); ok {
		return !flag.Flag
	}
	return update.GetRemove() || len(update.GetSet().GetRemove()) > 0
}

func mapValueOf(message *pb.MapValue) MapValue {
	fields := MapValue{map[string]int64{}, map[string][]string{}, map[string]bool{}, map[string][]byte{}}
	for _, field := range message.GetFields() {
		name := string(field.GetName())
		switch value := dataOf(field.GetValue()).(type) {
		case int64:
			fields.Counters[name] = value
		case []string:
			fields.Sets[name] = value
		case bool:
			fields.Flags[name] = value
		case []byte:
			fields.Registers[name] = value
		}
	}
	return fields
}
