//! A client gets an answer.

use std::collections::BTreeMap;

use dynamo_core::bucket::Conflict;
use dynamo_core::crdt::ValueView;
use dynamo_core::transition::Transition;
use dynamo_core::version::{Dot, Seen};
use dynamo_proto::v1::WriteOutcome;

use crate::keys::KeyIx;
use crate::oracle::{Oracle, member};
use crate::{NodeIx, data_types};

/// What a get has shown.
#[derive(Debug, Default)]
pub struct Reading {
    /// The writes whose values it shows.
    pub writes: Vec<u32>,
    pub typed: Option<ValueView>,
    pub context: Seen,
    /// The reply counted a fallback towards R.
    pub is_sloppy: bool,
}

/// Checks a get, before which `promised` had been acknowledged. Gives what its client has truly seen now.
pub fn read(oracle: &mut Oracle, key: KeyIx, reading: &Reading, promised: &Seen) -> Seen {
    if reading.is_sloppy {
        oracle.stats.sloppy_reads += 1;
        counted_fallback(oracle, &format!("a get of key {key}"));
    } else {
        knows_what_was_promised(oracle, key, &reading.context, promised);
    }
    let frontier = oracle.ledger.frontier(key, &reading.context);
    let mut truth = Seen::new();
    for dot in &frontier {
        oracle.ledger.add_with_past(key, *dot, &mut truth);
    }
    let conflict = oracle.keys.get(key).conflict;
    let broken = if !truth.descends(&reading.context) {
        Some((
            "I2",
            format!("no write bears {:?}", reading.context.without(&truth)),
        ))
    } else if let Some(data_type) = conflict.data_type() {
        // I16: a value of a data type is what the writes that its reader has seen make together; a retry counts once.
        let expected = (!frontier.is_empty())
            .then(|| data_types::expected(&oracle.ledger, key, data_type, &reading.context));
        (reading.typed != expected).then(|| ("I16", format!("the writes that it knows make {expected:?}")))
    } else if conflict == Conflict::Lww {
        let shows_all =
            oracle.changed_rule.is_some() && shows_the_siblings(oracle, key, reading, &frontier).is_none();
        let wrong = shows_the_last(oracle, key, reading, &frontier);
        wrong.filter(|_| !shows_all).map(|what| ("I17", what))
    } else {
        shows_the_siblings(oracle, key, reading, &frontier)
    };
    if let Some((invariant, what)) = broken {
        oracle.violated(invariant, format!("a get of key {key} shows {reading:?}: {what}"));
    }
    truth
}

/// I24: while at most one node is down at a time, no request counts a fallback, so I15 applies to all of them.
fn counted_fallback(oracle: &mut Oracle, request: &str) {
    if oracle.one_down_at_most {
        oracle.violated(
            "I24",
            format!("{request} counted a fallback with at most one node down"),
        );
    }
}

/// Returns a write in `promised` that `context` does not cover, unless the write has since been garbage
/// collected or its last copy was destroyed on purpose.
pub fn missed_write(oracle: &Oracle, key: KeyIx, context: &Seen, promised: &Seen) -> Option<(Dot, u32)> {
    if context.descends(promised) {
        return None;
    }
    let entry = &oracle.ledger.keys[key];
    let mut known = context.clone();
    known.union(&entry.reaped);
    known.union(&entry.unpromised);
    // A retried write has several dots, and any one of them may be the one that survives a lost disk.
    let is_missed =
        |(dot, number): &(&Dot, &u32)| promised.contains(dot) && !oracle.ledger.is_in(**number, &known);
    entry
        .dots
        .iter()
        .find(is_missed)
        .map(|(dot, number)| (*dot, *number))
}

/// I15: with R + W > N, a get that counted no fallback includes every write that was acknowledged without a
/// fallback before the get began. Paper: §4.5.
fn knows_what_was_promised(oracle: &mut Oracle, key: KeyIx, context: &Seen, promised: &Seen) {
    let missed = missed_write(oracle, key, context, promised);
    let Some((dot, number)) = missed.filter(|_| oracle.knobs.reads_meet_writes()) else {
        return;
    };
    if oracle.believes_old_store() {
        // Its client's next write need not supersede what it has missed.
        oracle.ledger.keys[key].loose += 1;
    } else {
        let what = format!(
            "a get of key {key} does not know write {number} ({dot}), which was acknowledged before it began"
        );
        oracle.violated("I15", what);
    }
}

/// I19: a member that knows that it was declared dead reads for no client.
pub fn knows_it_is_dead(oracle: &Oracle, node: NodeIx) -> bool {
    let next = oracle.nodes[node].transition().and_then(Transition::next);
    next.is_some_and(|next| next.dead.iter().any(|dead| dead.as_str() == member(node)))
}

/// I4: a context covers no value that its reader was not shown. I5: no value is shown that another one supersedes, and a
/// write and its retry are one value. I7: nor one that was deleted and reaped. Paper: §4.4.
fn shows_the_siblings(
    oracle: &Oracle,
    key: KeyIx,
    reading: &Reading,
    frontier: &[Dot],
) -> Option<(&'static str, String)> {
    let entry = &oracle.ledger.keys[key];
    let mut names: BTreeMap<u32, Vec<Dot>> = BTreeMap::new();
    for dot in frontier {
        names.entry(entry.dots[dot]).or_default().push(*dot);
    }
    for number in &reading.writes {
        let Some(dots) = names.get(number) else {
            return Some((
                "I5",
                format!("write {number} is superseded by its context, or not in it"),
            ));
        };
        let write = oracle.ledger.write(*number);
        let times = reading.writes.iter().filter(|other| *other == number).count();
        if times > if write.has_op_id { 1 } else { dots.len() } {
            return Some(("I5", format!("write {number} is shown {times} times")));
        }
    }
    let hidden = names.iter().find(|(number, dots)| {
        let write = oracle.ledger.write(**number);
        let is_live =
            write.value.is_some() && !write.expires && !dots.iter().all(|dot| entry.reaped.contains(dot));
        is_live && !reading.writes.contains(number)
    });
    hidden.map(|(number, _)| ("I4", format!("its context covers write {number}")))
}

/// I17: the write with the largest stamp and dot among those that nothing supersedes wins. Paper: §4.4.
fn shows_the_last(oracle: &Oracle, key: KeyIx, reading: &Reading, frontier: &[Dot]) -> Option<String> {
    let entry = &oracle.ledger.keys[key];
    let stamp = |dot: &Dot| entry.built.get(dot).map(|built| built.stamp);
    let last = frontier.iter().max_by_key(|dot| (stamp(dot), **dot));
    let last = last.map(|dot| entry.dots[dot]);
    let shown = last.filter(|number| oracle.ledger.write(*number).value.is_some());
    (reading.writes != shown.as_slice()).then(|| format!("the last write is {last:?}"))
}

/// I17: whatever clocks did, a client that reads its own acknowledged write is not shown one in its place that all
/// primaries held `before` its own began.
pub fn is_not_hidden(oracle: &mut Oracle, key: KeyIx, reading: &Reading, own: u32, before: &Seen) {
    let ledger = &oracle.ledger;
    let is_earlier = |number: &&u32| ledger.write(**number).dots.iter().all(|dot| before.contains(dot));
    if ledger.write(own).key == key
        && oracle.changed_rule.is_none()
        && ledger.is_in(own, &reading.context)
        && let Some(earlier) = reading.writes.iter().find(is_earlier)
    {
        oracle.violated(
            "I17",
            format!("key {key}: write {own} was acknowledged, and is hidden by write {earlier}"),
        );
    }
}

/// Checks the reply to a write that node `by` has coordinated, and notes what is promised with it.
pub fn acknowledged(
    oracle: &mut Oracle,
    number: u32,
    by: NodeIx,
    outcome: &WriteOutcome,
    context: &Seen,
    w: u32,
) {
    let write = oracle.ledger.write(number);
    let entry = &oracle.ledger.keys[write.key];
    let mut truth = write.past.clone();
    for dot in &write.dots {
        truth.insert(*dot);
    }
    let synced = write
        .dots
        .iter()
        .map(|dot| entry.holders(dot).count_ones())
        .max()
        .unwrap_or_default();
    let claimed = if oracle.knobs.sync_interval_ms.is_none() {
        outcome.acks
    } else {
        outcome.durable
    };
    let removes_unseen = |dot: &Dot| {
        context.contains(dot)
            && entry
                .built
                .get(dot)
                .is_some_and(|built| !truth.descends(&built.upon))
    };
    let broken = if !truth.descends(context) {
        // A put's context is what the client had, and the new write. Paper: §4.4.
        Some((
            "I4",
            format!(
                "its context covers {:?}, which its client has not seen",
                context.without(&truth)
            ),
        ))
    } else if synced < claimed || outcome.acks < w {
        // An acknowledgement counts distinct nodes that have synced the write. Paper: §4.5, §6.1.
        Some(("I6", format!("{outcome:?}, but {synced} nodes have synced it")))
    } else if write.operation.is_some() && write.dots.iter().any(removes_unseen) {
        Some((
            "I16",
            "its context lets the client remove what it was built upon unseen".to_owned(),
        ))
    } else {
        None
    };
    if let Some((invariant, what)) = broken {
        oracle.violated(invariant, format!("the reply to write {number}: {what}"));
    }
    if outcome.fallbacks_counted > 0 {
        counted_fallback(oracle, &format!("write {number}"));
    }
    oracle
        .ledger
        .acknowledged(number, w, by, outcome.fallbacks_counted == 0);
}
