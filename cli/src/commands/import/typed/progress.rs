//! Determines which updates of a large set or map are still missing, after an interruption or a concurrent
//! write.

use std::collections::HashSet;

use bytes::Bytes;
use dynamo_client::Typed;
use dynamo_core::crdt::LeafType;

use super::{Edit, Step, changes, split};

/// The least difference between the stored shares of the first and the last updates of an unfinished copy.
///
/// Each update is a pseudo-random subset of at least 100 entries, so a client's changes affect all updates alike.
/// By Hoeffding's inequality, they cause such a difference with a probability of about 1e-11.
const SHARE_GAP_MIN: f64 = 0.5;

/// The updates that complete a value, or the reason why completing it could give a wrong result.
pub(super) type Completion = Result<Vec<Step>, &'static str>;

/// Returns the remaining updates if `current` is an unfinished copy of `desired`: it has far more entries of the
/// first updates than of the others.
pub(super) fn remaining_updates(current: &Typed, desired: &Typed) -> Option<Completion> {
    let mut all = split(changes(None, desired)?.all);
    let stored = StoredEntries::new(current);
    let shares: Vec<f64> = all.iter().map(|step| stored.share_of(step)).collect();
    let written = shares
        .iter()
        .position(|share| shares[0] - share >= SHARE_GAP_MIN)?;
    if all[..written]
        .iter()
        .flatten()
        .any(|(name, edit)| !stored.has(name, edit))
    {
        return Some(Err("it lacks entries that a client may have removed"));
    }
    Some(without_stored(all.split_off(written), current))
}

/// Removes the set members and map fields that `current` already has from `steps`, which build a new value.
pub(super) fn without_stored(mut steps: Vec<Step>, current: &Typed) -> Completion {
    let stored = StoredEntries::new(current);
    let is_incremented =
        |(name, edit): &(Bytes, Edit)| matches!(edit, Edit::Increment(_)) && stored.has(name, edit);
    if steps.iter().flatten().any(is_incremented) {
        return Err("a client has incremented a counter whose value may not be written yet");
    }
    for step in &mut steps {
        step.retain_mut(|(name, edit)| {
            if let Edit::Add(added) = edit {
                added.retain(|member| !stored.has_member(name, member));
            }
            !stored.has(name, edit)
        });
    }
    steps.retain(|step| !step.is_empty());
    Ok(steps)
}

/// The fields and set members of a value. A value that is not a map counts as one field with an empty name.
struct StoredEntries {
    fields: HashSet<(Bytes, u8)>,
    members: HashSet<(Bytes, Bytes)>,
}

impl StoredEntries {
    fn new(current: &Typed) -> Self {
        let leaves: Vec<(Bytes, &Typed)> = match current {
            Typed::Map(fields) => fields.iter().map(|(name, value)| (name.clone(), value)).collect(),
            value => vec![(Bytes::new(), value)],
        };
        let (mut fields, mut members) = (HashSet::new(), HashSet::new());
        for (name, value) in leaves {
            let leaf_type = match value {
                Typed::Counter(_) => LeafType::Counter,
                Typed::Flag(_) => LeafType::Flag,
                Typed::Register(_) => LeafType::Register,
                Typed::Set(_) | Typed::Map(_) => LeafType::Set,
            };
            let set = value.set().unwrap_or_default();
            members.extend(set.iter().map(|member| (name.clone(), member.clone())));
            fields.insert((name, leaf_type as u8));
        }
        Self { fields, members }
    }

    fn has_member(&self, name: &Bytes, member: &Bytes) -> bool {
        self.members.contains(&(name.clone(), member.clone()))
    }

    /// Returns true if the value has all entries that `edit` creates.
    fn has(&self, name: &Bytes, edit: &Edit) -> bool {
        let leaf_type = match edit {
            Edit::Add(added) => return added.iter().all(|member| self.has_member(name, member)),
            Edit::Increment(_) => LeafType::Counter,
            Edit::Flag(true) => LeafType::Flag,
            Edit::Register(_) => LeafType::Register,
            // A map stores no field for a disabled flag or an empty set.
            Edit::Flag(false) | Edit::Remove(_) | Edit::Drop => return true,
        };
        self.fields.contains(&(name.clone(), leaf_type as u8))
    }

    /// Returns the share of an update that is stored, from 0 to 1. All of its operations have the same weight.
    fn share_of(&self, step: &Step) -> f64 {
        let share = |(name, edit): &(Bytes, Edit)| match edit {
            Edit::Add(added) => {
                added
                    .iter()
                    .filter(|member| self.has_member(name, member))
                    .count() as f64
                    / added.len() as f64
            }
            _ => f64::from(self.has(name, edit)),
        };
        step.iter().map(share).sum::<f64>() / step.len() as f64
    }
}

#[cfg(test)]
mod tests {
    use super::{super::scatter, *};

    fn names(count: u32) -> impl Iterator<Item = Bytes> {
        (0..count).map(|number| number.to_string().into())
    }

    #[test]
    fn unfinished_value_is_recognized_despite_additions_and_removals() {
        let map =
            |names: Vec<Bytes>| Typed::Map(names.into_iter().map(|name| (name, Typed::Flag(true))).collect());
        let kinds: [fn(Vec<Bytes>) -> Typed; 2] = [Typed::Set, map];
        for value in kinds {
            for extra in [None, Some(Bytes::from("added by the application"))] {
                let remaining = [0, 149, 150, 151, 300, 449, 450].map(|count| {
                    let written = scatter(names(450).collect()).into_iter().take(count);
                    let current = value(written.chain(extra.clone()).collect());
                    remaining_updates(&current, &value(names(450).collect()))
                        .map(|steps| steps.map(|steps| steps.len()).map_err(drop))
                });
                assert_eq!(
                    remaining,
                    [
                        None,
                        Some(Err(())),
                        Some(Ok(2)),
                        Some(Ok(2)),
                        Some(Ok(1)),
                        None,
                        None
                    ]
                );
            }
            for count in 0..201 {
                let [edited, original] = [count, 201].map(|count| value(names(count).collect()));
                assert_eq!(remaining_updates(&edited, &original), None, "{count}");
            }
        }
    }

    #[test]
    fn copy_that_ends_within_an_update_is_unfinished() {
        // An earlier version of the file had other updates, and slightly different members.
        let written = scatter(names(450).collect()).into_iter().take(226).skip(1);
        let current = Typed::Set(
            written
                .chain(scatter(names(450).collect()).split_off(440))
                .collect(),
        );
        assert!(remaining_updates(&current, &Typed::Set(names(450).collect())).is_some());
    }

    #[test]
    fn removal_of_a_field_that_spans_updates_does_not_count_as_unfinished() {
        let fields = ["a", "b"].map(|name| (Bytes::from(name), Typed::Set(names(21_000).collect())));
        for field in &fields {
            let (current, desired) = (Typed::Map(vec![field.clone()]), Typed::Map(fields.to_vec()));
            assert_eq!(remaining_updates(&current, &desired), None);
        }
    }

    #[test]
    fn concurrently_written_entries_are_skipped() {
        let desired = Typed::Map(vec![
            ("f".into(), Typed::Flag(false)),
            ("n".into(), Typed::Counter(1)),
            ("r".into(), Typed::Register("old".into())),
            ("s".into(), Typed::Set(names(2).collect())),
        ]);
        let current = Typed::Map(vec![
            ("n".into(), Typed::Flag(true)),
            ("r".into(), Typed::Register("new".into())),
            ("s".into(), Typed::Set(names(1).collect())),
        ]);
        let expected: Step = vec![
            ("n".into(), Edit::Increment(1)),
            ("s".into(), Edit::Add(vec!["1".into()])),
        ];
        assert_eq!(
            without_stored(split(changes(None, &desired).unwrap().all), &current),
            Ok(vec![expected])
        );
        let incremented = Typed::Map(vec![("n".into(), Typed::Counter(1))]);
        assert!(without_stored(split(changes(None, &desired).unwrap().all), &incremented).is_err());
    }

    #[test]
    fn disabled_flags_do_not_count_towards_the_size_of_an_update() {
        let flags = names(450)
            .zip(0..)
            .map(|(name, number)| (name, Typed::Flag(number < 5)));
        let steps = split(changes(None, &Typed::Map(flags.collect())).unwrap().all);
        assert_eq!(steps.iter().map(Vec::len).collect::<Vec<_>>(), [5]);
    }
}
