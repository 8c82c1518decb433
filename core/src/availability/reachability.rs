//! Groups the members that compute the same cluster-wide availability.
//!
//! A member computes the availability from its rings and the statuses of the members that it can reach, which
//! costs one request per member. A caller that needs every member's result therefore requests it from only
//! one member of each group.

use std::collections::{BTreeMap, BTreeSet};

/// The local state that determines a member's result for the cluster-wide availability.
#[derive(Clone, Debug)]
pub struct ReachabilityReport<'a, R> {
    pub member: &'a str,
    /// Identifies the member's cluster and rings.
    pub rings: R,
    /// The members that this member's failure detector considers unreachable.
    pub unreached: Vec<&'a str>,
}

/// Groups the members that use the same rings and reach the same members. Returns each group as ascending
/// indexes into `reports`, which must have an entry for every member that responded to the caller.
///
/// Members without an entry are presumed to be down, and do not separate groups: a status request to such a
/// member fails whether or not the sender's failure detector has noticed the outage yet.
pub fn group_by_reachability<R: Ord>(reports: &[ReachabilityReport<'_, R>]) -> Vec<Vec<usize>> {
    let running: BTreeSet<&str> = reports.iter().map(|report| report.member).collect();
    let mut groups: BTreeMap<(&R, BTreeSet<&str>), Vec<usize>> = BTreeMap::new();
    for (index, report) in reports.iter().enumerate() {
        let unreached = report.unreached.iter().copied();
        let unreached = unreached.filter(|member| running.contains(member)).collect();
        groups.entry((&report.rings, unreached)).or_default().push(index);
    }
    groups.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rings_and_broken_links_separate_groups_but_stopped_members_do_not() {
        let report = |member, rings, unreached: &[&'static str]| ReachabilityReport {
            member,
            rings,
            unreached: unreached.to_vec(),
        };
        let groups = group_by_reachability(&[
            report("a", 1, &[]),
            report("b", 1, &["stopped"]),
            report("c", 1, &["a", "b"]),
            report("d", 1, &["b", "stopped", "a"]),
            report("e", 2, &[]),
        ]);
        assert_eq!(groups, [vec![0, 1], vec![2, 3], vec![4]]);
    }
}
