//! Tests of CRDT updates that preserve the value's expiry time.

use dynamo_core::{crdt::TypedUpdate, visibility};

use super::replicas::{COUNTER, Replica, cluster, heal, increment, update};

/// Increments the counter at `wall_ms`. An existing value keeps its expiry, and a new value expires at
/// `initial`.
fn increment_keeping_expiry(node: &mut Replica, wall_ms: u64, initial: Option<u64>) {
    let request = TypedUpdate {
        expires_at_ms: initial,
        keeps_expiry: true,
        wall_ms,
        ..update(increment(1))
    };
    node.update(request).unwrap();
}

fn expiry(node: &Replica, wall_ms: u64) -> Option<u64> {
    let state = node.state();
    let result = visibility::visible_record(COUNTER.into(), &state, wall_ms).unwrap();
    result.typed_expires_at_ms
}

#[test]
fn initial_expiry_applies_only_to_a_new_value() {
    let mut node = Replica::new(COUNTER, 1);
    increment_keeping_expiry(&mut node, 0, Some(100));
    increment_keeping_expiry(&mut node, 50, Some(150));
    increment_keeping_expiry(&mut node, 99, None);
    assert_eq!(expiry(&node, 99), Some(100));

    increment_keeping_expiry(&mut node, 100, Some(200));
    assert_eq!(expiry(&node, 100), Some(200));

    let context = node.read().context;
    node.delete(&context);
    increment_keeping_expiry(&mut node, 110, Some(210));
    assert_eq!(expiry(&node, 110), Some(210));
}

#[test]
fn value_without_an_expiry_gets_no_initial_expiry() {
    let mut node = Replica::new(COUNTER, 1);
    increment_keeping_expiry(&mut node, 0, None);
    increment_keeping_expiry(&mut node, 0, Some(100));
    assert_eq!(expiry(&node, 0), None);
}

#[test]
fn update_that_does_not_keep_the_expiry_removes_it() {
    let mut node = Replica::new(COUNTER, 1);
    increment_keeping_expiry(&mut node, 0, Some(100));
    node.write(increment(1), None);
    assert_eq!(expiry(&node, 0), None);
}

#[test]
fn next_update_restores_the_expiry_that_a_stale_coordinator_missed() {
    let mut nodes = cluster::<3>(COUNTER);
    increment_keeping_expiry(&mut nodes[0], 0, Some(100));
    increment_keeping_expiry(&mut nodes[1], 0, Some(120));
    increment_keeping_expiry(&mut nodes[2], 0, None);
    heal(&mut nodes);
    assert_eq!(expiry(&nodes[0], 0), None);
    increment_keeping_expiry(&mut nodes[0], 10, None);
    assert_eq!(expiry(&nodes[0], 10), Some(120));
}
