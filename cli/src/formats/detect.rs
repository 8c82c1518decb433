//! Detects which store exported a JSON file. The decision is made once, from the file's first records.

use base64::{Engine as _, engine::general_purpose::STANDARD};

use super::{
    dynamodb,
    members::{Members, string},
    native,
};
use crate::cli::Origin;

/// Fields that redis-dump and RIOT write for a key: <https://github.com/delano/redis-dump#output-format>,
/// <https://redis.github.io/riotx/files/export.html>
const REDIS_FIELDS: [&str; 13] = [
    "key",
    "value",
    "type",
    "ttl",
    "db",
    "size",
    "event",
    "time",
    "timestamp",
    "mem",
    "memoryUsage",
    "absoluteTTL",
    "stream",
];
/// Field names that identify a JSON object as a Redis export record, which has at least one of them.
const REDIS_MARKER_FIELDS: [&str; 6] = ["ttl", "db", "event", "time", "timestamp", "absoluteTTL"];
const REDIS_TYPES: [&str; 9] = [
    "string",
    "list",
    "set",
    "zset",
    "hash",
    "stream",
    "json",
    "rejson-rl",
    "none",
];
/// Fields that `consul kv export` writes for a key:
/// <https://github.com/hashicorp/consul/blob/main/command/kv/impexp/kvimpexp.go>
const CONSUL_FIELDS: [&str; 5] = ["key", "flags", "value", "namespace", "partition"];
/// Fields of a row in CouchDB's `_all_docs`, `_changes`, views and searches.
const COUCHDB_ROW_FIELDS: [&str; 9] = [
    "id", "key", "value", "doc", "seq", "changes", "deleted", "order", "fields",
];

/// A record that is examined to detect the format.
pub(super) struct Sample<'a> {
    pub(super) members: Members<'a>,
    /// True if the record is an element of a JSON array.
    pub(super) is_in_array: bool,
}

/// Returns the format that more than half of the samples have, or else generic JSON.
pub(super) fn detect(samples: &[Sample<'_>]) -> Origin {
    if samples
        .iter()
        .all(|sample| native::has_only_known_fields(&sample.members))
    {
        return Origin::Dynamoctl;
    }
    let origins: Vec<Origin> = samples.iter().map(classify).collect();
    let is_majority =
        |origin: &&Origin| 2 * origins.iter().filter(|other| other == origin).count() > origins.len();
    origins.iter().find(is_majority).copied().unwrap_or(Origin::Json)
}

fn classify(sample: &Sample<'_>) -> Origin {
    let members = &sample.members;
    let has_revision = members.get("_rev").is_some_and(|revision| {
        let number = revision.trim_start_matches('"').split_once('-');
        number.is_some_and(|(number, _)| number.parse::<u64>().is_ok())
    });
    let candidates = [
        Origin::Dynamodb,
        Origin::Mongodb,
        Origin::Couchdb,
        Origin::Redis,
        Origin::Etcd,
    ];
    match candidates.into_iter().find(|origin| conforms(*origin, members)) {
        Some(Origin::Mongodb) if has_revision => Origin::Couchdb,
        Some(origin) => origin,
        // The fields of `consul kv export` have ordinary names, but the command always writes an array.
        None if conforms(Origin::Consul, members) && (sample.is_in_array || members.has("LockIndex")) => {
            Origin::Consul
        }
        None => Origin::Json,
    }
}

/// Returns true if the record has the structure that `origin` exports.
pub(super) fn conforms(origin: Origin, members: &Members<'_>) -> bool {
    let has = |names: &[&str]| names.iter().all(|name| members.has(name));
    let is_text = |name: &str, test: &dyn Fn(String) -> bool| {
        members
            .get(name)
            .is_some_and(|value| string(value).is_ok_and(test))
    };
    match origin {
        Origin::Redis => {
            has(&["key"])
                && REDIS_MARKER_FIELDS.iter().any(|name| members.has(name))
                && is_text("type", &|name| {
                    REDIS_TYPES.contains(&name.to_lowercase().as_str())
                })
                && members.has_only(&REDIS_FIELDS)
        }
        Origin::Consul => {
            let is_base64 = members.get_non_null("value").is_none()
                || is_text("value", &|value| STANDARD.decode(value).is_ok());
            has(&["Key", "Flags", "LockIndex"])
                || has(&["key", "flags"]) && members.has_only(&CONSUL_FIELDS) && is_base64
        }
        Origin::Etcd => has(&["key", "mod_revision"]) || is_empty_etcd_response(members),
        Origin::Couchdb => has(&["_id"]) || is_couchdb_row(members) || is_end_of_couchdb_feed(members),
        Origin::Mongodb => has(&["_id"]),
        Origin::Dynamodb => {
            let is_wrapped =
                members.has_only(&["Item", "ConsumedCapacity"]) && dynamodb::item(members, "Item").is_some();
            let is_change = has(&["Metadata"]) && !has(&["_id"]) && dynamodb::changed_keys(members).is_some();
            dynamodb::is_item(members) || is_wrapped || is_change
        }
        Origin::Dynamoctl
        | Origin::Json
        | Origin::Csv
        | Origin::Sql
        | Origin::Tsv
        | Origin::Cqlsh
        | Origin::CqlshSingle
        | Origin::CqlshDouble => true,
    }
}

pub(super) fn is_empty_etcd_response(members: &Members<'_>) -> bool {
    has_object_with(members, "header", "revision") && members.has_only(&["header", "count", "more"])
}

/// Returns true for the last line of `_changes?feed=continuous`.
pub(super) fn is_end_of_couchdb_feed(members: &Members<'_>) -> bool {
    members.has("last_seq") && members.has_only(&["last_seq", "pending"])
}

fn is_couchdb_row(members: &Members<'_>) -> bool {
    let is_change = members.has("seq") && members.has("changes");
    let has_document = (members.has("key") || members.has("order")) && has_object_with(members, "doc", "_id");
    members.has("id")
        && members.has_only(&COUCHDB_ROW_FIELDS)
        && (is_change || has_document || has_object_with(members, "value", "rev"))
}

/// Returns true if the member `field` is an object that has the member `name`.
fn has_object_with(members: &Members<'_>, field: &str, name: &str) -> bool {
    members.object(field).is_some_and(|object| object.has(name))
}

/// Returns the name of a format for messages.
pub(super) fn describe(origin: Origin) -> &'static str {
    match origin {
        Origin::Dynamoctl => "dynamoctl NDJSON",
        Origin::Json => "JSON objects",
        Origin::Csv | Origin::Sql => "CSV",
        Origin::Tsv => "TSV",
        Origin::Cqlsh | Origin::CqlshSingle | Origin::CqlshDouble => "CSV from cqlsh",
        Origin::Redis => "Redis dump",
        Origin::Etcd => "etcd response",
        Origin::Consul => "Consul export",
        Origin::Couchdb => "CouchDB documents",
        Origin::Mongodb => "MongoDB documents",
        Origin::Dynamodb => "DynamoDB export",
    }
}
