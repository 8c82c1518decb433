//! Converts decoded rows of any format to records, using the columns that the user selected for key, value
//! and expiry, and otherwise the format's own.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::Value;

use super::{Content, Plain, Record, members, time};

/// The columns of an imported table that the user selected as key, value and expiry time.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ColumnMapping {
    /// Columns that are joined to form the key. If empty, the format's key column is used.
    pub(crate) keys: Vec<String>,
    /// Separator between the parts of the key.
    pub(crate) separator: String,
    /// Value columns. Several are combined into a JSON object. If empty, the format's value column is
    /// used, or else all other columns.
    pub(crate) values: Vec<String>,
    pub(crate) expires: Option<String>,
}

/// The contents of one cell.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Cell {
    Text(String),
    /// Raw JSON text, as written in the file.
    Json(String),
    Bytes(Vec<u8>),
    /// Raw JSON text, and the scalar that it represents in the file's format, such as the digits of an id.
    Decoded(String, Vec<u8>),
    /// The SQL `NULL` of a CSV file.
    Null,
}

/// A record of the input after its format has been decoded, and before the column options are applied.
#[derive(Debug, Default)]
pub(super) struct DecodedRow {
    pub(super) cells: Vec<(String, Cell)>,
    /// The format's key column.
    pub(super) key_column: String,
    /// The format's value column. `None` means that the value is an object of all other columns.
    pub(super) value_column: Option<&'static str>,
    /// The expiry and the flags that the format defines. The value is ignored.
    pub(super) metadata: Plain,
    /// True if the row reports that its key was deleted.
    pub(super) is_deleted: bool,
}

impl DecodedRow {
    pub(super) fn new(cells: Vec<(String, Cell)>, key_column: &str) -> Self {
        Self {
            cells,
            key_column: key_column.to_owned(),
            ..Self::default()
        }
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.cells.iter().map(|(name, _)| name.as_str())
    }

    /// Replaces the cell of the column `name`, or adds the column.
    pub(super) fn set(&mut self, name: &str, cell: Cell) {
        match self.cells.iter_mut().find(|(known, _)| known == name) {
            Some((_, existing)) => *existing = cell,
            None => self.cells.push((name.to_owned(), cell)),
        }
    }

    fn get(&self, name: &str) -> Option<&Cell> {
        self.cells
            .iter()
            .find(|(known, _)| known == name)
            .map(|(_, cell)| cell)
    }

    /// Returns the contents of a cell. A missing or null cell is empty.
    fn bytes_or_empty(&self, name: &str) -> Result<Vec<u8>, String> {
        let cell = self
            .get(name)
            .filter(|cell| !matches!(cell, Cell::Json(json) if json == "null"));
        cell.cloned().unwrap_or(Cell::Null).bytes()
    }

    fn require(&self, name: &str) -> Result<Cell, String> {
        self.get(name).cloned().ok_or_else(|| {
            let record = if self.is_deleted {
                "record of a deletion"
            } else {
                "input record"
            };
            let names = members::names(self.names());
            format!("in this {record} there is no column {name:?}; the columns are {names}")
        })
    }
}

impl Cell {
    /// Returns a text cell for UTF-8, and a binary cell for anything else.
    pub(super) fn from_bytes(bytes: Vec<u8>) -> Self {
        String::from_utf8(bytes).map_or_else(|error| Self::Bytes(error.into_bytes()), Self::Text)
    }

    pub(super) fn is_compound(&self) -> bool {
        matches!(self, Self::Json(json) if members::is_compound(json))
    }

    pub(super) fn bytes(self) -> Result<Vec<u8>, String> {
        match self {
            Self::Text(text) => Ok(text.into_bytes()),
            Self::Json(json) => members::text(&json).map(String::into_bytes),
            Self::Bytes(bytes) | Self::Decoded(_, bytes) => Ok(bytes),
            Self::Null => Ok(Vec::new()),
        }
    }

    pub(super) fn json(self) -> String {
        match self {
            Self::Text(text) => Value::from(text).to_string(),
            Self::Json(json) | Self::Decoded(json, _) => members::one_line(&json),
            Self::Null => "null".to_owned(),
            Self::Bytes(bytes) => Value::from(STANDARD.encode(bytes)).to_string(),
        }
    }
}

/// Formats cells as one JSON object, preserving their order.
pub(super) fn object(cells: impl IntoIterator<Item = (String, Cell)>) -> String {
    let members = cells
        .into_iter()
        .map(|(name, cell)| format!("{}:{}", Value::from(name), cell.json()));
    format!("{{{}}}", members.collect::<Vec<_>>().join(","))
}

impl ColumnMapping {
    /// Returns the selected columns that single records may lack, so that a misspelt name causes no error in
    /// any record.
    pub(crate) fn optional_columns(&self) -> Vec<String> {
        let values = self.values.iter().filter(|_| self.values.len() > 1);
        values.chain(&self.expires).cloned().collect()
    }

    /// Returns the selected key columns, or else the format's key column `default`.
    pub(super) fn key_columns<'a>(&'a self, default: &'a str) -> Vec<&'a str> {
        if self.keys.is_empty() {
            return vec![default];
        }
        self.keys.iter().map(String::as_str).collect()
    }

    /// Returns true if the column `name` is neither part of the key nor the expiry.
    fn is_unselected(&self, name: &str, default_key: &str) -> bool {
        !self.key_columns(default_key).contains(&name) && self.expires.as_deref() != Some(name)
    }

    /// Returns true if `value` is the only one of a table's columns that is neither part of the key nor the
    /// expiry. That column is then stored as it is, and not as an object with one field.
    pub(super) fn leaves_only_value<'a>(&self, names: impl Iterator<Item = &'a str>) -> bool {
        names.filter(|name| self.is_unselected(name, "key")).eq(["value"])
    }

    /// Returns the positions of the columns among `names` that make up the value, and whether they are stored as
    /// a JSON object.
    pub(super) fn value_columns(&self, names: &[String]) -> (Vec<usize>, bool) {
        let is_object = match self.values.len() {
            0 => !self.leaves_only_value(names.iter().map(String::as_str).filter(|name| !name.is_empty())),
            count => count > 1,
        };
        let is_stored = |name: &String| match self.values.as_slice() {
            [] => !name.is_empty() && self.is_unselected(name, "key"),
            values => values.contains(name),
        };
        let positions = (0..names.len()).filter(|position| is_stored(&names[*position]));
        (positions.collect(), is_object)
    }

    /// Applies the base64, expiry and sibling columns of `dynamoctl export` to the selected columns `key` and
    /// `value`, in a table that may also have other columns.
    pub(super) fn decode_export_columns(&self, row: &mut DecodedRow) -> Result<(), String> {
        for (name, encoded_name) in [("key", "key_b64"), ("value", "value_b64")] {
            let is_selected =
                self.key_columns("key").contains(&name) || self.values.iter().any(|value| value == name);
            if !is_selected {
                continue;
            }
            let encoded = row.bytes_or_empty(encoded_name)?;
            if !encoded.is_empty() && row.bytes_or_empty(name)?.is_empty() {
                let bytes = STANDARD
                    .decode(encoded)
                    .map_err(|error| format!("{encoded_name} is not base64: {error}"))?;
                row.set(name, Cell::from_bytes(bytes));
            }
        }
        if self.values == ["value"] {
            row.metadata.sibling = row.bytes_or_empty("sibling")? == b"true";
            if self.expires.is_none() {
                let expiry = row.bytes_or_empty("expires_at_ms")?;
                row.metadata.expires_at_ms = time::parse_expiry(&String::from_utf8_lossy(&expiry))?;
            }
        }
        Ok(())
    }

    /// Converts a row to a record. In formats where each row names its own columns, an
    /// [optional column](Self::optional_columns) may be missing: the record then has no expiry, or fewer
    /// fields.
    pub(super) fn record(&self, mut row: DecodedRow) -> Result<Record, String> {
        let key = self.key(&row)?.into();
        if row.is_deleted {
            let content = Content::Deleted;
            return Ok(Record { key, content });
        }
        let mut plain = std::mem::take(&mut row.metadata);
        if let Some(name) = &self.expires {
            let expiry = row.get(name).cloned().map(Cell::bytes).transpose()?;
            plain.expires_at_ms = time::parse_expiry(&String::from_utf8_lossy(&expiry.unwrap_or_default()))?;
        }
        plain.value = self.value(row)?.into();
        let content = Content::Plain(plain);
        Ok(Record { key, content })
    }

    fn key(&self, row: &DecodedRow) -> Result<Vec<u8>, String> {
        let mut parts = Vec::new();
        for name in self.key_columns(&row.key_column) {
            let cell = row.require(name)?;
            if cell == Cell::Null || matches!(&cell, Cell::Json(json) if json == "null") {
                return Err(format!(
                    "the column {name:?} is null, but a key column must have a value"
                ));
            }
            if cell.is_compound() {
                return Err(format!("the key column {name:?} {}", super::COMPOUND_KEY));
            }
            parts.push(cell.bytes()?);
        }
        let separator = self.separator.as_bytes();
        if let Some((_, before)) = parts.split_last()
            && before.iter().any(|part| contains(part, separator))
        {
            return Err(format!(
                "a part of the key contains the separator {:?}; pass another --key-separator",
                self.separator
            ));
        }
        let key = parts.join(separator);
        if key.is_empty() {
            return Err(super::EMPTY_KEY.to_owned());
        }
        Ok(key)
    }

    fn value(&self, mut row: DecodedRow) -> Result<Vec<u8>, String> {
        let default = row
            .value_column
            .filter(|name| self.is_unselected(name, &row.key_column));
        match (self.values.as_slice(), default) {
            ([], Some(name)) => row.require(name)?.bytes(),
            ([], None) => {
                row.cells
                    .retain(|(name, _)| self.is_unselected(name, &row.key_column));
                Ok(object(row.cells).into_bytes())
            }
            ([name], _) => row.require(name)?.bytes(),
            (several, _) => {
                let cells = several
                    .iter()
                    .filter_map(|name| Some((name.clone(), row.get(name)?.clone())));
                Ok(object(cells).into_bytes())
            }
        }
    }
}

fn contains(text: &[u8], part: &[u8]) -> bool {
    part.is_empty() || text.windows(part.len()).any(|window| window == part)
}
