//! Tests of `QuietTable`, which tracks the time since a record's last write, and of the garbage collector's
//! work budget.

use dynamo_core::gc::{CreditAccount, QuietTable, credit_for_write, is_overdue};
use dynamo_core::version::{Actor, Content, Dot, KeyState, Seen, Sibling, Stamp};

const GRACE_MS: u64 = 600_000;
/// The wall clock at monotonic time 0.
const EPOCH_MS: u64 = 1_800_000_000_000;

fn tombstone(wall_ms: u64) -> KeyState {
    let actor = Actor {
        incarnation: 1,
        epoch: 1,
    };
    let sibling = Sibling {
        stamp: Stamp::from_ms(wall_ms),
        expires_at_ms: None,
        op_id: None,
        content: Content::Tombstone,
        has_own_expiry: false,
    };
    KeyState::from_write(&Seen::new(), Dot { actor, counter: 1 }, sibling)
}

#[test]
fn quiet_time_counts_from_the_last_arrival() {
    let mut table = QuietTable::new(100, GRACE_MS);
    let (first, second) = (tombstone(EPOCH_MS), tombstone(EPOCH_MS + 100));
    assert_eq!(
        table.quiet_ms(Some(&first), 150),
        50,
        "no arrival since the start"
    );
    table.on_arrival(&first, 200);
    table.on_arrival(&second, 300);
    table.on_arrival(&first, 400);
    assert_eq!(table.quiet_ms(Some(&first), 500), 100);
    assert_eq!(table.quiet_ms(Some(&second), 500), 200);
    assert_eq!(table.quiet_ms(None, 500), 400);
}

/// A table with one entry per key overflowed after 200,000 deletes, and then no record ever became quiet.
#[test]
fn records_become_quiet_under_millions_of_other_deletes() {
    let mut table = QuietTable::new(0, GRACE_MS);
    let end_ms = 3 * GRACE_MS;
    for now_ms in 0..end_ms {
        // One coordinator's clock is two minutes behind.
        table.on_arrival(&tombstone(EPOCH_MS + now_ms), now_ms);
        table.on_arrival(&tombstone(EPOCH_MS + now_ms - 120_000), now_ms);
    }
    for written_ms in (0..end_ms - GRACE_MS - 121_000).step_by(997) {
        let quiet_ms = table.quiet_ms(Some(&tombstone(EPOCH_MS + written_ms)), end_ms);
        assert!(quiet_ms >= GRACE_MS, "written at {written_ms}: {quiet_ms}");
    }
}

#[test]
fn quiet_time_is_never_overestimated_whatever_the_timestamps() {
    let mut table = QuietTable::new(0, GRACE_MS);
    let states: Vec<_> = (0..5000_u64)
        .map(|index| tombstone(index.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 20))
        .collect();
    for (now_ms, state) in (0..).zip(&states) {
        table.on_arrival(state, now_ms);
    }
    for (arrival_ms, state) in (0..).zip(&states) {
        assert!(table.quiet_ms(Some(state), 5000) <= 5000 - arrival_ms);
    }
}

/// Old writes may be waiting in the sockets of a process that was paused for longer than the grace period.
#[test]
fn process_pause_restarts_all_quiet_times() {
    let mut table = QuietTable::new(0, GRACE_MS);
    let state = tombstone(EPOCH_MS);
    table.on_arrival(&state, 100);
    for now_ms in (0..60_000).step_by(250) {
        table.on_tick(now_ms);
    }
    assert_eq!(table.quiet_ms(Some(&state), 60_000), 59_900);
    assert_eq!(table.quiet_ms(Some(&state), 660_000), 0, "before the next tick");
    table.on_tick(660_000);
    assert_eq!(table.quiet_ms(Some(&state), 661_000), 1000);
    assert_eq!(table.quiet_ms(None, 661_000), 1000);
}

#[test]
fn tombstone_is_overdue_after_two_grace_periods() {
    let state = tombstone(EPOCH_MS);
    assert!(!is_overdue(&state, EPOCH_MS + 2 * GRACE_MS - 1, GRACE_MS));
    assert!(is_overdue(&state, EPOCH_MS + 2 * GRACE_MS, GRACE_MS));
}

#[test]
fn collector_may_spend_three_operations_per_write_at_any_rate() {
    for writes_per_ms in [1, 100] {
        let (mut account, mut earned, mut spent) = (CreditAccount::default(), 0, 0);
        for now_ms in 0..10_000 {
            earned += writes_per_ms * credit_for_write(100);
            while account.try_spend(earned, 250, now_ms) {
                spent += 250;
            }
        }
        assert_eq!(spent, 3 * writes_per_ms * 10_000);
    }
}

#[test]
fn unused_credit_expires() {
    let mut account = CreditAccount::default();
    assert!(
        !account.try_spend(1_000_000, 1, 300_000),
        "earned between two scans"
    );
    assert!(account.try_spend(1_000_010, 1, 300_500));
    assert!(account.try_spend(1_000_010, 1, 301_000));
    assert!(!account.try_spend(1_000_010, 1, 302_000));
}
