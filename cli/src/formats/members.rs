//! Splits JSON objects into raw members, so that numbers keep their precision and objects keep their field
//! order.

/// The members of a JSON object: each name with the raw text of its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Members<'a>(pub(super) Vec<(String, &'a str)>);

impl<'a> Members<'a> {
    /// Splits a JSON object into its members. Fails for invalid JSON, any other JSON type, or duplicate
    /// names.
    pub(super) fn parse(text: &'a str) -> Result<Self, String> {
        serde_json::from_str::<serde::de::IgnoredAny>(text).map_err(|error| format_error(&error))?;
        let bytes = text.as_bytes();
        let mut at = skip_whitespace(bytes, 0);
        if bytes.get(at) != Some(&b'{') {
            return Err("a record must be an object, as in {\"key\":\"a\",\"value\":\"1\"}".to_owned());
        }
        let mut members = Vec::new();
        while let Some(member) = next(bytes, at + 1) {
            let name = string(&text[member.name.clone()])?;
            members.push((name, &text[member.value.clone()]));
            at = skip_whitespace(bytes, member.value.end);
        }
        // Sort to find duplicates, because an object whose names are the keys can be very large.
        let mut names: Vec<&String> = members.iter().map(|(name, _)| name).collect();
        names.sort_unstable();
        let duplicate = names.windows(2).find_map(|pair| match pair {
            [one, next] if one == next => Some(one),
            _ => None,
        });
        if let Some(name) = duplicate {
            return Err(format!("the field {name:?} occurs twice"));
        }
        Ok(Self(members))
    }

    pub(super) fn get(&self, name: &str) -> Option<&'a str> {
        self.0
            .iter()
            .find(|(known, _)| known == name)
            .map(|(_, value)| *value)
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// Returns true if every member's name is in `names`.
    pub(super) fn has_only(&self, names: &[&str]) -> bool {
        self.0.iter().all(|(name, _)| names.contains(&name.as_str()))
    }

    /// Returns the members of the member `name`, if it is a valid object.
    pub(super) fn object(&self, name: &str) -> Option<Members<'a>> {
        let value = self.get(name).filter(|value| value.starts_with('{'))?;
        Members::parse(value).ok()
    }

    /// Returns a member's raw value, unless it is absent or `null`.
    pub(super) fn get_non_null(&self, name: &str) -> Option<&'a str> {
        self.get(name).filter(|value| *value != "null")
    }

    /// Formats the member names for an error message.
    pub(super) fn names(&self) -> String {
        names(self.0.iter().map(|(name, _)| name.as_str()))
    }
}

/// Formats the first few names for an error message.
pub(super) fn names<'a>(mut names: impl Iterator<Item = &'a str>) -> String {
    const SHOWN_MAX: usize = 12;
    let quoted: Vec<String> = names
        .by_ref()
        .take(SHOWN_MAX)
        .map(|name| format!("{name:?}"))
        .collect();
    let more = if names.next().is_some() { ", ..." } else { "" };
    quoted.join(", ") + more
}

/// Returns true if a JSON value is an object or an array.
pub(super) fn is_compound(value: &str) -> bool {
    value.starts_with(['{', '['])
}

/// Converts a JSON value to text: the contents of a string, or else the raw JSON on a single line.
pub(super) fn text(value: &str) -> Result<String, String> {
    if value.starts_with('"') {
        return string(value);
    }
    Ok(one_line(value))
}

pub(super) fn string(value: &str) -> Result<String, String> {
    serde_json::from_str(value).map_err(|error| format_error(&error))
}

/// Compacts multi-line JSON to a single line.
pub(super) fn one_line(value: &str) -> String {
    if !value.contains(['\n', '\r']) {
        return value.to_owned();
    }
    let mut line = String::with_capacity(value.len());
    let (mut in_string, mut escaped) = (false, false);
    for c in value.chars() {
        if in_string || !c.is_ascii_whitespace() {
            line.push(c);
        }
        in_string ^= c == '"' && !escaped;
        escaped = in_string && c == '\\' && !escaped;
    }
    line
}

/// Formats a parse error without its line number, which the caller reports. Also drops the column for errors
/// past the record's first line, where it would mislead.
fn format_error(error: &serde_json::Error) -> String {
    let message = error.to_string();
    match message.rsplit_once(" at line ") {
        Some((reason, _)) if error.line() == 1 => format!("{reason} at column {}", error.column()),
        Some((reason, _)) => reason.to_owned(),
        None => message,
    }
}

/// Byte ranges of a member's name and value.
struct Member {
    name: std::ops::Range<usize>,
    value: std::ops::Range<usize>,
}

/// Returns the next member after a comma or the opening brace, or `None` at the end of the object or of the
/// text.
fn next(text: &[u8], from: usize) -> Option<Member> {
    let name = skip_whitespace(text, from);
    if text.get(name) != Some(&b'"') {
        return None;
    }
    let name = name..string_end(text, name)?;
    let colon = skip_whitespace(text, name.end);
    let value = skip_whitespace(text, colon + 1);
    let value = value..value_end(text, value)?;
    Some(Member { name, value })
}

/// Returns the offset of the first array named in `lists`, in the object at the start of `text`. Only members
/// named in `others` may precede it. Returns the length of `text` if more input is needed to decide.
pub(super) fn list(text: &[u8], lists: &[&str], others: &[&str]) -> Option<usize> {
    let (mut at, mut before) = (skip_whitespace(text, 0), b'{');
    while let Some(byte) = text.get(at) {
        let name = skip_whitespace(text, at + 1);
        if *byte != before || text.get(name).is_some_and(|byte| *byte != b'"') {
            return None;
        }
        let Some(end) = string_end(text, name) else {
            break;
        };
        let value = skip_whitespace(text, skip_whitespace(text, end) + 1);
        let name = &text[name + 1..end - 1];
        let is_listed = |names: &[&str]| names.iter().any(|known| known.as_bytes() == name);
        match text.get(value) {
            Some(b'[') if is_listed(lists) => return Some(value),
            Some(_) if !is_listed(others) => return None,
            _ => {}
        }
        let Some(end) = value_end(text, value) else {
            break;
        };
        (at, before) = (skip_whitespace(text, end), b',');
    }
    Some(text.len())
}

/// Returns the raw text of each element of a JSON array.
pub(super) fn elements(list: &str) -> Vec<&str> {
    let (bytes, mut elements) = (list.as_bytes(), Vec::new());
    let mut at = skip_whitespace(bytes, 1);
    while let Some(end) = value_end(bytes, at) {
        elements.push(&list[at..end]);
        at = skip_whitespace(bytes, skip_whitespace(bytes, end) + 1);
    }
    elements
}

fn skip_whitespace(text: &[u8], from: usize) -> usize {
    let rest = text.get(from..).unwrap_or_default();
    from + rest.iter().take_while(|byte| byte.is_ascii_whitespace()).count()
}

fn string_end(text: &[u8], from: usize) -> Option<usize> {
    let mut at = from + 1;
    loop {
        match text.get(at)? {
            b'"' => return Some(at + 1),
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
}

fn value_end(text: &[u8], from: usize) -> Option<usize> {
    let (mut at, mut depth) = (from, 0_usize);
    loop {
        match text.get(at)? {
            b'"' => at = string_end(text, at)?,
            b'{' | b'[' => (at, depth) = (at + 1, depth + 1),
            b'}' | b']' => (at, depth) = (at + 1, depth.checked_sub(1)?),
            // A number, a literal, or punctuation between values.
            _ => {
                let rest = text[at..].iter();
                let length = rest
                    .take_while(|byte| !matches!(byte, b'"' | b'{' | b'[' | b'}' | b']' | b','))
                    .count();
                at += length.max(1);
                if depth == 0 {
                    let written = text[from..at].trim_ascii_end();
                    return (at < text.len()).then_some(from + written.len());
                }
            }
        }
        if depth == 0 {
            return Some(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::Value;

    use super::*;

    #[test]
    fn member_values_are_preserved_verbatim() {
        let object =
            r#" { "a" : 0.250 ,"b":{"z":1, "a":[ ]}, "c":"x\"}\n","d":null ,"e":12345678901234567890123 } "#;
        let members = Members::parse(object).unwrap();
        let expected = [
            ("a", "0.250"),
            ("b", r#"{"z":1, "a":[ ]}"#),
            ("c", r#""x\"}\n""#),
            ("d", "null"),
            ("e", "12345678901234567890123"),
        ];
        assert_eq!(members.0, expected.map(|(name, value)| (name.to_owned(), value)));
        assert_eq!(text(members.0[2].1).unwrap(), "x\"}\n");
        assert_eq!(
            one_line("{\n  \"a b\": [\n 1,\n \"\\\" \\\\\"  ]\n}"),
            r#"{"a b":[1,"\" \\"]}"#
        );
        assert_eq!(Members::parse("{}").unwrap().0, []);
        for bad in ["[]", "5", "{\"a\":1", "{\"a\":1,\"a\":2}", "{\"a\":\"\\ud800\"}x"] {
            assert!(Members::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn list_start_is_found_in_a_response_or_more_input_is_requested() {
        let of = |text: &str| list(text.as_bytes(), &["kvs"], &["header", "count"]);
        let response = "{\n  \"header\": {\n    \"revision\": 4\n  },\n  \"count\": 2,\n  \"kvs\": [\n";
        assert_eq!(of(response), response.find('['));
        for end in 0..response.len() - 2 {
            assert_eq!(of(&response[..end]), Some(end));
        }
        for other in [
            "{\"key\":\"a\"",
            "{\"kvs\":1",
            "{\"count\":0}\n",
            "{}",
            "[\"kvs\",[1]]",
            "x",
        ] {
            assert_eq!(of(other), None, "{other}");
        }
    }

    #[test]
    fn array_is_split_into_top_level_elements() {
        assert_eq!(elements("[]"), [""; 0]);
        assert_eq!(elements("[ ]"), [""; 0]);
        assert_eq!(
            elements(r#"[1 , "a,]" ,{"a":[2]},[3,4] ]"#),
            ["1", "\"a,]\"", "{\"a\":[2]}", "[3,4]"]
        );
    }

    fn value() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            any::<i64>().prop_map(Value::from),
            "[a\"\\\\{}\\[\\],: \n]{0,6}".prop_map(Value::from),
        ];
        leaf.prop_recursive(4, 32, 6, |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..6).prop_map(Value::from),
                prop::collection::btree_map("[a-c\"\\\\{}, ]{0,4}", inner, 0..6)
                    .prop_map(|map| Value::Object(map.into_iter().collect())),
            ]
        })
    }

    proptest! {
        #[test]
        fn members_match_those_of_a_full_json_parser(
            object in prop::collection::btree_map("[a-c\"\\\\{}:, ]{0,4}", value(), 0..6),
            pretty in any::<bool>(),
        ) {
            let json = Value::Object(object.clone().into_iter().collect());
            let text = if pretty { format!("{json:#}") } else { json.to_string() };
            let members = Members::parse(&text).unwrap();
            let found = members.0.iter().map(|(name, value)| {
                let line = one_line(value);
                assert!(!line.contains('\n'));
                (name.clone(), serde_json::from_str::<Value>(&line).unwrap())
            });
            prop_assert_eq!(found.collect::<std::collections::BTreeMap<_, _>>(), object);
        }

        /// The search must handle arbitrary text that is truncated anywhere.
        #[test]
        fn list_search_handles_arbitrary_input(text in "\\{?[\"a{}\\[\\]:,\\\\ 1]{0,40}") {
            let found = list(text.as_bytes(), &["a"], &["1", ""]);
            if let Some(at) = found.filter(|at| *at < text.len()) {
                prop_assert_eq!(text.as_bytes()[at], b'[');
            }
        }
    }
}
