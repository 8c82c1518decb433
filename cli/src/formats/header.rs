//! Matches the names in the header row of a table to the columns of a record.

use super::{
    ColumnMapping, members,
    rows::{Cell, Row},
};

/// The recognized column names. An export writes the first four, in this order.
pub(super) const NAMES: [&str; 5] = ["key", "value", "key_b64", "value_b64", "expires_at_ms"];

pub(super) fn is_same_header(names: &[String], others: &[String]) -> bool {
    names.len() == others.len()
        && names
            .iter()
            .zip(others)
            .all(|(name, other)| is_same_name(name, other))
}

pub(super) fn is_same_name(name: &str, other: &str) -> bool {
    name.chars()
        .flat_map(char::to_lowercase)
        .eq(other.chars().flat_map(char::to_lowercase))
}

/// Returns the header's column names, trimmed but otherwise as written.
pub(super) fn names(header: &Row) -> Vec<String> {
    let name = |cell: &Cell| String::from_utf8_lossy(cell.text.trim_ascii()).into_owned();
    header.cells.iter().map(name).collect()
}

/// Checks that a CSV header has all columns that the user's `mapping` requires, and returns the column names.
/// A name that differs from a required name only in letter case gets the user's spelling. On failure, returns
/// the number of required columns found and the error.
pub(super) fn mapped_names(header: &Row, mapping: &ColumnMapping) -> Result<Vec<String>, (usize, String)> {
    let mut names = names(header);
    let mut required = mapping.key_columns("key");
    required.extend(mapping.values.iter().chain(&mapping.expires).map(String::as_str));
    let mut missing = Vec::new();
    for name in &required {
        if names.iter().any(|known| known == name) {
            continue;
        }
        let is_similar =
            |known: &&mut String| is_same_name(known, name) && !required.contains(&known.as_str());
        match names
            .iter_mut()
            .filter(is_similar)
            .collect::<Vec<_>>()
            .as_mut_slice()
        {
            [only] => (*name).clone_into(only),
            _ => missing.push(name),
        }
    }
    if let Some(name) = missing.first() {
        let all = members::names(names.iter().map(String::as_str));
        return Err((
            required.len() - missing.len(),
            format!("in the header of the input file there is no column {name:?}; the columns are {all}"),
        ));
    }
    let mut others = names
        .iter_mut()
        .filter(|name| !name.is_empty() && !required.contains(&name.as_str()));
    if let (Some(only), None) = (others.next(), others.next())
        && is_same_name(only, "value")
        && !required.contains(&"value")
    {
        only.make_ascii_lowercase();
    }
    for (index, name) in names.iter().enumerate() {
        if !name.is_empty() && names[..index].contains(name) {
            return Err((0, format!("the column {name:?} occurs twice")));
        }
    }
    Ok(names)
}

/// Maps each header cell to its index in `NAMES`. On failure, returns the number of recognized names and the
/// error.
pub(super) fn columns(header: &Row) -> Result<Vec<Option<usize>>, (usize, String)> {
    let name_of = |cell: &Cell| String::from_utf8_lossy(cell.text.trim_ascii()).to_lowercase();
    let names: Vec<String> = header.cells.iter().map(name_of).collect();
    let found: Vec<Option<usize>> = names
        .iter()
        .map(|name| NAMES.iter().position(|known| known == name))
        .collect();
    let known = found.iter().flatten().count();
    let unknown = names
        .iter()
        .zip(&found)
        .find(|(name, found)| found.is_none() && !name.is_empty());
    if let Some((name, _)) = unknown {
        let all = NAMES.join(", ");
        return Err((
            known,
            format!(
                "the column {name:?} is not known; the known columns are {all}; remove it, or say which columns are the key and \
                 the value: --key-column NAME --value-column NAME (without the latter: all others as JSON)"
            ),
        ));
    }
    for (index, name) in NAMES.iter().enumerate() {
        if found.iter().flatten().filter(|column| **column == index).count() > 1 {
            return Err((known, format!("the column {name:?} occurs twice")));
        }
    }
    for (field, columns) in [("key", [0, 2]), ("value", [1, 3])] {
        if !found.iter().flatten().any(|column| columns.contains(column)) {
            return Err((known, format!("no column is named {field:?}")));
        }
    }
    Ok(found)
}
