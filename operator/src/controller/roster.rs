//! Pure: the members, the ring, and the change that the spec asks for. A pass works them out once, and the
//! preview, the budget and the plan all use that result.

use std::sync::Arc;

use dynamo_core::ring::Placement;

use super::{
    change::{NextRing, change},
    members::{MemberView, members},
    observe::Observed,
    validate::ValidatedCluster,
};

#[derive(Clone, Debug)]
pub struct Roster<'a> {
    /// Every planned member, in order.
    pub members: Vec<MemberView<'a>>,
    /// The ring, if it is this cluster's.
    pub ring: Option<Arc<Placement>>,
    pub change: NextRing,
}

impl<'a> Roster<'a> {
    pub fn of(cluster: &'a ValidatedCluster, observed: &'a Observed) -> Self {
        let members = members(cluster, observed);
        let ring = observed.ring.clone();
        let ring = ring.filter(|ring| ring.ring().cluster_id() == cluster.cluster_id);
        let change = change(cluster, observed, &members, ring.as_deref());
        Self {
            members,
            ring,
            change,
        }
    }
}
