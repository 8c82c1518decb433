//! Tests that tombstones and expired values neither count as siblings nor accumulate.

use super::{CAPS, Node, dot, put};
use crate::crdt::{self, DataType, Value};
use crate::replica::{SiblingCaps, Update};
use crate::version::{Content, Seen, Stamp, TOMBSTONE_EXPIRY_MS};

fn delete(context: Seen, now_ms: u64) -> Update {
    Update {
        content: Content::Tombstone,
        context,
        stamp: Stamp::from_ms(now_ms),
        ..put("")
    }
}

fn expiring(value: &'static str, now_ms: u64, expires_at_ms: u64) -> Update {
    Update {
        stamp: Stamp::from_ms(now_ms),
        expires_at_ms: Some(expires_at_ms),
        ..put(value)
    }
}

#[test]
fn deleted_values_neither_count_nor_accumulate() {
    let (mut node, mut replica) = (Node::new(1), Node::new(2));
    replica.merge_delta(&node.write(put("stays")).delta);
    for now_ms in 0..350 {
        let write = node.write(put("x"));
        let deletion = node.write(delete(Seen::from_iter([write.dot]), now_ms));
        assert!(deletion.state.siblings().len() <= CAPS.siblings + 1);
        assert_eq!(write.state.has_tombstone(), now_ms > 0);
        replica.merge_delta(&deletion.delta);
        replica.merge_delta(&write.delta);
    }
    assert_eq!(node.values(), ["stays"]);
    assert_eq!(replica.state, node.state);
}

#[test]
fn expired_values_neither_count_nor_accumulate() {
    for caps in [CAPS, SiblingCaps { bytes: 10, ..CAPS }] {
        let mut node = Node::new(1);
        for now_ms in 1..350 {
            let state = node
                .try_write(expiring("abc", now_ms, now_ms + 1), caps)
                .unwrap()
                .state;
            assert_eq!(state.live(now_ms).len(), 1);
            assert!(state.siblings().len() <= caps.siblings && state.value_bytes() <= caps.bytes);
        }
    }
}

#[test]
fn fast_clock_supersedes_only_the_first_value_to_expire() {
    let (mut node, caps) = (Node::new(1), SiblingCaps { siblings: 3, ..CAPS });
    for update in [
        expiring("a", 1, 90),
        expiring("b", 2, 50),
        expiring("c", 3, 70),
        expiring("d", 1000, 2000),
    ] {
        node.try_write(update, caps).unwrap();
    }
    assert_eq!(node.values(), ["a", "c", "d"]);
}

#[test]
fn full_key_accepts_a_delete_but_no_put_that_replaces_only_its_tombstone() {
    let (mut node, caps) = (Node::new(1), SiblingCaps { siblings: 1, ..CAPS });
    node.write(put("a"));
    let deletion = node.try_write(delete(Seen::new(), 0), caps).unwrap();
    let context = Seen::from_iter([deletion.dot]);
    node.try_write(Update { context, ..put("b") }, caps).unwrap_err();
}

#[test]
fn tombstone_that_hides_an_lww_value_stays() {
    let mut node = Node::new(1);
    node.write(expiring("hidden", 10, 1000));
    node.write(delete(Seen::new(), 20));
    for _ in 0..250 {
        assert_eq!(node.write(delete(Seen::new(), 5)).state.lww_winner(30), None);
    }
}

#[test]
fn superseded_crdt_tombstones_keep_their_deletions() {
    let mut node = Node::new(1);
    let deleted = || (1..=250).map(|counter| dot(2, 0, counter));
    for target in deleted() {
        let (content, context) = crdt::tombstone(DataType::Map, &Seen::from_iter([target]));
        let write = node.write(Update {
            content,
            context,
            expires_at_ms: Some(TOMBSTONE_EXPIRY_MS),
            ..put("")
        });
        assert!(write.state.siblings().len() <= CAPS.siblings);
    }
    let mut value = Value::new(DataType::Map);
    crdt::apply_deletes(&mut value, &node.state.unwrap());
    assert!(deleted().all(|target| value.seen().contains(&target)));
}
