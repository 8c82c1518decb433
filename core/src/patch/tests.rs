use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};

use super::*;
use crate::crdt::{self, DataType, FieldOperation, LeafOperation, TypedOperation, TypedUpdate};
use crate::replica::{EpochAllocator, EpochEntry};
use crate::types::{Incarnation, digest_u64};
use crate::version::{Actor, Content, Dot, Seen, Stamp};

/// Returns an encoded record with one sibling for each of `values`.
fn record(values: &[&[u8]]) -> Bytes {
    let mut state = KeyState::new();
    for (counter, value) in (1..).zip(values) {
        let (incarnation, epoch) = (1, 1);
        let actor = Actor { incarnation, epoch };
        let sibling = Sibling {
            stamp: Stamp(1),
            expires_at_ms: None,
            op_id: None,
            content: Content::Value(Bytes::copy_from_slice(value)),
            has_own_expiry: false,
        };
        state.merge(&KeyState::from_write(
            &Seen::new(),
            Dot { actor, counter },
            sibling,
        ));
    }
    state.encode()
}

/// Returns pseudorandom bytes below `alphabet`.
fn noise(seed: u64, length: usize, alphabet: u64) -> Vec<u8> {
    let byte = |index: u64| (digest_u64(&(seed << 32 | index).to_be_bytes()) % alphabet) as u8;
    (0..length as u64).map(byte).collect()
}

fn apply_one(base: &[u8], patch: &[u8]) -> Option<Vec<u8>> {
    apply(base, [patch], usize::MAX)
}

/// A compaction changes a sibling's bytes and keeps its dot.
#[test]
fn patch_depends_on_the_bytes_of_a_sibling_and_not_on_its_dot() {
    let value = noise(0, 24_000, 256);
    let (original, compacted) = (record(&[&value]), record(&[&value[4000..]]));
    let patch = diff(&original, &compacted).unwrap();
    assert_eq!(apply_one(&original, &patch), Some(compacted.to_vec()));
    assert_eq!(apply_one(&compacted, &patch), None);
}

proptest! {
    #![proptest_config(Config { rng_seed: RngSeed::Fixed(30), ..Config::default() })]

    #[test]
    fn chain_of_patches_reproduces_the_last_record(
        alphabet in prop::sample::select(vec![1, 2, 256]),
        versions in prop::collection::vec(
            (prop::collection::vec((0..20_000_usize, 0..100_usize, 0..100_usize), 0..6), any::<bool>()),
            1..8,
        ),
    ) {
        let mut value = noise(0, 24_000, alphabet);
        let first = record(&[&value]);
        let (mut latest, mut patches) = (first.clone(), Vec::new());
        for (edits, keeps_sibling) in versions {
            let previous = value.clone();
            for (at, removed, inserted) in edits {
                value.splice(at..at + removed, noise(at as u64, inserted, 256));
            }
            let next = if keeps_sibling { record(&[&previous, &value]) } else { record(&[&value]) };
            let Some(patch) = diff(&latest, &next) else {
                // Only data with few distinct bytes can be aligned wrongly.
                prop_assert!(alphabet < 256);
                break;
            };
            patches.push(patch);
            latest = next;
        }
        let patched = apply(&first, patches.iter().map(Bytes::as_ref), usize::MAX);
        prop_assert!(patched.is_some_and(|patched| patched == latest));
    }
}

/// This layout is on users' disks. Add assertions if needed, but never change existing ones.
#[test]
fn patch_layout_is_stable() {
    let patch = b"\x81base!\x04hi\x07\x06\x02?";
    assert_eq!(apply_one(b"base!0123456789", patch).unwrap(), b"hi123?");
}

#[test]
fn unrelated_values_have_no_patch() {
    let [old, new] = [1, 2].map(|seed| record(&[&noise(seed, 100_000, 256)]));
    assert_eq!(diff(&old, &new), None);
    assert!(!is_patchable(&new));
}

#[test]
fn wrong_base_damaged_patch_or_oversized_result_never_gives_another_record() {
    let mut value = noise(1, 4_000, 256);
    let old = record(&[&value]);
    value.insert(2_000, 7);
    let new = record(&[&value]);
    let patch = diff(&old, &new).unwrap();
    assert_eq!(apply_one(&new, &patch), None);
    assert_eq!(apply(&old, [&patch[..]], new.len() - 1), None);
    assert_eq!(apply(&old, [&patch[..]], new.len()).unwrap(), new);
    assert!(KeyState::decode(patch.clone()).is_err());
    let flipped = (0..8 * patch.len()).map(|bit| {
        let mut patch = patch.to_vec();
        patch[bit / 8] ^= 1 << (bit % 8);
        patch
    });
    for damaged in flipped.chain((0..patch.len()).map(|length| patch[..length].to_vec())) {
        let result = apply_one(&old, &damaged).map(Bytes::from);
        assert!(result.is_none_or(|result| result == new || KeyState::decode(result).is_err()));
    }
}

/// Registers with equal contents make most of the record match at wrong positions too.
#[test]
fn patch_of_a_map_update_is_small_even_if_all_fields_are_equal() {
    for value_bytes in [1, 100, 1_500] {
        let mut epochs = EpochAllocator::new(Incarnation::first(1), 1);
        let (mut state, mut entry) = (KeyState::new(), None::<EpochEntry>);
        let mut assign = |names: Vec<u64>| {
            let assign = |name: &u64| FieldOperation::Update {
                name: format!("field-{name:08}").into(),
                operation: LeafOperation::Assign(vec![b'x'; value_bytes].into()),
            };
            let update = TypedUpdate {
                operation: TypedOperation::Map(names.iter().map(assign).collect()),
                context: None,
                op_id: Some(u128::from(names[0]).to_be_bytes()),
                stamp: Stamp(1),
                expires_at_ms: None,
                keeps_expiry: false,
                wall_ms: 0,
                renewals: crdt::Renewals::Known,
                value_bytes_max: usize::MAX,
                heads: None,
                has_own_expiry: false,
            };
            let write =
                crdt::create_version(DataType::Map, Some(&state), entry.as_ref(), &mut epochs, update);
            let write = write.unwrap();
            (state, entry) = (write.state, write.entry);
            state.encode()
        };
        let mut base = assign((0..1_000).map(|name| 10 * name).collect());
        for name in (1..10_000).step_by(31) {
            let next = assign(vec![name]);
            assert!(is_patchable(&next));
            let patch = diff(&base, &next).unwrap();
            assert!(
                patch.len() < 2 * value_bytes + 400,
                "{value_bytes}: {}",
                patch.len()
            );
            assert!(apply_one(&base, &patch).unwrap() == next);
            base = next;
        }
    }
}
