//! Ring transitions on the fake nodes. They have the same three steps as on real nodes, and the test controls
//! when each step happens.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use dynamo_core::{
    ring::{DesiredRing, Member, Placement, Plan, Ring, plan},
    types::{ClusterId, MemberId, Zone},
};
use dynamo_proto::{admin as pb, v1};

use crate::nodes::{Nodes, State, Volume};

const STEPS: [&str; 3] = ["known", "synced", "reading"];

/// A proposed ring, with the ring that it is to replace.
#[derive(Clone, Debug)]
pub struct Proposal {
    base: Arc<Ring>,
    next: Arc<Ring>,
    step: usize,
}

/// The ring transition in progress, and the test's controls for it.
#[derive(Clone, Debug, Default)]
pub struct Transitions {
    proposal: Option<Proposal>,
    /// If true, transitions do not advance automatically.
    paused: bool,
    /// Number of proposals to reject before accepting one.
    rejections_left: u32,
    /// The members of every proposed ring, in order.
    proposed_rings: Vec<Vec<String>>,
}

impl Nodes {
    /// Pauses or resumes transitions. While paused, they advance only on [`Nodes::advance_transition`].
    pub fn pause_transitions(&self, paused: bool) {
        self.0.lock().unwrap().transitions.paused = paused;
    }

    /// Rejects this many proposals before accepting one.
    pub fn reject_proposals(&self, proposals: u32) {
        self.0.lock().unwrap().transitions.rejections_left = proposals;
    }

    /// Returns the members of every proposed ring, in order.
    pub fn proposed_rings(&self) -> Vec<Vec<String>> {
        self.0.lock().unwrap().transitions.proposed_rings.clone()
    }

    /// Advances rebuilds and, unless it is paused, the ring transition.
    pub fn tick(&self) {
        self.0.lock().unwrap().advance_rebuilds();
        if !self.0.lock().unwrap().transitions.paused {
            self.advance_transition();
        }
    }

    /// Advances the transition by one step if all members are reachable. Returns true if it is still in
    /// progress.
    pub fn advance_transition(&self) -> bool {
        let mut state = self.0.lock().unwrap();
        let reachable = state.reachable();
        let Some(proposal) = &mut state.transitions.proposal else {
            return false;
        };
        if !proposal.members().is_subset(&reachable) {
            return true;
        }
        proposal.step += 1;
        if proposal.step < STEPS.len() {
            return true;
        }
        let ring = proposal.next.clone();
        state.transitions.proposal = None;
        let listed = member_ids(&ring);
        for volume in state.volumes.values_mut() {
            // A member that leaves has also handed off its hints.
            if let Some((cluster, member, _)) = &volume.identity
                && *cluster == ring.cluster_id()
                && reachable.contains(member)
            {
                volume.ring = Some(ring.clone());
                if !listed.contains(member) {
                    volume.hints = 0;
                }
            }
        }
        false
    }

    /// Returns true if the current or the proposed ring lists this member.
    pub fn is_ring_member(&self, member: &str) -> bool {
        let state = self.0.lock().unwrap();
        let proposal = state.transitions.proposal.as_ref();
        let newest = state.volumes.values().filter_map(|volume| volume.ring.as_ref());
        let newest = newest.max_by_key(|ring| ring.version());
        proposal.is_some_and(|proposal| proposal.members().contains(member))
            || newest.is_some_and(|ring| member_ids(ring).contains(member))
    }

    /// Returns the ring that serves requests.
    pub(super) fn base_ring(&self) -> Arc<Ring> {
        let state = self.0.lock().unwrap();
        let rings = state.volumes.values().filter_map(|volume| volume.ring.clone());
        rings.max_by_key(|ring| ring.version()).unwrap()
    }

    /// Applies `change` to every member's volume.
    pub fn update_volumes(&self, change: impl Fn(&str, &mut Volume)) {
        let mut state = self.0.lock().unwrap();
        for volume in state.volumes.values_mut() {
            if let Some((_, member, _)) = volume.identity.clone() {
                change(&member, volume);
            }
        }
    }
}

impl Proposal {
    fn members(&self) -> BTreeSet<String> {
        member_ids(&self.base)
            .union(&member_ids(&self.next))
            .cloned()
            .collect()
    }
}

fn member_ids(ring: &Ring) -> BTreeSet<String> {
    ring.members()
        .iter()
        .map(|member| member.id.as_str().to_owned())
        .collect()
}

/// Converts a requested ring to the core's representation.
pub fn desired_ring(base: &Ring, target: &pb::RingTarget) -> DesiredRing {
    let member = |member: &pb::TargetMember| Member {
        id: MemberId::new(member.member_id.clone()).unwrap(),
        zone: Zone::new(member.zone.clone()).unwrap(),
        weight: member.weight,
    };
    DesiredRing {
        members: target.members.iter().map(member).collect(),
        partitions: match target.partitions {
            0 => base.partitions(),
            partitions => partitions,
        },
        ..DesiredRing::default()
    }
}

/// Decodes a ring as the operator does. The result is cached, because thousands of runs use the same rings.
pub(super) fn decode_ring(ring: &Arc<Ring>) -> Result<Arc<Placement>, String> {
    let decode = || dynamo_operator::ring::read(ring_response(ring)).map_err(|e| e.to_string());
    READ.with_borrow_mut(|cache| cache.entry(ring_key(ring)).or_insert_with(decode).clone())
}

/// Plans a ring change. The result is cached, because thousands of runs plan the same changes.
fn cached_plan(base: &Arc<Ring>, epoch: u64, target: &DesiredRing) -> Result<Arc<Plan>, String> {
    let plan = || {
        let plan = plan(&Placement::new(base.clone()), epoch, target);
        plan.map(Arc::new).map_err(|error| error.to_string())
    };
    let change = (ring_key(base), epoch, format!("{target:?}"));
    PLANNED.with_borrow_mut(|cache| cache.entry(change).or_insert_with(plan).clone())
}

type RingKey = (ClusterId, (u64, u64));

fn ring_key(ring: &Ring) -> RingKey {
    (ring.cluster_id(), ring.version())
}

/// The key of the plan cache: base ring, next epoch and target.
type PlanKey = (RingKey, u64, String);
type Cache<K, V> = RefCell<BTreeMap<K, Result<Arc<V>, String>>>;

thread_local! {
    static READ: Cache<RingKey, Placement> = const { RefCell::new(BTreeMap::new()) };
    static PLANNED: Cache<PlanKey, Plan> = const { RefCell::new(BTreeMap::new()) };
}

/// Builds a node's response for a plan, without the fields about the latest ring and data sizes.
pub fn plan_response(plan: &Plan) -> pb::PlanResponse {
    let members = plan.shares.iter().map(|(id, share)| pb::MemberChange {
        member_id: id.as_str().into(),
        weight_before: share.weight.0,
        weight_after: share.weight.1,
        tokens_before: share.tokens.0,
        tokens_after: share.tokens.1,
        partitions_before: share.partitions.0,
        partitions_after: share.partitions.1,
        gets: share.incoming,
        ..pb::MemberChange::default()
    });
    pb::PlanResponse {
        ring: ring_response(&plan.ring).ring,
        moves: plan.moves,
        moves_min: plan.moves_min,
        zone_violations_before: plan.zone_violations.0,
        zone_violations_after: plan.zone_violations.1,
        members: members.collect(),
        ..pb::PlanResponse::default()
    }
}

impl State {
    pub(super) fn transition_response(&self, volume: &Volume) -> pb::TransitionResponse {
        let Some(base) = &volume.ring else {
            return pb::TransitionResponse::default();
        };
        let mut response = pb::TransitionResponse {
            base_epoch: base.epoch(),
            base_hash: base.hash(),
            base_members: member_ids(base).into_iter().collect(),
            ..pb::TransitionResponse::default()
        };
        let proposal = self.transitions.proposal.as_ref();
        if let Some(proposal) = proposal.filter(|proposal| proposal.base == *base) {
            let reachable = self.reachable();
            let unreachable: Vec<String> = proposal.members().difference(&reachable).cloned().collect();
            response.next_epoch = proposal.next.epoch();
            response.next_hash = proposal.next.hash();
            response.next_members = member_ids(&proposal.next).into_iter().collect();
            response.step = STEPS[proposal.step].into();
            response.waits_for = if unreachable.is_empty() {
                proposal.members().into_iter().collect()
            } else {
                unreachable
            };
            response.pulls = 4;
            response.pulled = if proposal.step == 0 { 0 } else { 4 };
        }
        response
    }

    pub(super) fn plan_change(
        &self,
        base: &Arc<Ring>,
        target: &pb::RingTarget,
    ) -> Result<pb::PlanResponse, String> {
        let newest = self
            .transitions
            .proposal
            .as_ref()
            .map_or(base, |proposal| &proposal.next);
        let desired = desired_ring(base, target);
        let plan = cached_plan(base, newest.epoch() + 1, &desired)?;
        let mut members = desired.members.clone();
        members.sort_by(|a, b| a.id.cmp(&b.id));
        Ok(pb::PlanResponse {
            expected_epoch: newest.epoch(),
            bytes: u64::from(plan.moves) << 20,
            unchanged: members == newest.members() && desired.partitions == newest.partitions(),
            ..plan_response(&plan)
        })
    }

    pub(super) fn propose(
        &mut self,
        volume: &Volume,
        request: &pb::CommitRequest,
    ) -> Result<pb::CommitResponse, String> {
        let base = volume.ring.clone().ok_or("no ring")?;
        let (_, member, _) = volume.identity.clone().ok_or("no identity")?;
        if !member_ids(&base).contains(&member) {
            return Err("this node is not a member; try another node".into());
        }
        if self.transitions.rejections_left > 0 {
            self.transitions.rejections_left -= 1;
            return Err("this node has begun to read from the proposed ring; try another node".into());
        }
        let target = request.target.clone().unwrap();
        let plan = self.plan_change(&base, &target)?;
        let ring = plan.ring.unwrap();
        if plan.expected_epoch != request.expected_epoch || ring.hash != request.expected_hash {
            return Err("the plan is stale; request a new plan".into());
        }
        let reachable = self.reachable();
        for desired in &target.members {
            if !member_ids(&base).contains(&desired.member_id) && !reachable.contains(&desired.member_id) {
                return Err(format!("{} has not joined; retry later", desired.member_id));
            }
        }
        let response = |proposed| pb::CommitResponse {
            epoch: ring.epoch,
            hash: ring.hash,
            proposed,
        };
        if plan.unchanged {
            return Ok(response(false));
        }
        let next = cached_plan(&base, ring.epoch, &desired_ring(&base, &target))?;
        self.transitions
            .proposed_rings
            .push(member_ids(&next.ring).into_iter().collect());
        self.transitions.proposal = Some(Proposal {
            base,
            next: next.ring.clone(),
            step: 0,
        });
        Ok(response(true))
    }
}

/// Builds the `Admin.Ring` response that a node would send for `ring`.
fn ring_response(ring: &Ring) -> pb::RingResponse {
    let members = ring.members().iter().map(|member| v1::RingMember {
        member_id: member.id.as_str().into(),
        zone: member.zone.as_str().into(),
        weight: member.weight,
        ..v1::RingMember::default()
    });
    pb::RingResponse {
        ring: Some(v1::Ring {
            cluster_id: ring.cluster_id().0.to_vec().into(),
            epoch: ring.epoch(),
            hash: ring.hash(),
            factor: ring.factor(),
            members: members.collect(),
            owners: ring.owners().iter().map(|owner| u32::from(*owner)).collect(),
        }),
        shares: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use dynamo_operator::ring::{self, RingReadError};

    use super::*;

    #[test]
    fn ring_round_trips_and_wrong_hash_is_rejected() {
        let members = ["a", "b", "c"].map(|name| Member {
            id: MemberId::new(name).unwrap(),
            zone: Zone::new(name).unwrap(),
            weight: 1,
        });
        let ring = Ring::bootstrap(ClusterId([7; 16]), members.into(), 64, 3).unwrap();
        let mut response = ring_response(&ring);
        assert_eq!(ring::read(response.clone()).unwrap().ring().as_ref(), &ring);
        response.ring.as_mut().unwrap().hash ^= 1;
        assert!(matches!(ring::read(response), Err(RingReadError::Hash { .. })));
    }
}
