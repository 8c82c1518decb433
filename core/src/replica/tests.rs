//! Tests of dot assignment, retries, sibling limits and last-write-wins ordering on one record.

use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};

use super::*;
use crate::version::{Hlc, STAMP_AHEAD_MS_MAX};

mod dead;
mod own_expiry;

const CAPS: SiblingCaps = SiblingCaps {
    siblings: 100,
    bytes: 1000,
};

/// One node's state for one record.
struct Node {
    epochs: EpochAllocator,
    state: Option<KeyState>,
    entry: Option<EpochEntry>,
}

impl Node {
    fn new(id: u64) -> Self {
        Self {
            epochs: EpochAllocator::new(Incarnation { generation: 1, id }, 0),
            state: None,
            entry: None,
        }
    }

    fn try_write(&mut self, update: Update, caps: SiblingCaps) -> Result<NewVersion, UpdateRejected> {
        let write = create_version(
            self.state.as_ref(),
            self.entry.as_ref(),
            &mut self.epochs,
            update,
            caps,
        )?;
        self.state = Some(write.state.clone());
        self.entry = write.entry.or(self.entry);
        Ok(write)
    }

    fn write(&mut self, update: Update) -> NewVersion {
        self.try_write(update, CAPS).unwrap()
    }

    fn merge_delta(&mut self, incoming: &KeyState) {
        self.state = Some(merge(self.state.take(), incoming).state);
    }

    fn values(&self) -> Vec<Bytes> {
        let live = self.state.as_ref().map_or_default(|state| state.live(0));
        live.into_iter()
            .map(|(_, sibling)| sibling.value().unwrap().clone())
            .collect()
    }
}

fn put(value: &'static str) -> Update {
    let content = Content::Value(Bytes::from_static(value.as_bytes()));
    Update {
        content,
        context: Seen::new(),
        op_id: None,
        stamp: Stamp(0),
        expires_at_ms: None,
        has_own_expiry: false,
        has_absolute_expiry: false,
    }
}

fn dot(incarnation: u64, epoch: u64, counter: u64) -> Dot {
    Dot {
        actor: Actor { incarnation, epoch },
        counter,
    }
}

#[test]
fn dot_counter_increments_within_a_record_epoch() {
    let mut node = Node::new(1);
    let dots: Vec<Dot> = (0..3).map(|_| node.write(put("x")).dot).collect();
    assert_eq!(dots, [dot(1, 0, 1), dot(1, 0, 2), dot(1, 0, 3)]);
    assert_eq!(
        node.entry,
        Some(EpochEntry {
            actor: dots[0].actor,
            counter: 3
        })
    );
    assert_eq!(node.epochs.next_epoch(), 1);
}

#[test]
fn each_record_gets_its_own_epoch() {
    let mut node = Node::new(1);
    node.write(put("x"));
    (node.state, node.entry) = (None, None);
    assert_eq!(node.write(put("x")).dot, dot(1, 1, 1));
}

#[test]
fn new_incarnation_starts_a_new_epoch() {
    let mut node = Node::new(1);
    node.write(put("x"));
    node.epochs = EpochAllocator::new(Incarnation { generation: 2, id: 2 }, 0);
    assert_eq!(node.write(put("y")).dot, dot(2, 0, 1));
}

/// The epoch entry was rolled back: the record, the context, or both contain a later write of this node's
/// actor.
#[test]
fn own_dot_beyond_the_stored_counter_starts_a_new_epoch() {
    let own = |counter| Seen::from_iter([dot(1, 0, counter)]);
    for (in_record, in_context) in [(true, false), (false, true), (true, true)] {
        let mut node = Node::new(1);
        node.write(put("x"));
        if in_record {
            node.merge_delta(&KeyState::from_write(&own(5), dot(9, 0, 1), sibling("z")));
        }
        let context = if in_context { own(5) } else { Seen::new() };
        assert_eq!(
            node.write(Update { context, ..put("y") }).dot,
            dot(1, 1, 1),
            "{in_record} {in_context}"
        );
    }
}

#[test]
fn context_with_known_own_dots_keeps_the_epoch() {
    let mut node = Node::new(1);
    let first = node.write(put("x"));
    let context = first.state.context_seen();
    assert_eq!(node.write(Update { context, ..put("y") }).dot, dot(1, 0, 2));
}

#[test]
fn new_dot_is_never_covered_by_a_forged_context() {
    let mut node = Node::new(1);
    let context: Seen = (0..5).map(|epoch| dot(1, epoch, COUNTER_MAX)).collect();
    let write = node.write(Update { context, ..put("x") });
    assert_eq!(write.dot, dot(1, 5, 1));
    assert_eq!(node.values(), ["x"]);
}

#[test]
fn counter_exhaustion_starts_a_new_epoch() {
    let mut node = Node::new(1);
    node.entry = Some(EpochEntry {
        actor: node.epochs.allocate(),
        counter: COUNTER_MAX - 1,
    });
    assert_eq!(node.write(put("x")).dot, dot(1, 0, COUNTER_MAX));
    assert_eq!(node.write(put("y")).dot, dot(1, 1, 1));
    assert_eq!(node.values(), ["x", "y"]);
}

#[test]
fn delta_contains_only_the_new_write_and_its_context() {
    let mut node = Node::new(1);
    let seen_by_client = node.write(put("old")).dot;
    node.write(put("not seen"));
    let context = Seen::from_iter([seen_by_client]);
    let write = node.write(Update {
        context,
        ..put("new")
    });
    assert_eq!(
        write.delta.siblings().keys().copied().collect::<Vec<_>>(),
        [write.dot]
    );
    assert_eq!(*write.delta.seen(), Seen::from_iter([seen_by_client, write.dot]));
    assert_eq!(node.values(), ["not seen", "new"]);
}

/// A put without a context overwrites nothing.
#[test]
fn a_blind_put_makes_a_sibling() {
    let mut node = Node::new(1);
    node.write(put("x"));
    node.write(put("y"));
    assert_eq!(node.values(), ["x", "y"]);
}

#[test]
fn a_delete_is_a_write_of_a_tombstone() {
    let mut node = Node::new(1);
    let context = node.write(put("x")).state.context_seen();
    let deleted = node.write(Update {
        content: Content::Tombstone,
        context,
        ..put("")
    });
    assert!(deleted.state.is_deleted(0));
    let context = deleted.state.context_seen();
    node.write(Update {
        context,
        ..put("again")
    });
    assert_eq!(node.values(), ["again"]);
    assert!(!node.state.as_ref().unwrap().has_tombstone());
}

#[test]
fn retry_reuses_the_original_dot_and_resends_its_delta() {
    let operation = Update {
        op_id: Some([7; 16]),
        ..put("x")
    };
    let mut node = Node::new(1);
    let first = node.write(operation.clone());
    node.write(put("other"));
    let retry = node.write(Update {
        stamp: Stamp(99),
        ..operation.clone()
    });
    assert!(!first.replayed && retry.replayed);
    assert_eq!(
        (retry.dot, &retry.delta, retry.entry),
        (first.dot, &first.delta, None)
    );
    assert_eq!(node.values(), ["x", "other"]);

    // Another coordinator that has the original write returns the same dot. A coordinator without it stores a
    // duplicate sibling, which is hidden from readers.
    let mut informed = Node::new(2);
    informed.merge_delta(&first.delta);
    assert_eq!(informed.write(operation.clone()).dot, first.dot);
    let mut uninformed = Node::new(3);
    let second = uninformed.write(operation.clone());
    assert!(!second.replayed);
    informed.merge_delta(&second.delta);
    assert_eq!(informed.values(), ["x"]);
    assert_eq!(informed.write(operation).dot, first.dot);
}

#[test]
fn reused_op_id_with_different_value_or_context_is_a_new_write() {
    let operation = Update {
        op_id: Some([7; 16]),
        ..put("x")
    };
    let covers_the_first = Seen::from_iter([dot(1, 0, 1)]);
    let covers_the_unknown = Seen::from_iter([dot(9, 0, 1)]);
    let cases = [
        ("another value", put("y").content, Seen::new()),
        (
            "supersedes the first",
            operation.content.clone(),
            covers_the_first,
        ),
        ("has news", operation.content.clone(), covers_the_unknown),
    ];
    for (case, content, context) in cases {
        let mut node = Node::new(1);
        node.write(operation.clone());
        let write = node.write(Update {
            content,
            context,
            ..operation.clone()
        });
        assert!(!write.replayed, "{case}");
        assert_eq!(write.dot, dot(1, 0, 2), "{case}");
    }
}

#[test]
fn sibling_count_limit_applies_only_to_writes_that_add_a_sibling() {
    let mut node = Node::new(1);
    let first = node.write(Update {
        op_id: Some([7; 16]),
        ..put("a")
    });
    node.write(put("b"));
    let before = (node.state.clone(), node.entry, node.epochs.next_epoch());

    let caps = |siblings| SiblingCaps { siblings, ..CAPS };
    let rejection = node.try_write(put("c"), caps(2)).unwrap_err();
    assert_eq!(
        rejection,
        UpdateRejected::TooManySiblings {
            siblings: 2,
            siblings_max: 2
        }
    );
    assert_eq!((node.state.clone(), node.entry, node.epochs.next_epoch()), before);

    assert!(
        node.try_write(
            Update {
                op_id: Some([7; 16]),
                ..put("a")
            },
            caps(2)
        )
        .unwrap()
        .replayed
    );
    let context = Seen::from_iter([first.dot]);
    node.try_write(Update { context, ..put("d") }, caps(2)).unwrap();
    // After the limit is lowered, a write that does not increase the sibling count is still accepted.
    let context = Seen::from_iter([dot(1, 0, 2)]);
    node.try_write(Update { context, ..put("e") }, caps(1)).unwrap();
    assert_eq!(node.values(), ["d", "e"]);

    // A merge is never rejected.
    for id in 2..200 {
        node.merge_delta(&Node::new(id).write(put("x")).delta);
    }
    assert_eq!(node.values().len(), 200);
}

#[test]
fn epoch_entry_round_trips_and_rejects_invalid_counters() {
    for (incarnation, epoch, counter) in [
        (0, 0, 1),
        (u64::MAX, u64::MAX, COUNTER_MAX),
        (1 << 40, 300, 70_000),
    ] {
        let entry = EpochEntry {
            actor: Actor { incarnation, epoch },
            counter,
        };
        assert_eq!(EpochEntry::decode(entry.encode()), Ok(entry));
    }
    for counter in [0, COUNTER_MAX + 1] {
        let entry = EpochEntry {
            actor: Actor {
                incarnation: 1,
                epoch: 1,
            },
            counter,
        };
        assert_eq!(
            EpochEntry::decode(entry.encode()),
            Err(DecodeError::Invalid("counter"))
        );
    }
}

/// The "password" demo: two clients change a password on the two sides of a network partition. Afterwards all
/// replicas agree on one of the passwords, and blind puts do not accumulate siblings.
#[test]
fn the_last_write_wins_on_all_replicas() {
    let now = |ms: u64| Stamp::from_ms(ms);
    let lww_at = |node: &mut Node, value, stamp, wall_ms| {
        let update = Update { stamp, ..put(value) };
        let (state, entry) = (node.state.clone(), node.entry);
        let write = create_lww_version(state.as_ref(), entry.as_ref(), &mut node.epochs, update, wall_ms)?;
        node.state = Some(write.state.clone());
        node.entry = write.entry.or(entry);
        Ok::<_, UpdateRejected>(write)
    };
    let lww = |node: &mut Node, value, stamp| lww_at(node, value, stamp, 1_000);
    let winner = |node: &Node| {
        let (_, sibling) = node.state.as_ref()?.lww_winner(1_000)?;
        sibling.value().cloned()
    };
    let (mut a, mut b) = (Node::new(1), Node::new(2));
    lww(&mut a, "hunter2", now(900)).unwrap();
    lww(&mut a, "hunter3", now(910)).unwrap();
    lww(&mut b, "letmein", now(905)).unwrap();
    let (from_a, from_b) = (a.state.clone().unwrap(), b.state.clone().unwrap());
    a.merge_delta(&from_b);
    b.merge_delta(&from_a);
    assert_eq!(a.state, b.state);
    assert_eq!(winner(&a), Some(Bytes::from_static(b"hunter3")));
    // With equal timestamps, the larger dot wins.
    let mut both = from_b;
    both.merge(&KeyState::from_write(
        &Seen::new(),
        Dot {
            actor: Actor {
                incarnation: 9,
                epoch: 0,
            },
            counter: 1,
        },
        Sibling {
            stamp: now(905),
            ..sibling("tie")
        },
    ));
    let (dot, _) = both.lww_winner(1_000).unwrap();
    assert_eq!(dot.actor.incarnation, 9);

    lww(&mut a, "swordfish", now(920)).unwrap();
    assert_eq!(a.state.as_ref().unwrap().siblings().len(), 1);
    let future = now(1_000 + STAMP_AHEAD_MS_MAX);
    lww(&mut b, "soon", future).unwrap();
    a.merge_delta(b.state.as_ref().unwrap());
    let passed = lww(&mut a, "today", now(1_000)).unwrap();
    assert_eq!(
        passed.delta.siblings()[&passed.dot].stamp,
        future.next(),
        "a clock that is a little behind hides no write"
    );
    assert_eq!(winner(&a), Some(Bytes::from_static(b"today")));
    assert_eq!(a.state.as_ref().unwrap().siblings().len(), 1);
}

const NOW_MS: u64 = 1_800_000_000_000;
const YEAR_MS: i64 = 365 * 24 * 3_600_000;

/// A primary of one key, with a clock that can be wrong.
struct Primary {
    node: Node,
    hlc: Hlc,
    skew_ms: i64,
}

impl Primary {
    fn new(id: u64) -> Self {
        Self {
            node: Node::new(id),
            hlc: Hlc::default(),
            skew_ms: 0,
        }
    }

    fn write(&mut self, true_ms: u64, content: Content, context: Seen) -> NewVersion {
        let wall_ms = true_ms.saturating_add_signed(self.skew_ms);
        let update = Update {
            content,
            context,
            op_id: None,
            stamp: self.hlc.tick(wall_ms),
            expires_at_ms: None,
            has_own_expiry: false,
            has_absolute_expiry: false,
        };
        let (state, entry) = (self.node.state.as_ref(), self.node.entry.as_ref());
        let write = create_lww_version(state, entry, &mut self.node.epochs, update, wall_ms);
        let write = write.expect("no clock makes a node refuse a write");
        self.node.state = Some(write.state.clone());
        self.node.entry = write.entry;
        write
    }

    fn visible_value(&self, true_ms: u64) -> Option<Bytes> {
        let (_, sibling) = self.node.state.as_ref()?.lww_winner(true_ms)?;
        sibling.value().cloned()
    }
}

/// A past clock error never hides a later write. This holds for puts and deletes, on the same or another
/// node, for the same or a new key, with or without a context.
#[test]
fn past_clock_skew_does_not_hide_later_lww_writes() {
    let later = Content::Value(Bytes::from_static(b"later"));
    for skew_ms in [
        -50 * YEAR_MS,
        -3_600_000,
        -1_000,
        0,
        1_000,
        5_000,
        5_001,
        3_600_000,
        8_000 * YEAR_MS,
        i64::MAX,
    ] {
        for (by_another, with_context, content) in [
            (false, false, &later),
            (false, true, &later),
            (true, false, &later),
            (true, true, &later),
            (false, false, &Content::Tombstone),
            (true, false, &Content::Tombstone),
        ] {
            let (mut first_node, mut other) = (Primary::new(1), Primary::new(2));
            first_node.skew_ms = skew_ms;
            let first = first_node.write(NOW_MS, Content::Value(Bytes::from_static(b"first")), Seen::new());
            first_node.skew_ms = 0;
            other.node.merge_delta(&first.delta);
            let context = if with_context {
                first.state.seen().clone()
            } else {
                Seen::new()
            };
            let (writer, reader) = if by_another {
                (&mut other, &mut first_node)
            } else {
                (&mut first_node, &mut other)
            };
            let second = writer.write(NOW_MS + 1_000, content.clone(), context);
            reader.node.merge_delta(&second.delta);
            let expected = match content {
                Content::Value(value) => Some(value.clone()),
                Content::Tombstone => None,
            };
            let case =
                format!("{skew_ms} ms, by another: {by_another}, context: {with_context}, {content:?}");
            assert_eq!(
                (
                    first_node.visible_value(NOW_MS + 2_000),
                    other.visible_value(NOW_MS + 2_000)
                ),
                (expected.clone(), expected),
                "{case}"
            );
            assert_eq!(first_node.node.state, other.node.state, "{case}");
        }
    }
}

/// A node that missed the overwrite of a far-future timestamp still has that timestamp. The node's next write
/// must win nevertheless.
#[test]
fn future_timestamp_does_not_propagate_to_later_lww_writes() {
    let value = |value: &'static str| Content::Value(Bytes::from_static(value.as_bytes()));
    let [mut a, mut b, mut c] = [1, 2, 3].map(Primary::new);
    a.skew_ms = 3_600_000;
    let early = a.write(NOW_MS, value("early"), Seen::new());
    b.node.merge_delta(&early.delta);
    c.node.merge_delta(&early.delta);
    // `b` misses this write. Its dots are smaller than those of `c`, so it cannot win by a tie-break.
    let replaced = c.write(NOW_MS + 1_000, value("replaced"), Seen::new());
    assert_eq!(
        replaced.state.siblings().len(),
        1,
        "the far-future value is superseded"
    );
    let last = b.write(NOW_MS + 2_000, value("last"), Seen::new());
    for primary in [&mut a, &mut b, &mut c] {
        primary.node.merge_delta(&last.delta);
        primary.node.merge_delta(&replaced.delta);
        assert_eq!(
            primary.visible_value(NOW_MS + 3_000),
            Some(Bytes::from_static(b"last"))
        );
    }
}

proptest! {
    #![proptest_config(Config { cases: 2_000, rng_seed: RngSeed::Fixed(48), failure_persistence: None, ..Config::default() })]

    /// Clocks jump in both directions, by seconds and by years. Ten seconds after they are corrected, the
    /// last write wins, regardless of its coordinator and of replication delays.
    #[test]
    fn last_write_wins_after_clocks_are_corrected(
        wrong in prop::collection::vec((0..3_usize, prop_oneof![-9_000..9_000_i64, -YEAR_MS..YEAR_MS]), 0..10),
        right in prop::collection::vec((0..3_usize, 1..3_000_u64, any::<[bool; 3]>()), 1..10),
    ) {
        let mut primaries = [1, 2, 3].map(Primary::new);
        let mut true_ms = NOW_MS;
        for (writer, skew_ms) in wrong {
            primaries[writer].skew_ms = skew_ms;
            let written = primaries[writer].write(true_ms, Content::Value(Bytes::from_static(b"wrong")), Seen::new());
            for primary in &mut primaries {
                primary.node.merge_delta(&written.delta);
            }
            true_ms += 10;
        }
        for primary in &mut primaries {
            primary.skew_ms = 0;
        }
        true_ms += 10_000;
        let (mut all, mut last) = (Vec::new(), Bytes::new());
        for (number, (writer, pause_ms, deliveries)) in right.into_iter().enumerate() {
            true_ms += pause_ms;
            last = Bytes::copy_from_slice(&number.to_be_bytes());
            let written = primaries[writer].write(true_ms, Content::Value(last.clone()), Seen::new());
            for (primary, _) in primaries.iter_mut().zip(deliveries).filter(|(_, is_delivered)| *is_delivered) {
                primary.node.merge_delta(&written.delta);
            }
            all.push(written.delta);
        }
        for primary in &mut primaries {
            for delta in &all {
                primary.node.merge_delta(delta);
            }
            prop_assert_eq!(primary.visible_value(true_ms), Some(last.clone()));
        }
    }
}

/// A delete competes like any other write, and a retry resolves to its original write.
#[test]
fn lww_later_tombstone_wins_and_retry_is_deduplicated() {
    let mut node = Node::new(1);
    let attempt = |stamp| Update {
        op_id: Some([7; 16]),
        stamp: Stamp::from_ms(stamp),
        ..put("x")
    };
    let first = create_lww_version(None, None, &mut node.epochs, attempt(5), 10).unwrap();
    let entry = first.entry;
    let retry = create_lww_version(
        Some(&first.state),
        entry.as_ref(),
        &mut node.epochs,
        attempt(8),
        10,
    )
    .unwrap();
    assert!(retry.replayed && retry.dot == first.dot);
    // Another client's write, coordinated by another node, arrives between the original write and its retry.
    let between = Update {
        stamp: Stamp::from_ms(7),
        ..put("y")
    };
    let mut other = EpochAllocator::new(Incarnation { generation: 1, id: 3 }, 0);
    let between = create_lww_version(None, None, &mut other, between, 10).unwrap();
    let merged = merge(Some(first.state.clone()), &between.state).state;
    let with_newer_context = Update {
        context: between.state.seen().clone(),
        ..attempt(9)
    };
    let retry = create_lww_version(
        Some(&merged),
        entry.as_ref(),
        &mut node.epochs,
        with_newer_context,
        10,
    )
    .unwrap();
    assert!(retry.replayed);
    assert_eq!(
        merge(Some(merged), &retry.delta).state.lww_winner(10).unwrap().0,
        between.dot,
        "the first attempt is not the last write"
    );
    let delete = Update {
        content: Content::Tombstone,
        stamp: Stamp::from_ms(9),
        ..put("")
    };
    let remote_delete = create_lww_version(
        None,
        None,
        &mut EpochAllocator::new(Incarnation { generation: 1, id: 2 }, 0),
        delete,
        10,
    );
    let both = merge(Some(first.state), &remote_delete.unwrap().state).state;
    assert_eq!(both.lww_winner(10), None);
    assert!(
        !both.is_deleted(10),
        "to a reader who keeps siblings it would live"
    );
}

fn sibling(value: &'static str) -> Sibling {
    let Update {
        content,
        op_id,
        stamp,
        expires_at_ms,
        ..
    } = put(value);
    Sibling {
        stamp,
        expires_at_ms,
        op_id,
        content,
        has_own_expiry: false,
    }
}

/// The purpose of the sibling limit is to bound the record's size.
#[test]
fn sibling_byte_limit_applies_only_to_writes_that_add_a_sibling() {
    let mut node = Node::new(1);
    let caps = SiblingCaps { bytes: 10, ..CAPS };
    node.try_write(put("more than all of it"), caps).unwrap();
    let context = node.state.clone().unwrap().seen().clone();
    node.try_write(
        Update {
            context,
            ..put("123456")
        },
        caps,
    )
    .unwrap();
    node.try_write(put("7890"), caps).unwrap();
    let rejection = UpdateRejected::SiblingsTooLarge {
        bytes: 10,
        bytes_max: 10,
    };
    assert_eq!(node.try_write(put("x"), caps).unwrap_err(), rejection);
    let context = node.state.clone().unwrap().seen().clone();
    let update = Update {
        context,
        ..put("resolved, and large")
    };
    node.try_write(update, caps).unwrap();
    assert_eq!(node.state.unwrap().siblings().len(), 1);
}
