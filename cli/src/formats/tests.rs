//! Tests for reading and writing record files.

use std::io::Cursor;

use proptest::prelude::*;

use super::*;

const BOTH: [RecordFormat; 2] = [RecordFormat::Ndjson, RecordFormat::Csv];

fn record(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Record {
    plain(
        key,
        Plain {
            value: value.into(),
            ..Plain::default()
        },
    )
}

fn plain(key: impl Into<Bytes>, plain: Plain) -> Record {
    Record {
        key: key.into(),
        content: Content::Plain(plain),
    }
}

fn write(format: RecordFormat, records: &[Record]) -> Vec<u8> {
    let mut writer = Writer::new(format, Vec::new()).unwrap();
    for record in records {
        writer.write(record).unwrap();
    }
    writer.finish().unwrap()
}

fn read_as(settings: ReadSettings, text: impl Into<Vec<u8>>) -> Vec<ParsedLine> {
    read(settings, Cursor::new(text.into())).collect()
}

fn read_all(format: RecordFormat, text: impl Into<Vec<u8>>) -> Vec<ParsedLine> {
    read_as(ReadSettings::new(format), text)
}

fn records(parsed: Vec<ParsedLine>) -> Vec<Record> {
    parsed.into_iter().map(|parsed| parsed.record.unwrap()).collect()
}

fn parse_ok(format: RecordFormat, text: impl Into<Vec<u8>>) -> Vec<Record> {
    records(read_all(format, text))
}

/// Returns the line and message of the fatal error that must end the CSV input.
#[track_caller]
fn fatal_error(text: &str) -> (u64, String) {
    let all = read_all(RecordFormat::Csv, text);
    let last = all.last().unwrap();
    assert!(last.is_fatal, "{all:?}");
    (last.line, last.record.clone().unwrap_err())
}

fn edge_case_records() -> Vec<Record> {
    let all_bytes: Vec<u8> = (0..=255).collect();
    vec![
        record("plain", "value"),
        record("empty", ""),
        record("quotes", "say \"hi\", she said"),
        record("backslashes", "C:\\dir\\ and \\\"this\\\""),
        record("newlines", "a\nb\r\nc\rd\n"),
        record("comma,key\n", ",,,\n"),
        record("semicolon;key", "a;b\tc|d"),
        record("tabs\tand nul", "\u{0}\t\u{1}"),
        record("umlaut grün 🥔", "雪"),
        record(" spaces ", "  \n "),
        record(" ", " "),
        record("formulas", "=1+1"),
        record("@home", "-5"),
        record("+49 170 12", "-x"),
        record(all_bytes.clone(), all_bytes.clone()),
        record(vec![0xff, 0xfe], "text beside a binary key"),
        record("text beside a binary value", vec![0x80]),
        record("\u{feff}mark", "\u{feff}"),
        record("key", "value"),
        record("plain", "value 2"),
    ]
}

#[test]
fn records_round_trip_and_output_is_deterministic() {
    for format in BOTH {
        let bytes = write(format, &edge_case_records());
        assert_eq!(parse_ok(format, bytes.clone()), edge_case_records());
        assert_eq!(
            write(format, &edge_case_records()),
            bytes,
            "the same records make the same bytes"
        );
    }
}

#[test]
fn ndjson_represents_expiry_siblings_and_typed_values() {
    let text = "{\"key\":\"a\",\"value\":\"1\",\"expires_at_ms\":1800000000000,\"sibling\":true}\n\
                {\"key\":\"c\",\"typed\":{\"type\":\"counter\",\"value\":9007199254740993,\"value_text\":\"9007199254740993\"}}\n\
                {\"key\":\"s\",\"typed\":{\"members\":[{\"value\":\"a\"},{\"value_b64\":\"/w==\"}],\"type\":\"set\"}}\n\
                {\"key\":\"e\",\"expires_at_ms\":1800000000000,\"typed\":{\"type\":\"flag\",\"value\":true}}\n";
    let value = Plain {
        value: "1".into(),
        expires_at_ms: Some(1_800_000_000_000),
        sibling: true,
        ..Plain::default()
    };
    let ending = |key: &'static str, value, expires_at_ms| Record {
        key: key.into(),
        content: Content::Typed { value, expires_at_ms },
    };
    let typed = |key, value| ending(key, value, None);
    let mut all = vec![
        plain("a", value),
        typed("c", Typed::Counter(9_007_199_254_740_993)),
        typed("s", Typed::Set(vec!["a".into(), vec![0xff].into()])),
        ending("e", Typed::Flag(true), Some(1_800_000_000_000)),
    ];
    assert_eq!(write(RecordFormat::Ndjson, &all), text.as_bytes());
    all.push(typed("f", Typed::Flag(false)));
    all.push(typed("r", Typed::Register(vec![0x80].into())));
    all.push(typed(
        "m",
        Typed::Map(vec![
            ("n".into(), Typed::Counter(-1)),
            ("t".into(), Typed::Set(vec![])),
        ]),
    ));
    assert_eq!(
        parse_ok(RecordFormat::Ndjson, write(RecordFormat::Ndjson, &all)),
        all
    );
    // A tool that parses numbers as doubles has rounded `value`, but not `value_text`.
    let changed = text.replace("993,", "992,");
    assert_eq!(parse_ok(RecordFormat::Ndjson, changed)[1], all[1]);
    let expiring = "key,value,expires_at_ms\na,1,1800000000000\nb,2,\n";
    let [first, second] = &parse_ok(RecordFormat::Csv, expiring)[..] else {
        panic!("two records")
    };
    assert_ne!(*first, record("a", "1"));
    assert_eq!(*second, record("b", "2"));
}

#[test]
fn csv_export_encodes_formulas_as_base64_but_not_numbers() {
    for (text, formula) in [
        ("=1+1", true),
        ("@sum(a1)", true),
        ("+1+cmd|' /c calc'!a0", true),
        ("-x", true),
        ("\t=1", true),
        ("-5", false),
        ("+3.25", false),
        ("-1.5e3", false),
        ("+49 170 1234567", false),
        ("a=b", false),
        ("", false),
    ] {
        let csv = String::from_utf8(write(RecordFormat::Csv, &[record("k", text)])).unwrap();
        assert_eq!(
            csv.starts_with("key,value,key_b64,value_b64\nk,,,"),
            formula || text.is_empty(),
            "{csv}"
        );
    }
}

/// Generates bytes, biased towards those that are special in CSV and JSON.
fn special_bytes() -> impl Strategy<Value = Vec<u8>> {
    let one = prop_oneof![
        3 => prop::sample::select(b"\",;\n\r\\a{}[] \t=-|".to_vec()),
        1 => any::<u8>(),
    ];
    prop::collection::vec(one, 0..40)
}

proptest! {
    #[test]
    fn arbitrary_records_round_trip(pairs in prop::collection::vec((special_bytes(), special_bytes()), 1..20)) {
        let all: Vec<Record> = pairs
            .into_iter()
            .map(|(mut key, value)| {
                key.push(b'k');
                record(key, value)
            })
            .collect();
        for format in BOTH {
            prop_assert_eq!(&parse_ok(format, write(format, &all)), &all);
        }
    }

    /// Reading terminates for any input, and yields nothing after a fatal error.
    #[test]
    fn reader_terminates_on_arbitrary_input(text in special_bytes(), head in prop::sample::select(vec!["", "key,value\n", "[", "{"])) {
        for format in BOTH {
            let all = read_all(format, [head.as_bytes(), &text].concat());
            prop_assert!(all.len() <= text.len() + 2);
            let early = all.iter().rev().skip(1).any(|parsed| parsed.is_fatal);
            prop_assert!(!early, "{:?}", all);
        }
    }

    /// The separator, line endings, encoding, quoting and titles do not affect the parsed records.
    #[test]
    fn csv_is_read_with_any_common_separator_line_ending_and_encoding(
        pairs in prop::collection::vec(("[a-z:]{1,8}", "[a-zäß0-9 .\"]{0,12}"), 1..8),
        separator in prop::sample::select(vec![b',', b';', b'\t', b'|']),
        line_end in prop::sample::select(vec!["\n", "\r\n", "\r"]),
        encoding in 0..4,
        quotes in any::<bool>(),
        trailing in any::<bool>(),
        title in any::<bool>(),
        header in prop::sample::select(vec!["key", "KEY", " Key "]),
    ) {
        let all: Vec<Record> = pairs.iter().map(|(key, value)| record(key.clone(), value.clone())).collect();
        let style = if quotes { ::csv::QuoteStyle::Always } else { ::csv::QuoteStyle::Necessary };
        let mut writer = ::csv::WriterBuilder::new().delimiter(separator).quote_style(style).from_writer(Vec::new());
        let rows = [(header.to_owned(), "Value".to_owned())].into_iter().chain(pairs);
        for (key, value) in rows {
            let cells = [Some(key), Some(value), trailing.then(String::new)];
            writer.write_record(cells.into_iter().flatten()).unwrap();
        }
        let text = String::from_utf8(writer.into_inner().unwrap()).unwrap();
        let title = if title { "Our customers\n\n" } else { "" };
        let separator = char::from(separator);
        let text = format!("{title}{text}{separator}\n\n").replace('\n', line_end);
        let bytes = match encoding {
            0 => text.into_bytes(),
            1 => format!("\u{feff}{text}").into_bytes(),
            2 => format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
            _ => text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        };
        prop_assert_eq!(parse_ok(RecordFormat::Csv, bytes), all);
    }
}

#[test]
fn handwritten_ndjson_is_parsed() {
    let text = "{\"key\":\"a\",\"value\":\"1\"}\n\n  {\"value_b64\":\"3q2+7w==\", \"key_b64\":\"AP8=\"}  \r\n{\"key\":\"b\",\"value\":\"\"}";
    let expected = [
        record("a", "1"),
        record(vec![0, 0xff], vec![0xde, 0xad, 0xbe, 0xef]),
        record("b", ""),
    ];
    assert_eq!(parse_ok(RecordFormat::Ndjson, text), expected);
    assert_eq!(read_all(RecordFormat::Ndjson, text)[1].line, 3);
    let marked: Vec<u8> = format!("\u{feff}{text}").into_bytes();
    assert_eq!(parse_ok(RecordFormat::Ndjson, marked), expected);
    let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(parse_ok(RecordFormat::Ndjson, utf16), expected);
    assert_eq!(
        parse_ok(
            RecordFormat::Ndjson,
            text.replace("\r\n", "\n").replace('\n', "\r")
        ),
        expected
    );
}

#[test]
fn multiline_json_arrays_and_objects_are_parsed() {
    let array = "\n[\n  {\n    \"key\": \"a\",\n    \"value\": \"}, {\\\"\"\n  },\n  { \"key\": \"b\", \"value\": \"2\" }\n]\n";
    let expected = [record("a", "}, {\""), record("b", "2")];
    assert_eq!(parse_ok(RecordFormat::Ndjson, array), expected);
    let lines: Vec<u64> = read_all(RecordFormat::Ndjson, array)
        .iter()
        .map(|one| one.line)
        .collect();
    assert_eq!(lines, [3, 7]);
    // A sequence of objects, as jq prints them.
    let objects = array.replace(['[', ']'], "").replace("},\n", "}\n");
    assert_eq!(parse_ok(RecordFormat::Ndjson, objects), expected);
    assert_eq!(
        parse_ok(RecordFormat::Ndjson, "[{\"key\":\"a\",\"value\":\"1\"}]"),
        [record("a", "1")]
    );
    assert_eq!(parse_ok(RecordFormat::Ndjson, "[]"), []);
    // The size limit applies to each record, not to the array's line.
    let large = serde_json::json!({ "key": "a", "value": "x".repeat(RECORD_BYTES_MAX / 2) });
    assert_eq!(
        parse_ok(RecordFormat::Ndjson, format!("[{large},{large},{large}]")).len(),
        3
    );
    // A bad record does not affect the others, and a truncated file is detected.
    let bad = read_all(
        RecordFormat::Ndjson,
        "[\n{\"key\":\"a\"},\n{\"key\":\"b\",\"value\":\"2\"}\n",
    );
    assert!(bad[0].record.is_err() && bad[1].record.is_ok(), "{bad:?}");
    assert!(
        bad[2].is_fatal && bad[2].record.as_ref().unwrap_err().contains("cut off"),
        "{bad:?}"
    );
    let cut = read_all(RecordFormat::Ndjson, "[\n{\"key\":\"a\",\"val");
    assert_eq!((cut.len(), cut[0].line, cut[0].is_fatal), (1, 2, true), "{cut:?}");
}

#[test]
fn handwritten_csv_is_parsed() {
    assert_eq!(
        parse_ok(RecordFormat::Csv, "key,value\na,1\n\"b\n\",\"x\"\"y\"\n"),
        [record("a", "1"), record("b\n", "x\"y")]
    );
    assert_eq!(
        parse_ok(RecordFormat::Csv, "\u{feff}value,key\r\n1,a\r\n"),
        [record("a", "1")]
    );
    assert_eq!(
        parse_ok(RecordFormat::Csv, "key_b64,value_b64\nAP8=,\n"),
        [record(vec![0, 0xff], "")]
    );
    let lines: Vec<u64> = read_all(RecordFormat::Csv, "key,value\n\"a\n\n\",1\nb,2\n")
        .iter()
        .map(|parsed| parsed.line)
        .collect();
    assert_eq!(lines, [2, 5]);
}

#[test]
fn csv_tolerates_padding_titles_and_repeated_headers() {
    let expected = [record("a", "1"), record("b", "x, y"), record("c", "")];
    for text in [
        "key, value\na, 1\nb, \"x, y\"\nc, \n",
        "key ,value \na,1\nb,\"x, y\" \nc,\n",
        "sep=;\nkey;value\na;1\nb;x, y\nc;\n",
        "Customers,\n,\nKey,Value\na,1\nb,\"x, y\"\nc,\n,\n,\n   \n",
        "# made today\n# by hand\nkey,value\na,1\n\nb,\"x, y\"\nc,\n",
        "key,value,,\na,1,,\nb,\"x, y\",,\nc,,,\n",
        // Two concatenated exports.
        "key,value,key_b64,value_b64\na,1,,\nb,\"x, y\",,\nkey,value,key_b64,value_b64\nc,,,\n",
    ] {
        assert_eq!(parse_ok(RecordFormat::Csv, text), expected, "{text}");
    }
    // If the header names are not indented, a leading space is part of the cell.
    assert_eq!(
        parse_ok(RecordFormat::Csv, "key,value\na, 1\n"),
        [record("a", " 1")]
    );
}

#[test]
fn stray_quotes_are_accepted_or_rejected_with_the_line_number() {
    // A quote inside an unquoted value is literal.
    assert_eq!(
        parse_ok(RecordFormat::Csv, "key,value\na,5\" disk\n"),
        [record("a", "5\" disk")]
    );
    let (line, reason) = fatal_error("key,value\na,5\" disk\nb,\"open\nc,3\nd,4\n");
    assert!(
        line == 3 && reason.contains("never closed") && reason.contains("twice"),
        "{line} {reason}"
    );
    let (line, reason) = fatal_error("key,value\na,\"open\nb,2\nc,\"closed\"\n");
    assert!(
        line == 2 && reason.contains("line 4") && reason.contains("left open"),
        "{line} {reason}"
    );
    // If the error is confined to one line, the other lines can still be read.
    let all = read_all(RecordFormat::Csv, "key,value\na,\"x\" y\nb,2\n");
    assert!(all[0].record.is_err() && all[0].line == 2, "{all:?}");
    assert_eq!(all[1].record, Ok(record("b", "2")));
}

#[test]
fn backslash_escapes_are_detected_or_require_a_flag_if_ambiguous() {
    let text = "key,value\na,\"a \\\"quoted\\\" word\"\nb,plain\nc,\"C:\\dir\"\n";
    let expected = [
        record("a", "a \"quoted\" word"),
        record("b", "plain"),
        record("c", "C:\\dir"),
    ];
    assert_eq!(parse_ok(RecordFormat::Csv, text), expected);
    // A backslash is literal if the row parses that way.
    assert_eq!(
        parse_ok(RecordFormat::Csv, "key,value\na,\"C:\\\"\n"),
        [record("a", "C:\\")]
    );
    assert_eq!(
        parse_ok(RecordFormat::Csv, "key,value\na,\"C:\\\\\"\n"),
        [record("a", "C:\\\\")]
    );
    // Two backslashes are ambiguous, so the user must decide.
    let ambiguous = "key,value\na,\"\\\\x\"\nb,\"\\\"y\\\"\"\n";
    let (line, reason) = fatal_error(ambiguous);
    assert!(
        line == 3 && reason.contains("line 2") && reason.contains("--backslash-escapes"),
        "{reason}"
    );
    let explicit = ReadSettings {
        backslashes: true,
        ..ReadSettings::new(RecordFormat::Csv)
    };
    assert_eq!(
        records(read_as(explicit, ambiguous)),
        [record("a", "\\x"), record("b", "\"y\"")]
    );
    let (line, reason) = fatal_error("key,value\na,\"x\\ny\"\nb,\"\\\"y\\\"\"\n");
    assert!(
        line == 3 && reason.contains("line 2") && reason.contains("--from csv"),
        "{reason}"
    );
}

#[test]
fn legacy_encodings_must_be_specified_and_are_never_guessed() {
    let text = b"key,value\na,M\xfcller\nb,2\n";
    let all = read_all(RecordFormat::Csv, text);
    let reason = all[0].record.as_ref().unwrap_err();
    assert!(
        all[0].line == 2 && reason.contains("--encoding windows-1252"),
        "{reason}"
    );
    let explicit = |name: &str, format| ReadSettings {
        encoding: Some(encoding::by_label(name).unwrap()),
        ..ReadSettings::new(format)
    };
    let latin = records(read_as(explicit("Windows-1252", RecordFormat::Csv), text));
    assert_eq!(latin, [record("a", "Müller"), record("b", "2")]);
    let (japanese, _, _) = encoding_rs::SHIFT_JIS.encode("{\"key\":\"都\",\"value\":\"表\"}\n");
    let read = records(read_as(
        explicit("shift_jis", RecordFormat::Ndjson),
        japanese.to_vec(),
    ));
    assert_eq!(read, [record("都", "表")]);
    assert!(
        read_all(RecordFormat::Ndjson, japanese.to_vec())[0]
            .record
            .is_err()
    );
    // Bytes that are invalid in the specified encoding.
    let wrong = read_as(
        explicit("shift_jis", RecordFormat::Csv),
        b"key,value\na,1\nb,\xff\xff\n",
    );
    assert_eq!(wrong[0].record, Ok(record("a", "1")));
    let reason = wrong[1].record.as_ref().unwrap_err();
    assert!(wrong[1].is_fatal && reason.contains("not Shift_JIS"), "{wrong:?}");
    assert!(encoding::by_label("latin-99").is_err());
}

#[test]
fn malformed_lines_are_reported_by_number_and_reading_continues() {
    let ndjson = "{\"key\":\"a\",\"value\":\"1\"}\nnot json\n{\"key\":\"b\"}\n{\"key\":\"c\",\"value\":\"1\",\"value_b64\":\"\"}\n{\"key\":\"\",\"value\":\"1\"}\n{\"key\":[\n{\"kye\":\"d\",\"value\":\"1\"}\n{\"key\":\"e\",\"value_b64\":\"?\"}\n{\"key\":\"z\",\"value\":\"1\"}\n";
    let csv = "key,value\na,1\nonly one\nx,y,z\n,1\nkey,value\nz,1\n";
    for (format, text, bad) in [
        (RecordFormat::Ndjson, ndjson, vec![2, 3, 4, 5, 6, 7, 8]),
        (RecordFormat::Csv, csv, vec![3, 4, 5, 6]),
    ] {
        let all = read_all(format, text);
        let failed: Vec<_> = all.iter().filter(|parsed| parsed.record.is_err()).collect();
        assert_eq!(
            failed.iter().map(|parsed| parsed.line).collect::<Vec<_>>(),
            bad,
            "{failed:?}"
        );
        assert!(failed.iter().all(|parsed| !parsed.is_fatal));
        assert_eq!(all.last().unwrap().record, Ok(record("z", "1")));
    }
}

#[test]
fn invalid_csv_header_is_rejected() {
    for (text, line, reason) in [
        ("a,b\n1,2\n", 1, "\"a\""),
        ("key\n1\n", 1, "\"value\""),
        ("value\n1\n", 1, "\"key\""),
        ("key,value,key\n1,2,3\n", 1, "twice"),
        ("key,value,notes\n1,2,3\n", 1, "\"notes\""),
        ("", 1, "empty"),
        ("key,value\na,1\nValue,Key\n2,b\n", 3, "column order"),
        // The line above the header looks like a record, which would be lost if it were skipped.
        ("a,1\nkey,value\nb,2\n", 1, "above"),
        ("Title\n\"x\" y\nkey,value\nb,2\n", 2, "above"),
    ] {
        let (at, message) = fatal_error(text);
        assert!(
            at == line && message.contains(reason),
            "{text:?}: line {at}: {message}"
        );
    }
}

#[test]
fn memory_stays_bounded_without_a_line_end_or_a_closing_quote() {
    for (format, head) in [
        (RecordFormat::Ndjson, ""),
        (RecordFormat::Ndjson, "[{\"key\":\""),
        (RecordFormat::Csv, "key,value\n\""),
        (RecordFormat::Csv, "key,value\n"),
    ] {
        let endless = Cursor::new(head.as_bytes().to_vec()).chain(io::repeat(b'x'));
        let all: Vec<_> = read(ReadSettings::new(format), endless).collect();
        assert_eq!(all.len(), 1);
        assert!(
            all[0].is_fatal && all[0].record.as_ref().unwrap_err().contains("longer than"),
            "{all:?}"
        );
    }
}

fn with_backslash_escapes() -> ReadSettings {
    ReadSettings {
        backslashes: true,
        ..ReadSettings::new(RecordFormat::Csv)
    }
}

#[test]
fn backslash_escapes_apply_to_quoted_and_unquoted_cells() {
    let text = "key,value\na,{\\\"x\\\":1}\nb,\"{\\\"x\\\":1,\\\"y\\\":2}\"\n";
    let expected = [record("a", r#"{"x":1}"#), record("b", r#"{"x":1,"y":2}"#)];
    assert_eq!(parse_ok(RecordFormat::Csv, text), expected);
    assert_eq!(records(read_as(with_backslash_escapes(), text)), expected);
    // Bare quotes show that the writer has escaped nothing.
    let raw = r#"{"x":"a\"b"}"#;
    assert_eq!(
        parse_ok(RecordFormat::Csv, format!("key\tvalue\na\t{raw}\n")),
        [record("a", raw)]
    );
    let dump = "key\tvalue\na\tone\\ntwo\\\\n\nb\t\\N\n";
    for line_end in ["\n", "\r\n", "\r"] {
        assert_eq!(
            records(read_as(with_backslash_escapes(), dump.replace('\n', line_end))),
            [record("a", "one\ntwo\\n")]
        );
    }
    let settings = ReadSettings::new(RecordFormat::Csv);
    assert_eq!(records(read_as(settings.clone(), dump))[1], record("b", "\\N"));
    assert_eq!(settings.remarks.all().into_values().collect::<Vec<_>>(), [2]);
}

proptest! {
    #[test]
    fn escaped_values_round_trip_with_and_without_quotes(value in "[a\"\\\\nN,\t\n]{0,12}", is_quoted in any::<bool>()) {
        let escaped = value.replace('\\', "\\\\").replace('"', "\\\"");
        let cell = if is_quoted { format!("\"{escaped}\"") } else { escaped.replace(',', "\\,").replace('\n', "\\n") };
        let all = records(read_as(with_backslash_escapes(), format!("key,value\nk,{cell}\n")));
        prop_assert_eq!(all, [record("k", value)]);
    }
}

#[test]
fn ambiguous_quotes_and_escapes_need_an_origin() {
    use Origin::{Cqlsh, CqlshDouble, CqlshSingle, Csv, Tsv};
    for (origin, backslashes, cell, expected) in [
        (None, true, r#""x""#, Err("--from tsv")),
        (None, false, r#""x""#, Err("--from tsv")),
        (None, false, "\"open\nd\t27\"", Err("--from tsv")),
        (None, false, "\"open", Err("--from tsv")),
        (None, false, "\"a\nb\"", Ok("a\nb")),
        (None, false, r#""27""""#, Ok("27\"")),
        (None, true, r#"\"x\""#, Ok("\"x\"")),
        (Some(Csv), true, r#""x""#, Ok("x")),
        (Some(Tsv), true, r#""a\nb"#, Ok("\"a\nb")),
        (None, true, "a\r\\\nb\rc\r\\n", Ok("a\r\nb\rc\r\n")),
        (Some(Tsv), false, r#"a\"b"#, Ok(r#"a\"b"#)),
        (Some(Cqlsh), true, r"a\\nb", Err("--from cqlsh-double")),
        (Some(Cqlsh), true, r"a\n\xa0\\d", Ok("a\n\u{a0}\\d")),
        (Some(CqlshSingle), true, r#""\\n\x01""#, Ok("\\n\u{1}")),
        (Some(CqlshDouble), true, r"\\n\\\\n\\xa0", Ok("\n\\n\u{a0}")),
        (Some(CqlshDouble), true, r"\\d", Err("--from cqlsh-single")),
    ] {
        let settings = ReadSettings {
            origin,
            backslashes,
            ..ReadSettings::new(RecordFormat::Csv)
        };
        let first = read_as(settings, format!("key\tvalue\nk\t{cell}\n")).remove(0);
        match expected {
            Ok(value) => assert_eq!(first.record, Ok(record("k", value))),
            Err(remedy) => assert!(first.record.unwrap_err().contains(remedy), "{cell}"),
        }
    }
}

#[test]
fn needless_quotes_need_an_origin_only_if_an_unquoted_dump_could_have_them() {
    for (separator, is_ambiguous) in [('|', true), ('\t', true), (';', false), (',', false)] {
        let text = format!("key{separator}value\nzip{separator}\"01234\"\n");
        match read_all(RecordFormat::Csv, text.clone()).remove(0).record {
            Ok(parsed) => assert_eq!((is_ambiguous, parsed), (false, record("zip", "01234"))),
            Err(reason) => assert!(is_ambiguous && reason.contains("--from tsv"), "{reason}"),
        }
        let value = format!("a{separator}b");
        let records = parse_ok(RecordFormat::Csv, format!("{text}k{separator}\"{value}\"\n"));
        assert_eq!(records, [record("zip", "01234"), record("k", value)]);
    }
}

#[test]
fn truncated_export_and_rounded_expiry_cause_a_warning() {
    for (text, count) in [
        ("key,value,key_b64,value_b64\na,123,,\n", 0),
        ("key,value,key_b64,value_b64\na,12", 1),
        ("key,value,expires_at_ms\na,1E+3,1904000000000", 0),
        ("key,value,expires_at_ms\na,1,1.9E+12", 1),
    ] {
        let settings = ReadSettings::new(RecordFormat::Csv);
        assert_eq!(records(read_as(settings.clone(), text)).len(), 1);
        assert_eq!(settings.remarks.all().len(), count, "{text}");
    }
}

fn by_id(column_names: &[&str]) -> ReadSettings {
    let mapping = ColumnMapping {
        keys: vec!["id".to_owned()],
        values: vec!["name".to_owned()],
        ..ColumnMapping::default()
    };
    ReadSettings {
        mapping: Some(mapping),
        column_names: column_names.iter().map(|name| (*name).to_owned()).collect(),
        ..ReadSettings::new(RecordFormat::Csv)
    }
}

#[test]
fn columns_are_named_by_an_option_or_by_a_header_in_any_letter_case() {
    let expected = [record("1", "a, b"), record("2", "c")];
    for text in ["1,\"a, b\"\n2,c\n", "\n1;a, b\n2;c", "ID\tName\n1\ta, b\n2\tc\n"] {
        assert_eq!(records(read_as(by_id(&["id", "name"]), text)), expected, "{text}");
    }
    assert_eq!(records(read_as(by_id(&[]), "ID;Name\n1;a, b\n2;c\n")), expected);
    assert_eq!(
        records(read_as(by_id(&[]), "ID;id;name\nx;1;a, b\n")),
        expected[..1]
    );
    let wrapped = "id,\"Price\n(EUR)\",name\r\n2,5,c\r\n";
    assert_eq!(records(read_as(by_id(&[]), wrapped)), expected[1..]);
    assert_eq!(read_as(by_id(&["id", "name"]), ""), []);
    let ambiguous = "a;1,5\nb;2,5\n";
    let error = read_as(by_id(&["id", "name"]), ambiguous)
        .remove(0)
        .record
        .unwrap_err();
    assert!(error.contains("--delimiter"), "{error}");
    let settings = ReadSettings {
        separator: Some(b';'),
        ..by_id(&["id", "name"])
    };
    assert_eq!(records(read_as(settings, ambiguous))[0], record("a", "1,5"));
    // A title is also an empty value.
    for (text, remarks) in [("1,a\n", 0), ("Report,\n1,a\n", 2), ("1, a\n", 1)] {
        let settings = by_id(&["id", "name"]);
        read_as(settings.clone(), text);
        assert_eq!(settings.remarks.all().len(), remarks, "{text}");
    }
    for (names, reason) in [
        (["id", "name"].as_slice(), "the first row has 3"),
        (&[], "--columns"),
    ] {
        let error = read_as(by_id(names), "1,a,b\n").remove(0).record.unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn only_a_final_row_with_the_column_sums_is_left_out() {
    for (last_rows, count) in [
        ("Total;3,5\n;\n", 2),
        ("Total;4\n", 3),
        ("total;3,5\n", 3),
        ("Total;3,5\nc;1\n", 4),
        ("Total;x\n", 3),
    ] {
        let settings = ReadSettings::new(RecordFormat::Csv);
        let text = format!("key;value\na;1\nb;2,5\n{last_rows}");
        assert_eq!(
            records(read_as(settings.clone(), text)).len(),
            count,
            "{last_rows}"
        );
        assert_eq!(settings.remarks.all().len(), usize::from(count == 2));
    }
    let settings = ReadSettings {
        keep_totals: true,
        ..ReadSettings::new(RecordFormat::Csv)
    };
    assert_eq!(records(read_as(settings, "key,value\na,1\nTotal,1\n")).len(), 2);
}
