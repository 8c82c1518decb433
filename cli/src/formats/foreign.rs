//! Decodes the JSON records of one file, in a format that is fixed for the file, and applies the column
//! options.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    sync::{Arc, Mutex, PoisonError},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};

use super::{
    Content, Lineage, ReadSettings, Record,
    detect::{self, Sample},
    dynamodb, extended_json,
    members::{Members, is_compound, one_line, string, text},
    native,
    table::{Cell, ColumnMapping, DecodedRow},
    time,
};
use crate::{cli::Origin, values};

/// Warnings about imported data that was skipped or cannot be represented, each with its number of
/// occurrences. The import prints them at the end.
#[derive(Debug, Clone, Default)]
pub(crate) struct Remarks(Arc<Mutex<BTreeMap<&'static str, u64>>>);

impl Remarks {
    pub(super) fn add(&self, message: &'static str) {
        *self
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .entry(message)
            .or_default() += 1;
    }

    pub(crate) fn all(&self) -> BTreeMap<&'static str, u64> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Converts the JSON objects of one file to records.
pub(super) struct Decoder {
    origin: Origin,
    mapping: ColumnMapping,
    /// True if the objects of a generic file have only the field `value` besides their key and expiry.
    has_only_value: bool,
    settings: ReadSettings,
}

impl Decoder {
    /// Creates the decoder for a file that begins with `samples`.
    pub(super) fn new(settings: ReadSettings, samples: &[Sample<'_>]) -> Self {
        let origin = settings.origin.unwrap_or_else(|| detect::detect(samples));
        let mapping = settings.mapping.clone().unwrap_or_default();
        let has_only_value = samples
            .iter()
            .all(|sample| mapping.leaves_only_value(sample.members.0.iter().map(|(name, _)| name.as_str())));
        Self {
            origin,
            mapping,
            has_only_value,
            settings,
        }
    }

    /// Returns the name of the file's format.
    pub(super) fn format(&self) -> &'static str {
        detect::describe(self.origin)
    }

    /// Converts one object. Returns `None` for an object that is not a record.
    pub(super) fn record(&self, members: &Members<'_>) -> Result<Option<(Record, Lineage)>, String> {
        if self.settings.origin.is_none() && !detect::conforms(self.origin, members) {
            return Err(format!(
                "this record does not have the format of the file's first records ({}); if that format is \
                 wrong, name the right one with --from",
                detect::describe(self.origin)
            ));
        }
        let remarks = &self.settings.remarks;
        let row = match self.origin {
            Origin::Redis => redis(members, remarks)?,
            Origin::Etcd => etcd(members, remarks)?,
            Origin::Consul => consul(members, remarks)?,
            Origin::Couchdb if detect::is_end_of_couchdb_feed(members) => return Ok(None),
            Origin::Couchdb => couchdb(members, remarks)?,
            Origin::Mongodb => mongodb(members),
            Origin::Dynamodb => dynamodb(members, &self.mapping)?,
            _ if self.settings.mapping.is_none() => {
                return Ok(Some((native::parse(members)?.record()?, Lineage::Unknown)));
            }
            Origin::Dynamoctl if native::has_only_known_fields(members) => exported(members)?,
            Origin::Dynamoctl
            | Origin::Json
            | Origin::Csv
            | Origin::Sql
            | Origin::Tsv
            | Origin::Cqlsh
            | Origin::CqlshSingle
            | Origin::CqlshDouble => self.generic(members)?,
        };
        if !row.is_deleted {
            self.settings.survey.on_columns(row.names());
        }
        let record = self.mapping.record(row)?;
        let lineage = self.lineage(&record, members);
        Ok(Some((record, lineage)))
    }

    fn lineage(&self, record: &Record, members: &Members<'_>) -> Lineage {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        let is_snapshot = matches!(&record.content, Content::Plain(plain) if !plain.is_update);
        match self.origin {
            Origin::Redis => Lineage::RedisDatabase(hasher.hash_one(members.get("db"))),
            Origin::Dynamodb if is_snapshot => Lineage::DynamodbItem(hasher.hash_one(&members.0)),
            Origin::Dynamodb => {
                dynamodb::change_time(members).map_or(Lineage::Unknown, Lineage::DynamodbChange)
            }
            _ => Lineage::Unknown,
        }
    }

    fn generic(&self, members: &Members<'_>) -> Result<DecodedRow, String> {
        let mut row = json_row(members, "key");
        if self.settings.origin != Some(Origin::Json) {
            self.mapping.decode_export_columns(&mut row)?;
        }
        if self.mapping.values.is_empty() && (self.has_only_value || self.origin == Origin::Dynamoctl) {
            if !self.mapping.leaves_only_value(row.names()) {
                return Err(format!(
                    "the file's first records have only the field \"value\" to store, but this record has {}; \
                     pass --value-column for each field to store",
                    members.names()
                ));
            }
            row.value_column = Some("value");
        }
        Ok(row)
    }
}

fn cells(members: &Members<'_>, cell: impl Fn(&str) -> Cell) -> Vec<(String, Cell)> {
    members
        .0
        .iter()
        .map(|(name, value)| (name.clone(), cell(value)))
        .collect()
}

fn json_row(members: &Members<'_>, key_column: &str) -> DecodedRow {
    DecodedRow::new(cells(members, |json| Cell::Json(json.to_owned())), key_column)
}

/// Decodes a MongoDB document. A compound `_id` is the document's own key, so its JSON counts as a scalar.
fn mongodb(members: &Members<'_>) -> DecodedRow {
    let mut row = DecodedRow::new(cells(members, extended_json::cell), "_id");
    if let Some(id) = members
        .get("_id")
        .filter(|id| is_compound(id) && extended_json::cell(id).is_compound())
    {
        row.set("_id", Cell::Decoded(id.to_owned(), one_line(id).into_bytes()));
    }
    row
}

/// Decodes a record of `dynamoctl export`.
fn exported(members: &Members<'_>) -> Result<DecodedRow, String> {
    let line = native::parse(members)?;
    if line.typed.is_some() {
        return Err("column options do not apply to a record with a data type; omit them".to_owned());
    }
    let mut row = json_row(members, "key");
    for (name, encoded) in [("key", "key_b64"), ("value", "value_b64")] {
        if members.get_non_null(encoded).is_some() {
            row.set(name, base64(members, encoded)?);
        }
    }
    row.value_column = Some("value");
    (row.metadata.expires_at_ms, row.metadata.sibling) = (line.expires_at_ms, line.sibling);
    Ok(row)
}

/// Decodes a Redis record. Strings are stored as is; lists, sets and hashes are stored as their exported
/// JSON.
fn redis(members: &Members<'_>, remarks: &Remarks) -> Result<DecodedRow, String> {
    let mut row = json_row(members, "key");
    let ttl_field = if members.get_non_null("absoluteTTL").is_some() {
        "absoluteTTL"
    } else {
        "ttl"
    };
    let ttl = members.get_non_null(ttl_field).unwrap_or("-1");
    let kind = members.get("type").map(text).transpose()?.unwrap_or_default();
    // Redis reports this for a key that no longer existed when it was read.
    if ttl == "-2" || kind.eq_ignore_ascii_case("none") {
        remarks.add("keys had been deleted in Redis before they were exported");
        row.is_deleted = true;
        return Ok(row);
    }
    if members.get_non_null("value").is_none() {
        return Err(
            "the Redis record's value is missing; export the keys of Redis with their values".to_owned(),
        );
    }
    // RIOT writes absolute times, among which 0 is not a remaining lifetime.
    let is_absolute = ["absoluteTTL", "event", "time", "timestamp"]
        .iter()
        .any(|name| members.has(name));
    let expiry = time::parse_redis_expiry(
        if is_absolute && ttl == "0" { "-1" } else { ttl },
        values::now_ms(),
        members.has("db") && !is_absolute,
    )?;
    if members.has(ttl_field) {
        let at_ms = match expiry {
            Some(at_ms) => at_ms.to_string(),
            None if members.get_non_null(ttl_field).is_some() => "-1".to_owned(),
            None => String::new(),
        };
        row.set(ttl_field, Cell::Decoded(ttl.to_owned(), at_ms.into_bytes()));
    }
    row.value_column = Some("value");
    (row.metadata.expires_at_ms, row.metadata.relative_ttl) = (expiry, expiry.is_some());
    Ok(row)
}

/// Decodes a Consul record, from `consul kv export` or from the HTTP API.
fn consul(members: &Members<'_>, remarks: &Remarks) -> Result<DecodedRow, String> {
    let [key, flags, value] = if members.has("Key") {
        ["Key", "Flags", "Value"]
    } else {
        ["key", "flags", "value"]
    };
    if members.get(flags).is_some_and(|flags| flags != "0") {
        remarks.add("keys had flags in Consul, which are left out");
    }
    let mut row = json_row(members, key);
    row.set(value, base64(members, value)?);
    row.value_column = Some(value);
    Ok(row)
}

/// Decodes an etcd key-value pair, in which empty fields are omitted:
/// <https://github.com/etcd-io/etcd/blob/main/api/mvccpb/kv.proto>
fn etcd(members: &Members<'_>, remarks: &Remarks) -> Result<DecodedRow, String> {
    if detect::is_empty_etcd_response(members) {
        return Err("the etcd response has no keys".to_owned());
    }
    if members.get("lease").is_some_and(|lease| lease != "0") {
        remarks.add("keys had a lease in etcd, but the file has no expiry time for them: they do not expire");
    }
    let mut row = json_row(members, "key");
    for name in ["key", "value"] {
        row.set(name, base64(members, name)?);
    }
    row.value_column = Some("value");
    Ok(row)
}

/// Decodes the member `name`. An absent member is empty.
fn base64(members: &Members<'_>, name: &str) -> Result<Cell, String> {
    let text = members
        .get_non_null(name)
        .map(string)
        .transpose()?
        .unwrap_or_default();
    let bytes = STANDARD
        .decode(text)
        .map_err(|error| format!("{name} is not base64: {error}"))?;
    Ok(Cell::from_bytes(bytes))
}

/// Decodes a CouchDB document, or a row of `_all_docs` or `_changes`:
/// <https://docs.couchdb.org/en/stable/api/database/bulk-api.html>
fn couchdb(members: &Members<'_>, remarks: &Remarks) -> Result<DecodedRow, String> {
    if members.has("_id") {
        return Ok(couchdb_document(members, remarks));
    }
    let is_deleted = |members: &Members<'_>| members.get("deleted") == Some("true");
    let is_deleted = is_deleted(members) || members.object("value").is_some_and(|value| is_deleted(&value));
    let mut row = match (members.get_non_null("doc"), members.get("id")) {
        (Some(document), _) => couchdb_document(&Members::parse(document)?, remarks),
        (None, Some(id)) if is_deleted => {
            DecodedRow::new(vec![("_id".to_owned(), Cell::Json(id.to_owned()))], "_id")
        }
        (None, _) => {
            return Err(
                "in this CouchDB row the document is missing; export with ?include_docs=true".to_owned(),
            );
        }
    };
    row.is_deleted |= is_deleted;
    row.metadata.is_update = members.has("seq");
    Ok(row)
}

/// Decodes a CouchDB document, without its revision fields.
fn couchdb_document(members: &Members<'_>, remarks: &Remarks) -> DecodedRow {
    if members
        .get("_attachments")
        .is_some_and(|all| all.contains("\"stub\":true"))
    {
        remarks.add(
            "documents have attachments whose content is not in the file; export with ?attachments=true to \
             include it",
        );
    }
    let mut row = json_row(members, "_id");
    row.cells
        .retain(|(name, _)| name != "_rev" && name != "_revisions");
    row.is_deleted = members.get("_deleted") == Some("true");
    row
}

/// Decodes an item of a scan or a full export, or a change of an incremental export.
fn dynamodb(members: &Members<'_>, mapping: &ColumnMapping) -> Result<DecodedRow, String> {
    // A bare item may have attributes with the same names as the wrapper's fields.
    let is_bare = dynamodb::is_item(members);
    let Some(keys) = dynamodb::changed_keys(members).filter(|_| !is_bare) else {
        let wrapped = members
            .get_non_null("Item")
            .filter(|_| !is_bare)
            .map(Members::parse)
            .transpose()?;
        let item = wrapped.as_ref().unwrap_or(members);
        // Earlier releases used the attribute `key` if only other column options were given.
        let has_options = !mapping.values.is_empty() || mapping.expires.is_some();
        if mapping.keys.is_empty() && !(has_options && item.has("key")) {
            return Err(format!(
                "this is a DynamoDB item, but the file does not say which attribute is its key; pass \
                 --key-column with one of {}",
                item.names()
            ));
        }
        return Ok(DecodedRow::new(dynamodb::cells(item)?, "key"));
    };
    // The order of the key attributes varies, and does not show which is the partition key.
    let is_part_of_key = mapping.keys.len() < keys.0.len() && mapping.keys.iter().all(|name| keys.has(name));
    if keys.0.len() > 1 && is_part_of_key {
        return Err(format!(
            "the DynamoDB table's key has the attributes {}; pass --key-column for each, in the same order \
             as for the full export",
            keys.names()
        ));
    }
    let new_image = members.get_non_null("NewImage");
    let image = new_image.or(members.get_non_null("OldImage")).unwrap_or("{}");
    let mut row = DecodedRow::new(dynamodb::cells(&Members::parse(image)?)?, &keys.0[0].0);
    for (name, cell) in dynamodb::cells(&keys)? {
        row.set(&name, cell);
    }
    (row.is_deleted, row.metadata.is_update) = (new_image.is_none(), true);
    Ok(row)
}

#[cfg(test)]
mod tests;
