//! Bootstraps and maintains the cluster through the admin API, as an administrator or the operator would.

use std::{collections::BTreeMap, rc::Rc, time::Duration};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use dynamo_core::{admission::Task, bucket::Conflict, coordinator::ReadRepair, types::ClusterId};
use dynamo_proto::admin::{
    BootstrapRequest, Bucket, BucketLimits, JoinRequest, Member, PauseTaskRequest, SetBucketRequest,
    StatusRequest, admin_client::AdminClient, bucket,
};
use dynamo_storage::keys::meta;
use tonic::transport::{Channel, Endpoint};

use super::{RunPhase, World};
use crate::{
    NodeIx, RegionIx,
    host::{self, net},
    invariants::policies,
    keys::KeyInfo,
    oracle::{computer, member},
};

/// Time within which a new cluster must serve requests.
const BOOTSTRAP_MS: u64 = 10_000;
const RETRY_MS: u64 = 50;

pub(super) fn admin(node: NodeIx) -> AdminClient<Channel> {
    AdminClient::new(admin_channel(node))
}

/// Opens a new channel to a node's admin port.
pub(super) fn admin_channel(node: NodeIx) -> Channel {
    let timeout = Duration::from_secs(3);
    let endpoint = Endpoint::from_static("http://node:7702")
        .connect_timeout(timeout)
        .timeout(timeout);
    net::channel(computer(node), &endpoint)
}

impl World {
    /// Bootstraps the cluster of a region, and waits until its members are ready.
    pub(super) async fn bootstrap(self: &Rc<Self>, region: RegionIx) -> anyhow::Result<()> {
        let (nodes, members) = (self.knobs.nodes_of(region), self.knobs.initial_members(region));
        let (first, deadline_ms) = (nodes.start, host::now_ms() + BOOTSTRAP_MS);
        self.process(first).held_down = true;
        self.start(first);
        let cluster_id = self.oracle().cluster_id(region);
        self.create_cluster(first, first, cluster_id).await?;
        nodes
            .clone()
            .for_each(|node| self.process(node).held_down = false);
        nodes.clone().skip(1).for_each(|node| self.start(node));
        let knows_all_nodes = |node: NodeIx| {
            let node_state = &self.oracle().nodes[node];
            let known_count = node_state.view.as_ref().map_or(0, |view| view.members().len());
            known_count == nodes.len() && (node >= members.end || node_state.has_meta(meta::CONFIRMED))
        };
        while let Some(node) = nodes.clone().find(|node| !knows_all_nodes(*node)) {
            ensure!(
                host::now_ms() < deadline_ms,
                "bootstrap timed out: n{node} has not discovered all nodes"
            );
            host::sleep(RETRY_MS).await;
        }
        while !self
            .set_buckets(first, self.knobs.n, self.knobs.r, self.knobs.w)
            .await
        {
            ensure!(
                host::now_ms() < deadline_ms,
                "bootstrap timed out setting the bucket policies"
            );
            host::sleep(RETRY_MS).await;
        }
        for node in members {
            let mut admin = admin(node);
            while let reason = admin
                .status(StatusRequest {})
                .await?
                .into_inner()
                .not_ready_reason
                && !reason.is_empty()
            {
                ensure!(host::now_ms() < deadline_ms, "n{node} is not ready: {reason}");
                host::sleep(RETRY_MS).await;
            }
        }
        Ok(())
    }

    /// Bootstraps a cluster on `node`, which takes the identity of `as_member`. The cluster has the initial
    /// members of that member's region.
    pub(super) async fn create_cluster(
        &self,
        node: NodeIx,
        as_member: NodeIx,
        cluster: ClusterId,
    ) -> anyhow::Result<()> {
        let member_entry = |node| Member {
            member_id: member(node),
            zone: self.knobs.zone(node),
            weight: 1,
            peer_address: format!("{}:7701", member(node)),
        };
        let request = BootstrapRequest {
            cluster_id: Bytes::copy_from_slice(&cluster.0),
            member_id: member(as_member),
            members: self
                .knobs
                .initial_members(self.knobs.region_of(as_member))
                .map(member_entry)
                .collect(),
            partitions: self.knobs.partitions,
            factor: self.knobs.n,
            upgrade_finished: !self.knobs.upgrade,
            upgrade_finished_if_current: false,
        };
        admin(node)
            .bootstrap(request)
            .await
            .map(drop)
            .context("bootstrap request failed")
    }

    /// Joins a node that started with an empty disk, and pauses its anti-entropy if the run disables it.
    pub(super) async fn join_and_configure(self: Rc<Self>, node: NodeIx) {
        let region = self.knobs.region_of(node);
        let join = JoinRequest {
            cluster_id: Bytes::copy_from_slice(&self.oracle().cluster_id(region).0),
            member_id: member(node),
            zone: self.knobs.zone(node),
            weight: 1,
            seeds: self.knobs.config("n", region).seeds,
        };
        let is_running_member = || node < self.knobs.nodes && host::is_running(computer(node));
        while is_running_member()
            && !self.process(node).held_down
            && !self.oracle().nodes[node].has_meta(meta::IDENTITY)
        {
            if admin(node).join(join.clone()).await.is_err() {
                host::sleep(RETRY_MS).await;
            }
        }
        if is_running_member() && !self.knobs.anti_entropy && self.phase.get() != RunPhase::Quiet {
            pause_task(node, Task::Exchange, true).await;
        }
    }

    /// Changes the conflict rule of the `lww` bucket, or the N of all buckets, or both. Tries one member of
    /// region 0 after another until one accepts. A lower N than the initial one gets majority quorums.
    pub(super) async fn change_policies(&self, rule: Option<Conflict>, replicas: Option<u32>) {
        let _guard = self.policy_lock.lock().await;
        let n = replicas.unwrap_or(self.oracle().replicas);
        let (r, w) = self.quorums_for(n);
        let changed_rule = rule.or(self.oracle().changed_rule);
        self.oracle().changed_rule = changed_rule;
        let nodes = self.knobs.nodes_of(0);
        for node in nodes.clone().cycle().skip(host::now_ms() as usize % nodes.len()) {
            let is_member = self.oracle().is_live_member(node);
            if is_member && self.set_buckets(node, n, r, w).await {
                break;
            }
            host::sleep(RETRY_MS).await;
        }
        let mut oracle = self.oracle();
        (oracle.replicas, oracle.replicas_max) = (n, oracle.replicas_max.max(n));
    }

    /// Returns the R and W of buckets with `n` replicas.
    pub(super) fn quorums_for(&self, n: u32) -> (u32, u32) {
        if n == self.knobs.n {
            (self.knobs.r, self.knobs.w)
        } else {
            (n / 2 + 1, n / 2 + 1)
        }
    }

    /// Undoes the policy changes of a random plan.
    pub(super) async fn reset_policies(&self) {
        drop(self.policy_lock.lock().await);
        let rule = self.oracle().changed_rule.map(|_| Conflict::Lww);
        let replicas = self.knobs.changes_replicas.then_some(self.knobs.n);
        if rule.is_some() || replicas.is_some() {
            self.change_policies(rule, replicas).await;
        }
    }

    /// Sets the policies of all buckets. Returns false if any request fails.
    pub(super) async fn set_buckets(&self, node: NodeIx, n: u32, r: u32, w: u32) -> bool {
        self.set_limited_buckets(node, n, (r, w), None).await
    }

    /// Like [`set_buckets`](Self::set_buckets), and also replaces the buckets' limits if `limits` is given.
    pub(super) async fn set_limited_buckets(
        &self,
        node: NodeIx,
        n: u32,
        (r, w): (u32, u32),
        limits: Option<BucketLimits>,
    ) -> bool {
        let buckets: BTreeMap<String, Conflict> = {
            let oracle = self.oracle();
            let bucket = |key| {
                let KeyInfo {
                    storage_key,
                    conflict,
                    ..
                } = oracle.keys.get(key);
                let changed = oracle.changed_rule.filter(|_| *conflict == Conflict::Lww);
                (storage_key.bucket().to_owned(), changed.unwrap_or(*conflict))
            };
            oracle.keys.all().map(bucket).collect()
        };
        let read_repair = match self.knobs.read_repair {
            ReadRepair::Off => bucket::ReadRepair::Off,
            ReadRepair::Async => bucket::ReadRepair::Async,
            ReadRepair::Blocking => bucket::ReadRepair::Blocking,
        };
        let mut admin = admin(node);
        for (name, conflict) in buckets {
            let conflict = bucket::Conflict::from_str_name(&format!("CONFLICT_{conflict:?}").to_uppercase());
            let bucket = Bucket {
                name,
                conflict: conflict.unwrap_or_default().into(),
                replicas: n,
                read_quorum: r,
                write_quorum: w,
                read_repair: read_repair.into(),
                ttl_removed_ms: if self.knobs.removed_ttls { u64::MAX } else { 0 },
                ..Bucket::default()
            };
            let limits = limits.clone();
            let is_edited = self.knobs.regions.is_some_and(|regions| regions.changes_settings);
            let is_set = if is_edited && bucket.name == policies::BUCKET {
                let keep_ttl = |listed: &mut Bucket| {
                    *listed = Bucket {
                        ttl_ms: listed.ttl_ms,
                        ..bucket
                    };
                };
                self.update_policy(node, limits, keep_ttl).await.is_some()
            } else {
                let bucket = Some(bucket);
                admin
                    .set_bucket(SetBucketRequest { bucket, limits })
                    .await
                    .is_ok()
            };
            if !is_set {
                return false;
            }
        }
        true
    }
}

/// Pauses or resumes a background task. Retries until that succeeds or the node is down; a restarted node
/// does not remember pauses.
pub(super) async fn pause_task(node: NodeIx, task: Task, paused: bool) {
    let request = PauseTaskRequest {
        name: task.name().to_owned(),
        paused,
    };
    while host::is_running(computer(node)) && admin(node).pause_task(request.clone()).await.is_err() {
        host::sleep(RETRY_MS).await;
    }
}

/// Returns true if the node passes its readiness check.
pub(super) async fn is_ready(node: NodeIx) -> bool {
    let status = admin(node).status(StatusRequest {}).await;
    status.is_ok_and(|status| status.into_inner().not_ready_reason.is_empty())
}
