//! Compares partial decoding with full decoding over random histories of three replicas.

use bytes::Bytes;

use super::super::write::{DecodedRecord, apply_update};
use super::super::{
    DataType, FOLD_WINDOW, Field, FieldOperation, LeafOperation, LeafType, TypedOperation, TypedUpdate,
    Value, create_version, resolve, tombstone,
};
use crate::bucket::Conflict;
use crate::replica::{self, EpochAllocator, EpochEntry, SiblingCaps, Update};
use crate::types::{Incarnation, digest_u64};
use crate::version::{Content, KeyState, Seen, Stamp, TOMBSTONE_EXPIRY_MS};
use crate::visibility::visible_record;

const SET: DataType = DataType::Leaf(LeafType::Set);

struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 += 1;
        digest_u64(&self.0.to_be_bytes()) % bound
    }

    fn one_in(&mut self, bound: u64) -> bool {
        self.below(bound) == 0
    }

    /// Returns one of `count` names. Some are prefixes of others, and some need a two-byte length.
    fn name(&mut self, count: u64) -> Bytes {
        let number = self.below(count);
        let repeats = if number % 13 == 12 { 70 } else { 1 };
        number.to_string().repeat(repeats).into()
    }

    fn leaf_operation(&mut self, leaf_type: LeafType, names: u64) -> LeafOperation {
        let elements = (0..=self.below(3)).map(|_| self.name(names)).collect();
        match (leaf_type, self.one_in(3)) {
            (LeafType::Counter, _) => LeafOperation::Increment(self.below(400).cast_signed() - 200),
            (LeafType::Set, false) => LeafOperation::Add(elements),
            (LeafType::Set, true) => LeafOperation::Remove(elements),
            (LeafType::Flag, false) => LeafOperation::Enable,
            (LeafType::Flag, true) => LeafOperation::Disable,
            (LeafType::Register, _) => LeafOperation::Assign(self.name(names)),
        }
    }

    fn operation(&mut self, data_type: DataType, names: u64) -> TypedOperation {
        if data_type == SET {
            return TypedOperation::Leaf(self.leaf_operation(LeafType::Set, names));
        }
        let parts = if self.one_in(30) { 20 } else { 1 + self.below(2) };
        let part = |_| {
            let (leaf_type, name) = (LeafType::ALL[self.below(4) as usize], self.name(names / 8 + 1));
            if self.one_in(10) {
                return FieldOperation::Remove(Field { leaf_type, name });
            }
            let operation = self.leaf_operation(leaf_type, names);
            FieldOperation::Update { name, operation }
        };
        TypedOperation::Map((0..parts).map(part).collect())
    }
}

struct Replica {
    record: KeyState,
    entry: Option<EpochEntry>,
    epochs: EpochAllocator,
}

impl Replica {
    fn new(incarnation: u64) -> Self {
        Self {
            record: KeyState::new(),
            entry: None,
            epochs: EpochAllocator::new(Incarnation::first(incarnation), 1),
        }
    }

    /// Reads and applies `update` with both kinds of decoding, and checks that the results are equal.
    /// Returns true if partial decoding was possible.
    fn update(&mut self, data_type: DataType, update: &TypedUpdate) -> bool {
        let (record, entry) = (&self.record, self.entry.as_ref());
        let (resolved, op_id) = (
            resolve(data_type, record, update.wall_ms),
            update.op_id.unwrap_or_default(),
        );
        let value = resolved.decode();
        assert_eq!(resolved.view(), value.view());
        assert_eq!(resolved.find_write(&op_id), value.find_write(&op_id));
        if resolved.scan_sole_value().is_some() {
            // Without a bucket type, a reader decodes in full.
            let [scanned, decoded] = [data_type.into(), Conflict::Siblings]
                .map(|conflict| visible_record(conflict, record, update.wall_ms));
            assert_eq!(scanned, decoded);
        }
        let is_partial = DecodedRecord::partial(data_type, record, entry, update).is_some();
        let mut epochs = EpochAllocator::new(self.epochs.incarnation(), self.epochs.next_epoch());
        let decoded = DecodedRecord::full(data_type, record, update.wall_ms);
        let expected = apply_update(decoded, record, entry, &mut epochs, update.clone()).unwrap();
        let write = create_version(data_type, Some(record), entry, &mut self.epochs, update.clone()).unwrap();
        assert!(write == expected, "the results differ for {update:?}");
        (self.record, self.entry) = (write.state, write.entry.or(self.entry));
        is_partial
    }

    fn put(&mut self, content: Content, context: Seen, expires_at_ms: Option<u64>) {
        let update = Update {
            content,
            context,
            op_id: None,
            stamp: Stamp(1),
            expires_at_ms,
            has_own_expiry: false,
            has_absolute_expiry: false,
        };
        let (record, entry) = (Some(&self.record), self.entry.as_ref());
        let write =
            replica::create_version(record, entry, &mut self.epochs, update, SiblingCaps::NONE).unwrap();
        (self.record, self.entry) = (write.state, write.entry);
    }
}

fn update(operation: TypedOperation) -> TypedUpdate {
    TypedUpdate {
        operation,
        context: None,
        op_id: None,
        stamp: Stamp(1),
        expires_at_ms: None,
        keeps_expiry: false,
        wall_ms: 0,
        renewals: crate::crdt::Renewals::Known,
        value_bytes_max: 1 << 20,
        heads: None,
        has_own_expiry: false,
    }
}

fn add(element: &str) -> TypedUpdate {
    let element = Bytes::copy_from_slice(element.as_bytes());
    update(TypedOperation::Leaf(LeafOperation::Add(vec![element])))
}

/// Runs a history with concurrent siblings, deferred removals, retries, deletes, expiry, restarts, values of
/// other types, and enough writes per actor to fold counters.
fn check_history(data_type: DataType, seed: u64) {
    let mut rng = Rng(seed << 32);
    let (names, steps) = ([6, 40, 200][seed as usize % 3], 4 * FOLD_WINDOW);
    let mut replicas: Vec<Replica> = (0..3).map(|_| Replica::new(rng.below(u64::MAX))).collect();
    let mut partial_updates = 0;
    for step in 0..steps {
        let source = replicas[rng.below(3) as usize].record.clone();
        let mut context = source.context_seen();
        context.union(resolve(data_type, &source, step).decode().seen());
        // The first replica coordinates most writes.
        let replica = &mut replicas[rng.below(6).saturating_sub(3) as usize];
        match rng.below(500) {
            0 => {
                let (content, context) = tombstone(data_type, &context);
                replica.put(content, context, Some(TOMBSTONE_EXPIRY_MS));
            }
            1 => replica.epochs = EpochAllocator::new(Incarnation::first(rng.below(u64::MAX)), 1),
            2 => replica.put(Content::Value("plain".into()), Seen::new(), None),
            _ => {}
        }
        let op_id = if rng.one_in(20) { rng.below(step + 1) } else { step };
        let update = TypedUpdate {
            context: Some(context),
            op_id: rng.one_in(2).then(|| u128::from(op_id).to_be_bytes()),
            stamp: Stamp(step / 4),
            expires_at_ms: rng.one_in(50).then_some(step + 3),
            wall_ms: step,
            ..update(rng.operation(data_type, names))
        };
        partial_updates += u64::from(replica.update(data_type, &update));
        let record = replica.record.clone();
        for replica in &mut replicas {
            if rng.one_in(1 + seed % 4) {
                replica.record.merge(&record);
            }
        }
    }
    assert!(partial_updates > steps * 9 / 10, "seed {seed}: {partial_updates}");
}

#[test]
fn partial_decoding_of_sets_gives_the_same_bytes_as_full_decoding() {
    (0..12).for_each(|seed| check_history(SET, seed));
}

#[test]
fn partial_decoding_of_maps_gives_the_same_bytes_as_full_decoding() {
    (0..12).for_each(|seed| check_history(DataType::Map, seed));
}

#[test]
fn actor_indices_that_grow_to_two_bytes_are_rewritten() {
    let mut replica = Replica::new(1_000);
    for incarnation in (1..140).rev() {
        replica.epochs = EpochAllocator::new(Incarnation::first(incarnation), 1);
        assert_eq!(
            replica.update(SET, &add(&incarnation.to_string())),
            incarnation < 139
        );
    }
}

#[test]
fn plain_bytes_with_the_header_of_a_set_stay_a_plain_value() {
    // One element with one mark, whose actor does not exist.
    let imitation = Value::new(SET).encode_with_contents(0, |out| out.extend([1, 1, b'x', 1, 0, 1]));
    let mut replica = Replica::new(1);
    replica.put(Content::Value(imitation), Seen::new(), None);
    replica.update(SET, &add("a"));
    assert_eq!(replica.record.siblings().len(), 2);
}
