//! Admin operations for ring changes: plan, commit, and progress. Paper: §4.8.1, §4.9.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use dynamo_core::{
    health::Use,
    membership::RingVersion,
    ring::{DesiredRing, Member, Plan, Ring, WEIGHT_MAX, plan},
    transition::{Step, Transition},
    types::{MemberId, Zone},
};
use dynamo_proto::admin::{
    CommitRequest, CommitResponse, MemberChange, PlanResponse, RingTarget, TargetMember, TransitionResponse,
};
use dynamo_storage::run_blocking;

use crate::{
    cluster::{ActiveRings, Cluster, Rings, membership::Membership, step_name},
    failure::{Failure, Reason},
    gossip,
    limit::Limit,
    messages::convert,
    replica::{LocalReplica, Records},
};

/// A planned ring change, and the ring version that it starts from.
struct PlannedChange {
    plan: Plan,
    dead: BTreeSet<MemberId>,
    newest: RingVersion,
    /// True if the newest ring already has the requested members and partition count, so there is no change
    /// to propose.
    unchanged: bool,
}

/// Plans the change to `target` and returns the resulting data movement, without proposing the ring.
///
/// # Errors
/// INVALID_ARGUMENT if the target is not a valid ring; FAILED_PRECONDITION if it lists a member that has not
/// joined.
pub(crate) async fn preview(
    replica: &LocalReplica,
    rings: &Arc<ActiveRings>,
    target: RingTarget,
) -> Result<PlanResponse, Failure> {
    let planned = plan_change(replica, rings, target).await?;
    let current_ring = rings.placement().ring();
    let plan = &planned.plan;
    let zone = |id: &MemberId| {
        let zone_in = |ring: &Ring| Some(ring.members()[ring.index_of(id)?].zone.to_string());
        zone_in(&plan.ring)
            .or_else(|| zone_in(current_ring))
            .unwrap_or_default()
    };
    let members = plan.shares.iter().map(|(id, share)| MemberChange {
        member_id: id.to_string(),
        zone: zone(id),
        weight_before: share.weight.0,
        weight_after: share.weight.1,
        tokens_before: share.tokens.0,
        tokens_after: share.tokens.1,
        partitions_before: share.partitions.0,
        partitions_after: share.partitions.1,
        gets: share.incoming,
    });
    Ok(PlanResponse {
        expected_epoch: planned.newest.epoch,
        ring: Some(convert::ring(&plan.ring, |member| {
            replica.cluster.client_address(member)
        })),
        members: members.collect(),
        moves: plan.moves,
        moves_min: plan.moves_min,
        bytes: bytes_per_partition(&replica.records, rings) * u64::from(plan.moves),
        zone_violations_before: plan.zone_violations.0,
        zone_violations_after: plan.zone_violations.1,
        unchanged: planned.unchanged,
        warnings: warnings(replica, current_ring, &planned),
    })
}

/// Plans the change again and proposes the resulting ring, unless the newest ring already matches the target.
///
/// # Errors
/// As [`preview`]; FAILED_PRECONDITION if the plan is stale or this node cannot propose a ring now.
pub(crate) async fn commit(
    replica: &Arc<LocalReplica>,
    rings: &Arc<ActiveRings>,
    request: CommitRequest,
) -> Result<CommitResponse, Failure> {
    let target = request.target.unwrap_or_default();
    let planned = plan_change(replica, rings, target).await?;
    let stale = |message: String| Failure::new(Reason::StalePlan, message);
    let newest = planned.newest;
    if planned.unchanged {
        return Ok(CommitResponse {
            epoch: newest.epoch,
            hash: newest.hash,
            proposed: false,
        });
    }
    if request.expected_epoch != newest.epoch {
        return Err(stale(format!(
            "the plan is based on epoch {}, but the newest ring has epoch {}; plan again, then review and \
             commit the new plan",
            request.expected_epoch, newest.epoch
        )));
    }
    let ring = planned.plan.ring;
    if request.expected_hash != 0 && request.expected_hash != ring.hash() {
        return Err(stale(format!(
            "the target now results in ring {:016x}, not {:016x}; plan again, then review and commit the \
             new plan",
            ring.hash(),
            request.expected_hash
        )));
    }
    if !replica.permits(Use::ProposeRing) {
        return Err(stale(
            "this node's store is not confirmed or fully recovered, so it may be missing other rings and \
             cannot propose a ring change; try another member"
                .to_owned(),
        ));
    }
    if replica
        .cluster
        .membership
        .declare_dead(&replica.records.writer, &planned.dead)
        .await?
    {
        apply_and_announce(replica).await;
        return Err(stale(
            "cannot propose a ring: members already read from the newest ring. That change no longer waits \
             for the dead members. When it has finished, retry only if the ring still differs from the \
             target"
                .to_owned(),
        ));
    }
    tracing::info!(
        epoch = ring.epoch(),
        hash = format!("{:016x}", ring.hash()),
        members = ring.members().len(),
        partitions = ring.partitions(),
        moves = planned.plan.moves,
        dead = ?planned.dead,
        "proposing a new ring"
    );
    let (epoch, hash) = ring.version();
    replica
        .cluster
        .membership
        .propose(&replica.records.writer, ring, planned.dead)
        .await?;
    apply_and_announce(replica).await;
    Ok(CommitResponse {
        epoch,
        hash,
        proposed: true,
    })
}

/// Applies the ring state that this node has just persisted, and announces it to all other members.
async fn apply_and_announce(replica: &Arc<LocalReplica>) {
    replica.on_ring_changed();
    gossip::announce_rings(replica).await;
    replica.cluster.wakeups.trigger_gossip();
}

/// Returns the progress of the current ring transition.
///
/// # Errors
/// FAILED_PRECONDITION if this node has no ring yet.
pub(crate) fn transition(cluster: &Cluster) -> Result<TransitionResponse, Failure> {
    transition_response(cluster, false)
}

/// Like [`transition`], but with `is_brief` omits the members of the rings.
pub(crate) fn transition_response(cluster: &Cluster, is_brief: bool) -> Result<TransitionResponse, Failure> {
    // The active rings follow the membership view, so they are read first.
    let active = cluster.rings.active();
    let transition = current_transition(&cluster.membership)?;
    let progress = describe_transition(&transition, active.as_deref(), &cluster.rings, is_brief);
    Ok(progress)
}

/// Describes `transition`, which is in progress on this node until the node has activated its result.
///
/// The membership view has a new base ring as soon as the last step is confirmed. The node persists the view
/// before it routes requests by that ring and schedules the handoff of the partitions that it has lost.
fn describe_transition(
    transition: &Transition,
    active: Option<&ActiveRings>,
    rings: &Rings,
    is_brief: bool,
) -> TransitionResponse {
    let names = |ring: &Ring| {
        let members = if is_brief { &[] } else { ring.members() };
        members.iter().map(|member| member.id.to_string()).collect()
    };
    let outdated = active.filter(|active| active.placement().ring().version() != transition.base().version());
    let base = outdated.map_or(transition.base(), |active| active.placement().ring());
    let mut response = TransitionResponse {
        base_epoch: base.epoch(),
        base_hash: base.hash(),
        base_members: names(base),
        strays: rings.with_unowned(|unowned| unowned.count()) as u32,
        kept_members: transition
            .retained_members()
            .iter()
            .map(ToString::to_string)
            .collect(),
        ..TransitionResponse::default()
    };
    let proposed = transition.next().map(|next| (&next.ring, &next.dead));
    let inactive = outdated.map(|active| (transition.base(), active.layouts().dead()));
    if let Some((next, dead)) = proposed.or(inactive) {
        response.next_epoch = next.epoch();
        response.next_hash = next.hash();
        response.next_members = names(next);
        response.dead = dead.iter().map(ToString::to_string).collect();
        let (progress, remaining_ms) = rings.pull_progress();
        response.remaining_ms = remaining_ms;
        response.pulls = progress.partitions as u32;
        response.pulled = progress.done as u32;
        (response.pulled_bytes, response.pulled_bytes_per_s) = rings.pulled_bytes_and_rate();
    }
    if let Some((step, members)) = transition.pending_step() {
        step_name(step).clone_into(&mut response.step);
        response.waits_for = members.into_iter().map(ToString::to_string).collect();
    } else if let Some(active) = outdated {
        step_name(Step::Reading).clone_into(&mut response.step);
        response.waits_for = vec![active.me().to_string()];
    }
    response
}

fn current_transition(membership: &Membership) -> Result<Transition, Failure> {
    let no_ring = || {
        Failure::new(
            Reason::NoRing,
            "this node has no ring yet; try a member of the cluster",
        )
    };
    membership.transition().ok_or_else(no_ring)
}

async fn plan_change(
    replica: &LocalReplica,
    rings: &Arc<ActiveRings>,
    target: RingTarget,
) -> Result<PlannedChange, Failure> {
    let transition = current_transition(&replica.cluster.membership)?;
    let newest = transition.newest();
    let newest_ring = transition.next().map_or(transition.base(), |next| &next.ring);
    let mut dead = dead_members(&transition, &target)?;
    let target = desired_ring(
        &replica.cluster.membership,
        newest_ring,
        transition.base(),
        target,
    )?;
    let mut target_members = target.members.clone();
    target_members.sort_by(|a, b| a.id.cmp(&b.id));
    let known_dead = transition.next().map_or_default(|next| next.dead.clone());
    let unchanged = target_members == newest_ring.members()
        && target.partitions == newest_ring.partitions()
        && (dead.is_empty() || dead == known_dead);
    dead.extend(still_dead(known_dead, &target.members));
    let rings = Arc::clone(rings);
    let epoch = newest.epoch + 1;
    let result = run_blocking(replica.records.store.is_blocking(), move || {
        plan(rings.placement(), epoch, &target)
    })
    .await;
    let plan = result
        .map_err(|error| Failure::new(Reason::Storage, format!("failed to plan the ring: {error}")))?
        .map_err(|error| Failure::invalid(error.to_string()).at_limit(Limit::AdminArgument))?;
    Ok(PlannedChange {
        plan,
        dead,
        newest,
        unchanged,
    })
}

/// Returns the dead members of a superseded proposal that the new ring's `members` do not readmit.
fn still_dead(mut dead: BTreeSet<MemberId>, members: &[Member]) -> BTreeSet<MemberId> {
    dead.retain(|id| members.iter().all(|member| member.id != *id));
    dead
}

fn dead_members(transition: &Transition, target: &RingTarget) -> Result<BTreeSet<MemberId>, Failure> {
    let mut dead = BTreeSet::new();
    for id in &target.dead {
        let member = MemberId::new(id).map_err(|error| Failure::invalid(error.to_string()))?;
        if target
            .members
            .iter()
            .any(|target_member| target_member.member_id == *id)
        {
            let message = format!("{id} cannot be both a member of the target ring and declared dead");
            return Err(Failure::invalid(message));
        }
        if !transition.lists(&member) {
            return Err(Failure::invalid(format!(
                "cannot declare {id} dead: it is not a current member"
            )));
        }
        dead.insert(member);
    }
    Ok(dead)
}

/// Converts an administrator's requested ring to the planner's input. Fills in omitted fields from the
/// existing rings and from gossip, and checks that every new member has joined the cluster.
fn desired_ring(
    membership: &Membership,
    newest: &Ring,
    base: &Ring,
    target: RingTarget,
) -> Result<DesiredRing, Failure> {
    let mut desired = DesiredRing {
        partitions: match target.partitions {
            0 => newest.partitions(),
            partitions => partitions,
        },
        ..DesiredRing::default()
    };
    for requested in target.members {
        let id = MemberId::new(&requested.member_id).map_err(|error| Failure::invalid(error.to_string()))?;
        let find_member = |ring: &Ring| ring.index_of(&id).map(|index| ring.members()[index].clone());
        let current = find_member(newest).or_else(|| find_member(base));
        desired
            .members
            .push(resolve_member(membership, &id, &requested, current.as_ref())?);
        if !requested.replaces.is_empty() {
            let old =
                MemberId::new(&requested.replaces).map_err(|error| Failure::invalid(error.to_string()))?;
            desired.replaces.insert(id, old);
        }
    }
    Ok(desired)
}

fn resolve_member(
    membership: &Membership,
    id: &MemberId,
    requested: &TargetMember,
    current: Option<&Member>,
) -> Result<Member, Failure> {
    if requested.weight > WEIGHT_MAX {
        Limit::AdminArgument.record();
        let message = format!(
            "the weight of {id} is {} but must be 1..={WEIGHT_MAX}",
            requested.weight
        );
        return Err(Failure::invalid(message));
    }
    let reported_zone = membership.entry(id).map(|entry| entry.zone);
    let zone = match (requested.zone.as_str(), current, &reported_zone) {
        ("", Some(current), _) => current.zone.clone(),
        ("", None, Some(reported_zone)) => reported_zone.clone(),
        (requested, ..) => Zone::new(requested).map_err(|error| Failure::invalid(error.to_string()))?,
    };
    match reported_zone {
        None if current.is_none() => Err(Failure::new(
            Reason::StalePlan,
            format!(
                "{id} has not joined, or this node has not learned of it yet; join it first, or retry \
                 shortly"
            ),
        )),
        Some(reported_zone) if current.is_none() && reported_zone != zone => Err(Failure::invalid(format!(
            "cannot add {id} to the ring: it reports zone {:?}, not {:?} as requested",
            reported_zone.as_str(),
            zone.as_str()
        ))),
        _ => Ok(Member {
            id: id.clone(),
            zone,
            weight: match requested.weight {
                0 => current.map_or(1, |current| current.weight),
                weight => weight,
            },
        }),
    }
}

fn bytes_per_partition(records: &Records, rings: &ActiveRings) -> u64 {
    let placement = rings.placement();
    let index = placement.ring().index_of(rings.me());
    let partition_count = index.map_or(0, |index| placement.replica_partitions(index));
    records.store.estimate().unwrap_or_default().bytes / u64::from(partition_count.max(1))
}

/// Lists the zones of a ring's members.
fn list_zones(ring: &Ring) -> String {
    let zones: BTreeSet<&str> = ring.members().iter().map(|member| member.zone.as_str()).collect();
    let zones: Vec<&str> = zones
        .into_iter()
        .map(|zone| if zone.is_empty() { "(none)" } else { zone })
        .collect();
    zones.join(", ")
}

fn warnings(replica: &LocalReplica, current_ring: &Ring, planned: &PlannedChange) -> Vec<String> {
    let (cluster, mut warnings) = (&replica.cluster, Vec::new());
    for dead in &planned.dead {
        warnings.push(format!(
            "committing this change declares {dead} dead: data stored only on {dead} will be lost, unless it returns"
        ));
    }
    let (before, after) = (list_zones(current_ring), list_zones(&planned.plan.ring));
    if before != after {
        warnings.push(format!(
            "the ring's zones change from [{before}] to [{after}]; a wrong or missing zone can put several replicas \
             of a key into one real zone"
        ));
    }
    let (before, after) = planned.plan.zone_violations;
    if after > before {
        warnings.push(format!(
            "{after} partitions will not be spread over as many zones as possible ({before} now): some zone has too few members"
        ));
    }
    let me = cluster.membership.me().map(|me| me.member);
    for id in planned.plan.shares.keys() {
        if Some(id) != me.as_ref() && !planned.dead.contains(id) && !cluster.peers.is_reachable(id) {
            warnings.push(format!("{id} cannot be reached: the change will wait for it"));
        }
    }
    let members = planned.plan.ring.members().iter();
    let entries = members.filter_map(|member| cluster.membership.entry(&member.id));
    warnings.extend(shared_address_warnings(
        entries.map(|entry| (entry.member, entry.peer_address)),
    ));
    warnings
}

/// Returns a warning for each member that advertises the same address as another.
fn shared_address_warnings(addresses: impl Iterator<Item = (MemberId, String)>) -> Vec<String> {
    let mut members = BTreeMap::new();
    let warning = |(member, address): (MemberId, String)| {
        let other = members.insert(address.clone(), member.clone())?;
        Some(format!(
            "{other} and {member} both advertise the address {address}: correct the --advertise-host of one of them"
        ))
    };
    addresses
        .filter(|(_, address)| !address.is_empty())
        .filter_map(warning)
        .collect()
}

#[cfg(test)]
mod tests {
    use dynamo_core::{
        quorum::Quorum,
        ring::RingParts,
        transition::Layouts,
        types::{ClusterId, Incarnation},
    };

    use super::*;
    use crate::cluster::membership::parse_member;

    #[test]
    fn members_with_one_address_get_a_warning() {
        let addresses = [
            ("n1", "a:7701"),
            ("n2", "b:7701"),
            ("n3", "a:7701"),
            ("n4", ""),
            ("n5", ""),
        ];
        let addresses =
            addresses.map(|(member, address)| (MemberId::new(member).unwrap(), address.to_owned()));
        assert_eq!(
            shared_address_warnings(addresses.into_iter()),
            ["n1 and n3 both advertise the address a:7701: correct the --advertise-host of one of them"]
        );
    }

    /// Returns the view of member `n0` once the ring of `epoch` is its base, and the rings that it activates.
    fn settled(epoch: u64, members: usize) -> (Transition, ActiveRings) {
        let members = (0..members).map(|index| parse_member(&format!("n{index}"), "", 1).unwrap());
        let ring = Ring::bootstrap(ClusterId([7; 16]), members.collect(), 16, 3).unwrap();
        let parts = RingParts {
            cluster_id: ring.cluster_id(),
            epoch,
            factor: ring.factor(),
            members: ring.members().to_vec(),
            owners: ring.owners().to_vec(),
        };
        let (me, ring) = (MemberId::new("n0").unwrap(), Arc::new(Ring::new(parts).unwrap()));
        let transition = Transition::new(me.clone(), Incarnation::first(1), ring, false);
        let layouts = Layouts::from_transition(&transition, None);
        let active = ActiveRings::new(layouts, me, Quorum::new(3, 2, 2).unwrap(), Arc::default());
        (transition, active)
    }

    #[test]
    fn dead_member_is_avoided_as_coordinator_from_the_proposal_on() {
        let ((mut transition, old), (next, _)) = (settled(1, 4), settled(2, 3));
        let dead = MemberId::new("n3").unwrap();
        transition
            .propose(Arc::clone(next.base()), [dead.clone()].into())
            .unwrap();
        let layouts = Layouts::from_transition(&transition, None);
        let rings = ActiveRings::new(
            layouts,
            old.me().clone(),
            Quorum::new(3, 2, 2).unwrap(),
            Arc::default(),
        );
        assert!(rings.is_removal_imminent(&dead) && !old.is_removal_imminent(&dead));
    }

    #[test]
    fn dead_member_stays_dead_unless_readmitted() {
        let [lost, readmitted] = ["n1", "n2"].map(|id| parse_member(id, "", 1).unwrap());
        let dead = BTreeSet::from([lost.id.clone(), readmitted.id.clone()]);
        assert_eq!(still_dead(dead, &[readmitted]), BTreeSet::from([lost.id]));
    }

    #[test]
    fn transition_is_in_progress_until_the_node_has_activated_the_new_ring() {
        let ((_, old), (transition, new)) = (settled(1, 3), settled(2, 4));
        let rings = Rings::default();
        let before = describe_transition(&transition, Some(&old), &rings, false);
        assert_eq!((before.base_epoch, before.next_epoch), (1, 2));
        assert_eq!((before.base_members.len(), before.next_members.len()), (3, 4));
        assert_eq!(before.step, "reading");
        assert_eq!(before.waits_for, ["n0"]);

        rings.schedule_unowned(&old, new.layouts());
        let after = describe_transition(&transition, Some(&new), &rings, false);
        assert_eq!((after.base_epoch, after.next_epoch, after.strays), (2, 0, 4));
        assert!(after.step.is_empty() && after.waits_for.is_empty(), "{after:?}");
    }
}
