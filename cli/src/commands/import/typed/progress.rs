//! Determines which updates of a large set or map are still missing, after an interruption or a concurrent
//! write.

use std::collections::HashSet;

use bytes::Bytes;
use dynamo_client::Typed;
use dynamo_core::crdt::LeafType;

use super::{Edit, Step, changes, split};

/// Returns the remaining updates if `current` is an unfinished copy of `desired`: it has all entries of the
/// first updates, and no entry of the other updates. Entries that the application has added do not matter.
pub(super) fn remaining_updates(current: &Typed, desired: &Typed) -> Option<Vec<Step>> {
    let all = without_stored(split(changes(None, desired)?.all), &Typed::Map(Vec::new()));
    let remaining = without_stored(all.clone(), current);
    ((1..all.len()).contains(&remaining.len()) && all.ends_with(&remaining)).then_some(remaining)
}

/// Removes the set members and map fields that `current` already has from `steps`, which build a new value.
pub(super) fn without_stored(mut steps: Vec<Step>, current: &Typed) -> Vec<Step> {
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
    for step in &mut steps {
        step.retain_mut(|(name, edit)| {
            let leaf_type = match edit {
                Edit::Add(added) => {
                    added.retain(|member| !members.contains(&(name.clone(), member.clone())));
                    return !added.is_empty();
                }
                Edit::Increment(_) => LeafType::Counter,
                Edit::Flag(true) => LeafType::Flag,
                Edit::Register(_) => LeafType::Register,
                // A map stores no field for a disabled flag or an empty set.
                Edit::Flag(false) | Edit::Remove(_) | Edit::Drop => return false,
            };
            !fields.contains(&(name.clone(), leaf_type as u8))
        });
    }
    steps.retain(|step| !step.is_empty());
    steps
}

#[cfg(test)]
mod tests {
    use super::{super::scatter, *};

    fn names(count: u32) -> impl Iterator<Item = Bytes> {
        (0..count).map(|number| number.to_string().into())
    }

    #[test]
    fn only_whole_updates_of_a_large_value_count_as_unfinished() {
        let map =
            |names: Vec<Bytes>| Typed::Map(names.into_iter().map(|name| (name, Typed::Counter(1))).collect());
        let kinds: [fn(Vec<Bytes>) -> Typed; 2] = [Typed::Set, map];
        for value in kinds {
            for extra in [None, Some(Bytes::from("added by the application"))] {
                let remaining = [0, 149, 150, 151, 300, 450].map(|count| {
                    let written = scatter(names(450).collect(), |name| name).into_iter().take(count);
                    let current = value(written.chain(extra.clone()).collect());
                    remaining_updates(&current, &value(names(450).collect())).map(|steps| steps.len())
                });
                assert_eq!(remaining, [None, None, Some(2), None, Some(1), None]);
            }
            for count in 0..201 {
                let [edited, original] = [count, 201].map(|count| value(names(count).collect()));
                assert_eq!(remaining_updates(&edited, &original), None, "{count}");
            }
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
            [expected]
        );
    }
}
