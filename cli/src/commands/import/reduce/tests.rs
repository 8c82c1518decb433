//! Tests of the reduction of a key's records.

use proptest::prelude::*;

use super::*;

const NOW_MS: u64 = 1000;

/// Parses a record: `-` is a deletion, and any other word a value with the optional suffixes `!` (expired), `+`
/// (exported sibling) and `=` (update).
fn record(word: &str, lineage: Lineage) -> InputRecord {
    let plain = Plain {
        value: word.trim_end_matches(['!', '+', '=']).to_owned().into(),
        expires_at_ms: word.contains('!').then_some(NOW_MS),
        sibling: word.contains('+'),
        is_update: word.contains('='),
        relative_ttl: false,
    };
    InputRecord {
        position: LinePosition::default(),
        content: if word == "-" {
            Content::Deleted
        } else {
            Content::Plain(plain)
        },
        lineage,
    }
}

fn reduce_words(words: &str) -> DesiredKey {
    let records = words.split(' ').map(|word| record(word, Lineage::Unknown));
    reduce("k".into(), records, NOW_MS).desired
}

fn show(contents: &[Content]) -> String {
    let text = |content: &Content| String::from_utf8(content.cell().unwrap().to_vec()).unwrap();
    contents.iter().map(text).collect::<Vec<_>>().join(" ")
}

#[test]
fn records_add_values_and_changes_replace_them() {
    for (records, values, winners, superseded, is_deleted) in [
        ("a", "a", 1, "", false),
        ("a b c", "c a b", 1, "", false),
        ("a b a", "a b", 1, "", false),
        ("a b+ c+", "b c a", 2, "", false),
        ("a+ b c+", "c a b", 1, "", false),
        ("a b!", "a", 0, "", false),
        ("a+ b!+", "a", 1, "", false),
        ("a!", "", 0, "", false),
        ("a b c=", "c", 1, "a b", false),
        ("a -", "", 0, "a", true),
        ("a b!=", "", 0, "a", true),
        ("a - b!", "", 0, "a", true),
        ("a - b", "b", 1, "a", false),
        ("a b= a=", "a", 1, "b", false),
    ] {
        let desired = reduce_words(records);
        assert_eq!(show(&desired.values), values, "{records}");
        assert_eq!(show(&desired.superseded), superseded, "{records}");
        assert_eq!(
            (desired.winners, desired.is_deleted),
            (winners, is_deleted),
            "{records}"
        );
    }
}

#[test]
fn key_with_too_many_values_keeps_only_its_last_record() {
    let many: Vec<String> = (0..=VALUES_MAX).map(|number| number.to_string()).collect();
    let desired = reduce_words(&many.join(" "));
    assert_eq!(
        (show(&desired.values), desired.is_truncated),
        (VALUES_MAX.to_string(), true)
    );
    assert!(!reduce_words(&many[1..].join(" ")).is_truncated);
    assert!(!reduce_words(&(many.join(" ") + " a= b")).is_truncated);
}

#[test]
fn different_source_records_with_one_key_are_rejected_and_old_changes_skipped() {
    use Lineage::{DynamodbChange, DynamodbItem, RedisDatabase};
    for (lineages, value, cause) in [
        ([RedisDatabase(0), RedisDatabase(0)], "b", None),
        ([RedisDatabase(0), RedisDatabase(1)], "a", Some("--key-column db")),
        ([DynamodbItem(1), DynamodbItem(2)], "a", Some("sort key")),
        (
            [DynamodbChange(5), DynamodbItem(1)],
            "a",
            Some("full export first"),
        ),
        ([DynamodbItem(1), DynamodbChange(5)], "b", None),
        ([DynamodbChange(5), DynamodbChange(5)], "b", None),
        ([DynamodbChange(5), DynamodbChange(4)], "a", None),
    ] {
        let records = [record("a=", lineages[0]), record("b=", lineages[1])];
        let reduction = reduce("k".into(), records.into_iter(), NOW_MS);
        assert_eq!(show(&reduction.desired.values), value, "{lineages:?}");
        assert_eq!(reduction.counts.rejected, u64::from(cause.is_some()));
        assert!(cause.is_none_or(|cause| reduction.rejections[0].1.contains(cause)));
    }
}

proptest! {
    /// The result equals that of writing the records one by one, to a bucket with siblings and to an `lww` bucket.
    #[test]
    fn reduction_equals_sequential_writes(words in prop::collection::vec("-|[a-d]!?=?", 1..12)) {
        let (mut siblings, mut last) = (std::collections::BTreeSet::new(), "");
        for word in &words {
            if word == "-" || word.contains('=') {
                siblings.clear();
            }
            last = if word == "-" || word.contains('!') { "" } else { &word[..1] };
            siblings.extend(Some(last).filter(|value| !value.is_empty()));
        }
        let desired = reduce_words(&words.join(" "));
        let values = show(&desired.values);
        let mut values: Vec<&str> = values.split_whitespace().collect();
        values.sort_unstable();
        prop_assert_eq!(values, Vec::from_iter(siblings));
        prop_assert_eq!(show(&desired.values[..desired.winners]), last);
    }
}
