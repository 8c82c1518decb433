//! Membership changes, and declaring permanently lost members dead. Only data that no other member has may be
//! lost. A dead member that comes back hands off its records, unless the administrator has forgotten it.

use std::{collections::BTreeSet, rc::Rc};

use dynamo_core::ring::Ring;
use dynamo_proto::admin::{CommitRequest, ForgetRequest, RingTarget, TargetMember};
use futures::future::join_all;

use super::World;
use super::admin::admin;
use crate::host::net::{self, LinkFault};
use crate::oracle::{Oracle, computer, member, members_of, parse_node_index};
use crate::rng::Rng;
use crate::{NodeIx, RegionIx, host};

/// The limit for doubling the partition count Q.
const PARTITIONS_MAX: u32 = 32;
/// Interval at which the administrator checks that a ring without the dead member has been proposed.
const DECLARE_INTERVAL_MS: u64 = 700;

#[derive(Clone, Copy)]
pub(super) enum TargetMembers {
    /// A random variation of the current members, seeded by the number.
    Random(u64),
    /// The members in the bit set.
    Exactly(u32),
    /// The current members, with twice as many partitions.
    DoubledPartitions,
}

impl World {
    /// Proposes a new ring at the node `first`. If that fails, tries its cluster's other nodes in turn.
    pub(super) async fn commit(&self, first: NodeIx, target_members: TargetMembers) {
        let nodes = self.knobs.nodes_of(self.knobs.region_of(first));
        for node in (first..nodes.end).chain(nodes.start..first) {
            let request = commit_request(&self.oracle(), node, target_members);
            if let Some(request) = request.filter(|_| self.has_run_since(node, host::now_ms())) {
                let response = admin(node).commit(request).await.map(tonic::Response::into_inner);
                tracing::info!(
                    "ring proposal at n{node}: {:?}",
                    response.as_ref().map_err(tonic::Status::message)
                );
                if response.is_ok() {
                    return;
                }
            }
        }
    }

    /// Powers the node off and declares its member dead. The node restarts after `downtime_ms`.
    pub(super) async fn fail_permanently(self: &Rc<Self>, node: NodeIx, random: u64, downtime_ms: u64) {
        let is_safe = self.oracle().can_declare_dead(node);
        if !is_safe || !self.crash(node, true) {
            return self.skip_fault();
        }
        if !self.knobs.is_within_fault_model {
            self.oracle().forfeit_writes_only_on(node);
        }
        self.oracle().stats.dead += 1;
        self.mark_dead(node);
        let come_back = async {
            self.wait_unless_healed(downtime_ms).await;
            // After the fault phase, keep the node down until the others have removed it from the ring.
            while self.phase.get() != super::RunPhase::Safety && self.oracle().is_ring_member(node) {
                host::sleep(DECLARE_INTERVAL_MS).await;
            }
            self.restart_after(node, 1).await;
        };
        let remove = async {
            self.declare_dead(node, random).await;
            tokio::task::spawn_local(Rc::clone(self).forget(node));
        };
        futures::join!(come_back, remove);
    }

    /// Cuts off the nodes in `bits` for at least `ms`, and replaces the members among them.
    pub(super) async fn cut_off_and_declare_dead(self: &Rc<Self>, bits: u32, random: u64, ms: u64) {
        let is_cut_off = |node: NodeIx| bits >> node & 1 == 1;
        let is_dead = |node: &NodeIx| is_cut_off(*node) && self.oracle().is_ring_member(*node);
        let dead: Vec<NodeIx> = (0..self.knobs.nodes).filter(is_dead).collect();
        let links = (0..self.knobs.nodes).flat_map(|from| (0..self.knobs.nodes).map(move |to| (from, to)));
        let links: Vec<_> = links
            .filter(|(from, to)| is_cut_off(*from) != is_cut_off(*to))
            .collect();
        for (from, to) in &links {
            net::add_link_fault(computer(*from), computer(*to), LinkFault::Cut);
        }
        for node in &dead {
            self.mark_dead(*node);
        }
        self.oracle().stats.dead += dead.len() as u64;
        // The administrator adds no spare node of the same zone, because the change would wait for it.
        let is_spare = |node: &NodeIx| is_cut_off(*node) && !dead.contains(node);
        let spares: Vec<NodeIx> = (0..self.knobs.nodes).filter(is_spare).collect();
        for node in &spares {
            self.oracle().nodes[*node].is_dead = true;
        }
        let declare = join_all(dead.iter().map(|node| self.declare_dead(*node, random)));
        futures::join!(declare, self.wait_unless_healed(ms));
        for (from, to) in links {
            net::remove_link_fault(computer(from), computer(to), LinkFault::Cut);
        }
        for node in &spares {
            self.oracle().nodes[*node].is_dead = false;
        }
    }

    /// Ends the wait for a dead member on all members. Its handoff may have missed those that were
    /// unreachable.
    async fn forget(self: Rc<Self>, dead: NodeIx) {
        while !self.knobs.forgets_dead && self.oracle().nodes[dead].is_dead {
            host::sleep(DECLARE_INTERVAL_MS).await;
        }
        for node in self.knobs.nodes_of(self.knobs.region_of(dead)).cycle() {
            if self.oracle().is_ring_member(node) && self.has_run_since(node, host::now_ms()) {
                let request = ForgetRequest {
                    member_id: member(dead),
                };
                let response = admin(node).forget(request).await;
                if response.is_ok_and(|response| response.get_ref().unreached.is_empty()) {
                    return;
                }
            }
            host::sleep(100).await;
        }
    }

    /// Marks the node as dead until it has discarded its store.
    pub(super) fn mark_dead(self: &Rc<Self>, node: NodeIx) {
        let may_lose_writes = !self.knobs.is_within_fault_model;
        self.oracle().ledger.set_lost(node, may_lose_writes);
        self.oracle().nodes[node].is_dead = true;
        let (world, disposals) = (Rc::clone(self), self.volume(node).disposals);
        let initial_count = disposals.lock().len();
        tokio::task::spawn_local(async move {
            while disposals.lock().len() == initial_count {
                host::sleep(100).await;
            }
            let mut oracle = world.oracle();
            oracle.ledger.set_lost(node, false);
            let node_state = &mut oracle.nodes[node];
            (node_state.is_dead, node_state.undetected_since_ms) = (false, None);
        });
    }

    /// Keeps proposing a ring without the dead member until such a ring serves.
    async fn declare_dead(&self, dead: NodeIx, random: u64) {
        let region = self.knobs.region_of(dead);
        let nodes = self.knobs.nodes_of(region);
        while self.oracle().is_ring_member(dead) && self.oracle().nodes[dead].is_dead {
            let is_proposed = {
                let oracle = self.oracle();
                let mut next = oracle
                    .live_nodes(region)
                    .filter_map(|node| oracle.nodes[node].transition()?.next());
                next.any(|next| next.dead.iter().any(|entry| entry.as_str() == member(dead)))
            };
            if !is_proposed {
                // Vary the node and the target on each attempt, because not every target is a valid ring.
                let random = random.wrapping_add(host::now_ms());
                self.commit(
                    nodes.start + random as NodeIx % nodes.len(),
                    TargetMembers::Random(random),
                )
                .await;
            }
            host::sleep(DECLARE_INTERVAL_MS).await;
        }
    }
}

/// Builds a commit request from the rings that `node` knows.
fn commit_request(oracle: &Oracle, node: NodeIx, target_members: TargetMembers) -> Option<CommitRequest> {
    let transition = oracle.nodes[node]
        .transition()
        .filter(|_| !oracle.nodes[node].is_dead && host::is_running(computer(node)))?;
    let region = oracle.knobs.region_of(node);
    let mut target = match target_members {
        TargetMembers::Random(random) => {
            let mut rng = Rng::new(random, "target");
            let mut targets =
                std::iter::repeat_with(|| random_target(oracle, region, transition.base(), &mut rng));
            // The fault model has three zones, unless one is being replaced.
            let needs_all_zones = oracle.knobs.is_within_fault_model && oracle.knobs.dead == 0;
            targets.find(|target| {
                let zones: BTreeSet<&str> = target.members.iter().map(|member| &*member.zone).collect();
                !needs_all_zones || zones.len() == oracle.knobs.zones
            })?
        }
        TargetMembers::DoubledPartitions => RingTarget {
            members: members_of(transition.base())
                .into_iter()
                .filter(|node| !oracle.nodes[*node].is_dead)
                .map(|node| target_member(oracle, node))
                .collect(),
            partitions: PARTITIONS_MAX.min(2 * transition.base().partitions()),
            ..RingTarget::default()
        },
        TargetMembers::Exactly(bits) => RingTarget {
            members: oracle
                .knobs
                .nodes_of(region)
                .filter(|node| bits >> node & 1 == 1)
                .map(|node| target_member(oracle, node))
                .collect(),
            ..RingTarget::default()
        },
    };
    let members = transition.write_rings().flat_map(|ring| members_of(ring));
    target.dead = members
        .filter(|node| oracle.nodes[*node].is_dead)
        .map(member)
        .collect();
    Some(CommitRequest {
        target: Some(target),
        expected_epoch: transition.newest().epoch,
        expected_hash: 0,
    })
}

fn target_member(oracle: &Oracle, node: NodeIx) -> TargetMember {
    TargetMember {
        member_id: member(node),
        zone: oracle.knobs.zone(node),
        ..TargetMember::default()
    }
}

/// Returns a random target: add, remove or replace a member, choose arbitrary members, change a weight,
/// double the partitions, or change nothing.
fn random_target(oracle: &Oracle, region: RegionIx, base: &Ring, rng: &mut Rng) -> RingTarget {
    let (current, factor) = (members_of(base), oracle.knobs.n as usize);
    let (mut nodes, mut outside): (Vec<NodeIx>, Vec<NodeIx>) =
        oracle.live_nodes(region).partition(|node| current.contains(node));
    let kind = rng.index(12);
    let (add_count, remove_count) = match kind {
        0..3 => (1, 0),
        3..5 => (0, 1),
        5..8 => (1, 1),
        8 => (outside.len(), rng.index(oracle.knobs.nodes_of(region).len())),
        _ => (0, 0),
    };
    for _ in 0..(add_count + factor.saturating_sub(nodes.len())).min(outside.len()) {
        nodes.push(outside.swap_remove(rng.index(outside.len())));
    }
    for _ in 0..remove_count.min(nodes.len().saturating_sub(factor)) {
        nodes.swap_remove(rng.index(nodes.len()));
    }
    let mut members: Vec<TargetMember> = nodes.iter().map(|node| target_member(oracle, *node)).collect();
    if kind == 9 {
        members[rng.index(nodes.len())].weight = rng.between(1, 3) as u32;
    }
    let is_among =
        |id: &str, candidates: &[NodeIx]| parse_node_index(id).is_some_and(|node| candidates.contains(&node));
    if let Some(removed) = base
        .members()
        .iter()
        .find(|entry| !is_among(entry.id.as_str(), &nodes) && entry.weight == 1)
        && let Some(new) = members
            .iter_mut()
            .find(|entry| !is_among(&entry.member_id, &current) && entry.zone == removed.zone.as_str())
        && rng.coin()
    {
        new.replaces = removed.id.to_string();
    }
    let doubles = kind == 10 && base.partitions() < PARTITIONS_MAX;
    RingTarget {
        members,
        dead: Vec::new(),
        partitions: base.partitions() << u32::from(doubles),
    }
}
