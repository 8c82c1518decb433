//! Combines the votes of a region's members into the one vote with which that region takes part in a round.

use super::{GcRejection, GcTarget, GcVote};

/// Returns a region's vote on one key in the `Agree` or `Prepare` phase, given the votes of all its primaries.
pub fn combine_votes(target: GcTarget, votes: impl IntoIterator<Item = GcVote>) -> GcVote {
    let (mut has_record, mut is_at_target, mut marked) = (false, false, false);
    for vote in votes {
        match vote {
            GcVote::Rejects(_) => return vote,
            GcVote::AtTarget => is_at_target = true,
            GcVote::Agrees { marked: is_marked } => (has_record, marked) = (true, marked || is_marked),
        }
    }
    match (has_record, is_at_target) {
        (false, false) => GcVote::Rejects(GcRejection::NoResponse),
        (false, true) => GcVote::AtTarget,
        // See "Liveness" in the documentation of the parent module.
        (true, true) if target != GcTarget::Absent && !marked => GcVote::Rejects(GcRejection::Differs),
        (true, _) => GcVote::Agrees { marked },
    }
}

/// Returns a region's result for one key in the `Commit` phase, given the results of all its primaries.
///
/// A primary that was already at the target has no mark. If a mark is missing for another reason, the record
/// spreads again and a later round removes it.
pub fn combine_commits(results: impl IntoIterator<Item = GcVote>) -> GcVote {
    let mut combined = GcVote::Rejects(GcRejection::NotMarked);
    for result in results {
        match result {
            GcVote::Rejects(GcRejection::NotMarked) => {}
            GcVote::Rejects(_) => return result,
            GcVote::Agrees { .. } | GcVote::AtTarget => combined = result,
        }
    }
    combined
}

#[cfg(test)]
mod tests {
    use super::*;

    const YES: GcVote = GcVote::Agrees { marked: false };
    const MARKED: GcVote = GcVote::Agrees { marked: true };
    const DONE: GcVote = GcVote::AtTarget;
    const BUSY: GcVote = GcVote::Rejects(GcRejection::NotQuiet);
    const UNMARKED: GcVote = GcVote::Rejects(GcRejection::NotMarked);

    #[test]
    fn region_agrees_only_if_no_primary_rejects() {
        let truncated = GcTarget::Truncated(1);
        for (target, votes, expected) in [
            (GcTarget::Absent, vec![YES, YES, YES], YES),
            (GcTarget::Absent, vec![YES, DONE, BUSY], BUSY),
            (GcTarget::Absent, vec![DONE, YES, DONE], YES),
            (GcTarget::Absent, vec![DONE, DONE, DONE], DONE),
            (GcTarget::Absent, vec![], GcVote::Rejects(GcRejection::NoResponse)),
            (truncated, vec![YES, DONE], GcVote::Rejects(GcRejection::Differs)),
            (truncated, vec![MARKED, YES, DONE], MARKED),
        ] {
            assert_eq!(
                combine_votes(target, votes.clone()),
                expected,
                "{target:?} {votes:?}"
            );
        }
    }

    #[test]
    fn commit_succeeds_despite_primaries_without_the_record() {
        let silent = GcVote::Rejects(GcRejection::NoResponse);
        assert_eq!(combine_commits([YES, UNMARKED]), YES);
        assert_eq!(combine_commits([UNMARKED, UNMARKED]), UNMARKED);
        assert_eq!(combine_commits([YES, silent]), silent);
    }
}
