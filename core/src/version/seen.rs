//! Sets of dots, stored as version vectors (vector clocks) that may have gaps.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::dot::{Actor, COUNTER_MAX, Dot};

/// A set of dots: the writes known to a record, a reader or a context.
///
/// Stored per actor as runs of consecutive counters. A record that has missed no write has one run per actor,
/// starting at 1, which is a plain version vector (§4.4). Dots after a gap form separate runs, which are
/// coalesced when the gap closes. The representation is canonical, so equal sets compare equal.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Seen {
    /// The known writes of each actor (writer), as runs of consecutive counters. Invariant: each actor's runs
    /// are non-empty, ascending, and separated by a gap of at least 1.
    actors: BTreeMap<Actor, Vec<CounterRange>>,
}

/// Consecutive counters of one actor, both ends included; `1 <= first <= last <=` [`COUNTER_MAX`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CounterRange {
    /// The first vector clock counter in the run, inclusive.
    pub first: u64,
    /// The last vector clock counter in the run, inclusive.
    pub last: u64,
}

/// The dots of one actor in a [`Seen`], as a version vector with exceptions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SeenEntry<'a> {
    pub actor: Actor,
    /// The actor's vector clock entry: all of its writes `1..=counter` are known. 0 if counter 1 is missing.
    pub counter: u64,
    /// The ranges of the actor's known write counters that follow the first missing write.
    pub beyond: &'a [CounterRange],
}

/// Looks up dots in a [`Seen`], and caches the counters of the last actor.
pub(crate) struct SeenCursor<'a> {
    seen: &'a Seen,
    last: Option<(Actor, &'a [CounterRange])>,
}

impl SeenCursor<'_> {
    /// Like [`Seen::contains`].
    pub(crate) fn contains(&mut self, dot: &Dot) -> bool {
        let runs = match self.last {
            Some((actor, runs)) if actor == dot.actor => runs,
            _ => self.seen.actors.get(&dot.actor).map_or(&[][..], Vec::as_slice),
        };
        self.last = Some((dot.actor, runs));
        runs_contain(runs, dot.counter)
    }
}

impl Seen {
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns true if the set has no dots.
    pub fn is_empty(&self) -> bool {
        self.actors.is_empty()
    }

    /// Returns true if the set contains `dot`.
    pub fn contains(&self, dot: &Dot) -> bool {
        self.actors
            .get(&dot.actor)
            .is_some_and(|runs| runs_contain(runs, dot.counter))
    }

    /// Returns a cursor for many lookups, most of which have the same actor as the previous one.
    pub(crate) fn cursor(&self) -> SeenCursor<'_> {
        SeenCursor {
            seen: self,
            last: None,
        }
    }

    /// Adds a dot. Returns false if the dot was already present, or if its counter is outside
    /// `1..=`[`COUNTER_MAX`]. No node issues such a dot, and it is not added.
    pub fn insert(&mut self, dot: Dot) -> bool {
        if !(1..=COUNTER_MAX).contains(&dot.counter) {
            return false;
        }
        add_run(
            self.actors.entry(dot.actor).or_default(),
            CounterRange {
                first: dot.counter,
                last: dot.counter,
            },
        )
    }

    /// Adds `last` and all earlier dots of its actor. Adds nothing if the counter is out of range.
    pub fn insert_up_to(&mut self, last: Dot) {
        if (1..=COUNTER_MAX).contains(&last.counter) {
            let run = CounterRange {
                first: 1,
                last: last.counter,
            };
            add_run(self.actors.entry(last.actor).or_default(), run);
        }
    }

    /// Adds all dots of `other`. Returns true if the set grew.
    pub fn union(&mut self, other: &Self) -> bool {
        let mut grown = false;
        for (actor, other_runs) in &other.actors {
            let own_runs = self.actors.entry(*actor).or_default();
            if own_runs.is_empty() {
                own_runs.clone_from(other_runs);
                grown = true;
            } else {
                for run in other_runs {
                    grown |= add_run(own_runs, *run);
                }
            }
        }
        grown
    }

    /// Returns the highest counter of `actor`, or 0 if the set has no dot of that actor.
    pub fn counter_max(&self, actor: Actor) -> u64 {
        self.actors
            .get(&actor)
            .and_then(|runs| runs.last())
            .map_or(0, |run| run.last)
    }

    /// Returns the dots of this set that are not in `other`.
    #[must_use]
    pub fn without(&self, other: &Self) -> Self {
        let mut actors = BTreeMap::new();
        for (actor, runs) in &self.actors {
            let holes = other.actors.get(actor).map_or(&[][..], Vec::as_slice);
            let remaining = runs_without(runs, holes);
            if !remaining.is_empty() {
                actors.insert(*actor, remaining);
            }
        }
        Self { actors }
    }

    /// Returns true if the sets have a dot in common.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.without(other) != *self
    }

    /// Returns this set without the dots of the `dropped` actors.
    pub(crate) fn without_actors(&self, dropped: &BTreeSet<Actor>) -> Self {
        let retained = self.actors.iter().filter(|(actor, _)| !dropped.contains(actor));
        Self {
            actors: retained.map(|(actor, runs)| (*actor, runs.clone())).collect(),
        }
    }

    /// Returns the actors (writers) of the vector clock in ascending order.
    pub fn actors(&self) -> impl ExactSizeIterator<Item = Actor> {
        self.actors.keys().copied()
    }

    /// Returns true if this set contains every dot of `other`, including when the sets are equal. Paper:
    /// §4.4, "descendant".
    pub fn descends(&self, other: &Self) -> bool {
        other.actors.iter().all(|(actor, other_runs)| {
            self.actors.get(actor).is_some_and(|own_runs| {
                // Runs are never adjacent, so a covered run lies entirely within a single run.
                other_runs.iter().all(|run| {
                    covering(own_runs, run.first).is_some_and(|covering_run| covering_run.last >= run.last)
                })
            })
        })
    }

    /// Returns the set as a version vector with exceptions, in actor order.
    pub fn entries(&self) -> impl ExactSizeIterator<Item = SeenEntry<'_>> {
        self.actors.iter().map(|(actor, runs)| match runs.split_first() {
            Some((CounterRange { first: 1, last }, beyond)) => SeenEntry {
                actor: *actor,
                counter: *last,
                beyond,
            },
            _ => SeenEntry {
                actor: *actor,
                counter: 0,
                beyond: runs,
            },
        })
    }

    /// Returns each actor's ranges of known write counters, in actor order.
    pub(super) fn runs(&self) -> impl ExactSizeIterator<Item = (&Actor, &[CounterRange])> {
        self.actors.iter().map(|(actor, runs)| (actor, runs.as_slice()))
    }

    /// Builds a vector clock from each actor's validated ranges of write counters. The caller must uphold the
    /// invariant of the `actors` field.
    pub(super) fn from_runs(actors: BTreeMap<Actor, Vec<CounterRange>>) -> Self {
        debug_assert!(actors.values().all(|runs| {
            runs.windows(2).all(|pair| pair[0].last + 1 < pair[1].first)
                && runs
                    .iter()
                    .all(|run| 1 <= run.first && run.first <= run.last && run.last <= COUNTER_MAX)
                && !runs.is_empty()
        }));
        Self { actors }
    }
}

impl FromIterator<Dot> for Seen {
    fn from_iter<I: IntoIterator<Item = Dot>>(dots: I) -> Self {
        let mut seen = Self::new();
        for dot in dots {
            seen.insert(dot);
        }
        seen
    }
}

impl fmt::Debug for Seen {
    /// Formats the set as `{0000000000000001.0: 1..=3, 5}`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(&self.actors).finish()
    }
}

impl fmt::Debug for CounterRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last {
            write!(f, "{}", self.first)
        } else {
            write!(f, "{}..={}", self.first, self.last)
        }
    }
}

/// Returns the run that contains `counter`.
fn covering(runs: &[CounterRange], counter: u64) -> Option<CounterRange> {
    let after = runs.partition_point(|run| run.first <= counter);
    after
        .checked_sub(1)
        .map(|index| runs[index])
        .filter(|run| counter <= run.last)
}

fn runs_contain(runs: &[CounterRange], counter: u64) -> bool {
    covering(runs, counter).is_some()
}

/// Returns `runs` minus `holes`. Both must be in ascending order.
fn runs_without(runs: &[CounterRange], holes: &[CounterRange]) -> Vec<CounterRange> {
    let mut remaining = Vec::new();
    for run in runs {
        let mut first = run.first;
        let from = holes.partition_point(|hole| hole.last < run.first);
        for hole in holes[from..].iter().take_while(|hole| hole.first <= run.last) {
            if first < hole.first {
                remaining.push(CounterRange {
                    first,
                    last: hole.first - 1,
                });
            }
            first = hole.last + 1;
        }
        if first <= run.last {
            remaining.push(CounterRange {
                first,
                last: run.last,
            });
        }
    }
    remaining
}

/// Inserts a run, coalescing it with overlapping and adjacent runs. Returns true if it added a new counter.
fn add_run(runs: &mut Vec<CounterRange>, run: CounterRange) -> bool {
    // The runs in `start..end` overlap the new run or are adjacent to it.
    let start = runs.partition_point(|other| other.last + 1 < run.first);
    let end = runs.partition_point(|other| other.first <= run.last + 1);
    let joined = match runs.get(start..end) {
        Some([only]) if only.first <= run.first && run.last <= only.last => return false,
        Some([first, .., last]) => CounterRange {
            first: run.first.min(first.first),
            last: run.last.max(last.last),
        },
        Some([only]) => CounterRange {
            first: run.first.min(only.first),
            last: run.last.max(only.last),
        },
        _ => run,
    };
    runs.splice(start..end, [joined]);
    true
}
