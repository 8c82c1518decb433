//! Combines the values of a key into the one value of a bucket with a data type. No I/O.

use std::collections::{BTreeMap, btree_map::Entry};

use dynamo_client::Typed;
use dynamo_core::crdt::{DataType, LeafType};

use crate::{
    commands::import::reduce::DesiredKey,
    formats::{
        Content,
        typed::{from_plain, type_name},
    },
};

pub(in crate::commands::import) const DATA_TYPES: [DataType; 5] = [
    DataType::Leaf(LeafType::Counter),
    DataType::Leaf(LeafType::Flag),
    DataType::Leaf(LeafType::Register),
    DataType::Leaf(LeafType::Set),
    DataType::Map,
];

const CONFLICT: &str = "its records have different values, which its data type cannot merge; remove all but \
                        one, or pass --overwrite to store the last";

pub(in crate::commands::import) fn data_type_of(value: &Typed) -> DataType {
    match value {
        Typed::Counter(_) => DataType::Leaf(LeafType::Counter),
        Typed::Flag(_) => DataType::Leaf(LeafType::Flag),
        Typed::Register(_) => DataType::Leaf(LeafType::Register),
        Typed::Set(_) => DataType::Leaf(LeafType::Set),
        Typed::Map(_) => DataType::Map,
    }
}

/// Returns the data type that a record of the key names, as those of an export do.
pub(in crate::commands::import) fn declared_type(desired: &DesiredKey) -> Option<DataType> {
    desired.values.iter().find_map(|content| match content {
        Content::Typed { value, .. } => Some(data_type_of(value)),
        _ => None,
    })
}

/// Returns a record's value as a value of `data_type`, unless the record names another type.
pub(in crate::commands::import) fn convert(content: &Content, data_type: DataType) -> Result<Typed, String> {
    match content {
        Content::Typed { value, .. } => Ok(value.clone()),
        _ => from_plain(&content.cell().unwrap_or_default(), data_type),
    }
}

/// Returns the key's value and its expiry in Unix milliseconds, or `None` if its last record has expired or
/// deletes it. Unless `is_last_only`, the value has the set members and map fields of all records, and their
/// latest expiry.
pub(in crate::commands::import) fn combine(
    desired: &DesiredKey,
    data_type: DataType,
    is_last_only: bool,
) -> Result<Option<(Typed, Option<u64>)>, String> {
    let Some(winner) = desired.values[..desired.winners].first() else {
        return Ok(None);
    };
    if desired.is_truncated && !is_last_only {
        return Err(CONFLICT.to_owned());
    }
    let (mut value, mut expires_at_ms) = (convert(winner, data_type)?, winner.expires_at_ms());
    for other in desired.values[1..].iter().filter(|_| !is_last_only) {
        merge(&mut value, convert(other, data_type)?).ok_or(CONFLICT)?;
        expires_at_ms = expires_at_ms.zip(other.expires_at_ms()).map(|(a, b)| a.max(b));
    }
    if desired.values.len() > 1 && !is_last_only {
        value = merge_fields(value).ok_or(CONFLICT)?;
    }
    Ok(Some((value, expires_at_ms)))
}

/// Appends the entries of `other`, which may repeat those of `value`. Returns `None` for different scalars.
fn merge(value: &mut Typed, other: Typed) -> Option<()> {
    match (value, other) {
        (Typed::Set(members), Typed::Set(others)) => members.extend(others),
        (Typed::Map(fields), Typed::Map(others)) => fields.extend(others),
        (value, other) => return (*value == other).then_some(()),
    }
    Some(())
}

/// Merges the repeated fields of a map, and removes repeated set members.
fn merge_fields(value: Typed) -> Option<Typed> {
    let Typed::Map(fields) = value else {
        return Some(super::canonical(&value));
    };
    let mut merged = BTreeMap::new();
    for (name, field) in fields {
        match merged.entry((name, type_name(&field))) {
            Entry::Occupied(mut earlier) => merge(earlier.get_mut(), field)?,
            Entry::Vacant(slot) => drop(slot.insert(field)),
        }
    }
    let fields = merged.into_iter();
    let fields = fields.map(|((name, _), field)| (name, super::canonical(&field)));
    Some(Typed::Map(fields.collect()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::formats::Plain;

    #[test]
    fn sets_and_maps_are_united_and_different_scalars_conflict() {
        let [counter, _, _, set, map] = DATA_TYPES;
        let plain = |value: &'static str| {
            Content::Plain(Plain {
                value: value.into(),
                ..Plain::default()
            })
        };
        for (data_type, values, is_last_only, expected) in [
            (counter, ["7", "7.0"], false, Some("7")),
            (counter, ["2", "1"], false, None),
            (counter, ["2", "1"], true, Some("2")),
            (set, ["[3,2]", "[1,2]"], false, Some("[1,2,3]")),
            (
                map,
                [r#"{"n":1,"s":[2]}"#, r#"{"m":3,"s":[1]}"#],
                false,
                Some(r#"{"m":3,"n":1,"s":[1,2]}"#),
            ),
            (map, [r#"{"n":1}"#, r#"{"n":2}"#], false, None),
        ] {
            let desired = DesiredKey::exact("k".into(), values.map(plain).to_vec());
            let expected = expected.map(|value| (convert(&plain(value), data_type).unwrap(), None));
            let combined = combine(&desired, data_type, is_last_only);
            assert_eq!(
                combined,
                expected.map(Some).ok_or(CONFLICT.to_owned()),
                "{values:?}"
            );
        }
    }
}
