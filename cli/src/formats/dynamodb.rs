//! Parses DynamoDB items, whose attributes are tagged with their types:
//! <https://docs.aws.amazon.com/amazondynamodb/latest/developerguide/S3DataExport.Output.html>

use base64::{Engine as _, engine::general_purpose::STANDARD};

use super::{
    members::{Members, elements, string},
    table::{Cell, object},
};

/// Maximum nesting depth of lists and maps. DynamoDB allows 32:
/// <https://docs.aws.amazon.com/amazondynamodb/latest/developerguide/Constraints.html>
const DEPTH_MAX: usize = 64;
const TYPES: [&str; 10] = ["S", "N", "B", "BOOL", "NULL", "M", "L", "SS", "NS", "BS"];

/// Returns true if the object is not empty and all of its members are type-tagged attributes.
pub(super) fn is_item(item: &Members<'_>) -> bool {
    let typed = |value: &str| {
        let members = value
            .starts_with('{')
            .then(|| Members::parse(value).ok())
            .flatten();
        members.is_some_and(
            |members| matches!(members.0.as_slice(), [(name, _)] if TYPES.contains(&name.as_str())),
        )
    };
    !item.0.is_empty() && item.0.iter().all(|(_, value)| typed(value))
}

/// Returns the member `name` of an export record, if it is an item.
pub(super) fn item<'a>(record: &Members<'a>, name: &str) -> Option<Members<'a>> {
    record.object(name).filter(is_item)
}

/// Returns the key attributes of a record of an incremental export.
pub(super) fn changed_keys<'a>(record: &Members<'a>) -> Option<Members<'a>> {
    item(record, "Keys").or_else(|| item(record, "Key"))
}

/// Returns the time of a change in Unix microseconds. Accepts the number with and without a type tag.
pub(super) fn change_time(record: &Members<'_>) -> Option<u64> {
    const NAME: &str = "WriteTimestampMicros";
    let metadata = record.object("Metadata")?;
    let time = match metadata.object(NAME) {
        Some(tagged) => tagged.get("N"),
        None => metadata.get(NAME),
    };
    time?.trim_matches('"').parse().ok()
}

/// Returns the item's attributes without their type tags.
pub(super) fn cells(item: &Members<'_>) -> Result<Vec<(String, Cell)>, String> {
    let cell = |(name, value): &(String, &str)| {
        let cell = attribute(value, 0).map_err(|reason| format!("the attribute {name:?} {reason}"))?;
        Ok((name.clone(), cell))
    };
    item.0.iter().map(cell).collect()
}

fn attribute(value: &str, depth: usize) -> Result<Cell, String> {
    if depth > DEPTH_MAX {
        return Err("has too deeply nested lists and maps".to_owned());
    }
    let members = Members::parse(value)?;
    let [(name, inner)] = members.0.as_slice() else {
        return Err("has no type tag, as in {\"S\":\"text\"}".to_owned());
    };
    Ok(match name.as_str() {
        "S" | "BOOL" | "SS" | "BS" => Cell::Json((*inner).to_owned()),
        "NULL" => Cell::Json("null".to_owned()),
        "N" => Cell::Json(number(inner)?),
        "B" => Cell::Bytes(
            STANDARD
                .decode(string(inner)?)
                .map_err(|error| format!("is not base64: {error}"))?,
        ),
        "NS" => {
            let numbers = elements(inner).into_iter().map(number);
            Cell::Json(format!(
                "[{}]",
                numbers.collect::<Result<Vec<_>, String>>()?.join(",")
            ))
        }
        "M" => {
            let fields = Members::parse(inner)?.0.into_iter();
            let fields = fields.map(|(name, value)| Ok((name, attribute(value, depth + 1)?)));
            Cell::Json(object(fields.collect::<Result<Vec<_>, String>>()?))
        }
        "L" => {
            let parts = elements(inner)
                .into_iter()
                .map(|part| Ok(attribute(part, depth + 1)?.json()));
            Cell::Json(format!(
                "[{}]",
                parts.collect::<Result<Vec<_>, String>>()?.join(",")
            ))
        }
        other => return Err(format!("has the type {other:?}, which is not known")),
    })
}

/// Unwraps a number, which DynamoDB encodes as a string to preserve its precision.
fn number(text: &str) -> Result<String, String> {
    let number = string(text)?;
    let is_valid = serde_json::from_str::<serde_json::Number>(&number).is_ok();
    if is_valid {
        Ok(number)
    } else {
        Err(format!("is not a number: {number:?}"))
    }
}
