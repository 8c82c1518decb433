//! Checks the [history](RegisterHistory) of a conditionally written key: linearizability (I27), fencing
//! tokens (I28), and the reported outcomes of writes (I29).
//!
//! No search is needed. Values are unique and every write names the value that it replaces, so the writes
//! that took effect form *chains*, each from a create to a delete. Fencing tokens order the chains. It
//! remains to check that this one order agrees with real time.

use std::collections::{BTreeMap, BTreeSet};

use crate::register::{ConditionalOutcome, RegisterHistory, RegisterRead, Tick};

/// A violated invariant, and a description of the violation.
pub type Finding = (&'static str, String);

/// A write in the linearization, and the interval in which it can take effect.
struct Step {
    number: u32,
    earliest: Tick,
    latest: Tick,
}

/// Checks a history. It may have writes in progress, whose outcome is unknown.
pub fn check(history: &RegisterHistory) -> Result<(), Finding> {
    let tokens = collect_tokens(history)?;
    let order = order_writes(history, &tokens)?;
    check_real_time(history, &order)?;
    let known: Vec<_> = order
        .iter()
        .filter_map(|number| Some((number, *tokens.get(number)?)))
        .collect();
    match known.windows(2).find(|pair| pair[0].1 >= pair[1].1) {
        Some(pair) => Err((
            "I28",
            format!("the tokens do not increase; (write, token) in order: {pair:?}"),
        )),
        None => Ok(()),
    }
}

/// Returns the fencing token of every write that was acknowledged or read.
fn collect_tokens(history: &RegisterHistory) -> Result<BTreeMap<u32, u64>, Finding> {
    let acknowledged = (0..).zip(&history.writes).filter_map(|(number, write)| {
        let ConditionalOutcome::Applied { token, .. } = write.outcome else {
            return None;
        };
        Some((number, token))
    });
    let reads = history.reads.iter();
    let mut tokens = BTreeMap::new();
    for (number, token) in acknowledged.chain(reads.filter_map(|read| Some((read.value?, read.token)))) {
        if token == 0 {
            return Err(("I28", format!("write {number} has no fencing token")));
        }
        if let Some(other) = tokens.insert(number, token).filter(|other| *other != token) {
            let message = format!("write {number} took effect twice, with the tokens {other} and {token}");
            return Err(("I29", message));
        }
    }
    Ok(tokens)
}

/// Returns the writes that must have taken effect, in the only order that their conditions and tokens allow.
fn order_writes(history: &RegisterHistory, tokens: &BTreeMap<u32, u64>) -> Result<Vec<u32>, Finding> {
    let (mut successors, mut creates) = (BTreeMap::new(), BTreeSet::new());
    let mut pending: Vec<u32> = tokens.keys().copied().collect();
    while let Some(number) = pending.pop() {
        let write = history.write(number);
        if let outcome @ (ConditionalOutcome::Rejected | ConditionalOutcome::NotApplied) = write.outcome {
            let message = format!("write {number} took effect, but its outcome was {outcome:?}");
            return Err(("I29", message));
        }
        let Some(replaced) = write.expected else {
            creates.insert(number);
            continue;
        };
        match successors.insert(replaced, number) {
            None => pending.push(replaced),
            Some(rival) if rival == number => {}
            Some(rival) => {
                let message = format!("both write {rival} and write {number} replaced write {replaced}");
                return Err(("I27", message));
            }
        }
    }
    let chain = |create| std::iter::successors(Some(create), |last| successors.get(last).copied()).collect();
    let mut chains: Vec<Vec<u32>> = creates.into_iter().map(chain).collect();
    chains.sort_by_key(|chain| chain.iter().find_map(|number| tokens.get(number)));
    let mut order: Vec<u32> = Vec::new();
    for (index, chain) in chains.iter().enumerate() {
        order.extend(chain);
        let last = chain[chain.len() - 1];
        if history.write(last).is_delete {
            continue;
        }
        // An optional delete at the very end constrains nothing, because it has no latest time.
        match (find_unknown_delete(history, last), chains.get(index + 1)) {
            (Some(delete), _) => order.push(delete),
            (None, None) => {}
            (None, Some(next)) => {
                let message = format!(
                    "write {} created the key, but write {last}, which has a lower token, was never deleted",
                    next[0]
                );
                return Err(("I27", message));
            }
        }
    }
    Ok(order)
}

/// Returns the first delete with an unknown outcome that can have removed `value`, either directly or after
/// puts with unknown outcomes.
fn find_unknown_delete(history: &RegisterHistory, value: u32) -> Option<u32> {
    let mut reachable = BTreeSet::from([value]);
    for (number, write) in (0..).zip(&history.writes).skip(value as usize) {
        if write.outcome == ConditionalOutcome::Unknown
            && write
                .expected
                .is_some_and(|replaced| reachable.contains(&replaced))
        {
            if write.is_delete {
                return Some(number);
            }
            reachable.insert(number);
        }
    }
    None
}

/// Checks that every write in `order` and every read can take effect between its invocation and its response.
fn check_real_time(history: &RegisterHistory, order: &[u32]) -> Result<(), Finding> {
    let mut steps = bound_steps(history, order);
    let mut absent: Vec<&RegisterRead> = history.reads.iter().filter(|read| read.value.is_none()).collect();
    absent.sort_by_key(|read| read.began);
    let mut absent = absent.into_iter().peekable();
    let (mut now, mut previous) = (0, None);
    // The extra step stands for the end of the history.
    steps.push(Step {
        number: u32::MAX,
        earliest: 0,
        latest: Tick::MAX,
    });
    for step in steps {
        // A read of no value takes the first gap between chains that it can fit into. That never delays the
        // next create beyond the start of a read that needs a later gap.
        while previous.is_none_or(|number| history.write(number).is_delete)
            && let Some(read) = absent.next_if(|read| read.began <= step.latest)
        {
            if read.ended < now {
                return Err(("I27", format!("the key had a value throughout {read:?}")));
            }
            now = now.max(read.began);
        }
        now = now.max(step.earliest);
        if now > step.latest {
            let message = format!(
                "in the order of conditions and tokens, write {} follows write {previous:?} and cannot take \
                 effect before tick {now}, but it or a later write was visible by tick {}",
                step.number, step.latest
            );
            return Err(("I27", message));
        }
        previous = Some(step.number);
    }
    absent.next().map_or(Ok(()), |read| {
        Err(("I27", format!("the key had a value throughout {read:?}")))
    })
}

/// Returns the interval of each write. A write precedes the end of each read of its value and of all later
/// operations, and follows the start of each read of the value before it.
fn bound_steps(history: &RegisterHistory, order: &[u32]) -> Vec<Step> {
    let step = |number: &u32| {
        let write = history.write(*number);
        Step {
            number: *number,
            earliest: write.began,
            latest: match write.outcome {
                ConditionalOutcome::Applied { ended, .. } => ended,
                _ => Tick::MAX,
            },
        }
    };
    let mut steps: Vec<Step> = order.iter().map(step).collect();
    let positions: BTreeMap<u32, usize> = order.iter().copied().zip(0..).collect();
    for read in &history.reads {
        let Some(position) = read.value.map(|number| positions[&number]) else {
            continue;
        };
        steps[position].latest = steps[position].latest.min(read.ended);
        if let Some(next) = steps.get_mut(position + 1) {
            next.earliest = next.earliest.max(read.began);
        }
    }
    for position in (1..steps.len()).rev() {
        steps[position - 1].latest = steps[position - 1].latest.min(steps[position].latest);
    }
    steps
}
