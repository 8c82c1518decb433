//! Generates random CRDT operations. They use few elements and fields, so that operations often conflict.

use bytes::Bytes;
use dynamo_core::crdt::{
    DataType, Field, FieldOperation, LeafOperation, LeafType, TypedOperation, ValueView,
};
use dynamo_proto::v1::{
    FieldUpdate, MapUpdate, SetUpdate, TypedValue, field_update, typed_value, update_request,
};

use crate::rng::Rng;

const ELEMENTS: u64 = 4;
/// The type of each map field. A field's name is its index in this array.
const FIELDS: [LeafType; 4] = [
    LeafType::Counter,
    LeafType::Set,
    LeafType::Flag,
    LeafType::Register,
];

/// Returns a random operation for the write `number`. `has_read` is true if the client has read the key,
/// which allows removals.
pub fn random_operation(rng: &mut Rng, data_type: DataType, number: u32, has_read: bool) -> TypedOperation {
    match data_type {
        DataType::Leaf(leaf_type) => {
            TypedOperation::Leaf(random_leaf_operation(rng, leaf_type, number, has_read))
        }
        DataType::Map => {
            let first = rng.below(4);
            let parts = (first..=first + rng.below(3))
                .map(|field_index| random_field_operation(rng, field_index % 4, number, has_read));
            TypedOperation::Map(parts.collect())
        }
    }
}

/// Returns a random operation on one map field. Counters are never removed, because the result would
/// depend on which replica applied which increment.
fn random_field_operation(rng: &mut Rng, field_index: u64, number: u32, has_read: bool) -> FieldOperation {
    let leaf_type = FIELDS[field_index as usize];
    // On the wire, a removal applies to the fields of every type with this name, so each type has its own
    // name.
    let name = Bytes::from(field_index.to_string());
    if has_read && leaf_type != LeafType::Counter && rng.per_mille(250) {
        return FieldOperation::Remove(Field { leaf_type, name });
    }
    let operation = random_leaf_operation(rng, leaf_type, number, has_read);
    FieldOperation::Update { name, operation }
}

fn random_leaf_operation(rng: &mut Rng, leaf_type: LeafType, number: u32, has_read: bool) -> LeafOperation {
    let removes = has_read && rng.coin();
    match leaf_type {
        LeafType::Counter => LeafOperation::Increment(rng.between(1, 1000).cast_signed() - 200),
        LeafType::Set => {
            let mut elements: Vec<u64> = (0..ELEMENTS).filter(|_| rng.coin()).collect();
            if elements.is_empty() {
                elements.push(rng.below(ELEMENTS));
            }
            let elements = elements
                .into_iter()
                .map(|element| Bytes::copy_from_slice(&element.to_be_bytes()))
                .collect();
            if removes {
                LeafOperation::Remove(elements)
            } else {
                LeafOperation::Add(elements)
            }
        }
        LeafType::Flag if removes => LeafOperation::Disable,
        LeafType::Flag => LeafOperation::Enable,
        LeafType::Register => LeafOperation::Assign(Bytes::copy_from_slice(&number.to_be_bytes())),
    }
}

/// Converts an operation to its request message.
pub fn to_proto(operation: &TypedOperation) -> update_request::Operation {
    use field_update::Operation as OfField;
    use update_request::Operation as Whole;
    let to_field_operation = |operation: &LeafOperation| match operation.clone() {
        LeafOperation::Increment(amount) => OfField::Increment(amount),
        LeafOperation::Add(add) => OfField::Set(SetUpdate {
            add,
            remove: Vec::new(),
        }),
        LeafOperation::Remove(remove) => OfField::Set(SetUpdate {
            add: Vec::new(),
            remove,
        }),
        LeafOperation::Enable => OfField::Flag(true),
        LeafOperation::Disable => OfField::Flag(false),
        LeafOperation::Assign(value) => OfField::Register(value),
    };
    let field = |part: &FieldOperation| {
        let (name, operation) = match part {
            FieldOperation::Update { name, operation } => (name, to_field_operation(operation)),
            FieldOperation::Remove(field) => (&field.name, OfField::Remove(true)),
        };
        FieldUpdate {
            name: name.clone(),
            operation: Some(operation),
        }
    };
    match operation {
        TypedOperation::Map(parts) => Whole::Map(MapUpdate {
            fields: parts.iter().map(field).collect(),
        }),
        TypedOperation::Leaf(operation) => match to_field_operation(operation) {
            OfField::Increment(amount) => Whole::Increment(amount),
            OfField::Set(set) => Whole::Set(set),
            OfField::Flag(is_enabled) | OfField::Remove(is_enabled) => Whole::Flag(is_enabled),
            OfField::Register(value) => Whole::Register(value),
        },
    }
}

/// Converts a CRDT value from a response.
pub fn from_proto(value: TypedValue) -> Option<ValueView> {
    Some(match value.value? {
        typed_value::Value::Counter(sum) => ValueView::Counter(sum),
        typed_value::Value::Set(set) => ValueView::Set(set.members),
        typed_value::Value::Flag(is_enabled) => ValueView::Flag(is_enabled),
        typed_value::Value::Register(register) => ValueView::Register(Some(register.value)),
        typed_value::Value::Map(map) => {
            let fields = map.fields.into_iter().map(|field| {
                let view = from_proto(field.value?)?;
                let leaf_type = match view {
                    ValueView::Counter(_) => LeafType::Counter,
                    ValueView::Set(_) => LeafType::Set,
                    ValueView::Flag(_) => LeafType::Flag,
                    ValueView::Register(_) => LeafType::Register,
                    ValueView::Map(_) => return None,
                };
                Some((
                    Field {
                        leaf_type,
                        name: field.name,
                    },
                    view,
                ))
            });
            ValueView::Map(fields.collect::<Option<_>>()?)
        }
    })
}
