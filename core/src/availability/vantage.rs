//! Groups the members that compute the same cluster-wide availability.
//!
//! A member computes the availability from its rings and the statuses of the members that it can reach, which
//! costs one request per member. A caller that needs every member's result therefore requests it from only
//! one member of each group.

use std::collections::{BTreeMap, BTreeSet};

/// The local state that determines a member's result for the cluster-wide availability.
#[derive(Clone, Debug)]
pub struct Vantage<'a, R> {
    pub member: &'a str,
    /// Identifies the member's cluster and rings.
    pub rings: R,
    /// The members that this member's failure detector considers unreachable.
    pub unreached: Vec<&'a str>,
}

/// Groups the members that use the same rings and reach the same members. Returns each group as ascending
/// indexes into `vantages`, which must have an entry for every member that responded to the caller.
///
/// Members without an entry are presumed to be down, and do not separate groups: a status request to such a
/// member fails whether or not the sender's failure detector has noticed the outage yet.
pub fn group_by_vantage<R: Ord>(vantages: &[Vantage<'_, R>]) -> Vec<Vec<usize>> {
    let running: BTreeSet<&str> = vantages.iter().map(|vantage| vantage.member).collect();
    let mut groups: BTreeMap<(&R, BTreeSet<&str>), Vec<usize>> = BTreeMap::new();
    for (index, vantage) in vantages.iter().enumerate() {
        let unreached = vantage.unreached.iter().copied();
        let unreached = unreached.filter(|member| running.contains(member)).collect();
        groups.entry((&vantage.rings, unreached)).or_default().push(index);
    }
    groups.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rings_and_broken_links_separate_groups_but_stopped_members_do_not() {
        let vantage = |member, rings, unreached: &[&'static str]| Vantage {
            member,
            rings,
            unreached: unreached.to_vec(),
        };
        let groups = group_by_vantage(&[
            vantage("a", 1, &[]),
            vantage("b", 1, &["stopped"]),
            vantage("c", 1, &["a", "b"]),
            vantage("d", 1, &["b", "stopped", "a"]),
            vantage("e", 2, &[]),
        ]);
        assert_eq!(groups, [vec![0, 1], vec![2, 3], vec![4]]);
    }
}
