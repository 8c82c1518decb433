//! Writes CRDT values as JSON. Sets and maps can have tens of thousands of entries, so they are written
//! directly and not through a [`serde_json::Value`].

use std::{borrow::Cow, io::Write as _};

use dynamo_proto::v1::{MapField, TypedValue, typed_value::Value as Typed};

use super::response::{bytes_json, map_json};

/// Returns `typed` as one line of JSON.
pub(super) fn to_line(typed: &TypedValue) -> Vec<u8> {
    let mut out = Vec::new();
    put_value(&mut out, Some(typed));
    out.push(b'\n');
    out
}

// Writing to a `Vec` cannot fail.
fn put_value(out: &mut Vec<u8>, typed: Option<&TypedValue>) {
    match typed.and_then(|typed| typed.value.as_ref()) {
        Some(Typed::Counter(sum)) => drop(serde_json::to_writer(out, sum)),
        Some(Typed::Flag(is_set)) => drop(serde_json::to_writer(out, is_set)),
        Some(Typed::Register(register)) => put_bytes(out, &register.value),
        Some(Typed::Set(set)) => {
            out.reserve(set.members.iter().map(|member| member.len() + 3).sum::<usize>() + 2);
            put_list(out, *b"[]", &set.members, |out, member| put_bytes(out, member));
        }
        Some(Typed::Map(map)) => put_map(out, &map.fields),
        None => out.extend_from_slice(b"null"),
    }
}

/// Writes the same JSON as [`map_json`].
fn put_map(out: &mut Vec<u8>, fields: &[MapField]) {
    let mut named: Vec<_> = fields.iter().map(|field| (text_name(field), field)).collect();
    named.sort_by(|(left, _), (right, _)| left.cmp(right));
    if named.array_windows().any(|[(left, _), (right, _)]| left == right) {
        return drop(serde_json::to_writer(out, &map_json(fields)));
    }
    put_list(out, *b"{}", &named, |out, (name, field)| {
        put_bytes(out, name);
        out.push(b':');
        put_value(out, field.value.as_ref());
    });
}

/// Returns a field's name as UTF-8, with invalid sequences replaced.
fn text_name(field: &MapField) -> Cow<'_, [u8]> {
    if field.name.is_ascii() {
        Cow::Borrowed(&field.name)
    } else {
        String::from_utf8_lossy(&field.name)
            .into_owned()
            .into_bytes()
            .into()
    }
}

fn put_list<T>(out: &mut Vec<u8>, [open, close]: [u8; 2], items: &[T], put: impl Fn(&mut Vec<u8>, &T)) {
    out.push(open);
    for (index, item) in items.iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        put(out, item);
    }
    out.push(close);
}

/// Writes the same JSON as [`bytes_json`].
fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    if bytes.iter().all(|byte| IS_LITERAL[usize::from(*byte)]) {
        out.push(b'"');
        out.extend_from_slice(bytes);
        out.push(b'"');
    } else if let Ok(text) = str::from_utf8(bytes) {
        drop(serde_json::to_writer(out, text));
    } else {
        drop(write!(out, "{}", bytes_json(bytes)));
    }
}

/// True for the ASCII characters that need no escape in a JSON string.
const IS_LITERAL: [bool; 256] = {
    let (mut table, mut byte) = ([false; 256], b' ');
    while byte.is_ascii() {
        table[byte as usize] = byte != b'"' && byte != b'\\';
        byte += 1;
    }
    table
};

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use dynamo_proto::v1::{MapValue, RegisterValue, SetValue};

    use super::{super::response::typed_json, *};

    #[test]
    fn fields_with_one_name_are_listed_by_type() {
        let field = |name: &'static str, value| MapField {
            name: name.into(),
            value: Some(TypedValue { value: Some(value) }),
        };
        let fields = vec![
            field("eggs", Typed::Counter(1)),
            field("eggs", Typed::Register(RegisterValue { value: "4".into() })),
            field("milk", Typed::Counter(2)),
        ];
        let value = Some(Typed::Map(MapValue { fields }));
        assert_eq!(
            String::from_utf8(to_line(&TypedValue { value })).unwrap(),
            "{\"eggs\":{\"counter\":1,\"register\":\"4\"},\"milk\":2}\n"
        );
    }

    #[test]
    fn output_equals_that_of_serde_json() {
        let typed = |value| TypedValue { value: Some(value) };
        let mut members: Vec<Bytes> = (0..=255).map(|byte| vec![b'a', byte].into()).collect();
        members.extend(["", "é", "plain"].map(Bytes::from));
        let mut values = vec![
            TypedValue::default(),
            typed(Typed::Counter(i64::MIN)),
            typed(Typed::Flag(true)),
            typed(Typed::Register(RegisterValue { value: "\"".into() })),
            typed(Typed::Set(SetValue::default())),
            typed(Typed::Set(SetValue {
                members: members.clone(),
            })),
        ];
        let field = |(name, value): (&Bytes, &TypedValue)| MapField {
            name: name.clone(),
            value: Some(value.clone()),
        };
        let names = members.iter().chain(&members[..5]);
        let fields: Vec<_> = names.zip(values.iter().cycle()).map(field).collect();
        for count in [0, 100, fields.len()] {
            let fields = fields[..count].to_vec();
            values.push(typed(Typed::Map(MapValue { fields })));
        }
        for value in values {
            let line = String::from_utf8(to_line(&value)).unwrap();
            assert_eq!(line, format!("{}\n", typed_json(&value)));
        }
    }
}
