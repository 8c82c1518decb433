//! Distinguishes NULL from empty text in the cells of a table.
//!
//! PostgreSQL and sqlite3 write NULL as an empty cell, and empty text as `""`. Spreadsheets write an empty cell
//! for empty text. A file that has both forms therefore has NULLs. A field of a JSON object can be null, but a
//! whole value and a part of a key cannot.

use super::{ReadSettings, Remarks, rows::Row};
use crate::cli::Origin;

const LATE_EVIDENCE: &str = "this row has the cell \"\", so the empty cells of earlier rows may be NULL; pass \
    --from sql to read them as null, or --from csv to read them as empty text";
const UNKNOWN_REMARK: &str = "rows have empty cells, which are read as empty text; if they are NULL, pass --from \
    sql (with --overwrite after an import); otherwise --from csv omits this note";
const BOTH_FORMS: &str = "this file has both values that are \"\" and values that are an empty cell, which is how a \
    database writes NULL; pass --from sql to leave out the rows with NULL, or --from csv to store both as empty \
    values";
const EMPTY_VALUE_REMARK: &str = "values are empty cells, which are stored as empty values; if they are NULL, \
    --from sql leaves their rows out; otherwise --from csv omits this note";
const OMITTED_REMARK: &str = "rows were left out, because their value is NULL";

/// The meaning of an empty cell without quotes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum EmptyCell {
    Unknown,
    /// Like `Unknown`, but such a cell has been read as empty text.
    AssumedText,
    Text,
    /// NULL, because the file writes empty text as `""`.
    InferredNull,
    Null,
}

/// Marks the NULL cells of one table.
pub(super) struct NullMarker {
    /// The positions of the parts of a composite key, and of the cells that become fields of a JSON object.
    fields: Vec<usize>,
    field_meaning: EmptyCell,
    /// The position of the cell that is the whole value, if there is one.
    value: Option<usize>,
    value_meaning: EmptyCell,
}

impl NullMarker {
    pub(super) fn new(
        settings: &ReadSettings,
        key_parts: Vec<usize>,
        (columns, is_object): (Vec<usize>, bool),
    ) -> Self {
        let meaning = match settings.origin {
            Some(Origin::Sql) => EmptyCell::Null,
            // With backslash escapes, NULL is `\N`.
            None if !settings.backslashes => EmptyCell::Unknown,
            _ => EmptyCell::Text,
        };
        let value = columns.first().copied().filter(|_| !is_object);
        let mut fields = key_parts;
        if is_object {
            fields.extend(columns);
        }
        Self {
            fields,
            field_meaning: meaning,
            value,
            value_meaning: meaning,
        }
    }

    /// Marks the NULL cells of `row`. Returns false if the row is to be left out. Fails if only `--from` can
    /// decide what to store.
    pub(super) fn mark(&mut self, row: &mut Row, remarks: &Remarks) -> Result<bool, &'static str> {
        self.mark_fields(row, remarks)?;
        let value = self.value.and_then(|column| row.cells.get(column));
        let Some(value) = value.filter(|value| value.text.is_empty()) else {
            return Ok(true);
        };
        if value.is_null || self.value_meaning == EmptyCell::Null && !value.quoted {
            remarks.add(OMITTED_REMARK);
            return Ok(false);
        }
        match (self.value_meaning, value.quoted) {
            (EmptyCell::AssumedText, true) | (EmptyCell::InferredNull, false) => return Err(BOTH_FORMS),
            (EmptyCell::Unknown, true) => self.value_meaning = EmptyCell::InferredNull,
            (EmptyCell::Unknown | EmptyCell::AssumedText, false) => {
                self.value_meaning = EmptyCell::AssumedText;
                remarks.add(EMPTY_VALUE_REMARK);
            }
            _ => {}
        }
        Ok(true)
    }

    fn mark_fields(&mut self, row: &mut Row, remarks: &Remarks) -> Result<(), &'static str> {
        if row.cells.iter().any(|cell| cell.quoted && cell.text.is_empty()) {
            match self.field_meaning {
                EmptyCell::Unknown => self.field_meaning = EmptyCell::InferredNull,
                EmptyCell::AssumedText => return Err(LATE_EVIDENCE),
                _ => {}
            }
        }
        let mut has_empty = false;
        for column in &self.fields {
            if let Some(cell) = row
                .cells
                .get_mut(*column)
                .filter(|cell| !cell.quoted && cell.text.is_empty())
            {
                cell.is_null |= matches!(self.field_meaning, EmptyCell::InferredNull | EmptyCell::Null);
                has_empty = true;
            }
        }
        if has_empty && matches!(self.field_meaning, EmptyCell::Unknown | EmptyCell::AssumedText) {
            self.field_meaning = EmptyCell::AssumedText;
            remarks.add(UNKNOWN_REMARK);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        cli::RecordFormat,
        formats::{ColumnMapping, read},
    };

    /// Returns the values of the rows of a table with the columns `id`, `a` and `b`, and the remarks.
    fn read_rows(rows: &str, origin: Option<Origin>) -> (Result<Vec<Value>, String>, Vec<&'static str>) {
        let settings = ReadSettings {
            origin,
            mapping: Some(ColumnMapping {
                keys: vec!["id".to_owned()],
                ..ColumnMapping::default()
            }),
            ..ReadSettings::new(RecordFormat::Csv)
        };
        let values = read(settings.clone(), Cursor::new(format!("id,a,b\n{rows}")))
            .map(|parsed| Ok(serde_json::from_slice(&parsed.record?.content.cell().unwrap()).unwrap()));
        (values.collect(), settings.remarks.all().into_keys().collect())
    }

    #[test]
    fn empty_cell_is_null_only_if_the_file_or_the_user_shows_it() {
        let row = |a: Value, b: &str| Ok(vec![json!({ "a": a, "b": b })]);
        for (rows, origin, expected, remarks) in [
            ("1,,\"\"", None, row(Value::Null, ""), vec![]),
            ("1,,x", None, row(json!(""), "x"), vec![UNKNOWN_REMARK]),
            ("1,,x", Some(Origin::Sql), row(Value::Null, "x"), vec![]),
            ("1,,\"\"", Some(Origin::Csv), row(json!(""), ""), vec![]),
            (
                "1,,x\n2,\"\",x",
                None,
                Err(LATE_EVIDENCE.to_owned()),
                vec![UNKNOWN_REMARK],
            ),
        ] {
            assert_eq!(read_rows(rows, origin), (expected, remarks), "{rows}");
        }
    }

    #[test]
    fn null_value_is_not_silently_stored_as_empty_text() {
        let both = "key,value\na,\nb,\"\"";
        let (sql, csv) = (Some(Origin::Sql), Some(Origin::Csv));
        for (text, origin, expected, remarks) in [
            (both, None, Err(BOTH_FORMS), vec![EMPTY_VALUE_REMARK]),
            ("key,value\na,\"\"\nb,", None, Err(BOTH_FORMS), vec![]),
            (both, sql, Ok("b="), vec![OMITTED_REMARK]),
            (both, csv, Ok("a= b="), vec![]),
            ("key,value\na,\nb,", None, Ok("a= b="), vec![EMPTY_VALUE_REMARK]),
            ("key,value\na,\"\"\nb,x", None, Ok("a= b=x"), vec![]),
            ("key,value,value_b64\na,,eA==\nb,\"\",", sql, Ok("a=x b="), vec![]),
        ] {
            let settings = ReadSettings {
                origin,
                ..ReadSettings::new(RecordFormat::Csv)
            };
            let records = read(settings.clone(), Cursor::new(text)).map(|parsed| {
                let record = parsed.record?;
                let value = record.content.cell().unwrap();
                Ok(format!("{}={}", record.key.escape_ascii(), value.escape_ascii()))
            });
            let records: Result<Vec<String>, String> = records.collect();
            let records = records.map(|records| records.join(" "));
            assert_eq!(records.as_deref().map_err(String::as_str), expected, "{text}");
            assert_eq!(
                settings.remarks.all().into_keys().collect::<Vec<_>>(),
                remarks,
                "{text}"
            );
        }
    }

    #[test]
    fn null_part_of_a_composite_key_is_malformed() {
        let null = "the column \"b\" is null, but a key column must have a value";
        let (sql, csv) = (Some(Origin::Sql), Some(Origin::Csv));
        for (rows, origin, expected) in [
            ("1,,x\n1,\"\",y", sql, [Err(null), Ok("1:")]),
            ("1,,x\n1,\"\",y", csv, [Ok("1:"), Ok("1:")]),
            ("1,,x\n1,\"\",y", None, [Ok("1:"), Err(LATE_EVIDENCE)]),
            ("1,\"\",y\n1,,x", None, [Ok("1:"), Err(null)]),
            ("1,,x\n2,,y", None, [Ok("1:"), Ok("2:")]),
        ] {
            // The column `value` is the whole value, and any other becomes a field.
            for name in ["value", "field"] {
                let settings = ReadSettings {
                    origin,
                    mapping: Some(ColumnMapping {
                        keys: vec!["a".to_owned(), "b".to_owned()],
                        separator: ":".to_owned(),
                        ..ColumnMapping::default()
                    }),
                    ..ReadSettings::new(RecordFormat::Csv)
                };
                let keys = read(settings, Cursor::new(format!("a,b,{name}\n{rows}")))
                    .map(|parsed| parsed.record.map(|record| record.key.escape_ascii().to_string()));
                let expected = expected.map(|key| key.map(str::to_owned).map_err(str::to_owned));
                assert_eq!(keys.collect::<Vec<_>>(), expected, "{name}: {rows}");
            }
        }
    }

    proptest! {
        #[test]
        fn sql_dump_is_read_exactly_or_refused_or_remarked(
            table in prop::collection::vec(prop::array::uniform2(prop::option::of("x?")), 1..5),
        ) {
            let cell = |cell: &Option<String>| cell.as_deref().map_or("", |text| if text.is_empty() { "\"\"" } else { "x" });
            let rows: Vec<String> = table.iter().map(|[a, b]| format!("1,{},{}", cell(a), cell(b))).collect();
            let expected: Vec<Value> = table.iter().map(|[a, b]| json!({ "a": a, "b": b })).collect();
            prop_assert_eq!(&read_rows(&rows.join("\n"), Some(Origin::Sql)).0, &Ok(expected.clone()));
            let (values, remarks) = read_rows(&rows.join("\n"), None);
            prop_assert!(values == Ok(expected) || remarks == [UNKNOWN_REMARK]);
        }
    }
}
