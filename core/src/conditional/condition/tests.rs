//! Tests of conditional writes, including randomized histories of concurrent creates.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;
use crate::replica::{
    EpochAllocator, EpochEntry, SiblingCaps, Update, create_lww_version, create_version, merge,
    plan_lww_delete,
};
use crate::types::Incarnation;
use crate::version::{Actor, Content};

const NOW_MS: u64 = 1_800_000_000_000;

/// One node's replica of the key, and its state for issuing dots.
struct Node {
    epochs: EpochAllocator,
    entry: Option<EpochEntry>,
    state: Option<KeyState>,
}

impl Node {
    fn new(id: u64) -> Self {
        let epochs = EpochAllocator::new(Incarnation { generation: 1, id }, 1);
        Self {
            epochs,
            entry: None,
            state: None,
        }
    }

    fn merge_delta(&mut self, delta: &KeyState) {
        self.state = Some(merge(self.state.take(), delta).state);
    }

    fn write(&mut self, update: Update, lww: bool) -> (Dot, KeyState) {
        let (state, entry) = (self.state.as_ref(), self.entry.as_ref());
        let wall_ms = update.stamp.ms();
        let write = if lww {
            create_lww_version(state, entry, &mut self.epochs, update, wall_ms)
        } else {
            create_version(state, entry, &mut self.epochs, update, SiblingCaps::NONE)
        };
        let write = write.unwrap();
        self.state = Some(write.state);
        self.entry = write.entry.or(self.entry);
        (write.dot, write.delta)
    }
}

fn update(value: &'static str, context: &Seen) -> Update {
    Update {
        content: Content::Value(Bytes::from_static(value.as_bytes())),
        context: context.clone(),
        op_id: None,
        stamp: Stamp::from_ms(NOW_MS),
        expires_at_ms: None,
        has_own_expiry: false,
        has_absolute_expiry: false,
    }
}

fn deletion(context: &Seen) -> Update {
    Update {
        content: Content::Tombstone,
        ..update("", context)
    }
}

fn conditional_write(context: &Seen) -> ConditionalWrite<'_> {
    ConditionalWrite {
        conflict: Conflict::Siblings,
        context,
        expects_absent: false,
        expects_present: false,
        op_id: None,
        value: None,
    }
}

#[test]
fn conditional_write_requires_context_to_match_current_state() {
    let empty_context = Seen::new();
    let mut node = Node::new(1);
    let is_allowed = |node: &Node, context: &Seen, now_ms: u64| {
        let verdict = evaluate(&conditional_write(context), node.state.as_ref(), now_ms);
        matches!(verdict, ConditionVerdict::Write(_))
    };
    assert!(is_allowed(&node, &empty_context, NOW_MS), "no record");

    let mut session = update("session", &empty_context);
    session.expires_at_ms = Some(NOW_MS + 10);
    node.write(session, false);
    let read = node.state.as_ref().unwrap().context_seen();
    assert!(
        !is_allowed(&node, &empty_context, NOW_MS),
        "a value that was not seen"
    );
    assert!(is_allowed(&node, &read, NOW_MS), "just what was seen");
    assert!(
        is_allowed(&node, &empty_context, NOW_MS + 10),
        "an expired value is none"
    );

    node.write(update("sibling", &empty_context), false);
    assert!(!is_allowed(&node, &read, NOW_MS), "one more than was seen");

    let all = node.state.as_ref().unwrap().context_seen();
    node.write(deletion(&all), false);
    assert!(!is_allowed(&node, &all, NOW_MS), "deleted since it was seen");
    assert!(
        is_allowed(&node, &empty_context, NOW_MS),
        "deleted, and no value is expected"
    );
    // The write supersedes the tombstone.
    let verdict = evaluate(&conditional_write(&empty_context), node.state.as_ref(), NOW_MS);
    assert_eq!(
        verdict,
        ConditionVerdict::Write(node.state.as_ref().unwrap().context_seen())
    );
}

#[test]
fn conditional_write_never_revives_an_expired_or_collected_value() {
    for conflict in [Conflict::Siblings, Conflict::Lww] {
        let is_allowed = |context: &Seen, expects_absent, record: Option<&KeyState>, now_ms| {
            let write = ConditionalWrite {
                conflict,
                expects_absent,
                ..conditional_write(context)
            };
            matches!(evaluate(&write, record, now_ms), ConditionVerdict::Write(_))
        };
        let mut node = Node::new(1);
        let mut session = update("session", &Seen::new());
        session.expires_at_ms = Some(NOW_MS + 10);
        let (_, expiring) = node.write(session, false);
        let read = expiring.context_seen();
        assert!(is_allowed(&read, false, Some(&expiring), NOW_MS + 9));
        assert!(!is_allowed(&read, false, Some(&expiring), NOW_MS + 10), "expired");
        assert!(!is_allowed(&read, false, None, NOW_MS), "collected");
        assert!(
            is_allowed(&read, true, Some(&expiring), NOW_MS + 10),
            "read after the expiry"
        );
        assert!(
            is_allowed(&read, true, None, NOW_MS),
            "read before the collection"
        );

        let (_, deleted) = node.write(deletion(&read), false);
        assert!(!is_allowed(&read, true, Some(&deleted), NOW_MS), "written since");
        let unmarked = deleted.context_seen();
        assert!(
            is_allowed(&unmarked, false, Some(&deleted), NOW_MS),
            "read at an older node"
        );
    }
}

#[test]
fn condition_on_any_value_fails_after_a_delete_that_overlapped_a_conditional_write() {
    let empty_context = Seen::new();
    for (conflict, is_conditional) in [
        (Conflict::Siblings, false),
        (Conflict::Siblings, true),
        (Conflict::Lww, false),
        (Conflict::Lww, true),
    ] {
        let save = ConditionalWrite {
            conflict,
            expects_present: true,
            ..conditional_write(&empty_context)
        };
        let can_save = |node: &Node| evaluate(&save, node.state.as_ref(), NOW_MS) != ConditionVerdict::Reject;
        let mut node = Node::new(1);
        let (_, login) = node.write(update("session", &empty_context), false);
        let read = login.context_seen();
        let (_, logout) = node.write(deletion(&read), false);

        let mut other = Node::new(2);
        let (dot, renewal) = other.write(
            Update {
                stamp: Stamp::from_ms(NOW_MS + 5000),
                ..update("session", &read)
            },
            false,
        );
        if is_conditional {
            let actor = Actor {
                incarnation: CONDITIONAL_INCARNATION,
                epoch: 0,
            };
            let sibling = renewal.siblings()[&dot].clone();
            other.state = Some(KeyState::from_write(&read, Dot { actor, counter: 1 }, sibling));
        }
        assert!(can_save(&other));
        other.merge_delta(&logout);
        assert_eq!(can_save(&other), !is_conditional, "{conflict:?}");
    }
}

fn lww_delete(node: &mut Node, context: &Seen, now_ms: u64) -> KeyState {
    let (mut covered, stamp) = plan_lww_delete(node.state.as_ref(), context, now_ms);
    covered.union(context);
    let delete = Update {
        stamp,
        ..deletion(&covered)
    };
    node.write(delete, false).1
}

fn lww_put(node: &mut Node, value: &'static str, now_ms: u64) -> KeyState {
    let mut put = update(value, &Seen::new());
    put.stamp = Stamp::from_ms(now_ms);
    node.write(put, true).1
}

fn lww_value(deltas: &[&KeyState]) -> Option<Bytes> {
    let merged = deltas
        .iter()
        .fold(None, |merged, delta| Some(merge(merged, delta).state))?;
    merged.lww_winner(NOW_MS)?.1.value().cloned()
}

#[test]
fn lww_delete_keeps_newer_plain_and_conditional_puts_at_any_coordinator() {
    for (is_conditional, received_count) in [false, true]
        .into_iter()
        .flat_map(|kind| [(kind, 0), (kind, 1), (kind, 2)])
    {
        let (mut writer, mut deleter) = (Node::new(1), Node::new(2));
        // The first value comes from a clock that is as far ahead as nodes tolerate.
        let first = lww_put(&mut Node::new(3), "first", NOW_MS + STAMP_AHEAD_MS_MAX);
        let read = first.context_seen();
        writer.merge_delta(&first);
        let newer = if is_conditional {
            let mut put = update("newer", &read);
            put.stamp = stamp(Conflict::Lww, put.stamp);
            writer.write(put, false).1
        } else {
            lww_put(&mut writer, "newer", NOW_MS)
        };
        for delta in &[&first, &newer][..received_count] {
            deleter.merge_delta(delta);
        }
        let deleted = lww_delete(&mut deleter, &read, NOW_MS + 60_000);
        assert_eq!(lww_value(&[&first, &deleted]), None);
        assert_eq!(lww_value(&[&first, &deleted, &newer]).unwrap(), "newer");
        assert_eq!(lww_value(&[&newer, &first, &deleted]).unwrap(), "newer");
        for _ in 0..200 {
            lww_delete(&mut deleter, &read, NOW_MS + 60_000);
        }
        assert!(
            deleter.state.unwrap().siblings().len() <= 16,
            "stale deletes pile up"
        );
    }
}

#[test]
fn lww_delete_does_not_resurrect_an_overwritten_value() {
    let late_hint = lww_put(&mut Node::new(1), "late hint", NOW_MS - 60_000);
    let overwritten = lww_put(&mut Node::new(2), "overwritten", NOW_MS - 1);
    let mut node = Node::new(3);
    let last = lww_put(&mut node, "last", NOW_MS);
    node.merge_delta(&overwritten);
    let deleted = lww_delete(&mut node, last.seen(), NOW_MS);
    assert_eq!(lww_value(&[&late_hint, &overwritten, &last, &deleted]), None);
}

#[test]
fn conditional_retry_finds_its_first_attempt_among_siblings() {
    let empty_context = Seen::new();
    let mut node = Node::new(1);
    let mut first = update("mine", &empty_context);
    first.op_id = Some([7; 16]);
    let (dot, _) = node.write(first, false);
    node.write(update("sibling", &empty_context), false);
    let value = Bytes::from_static(b"mine");
    let retry = ConditionalWrite {
        op_id: Some([7; 16]),
        value: Some(&value),
        ..conditional_write(&empty_context)
    };
    let verdict_for =
        |conditional_write: &ConditionalWrite<'_>| evaluate(conditional_write, node.state.as_ref(), NOW_MS);
    assert_eq!(verdict_for(&retry), ConditionVerdict::Duplicate(dot));
    let other_value = Bytes::from_static(b"other");
    let other = ConditionalWrite {
        value: Some(&other_value),
        ..retry
    };
    assert_eq!(verdict_for(&other), ConditionVerdict::Reject);
    let another = ConditionalWrite {
        op_id: Some([8; 16]),
        ..retry
    };
    assert_eq!(verdict_for(&another), ConditionVerdict::Reject);
}

#[test]
fn conditional_read_and_write_quorums_share_a_primary() {
    for n in 1..=6 {
        for r in 1..=n {
            for w in 1..=n {
                let bucket = Quorum::new(n, r, w).unwrap();
                let (read, write) = quorums(&bucket, &bucket);
                assert!(read.pr + write.pw > n, "of two conditional writes: {bucket:?}");
                assert!(read.pr + w > n, "of a put and a conditional write: {bucket:?}");
                assert_eq!(read.not_found_quorum(), read.pr, "{bucket:?}");
                assert!(write.w >= w && read.pr <= n && write.pw <= n, "{bucket:?}");
            }
        }
    }
    // With the default quorum, a conditional write needs no more replicas than a get and a put.
    let default_quorum = Quorum::new(3, 2, 2).unwrap();
    let (read, write) = quorums(&default_quorum, &default_quorum);
    assert_eq!((read.pr, write.w, write.pw), (2, 2, 2));
}

/// The concurrent put wins on any coordinator, for any clock skew within the tolerated limit.
#[test]
fn concurrent_lww_put_wins_over_conditional_write() {
    for behind_ms in [0, 1, STAMP_AHEAD_MS_MAX - 1] {
        let (mut first_node, mut second_node) = (Node::new(1), Node::new(2));
        let conflict = Conflict::Lww;
        let before = Stamp::from_ms(NOW_MS);
        let ConditionVerdict::Write(context) = evaluate(
            &ConditionalWrite {
                conflict,
                ..conditional_write(&Seen::new())
            },
            None,
            NOW_MS,
        ) else {
            panic!("nothing is there");
        };
        let mut put = update("put", &Seen::new());
        put.stamp = Stamp::from_ms(NOW_MS - behind_ms);
        let (_, put) = second_node.write(put, true);
        let mut conditional = update("conditional", &context);
        conditional.stamp = stamp(conflict, before);
        let (_, conditional) = first_node.write(conditional, false);
        first_node.merge_delta(&put);
        second_node.merge_delta(&conditional);
        assert_eq!(first_node.state, second_node.state);
        let state = first_node.state.unwrap();
        let (_, winner) = state.lww_winner(NOW_MS).unwrap();
        assert_eq!(winner.value().unwrap().as_ref(), b"put", "{behind_ms} ms behind");
    }
}

/// One step of a generated history.
#[derive(Debug, Clone, Copy)]
enum Step {
    /// The coordinator reads its own replica and the primary `other`, and evaluates the condition for
    /// `client`.
    Evaluate { client: usize, other: usize },
    /// The coordinator performs the write, if the last evaluation allowed it.
    Write,
    /// A node coordinates a blind put.
    Put { node: usize },
    /// A node reads its replica, and deletes or replaces the values.
    Supersede { node: usize, deletes: bool },
    /// A message in flight is delivered or lost.
    Deliver { index: usize, lost: bool },
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0..3_usize, 1..3_usize).prop_map(|(client, other)| Step::Evaluate { client, other }),
        4 => Just(Step::Write),
        2 => (0..3_usize).prop_map(|node| Step::Put { node }),
        2 => (0..3_usize, any::<bool>()).prop_map(|(node, deletes)| Step::Supersede { node, deletes }),
        6 => (0..64_usize, prop::bool::weighted(0.2)).prop_map(|(index, lost)| Step::Deliver { index, lost }),
    ]
}

/// Three clients repeatedly try to create the key, each with a fixed op id. The coordinator may be
/// interrupted after any step.
#[derive(Default)]
struct History {
    nodes: Vec<Node>,
    pending_verdict: Option<(usize, ConditionVerdict)>,
    in_flight: Vec<(usize, Dot, KeyState)>,
    /// The number of nodes that have received each write.
    replica_counts: BTreeMap<Dot, usize>,
    /// The client that made each conditional create.
    creates: BTreeMap<Dot, usize>,
    /// The writes that a client has read and then deleted or replaced.
    superseded: Seen,
    /// The dots of tombstones, which the next create supersedes.
    deletions: Seen,
}

impl History {
    fn new() -> Self {
        Self {
            nodes: (1..=3).map(Node::new).collect(),
            ..Self::default()
        }
    }

    fn send(&mut self, from: usize, dot: Dot, delta: &KeyState) {
        self.replica_counts.entry(dot).or_insert(1);
        let others = (0..3).filter(|node| *node != from);
        self.in_flight
            .extend(others.map(|node| (node, dot, delta.clone())));
    }

    fn apply(&mut self, step: Step) {
        let empty_context = Seen::new();
        match step {
            Step::Evaluate { client, other } => {
                let mut record = self.nodes[0].state.clone();
                if let Some(state) = &self.nodes[other].state {
                    record = Some(merge(record, state).state);
                }
                let value = Bytes::from_static(b"created");
                let conditional_write = ConditionalWrite {
                    op_id: Some([client as u8; 16]),
                    value: Some(&value),
                    ..conditional_write(&empty_context)
                };
                self.pending_verdict = Some((client, evaluate(&conditional_write, record.as_ref(), NOW_MS)));
            }
            Step::Write => {
                if let Some((client, ConditionVerdict::Write(context))) = self.pending_verdict.take() {
                    let mut create = update("created", &context);
                    create.op_id = Some([client as u8; 16]);
                    let (dot, delta) = self.nodes[0].write(create, false);
                    self.creates.insert(dot, client);
                    self.send(0, dot, &delta);
                }
            }
            Step::Put { node } => {
                let (dot, delta) = self.nodes[node].write(update("put", &empty_context), false);
                self.send(node, dot, &delta);
            }
            Step::Supersede { node, deletes } => {
                let Some(read) = self.nodes[node].state.as_ref().map(KeyState::context_seen) else {
                    return;
                };
                self.superseded.union(&read);
                let update = if deletes {
                    deletion(&read)
                } else {
                    update("replaced", &read)
                };
                let (dot, delta) = self.nodes[node].write(update, false);
                if deletes {
                    self.deletions.insert(dot);
                }
                self.send(node, dot, &delta);
            }
            Step::Deliver { index, lost } => {
                if self.in_flight.is_empty() {
                    return;
                }
                let (node, dot, delta) = self.in_flight.swap_remove(index % self.in_flight.len());
                if !lost {
                    self.nodes[node].merge_delta(&delta);
                    *self.replica_counts.entry(dot).or_default() += 1;
                }
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]
    #[test]
    fn at_most_one_create_wins_and_no_acknowledged_write_is_lost(
        steps in prop::collection::vec(step(), 1..40),
    ) {
        let mut history = History::new();
        for step in steps {
            history.apply(step);
        }
        let mut last = KeyState::new();
        for node in &history.nodes {
            last.merge(node.state.as_ref().unwrap_or(&KeyState::new()));
        }
        let is_retained = |dot: &Dot| last.siblings().contains_key(dot);
        for (dot, _) in history.replica_counts.iter().filter(|(_, copies)| **copies >= 2) {
            let is_superseded = history.superseded.contains(dot) || history.deletions.contains(dot);
            prop_assert!(is_retained(dot) || is_superseded, "{dot} is lost");
        }
        let retained_creates = history.creates.iter().filter(|(dot, _)| is_retained(dot));
        let winners: BTreeSet<usize> = retained_creates.map(|(_, client)| *client).collect();
        prop_assert!(winners.len() <= 1, "{winners:?} have all created it");
    }
}
