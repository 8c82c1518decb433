//! Checks that run when a client receives a response.

use std::collections::BTreeMap;

use dynamo_core::bucket::Conflict;
use dynamo_core::crdt::ValueView;
use dynamo_core::transition::Transition;
use dynamo_core::version::{Dot, Seen};
use dynamo_proto::v1::WriteOutcome;

use crate::keys::KeyIx;
use crate::ledger::{LedgerWrite, WriteStatus};
use crate::oracle::{Oracle, member};
use crate::{NodeIx, data_types};

/// The result of a get.
#[derive(Debug, Default)]
pub struct GetResult {
    /// The numbers of the writes whose values the get returned.
    pub writes: Vec<u32>,
    pub typed: Option<ValueView>,
    pub context: Seen,
    /// The response counted a fallback towards R.
    pub is_sloppy: bool,
}

/// Checks a get. `guaranteed` has the writes that were acknowledged before the get began. Returns the dots
/// that the client has now actually seen.
pub fn check_get(oracle: &mut Oracle, key: KeyIx, get_result: &GetResult, guaranteed: &Seen) -> Seen {
    if get_result.is_sloppy {
        oracle.stats.sloppy_reads += 1;
        check_fallback_allowed(oracle, &format!("a get of key {key}"));
    } else {
        check_freshness(oracle, key, &get_result.context, guaranteed);
        let mut writes = get_result.writes.iter();
        if let Some(number) = writes.find(|number| has_returned(oracle, key, **number, guaranteed)) {
            let message = format!("a get of key {key} returned write {number}, which had been superseded");
            oracle.report_violation("I45", message);
        }
    }
    let frontier = oracle.ledger.frontier(key, &get_result.context);
    let mut true_past = Seen::new();
    for dot in &frontier {
        oracle.ledger.add_with_past(key, *dot, &mut true_past);
    }
    let conflict = oracle.keys.get(key).conflict;
    let violation = if !true_past.descends(&get_result.context) {
        Some((
            "I2",
            format!(
                "no write was assigned the dots {:?}",
                get_result.context.without(&true_past)
            ),
        ))
    } else if let Some(data_type) = conflict.data_type() {
        // I16: a CRDT's value is the combined effect of the writes in the reader's context, and a retry
        // counts once.
        let expected = (!frontier.is_empty())
            .then(|| data_types::expected_value(&oracle.ledger, key, data_type, &get_result.context));
        let is_explained = |actual: &ValueView| {
            expected.is_some()
                && data_types::is_explained_by_late_attempts(
                    &oracle.ledger,
                    key,
                    data_type,
                    &get_result.context,
                    actual,
                )
        };
        (get_result.typed != expected && !get_result.typed.as_ref().is_some_and(is_explained))
            .then(|| ("I16", format!("the writes in its context yield {expected:?}")))
    } else if conflict == Conflict::Lww {
        let returns_all_siblings =
            oracle.changed_rule.is_some() && check_siblings(oracle, key, get_result, &frontier).is_none();
        let mismatch = check_last_write_wins(oracle, key, get_result, &frontier);
        mismatch
            .filter(|_| !returns_all_siblings)
            .map(|message| ("I17", message))
    } else {
        check_siblings(oracle, key, get_result, &frontier)
    };
    if let Some((invariant, message)) = violation {
        oracle.report_violation(
            invariant,
            format!("a get of key {key} returned {get_result:?}: {message}"),
        );
    }
    true_past
}

/// I45: within the fault model, a superseded value does not return as another attempt of its write. Returns true
/// if a write in `guaranteed` has superseded the write `number`, and no reply involved reported a sloppy quorum.
pub fn has_returned(oracle: &Oracle, key: KeyIx, number: u32, guaranteed: &Seen) -> bool {
    let (ledger, entry) = (&oracle.ledger, &oracle.ledger.keys[key]);
    let writes_in = |seen: &Seen| -> Vec<&LedgerWrite> {
        let dots = entry.dots.iter().filter(|(dot, _)| seen.contains(dot));
        dots.map(|(_, write)| ledger.write(*write)).collect()
    };
    // A write's past includes what the earlier writes have learned from sloppy replies.
    let strict_past = |write: &LedgerWrite| {
        let sloppy = writes_in(&write.past)
            .into_iter()
            .filter(|earlier| earlier.has_sloppy_past);
        sloppy.fold(write.past.clone(), |past, earlier| past.without(&earlier.past))
    };
    let is_superseded = || {
        writes_in(guaranteed).into_iter().any(|later| {
            !later.has_sloppy_past
                && ledger.is_covered_by(number, &later.past)
                && ledger.is_covered_by(number, &strict_past(later))
        })
    };
    let is_sloppy = |write: &LedgerWrite| {
        write.status == WriteStatus::Acked && !ledger.is_covered_by(number, &entry.guaranteed[write.region])
    };
    oracle.knobs.is_within_fault_model
        && ledger
            .writes
            .get(number as usize)
            .is_some_and(|write| !is_sloppy(write))
        && is_superseded()
}

/// I24: while at most one node is down at a time, no request counts a fallback, so I15 applies to all of
/// them.
fn check_fallback_allowed(oracle: &mut Oracle, request: &str) {
    if oracle.is_rolling_outage {
        oracle.report_violation(
            "I24",
            format!("{request} counted a fallback with at most one node down"),
        );
    }
}

/// Returns a write in `guaranteed` that `context` does not cover, unless the write has since been garbage
/// collected or its last copy was destroyed on purpose.
pub fn find_missed_write(
    oracle: &Oracle,
    key: KeyIx,
    context: &Seen,
    guaranteed: &Seen,
) -> Option<(Dot, u32)> {
    if context.descends(guaranteed) {
        return None;
    }
    let entry = &oracle.ledger.keys[key];
    let mut known = context.clone();
    known.union(&entry.collected);
    known.union(&entry.unguaranteed);
    // A retried write has several dots, and any one of them may be the one that survives a lost disk.
    let is_missed = |(dot, number): &(&Dot, &u32)| {
        guaranteed.contains(dot) && !oracle.ledger.is_covered_by(**number, &known)
    };
    entry
        .dots
        .iter()
        .find(is_missed)
        .map(|(dot, number)| (*dot, *number))
}

/// I15: with R + W > N, a get that counted no fallback includes every write that was acknowledged without a
/// fallback before the get began. Paper: §4.5.
fn check_freshness(oracle: &mut Oracle, key: KeyIx, context: &Seen, guaranteed: &Seen) {
    let missed = find_missed_write(oracle, key, context, guaranteed);
    let Some((dot, number)) = missed.filter(|_| oracle.knobs.has_overlapping_quorums()) else {
        return;
    };
    if oracle.may_have_read_stale_store() {
        // The client's next write need not supersede the write that this read missed.
        oracle.ledger.keys[key].extra_siblings += 1;
    } else {
        let message = format!(
            "a get of key {key} missed write {number} ({dot}), which was acknowledged before the get began"
        );
        oracle.report_violation("I15", message);
    }
}

/// Returns true if the node knows that it was declared dead. By I19, such a node serves no client reads.
pub fn is_aware_of_own_death(oracle: &Oracle, node: NodeIx) -> bool {
    let next = oracle.nodes[node].transition().and_then(Transition::next);
    next.is_some_and(|next| next.dead.iter().any(|dead| dead.as_str() == member(node)))
}

/// Checks the siblings that a get returned. I4: the context covers no value that the reader was not shown.
/// I5: no superseded value is returned, and a write and its retries are one value. I7: no deleted and
/// garbage-collected value is returned. Paper: §4.4.
fn check_siblings(
    oracle: &Oracle,
    key: KeyIx,
    get_result: &GetResult,
    frontier: &[Dot],
) -> Option<(&'static str, String)> {
    let entry = &oracle.ledger.keys[key];
    let mut dots_by_write: BTreeMap<u32, Vec<Dot>> = BTreeMap::new();
    for dot in frontier {
        dots_by_write.entry(entry.dots[dot]).or_default().push(*dot);
    }
    for number in &get_result.writes {
        let Some(dots) = dots_by_write.get(number) else {
            return Some((
                "I5",
                format!("write {number} is superseded in the context, or missing from it"),
            ));
        };
        let write = oracle.ledger.write(*number);
        let times = get_result.writes.iter().filter(|other| *other == number).count();
        if times > if write.has_op_id { 1 } else { dots.len() } {
            return Some(("I5", format!("write {number} was returned {times} times")));
        }
    }
    let hidden = dots_by_write.iter().find(|(number, dots)| {
        let write = oracle.ledger.write(**number);
        let is_live =
            write.value.is_some() && !write.expires && !dots.iter().all(|dot| entry.collected.contains(dot));
        is_live
            && !get_result.writes.contains(number)
            && !oracle.ledger.has_superseded_attempt(key, &dots[0], frontier)
    });
    hidden.map(|(number, _)| {
        (
            "I4",
            format!("the context covers write {number}, which was not returned"),
        )
    })
}

/// I17: among the writes that are not superseded, the write with the largest timestamp and dot wins. Paper:
/// §4.4.
fn check_last_write_wins(
    oracle: &Oracle,
    key: KeyIx,
    get_result: &GetResult,
    frontier: &[Dot],
) -> Option<String> {
    let entry = &oracle.ledger.keys[key];
    let stamp = |dot: &Dot| entry.dot_infos.get(dot).map(|info| info.stamp);
    let mut candidates = frontier.to_vec();
    candidates.sort_by_key(|dot| (stamp(dot), *dot));
    loop {
        let dot = candidates.pop();
        let last = dot.map(|dot| entry.dots[&dot]);
        let expected = last.filter(|number| oracle.ledger.write(*number).value.is_some());
        if get_result.writes == expected.as_slice() {
            return None;
        }
        // The nodes may have dropped a redundant attempt, but never a record's only version.
        let may_be_dropped = |dot| oracle.ledger.has_superseded_attempt(key, &dot, frontier);
        if candidates.is_empty() || !dot.is_some_and(may_be_dropped) {
            return Some(format!("the last write is {last:?}"));
        }
    }
}

/// I17: regardless of clock skew, a client's own acknowledged write is never hidden by a write in
/// `must_not_hide`, which all primaries held before the client's write began.
pub fn check_own_write_not_hidden(
    oracle: &mut Oracle,
    key: KeyIx,
    get_result: &GetResult,
    own_write: u32,
    must_not_hide: &Seen,
) {
    let ledger = &oracle.ledger;
    let is_earlier = |number: &&u32| {
        ledger
            .write(**number)
            .dots
            .iter()
            .all(|dot| must_not_hide.contains(dot))
    };
    if ledger.write(own_write).key == key
        && oracle.changed_rule.is_none()
        && ledger.is_covered_by(own_write, &get_result.context)
        && let Some(earlier) = get_result.writes.iter().find(is_earlier)
    {
        oracle.report_violation(
            "I17",
            format!("key {key}: write {own_write} was acknowledged, and is hidden by write {earlier}"),
        );
    }
}

/// Checks the acknowledgement of a write, and records the resulting guarantees in the ledger.
pub fn check_acknowledgement(
    oracle: &mut Oracle,
    number: u32,
    coordinator: NodeIx,
    outcome: &WriteOutcome,
    context: &Seen,
    w: u32,
) {
    let write = oracle.ledger.write(number);
    let entry = &oracle.ledger.keys[write.key];
    let mut true_past = write.past.clone();
    for dot in &write.dots {
        true_past.insert(*dot);
    }
    // The context of a sloppy get also stands for the other attempts of the writes that the get has seen.
    for dot in entry.dot_order.iter().filter(|dot| context.contains(dot)) {
        if oracle.ledger.has_other_attempt_in(write.key, dot, &write.past) {
            true_past.insert(*dot);
        }
    }
    let synced_count = oracle.ledger.copies_in(write.region, number);
    let reported_count = if oracle.knobs.sync_interval_ms.is_none() {
        outcome.acks
    } else {
        outcome.durable
    };
    let removes_unseen = |dot: &Dot| {
        context.contains(dot)
            && entry
                .dot_infos
                .get(dot)
                .is_some_and(|info| !true_past.descends(&info.supersedes))
    };
    let violation = if !true_past.descends(context) {
        // A put's context must be the client's context plus the new write. Paper: §4.4.
        Some((
            "I4",
            format!(
                "its context covers {:?}, which its client has not seen",
                context.without(&true_past)
            ),
        ))
    } else if synced_count < reported_count || outcome.acks < w {
        // An acknowledgement counts distinct nodes that have synced the write. Paper: §4.5, §6.1.
        Some((
            "I6",
            format!("{outcome:?}, but {synced_count} nodes have synced it"),
        ))
    } else if write.operation.is_some() && write.dots.iter().any(removes_unseen) {
        Some((
            "I16",
            "its context lets the client remove updates that it has not seen".to_owned(),
        ))
    } else {
        None
    };
    if let Some((invariant, message)) = violation {
        oracle.report_violation(invariant, format!("the response to write {number}: {message}"));
    }
    if outcome.fallbacks_counted > 0 {
        check_fallback_allowed(oracle, &format!("write {number}"));
    }
    oracle
        .ledger
        .record_acknowledgement(number, w, coordinator, outcome.fallbacks_counted == 0);
    oracle.start_lag_measurement(number, w);
}
