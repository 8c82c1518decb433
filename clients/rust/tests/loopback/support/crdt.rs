//! The CRDTs of the mock cluster.

use dynamo_proto::v1::{self, typed_value::Value as Kind};
use tonic::{Code, Status};

use super::status;

/// Applies a CRDT operation to a single, unreplicated value.
pub(super) fn update(value: &mut v1::TypedValue, request: &v1::UpdateRequest) -> Result<(), Status> {
    use v1::{field_update, update_request::Operation};
    let operation = request.operation.clone().unwrap();
    let removes = match &operation {
        Operation::Set(set) => !set.remove.is_empty(),
        Operation::Flag(enabled) => !enabled,
        _ => false,
    };
    if removes && request.context.is_empty() {
        return Err(status(Code::InvalidArgument, "CONTEXT_REQUIRED", Vec::new()));
    }
    let value = &mut value.value;
    match operation {
        Operation::Increment(by) => increment(value, by),
        Operation::Set(set) => change_set(value, set),
        Operation::Flag(enabled) => *value = Some(Kind::Flag(enabled)),
        Operation::Register(bytes) => *value = Some(Kind::Register(v1::RegisterValue { value: bytes })),
        Operation::Map(map) => {
            let mut fields = match value.take() {
                Some(Kind::Map(map)) => map.fields,
                _ => Vec::new(),
            };
            for field in map.fields {
                if fields.iter().all(|existing| existing.name != field.name) {
                    fields.push(v1::MapField {
                        name: field.name.clone(),
                        value: Some(v1::TypedValue::default()),
                    });
                }
                let index = fields
                    .iter()
                    .position(|existing| existing.name == field.name)
                    .unwrap();
                let value = &mut fields[index].value.as_mut().unwrap().value;
                match field.operation.unwrap() {
                    field_update::Operation::Increment(by) => increment(value, by),
                    field_update::Operation::Set(set) => change_set(value, set),
                    field_update::Operation::Flag(enabled) => *value = Some(Kind::Flag(enabled)),
                    field_update::Operation::Register(bytes) => {
                        *value = Some(Kind::Register(v1::RegisterValue { value: bytes }));
                    }
                    field_update::Operation::Remove(_) => drop(fields.remove(index)),
                }
            }
            *value = Some(Kind::Map(v1::MapValue { fields }));
        }
    }
    Ok(())
}

fn increment(value: &mut Option<Kind>, by: i64) {
    let number = match value {
        Some(Kind::Counter(number)) => *number,
        _ => 0,
    };
    *value = Some(Kind::Counter(number + by));
}

fn change_set(value: &mut Option<Kind>, update: v1::SetUpdate) {
    let mut set = match value.take() {
        Some(Kind::Set(set)) => set,
        _ => v1::SetValue::default(),
    };
    set.members.retain(|member| !update.remove.contains(member));
    set.members.extend(update.add);
    set.members.sort();
    set.members.dedup();
    *value = Some(Kind::Set(set));
}
