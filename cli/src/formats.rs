//! Streaming readers and writers for record files in newline-delimited JSON and CSV.
//!
//! UTF-8 text is written as is (`key`, `value`), and anything else as base64 (`key_b64`, `value_b64`). Output
//! round-trips byte for byte, and is deterministic. The readers are lenient with files from people and other
//! tools: they accept unambiguous input, and reject any other line with an error that suggests a fix.

mod csv;

mod detect;

mod dialect;

mod dynamodb;

pub(crate) mod encoding;

mod extended_json;

mod foreign;

mod header;

mod json;

mod members;

mod native;

mod nulls;

pub(crate) mod compression;

mod rows;

mod source;

mod survey;

mod table;

mod time;

mod totals;

pub(crate) mod typed;

use std::io::{self, Read, Write};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use dynamo_client::Typed;
use encoding_rs::Encoding;
use serde::Serialize;

pub(crate) use self::{foreign::Remarks, survey::Survey, table::ColumnMapping};
use crate::cli::{Origin, RecordFormat};

/// Maximum size of one record in a file: a 16 MiB value in base64, plus headroom. Lower in tests, which
/// exercise the limit.
const RECORD_BYTES_MAX: usize = if cfg!(test) { 1 << 20 } else { 24 << 20 };
const EMPTY_KEY: &str = "the key is empty";
const COMPOUND_KEY: &str = "is a JSON object or array, but a key must be text or a number; if the file has one \
    object per column, export one object per row, as with orient=\"records\" in pandas";
/// Error suffix that follows the name of a field with invalid UTF-8.
const NOT_UTF8: &str =
    "is not UTF-8; name the encoding of the file, as in --encoding windows-1252, or use base64";

/// A key with one of its values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) key: Bytes,
    pub(crate) content: Content,
}

/// The value of a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Content {
    /// A plain value, which may be one of several siblings.
    Plain(Plain),
    /// A CRDT value.
    Typed {
        value: Typed,
        /// Expiry time in Unix milliseconds. `None` uses the bucket's TTL.
        expires_at_ms: Option<u64>,
    },
    /// No value, because the key was deleted in the store that exported the file.
    Deleted,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Plain {
    pub(crate) value: Bytes,
    /// Expiry time in Unix milliseconds. `None` uses the bucket's TTL.
    pub(crate) expires_at_ms: Option<u64>,
    /// True if the value is one of several siblings, which must all be kept.
    pub(crate) sibling: bool,
    /// True if the file gave a relative TTL, so that the expiry time differs on each import.
    pub(crate) relative_ttl: bool,
    /// True if the value comes from an incremental export, and replaces the key's earlier records.
    pub(crate) is_update: bool,
}

impl Content {
    /// Returns the value as a single table cell, or `None` for a set, a map or a deletion.
    pub(crate) fn cell(&self) -> Option<Bytes> {
        match self {
            Self::Plain(plain) => Some(plain.value.clone()),
            Self::Typed { value, .. } => typed::plain(value),
            Self::Deleted => None,
        }
    }

    pub(crate) fn as_plain(&self) -> Option<&Plain> {
        match self {
            Self::Plain(plain) => Some(plain),
            _ => None,
        }
    }

    /// Returns the expiry time in Unix milliseconds. `None` means that the bucket's TTL applies.
    pub(crate) fn expires_at_ms(&self) -> Option<u64> {
        match self {
            Self::Plain(Plain { expires_at_ms, .. }) | Self::Typed { expires_at_ms, .. } => *expires_at_ms,
            Self::Deleted => None,
        }
    }
}

impl Record {
    /// Returns the expiry time in Unix milliseconds. `None` means that the bucket's TTL applies.
    pub(crate) fn expires_at_ms(&self) -> Option<u64> {
        self.content.expires_at_ms()
    }
}

/// The identity or the time of a record in the store that exported it, for a comparison with other records of
/// its key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Lineage {
    #[default]
    Unknown,
    /// A hash of the database's number.
    RedisDatabase(u64),
    /// A hash of an item of a scan or a full export.
    DynamodbItem(u64),
    /// The time of a change in Unix microseconds.
    DynamodbChange(u64),
}

/// A parsed record or a parse error, with the 1-based number of the line where it starts.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ParsedLine {
    pub(crate) line: u64,
    pub(crate) record: Result<Record, String>,
    pub(crate) lineage: Lineage,
    /// True if the error is fatal, so that nothing after it can be read.
    pub(crate) is_fatal: bool,
    /// The option that must select the file's dialect, if the line is ambiguous. Earlier records of the file may
    /// then be wrong too.
    pub(crate) required_option: Option<&'static str>,
}

impl ParsedLine {
    fn failed(line: u64, reason: String, is_fatal: bool) -> Self {
        Self {
            line,
            record: Err(reason),
            lineage: Lineage::Unknown,
            is_fatal,
            required_option: None,
        }
    }

    fn ambiguous(line: u64, reason: String, option: &'static str) -> Self {
        Self {
            required_option: Some(option),
            ..Self::failed(line, reason, true)
        }
    }
}

/// Options for reading a file.
#[derive(Debug, Clone)]
pub(crate) struct ReadSettings {
    pub(crate) format: RecordFormat,
    /// `None` detects the encoding, and falls back to UTF-8.
    pub(crate) encoding: Option<&'static Encoding>,
    /// The store or tool that wrote the file. `None` detects it.
    pub(crate) origin: Option<Origin>,
    /// Whether a backslash starts an escape sequence in CSV cells.
    pub(crate) backslashes: bool,
    /// The separator of CSV cells. `None` detects it.
    pub(crate) separator: Option<u8>,
    /// The column names of a CSV file without a header. Empty if the file has a header.
    pub(crate) column_names: Vec<String>,
    /// Whether a final CSV row that looks like a spreadsheet's totals is read as a record.
    pub(crate) keep_totals: bool,
    /// The columns that the user selected as key, value and expiry, or `None` to use those of the format.
    pub(crate) mapping: Option<ColumnMapping>,
    pub(crate) remarks: Remarks,
    pub(crate) survey: Survey,
}

#[cfg(test)]
impl ReadSettings {
    /// Returns the settings of an import without options.
    fn new(format: RecordFormat) -> Self {
        Self {
            format,
            encoding: None,
            origin: None,
            backslashes: false,
            separator: None,
            column_names: Vec::new(),
            keep_totals: false,
            mapping: None,
            remarks: Remarks::default(),
            survey: Survey::default(),
        }
    }
}

/// The fields of one record in an import or export file, as serialized to a line of NDJSON.
#[derive(Debug, Default, Serialize)]
struct Line {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_b64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_b64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    sibling: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    typed: Option<serde_json::Value>,
}

/// Reads all records of a file, in bounded memory.
pub(crate) fn read(
    settings: ReadSettings,
    reader: impl Read + 'static,
) -> Box<dyn Iterator<Item = ParsedLine>> {
    let text = encoding::decode_to_utf8(reader, settings.encoding);
    match settings.format {
        RecordFormat::Ndjson => Box::new(json::JsonReader::new(text, settings)),
        RecordFormat::Csv => Box::new(csv::CsvReader::new(text, settings)),
    }
}

/// Writes records to a file.
pub(crate) struct Writer<W: Write> {
    inner: Inner<W>,
}

enum Inner<W: Write> {
    Ndjson(W),
    Csv(Box<::csv::Writer<W>>),
}

impl<W: Write> Writer<W> {
    /// Creates a writer. For CSV, writes the header row.
    pub(crate) fn new(format: RecordFormat, out: W) -> io::Result<Self> {
        let inner = match format {
            RecordFormat::Ndjson => Inner::Ndjson(out),
            RecordFormat::Csv => {
                let mut writer = ::csv::Writer::from_writer(out);
                writer.write_record(&header::NAMES[..4])?;
                Inner::Csv(Box::new(writer))
            }
        };
        Ok(Self { inner })
    }

    /// Appends a record. CSV omits the expiry and the sibling flag, and fails for sets and maps.
    pub(crate) fn write(&mut self, record: &Record) -> io::Result<()> {
        match &mut self.inner {
            Inner::Ndjson(out) => {
                serde_json::to_writer(&mut *out, &Line::from_record(record))?;
                out.write_all(b"\n")
            }
            Inner::Csv(writer) => {
                let value = record.content.cell().ok_or_else(|| {
                    io::Error::new(io::ErrorKind::InvalidInput, "CSV cannot express a set or a map")
                })?;
                let (key, key_b64) = cells(&record.key);
                let (value, value_b64) = cells(&value);
                let cells = [key, value, key_b64, value_b64];
                Ok(writer.write_record(cells.map(Option::unwrap_or_default))?)
            }
        }
    }

    /// Flushes the output and returns the underlying writer.
    pub(crate) fn finish(self) -> io::Result<W> {
        match self.inner {
            Inner::Ndjson(mut out) => {
                out.flush()?;
                Ok(out)
            }
            Inner::Csv(writer) => writer.into_inner().map_err(::csv::IntoInnerError::into_error),
        }
    }
}

impl Line {
    fn from_record(record: &Record) -> Self {
        let (key, key_b64) = encode_field(&record.key);
        let mut line = Self {
            key,
            key_b64,
            ..Self::default()
        };
        match &record.content {
            Content::Plain(plain) => {
                (line.value, line.value_b64) = encode_field(&plain.value);
                line.expires_at_ms = plain.expires_at_ms;
                line.sibling = plain.sibling;
            }
            Content::Typed { value, expires_at_ms } => {
                line.typed = Some(typed::to_json(value).into());
                line.expires_at_ms = *expires_at_ms;
            }
            // An export has no deletions.
            Content::Deleted => {}
        }
        line
    }

    fn record(self) -> Result<Record, String> {
        let key = decode_field("key", self.key, self.key_b64)?;
        if key.is_empty() {
            return Err(EMPTY_KEY.to_owned());
        }
        let content = match &self.typed {
            None => Content::Plain(Plain {
                value: decode_field("value", self.value, self.value_b64)?,
                expires_at_ms: self.expires_at_ms,
                sibling: self.sibling,
                ..Plain::default()
            }),
            Some(_) if self.value.is_some() || self.value_b64.is_some() => {
                return Err("both value and typed are given; a record has only one of them".to_owned());
            }
            Some(value) => Content::Typed {
                value: typed::from_json(value)?,
                expires_at_ms: self.expires_at_ms,
            },
        };
        Ok(Record { key, content })
    }
}

/// Returns `(text, None)` for UTF-8, and `(None, base64)` for anything else.
fn encode_field(bytes: &[u8]) -> (Option<String>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text.to_owned()), None),
        Err(_) => (None, Some(STANDARD.encode(bytes))),
    }
}

/// Like [`encode_field`], but also base64-encodes text that a spreadsheet would evaluate as a formula (CSV
/// injection).
fn cells(bytes: &[u8]) -> (Option<String>, Option<String>) {
    match encode_field(bytes) {
        (Some(text), _) if is_formula(&text) => (None, Some(STANDARD.encode(bytes))),
        cells => cells,
    }
}

/// Returns true if a spreadsheet would evaluate `text` as a formula. Signed numbers and phone numbers are
/// exempt.
fn is_formula(text: &str) -> bool {
    let Some(rest) = text.strip_prefix(['+', '-']) else {
        return text.starts_with(['=', '@', '\t', '\r']);
    };
    let harmless = |c: char| c.is_ascii_digit() || matches!(c, ' ' | '.' | ',');
    !rest.chars().all(harmless) && text.parse::<f64>().is_err()
}

fn decode_field(name: &str, text: Option<String>, base64: Option<String>) -> Result<Bytes, String> {
    match (text, base64) {
        (Some(text), None) => Ok(text.into()),
        (None, Some(base64)) => match STANDARD.decode(&base64) {
            Ok(bytes) => Ok(bytes.into()),
            Err(error) => Err(format!("{name}_b64 is not base64: {error}")),
        },
        (None, None) => Err(format!("{name} or {name}_b64 is missing")),
        (Some(_), Some(_)) => Err(format!("both {name} and {name}_b64 are given")),
    }
}

#[cfg(test)]
mod tests;
