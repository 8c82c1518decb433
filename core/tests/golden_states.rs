//! Golden files of the core's formats. Every later release must read these bytes, and must produce them as
//! long as it writes their format version.
//!
//! `UPDATE_GOLDEN=1 cargo test -p dynamo-core golden_states::` creates the files for new cases. It never
//! overwrites a file: a changed format needs a new version and new files.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;

use bytes::Bytes;
use dynamo_core::bucket::{BucketPolicy, Conflict, ReadRepair};
use dynamo_core::crdt::{
    self, DataType, FieldOperation, LeafOperation, LeafType, TypedOperation, TypedUpdate, Value,
};
use dynamo_core::listing::Position;
use dynamo_core::replica::{EpochAllocator, EpochEntry};
use dynamo_core::types::{ClusterId, Incarnation, KeyHash};
use dynamo_core::version::{
    Actor, CONDITIONAL_INCARNATION, COUNTER_MAX, Content, Context, Dot, Head, KeyState, Receipt, Revision,
    Seen, Sibling, Stamp, WriteId,
};
use dynamo_core::wire::DecodeError;

const CLUSTER: ClusterId = ClusterId([
    0x6b, 0x1f, 0x0c, 0x52, 0x9d, 0x3e, 0x4a, 0x77, 0x8c, 0x21, 0x5d, 0x0e, 0xf3, 0x94, 0xa8, 0xb6,
]);

fn golden_dir() -> PathBuf {
    [env!("CARGO_MANIFEST_DIR"), "testdata", "golden"]
        .iter()
        .collect()
}

fn dot(incarnation: u64, epoch: u64, counter: u64) -> Dot {
    Dot {
        actor: Actor { incarnation, epoch },
        counter,
    }
}

fn value(bytes: impl Into<Bytes>) -> Sibling {
    let stamp = Stamp(1_700_000_000_000 << 16 | 3);
    Sibling {
        stamp,
        expires_at_ms: None,
        op_id: None,
        content: Content::Value(bytes.into()),
        has_own_expiry: false,
    }
}

fn merged(writes: impl IntoIterator<Item = KeyState>) -> KeyState {
    let mut state = KeyState::new();
    for write in writes {
        state.merge(&write);
    }
    state
}

fn contexts() -> Vec<(&'static str, Seen)> {
    let x = 0x1122_3344_5566_7788;
    vec![
        ("empty", Seen::new()),
        (
            "vector",
            (1..=300)
                .map(|counter| dot(x, 0, counter))
                .chain([dot(x, 7, 1), dot(u64::MAX, 1, 1)])
                .collect(),
        ),
        (
            "gaps",
            [1, 2, 4, 9, 10, 11, 1_000, COUNTER_MAX]
                .map(|counter| dot(x, 1 << 33, counter))
                .into_iter()
                .collect(),
        ),
    ]
}

fn states() -> Vec<(&'static str, KeyState)> {
    let (x, y) = (0x1122_3344_5566_7788, 0x99aa_bbcc_ddee_ff00);
    let write = |context: &[Dot], dot, sibling| {
        KeyState::from_write(&context.iter().copied().collect(), dot, sibling)
    };
    let tombstone = Sibling {
        content: Content::Tombstone,
        ..value("")
    };
    let full = Sibling {
        expires_at_ms: Some(1_800_000_000_000),
        op_id: Some([0xab; 16]),
        ..value("with everything")
    };
    let lease = Sibling {
        expires_at_ms: Some(1_700_000_060_000),
        has_own_expiry: true,
        ..value("lease")
    };
    let long: Vec<u8> = (0..1_000u32).map(|index| (index * 7) as u8).collect();
    vec![
        ("empty", KeyState::new()),
        ("own-expiry", write(&[], dot(1, 0, 1), lease)),
        ("value", write(&[], dot(x, 0, 1), value("potato"))),
        ("empty-value", write(&[dot(x, 0, 1)], dot(x, 0, 2), value(""))),
        (
            "tombstone",
            write(&[dot(x, 0, 1), dot(y, 3, 1)], dot(y, 3, 2), tombstone.clone()),
        ),
        (
            "siblings",
            merged([
                write(&[dot(x, 0, 1)], dot(x, 0, 2), value("potato")),
                write(&[dot(x, 0, 1)], dot(y, 0, 5), value("onion")),
                write(&[], dot(y, 1, 200), full.clone()),
                write(
                    &[],
                    dot(y, 1, 201),
                    Sibling {
                        expires_at_ms: Some(0),
                        ..tombstone
                    },
                ),
            ]),
        ),
        (
            "op-id",
            write(
                &[],
                dot(x, 0, 1),
                Sibling {
                    expires_at_ms: None,
                    ..full
                },
            ),
        ),
        (
            "long-value",
            write(&[], dot(u64::MAX, u64::MAX, COUNTER_MAX), value(long)),
        ),
    ]
}

/// Compares `encoded` with the golden file and returns the file's bytes. Creates a missing file if
/// `UPDATE_GOLDEN=1`.
fn check_golden(name: &str, encoded: &Bytes) -> Bytes {
    let path = golden_dir().join(format!("{name}.hex"));
    if !path.exists() && std::env::var_os("UPDATE_GOLDEN").is_some_and(|wanted| wanted == "1") {
        fs::create_dir_all(golden_dir()).unwrap();
        fs::write(&path, to_hex(encoded)).unwrap();
    }
    let text = fs::read_to_string(&path)
        .unwrap_or_else(|error| panic!("reading {}: {error}; UPDATE_GOLDEN=1 writes it", path.display()));
    let bytes = from_hex(&text);
    assert_eq!(to_hex(encoded), text, "the encoding of {name} has changed");
    bytes
}

/// Formats `bytes` as hex, 32 bytes per line.
fn to_hex(bytes: &[u8]) -> String {
    let mut text = String::new();
    for line in bytes.chunks(32) {
        for byte in line {
            write!(text, "{byte:02x}").unwrap();
        }
        text.push('\n');
    }
    text
}

fn from_hex(text: &str) -> Bytes {
    let digits: Vec<u8> = text.bytes().filter(|byte| !byte.is_ascii_whitespace()).collect();
    let pairs = digits.chunks(2).map(|pair| str::from_utf8(pair).unwrap());
    pairs.map(|pair| u8::from_str_radix(pair, 16).unwrap()).collect()
}

#[test]
fn key_states_match_golden_files() {
    for (name, state) in states() {
        let bytes = check_golden(&format!("state-v1-{name}"), &state.encode());
        assert_eq!(KeyState::decode(bytes), Ok(state), "{name}");
    }
}

#[test]
fn only_a_value_that_expires_needs_the_format_with_own_expiries() {
    let is_marked = |expires_at_ms| {
        let sibling = Sibling {
            expires_at_ms,
            ..value("lease")
        };
        KeyState::from_write(&Seen::new(), dot(1, 0, 1), sibling.with_own_expiry(true, None)).has_own_expiry()
    };
    assert_eq!(
        [Some(1), Some(0), Some(u64::MAX), None].map(is_marked),
        [true, false, false, false]
    );
}

#[test]
fn record_with_a_head_matches_its_golden_file() {
    let revision = Revision {
        round: 300,
        sequence: 7,
    };
    let (replaced, written) = (dot(1, 0, 1), dot(CONDITIONAL_INCARNATION, 0, revision.to_u64()));
    // The ID is stored, so its hash function is part of the format.
    let id = WriteId::of_content(&[0xab; 16], &value("new").content, None);
    let state = KeyState::from_write(&Seen::new(), replaced, value("old")).with_head(Head {
        region: 0,
        revision,
        write: KeyState::from_write(&Seen::from_iter([replaced]), written, value("new")),
        pending: vec![Receipt {
            id,
            dot: Some(written),
        }],
        confirmed: vec![Receipt {
            id: WriteId::of_update(&[0xab; 16]),
            dot: None,
        }],
    });
    let decoded = KeyState::decode(check_golden("state-v2-head", &state.encode())).unwrap();
    assert_eq!(decoded, state);
    assert_eq!(decoded.live(0), [(written, &value("new"))]);
}

#[test]
fn record_with_heads_of_two_regions_matches_its_golden_file() {
    let head = |region, content| Head {
        region,
        revision: Revision {
            round: 1,
            sequence: 1,
        },
        write: KeyState::from_write(
            &Seen::new(),
            dot(CONDITIONAL_INCARNATION, region, 65_537),
            value(content),
        ),
        pending: Vec::new(),
        confirmed: Vec::new(),
    };
    let mut state = KeyState::new().with_head(head(1 << 47, "us"));
    state.merge(&KeyState::new().with_head(head(0, "eu")));
    let decoded = KeyState::decode(check_golden("state-v3-heads", &state.encode())).unwrap();
    assert_eq!(decoded, state);
    let live: Vec<&Sibling> = decoded.live(0).into_iter().map(|(_, sibling)| sibling).collect();
    assert_eq!(live, [&value("eu"), &value("us")]);
}

#[test]
fn contexts_match_golden_files() {
    for (name, seen) in contexts() {
        let key = KeyHash::of("carts", name.as_bytes());
        let context = Context { seen };
        let bytes = check_golden(&format!("context-v1-{name}"), &context.encode(CLUSTER, key));
        assert_eq!(Context::decode(&bytes, CLUSTER, key), Ok(context), "{name}");
    }
}

#[test]
fn epoch_entries_match_golden_files() {
    let entries = [
        ("first", dot(1, 0, 1)),
        ("usual", dot(0x1122_3344_5566_7788, 70_000, 42)),
    ];
    let largest = ("largest", dot(u64::MAX, u64::MAX, COUNTER_MAX));
    for (name, Dot { actor, counter }) in entries.into_iter().chain([largest]) {
        let entry = EpochEntry { actor, counter };
        let bytes = check_golden(&format!("entry-v1-{name}"), &entry.encode());
        assert_eq!(EpochEntry::decode(bytes), Ok(entry), "{name}");
    }
}

#[test]
fn positions_match_golden_files() {
    for (name, bucket, key) in [
        ("text", "default", b"cart/1".as_slice()),
        ("bytes", "a-b", &[0, 0xff, 0]),
    ] {
        let position = Position::new(bucket, key).unwrap();
        let bytes = check_golden(&format!("position-v1-{name}"), position.as_bytes());
        assert_eq!(Position::decode(bytes), Ok(position), "{name}");
    }
}

#[test]
fn bucket_policies_match_golden_files() {
    let sparse = BucketPolicy {
        version: 1,
        ..BucketPolicy::default_for("a")
    };
    let full = BucketPolicy {
        name: "carts-2".into(),
        version: 300,
        n: Some(5),
        r: Some(2),
        w: Some(4),
        conflict: Conflict::Map,
        ttl_ms: Some(86_400_000),
        ttl_removed_ms: 0,
        read_repair: ReadRepair::Blocking,
    };
    for (name, policy) in [("sparse", &sparse), ("full", &full)] {
        let bytes = check_golden(&format!("bucket-v1-{name}"), &policy.encode());
        assert_eq!(BucketPolicy::decode(bytes).as_ref(), Ok(policy), "{name}");
    }
}

/// Returns the value produced by two consecutive operations on different nodes, the second with an op id and
/// a context.
fn typed(data_type: DataType, first: TypedOperation, second: TypedOperation) -> Value {
    let mut state = KeyState::new();
    let ahead = dot(0x99aa_bbcc_ddee_ff00, 3, 9);
    for (id, operation, op_id) in [(1, first, None), (2, second, Some([0xab; 16]))] {
        let context = state.seen().clone();
        let incarnation = Incarnation { generation: 1, id };
        let mut epochs = EpochAllocator::new(incarnation, 70_000);
        let update = TypedUpdate {
            operation,
            context: Some(if id == 1 {
                context
            } else {
                Seen::from_iter([ahead])
            }),
            op_id,
            stamp: Stamp(1_700_000_000_000 << 16 | id),
            expires_at_ms: None,
            keeps_expiry: false,
            wall_ms: 0,
            renewals: crdt::Renewals::Known,
            value_bytes_max: 1 << 20,
            heads: None,
            has_own_expiry: false,
        };
        state = crdt::create_version(data_type, Some(&state), None, &mut epochs, update)
            .unwrap()
            .state;
    }
    crdt::resolve(data_type, &state, 0).decode()
}

#[test]
fn typed_values_match_golden_files() {
    let text = |text: &'static str| Bytes::from_static(text.as_bytes());
    let field = |name, operation| {
        let name = text(name);
        FieldOperation::Update { name, operation }
    };
    let (first, second) = (
        TypedOperation::Map(vec![
            field("potato", LeafOperation::Increment(2)),
            field("tags", LeafOperation::Add(vec![text("fresh"), text("cheap")])),
            field("open", LeafOperation::Enable),
        ]),
        TypedOperation::Map(vec![
            field("potato", LeafOperation::Increment(-300)),
            field("tags", LeafOperation::Remove(vec![text("fresh")])),
            field("owner", LeafOperation::Assign(text("Alice"))),
        ]),
    );
    let pair = |first, second| (TypedOperation::Leaf(first), TypedOperation::Leaf(second));
    let element = |name| vec![text(name)];
    let cases = [
        (
            "counter",
            LeafType::Counter,
            pair(
                LeafOperation::Increment(7),
                LeafOperation::Increment(i64::MIN + 1),
            ),
        ),
        (
            "set",
            LeafType::Set,
            pair(
                LeafOperation::Add(element("potato")),
                LeafOperation::Remove(element("onion")),
            ),
        ),
        (
            "flag",
            LeafType::Flag,
            pair(LeafOperation::Enable, LeafOperation::Disable),
        ),
        (
            "register",
            LeafType::Register,
            pair(LeafOperation::Assign(text("a")), LeafOperation::Assign(text("b"))),
        ),
    ];
    let leaves = cases
        .into_iter()
        .map(|(name, leaf_type, operations)| (name, DataType::Leaf(leaf_type), operations));
    for (name, data_type, (first, second)) in leaves.chain([("map", DataType::Map, (first, second))]) {
        let value = typed(data_type, first, second);
        let bytes = check_golden(&format!("typed-v1-{name}"), &value.encode());
        assert_eq!(Value::decode(bytes), Ok(value), "{name}");
    }
}

#[test]
fn state_digests_match_golden_file() {
    let digest = |wanted| {
        states()
            .into_iter()
            .find(|(name, _)| *name == wanted)
            .unwrap()
            .1
            .digest()
    };
    let digests = [digest("value").to_be_bytes(), digest("siblings").to_be_bytes()].concat();
    check_golden("digest-v1-of-value-and-siblings", &digests.into());
}

/// Detects golden files that are no longer checked because their case was removed.
#[test]
fn every_state_and_context_golden_file_has_a_test_case() {
    let states = states()
        .into_iter()
        .map(|(name, _)| format!("state-v1-{name}.hex"));
    let contexts = contexts()
        .into_iter()
        .map(|(name, _)| format!("context-v1-{name}.hex"));
    let cases: BTreeSet<String> = states.chain(contexts).collect();
    let files = fs::read_dir(golden_dir())
        .unwrap()
        .map(|file| file.unwrap().file_name().into_string().unwrap());
    let matching = files.filter(|name| name.starts_with("state-v1-") || name.starts_with("context-v1-"));
    let unread: Vec<String> = matching.filter(|name| !cases.contains(name)).collect();
    assert!(unread.is_empty(), "no case reads {unread:?}");
}

#[test]
fn unknown_format_version_is_rejected() {
    let (_, state) = states().swap_remove(1);
    let mut later = state.encode().to_vec();
    later[0] = 4;
    assert_eq!(KeyState::decode(later.into()), Err(DecodeError::UnknownFormat(4)));
}

#[test]
fn compacted_values_match_golden_files() {
    let (counter, mut state) = (DataType::Leaf(LeafType::Counter), KeyState::new());
    for id in 1..=40 {
        let mut epochs = EpochAllocator::new(Incarnation { generation: 1, id }, 1);
        let update = TypedUpdate {
            operation: TypedOperation::Leaf(LeafOperation::Increment(1)),
            context: None,
            op_id: None,
            stamp: Stamp(id),
            expires_at_ms: None,
            keeps_expiry: false,
            wall_ms: 0,
            renewals: crdt::Renewals::Known,
            value_bytes_max: 1 << 20,
            heads: None,
            has_own_expiry: false,
        };
        state = crdt::create_version(counter, Some(&state), None, &mut epochs, update)
            .unwrap()
            .state;
    }
    for name in ["crdt-v2-announced", "crdt-v2-applied"] {
        state = crdt::compacted(&state, 0).unwrap();
        let value = crdt::resolve(counter, &state, 0).decode();
        assert_eq!(value.view(), crdt::ValueView::Counter(40));
        assert_eq!(Value::decode(check_golden(name, &value.encode())), Ok(value));
    }
}
