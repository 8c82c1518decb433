//! Tests of the versioning behavior described in the Dynamo paper (§4.1, §4.4), on in-memory nodes.

use std::collections::BTreeMap;

use bytes::Bytes;
use dynamo_core::replica::{self, EpochAllocator, EpochEntry, Update};
use dynamo_core::types::Incarnation;
use dynamo_core::version::{Content, Context, KeyState, Seen, Stamp};

/// One node's state for a single record.
struct Node {
    epochs: EpochAllocator,
    record: Option<KeyState>,
    entry: Option<EpochEntry>,
}

/// The result of a put: the delta for the other replicas and the context for the client.
struct PutResult {
    delta: KeyState,
    context: Seen,
}

impl Node {
    fn new(incarnation: u64) -> Self {
        let epochs = EpochAllocator::new(
            Incarnation {
                generation: 1,
                id: incarnation,
            },
            0,
        );
        Self {
            epochs,
            record: None,
            entry: None,
        }
    }

    fn write(&mut self, context: &Seen, content: Content) -> PutResult {
        let update = Update {
            content,
            context: context.clone(),
            op_id: None,
            stamp: Stamp(0),
            expires_at_ms: None,
            has_own_expiry: false,
            has_absolute_expiry: false,
        };
        let (record, entry) = (self.record.as_ref(), self.entry.as_ref());
        let outcome = replica::create_version(
            record,
            entry,
            &mut self.epochs,
            update,
            replica::SiblingCaps::NONE,
        )
        .unwrap();
        (self.record, self.entry) = (Some(outcome.state), outcome.entry);
        PutResult {
            delta: outcome.delta,
            context: Context::for_reply(context, outcome.dot).seen,
        }
    }

    fn put(&mut self, context: &Seen, value: &str) -> PutResult {
        self.write(context, Content::Value(Bytes::from(value.to_owned())))
    }

    fn merge(&mut self, incoming: &KeyState) {
        self.record = Some(replica::merge(self.record.take(), incoming).state);
    }

    fn record(&self) -> KeyState {
        self.record.clone().unwrap_or_default()
    }

    /// Returns the sorted values and the context, as a get would.
    fn get(&self) -> (Vec<String>, Seen) {
        (values(&self.record()), self.record().context_seen())
    }
}

fn values(state: &KeyState) -> Vec<String> {
    let live = state.live(0).into_iter();
    let mut values: Vec<String> = live
        .map(|(_, sibling)| String::from_utf8(sibling.value().unwrap().to_vec()).unwrap())
        .collect();
    values.sort();
    values
}

/// Converts `seen` to a vector clock in the paper's notation, mapping incarnation to counter.
fn clock(seen: &Seen) -> BTreeMap<u64, u64> {
    let entries = seen.entries();
    entries
        .map(|entry| {
            assert!(entry.beyond.is_empty(), "no gaps");
            (entry.actor.incarnation, entry.counter)
        })
        .collect()
}

/// Reproduces Figure 3 of the paper. Each write creates a new immutable version with its node's next counter.
#[test]
fn vector_clocks_match_figure_3_of_the_dynamo_paper() {
    let (mut sx, mut sy, mut sz) = (Node::new(0x58), Node::new(0x59), Node::new(0x5a));
    let d1 = sx.put(&Seen::new(), "D1");
    assert_eq!(clock(&d1.context), BTreeMap::from([(0x58, 1)]));
    let d2 = sx.put(&d1.context, "D2");
    assert_eq!(clock(&d2.context), BTreeMap::from([(0x58, 2)]));
    assert_eq!(sx.get().0, ["D2"], "D2 descends from D1 and overwrites it");
    for node in [&mut sy, &mut sz] {
        node.merge(&d2.delta);
    }

    // Two clients read D2 and write through different nodes.
    let d3 = sy.put(&sy.get().1, "D3");
    let d4 = sz.put(&sz.get().1, "D4");
    assert_eq!(clock(&d3.context), BTreeMap::from([(0x58, 2), (0x59, 1)]));
    assert_eq!(clock(&d4.context), BTreeMap::from([(0x58, 2), (0x5a, 1)]));
    assert!(!d3.context.descends(&d4.context) && !d4.context.descends(&d3.context));
    assert!(d3.context.descends(&d2.context) && d4.context.descends(&d2.context));

    // A node that has D1 or D2 discards it on receiving D3 or D4, and keeps both D3 and D4.
    sx.merge(&d3.delta);
    assert_eq!(sx.get().0, ["D3"]);
    sx.merge(&d4.delta);
    let (siblings, context) = sx.get();
    assert_eq!(siblings, ["D3", "D4"]);
    assert_eq!(
        clock(&context),
        BTreeMap::from([(0x58, 2), (0x59, 1), (0x5a, 1)]),
        "a summary of both clocks"
    );

    let d5 = sx.put(&context, "D5");
    assert_eq!(
        clock(&d5.context),
        BTreeMap::from([(0x58, 3), (0x59, 1), (0x5a, 1)])
    );
    for node in [&mut sy, &mut sz] {
        node.merge(&d5.delta);
        assert_eq!(node.get().0, ["D5"]);
    }
    assert_eq!(sy.record(), sx.record());
}

#[test]
fn blind_puts_are_siblings_and_reply_context_replaces_only_its_own_value() {
    let mut node = Node::new(1);
    let v1 = node.put(&Seen::new(), "v1");
    node.put(&Seen::new(), "v2");
    let (both, context) = node.get();
    assert_eq!(both, ["v1", "v2"]);
    node.put(&v1.context, "v3");
    assert_eq!(node.get().0, ["v2", "v3"]);
    node.put(&context, "v4");
    assert_eq!(node.get().0, ["v3", "v4"], "the get had not seen v3");
    node.put(&node.get().1, "v5");
    assert_eq!(node.get().0, ["v5"]);
}

/// Two clients that never read each other's values write alternately, each with the context of its own last
/// reply. With per-node vector clocks (and the merged clock in each reply), one client would overwrite the
/// other, or the siblings would grow with every put.
#[test]
fn a_thousand_interleaved_put_pairs_leave_exactly_two_siblings() {
    let mut node = Node::new(1);
    let mut other = Node::new(2);
    let (mut a, mut b) = (Seen::new(), Seen::new());
    for round in 0..1_000 {
        let from_a = node.put(&a, &format!("a{round}"));
        let from_b = node.put(&b, &format!("b{round}"));
        (a, b) = (from_a.context, from_b.context);
        // The other replica receives every second pair, in reverse order.
        if round % 2 == 0 {
            other.merge(&from_b.delta);
            other.merge(&from_a.delta);
        }
        assert_eq!(node.record().siblings().len(), 2);
    }
    assert_eq!(node.get().0, ["a999", "b999"]);
    other.merge(&node.record());
    assert_eq!(other.record(), node.record());
    assert_eq!(clock(node.record().seen()), BTreeMap::from([(1, 2_000)]));
}

/// Two clients write alternately, each through its own node, and the nodes replicate every write.
#[test]
fn interleaved_puts_at_two_nodes_leave_two_siblings_as_well() {
    let (mut x, mut y) = (Node::new(1), Node::new(2));
    let (mut a, mut b) = (Seen::new(), Seen::new());
    for round in 0..1_000 {
        let (from_a, from_b) = (x.put(&a, &format!("a{round}")), y.put(&b, &format!("b{round}")));
        y.merge(&from_a.delta);
        x.merge(&from_b.delta);
        (a, b) = (from_a.context, from_b.context);
    }
    assert_eq!(x.get().0, ["a999", "b999"]);
    assert_eq!(x.record(), y.record());
}

/// A stale replica's version never becomes a sibling of its descendant, whichever arrives first.
#[test]
fn ancestor_is_never_a_sibling_of_its_descendant() {
    let mut writer = Node::new(1);
    let mut records = vec![writer.record()];
    let mut context = Seen::new();
    for value in ["v1", "v2", "v3", "v4"] {
        let outcome = writer.put(&context, value);
        context = outcome.context;
        records.push(writer.record());
        records.push(outcome.delta);
    }
    for first in &records {
        for second in &records {
            let mut stale = Node::new(2);
            stale.merge(first);
            stale.merge(second);
            assert!(stale.record().siblings().len() <= 1, "{first:?} {second:?}");
            stale.merge(&writer.record());
            assert_eq!(stale.get().0, ["v4"]);
        }
    }
}

/// A delete is a version. A concurrent put survives, and the record shows that there was a concurrent delete.
#[test]
fn delete_supersedes_only_versions_in_its_context() {
    let (mut x, mut y) = (Node::new(1), Node::new(2));
    let v1 = x.put(&Seen::new(), "v1");
    y.merge(&v1.delta);
    let deleted = x.write(&v1.context, Content::Tombstone);
    assert!(x.record().is_deleted(0));
    let v2 = y.put(&v1.context, "v2");
    x.merge(&v2.delta);
    y.merge(&deleted.delta);
    assert_eq!(x.record(), y.record());
    assert_eq!(x.get().0, ["v2"]);
    assert!(x.record().has_tombstone());

    let mut late = Node::new(3);
    late.merge(&deleted.delta);
    late.merge(&v1.delta);
    assert!(
        late.record().is_deleted(0),
        "the value that the delete saw does not come back"
    );
    x.put(&x.get().1, "v3");
    assert_eq!(
        (x.get().0, x.record().has_tombstone()),
        (vec!["v3".to_owned()], false)
    );
}

/// A node keeps writing after losing its record, its counter or its whole disk. The new value is never
/// mistaken for an old one, and no acknowledged value is lost.
#[test]
fn losing_the_dot_counter_loses_no_acknowledged_value() {
    type Loss = fn(&mut Node);
    let losses: [(&str, Loss); 4] = [
        ("the record", |node| node.record = None),
        ("the entry", |node| node.entry = None),
        ("both", |node| (node.record, node.entry) = (None, None)),
        ("the disk", |node| *node = Node::new(99)),
    ];
    for (lost, lose) in losses {
        let (mut a, mut b) = (Node::new(1), Node::new(2));
        b.merge(&a.put(&Seen::new(), "v1").delta);
        lose(&mut a);
        b.merge(&a.put(&Seen::new(), "v2").delta);
        a.merge(&b.record());
        assert_eq!(a.get().0, ["v1", "v2"], "lost: {lost}");
        assert_eq!(a.record(), b.record(), "lost: {lost}");
    }
}

/// A node whose record and epoch entry were both rolled back does not reuse dots once it sees its own later
/// writes, in a client's context or in another node's record.
#[test]
fn rolled_back_node_does_not_reuse_dots_after_seeing_its_later_writes() {
    for by_context in [true, false] {
        let (mut a, mut b) = (Node::new(1), Node::new(2));
        let v1 = a.put(&Seen::new(), "v1");
        let old = (a.record.clone(), a.entry);
        let v2 = a.put(&v1.context, "v2");
        let other = a.put(&v1.context, "other");
        for outcome in [&v1, &v2, &other] {
            b.merge(&outcome.delta);
        }
        (a.record, a.entry) = old;
        let context = if by_context {
            v2.context
        } else {
            a.merge(&v2.delta);
            Seen::new()
        };
        b.merge(&a.put(&context, "v3").delta);
        let expected = if by_context {
            ["other", "v3"].as_slice()
        } else {
            &["other", "v2", "v3"]
        };
        assert_eq!(b.get().0, expected, "by context: {by_context}");
    }
}
