//! Tests that bookkeeping stays bounded, and that removing it changes no result.

use dynamo_core::crdt::{
    self, DataType, FieldOperation, LeafOperation, LeafType, TypedOperation, TypedUpdate, TypedUpdateError,
    ValueView,
};
use dynamo_core::gc;
use dynamo_core::retry::{RETRY_WINDOW_MS, supersede_late_attempts};
use dynamo_core::version::{Head, KeyState, Revision, Seen, Stamp};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};

use super::replicas::{
    COUNTER, Replica, SET, add, bytes, cluster, epochs, field, heal, increment, op_id, read, remove, set_of,
    update,
};

const LATER_MS: u64 = 2 * RETRY_WINDOW_MS;

fn with_op_id(operation: TypedOperation, number: u64) -> TypedUpdate {
    TypedUpdate {
        op_id: Some(op_id(number)),
        ..update(operation)
    }
}

fn with_context(operation: TypedOperation, context: &Seen) -> TypedUpdate {
    TypedUpdate {
        context: Some(context.clone()),
        ..update(operation)
    }
}

fn increment_fields(count: u32, amount: i64) -> TypedOperation {
    let part = |number: u32| FieldOperation::Update {
        name: bytes(&format!("page-{number}")),
        operation: LeafOperation::Increment(amount),
    };
    TypedOperation::Map((0..count).map(part).collect())
}

fn remove_fields(count: u32) -> TypedOperation {
    let part = |number| FieldOperation::Remove(field(LeafType::Counter, &format!("page-{number}")));
    TypedOperation::Map((0..count).map(part).collect())
}

fn fresh(data_type: DataType, operation: TypedOperation) -> Replica {
    let mut node = Replica::new(data_type, 1);
    node.write(operation, None);
    node
}

/// Returns a replica that has applied `operation` once in each of `writers` incarnations.
fn aged(data_type: DataType, writers: u64, operation: &TypedOperation) -> Replica {
    let mut node = Replica::new(data_type, 1);
    for writer in 1..=writers {
        node.epochs = epochs(writer);
        node.update(with_op_id(operation.clone(), writer)).unwrap();
    }
    node
}

/// Compacts the record until nothing is left to do, and returns the number of rounds.
fn compact(node: &mut Replica) -> usize {
    let stages = std::iter::successors(Some(node.state()), |state| crdt::compacted(state, LATER_MS));
    let (rounds, last) = stages.take(5).enumerate().last().unwrap();
    node.record = Some(KeyState::decode(last.encode()).unwrap());
    rounds
}

fn size(node: &Replica) -> usize {
    node.state().encode().len()
}

#[test]
fn value_of_many_writers_shrinks_to_the_size_of_a_fresh_one() {
    for (data_type, once, total) in [
        (COUNTER, increment(-3), increment(-900)),
        (SET, add("a"), add("a")),
        (DataType::Map, increment_fields(20, 1), increment_fields(20, 300)),
    ] {
        let (mut node, fresh) = (aged(data_type, 300, &once), fresh(data_type, total));
        assert_eq!(compact(&mut node), 2);
        assert_eq!(node.view(), fresh.view());
        assert!(size(&node) <= size(&fresh) + 96, "{data_type}: {}", size(&node));
        assert_eq!(node.read().context.actors().len(), 1);
    }
}

#[test]
fn compaction_waits_for_the_retry_window() {
    let state = aged(COUNTER, 100, &increment(1)).state();
    let is_compacted = |wall_ms| gc::collection_target(&state, wall_ms, 1000, &|_| false).is_some();
    assert!(gc::can_become_garbage(&state, 1000));
    assert!(!is_compacted(RETRY_WINDOW_MS - 1));
    assert_eq!(gc::next_check_ms(&state, 0), Some(RETRY_WINDOW_MS));
    assert!(is_compacted(RETRY_WINDOW_MS));
}

#[test]
fn conditional_update_is_compacted_in_its_head() {
    let mut node = aged(COUNTER, 100, &increment(1));
    let base = node.state();
    node.record = Some(base.with_head(Head {
        region: 0,
        revision: Revision {
            round: 1,
            sequence: 1,
        },
        write: node.write(increment(1), None).delta,
        pending: Vec::new(),
        confirmed: Vec::new(),
    }));
    assert_eq!(compact(&mut node), 2);
    assert_eq!(node.view(), ValueView::Counter(101));
    assert!(node.state().head(0).is_some() && size(&node) < 280);
}

#[test]
fn busy_writer_and_a_delete_race_with_the_second_round() {
    let (mut writer, mut other) = (aged(COUNTER, 100, &increment(1)), Replica::new(COUNTER, 200));
    let announced = crdt::compacted(&writer.state(), LATER_MS).unwrap();
    other.record = crdt::compacted(&announced, LATER_MS);
    writer.record = Some(announced);
    let context = other.read().context;
    other.write(increment(1000), None);
    for _ in 0..300 {
        writer.write(increment(1), None);
    }
    other.merge(&writer.state());
    assert_eq!(other.view(), ValueView::Counter(1400));
    writer.delete(&context);
    assert_eq!(writer.view(), ValueView::Counter(300));
}

#[test]
fn snapshot_of_any_age_counts_once_but_a_new_write_with_an_old_timestamp_is_kept() {
    let (mut node, mut snapshots) = (Replica::new(COUNTER, 1), Vec::new());
    for writer in 1..=300 {
        node.epochs = epochs(writer);
        node.write(increment(1), None);
        snapshots.push(node.state());
        if writer % 100 == 0 {
            assert_eq!(compact(&mut node), 2);
        }
    }
    let merged_view = |other: &KeyState| {
        let mut state = node.state();
        state.merge(other);
        supersede_late_attempts(&mut state, Seen::new());
        read(COUNTER, &state, 0).unwrap().view
    };
    for snapshot in &snapshots {
        assert_eq!(merged_view(snapshot), ValueView::Counter(300));
    }
    let blind = Replica::new(COUNTER, 999).write(increment(5), None).delta;
    assert_eq!(merged_view(&blind), ValueView::Counter(305));
}

#[test]
fn salvaged_value_is_merged_exactly_or_reported() {
    let mut node = aged(COUNTER, 100, &increment(1));
    let diverge = |node: &Replica, writer| {
        let mut quarantined = Replica::new(COUNTER, writer);
        quarantined.merge(&node.state());
        quarantined.write(increment(7), None);
        quarantined.state()
    };
    let unmergeable = |salvaged: &KeyState, node: &Replica| {
        crdt::unmergeable_value(salvaged, &node.state(), LATER_MS).map(|value| value.view())
    };
    let early = diverge(&node, 200);
    node.write(increment(1), None);
    let late = diverge(&node, 201);
    assert_eq!(unmergeable(&early, &node), None);
    compact(&mut node);
    assert_eq!(unmergeable(&early, &node), Some(ValueView::Counter(107)));
    assert_eq!(unmergeable(&late, &node), Some(ValueView::Counter(108)));
    let expire = |state: &KeyState, writer| {
        let mut copy = Replica::new(COUNTER, writer);
        copy.merge(state);
        let mut request = update(increment(1));
        request.expires_at_ms = Some(LATER_MS);
        copy.update(request).unwrap();
        copy
    };
    let expired = expire(&late, 203).state();
    assert_eq!(unmergeable(&expired, &node), Some(ValueView::Counter(0)));
    let (mut recreated, mut request) = (expire(&node.state(), 204), update(increment(1)));
    request.wall_ms = LATER_MS;
    recreated.update(request).unwrap();
    assert_eq!(recreated.view(), ValueView::Counter(1));
    assert_eq!(unmergeable(&late, &recreated), Some(ValueView::Counter(108)));
    let recent = diverge(&node, 202);
    node.delete(&node.read().context);
    assert_eq!(unmergeable(&early, &node), Some(ValueView::Counter(107)));
    node.write(increment(1), None);
    assert_eq!(unmergeable(&early, &node), Some(ValueView::Counter(107)));
    assert_eq!(unmergeable(&recent, &node), None);
    node.merge(&recent);
    assert_eq!(node.view(), ValueView::Counter(8));
}

#[test]
fn context_from_before_a_compaction_works_if_it_has_seen_the_last_write() {
    let mut node = aged(SET, 100, &add("a"));
    let outdated = node.read().context;
    node.write(add("b"), None);
    let current = node.read().context;
    compact(&mut node);
    node.write(add("c"), None);
    let too_old = Some(TypedUpdateError::ContextTooOld);
    assert_eq!(node.update(with_context(remove("a"), &outdated)).err(), too_old);
    assert_eq!(node.check_delete(&outdated).err(), too_old);
    node.write(remove("a"), Some(&current));
    assert_eq!(node.view(), set_of(&["b", "c"]));
    assert_eq!(node.check_delete(&current), Ok(()));
    node.delete(&current);
    assert_eq!(node.view(), set_of(&["c"]));
}

#[test]
fn all_contexts_stay_valid_if_dropping_the_op_ids_is_enough() {
    let mut node = fresh(SET, add("a"));
    let outdated = node.read().context;
    for number in 0..200 {
        node.update(with_op_id(add("b"), number)).unwrap();
    }
    assert_eq!(compact(&mut node), 1);
    assert!(size(&node) < 100);
    node.write(remove("a"), Some(&outdated));
    assert_eq!(node.view(), set_of(&["b"]));
}

#[test]
fn restored_value_drops_its_checkpoints_for_an_unfinished_upgrade() {
    let mut node = aged(COUNTER, 100, &increment(1));
    compact(&mut node);
    let format = |state: &KeyState| state.live(0)[0].1.value().unwrap()[0];
    let converted = crdt::without_checkpoints(node.state());
    assert_eq!((format(&node.state()), format(&converted)), (2, 1));
    assert_eq!(read(COUNTER, &converted, 0), Some(node.read()));
}

#[test]
fn wide_updates_retain_few_increments_and_reject_a_removal_that_would_be_inexact() {
    let mut node = fresh(DataType::Map, increment_fields(1000, 1));
    let context = node.read().context;
    for number in 0..40 {
        node.update(with_op_id(increment_fields(1000, 1), number))
            .unwrap();
        assert_eq!(node.check_delete(&context).is_ok(), number < 16, "{number}");
    }
    assert_eq!(
        node.view(),
        fresh(DataType::Map, increment_fields(1000, 41)).view()
    );
    assert!(size(&node) < 70_000, "{}", size(&node));
    let removal = node.update(with_context(remove_fields(1), &context));
    assert_eq!(removal.err(), Some(TypedUpdateError::ContextTooOld));
    node.write(remove_fields(1000), Some(&node.read().context));
    assert!(size(&node) < 1000, "{}", size(&node));
}

#[test]
fn writers_beyond_the_budget_leave_few_increments_and_unverified_retries_are_rejected() {
    let request = |number| TypedUpdate {
        value_bytes_max: 16 << 10,
        ..with_op_id(increment_fields(1000, 1), number)
    };
    let mut node = Replica::new(DataType::Map, 1);
    let (mut sizes, mut capacities) = (Vec::new(), Vec::new());
    for writer in 1..=6 {
        capacities.push(crdt::op_id_capacity(&node.state(), &request(0), 0));
        node.epochs = epochs(writer);
        for number in 0..20 {
            node.update(request(100 * writer + number)).unwrap();
        }
        sizes.push(size(&node));
    }
    assert_eq!(
        node.view(),
        fresh(DataType::Map, increment_fields(1000, 120)).view()
    );
    assert!(sizes[5] - sizes[4] < 16_000, "{sizes:?}");
    assert_eq!(capacities, [16, 16, 0, 0, 0, 0]);
    let context = node.read().context;
    node.update(request(1)).unwrap();
    assert_eq!(node.check_delete(&context), Ok(()));
}

#[test]
fn value_that_could_not_be_replicated_accepts_removals_and_recovers_by_compaction() {
    let tight = |request| TypedUpdate {
        value_bytes_max: 1,
        ..request
    };
    let mut node = aged(DataType::Map, 40, &increment_fields(1000, 1 << 40));
    let result = node.update(tight(update(increment_fields(1, 1))));
    assert!(matches!(result, Err(TypedUpdateError::NeedsCompaction { .. })));
    node.update(tight(with_context(remove_fields(1), &node.read().context)))
        .unwrap();
    node.write(increment_fields(1, 1), None);
    compact(&mut node);
    node.update(tight(update(increment_fields(1000, 1)))).unwrap();
}

#[derive(Debug, Clone, Copy)]
enum Action {
    Update(u8),
    /// An update at a fallback, which has no record.
    BlindUpdate(u8),
    Get,
    Remove(u8),
    Delete,
    Sync,
    /// Enough updates for the next one to fold increments, and enough restarts to require checkpoints.
    Age,
    /// A round of garbage collection that only the recipients commit.
    Compact,
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        8 => (0..3_u8).prop_map(Action::Update),
        1 => (0..3_u8).prop_map(Action::BlindUpdate),
        6 => Just(Action::Get),
        5 => (0..3_u8).prop_map(Action::Remove),
        2 => Just(Action::Delete),
        2 => Just(Action::Sync),
        1 => Just(Action::Age),
        6 => Just(Action::Compact),
    ]
}

/// Three replicas of a map, and the context of one client.
struct World {
    nodes: [Replica; 3],
    context: Seen,
    writes: u64,
}

impl World {
    fn next_update(&mut self, name: u8) -> TypedUpdate {
        self.writes += 1;
        let name = bytes(&name.to_string());
        let part = |name, operation| FieldOperation::Update { name, operation };
        let parts = vec![
            part(name.clone(), LeafOperation::Increment(self.writes.cast_signed())),
            part(
                name.clone(),
                LeafOperation::Assign(bytes(&self.writes.to_string())),
            ),
            part(name.clone(), LeafOperation::Enable),
            part(bytes("set"), LeafOperation::Add(vec![name])),
        ];
        TypedUpdate {
            stamp: Stamp(self.writes),
            ..with_op_id(TypedOperation::Map(parts), self.writes)
        }
    }

    fn age(&mut self, node: usize) {
        heal(&mut self.nodes);
        for step in 0..300_u32 {
            let request = self.next_update((step % 3) as u8);
            if step < 10 {
                self.nodes[node].epochs = epochs(1000 + self.writes);
            }
            self.nodes[node].update(request).unwrap();
        }
        heal(&mut self.nodes);
        self.context = self.nodes[node].read().context;
    }

    fn run(&mut self, action: Action, node: usize, recipients: u8) -> Result<(), TypedUpdateError> {
        let mut delta = KeyState::new();
        match action {
            Action::Update(name) => {
                let request = self.next_update(name);
                delta = self.nodes[node].update(request)?.delta;
            }
            Action::BlindUpdate(name) => {
                let request = self.next_update(name);
                delta = Replica::new(DataType::Map, 1000 + self.writes)
                    .update(request)?
                    .delta;
            }
            Action::Get => {
                let state = self.nodes[node].state();
                self.context = read(DataType::Map, &state, 0)
                    .map_or_else(|| state.context_seen(), |found| found.context);
            }
            Action::Remove(name) => {
                let name = name.to_string();
                let fields = [LeafType::Counter, LeafType::Register, LeafType::Flag];
                let mut parts = fields
                    .map(|leaf_type| FieldOperation::Remove(field(leaf_type, &name)))
                    .to_vec();
                parts.push(FieldOperation::Update {
                    name: bytes("set"),
                    operation: LeafOperation::Remove(vec![bytes(&name)]),
                });
                delta = self.nodes[node]
                    .update(with_context(TypedOperation::Map(parts), &self.context))?
                    .delta;
            }
            Action::Delete => {
                self.nodes[node].check_delete(&self.context)?;
                delta = self.nodes[node].delete(&self.context);
            }
            Action::Sync => delta = self.nodes[node].state(),
            Action::Age => self.age(node),
            Action::Compact => heal(&mut self.nodes),
        }
        self.recipients(recipients)
            .for_each(|replica| replica.merge(&delta));
        Ok(())
    }

    fn recipients(&mut self, mask: u8) -> impl Iterator<Item = &mut Replica> {
        let nodes = self.nodes.iter_mut().enumerate();
        nodes.filter_map(move |(index, node)| (mask & 1 << index != 0).then_some(node))
    }

    fn views(&self) -> Vec<Option<ValueView>> {
        let view = |node: &Replica| Some(read(DataType::Map, &node.state(), 0)?.view);
        self.nodes.iter().map(view).collect()
    }
}

proptest! {
    #![proptest_config(Config {
        cases: dynamo_history::case_count(5_000, 100) as u32,
        failure_persistence: None,
        max_shrink_iters: 300,
        rng_seed: RngSeed::Fixed(0xc0_0005),
        ..Config::default()
    })]

    /// Runs one history with and without compaction. Writes race with half-committed rounds of both stages.
    #[test]
    fn compaction_changes_no_result_of_a_random_history(
        before in prop::collection::vec((action(), 0..3_usize, 0..8_u8), 0..4),
        masks in prop::collection::vec(1..8_u8, 1..3),
        after in prop::collection::vec((action(), 0..3_usize, 0..8_u8), 10..25),
    ) {
        let [mut compacting, mut reference] = std::array::from_fn(|_| World {
            nodes: cluster(DataType::Map),
            context: Seen::new(),
            writes: 0,
        });
        let rounds = masks.into_iter().map(|mask| (Action::Compact, 0, mask));
        let steps = [(Action::Age, 0, 0)].into_iter().chain(before).chain(rounds).chain(after);
        let mut may_be_outdated = false;
        for (number, (action, node, mask)) in steps.chain([(Action::Compact, 0, 7)]).enumerate() {
            if let Err(error) = compacting.run(action, node, mask) {
                prop_assert!(error == TypedUpdateError::ContextTooOld && may_be_outdated, "step {}", number);
                continue;
            }
            reference.run(action, node, mask).unwrap();
            may_be_outdated &= !matches!(action, Action::Get | Action::Age);
            let state = compacting.nodes[0].state();
            if matches!(action, Action::Compact) && let Some(next) = crdt::compacted(&state, LATER_MS) {
                may_be_outdated |= next.siblings().keys().any(|dot| !compacting.context.contains(dot));
                compacting.recipients(mask).for_each(|replica| replica.record = Some(next.clone()));
            }
            for replica in &compacting.nodes {
                prop_assert!(!supersede_late_attempts(&mut replica.state(), Seen::new()), "step {}", number);
            }
            prop_assert_eq!(compacting.views(), reference.views(), "step {}", number);
        }
    }
}
