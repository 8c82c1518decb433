//! A history checker for tests: verifies that no acknowledged write was lost and every increment was counted.
//!
//! It compares the clients' recorded operations with the final state after all faults are healed. The caller
//! runs the operations and reads that state. A value is *covered* if a surviving write or a delete had seen
//! it, directly or transitively (paper: §4.4). The context of such a write includes every version that the
//! write replaces.

use std::collections::{BTreeMap, BTreeSet};

/// Asserts that a read returned the expected value. `scripts/test` recognizes the failure message as a
/// lost, phantom or stale value, and never attributes such a failure to a slow machine.
#[macro_export]
macro_rules! assert_read {
    ($read:expr, $wanted:expr $(,)?) => {
        assert_eq!($read, $wanted, "wrong value")
    };
    ($read:expr, $wanted:expr, $($about:tt)+) => {
        assert_eq!($read, $wanted, "wrong value: {}", format_args!($($about)+))
    };
}

/// Returns true if tests should run exhaustively (`DYNAMO_TEST_FULL`, as in `make soak`) instead of the
/// fixed subset for routine runs.
pub fn is_exhaustive() -> bool {
    std::env::var_os("DYNAMO_TEST_FULL").is_some()
}

/// Returns the number of seeds, cases or schedules to run: `exhaustive` in such runs, otherwise `regular`.
pub fn case_count(exhaustive: u64, regular: u64) -> u64 {
    if is_exhaustive() { exhaustive } else { regular }
}

/// Returns the number of random inputs for fuzzing a decoder: `DYNAMO_FUZZ_INPUTS` if set, otherwise up to a
/// million in exhaustive runs.
///
/// # Panics
/// Panics if `DYNAMO_FUZZ_INPUTS` is not a number.
#[allow(clippy::expect_used, reason = "only tests call this")]
pub fn fuzz_inputs() -> u64 {
    let default = if cfg!(debug_assertions) {
        30_000
    } else {
        case_count(1_000_000, 100_000)
    };
    std::env::var("DYNAMO_FUZZ_INPUTS").map_or(default, |text| text.parse().expect("a number of inputs"))
}

/// Maximum number of examples in [`Findings`].
const EXAMPLES_MAX: usize = 10;

/// Identifies the write that created a value. Unique within a history. The stored value should consist of
/// this id only.
pub type ValueId = u64;

/// The outcome of a write, as reported to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// A quorum accepted the write.
    Acknowledged,
    /// No replica has the write.
    NotApplied,
    /// Some replicas may have the write.
    Unknown,
}

/// A put, or a delete if it has no value.
#[derive(Clone, Debug)]
pub struct Write {
    /// The value written, or `None` for a delete.
    pub value: Option<ValueId>,
    /// The values returned by the get whose context this write passed. Empty for a blind put.
    pub observed: Vec<ValueId>,
    /// The outcome that the client observed.
    pub outcome: Outcome,
}

/// All client operations on keys and counters.
#[derive(Clone, Debug, Default)]
pub struct History {
    keys: BTreeMap<String, Vec<Write>>,
    counters: BTreeMap<String, Vec<(i64, Outcome)>>,
}

/// The checker's result: counts of checks and violations, with examples.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// Number of keys checked.
    pub keys: u64,
    /// Number of counters checked.
    pub counters: u64,
    /// Number of acknowledged puts checked.
    pub acknowledged: u64,
    /// Acknowledged values that are neither present nor covered.
    pub lost: u64,
    /// Phantom values: never written, or written by a put that was reported as not applied.
    pub phantoms: u64,
    /// Obsolete values that are still siblings of a value that covers them.
    pub ancestors: u64,
    /// Counters whose value is outside the possible range.
    pub miscounted: u64,
    /// Human-readable descriptions of the first violations.
    pub examples: Vec<String>,
}

impl History {
    /// Adds a put or delete.
    pub fn write(&mut self, key: &str, write: Write) {
        self.keys.entry(key.to_owned()).or_default().push(write);
    }

    /// Adds an increment.
    pub fn increment(&mut self, counter: &str, amount: i64, outcome: Outcome) {
        let increments = self.counters.entry(counter.to_owned()).or_default();
        increments.push((amount, outcome));
    }

    /// Adds the operations of another history, such as another client's.
    pub fn merge(&mut self, other: Self) {
        for (key, writes) in other.keys {
            self.keys.entry(key).or_default().extend(writes);
        }
        for (counter, increments) in other.counters {
            self.counters.entry(counter).or_default().extend(increments);
        }
    }

    /// Returns the keys that were written.
    pub fn keys(&self) -> impl Iterator<Item = &String> {
        self.keys.keys()
    }

    /// Returns the counters that were incremented.
    pub fn counters(&self) -> impl Iterator<Item = &String> {
        self.counters.keys()
    }

    /// Returns the number of writes and increments with this outcome.
    pub fn count(&self, outcome: Outcome) -> u64 {
        let writes = self.keys.values().flatten().map(|write| write.outcome);
        let increments = self.counters.values().flatten().map(|(_, outcome)| *outcome);
        writes
            .chain(increments)
            .filter(|recorded| *recorded == outcome)
            .count() as u64
    }

    /// Checks a key's final siblings and adds the results to `findings`. `actual` is empty if the key has no
    /// live value.
    pub fn check_key(&self, key: &str, actual: &BTreeSet<ValueId>, findings: &mut Findings) {
        let writes = self.keys.get(key).map_or(&[][..], Vec::as_slice);
        let writes_by_value: BTreeMap<ValueId, &Write> = writes
            .iter()
            .filter_map(|write| Some((write.value?, write)))
            .collect();
        findings.keys += 1;
        for value in actual {
            if writes_by_value
                .get(value)
                .is_none_or(|write| write.outcome == Outcome::NotApplied)
            {
                findings.phantoms += 1;
                findings.add_example(format!("{key}: value {value} is a phantom: no write applied it"));
            }
        }
        let covered_by_values = covered(
            actual
                .iter()
                .filter_map(|value| writes_by_value.get(value).copied()),
            &writes_by_value,
        );
        for value in actual.intersection(&covered_by_values) {
            findings.ancestors += 1;
            findings.add_example(format!(
                "{key}: value {value} is still a sibling of a value that replaced it"
            ));
        }
        // A delete leaves no visible value, so any delete that may have been applied explains the absence of
        // the values that it covers.
        let deletes = writes
            .iter()
            .filter(|write| write.value.is_none() && write.outcome != Outcome::NotApplied);
        let covered_by_deletes = covered(deletes, &writes_by_value);
        for (value, write) in &writes_by_value {
            if write.outcome != Outcome::Acknowledged {
                continue;
            }
            findings.acknowledged += 1;
            let is_accounted_for = actual.contains(value)
                || covered_by_values.contains(value)
                || covered_by_deletes.contains(value);
            if !is_accounted_for {
                findings.lost += 1;
                findings.add_example(format!("{key}: value {value} is lost; found {actual:?}"));
            }
        }
    }

    /// Checks a counter's final value, which is `None` if the counter does not exist. Every acknowledged
    /// increment must count exactly once, and an increment with an unknown outcome at most once.
    pub fn check_counter(&self, counter: &str, actual: Option<i64>, findings: &mut Findings) {
        let increments = self.counters.get(counter).map_or(&[][..], Vec::as_slice);
        let sum = |outcome: Outcome, filter: fn(i64) -> bool| -> i64 {
            let matching = increments
                .iter()
                .filter(|(amount, recorded)| *recorded == outcome && filter(*amount));
            matching.map(|(amount, _)| amount).sum()
        };
        let acknowledged = sum(Outcome::Acknowledged, |_| true);
        let min = acknowledged + sum(Outcome::Unknown, |amount| amount < 0);
        let max = acknowledged + sum(Outcome::Unknown, |amount| amount > 0);
        let value = actual.unwrap_or(0);
        findings.counters += 1;
        if !(min..=max).contains(&value) {
            findings.miscounted += 1;
            findings.add_example(format!(
                "counter {counter} is {actual:?} and should be {min} to {max}"
            ));
        }
    }
}

impl Findings {
    /// Returns true if there are no violations and at least one acknowledged put was checked.
    pub fn is_clean(&self) -> bool {
        self.is_lossless() && self.ancestors == 0
    }

    /// Like [`Findings::is_clean`], but allows obsolete siblings. These occur when a coordinator dies: the
    /// client retries the write on another coordinator and then overwrites the result, and the first
    /// coordinator later returns with its own version of the write.
    pub fn is_lossless(&self) -> bool {
        self.acknowledged > 0 && self.lost + self.phantoms + self.miscounted == 0
    }

    fn add_example(&mut self, text: String) {
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(text);
        }
    }
}

/// Returns all values that `writes` have seen, directly or transitively.
fn covered<'a>(
    writes: impl Iterator<Item = &'a Write>,
    writes_by_value: &BTreeMap<ValueId, &'a Write>,
) -> BTreeSet<ValueId> {
    let mut covered = BTreeSet::new();
    let mut pending: Vec<ValueId> = writes.flat_map(|write| &write.observed).copied().collect();
    while let Some(value) = pending.pop() {
        if covered.insert(value) {
            pending.extend(
                writes_by_value
                    .get(&value)
                    .iter()
                    .flat_map(|write| &write.observed),
            );
        }
    }
    covered
}

#[cfg(test)]
mod tests {
    use super::*;
    use Outcome::{Acknowledged, NotApplied, Unknown};

    fn history(writes: &[(Option<ValueId>, &[ValueId], Outcome)]) -> History {
        let mut history = History::default();
        for (value, observed, outcome) in writes {
            let write = Write {
                value: *value,
                observed: observed.to_vec(),
                outcome: *outcome,
            };
            history.write("k", write);
        }
        history
    }

    /// Returns the numbers of lost, phantom and obsolete values.
    fn count_violations(history: &History, actual: &[ValueId]) -> (u64, u64, u64) {
        let mut findings = Findings::default();
        history.check_key("k", &actual.iter().copied().collect(), &mut findings);
        (findings.lost, findings.phantoms, findings.ancestors)
    }

    #[test]
    fn missing_acknowledged_value_is_reported_as_lost() {
        let two = history(&[(Some(1), &[], Acknowledged), (Some(2), &[], Acknowledged)]);
        assert_eq!(count_violations(&two, &[1, 2]), (0, 0, 0));
        assert_eq!(count_violations(&two, &[2]), (1, 0, 0));
        assert_eq!(count_violations(&two, &[]), (2, 0, 0));
    }

    #[test]
    fn value_is_superseded_transitively_through_writes_of_unknown_outcome() {
        let chain = history(&[
            (Some(1), &[], Acknowledged),
            (Some(2), &[1], Unknown),
            (Some(3), &[2], Acknowledged),
        ]);
        assert_eq!(count_violations(&chain, &[3]), (0, 0, 0));
        // The write with the unknown outcome is present, but the later acknowledged write is missing.
        assert_eq!(count_violations(&chain, &[2]), (1, 0, 0));
        // A put that did not survive covers nothing.
        let unseen = history(&[(Some(1), &[], Acknowledged), (Some(2), &[1], Unknown)]);
        assert_eq!(count_violations(&unseen, &[]), (1, 0, 0));
        assert_eq!(count_violations(&unseen, &[1]), (0, 0, 0));
    }

    #[test]
    fn ancestor_returned_with_its_descendant_is_reported() {
        let pair = history(&[(Some(1), &[], Acknowledged), (Some(2), &[1], Acknowledged)]);
        assert_eq!(count_violations(&pair, &[1, 2]), (0, 0, 1));
        let mut findings = Findings::default();
        pair.check_key("k", &BTreeSet::from([1, 2]), &mut findings);
        assert!(findings.is_lossless() && !findings.is_clean());
    }

    #[test]
    fn delete_supersedes_only_the_values_it_observed() {
        let with_delete = |outcome| {
            history(&[
                (Some(1), &[], Acknowledged),
                (Some(2), &[], Acknowledged),
                (None, &[1], outcome),
            ])
        };
        assert_eq!(count_violations(&with_delete(Acknowledged), &[2]), (0, 0, 0));
        assert_eq!(count_violations(&with_delete(Unknown), &[2]), (0, 0, 0));
        assert_eq!(count_violations(&with_delete(NotApplied), &[2]), (1, 0, 0));
        assert_eq!(count_violations(&with_delete(Acknowledged), &[]), (1, 0, 0));
    }

    #[test]
    fn unwritten_and_rejected_values_are_reported_as_phantoms() {
        let rejected = history(&[(Some(1), &[], NotApplied), (Some(2), &[], Unknown)]);
        assert_eq!(count_violations(&rejected, &[2]), (0, 0, 0));
        assert_eq!(count_violations(&rejected, &[1, 9]), (0, 2, 0));
    }

    #[test]
    fn counter_must_lie_between_acknowledged_and_possibly_applied_totals() {
        let mut history = History::default();
        for (amount, outcome) in [
            (5, Acknowledged),
            (-2, Acknowledged),
            (4, Unknown),
            (7, NotApplied),
        ] {
            history.increment("c", amount, outcome);
        }
        let miscounts = |actual| {
            let mut findings = Findings::default();
            history.check_counter("c", actual, &mut findings);
            findings.miscounted
        };
        assert_eq!([Some(3), Some(7)].map(miscounts), [0, 0]);
        assert_eq!([Some(2), Some(8), Some(10), None].map(miscounts), [1, 1, 1, 1]);
        assert_eq!(
            [Acknowledged, Unknown, NotApplied].map(|outcome| history.count(outcome)),
            [2, 1, 1]
        );
    }

    #[test]
    fn findings_without_checked_keys_are_not_clean() {
        assert!(!Findings::default().is_clean());
        let mut findings = Findings::default();
        let single = history(&[(Some(1), &[], Acknowledged)]);
        single.check_key("k", &BTreeSet::from([1]), &mut findings);
        assert!(findings.is_clean());
        single.check_key("k", &BTreeSet::new(), &mut findings);
        assert!(!findings.is_lossless() && findings.examples.len() == 1);
    }
}
