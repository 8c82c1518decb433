//! Fake Dynamo nodes. A node's persistent state is in its volume, which is keyed by the PVC's UID and
//! outlives pods and addresses.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{Arc, Mutex},
};

use dynamo_core::{
    formats::FORMATS,
    health::{Condition, Conditions},
    ring::{Member, Placement, Ring},
    types::{ClusterId, MemberId, Zone},
};
use dynamo_operator::admin::{Admin, AdminError, BriefReport, Credentials, DiskUsage, NodeReport, NodeState};
use dynamo_proto::admin::{self as pb, restore_status::Phase};
use dynamo_tls::{files::Files, nodes::TlsStep};

use crate::{
    faults::{CallOutcome, Crashed, Faults},
    recovery::REBUILD_TURNS,
    rings::{self, Transitions},
    tls::{ConnectOutcome, TlsDir, connection_failures, try_connect},
};

/// A node's persistent state.
#[derive(Clone, Debug, Default)]
pub struct Volume {
    /// Cluster, member and zone.
    pub identity: Option<(ClusterId, String, String)>,
    /// The node's view of the current ring.
    pub ring: Option<Arc<Ring>>,
    /// Number of hints stored for other members.
    pub hints: u64,
    /// Size of the live data.
    pub data_bytes: u64,
    /// Kubelet turns left until the data is recovered; 0 if it is intact.
    pub rebuild_turns_left: u32,
    /// The cluster's most recent restore.
    pub restore: Option<pb::RestoreStatus>,
}

impl Volume {
    fn is_restoring(&self) -> bool {
        let phase = self.restore.as_ref().map(pb::RestoreStatus::phase);
        !matches!(phase, None | Some(Phase::Cancelled | Phase::Restored))
    }
}

#[derive(Clone, Debug)]
pub(super) struct State {
    pub(super) volumes: BTreeMap<String, Volume>,
    /// The PVC UID of each running pod, by pod address.
    running: BTreeMap<IpAddr, String>,
    /// The TLS directories of the running nodes that have one mounted and support it.
    tls_dirs: BTreeMap<IpAddr, TlsDir>,
    isolated: BTreeSet<IpAddr>,
    initial_rings: BTreeSet<(ClusterId, u64)>,
    bootstraps: u32,
    /// Ring transitions in progress, and the test's controls for them.
    pub(super) transitions: Transitions,
    /// The size of each volume's file system, by PVC UID.
    disk_bytes: BTreeMap<String, u64>,
    /// Bucket policies, by name.
    buckets: BTreeMap<String, pb::Bucket>,
    /// Bucket limits, by bucket name.
    bucket_limits: BTreeMap<String, pb::BucketLimits>,
    /// Each node's estimate of the size of every bucket.
    bucket_bytes: BTreeMap<IpAddr, u64>,
    /// The nodes whose release reports neither its format generation nor a restore.
    old_nodes: BTreeSet<IpAddr>,
    /// See [`Nodes::set_formats_written`].
    formats_written: u32,
    /// Members that have had data. If such a member joins again while it is in the ring, it has lost its
    /// data.
    known_members: BTreeSet<(ClusterId, String)>,
    /// See [`Nodes::set_rebuild_turns`].
    pub(super) rebuild_turns: u32,
    /// See [`Nodes::break_links`].
    broken_links: BTreeMap<IpAddr, Vec<String>>,
    /// The nodes that run with a bad pod setting.
    misconfigured: BTreeMap<IpAddr, BadSetting>,
    pub(super) losses_accepted: u32,
}

impl Default for State {
    fn default() -> Self {
        Self {
            volumes: BTreeMap::new(),
            running: BTreeMap::new(),
            tls_dirs: BTreeMap::new(),
            isolated: BTreeSet::new(),
            initial_rings: BTreeSet::new(),
            bootstraps: 0,
            transitions: Transitions::default(),
            disk_bytes: BTreeMap::new(),
            buckets: BTreeMap::new(),
            bucket_limits: BTreeMap::new(),
            bucket_bytes: BTreeMap::new(),
            old_nodes: BTreeSet::new(),
            formats_written: FORMATS,
            known_members: BTreeSet::new(),
            rebuild_turns: REBUILD_TURNS,
            broken_links: BTreeMap::new(),
            misconfigured: BTreeMap::new(),
            losses_accepted: 0,
        }
    }
}

/// A pod setting that leaves its node running and ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BadSetting {
    /// The node reaches no peer.
    Isolated,
    /// The operator cannot reach the node.
    Silent,
}

/// All fake nodes of a simulation. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct Nodes(pub(super) Arc<Mutex<State>>);

impl Nodes {
    /// Starts a node at `ip` on the volume of this PVC. `is_old` selects a release before format generation 5.
    pub fn start(&self, ip: IpAddr, pvc_uid: &str, is_old: bool) {
        let mut state = self.0.lock().unwrap();
        state.old_nodes.extend(is_old.then_some(ip));
        state.volumes.entry(pvc_uid.into()).or_default();
        state.running.insert(ip, pvc_uid.into());
    }

    /// Applies a bad setting to the node at `ip`.
    pub fn misconfigure(&self, ip: IpAddr, setting: BadSetting) {
        self.0.lock().unwrap().misconfigured.insert(ip, setting);
    }

    /// Stops the node at `ip`.
    pub fn stop(&self, ip: IpAddr) {
        let mut state = self.0.lock().unwrap();
        state.running.remove(&ip);
        state.old_nodes.remove(&ip);
        state.tls_dirs.remove(&ip);
    }

    /// Sets the contents of the node's TLS directory. Returns true if they changed.
    pub fn load_tls_dir(&self, ip: IpAddr, files: &Files) -> bool {
        let mut state = self.0.lock().unwrap();
        let dir = state.tls_dirs.entry(ip).or_default();
        let changed = !dir.has_files(files);
        if changed {
            dir.load(files);
        }
        changed
    }

    /// Returns each running node's TLS rollout step, or `None` for a node without certificates.
    pub fn tls_steps(&self) -> Vec<Option<TlsStep>> {
        let state = self.0.lock().unwrap();
        let tls_dirs = state.running.keys().map(|ip| state.tls_dirs.get(ip));
        tls_dirs.map(|dir| dir.and_then(TlsDir::step)).collect()
    }

    /// Makes every node with a TLS directory report plaintext clients at these addresses.
    pub fn set_plaintext_clients(&self, addresses: &[&str]) {
        let clients: Vec<pb::PlaintextClient> = addresses
            .iter()
            .map(|address| pb::PlaintextClient {
                address: (*address).to_owned(),
                since_s: 1_790_000_000,
            })
            .collect();
        for dir in self.0.lock().unwrap().tls_dirs.values_mut() {
            dir.plaintext_clients.clone_from(&clients);
        }
    }

    /// Describes each pair of running nodes that cannot connect. Returns an empty list if all can.
    pub async fn connection_failures(&self) -> Vec<String> {
        let tls_dirs: BTreeMap<String, Option<TlsDir>> = {
            let state = self.0.lock().unwrap();
            let running = state.running.keys();
            running
                .map(|ip| (ip.to_string(), state.tls_dirs.get(ip).cloned()))
                .collect()
        };
        connection_failures(&tls_dirs).await
    }

    /// Makes a running node unreachable.
    pub fn isolate(&self, ip: IpAddr) {
        self.0.lock().unwrap().isolated.insert(ip);
    }

    /// Makes `members` unreachable from the node at `ip` only, which then reports all keys as unwritable.
    pub fn break_links(&self, ip: IpAddr, members: &[&str]) {
        let members = members.iter().map(|member| (*member).to_owned()).collect();
        self.0.lock().unwrap().broken_links.insert(ip, members);
    }

    /// Sets the format generation of the last finished upgrade.
    pub fn set_formats_written(&self, generation: u32) {
        self.0.lock().unwrap().formats_written = generation;
    }

    /// Makes all nodes reachable again.
    pub fn heal(&self) {
        let mut state = self.0.lock().unwrap();
        state.isolated.clear();
        state.broken_links.clear();
    }

    /// Replaces the contents of a volume.
    pub fn set_volume(&self, pvc_uid: &str, volume: Volume) {
        self.0.lock().unwrap().volumes.insert(pvc_uid.into(), volume);
    }

    /// Sets the state of the restore on all volumes, like `dynamoctl backup restore`.
    pub fn set_restore(&self, restore: Option<&pb::RestoreStatus>) {
        for volume in self.0.lock().unwrap().volumes.values_mut() {
            volume.restore = restore.cloned();
        }
    }

    /// Sets the size of a volume's file system.
    pub fn set_disk_bytes(&self, pvc_uid: &str, bytes: u64) {
        self.0.lock().unwrap().disk_bytes.insert(pvc_uid.into(), bytes);
    }

    /// Returns the contents of a volume.
    pub fn volume(&self, pvc_uid: &str) -> Option<Volume> {
        self.0.lock().unwrap().volumes.get(pvc_uid).cloned()
    }

    /// Returns true if the node's readiness probe succeeds.
    pub fn is_ready(&self, ip: IpAddr) -> bool {
        let report = self.0.lock().unwrap().report(ip);
        report.is_ok_and(|report| report.not_ready_reason.is_empty())
    }

    /// Returns a bucket's policy.
    pub fn bucket(&self, name: &str) -> Option<pb::Bucket> {
        self.0.lock().unwrap().buckets.get(name).cloned()
    }

    /// Sets a bucket's policy, like `dynamoctl bucket set`.
    pub fn set_bucket(&self, bucket: pb::Bucket) {
        self.0.lock().unwrap().set_bucket(bucket);
    }

    /// Returns a bucket's request rate limit and storage quota. 0 means unlimited.
    pub fn bucket_limits(&self, name: &str) -> (u64, u64) {
        let state = self.0.lock().unwrap();
        let limits = state.bucket_limits.get(name);
        limits.map_or((0, 0), |limits| {
            (limits.requests_per_second, limits.storage_bytes)
        })
    }

    /// Sets a bucket's limits, like `dynamoctl bucket set`.
    pub fn set_bucket_limits(&self, limits: pb::BucketLimits) {
        self.0
            .lock()
            .unwrap()
            .bucket_limits
            .insert(limits.bucket.clone(), limits);
    }

    /// Sets the size that the node at `ip` estimates for every bucket.
    pub fn set_bucket_bytes(&self, ip: IpAddr, bytes: u64) {
        self.0.lock().unwrap().bucket_bytes.insert(ip, bytes);
    }

    /// Returns the number of distinct initial rings created, across all clusters.
    pub fn initial_rings(&self) -> usize {
        self.0.lock().unwrap().initial_rings.len()
    }

    /// Returns the number of bootstrap requests.
    pub fn bootstraps(&self) -> u32 {
        self.0.lock().unwrap().bootstraps
    }

    /// Returns an independent copy of the nodes and their state.
    #[must_use]
    pub fn fork(&self) -> Self {
        Self(Arc::new(Mutex::new(self.0.lock().unwrap().clone())))
    }
}

impl State {
    fn set_bucket(&mut self, mut bucket: pb::Bucket) {
        bucket.version += 1;
        self.buckets.insert(bucket.name.clone(), bucket);
    }

    fn report(&mut self, ip: IpAddr) -> Result<NodeReport, AdminError> {
        self.gossip();
        let volume = self.volume(ip)?.clone();
        let ring = volume.ring.as_deref();
        let (cluster_id, member_id, zone) = match &volume.identity {
            Some((cluster, member, zone)) => (Some(*cluster), member.clone(), zone.clone()),
            None => (None, String::new(), String::new()),
        };
        let listed = ring.is_some_and(|ring| ring.members().iter().any(|m| m.id.as_str() == member_id));
        let suspect = Self::suspect_partitions(&volume);
        let is_old = self.old_nodes.contains(&ip);
        let mut availability = volume.ring.as_ref().map(|ring| self.availability(ring));
        if let Some(availability) = availability
            .as_mut()
            .filter(|_| self.broken_links.contains_key(&ip))
        {
            availability.unwritable = availability.partitions;
            availability.sentence = format!("{member_id} does not reach enough members");
        }
        let mut unreached = self.broken_links.get(&ip).cloned().unwrap_or_default();
        if self.misconfigured.get(&ip) == Some(&BadSetting::Isolated) {
            let members = ring.iter().flat_map(|ring| ring.members());
            unreached.extend(
                members
                    .map(|member| member.id.to_string())
                    .filter(|id| *id != member_id),
            );
        }
        Ok(NodeReport {
            state: match (cluster_id, listed) {
                (None, _) => NodeState::Unassigned,
                (Some(_), false) => NodeState::Joining,
                (Some(_), true) => NodeState::Valid,
            },
            cluster_id,
            member_id,
            zone,
            ring_epoch: ring.map_or(0, Ring::epoch),
            ring_hash: ring.map_or(0, Ring::hash),
            awaited_dead: Vec::new(),
            release: "0.1.0".into(),
            formats_written: match ring {
                _ if is_old => 0,
                // A node learns the generation from its cluster.
                None => 1,
                Some(_) => self.formats_written,
            },
            not_ready_reason: match (listed, suspect) {
                (false, _) => "no ring".into(),
                _ if volume.is_restoring() => "restoring: reads are rejected".into(),
                (true, 0) => String::new(),
                (true, count) => {
                    format!("suspect: {count} partitions still have to be recovered from other members")
                }
            },
            hints: volume.hints,
            partitions_suspect: suspect,
            conditions: match (listed, suspect) {
                (false, _) => Condition::NoRing.into(),
                _ if volume.is_restoring() => Condition::Restoring.into(),
                (true, 0) => Conditions::NONE,
                (true, _) => Condition::Recovering.into(),
            },
            unreached,
            data_bytes: volume.data_bytes,
            disk: self
                .disk_bytes
                .get(&self.running[&ip])
                .map(|&total_bytes| DiskUsage {
                    total_bytes,
                    free_bytes: total_bytes.saturating_sub(volume.data_bytes),
                }),
            security: self.tls_dirs.get(&ip).map(TlsDir::status),
            availability,
            regions: None,
            restore: volume.restore.filter(|_| !is_old),
        })
    }

    fn bootstrap(&mut self, node: IpAddr, request: &pb::BootstrapRequest) -> Result<bool, AdminError> {
        self.bootstraps += 1;
        let volume = self.volume(node)?;
        let cluster = ClusterId(request.cluster_id.as_ref().try_into().unwrap());
        if let Some((existing, ..)) = &volume.identity {
            return if *existing == cluster {
                Ok(false)
            } else {
                Err(rejection(node, "Bootstrap", "another cluster"))
            };
        }
        let members = request.members.iter().map(|member| Member {
            id: MemberId::new(member.member_id.clone()).unwrap(),
            zone: Zone::new(member.zone.clone()).unwrap(),
            weight: member.weight,
        });
        let ring = Ring::bootstrap(cluster, members.collect(), request.partitions, request.factor).unwrap();
        let mut members = request.members.iter();
        let local_member = members.find(|m| m.member_id == request.member_id).unwrap();
        volume.identity = Some((cluster, local_member.member_id.clone(), local_member.zone.clone()));
        let ring_id = (cluster, ring.hash());
        volume.ring = Some(Arc::new(ring));
        self.known_members
            .insert((cluster, local_member.member_id.clone()));
        self.initial_rings.insert(ring_id);
        Ok(true)
    }

    fn join(&mut self, node: IpAddr, request: &pb::JoinRequest) -> Result<bool, AdminError> {
        let volume = self.volume(node)?;
        let cluster = ClusterId(request.cluster_id.as_ref().try_into().unwrap());
        let identity = (cluster, request.member_id.clone(), request.zone.clone());
        match &volume.identity {
            Some(existing) if *existing == identity => Ok(false),
            Some(_) => Err(rejection(node, "Join", "another identity")),
            None => {
                assert!(
                    !request.seeds.is_empty(),
                    "a node without seeds would never learn the ring"
                );
                volume.identity = Some(identity);
                self.gossip();
                let is_rejoin = !self.known_members.insert((cluster, request.member_id.clone()));
                let turns = self.rebuild_turns;
                let listed = self.newest_ring().is_some_and(|ring| {
                    ring.members()
                        .iter()
                        .any(|member| member.id.as_str() == request.member_id)
                });
                if is_rejoin && listed {
                    self.volume(node)?.rebuild_turns_left = turns;
                }
                Ok(true)
            }
        }
    }
    pub(super) fn volume(&mut self, ip: IpAddr) -> Result<&mut Volume, AdminError> {
        let no_response = || AdminError::NoResponse {
            address: ip,
            reason: "connection refused".into(),
        };
        if self.isolated.contains(&ip) {
            return Err(no_response());
        }
        let pvc_uid = self.running.get(&ip).ok_or_else(no_response)?;
        self.volumes.get_mut(pvc_uid).ok_or_else(no_response)
    }

    /// Gives every running node that has an identity the latest ring that any running node of its cluster
    /// has.
    fn gossip(&mut self) {
        let running: BTreeSet<String> = self.running.values().cloned().collect();
        let mut rings = BTreeMap::<ClusterId, Arc<Ring>>::new();
        for (_, volume) in self.volumes.iter().filter(|(uid, _)| running.contains(*uid)) {
            if let (Some((cluster, ..)), Some(ring)) = (&volume.identity, &volume.ring) {
                let newest = rings.entry(*cluster).or_insert_with(|| ring.clone());
                if ring.version() > newest.version() {
                    *newest = ring.clone();
                }
            }
        }
        for (_, volume) in self.volumes.iter_mut().filter(|(uid, _)| running.contains(*uid)) {
            if let Some((cluster, ..)) = &volume.identity {
                volume.ring = rings.get(cluster).cloned();
            }
        }
    }

    /// Returns the members whose nodes are running and reachable.
    pub(super) fn reachable(&self) -> BTreeSet<String> {
        let up = self.running.iter().filter(|(ip, _)| !self.isolated.contains(*ip));
        up.filter_map(|(_, uid)| Some(self.volumes.get(uid)?.identity.as_ref()?.1.clone()))
            .collect()
    }
}

/// One operator's admin client for the fake nodes, subject to that operator's injected faults.
#[derive(Clone)]
pub struct FakeAdmin {
    /// The nodes that receive the calls.
    pub nodes: Nodes,
    /// The operator's fault schedule.
    pub faults: Faults,
    /// The operator's TLS credentials.
    pub credentials: Option<Arc<Credentials>>,
}

impl FakeAdmin {
    /// Calls a node with fault injection: the response may be lost, or the operator may crash before or after
    /// the call.
    pub(super) async fn call<T>(
        &self,
        ip: IpAddr,
        operation: &str,
        is_write: bool,
        call: impl FnOnce(&mut State) -> Result<T, AdminError>,
    ) -> Result<T, AdminError> {
        // Let other tasks interleave between one operator's calls.
        tokio::task::yield_now().await;
        let no_response = |reason: &str| AdminError::NoResponse {
            address: ip,
            reason: reason.into(),
        };
        let outcome = self.faults.record_call(format!("{operation} {ip}"), is_write);
        let outcome = outcome.map_err(|Crashed| no_response("the operator has crashed"))?;
        if let CallOutcome::Rejected(_) = outcome {
            return Err(no_response("the request was lost"));
        }
        if self.nodes.0.lock().unwrap().misconfigured.get(&ip) == Some(&BadSetting::Silent) {
            return Err(no_response("connection refused"));
        }
        let dir = self.nodes.0.lock().unwrap().tls_dirs.get(&ip).cloned();
        match try_connect(ip, dir.as_ref(), self.credentials.as_deref()).await {
            ConnectOutcome::Connected => {}
            ConnectOutcome::Failed(reason) => return Err(no_response(&reason)),
            ConnectOutcome::NoTls => return Err(AdminError::NoTls { address: ip }),
        }
        let result = call(&mut self.nodes.0.lock().unwrap());
        match outcome {
            CallOutcome::CrashAfter => {
                self.faults.crash();
                Err(no_response("the operator has crashed"))
            }
            CallOutcome::ResponseLost => Err(no_response("the response was lost")),
            _ => result,
        }
    }
}

pub(super) fn rejection(ip: IpAddr, operation: &'static str, reason: &str) -> AdminError {
    AdminError::Rejected {
        address: ip,
        operation,
        code: tonic::Code::FailedPrecondition,
        reason: reason.into(),
    }
}

impl Admin for FakeAdmin {
    fn with_credentials(&self, credentials: Option<Arc<Credentials>>) -> Self {
        Self {
            credentials,
            ..self.clone()
        }
    }

    async fn status(&self, node: IpAddr) -> Result<NodeReport, AdminError> {
        self.call(node, "status", false, |state| state.report(node)).await
    }

    async fn brief_status(&self, node: IpAddr) -> Result<BriefReport, AdminError> {
        let respond = |state: &mut State| {
            let mut report = state.report(node)?;
            // A local estimate includes no other member's recovery state, and no summary.
            report.availability = report.availability.map(|availability| pb::Availability {
                partitions: availability.partitions,
                ..pb::Availability::default()
            });
            Ok(BriefReport {
                report,
                is_in_transition: false,
            })
        };
        self.call(node, "brief status", false, respond).await
    }

    async fn ring(&self, node: IpAddr) -> Result<Arc<Placement>, AdminError> {
        let ring = |state: &mut State| {
            let ring = state.volume(node)?.ring.clone();
            ring.ok_or_else(|| rejection(node, "Ring", "no ring"))
        };
        let ring = self.call(node, "ring", false, ring).await?;
        rings::decode_ring(&ring).map_err(|reason| AdminError::InvalidResponse {
            address: node,
            reason,
        })
    }

    async fn bootstrap(&self, node: IpAddr, request: pb::BootstrapRequest) -> Result<bool, AdminError> {
        let bootstrap = |state: &mut State| state.bootstrap(node, &request);
        self.call(node, "bootstrap", true, bootstrap).await
    }

    async fn join(&self, node: IpAddr, request: pb::JoinRequest) -> Result<bool, AdminError> {
        self.call(node, "join", true, |state| state.join(node, &request))
            .await
    }

    async fn transition(&self, node: IpAddr) -> Result<pb::TransitionResponse, AdminError> {
        let respond = |state: &mut State| {
            let volume = state.volume(node)?.clone();
            Ok(state.transition_response(&volume))
        };
        self.call(node, "transition", false, respond).await
    }

    async fn brief_transition(&self, node: IpAddr) -> Result<pb::TransitionResponse, AdminError> {
        let respond = |state: &mut State| {
            let volume = state.volume(node)?.clone();
            let mut response = state.transition_response(&volume);
            response.base_members.clear();
            response.next_members.clear();
            Ok(response)
        };
        self.call(node, "brief transition", false, respond).await
    }

    async fn plan(&self, node: IpAddr, target: pb::RingTarget) -> Result<pb::PlanResponse, AdminError> {
        let plan = |state: &mut State| {
            let base = state.volume(node)?.ring.clone();
            let base = base.ok_or_else(|| rejection(node, "Plan", "no ring"))?;
            let planned = state.plan_change(&base, &target);
            planned.map_err(|reason| rejection(node, "Plan", &reason))
        };
        self.call(node, "plan", false, plan).await
    }

    async fn buckets(&self, node: IpAddr) -> Result<pb::ListBucketsResponse, AdminError> {
        let list = |state: &mut State| {
            let limits = state.bucket_limits.values();
            let quotas = limits.clone().filter(|limits| limits.storage_bytes > 0);
            let usage = quotas.map(|limits| pb::QuotaUsage {
                bucket: limits.bucket.clone(),
                quota_bytes: limits.storage_bytes,
                used_bytes: state.bucket_bytes.get(&node).copied().unwrap_or(0),
            });
            Ok(pb::ListBucketsResponse {
                usage: usage.collect(),
                buckets: state.buckets.values().cloned().collect(),
                limits: limits.cloned().collect(),
                is_isolated: state.broken_links.contains_key(&node),
                ..pb::ListBucketsResponse::default()
            })
        };
        self.call(node, "buckets", false, list).await
    }

    async fn set_bucket(&self, node: IpAddr, request: pb::SetBucketRequest) -> Result<(), AdminError> {
        let (bucket, limits) = (request.bucket.unwrap(), request.limits);
        let set = |state: &mut State| {
            // The change does not reach the other members.
            if state.broken_links.contains_key(&node) {
                return Ok(());
            }
            if bucket.replicas > 3 {
                return Err(rejection(
                    node,
                    "SetBucket",
                    "replicas exceeds the replication factor of 3",
                ));
            }
            if let Some(mut limits) = limits {
                limits.bucket.clone_from(&bucket.name);
                state.bucket_limits.insert(bucket.name.clone(), limits);
            }
            state.set_bucket(bucket);
            Ok(())
        };
        self.call(node, "set bucket", true, set).await
    }

    async fn commit(
        &self,
        node: IpAddr,
        request: pb::CommitRequest,
    ) -> Result<pb::CommitResponse, AdminError> {
        let commit = |state: &mut State| {
            let volume = state.volume(node)?.clone();
            let proposed = state.propose(&volume, &request);
            proposed.map_err(|reason| rejection(node, "Commit", &reason))
        };
        self.call(node, "commit", true, commit).await
    }

    async fn accept_loss(&self, node: IpAddr) -> Result<pb::AcceptLossResponse, AdminError> {
        self.call(node, "accept loss", true, |state| state.accept_loss(node))
            .await
    }
}
