use bytes::Bytes;

use super::*;
use crate::version::{Actor, CONDITIONAL_INCARNATION, Content, Head, Revision, Seen, WriteId};

mod data_types;

const RETRY: Attempt = Attempt::Retry { age_ms: 500 };

fn dot(incarnation: u64) -> Dot {
    let actor = Actor {
        incarnation,
        epoch: 0,
    };
    Dot { actor, counter: 1 }
}

fn write(context: &[Dot], dot: Dot, value: &'static str) -> KeyState {
    write_at(0, context, dot, value)
}

fn write_at(ms: u64, context: &[Dot], dot: Dot, value: &'static str) -> KeyState {
    let sibling = Sibling {
        stamp: Stamp::from_ms(ms),
        expires_at_ms: None,
        op_id: Some([value.as_bytes()[0]; 16]),
        content: Content::Value(Bytes::from_static(value.as_bytes())),
        has_own_expiry: false,
    };
    KeyState::from_write(&context.iter().copied().collect(), dot, sibling)
}

fn search(attempt: Attempt, may_count_twice: bool, responses: &[(ReceiptLookup, bool)]) -> ReceiptSearch {
    let mut search = ReceiptSearch::new(3, 3, attempt, may_count_twice);
    for (lookup, is_suspect) in responses {
        search.on_response(lookup, *is_suspect);
    }
    search
}

#[test]
fn search_ends_with_a_receipt_or_a_majority_of_intact_stores() {
    let none = ReceiptLookup::default();
    let receipt = Receipt {
        id: WriteId(1),
        dot: Some(dot(1)),
    };
    let found = ReceiptLookup {
        receipt: Some(receipt),
        ..none
    };
    let repeated = ReceiptLookup {
        was_looked_up: true,
        ..none
    };
    let result = |attempt, may_count_twice, responses| {
        let search = search(attempt, may_count_twice, responses);
        (search.is_complete(), search.decide())
    };
    let (suspect_receipt, minority) = ([(found, true)], [(none, false), (none, true)]);
    assert_eq!(
        result(RETRY, true, &suspect_receipt[..]),
        (true, RetryDecision::Replay(receipt))
    );
    assert_eq!(
        result(RETRY, true, &minority),
        (false, RetryDecision::Inconclusive)
    );
    assert_eq!(
        result(RETRY, false, &minority),
        (false, RetryDecision::ApplyContested)
    );

    let (majority, second_search) = ([(none, false); 2], [(none, false), (repeated, false)]);
    assert_eq!(
        result(RETRY, false, &majority),
        (true, RetryDecision::ApplyContested)
    );
    assert_eq!(
        result(Attempt::PossibleRetry, true, &majority),
        (true, RetryDecision::Apply)
    );
    assert_eq!(
        result(Attempt::PossibleRetry, true, &second_search),
        (false, RetryDecision::ApplyContested)
    );
}

#[test]
fn retried_increment_waits_for_all_primaries_but_proceeds_with_a_majority() {
    let none = (ReceiptLookup::default(), false);
    let majority = search(RETRY, true, &[none; 2]);
    assert!(!majority.is_complete() && !majority.is_exhaustive());
    assert_eq!(majority.decide(), RetryDecision::ApplyContested);
    let all = search(RETRY, true, &[none; 3]);
    assert!(all.is_complete() && all.is_exhaustive());
    assert!(!search(RETRY, true, &[none, none, (none.0, true)]).is_exhaustive());
}

#[test]
fn retried_put_waits_briefly_for_the_primary_that_may_have_the_only_receipt() {
    let awaits = |responses| {
        search(RETRY, false, &vec![(ReceiptLookup::default(), false); responses]).awaits_stragglers()
    };
    assert_eq!([awaits(2), awaits(3)], [true, false]);
}

#[test]
fn dead_member_may_hold_an_attempt_although_all_primaries_respond() {
    let all = [(ReceiptLookup::default(), false); 3];
    let may_miss =
        |attempt, dead_absent_ms| search(attempt, false, &all).may_have_missed_attempt(0, dead_absent_ms);
    assert!(!may_miss(RETRY, None) && may_miss(RETRY, Some(u64::MAX)));
    assert!(may_miss(Attempt::PossibleRetry, Some(FAILOVER_MS_MAX)));
    assert!(!may_miss(Attempt::PossibleRetry, Some(FAILOVER_MS_MAX + 1)));
}

#[test]
fn only_known_retries_query_unreachable_primaries() {
    assert!(search(RETRY, true, &[]).includes_unreachable());
    assert!(search(RETRY, false, &[]).includes_unreachable());
    assert!(!search(Attempt::PossibleRetry, false, &[]).includes_unreachable());
    assert!(!search(Attempt::PossibleRetry, true, &[]).includes_unreachable());
}

#[test]
fn search_misses_a_majority_only_if_one_is_reachable() {
    let (none, suspect) = (
        (ReceiptLookup::default(), false),
        (ReceiptLookup::default(), true),
    );
    assert!(search(Attempt::PossibleRetry, true, &[none]).has_missed_reachable_majority());
    assert!(!search(Attempt::PossibleRetry, true, &[none, suspect]).has_missed_reachable_majority());
    assert!(!ReceiptSearch::new(3, 1, Attempt::PossibleRetry, true).has_missed_reachable_majority());
}

#[test]
fn each_pause_starts_one_settling_period_but_restarts_and_isolation_do_not() {
    let mut outages = Outages::new(0, true);
    outages.on_tick(100, 250, true);
    let resumed_ms = 350 + PAUSE_MS;
    assert_eq!(outages.settled_at_ms(resumed_ms - 1), None);
    assert_eq!(outages.settled_at_ms(resumed_ms), Some(resumed_ms + SETTLE_MS));
    outages.on_tick(resumed_ms + 1, 250, false);
    assert_eq!(
        outages.settled_at_ms(resumed_ms + 2),
        Some(resumed_ms + SETTLE_MS)
    );
    assert_eq!(outages.settled_at_ms(9000), Some(9000 + SETTLE_MS));
    // The increments that follow the period still merge the records of a majority.
    assert!(outages.is_catching_up(9000 + SETTLE_MS));
}

#[test]
fn unverified_retries_are_limited_until_the_oldest_leaves_the_window() {
    let mut retries = UnverifiedRetries::default();
    let times_ms = [
        0,
        10,
        20,
        RETRY_WINDOW_MS - 1,
        RETRY_WINDOW_MS,
        RETRY_WINDOW_MS + 9,
    ];
    assert_eq!(
        times_ms.map(|now_ms| retries.try_add(now_ms, None, 2)),
        [true, true, false, false, true, false]
    );
}

#[test]
fn search_of_all_primaries_verifies_only_earlier_retries() {
    let mut retries = UnverifiedRetries::default();
    assert!(retries.try_add(10, None, 1));
    assert!(!retries.try_add(20, Some(5), 1));
    assert!(retries.try_add(30, Some(25), 1));
    assert!(retries.try_add(40, None, 1), "a verified retry takes no capacity");
}

#[test]
fn retry_that_is_older_than_the_receipts_is_not_applied() {
    let none = ReceiptLookup::default();
    let decide = |evicted_age_ms, age_ms| {
        let lookup = ReceiptLookup {
            evicted_age_ms,
            ..none
        };
        search(
            Attempt::Retry { age_ms },
            false,
            &[(none, false), (lookup, false)],
        )
        .decide()
    };
    assert_eq!(decide(None, RETRY_WINDOW_MS - 1), RetryDecision::ApplyContested);
    assert_eq!(decide(None, RETRY_WINDOW_MS), RetryDecision::Forgotten);
    assert_eq!(decide(Some(900), 899), RetryDecision::ApplyContested);
    assert_eq!(decide(Some(900), 900), RetryDecision::Forgotten);
}

#[test]
fn node_searches_for_earlier_attempts_only_after_an_outage() {
    let assess = |outages: &mut Outages, now_ms| outages.assess(Attempt::First, now_ms);
    let (trusted, searched) = (Attempt::First, Attempt::PossibleRetry);
    assert_eq!(assess(&mut Outages::new(0, false), 10), trusted);

    let mut restarted = Outages::new(0, true);
    assert_eq!(assess(&mut restarted, 10), searched);
    assert_eq!(assess(&mut restarted, STALE_REQUESTS_MS), trusted);

    let mut wiped = Outages::new(0, false);
    wiped.on_data_loss(100);
    assert_eq!(assess(&mut wiped, 200), searched);

    let mut isolated = Outages::new(0, false);
    isolated.on_tick(100, 250, true);
    assert_eq!(assess(&mut isolated, 200), searched);

    // The request is served before the overdue tick runs.
    let mut paused = Outages::new(0, false);
    paused.on_tick(100, 250, false);
    assert_eq!(assess(&mut paused, 350 + PAUSE_MS - 1), trusted);
    assert_eq!(assess(&mut paused, 350 + PAUSE_MS), searched);
    let after_long_pause = paused.assess(Attempt::First, 1000 + RETRY_WINDOW_MS);
    assert!(ReceiptLookup::default().may_have_forgotten(after_long_pause));
}

#[test]
fn late_attempt_does_not_bring_back_an_overwritten_value() {
    let merge = |stored: &KeyState, incoming: &KeyState| {
        let late = late_attempts(stored, incoming, |_, _| Some(dot(2)));
        let mut merged = stored.clone();
        merged.merge(incoming);
        supersede_late_attempts(&mut merged, late);
        merged.siblings().keys().copied().collect::<Vec<_>>()
    };
    let (first_attempt, retry) = (write(&[], dot(1), "x"), write(&[], dot(2), "x"));
    let overwritten = write(&[dot(2)], dot(3), "y");
    assert_eq!(merge(&overwritten, &first_attempt), [dot(3)]);
    // While the retry is live, each replica could drop a different attempt.
    assert_eq!(merge(&retry, &first_attempt), [dot(1), dot(2)]);
    // The late attempt has replaced an attempt of `y`, whose other attempt its coordinator will drop.
    assert_eq!(
        merge(&overwritten, &write(&[dot(4)], dot(1), "x")),
        [dot(1), dot(3)]
    );
    // An attempt that has itself replaced the later value is the only version left.
    assert_eq!(merge(&overwritten, &write(&[dot(3)], dot(1), "x")), [dot(1)]);
}

/// On a busy key, the late attempt's replica has also superseded versions that this replica has not received.
#[test]
fn late_attempt_of_a_busy_key_is_dropped_if_a_newer_version_outlives_it() {
    let receipt = write(&[], dot(2), "x").siblings()[&dot(2)].write_id();
    let late = |stored: &KeyState, incoming: &KeyState| {
        let late = late_attempts(stored, incoming, |id, _| (Some(id) == receipt).then_some(dot(2)));
        late.contains(&dot(1))
    };
    let overwritten = write_at(20, &[dot(2)], dot(3), "y");
    assert!(late(&overwritten, &write_at(10, &[dot(4)], dot(1), "x")));
    assert!(!late(&overwritten, &write_at(30, &[dot(4)], dot(1), "x")));
    let mut revision = dot(3);
    revision.actor.incarnation = CONDITIONAL_INCARNATION;
    let swapped = write_at(1, &[dot(2)], revision, "y");
    assert!(late(&swapped, &write_at(30, &[dot(4)], dot(1), "x")));

    let backdated = Sibling {
        stamp: Stamp(0),
        expires_at_ms: Some(20),
        op_id: None,
        content: Content::Tombstone,
        has_own_expiry: false,
    };
    let deleted = KeyState::from_write(&[dot(2)].into_iter().collect(), dot(3), backdated);
    assert!(late(&deleted, &write_at(10, &[dot(4)], dot(1), "x")));

    // The attempt has replaced `dot(4)`, which may be the attempt of `y` that replaced `dot(2)`.
    let mut successor = write_at(10, &[dot(2), dot(4)], dot(1), "x");
    assert!(!late(&overwritten, &successor));
    successor.merge(&write_at(40, &[], dot(5), "z"));
    assert!(late(&overwritten, &successor));
}

#[test]
fn context_of_one_attempt_covers_the_others() {
    let mut stored = write(&[], dot(1), "x");
    stored.merge(&write(&[], dot(2), "x"));
    stored.merge(&write(&[], dot(3), "y"));
    let mut context = Seen::from_iter([dot(2)]);
    cover_other_attempts(&stored, &mut context);
    assert_eq!(context, Seen::from_iter([dot(1), dot(2)]));
}

#[test]
fn check_of_an_increment_is_repeated_after_a_pause_or_an_old_partial_search() {
    let check = |settled_at_ms, is_partial| IncrementCheck {
        started_ms: 100,
        ended_ms: 110,
        settled_at_ms,
        is_partial,
    };
    assert!(!check(None, false).is_outdated(5000, None));
    assert!(!check(None, true).is_outdated(610, None));
    assert!(check(None, true).is_outdated(611, None));
    assert!(check(None, false).is_outdated(500, Some(1400)), "paused");
    assert!(!check(Some(200), false).is_outdated(199, Some(200)));
    assert!(check(Some(200), false).is_outdated(200, Some(200)), "settled");
    assert!(!check(Some(100), false).is_outdated(200, Some(100)));
}

#[test]
fn overwrite_of_one_stored_attempt_supersedes_the_other() {
    let mut stored = write(&[], dot(1), "x");
    stored.merge(&write(&[], dot(2), "x"));
    let late = |value| late_attempts(&stored, &write(&[dot(2)], dot(3), value), |_, _| None);
    assert_eq!(late("y"), Seen::from_iter([dot(1)]));
    assert_eq!(late("x"), Seen::new());
}

#[test]
fn first_attempt_is_dropped_if_it_arrives_together_with_the_overwrite_of_its_retry() {
    let retry = write_at(20, &[], dot(2), "x");
    let late = |attempt_ms, sibling_ms| {
        let mut holder = write_at(attempt_ms, &[], dot(1), "x");
        holder.merge(&write_at(sibling_ms, &[dot(2)], dot(3), "y"));
        let late = late_attempts(&retry, &holder, |_, _| Some(dot(2)));
        assert_eq!(late, late_attempts(&holder, &retry, |_, _| Some(dot(1))));
        late
    };
    assert_eq!(late(10, 30), Seen::from_iter([dot(1)]));
    // In both cases, the attempt may be the write that has replaced the other attempt.
    assert_eq!([late(25, 30), late(10, 15)], [Seen::new(), Seen::new()]);
}

#[test]
fn conditional_overwrite_of_one_stored_attempt_supersedes_the_other() {
    let retry = write(&[], dot(2), "x");
    let mut stored = write(&[], dot(1), "x");
    stored.merge(&retry);
    let revision = dot(CONDITIONAL_INCARNATION);
    let proposal = retry.with_head(Head {
        region: 0,
        revision: Revision::from_u64(1).unwrap(),
        write: write(&[dot(2)], revision, "y"),
        pending: Vec::new(),
        confirmed: Vec::new(),
    });
    let late = late_attempts(&stored, &proposal, |_, _| None);
    stored.merge(&proposal);
    supersede_late_attempts(&mut stored, late);
    assert!(stored.siblings().keys().eq([&revision]));
    assert!(
        stored.base().siblings().keys().eq([&dot(2)]),
        "the proposal may lose"
    );
}

#[test]
fn repair_brings_the_receipts_of_versions_within_the_retry_window() {
    let written_ms = 10 * RETRY_WINDOW_MS;
    let state = write_at(written_ms, &[], dot(1), "x");
    let receipt = Receipt {
        id: state.siblings()[&dot(1)].write_id().unwrap(),
        dot: Some(dot(1)),
    };
    let receipts = |now_ms| receipts_of_recent_versions(&state, now_ms);
    assert_eq!(receipts(written_ms + RETRY_WINDOW_MS - 1), [receipt]);
    assert_eq!(receipts(written_ms + RETRY_WINDOW_MS), []);
    assert_eq!(receipts(0), [], "the timestamp is from a wrong clock");
}

#[test]
fn retries_that_have_replaced_the_same_attempts_do_not_cancel_each_other() {
    let first_attempts = [dot(1), dot(2)];
    let stored = write(&first_attempts, dot(3), "x");
    for value in ["x", "y"] {
        let incoming = write(&first_attempts, dot(4), value);
        assert_eq!(
            late_attempts(&stored, &incoming, |_, _| Some(dot(1))),
            Seen::new()
        );
    }
}

#[test]
fn write_is_overdue_after_half_of_the_lifetime_of_receipts() {
    for (evicted_age_ms, limit_ms) in [(None, 30_000), (Some(8000), 4000), (Some(0), 1000)] {
        assert!(!is_overdue(limit_ms - 1, || evicted_age_ms));
        assert!(is_overdue(limit_ms, || evicted_age_ms));
    }
}
