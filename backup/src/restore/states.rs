//! Combines the restore states that the members report.

use dynamo_proto::admin::{RestoringResponse, restoring_response::Stage};

/// Returns the ID of the restore that a member has completed, unless a different restore is in progress. A
/// completed restore must not be cancelled, because that member can no longer remove its records.
pub(super) fn completed_id(states: &[RestoringResponse]) -> Option<u64> {
    let id = states
        .iter()
        .find(|state| state.stage() == Stage::Over)?
        .restore_id;
    let is_in_other_restore = |state: &RestoringResponse| {
        state.restore_id != id && !matches!(state.stage(), Stage::Unspecified | Stage::Over)
    };
    (!states.iter().any(is_in_other_restore)).then_some(id)
}

/// Returns the state that determines the next step, or `None` if no member reports a restore.
pub(super) fn cluster_state(states: &[RestoringResponse]) -> Option<&RestoringResponse> {
    let is_complete = completed_id(states).is_some();
    let priority = |stage| match stage {
        Stage::Unspecified => 0,
        Stage::Over if !is_complete => 1,
        Stage::Filled => 2,
        Stage::Filling => 3,
        // A member that has lost its disk stays in `Filling` while the others complete the restore.
        Stage::Over => 4,
        Stage::CalledOff => 5,
    };
    states
        .iter()
        .filter(|state| state.restore_id != 0)
        .max_by_key(|state| (priority(state.stage()), !state.backup.is_empty()))
}

#[cfg(test)]
mod tests {
    use super::{Stage::*, *};

    #[test]
    fn completion_on_one_member_overrides_only_the_progress_of_the_same_restore() {
        let state = |(restore_id, stage): (u64, Stage)| RestoringResponse {
            restore_id,
            stage: stage.into(),
            backup: String::new(),
        };
        for (expected, other) in [
            ((1, Over), (1, Filling)),
            ((1, Over), (1, Filled)),
            ((1, Over), (0, Unspecified)),
            ((1, Filling), (1, Filled)),
            ((1, CalledOff), (1, Over)),
            ((1, CalledOff), (2, Filling)),
            ((2, Filling), (1, Over)),
            ((2, Filled), (1, Over)),
        ] {
            for states in [[expected, other], [other, expected]] {
                assert_eq!(
                    cluster_state(&states.map(state)),
                    Some(&state(expected)),
                    "{states:?}"
                );
            }
        }
        assert_eq!(cluster_state(&[state((0, Unspecified))]), None);
    }
}
