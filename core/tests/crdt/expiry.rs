//! Tests of CRDT updates that keep an expiry, or follow one.

use dynamo_core::{
    crdt::{Renewals, TypedOperation, TypedUpdate, ValueView},
    version::Stamp,
    visibility,
};

use super::replicas::{COUNTER, Replica, SET, add, cluster, heal, increment, read, remove, set_of, update};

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

/// Applies `operation` at `wall_ms`, with the context of a local read and a new expiry.
fn write(node: &mut Replica, operation: TypedOperation, (wall_ms, end_ms): (u64, u64), renewals: Renewals) {
    let request = TypedUpdate {
        context: read(node.data_type, &node.state(), wall_ms).map(|read| read.context),
        stamp: Stamp::from_ms(wall_ms),
        expires_at_ms: Some(end_ms),
        wall_ms,
        renewals,
        ..update(operation)
    };
    node.update(request).unwrap();
}

fn view(node: &Replica, wall_ms: u64) -> ValueView {
    read(node.data_type, &node.state(), wall_ms).unwrap().view
}

#[test]
fn renewed_counter_survives_any_number_of_expiries_of_another_copy() {
    for renewals in [Renewals::InTransit, Renewals::Unreachable] {
        for windows in [1, 2, 50] {
            let mut nodes = cluster::<2>(COUNTER);
            // More increments than are stored individually.
            (0..1000).for_each(|_| write(&mut nodes[0], increment(1), (0, 100), renewals));
            heal(&mut nodes);
            write(&mut nodes[1], increment(10_000), (50, 1_000_000), renewals);
            for window in 1..=windows {
                for count in 1..=300 {
                    write(
                        &mut nodes[0],
                        increment(1),
                        (window * 100, window * 100 + 100),
                        renewals,
                    );
                    assert_eq!(view(&nodes[0], window * 100), ValueView::Counter(count));
                }
            }
            let retained = i64::try_from(nodes[0].state().siblings().len()).unwrap() - 1;
            heal(&mut nodes);
            let expected = ValueView::Counter(11_000 + 300 * retained);
            assert_eq!(view(&nodes[0], windows * 100), expected);
            write(&mut nodes[0], increment(0), (windows * 100, 1_000_000), renewals);
            heal(&mut nodes);
            assert_eq!(
                (view(&nodes[1], 999_999), nodes[1].state().siblings().len()),
                (expected, 1)
            );
        }
    }
}

#[test]
fn removal_that_only_the_expired_copy_has_survives_later_renewals() {
    let mut nodes = cluster::<2>(SET);
    for item in ["milk", "eggs"] {
        write(&mut nodes[0], add(item), (0, 100), Renewals::Known);
    }
    heal(&mut nodes);
    write(&mut nodes[0], remove("milk"), (10, 110), Renewals::Unreachable);
    write(&mut nodes[0], add("tea"), (200, 1000), Renewals::Unreachable);
    assert_eq!(view(&nodes[0], 200), set_of(&["tea"]));
    for wall_ms in [50, 140, 230] {
        write(
            &mut nodes[1],
            add("rice"),
            (wall_ms, wall_ms + 100),
            Renewals::Unreachable,
        );
    }
    heal(&mut nodes);
    assert_eq!(view(&nodes[1], 300), set_of(&["eggs", "rice", "tea"]));
}

#[test]
fn counter_that_expires_every_second_stays_small() {
    use Renewals::{InTransit, Known, Unreachable};
    for (pattern, bytes_max) in [
        (&[Known][..], 100),
        (&[InTransit], 400),
        (&[Unreachable], 800),
        (&[Known, InTransit], 600),
    ] {
        let mut node = Replica::new(COUNTER, 1);
        for (second, renewals) in (0..2000).zip(pattern.iter().cycle()) {
            let window = (second * 1000, second * 1000 + 1000);
            write(&mut node, increment(1), window, *renewals);
            write(&mut node, increment(1), window, InTransit);
            assert_eq!(view(&node, window.0), ValueView::Counter(2));
            let bytes = node.state().encode().len();
            assert!(bytes <= bytes_max, "{pattern:?}: {bytes} bytes after {second} s");
        }
    }
}
