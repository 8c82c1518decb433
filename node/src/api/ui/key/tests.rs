//! Tests of key parsing and of the JSON that describes replicas.

use std::collections::BTreeMap;

use bytes::Bytes;
use dynamo_core::version::{Actor, Content, Stamp};

use super::*;

const NOW_MS: u64 = 1_000_000;

fn dot(counter: u64) -> Dot {
    let actor = Actor {
        incarnation: 0xa1,
        epoch: 3,
    };
    Dot { actor, counter }
}

/// Returns the state after one write by a client that had read `seen`.
fn state_after_write(counter: u64, value: &'static str, seen: &KeyState) -> KeyState {
    let sibling = Sibling {
        stamp: Stamp::from_ms(NOW_MS - counter * 1000),
        expires_at_ms: None,
        op_id: None,
        content: Content::Value(Bytes::from_static(value.as_bytes())),
        has_own_expiry: false,
    };
    KeyState::from_write(seen.seen(), dot(counter), sibling)
}

fn member_read(member: &str, state: Result<Option<KeyState>, String>) -> MemberRead {
    MemberRead {
        member: MemberId::new(member).unwrap(),
        role: Role::Primary,
        hint_for: String::new(),
        state,
    }
}

#[test]
fn replica_has_superseded_or_lacks_each_version() {
    let old = state_after_write(1, "old", &KeyState::new());
    let new = state_after_write(2, "new", &old);
    let other = state_after_write(3, "other", &KeyState::new());
    let mut all = new.clone();
    all.merge(&other);
    let results = [
        member_read("has-all", Ok(Some(all))),
        member_read("is-behind", Ok(Some(old))),
        member_read("is-empty", Ok(None)),
        member_read("is-down", Err("unreachable".into())),
    ];
    let copies = replicas_to_json(&results, |_| "a".to_owned(), NOW_MS, false);
    let names = |copy: &ReplicaJson| -> Option<Vec<String>> {
        let versions = copy.versions.as_ref()?.iter();
        Some(versions.map(|version| version.dot.clone()).collect())
    };
    let [first, second, third] = [1, 2, 3].map(|counter| format_dot(&dot(counter)));
    assert_eq!(first, "00000000000000a1/3/1");
    assert_eq!(names(&copies[0]), Some(vec![second, third]));
    assert_eq!(copies[0].replaced, vec![first.clone()]);
    assert_eq!(names(&copies[1]), Some(vec![first]));
    assert_eq!(copies[1].replaced, [""; 0], "it has never seen the others");
    assert_eq!(names(&copies[2]), Some(Vec::new()));
    assert_eq!(names(&copies[3]), None);
    assert_eq!(copies[3].error.as_deref(), Some("unreachable"));
    let version = &copies[0].versions.as_ref().unwrap()[0];
    assert_eq!(
        (version.age_ms, version.bytes, version.deleted),
        (2000, Number(3), false)
    );
    assert_eq!(version.text, None, "this mode hides values");
}

#[test]
fn user_text_survives_json_encoding() {
    let samples = [
        "<img src=x onerror=\"alert(1)\">",
        "</script><script>alert(1)</script>",
        "\"quoted\" 'too' \\ & \u{2028} \u{202e}thgir",
        "line\n\tline\r\n",
        "عقدة 🦑",
        "{\"text\": null}",
    ];
    for text in samples {
        let results = [member_read(
            "node-1",
            Ok(Some(state_after_write(1, text, &KeyState::new()))),
        )];
        let copies = replicas_to_json(&results, |_| text.to_owned(), NOW_MS, true);
        let json = serde_json::to_string(&KeyJson { partition: 0, copies }).unwrap();
        let read: serde_json::Value = serde_json::from_str(&json).unwrap();
        let copy = &read["copies"][0];
        assert_eq!(copy["zone"], text);
        let version: BTreeMap<&str, &serde_json::Value> = copy["versions"][0]
            .as_object()
            .unwrap()
            .iter()
            .map(|(name, value)| (name.as_str(), value))
            .collect();
        let names: Vec<&str> = version.keys().copied().collect();
        assert_eq!(names, ["age_ms", "bytes", "deleted", "dot", "text"]);
        assert_eq!(*version["text"], text);
    }
}

#[test]
fn values_are_truncated_and_binary_values_are_hexadecimal() {
    let text = |value: &[u8]| preview(value).0.unwrap();
    assert_eq!(text(b""), "");
    let long = "é".repeat(SHOWN_BYTES_MAX);
    assert_eq!(text(long.as_bytes()).len(), SHOWN_BYTES_MAX);
    let long = format!("a{long}");
    assert_eq!(
        text(long.as_bytes()).len(),
        SHOWN_BYTES_MAX - 1,
        "no half character"
    );
    let digits = |value: &[u8]| preview(value).1.unwrap();
    assert_eq!(digits(&[0, 255]), "00ff");
    assert_eq!(
        digits("é".as_bytes().split_at(1).0),
        "c3",
        "invalid UTF-8 that was not truncated"
    );
    assert_eq!(digits(&[7; SHOWN_BYTES_MAX * 2]).len(), SHOWN_BYTES_MAX * 2);
}

#[test]
fn key_is_given_as_text_or_hexadecimal() {
    let key = |query: &str| parse_key(&serde_json::from_str(query).unwrap());
    let cart = key(r#"{"bucket": "default", "key": "cart", "everywhere": false}"#).unwrap();
    assert_eq!(
        (cart.bucket(), cart.key()),
        ("default", Bytes::from_static(b"cart"))
    );
    assert_eq!(key(r#"{"key_hex": "63617274"}"#).unwrap(), cart);
    assert_eq!(
        key(r#"{"key_hex": "00fF"}"#).unwrap().key(),
        Bytes::from_static(&[0, 255])
    );
    for invalid in [
        "{}",
        r#"{"key": ""}"#,
        r#"{"key": "a", "key_hex": "61"}"#,
        r#"{"key_hex": "6"}"#,
        r#"{"key_hex": "zz"}"#,
        r#"{"key": "a", "bucket": "No Name"}"#,
    ] {
        assert!(key(invalid).is_err(), "{invalid}");
    }
}
