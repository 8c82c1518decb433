//! Tests of the detection and decoding of other stores' exports.

use std::io::Cursor;

use super::*;
use crate::{
    cli::RecordFormat,
    formats::{ReadSettings, read},
};

/// Stands for a deletion among the expected values.
const DELETED: &str = "(deleted)";

fn read_as(
    format: RecordFormat,
    text: &str,
    mapping: Option<ColumnMapping>,
) -> (Vec<Result<Record, String>>, Remarks) {
    let remarks = Remarks::default();
    let settings = ReadSettings {
        mapping,
        remarks: remarks.clone(),
        ..ReadSettings::new(format)
    };
    let all = read(settings, Cursor::new(text.as_bytes().to_vec()));
    (all.map(|parsed| parsed.record).collect(), remarks)
}

/// Returns the parsed keys and values, and the number of distinct remarks.
#[track_caller]
fn parse_ok(text: &str, mapping: Option<ColumnMapping>) -> (Vec<(String, String)>, usize) {
    let (all, remarks) = read_as(RecordFormat::Ndjson, text, mapping);
    let to_text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let pair = |record: Result<Record, String>| {
        let record = record.unwrap();
        let value = record.content.cell().unwrap_or(DELETED.into());
        (to_text(&record.key), to_text(&value))
    };
    (all.into_iter().map(pair).collect(), remarks.all().len())
}

fn pairs<const N: usize>(all: [(&str, &str); N]) -> Vec<(String, String)> {
    all.map(|(key, value)| (key.to_owned(), value.to_owned()))
        .to_vec()
}

fn mapping_of(keys: &[&str], values: &[&str]) -> ColumnMapping {
    let owned = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    ColumnMapping {
        keys: owned(keys),
        separator: ":".to_owned(),
        values: owned(values),
        expires: None,
    }
}

#[test]
fn redis_dump_is_parsed() {
    let dump = r#"{"db":0,"key":"greeting","ttl":-1,"type":"string","value":"hello","size":5}
{"db":0,"key":"tags","ttl":-1,"type":"set","value":["new","red"],"size":6}
{"db":0,"key":"h","ttl":-1,"type":"hash","value":{"b":"1","a":"2"},"size":4}
{"db":0,"key":"gone","ttl":-2,"type":"none","value":"","size":0}"#;
    let expected = pairs([
        ("greeting", "hello"),
        ("tags", r#"["new","red"]"#),
        ("h", r#"{"b":"1","a":"2"}"#),
        ("gone", DELETED),
    ]);
    assert_eq!(parse_ok(dump, None), (expected, 1));
    let mapping = ColumnMapping {
        expires: Some("ttl".to_owned()),
        ..mapping_of(&[], &[])
    };
    let permanent = read_as(RecordFormat::Ndjson, dump, Some(mapping)).0.remove(0);
    assert_eq!(
        permanent.unwrap().expires_at_ms(),
        Some(dynamo_core::bucket::NO_EXPIRY_MS)
    );
    let riot = r#"[
 {"key":"gen:71","event":"scan","timestamp":1730880592559,"type":"ReJSON-RL","ttl":-1,"value":"{\"f\":1}"},
 {"key":"gen:83","event":"scan","time":"2024-11-06T08:23:12.559Z","type":"zset","value":[{"value":"59","score":2.5}]}
]"#;
    let expected = pairs([
        ("gen:71", r#"{"f":1}"#),
        ("gen:83", r#"[{"value":"59","score":2.5}]"#),
    ]);
    assert_eq!(parse_ok(riot, None), (expected, 0));
    let expiry = |ttl: u64| {
        let text = format!(r#"{{"db":0,"key":"s","ttl":{ttl},"type":"string","value":"a","size":1}}"#);
        let (mut all, _) = read_as(RecordFormat::Ndjson, &text, None);
        all.remove(0).unwrap().expires_at_ms().unwrap()
    };
    let remaining = expiry(3600) - values::now_ms();
    assert!((3_500_000..=3_600_000).contains(&remaining), "{remaining}");
    assert_eq!(expiry(4_000_000_000_123), 4_000_000_000_123);
}

#[test]
fn consul_and_etcd_exports_are_parsed() {
    let consul = "[\n\t{\n\t\t\"key\": \"shop/limit\",\n\t\t\"flags\": 0,\n\t\t\"value\": \"NQ==\"\n\t},\n\t{\n\t\t\"key\": \
                  \"shop/empty\",\n\t\t\"flags\": 7,\n\t\t\"value\": \"\"\n\t}\n]\n";
    let expected = pairs([("shop/limit", "5"), ("shop/empty", "")]);
    assert_eq!(parse_ok(consul, None), (expected.clone(), 1));
    let http = r#"[{"LockIndex":0,"Key":"shop/limit","Flags":0,"Value":"NQ==","CreateIndex":1,"ModifyIndex":1},
{"LockIndex":0,"Key":"shop/empty","Flags":0,"Value":null,"CreateIndex":1,"ModifyIndex":1}]"#;
    assert_eq!(parse_ok(http, None), (expected, 0));
    let etcd = r#"{"header":{"cluster_id":14841639068965178418,"member_id":10276657743932975437,"revision":4,"raft_term":2},"kvs":[{"key":"Zm9v","create_revision":2,"mod_revision":2,"version":1,"value":"YmFy"},{"key":"ZW1wdHk=","create_revision":3,"mod_revision":3,"version":1,"lease":7587848390931364612}],"count":2}"#;
    let expected = pairs([("foo", "bar"), ("empty", "")]);
    assert_eq!(parse_ok(etcd, None), (expected.clone(), 1));
    // Pretty-printed as by jq; then several responses, one of them truncated by a limit.
    let json: serde_json::Value = serde_json::from_str(etcd).unwrap();
    assert_eq!(parse_ok(&format!("{json:#}"), None), (expected.clone(), 1));
    let limited = etcd.replace("\"count\"", "\"more\":true,\"count\"");
    assert_eq!(
        parse_ok(&format!("{etcd}\n{limited}\n"), None),
        ([expected.clone(), expected].concat(), 2)
    );
    let (none, _) = read_as(
        RecordFormat::Ndjson,
        r#"{"header":{"revision":4},"count":0}"#,
        None,
    );
    assert!(none[0].as_ref().unwrap_err().contains("no key"), "{none:?}");
    let (cut, _) = read_as(RecordFormat::Ndjson, &etcd[..etcd.len() - 14], None);
    assert!(cut.last().unwrap().is_err(), "{cut:?}");
}

#[test]
fn couchdb_and_mongodb_documents_are_parsed() {
    let couchdb = "{\"total_rows\":3,\"offset\":0,\"rows\":[\r\n\
                   {\"id\":\"a\",\"key\":\"a\",\"value\":{\"rev\":\"1-x\"},\"doc\":{\"_id\":\"a\",\"_rev\":\"1-x\",\"n\":1.50}},\r\n\
                   {\"id\":\"b\",\"key\":\"b\",\"value\":{\"rev\":\"2-x\",\"deleted\":true},\"doc\":null}\r\n]}\n";
    assert_eq!(
        parse_ok(couchdb, None),
        (pairs([("a", r#"{"n":1.50}"#), ("b", DELETED)]), 0)
    );
    let backup = "[{\"_id\":\"a\",\"_rev\":\"1-x\",\"n\":1}]\n[{\"_id\":\"b\",\"_rev\":\"1-y\"}]\n";
    assert_eq!(
        parse_ok(backup, None),
        (pairs([("a", r#"{"n":1}"#), ("b", "{}")]), 0)
    );
    let mongodb = r#"{"_id":{"$oid":"65a1"},"name":"Potato"}"#;
    assert_eq!(
        parse_ok(mongodb, None),
        (pairs([("65a1", r#"{"name":"Potato"}"#)]), 0)
    );
    let (names, _) = read_as(
        RecordFormat::Ndjson,
        r#"{"id":"a","key":"a","value":{"rev":"1-x"}}"#,
        None,
    );
    assert!(
        names[0].as_ref().unwrap_err().contains("include_docs"),
        "{names:?}"
    );
}

#[test]
fn dynamodb_export_is_parsed() {
    let item = r#"{"id":{"S":"sku-1"},"price":{"N":"0.250"},"raw":{"B":"AP8="},"on":{"BOOL":true},"none":{"NULL":true},"all":{"L":[{"N":"1"},{"M":{"a":{"SS":["x"]}}}]},"sizes":{"NS":["1","2"]}}"#;
    let exported = format!("{{\"Item\":{item}}}\n");
    let rest = r#"{"price":0.250,"raw":"AP8=","on":true,"none":null,"all":[1,{"a":["x"]}],"sizes":[1,2]}"#;
    assert_eq!(
        parse_ok(&exported, Some(mapping_of(&["id"], &[]))),
        (pairs([("sku-1", rest)]), 0)
    );
    assert_eq!(
        parse_ok(&exported, Some(mapping_of(&["id"], &["price"]))),
        (pairs([("sku-1", "0.250")]), 0)
    );
    let scan = format!("{{\n  \"Items\": [\n    {item}\n  ],\n  \"Count\": 1,\n  \"NextToken\": \"e\"\n}}\n");
    assert_eq!(
        parse_ok(&scan, Some(mapping_of(&["id", "price"], &["on"]))),
        (pairs([("sku-1:0.250", "true")]), 1)
    );
    let plain = r#"{"Items":[{"id":{"S":"a"},"Item":{"S":"x"},"Keys":{"N":"3"}}]}"#;
    assert_eq!(
        parse_ok(plain, Some(mapping_of(&["id"], &["Keys"]))),
        (pairs([("a", "3")]), 0)
    );
    let changes = format!(
        "{{\"Metadata\":{{\"WriteTimestampMicros\":{{\"N\":\"1\"}}}},\"Keys\":{{\"id\":{{\"S\":\"sku-1\"}}}},\"NewImage\":{item}}}\n\
         {{\"Metadata\":{{}},\"Keys\":{{\"id\":{{\"S\":\"b\"}}}},\"OldImage\":{{}}}}\n"
    );
    assert_eq!(
        parse_ok(&changes, None),
        (pairs([("sku-1", rest), ("b", DELETED)]), 0)
    );
    let (all, _) = read_as(RecordFormat::Ndjson, &exported, None);
    let reason = all[0].as_ref().unwrap_err();
    assert!(
        reason.contains("--key-column") && reason.contains("\"price\""),
        "{reason}"
    );
    let deep = format!(
        "{{\"Item\":{{\"id\":{}{}}}}}",
        "{\"L\":[".repeat(5000),
        "]}".repeat(5000)
    );
    assert!(read_as(RecordFormat::Ndjson, &deep, Some(mapping_of(&["id"], &[]))).0[0].is_err());
}

#[test]
fn dynamodb_changes_have_their_time() {
    let deletion = r#"{"Metadata":{"WriteTimestampMicros":{"N":"10"}},"Keys":{"id":{"S":"k"}}}"#;
    let update =
        r#"{"Metadata":{"WriteTimestampMicros":"9"},"Keys":{"id":{"S":"k"}},"NewImage":{"v":{"S":"a"}}}"#;
    let item = r#"{"Item":{"id":{"S":"k"},"v":{"S":"a"}}}"#;
    let mapping = Some(mapping_of(&["id"], &["v"]));
    assert_eq!(
        parse_ok(&format!("{update}\n{deletion}"), mapping.clone()),
        (pairs([("k", "a"), ("k", DELETED)]), 0)
    );
    let all = lineages(&[deletion, update, item].join("\n"), mapping);
    assert!(
        matches!(
            all[..],
            [
                Lineage::DynamodbChange(10),
                Lineage::DynamodbChange(9),
                Lineage::DynamodbItem(_)
            ]
        ),
        "{all:?}"
    );
}

#[test]
fn arbitrary_table_is_parsed_with_selected_columns() {
    let csv = "id;name;price\nsku-1;Potato;5\nsku-2;\"=On;ion\";\n";
    let read = |mapping| {
        let (all, _) = read_as(RecordFormat::Csv, csv, mapping);
        let value = |record: Result<Record, String>| record.map(|record| record.content.cell().unwrap());
        all.into_iter().map(value).collect::<Vec<_>>()
    };
    assert_eq!(
        read(Some(mapping_of(&["id"], &["name"]))),
        [Ok("Potato".into()), Ok("=On;ion".into())]
    );
    assert_eq!(
        read(Some(mapping_of(&["id"], &[]))),
        [
            Ok(r#"{"name":"Potato","price":"5"}"#.into()),
            Ok(r#"{"name":"=On;ion","price":""}"#.into())
        ]
    );
    // pandas writes an unnamed index column.
    let (all, _) = read_as(
        RecordFormat::Csv,
        ",id,name\n0,a,x\n",
        Some(mapping_of(&["id"], &["name"])),
    );
    assert_eq!(all[0].as_ref().unwrap().content.cell(), Some("x".into()));
    for (mapping, reason) in [
        (Some(mapping_of(&["sku"], &[])), "\"price\""),
        (None, "--key-column"),
    ] {
        let message = read(mapping)[0].clone().unwrap_err();
        assert!(message.contains(reason), "{message}");
    }
    let rows = "{\"id\":5,\"name\":\"x\",\"at\":\"2027-01-15\"}\n{\"id\":null}\n";
    let expires = Some(ColumnMapping {
        expires: Some("at".to_owned()),
        ..mapping_of(&["id"], &["name"])
    });
    let (all, _) = read_as(RecordFormat::Ndjson, rows, expires);
    assert_eq!(all[0].as_ref().unwrap().expires_at_ms(), Some(1_799_971_200_000));
    assert!(all[1].is_err());
    // Columns with the same names as fields in other stores' exports.
    for row in [
        r#"{"id":1,"Item":"Potato","Keys":2,"Metadata":3}"#,
        r#"{"id":1,"doc":"a.pdf","flags":0,"key":"a"}"#,
    ] {
        let rest = row.replace("\"id\":1,", "");
        assert_eq!(
            parse_ok(row, Some(mapping_of(&["id"], &[]))),
            (pairs([("1", rest.as_str())]), 0)
        );
        let (all, _) = read_as(RecordFormat::Ndjson, row, None);
        assert!(
            all[0].as_ref().unwrap_err().contains("field \"id\" is not known"),
            "{all:?}"
        );
    }
    // Without the separator check, these two rows would produce the same key.
    let parts = "{\"a\":\"x:y\",\"b\":\"z\"}\n{\"a\":\"x\",\"b\":\"y:z\"}\n";
    let (all, _) = read_as(RecordFormat::Ndjson, parts, Some(mapping_of(&["a", "b"], &[])));
    assert!(
        all[0].as_ref().unwrap_err().contains("--key-separator") && all[1].is_ok(),
        "{all:?}"
    );
}

#[test]
fn titles_header_case_and_byte_order_marks_do_not_change_records() {
    for (text, value) in [
        ("ID,\nid,value\na,1\n", "1"),
        ("ID\nid;value\na;1\n", "1"),
        ("id\na\n", "{}"),
        ("Id,Value\na,1\n", "1"),
        ("id,value\n\u{feff}a,1\n", "1"),
    ] {
        let (mut all, _) = read_as(RecordFormat::Csv, text, Some(mapping_of(&["id"], &[])));
        let record = all.remove(0).unwrap();
        assert_eq!(record.key, "a", "{text}");
        assert_eq!(record.content.cell().unwrap(), value, "{text}");
    }
}

#[test]
fn non_string_json_values_are_imported_verbatim() {
    let text = "{\"key\":\"a\",\"value\":5}\n{\"key\":7,\"value\":0.250}\n{\"key\":\"c\",\"value\":null}\n\
                {\"key\":\"d\",\"value\":{\"b\": [1, true]}}\n{\"key\":\"e\",\"value\":null,\"value_b64\":\"NQ==\"}\n";
    let expected = pairs([
        ("a", "5"),
        ("7", "0.250"),
        ("c", "null"),
        ("d", r#"{"b": [1, true]}"#),
        ("e", "5"),
    ]);
    assert_eq!(parse_ok(text, None), (expected, 0));
    let (all, _) = read_as(RecordFormat::Ndjson, "{\"alice\":1,\"bob\":2}\n", None);
    assert!(all[0].as_ref().unwrap_err().contains("to_entries"), "{all:?}");
}

fn lineages(text: &str, mapping: Option<ColumnMapping>) -> Vec<Lineage> {
    let settings = ReadSettings {
        mapping,
        ..ReadSettings::new(RecordFormat::Ndjson)
    };
    let all = read(settings, Cursor::new(text.to_owned()));
    all.map(|parsed| parsed.lineage).collect()
}

#[test]
fn key_is_a_scalar_or_a_mongodb_id() {
    for (text, mapping) in [
        (
            r#"{"id":{"0":1,"1":2},"name":{"0":"Ann","1":"Bob"}}"#,
            Some(mapping_of(&["id"], &[])),
        ),
        (
            r#"{"id":[1,2],"name":["Ann","Bob"]}"#,
            Some(mapping_of(&["id"], &[])),
        ),
        (r#"{"key":{"0":"a"},"value":{"0":"1"}}"#, None),
    ] {
        assert!(
            last_error(text, mapping).contains("must be text or a number"),
            "{text}"
        );
    }
    let document = r#"{"_id":{"day":1,"shop":2},"n":3}"#;
    assert_eq!(
        parse_ok(document, None).0,
        pairs([(r#"{"day":1,"shop":2}"#, r#"{"n":3}"#)])
    );
}

#[test]
fn hint_for_a_redis_dump_of_one_object_unwraps_its_values() {
    let hint = last_error(r#"{"s":{"type":"string","value":"ann","expireat":1.5}}"#, None);
    assert!(
        hint.contains(".expireat") && !hint.contains("to_entries"),
        "{hint}"
    );
}

#[test]
fn unnamed_index_column_is_named_in_the_advice() {
    let (all, _) = read_as(RecordFormat::Csv, ",key,value\n0,a,1\n", None);
    assert!(
        all[0].as_ref().unwrap_err().starts_with("column 1 has no name"),
        "{all:?}"
    );
    let (_, remarks) = read_as(
        RecordFormat::Csv,
        ",id,n\n0,a,1\n",
        Some(mapping_of(&["id"], &[])),
    );
    assert!(
        remarks
            .all()
            .keys()
            .any(|remark| remark.contains("without a name"))
    );
}

#[track_caller]
fn last_error(text: &str, mapping: Option<ColumnMapping>) -> String {
    read_as(RecordFormat::Ndjson, text, mapping)
        .0
        .pop()
        .unwrap()
        .unwrap_err()
}

#[test]
fn ordinary_field_names_do_not_select_another_format() {
    let by_id = || Some(mapping_of(&["id"], &[]));
    let runs = "{\"results\":[{\"id\":\"unit\"}],\"id\":\"1\"}\n{\"rows\":[],\"id\":\"2\"}\n";
    let expected = pairs([("1", r#"{"results":[{"id":"unit"}]}"#), ("2", r#"{"rows":[]}"#)]);
    assert_eq!(parse_ok(runs, by_id()).0, expected);
    assert_eq!(parse_ok(&runs.replace("],", "],\n"), by_id()).0, expected);
    // An object without the key column is a response.
    let response = r#"{"count":1,"results":[{"id":"a","n":1}],"page":1}"#;
    assert_eq!(parse_ok(response, by_id()).0, pairs([("a", r#"{"n":1}"#)]));
    for rest in [
        r#""id":1,"doc":{"_id":"inner"}"#,
        r#""header":{"revision":1}"#,
        r#""_deleted":true,"_rev":3"#,
    ] {
        let expected = pairs([("outer", &format!("{{{rest}}}"))]);
        assert_eq!(
            parse_ok(&format!("{{\"_id\":\"outer\",{rest}}}"), None).0,
            expected
        );
    }
    let flags = r#"{"key":"a","flags":0,"value":"milk"}"#;
    assert!(last_error(flags, None).contains("--from"));
    assert_eq!(
        parse_ok(flags, Some(mapping_of(&[], &["value"]))).0,
        pairs([("a", "milk")])
    );
    let items = r#"{"Item":{"id":{"S":"a"},"value":{"S":"on"}}}"#;
    assert_eq!(parse_ok(items, by_id()).0, pairs([("a", r#"{"value":"on"}"#)]));
    let (lone, wide) = (
        "{\"id\":1,\"value\":\"on\"}\n",
        "{\"id\":2,\"value\":\"on\",\"n\":1}\n",
    );
    assert_eq!(parse_ok(lone, by_id()).0, pairs([("1", "on")]));
    assert_eq!(
        parse_ok(&format!("{lone}{wide}"), by_id()).0[0].1,
        r#"{"value":"on"}"#
    );
    assert!(last_error(&(lone.repeat(100) + wide), by_id()).contains("--value-column"));
}

#[test]
fn format_is_fixed_for_the_file_and_can_be_named() {
    let mixed = "{\"_id\":1}\n{\"_id\":2}\n{\"key\":\"a\",\"value\":\"1\"}\n";
    assert!(last_error(mixed, None).contains("MongoDB"));
    let consul = r#"[{"key":"a","flags":0,"value":"bWlsaw=="}]"#;
    for (origin, format, value) in [
        (None, "Consul export", "milk"),
        (Some(Origin::Json), "JSON objects", "bWlsaw=="),
    ] {
        let mapping = Some(mapping_of(&["key"], &["value"]));
        let settings = ReadSettings {
            origin,
            mapping,
            ..ReadSettings::new(RecordFormat::Ndjson)
        };
        let record = read(settings.clone(), Cursor::new(consul))
            .next()
            .unwrap()
            .record
            .unwrap();
        assert_eq!(record.content.cell().unwrap(), value);
        assert_eq!(settings.survey.take_format().unwrap(), format);
    }
}

#[test]
fn redis_databases_must_be_kept_apart_and_keep_their_ttl() {
    let line = |db: u8, key: &str| {
        format!(r#"{{"db":{db},"key":"{key}","ttl":600,"type":"string","value":"v{db}"}}"#)
    };
    let dump = [line(0, "s"), line(1, "t"), line(1, "s")].join("\n");
    let databases = lineages(&dump, None);
    assert!(databases[0] != databases[1] && databases[1] == databases[2]);
    let by_database = || Some(mapping_of(&["db", "key"], &[]));
    assert_eq!(
        parse_ok(&dump, by_database()).0,
        pairs([("0:s", "v0"), ("1:t", "v1"), ("1:s", "v1")])
    );
    let (all, _) = read_as(RecordFormat::Ndjson, &dump, by_database());
    let remaining_ms = all[0].as_ref().unwrap().expires_at_ms().unwrap() - values::now_ms();
    assert!((500_000..=600_000).contains(&remaining_ms), "{remaining_ms}");
}

#[test]
fn extended_json_is_decoded_in_keys_and_expiry_times() {
    for (id, key) in [
        (r#"{"$oid":"65a1"}"#, "65a1"),
        (r#"{"$numberLong":"9007199254740993"}"#, "9007199254740993"),
        (
            r#"{"$binary":{"base64":"AAECAwQFBgcICQoLDA0ODw==","subType":"04"}}"#,
            "00010203-0405-0607-0809-0a0b0c0d0e0f",
        ),
        (r#"{"$binary":"YWI=","$type":"00"}"#, "ab"),
    ] {
        for date in [
            r#""2027-01-15T08:00:00.000Z""#,
            r#"{"$numberLong":"1800000000000"}"#,
            "1800000000000",
        ] {
            let document = format!(r#"{{"_id":{id},"until":{{"$date":{date}}},"user":{{"$oid":"7"}}}}"#);
            let mapping = ColumnMapping {
                expires: Some("until".to_owned()),
                ..mapping_of(&[], &[])
            };
            let record = read_as(RecordFormat::Ndjson, &document, Some(mapping))
                .0
                .remove(0)
                .unwrap();
            assert_eq!(record.key, key);
            assert_eq!(record.expires_at_ms(), Some(1_800_000_000_000));
            assert_eq!(record.content.cell().unwrap(), r#"{"user":{"$oid":"7"}}"#);
        }
    }
}

#[test]
fn column_options_keep_the_encoding_and_expiry_of_an_export() {
    let line = r#"{"key":"a","value_b64":"/w==","expires_at_ms":1800000000000}"#;
    let with_options = read_as(RecordFormat::Ndjson, line, Some(mapping_of(&["key"], &["value"]))).0;
    assert_eq!(with_options, read_as(RecordFormat::Ndjson, line, None).0);
    let csv = "key,value,key_b64,value_b64,expires_at_ms,note\n,,YQ==,/w==,1800000000000,x\n";
    let json = line.replace('}', r#","note":1}"#);
    for (format, text) in [(RecordFormat::Csv, csv), (RecordFormat::Ndjson, json.as_str())] {
        let (all, _) = read_as(format, text, Some(mapping_of(&["key"], &["value"])));
        assert_eq!(all, with_options, "{text}");
    }
}

#[test]
fn dynamodb_sort_key_cannot_be_forgotten_or_reordered() {
    let item = |sort: u8| format!("{{\"Item\":{{\"pk\":{{\"S\":\"t\"}},\"sk\":{{\"N\":\"{sort}\"}}}}}}\n");
    let items = lineages(
        &[item(1), item(2), item(1)].concat(),
        Some(mapping_of(&["pk"], &[])),
    );
    assert!(items[0] != items[1] && items[0] == items[2]);
    let change = r#"{"Metadata":{},"Keys":{"sk":{"N":"2"},"pk":{"S":"t"}}}"#;
    for mapping in [None, Some(mapping_of(&["pk"], &[]))] {
        assert!(last_error(change, mapping).contains("--key-column for each"));
    }
    assert_eq!(
        parse_ok(change, Some(mapping_of(&["pk", "sk"], &[]))).0,
        pairs([("t:2", DELETED)])
    );
}

#[test]
fn couchdb_changes_have_updates_and_deletions() {
    let feed = r#"{"seq":1,"id":"a","changes":[],"doc":{"_id":"a","_rev":"2-x","n":1}}
{"seq":2,"id":"b","changes":[],"deleted":true}
{"last_seq":2,"pending":0}"#;
    assert_eq!(
        parse_ok(feed, None).0,
        pairs([("a", r#"{"n":1}"#), ("b", DELETED)])
    );
}
