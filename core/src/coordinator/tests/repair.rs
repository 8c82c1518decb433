//! Tests of asynchronous and blocking read repair.

use super::*;

fn repair(index: usize, state: KeyState) -> GetEffect {
    GetEffect::Repair {
        member: member(index),
        state,
    }
}

fn repaired(index: usize) -> GetEvent {
    GetEvent::RepairDone {
        member: member(index),
        result: Ok(()),
    }
}

fn not_repaired(index: usize) -> GetEvent {
    GetEvent::RepairDone {
        member: member(index),
        result: Err(failure(true, FailureKind::TimedOut)),
    }
}

/// Returns a write by another actor, concurrent with the writes of [`value`].
fn concurrent_write() -> KeyState {
    let actor = Actor {
        incarnation: 2,
        epoch: 0,
    };
    let sibling = Sibling {
        stamp: Stamp(0),
        expires_at_ms: None,
        op_id: None,
        content: Content::Value(Bytes::from_static(b"other")),
        has_own_expiry: false,
    };
    KeyState::from_write(&Seen::default(), Dot { actor, counter: 1 }, sibling)
}

fn merged(states: &[KeyState]) -> KeyState {
    let mut merged = KeyState::new();
    for state in states {
        merged.merge(state);
    }
    merged
}

/// One quorum read brings a stale primary up to date.
#[test]
fn async_read_repair_updates_stale_replicas_after_the_reply() {
    let mut get = Get::started(quorum(3, 2, 2), ReadRepair::Async, "+++");
    get.step(response(0, Some(value(1))));
    assert_eq!(get.step(response(1, Some(value(2)))), [found(2, value(2))]);
    assert!(
        get.0.has_replied() && !get.0.is_finished(),
        "one answer is outstanding"
    );
    assert_eq!(
        get.step(response(2, None)),
        [repair(0, value(2)), repair(2, value(2))]
    );
    assert!(!get.0.is_finished());
    assert_eq!(get.step(repaired(0)), []);
    assert_eq!(get.step(not_repaired(2)), [], "anti-entropy will find it");
    assert!(get.0.is_finished());
}

#[test]
fn equal_replicas_are_not_repaired() {
    for state in [None, Some(value(1)), Some(tombstone(1))] {
        let mut get = Get::started(quorum(3, 2, 2), ReadRepair::Async, "+++");
        for index in 0..3 {
            let effects = get.step(response(index, state.clone()));
            assert!(
                effects.iter().all(|effect| matches!(effect, GetEffect::Reply(_))),
                "{effects:?}"
            );
        }
        assert!(get.0.is_finished());
    }
}

/// The last response contains a concurrent write, so all replicas are repaired with the merged record.
#[test]
fn read_repair_sends_the_merge_of_all_responses() {
    let mut get = Get::started(quorum(3, 2, 2), ReadRepair::Async, "+++");
    get.step(response(0, Some(value(1))));
    get.step(response(1, Some(value(1))));
    let all = merged(&[value(1), concurrent_write()]);
    let expected = [0, 1, 2].map(|index| repair(index, all.clone()));
    assert_eq!(get.step(response(2, Some(concurrent_write()))), expected);
}

#[test]
fn tombstones_are_repaired() {
    let mut get = Get::started(quorum(2, 2, 2), ReadRepair::Async, "++");
    get.step(response(0, Some(value(1))));
    assert_eq!(
        get.step(response(1, Some(tombstone(2)))),
        [absent(2, Some(tombstone(2))), repair(0, tombstone(2))]
    );
}

/// Only primaries that have responded are repaired.
#[test]
fn read_repair_skips_fallbacks_and_failed_primaries() {
    let mut get = Get::started(quorum(3, 2, 2), ReadRepair::Async, "++-|++");
    get.step(response(3, None));
    get.step(response(0, Some(value(1))));
    get.step(unreadable(1));
    assert_eq!(get.step(no_response(2)), [found_sloppy(1, value(1))]);
    assert_eq!(get.step(response(4, None)), [], "all who answered are current");
    assert!(get.0.is_finished());

    // A hint is newer than the primary's record: the primary is repaired, and the hints are left unchanged.
    let mut get = Get::started(quorum(3, 2, 2), ReadRepair::Async, "+--|++");
    get.step(response(0, Some(value(1))));
    get.step(response(3, Some(value(2))));
    assert_eq!(get.step(response(4, Some(value(1)))), [repair(0, value(2))]);
}

/// A recovering store accepts all writes, including repairs.
#[test]
fn suspect_primaries_are_repaired() {
    let mut get = Get::started(quorum(3, 2, 2), ReadRepair::Async, "+++");
    get.step(suspect(0, None));
    get.step(response(1, Some(value(1))));
    assert_eq!(
        get.step(response(2, Some(value(1)))),
        [found(2, value(1)), repair(0, value(1))]
    );
}

#[test]
fn replicas_that_responded_are_repaired_at_the_deadline() {
    let mut get = Get::started(quorum(3, 1, 1), ReadRepair::Async, "+++");
    assert_eq!(get.step(response(0, Some(value(2)))), [found(1, value(2))]);
    get.step(response(1, Some(value(1))));
    assert_eq!(get.step(GetEvent::DeadlineReached), [repair(1, value(2))]);
    assert_eq!(get.step(response(2, None)), [], "too late");
    assert!(!get.0.is_finished());
    assert_eq!(get.step(repaired(1)), []);
    assert!(get.0.is_finished());
}

#[test]
fn failed_read_repairs_nothing() {
    let mut get = Get::started(quorum(3, 3, 2), ReadRepair::Async, "+++");
    get.step(response(0, Some(value(1))));
    get.step(response(1, None));
    let effects = get.step(unreadable(2));
    assert!(matches!(effects.as_slice(), [GetEffect::Reply(_)]), "{effects:?}");
    assert!(get.0.is_finished());
}

#[test]
fn disabled_read_repair_sends_no_repairs() {
    let mut get = Get::started(quorum(3, 1, 1), ReadRepair::Off, "+++");
    get.step(response(0, Some(value(2))));
    assert!(get.0.is_finished());
    assert_eq!(get.step(response(1, None)), []);
    assert_eq!(get.step(GetEvent::DeadlineReached), []);
}

/// With blocking repair, the reply waits until every later read quorum would see the returned record.
#[test]
fn blocking_repair_comes_before_the_reply() {
    let q = quorum(3, 2, 2);
    let mut get = Get::started(q, ReadRepair::Blocking, "+++");
    get.step(response(0, Some(value(2))));
    assert_eq!(get.step(response(1, Some(value(1)))), [repair(1, value(2))]);
    assert!(!get.0.has_replied());
    assert_eq!(get.clone().step(repaired(1)), [found(2, value(2))]);
    // A response from another primary that already has the record also suffices.
    assert_eq!(
        get.clone().step(response(2, Some(value(2)))),
        [found(3, value(2))]
    );
    // A newer record arrives, so the repair in progress no longer suffices.
    let mut newer = get.clone();
    assert_eq!(newer.step(response(2, Some(value(3)))), [repair(0, value(3))]);
    assert_eq!(newer.step(repaired(1)), [repair(1, value(3))]);
    assert_eq!(newer.step(repaired(0)), [found(3, value(3))]);

    let mut late = get.clone();
    assert_eq!(
        late.step(GetEvent::DeadlineReached),
        [GetEffect::Reply(GetOutcome {
            acks: 2,
            ..unavailable(2, 1, true, Vec::new())
        })]
    );
    assert_eq!(get.step(not_repaired(1)), [], "one may still answer");
    let storage = vec![failed(2, FailureKind::Storage)];
    assert_eq!(
        get.step(unreadable(2)),
        [GetEffect::Reply(GetOutcome {
            acks: 2,
            ..unavailable(2, 1, false, storage)
        })]
    );
}

/// A later read may use a different fallback, so a fallback guarantees nothing for later reads.
#[test]
fn blocking_read_repair_counts_only_primaries() {
    let mut get = Get::started(quorum(3, 2, 2), ReadRepair::Blocking, "++-|+");
    get.step(response(3, Some(value(2))));
    assert_eq!(get.step(response(0, Some(value(1)))), []);
    assert_eq!(
        get.step(response(1, Some(value(1)))),
        [repair(0, value(2)), repair(1, value(2))],
        "and show what hints hold"
    );
    get.step(repaired(0));
    assert_eq!(get.step(repaired(1)), [found(2, value(2))]);
}

/// A model of the replicas' records, which read repair can change.
#[derive(Clone)]
struct Store {
    /// The records of three primaries.
    records: Vec<Option<KeyState>>,
}

/// The outcome of a repair: applied and acknowledged, applied but not acknowledged, or lost.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Arrival {
    Acknowledged,
    Unacknowledged,
    Lost,
}

impl Store {
    /// Runs a blocking read and returns its result. The primaries in `order` respond, the other primaries
    /// fail, and all fallbacks are empty.
    fn read(&mut self, quorum: Quorum, order: &[usize], arrivals: &[Arrival]) -> GetResult {
        let mut get = Get::new(quorum, ReadRepair::Blocking, "+++|+++");
        let mut effects = get.step(GetEvent::Start);
        let (mut reply, mut done) = (None, Vec::new());
        for index in 0..3 {
            if !order.contains(&index) {
                effects.extend(get.step(unreadable(index)));
            }
        }
        for index in 3..6 {
            effects.extend(get.step(response(index, None)));
        }
        for index in order {
            effects.extend(get.step(response(*index, self.records[*index].clone())));
        }
        while !effects.is_empty() || !done.is_empty() {
            for effect in std::mem::take(&mut effects) {
                match effect {
                    GetEffect::Reply(outcome) => reply = Some(outcome.result),
                    GetEffect::Repair {
                        member: target,
                        state,
                    } => {
                        let index = (0..3).find(|index| member(*index) == target).unwrap();
                        if arrivals[index] != Arrival::Lost {
                            let record = self.records[index].get_or_insert_default();
                            record.merge(&state);
                        }
                        done.push(index);
                    }
                    GetEffect::Read { .. } | GetEffect::Recheck { .. } | GetEffect::Skipped { .. } => {}
                }
            }
            if let Some(index) = done.pop() {
                let is_acknowledged = arrivals[index] == Arrival::Acknowledged;
                effects.extend(get.step(if is_acknowledged {
                    repaired(index)
                } else {
                    not_repaired(index)
                }));
            }
        }
        effects.extend(get.step(GetEvent::DeadlineReached));
        for effect in effects {
            if let GetEffect::Reply(outcome) = effect {
                reply = Some(outcome.result);
            }
        }
        reply.expect("every read is answered")
    }
}

/// Once a quorum read has returned the value of a failed write, every later quorum read returns it too.
/// Covers every set of replicas that the write reached, every R, every pair of read quorums and every repair
/// outcome.
#[test]
fn blocking_read_repair_makes_quorum_reads_monotonic() {
    let orders: Vec<Vec<usize>> = (1..=3)
        .flat_map(|length| lists(&[0, 1, 2], length))
        .filter(|order| (1..order.len()).all(|at| !order[..at].contains(&order[at])))
        .collect();
    let arrivals = lists(
        &[Arrival::Acknowledged, Arrival::Unacknowledged, Arrival::Lost],
        3,
    );
    let (mut monotonic_reads, mut unavailable_reads) = (0, 0);
    for written_mask in 1..8u32 {
        let record = |index: u32| Some(value(if written_mask >> index & 1 == 1 { 2 } else { 1 }));
        let before = Store {
            records: (0..3).map(record).collect(),
        };
        for r in 1..=3 {
            let quorum = quorum(3, r, 2);
            for (first, arrivals) in orders
                .iter()
                .flat_map(|first| arrivals.iter().map(move |a| (first, a)))
            {
                let mut store = before.clone();
                let result = store.read(quorum, first, arrivals);
                if result != GetResult::Found(value(2)) {
                    unavailable_reads += u32::from(matches!(result, GetResult::Unavailable { .. }));
                    continue;
                }
                for later in orders.iter().filter(|later| later.len() >= r as usize) {
                    let case = format!("{written_mask:b} r={r} {first:?} {arrivals:?} {later:?}");
                    let result = store.clone().read(quorum, later, &[Arrival::Lost; 3]);
                    assert_ne!(result, GetResult::Found(value(1)), "{case}");
                    monotonic_reads += u32::from(result == GetResult::Found(value(2)));
                }
            }
        }
    }
    assert!(
        monotonic_reads > 1000 && unavailable_reads > 100,
        "{monotonic_reads} {unavailable_reads}"
    );
}
