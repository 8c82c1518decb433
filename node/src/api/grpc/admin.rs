//! `dynamo.admin.v1.Admin`: the service that administrators and the operator use to manage a node.

use std::sync::Arc;

use bytes::Bytes;
use dynamo_core::{
    ring::{FACTOR_MAX, Ring},
    types::{ClusterId, MemberId},
};
use dynamo_proto::admin::{
    AcceptLossRequest, AcceptLossResponse, BootstrapRequest, BootstrapResponse, CommitRequest,
    CommitResponse, CountBucketsRequest, CountBucketsResponse, DeleteBucketPolicyRequest,
    DeleteBucketPolicyResponse, DeleteSetAsideRequest, DeleteSetAsideResponse, ExchangesRequest,
    ExchangesResponse, FinishUpgradeRequest, FinishUpgradeResponse, ForgetRequest, ForgetResponse,
    HintsRequest, HintsResponse, InspectRequest, InspectResponse, JoinRequest, JoinResponse,
    ListBucketsRequest, ListBucketsResponse, LocalGetRequest, LocalGetResponse, LocateRequest,
    LocateResponse, MemberShare, MembershipLogEntry, MembershipLogRequest, MembershipLogResponse,
    MerkleRootRequest, MerkleRootResponse, MovedRequest, MovedResponse, NewClusterRequest,
    NewClusterResponse, PauseTaskRequest, PauseTaskResponse, PeerInfo, PeersRequest, PeersResponse,
    PlanRequest, PlanResponse, PreferenceEntry, PreferenceListRequest, PreferenceListResponse, RepairRequest,
    RepairResponse, RingRequest, RingResponse, SalvageProgress, SalvageRequest, SetBucketRequest,
    SetBucketResponse, StatusRequest, StatusResponse, TasksRequest, TasksResponse, TransitionRequest,
    TransitionResponse, UnlinkRegionRequest, UnlinkRegionResponse, admin_server::Admin,
};
use dynamo_proto::brief;
use futures::{future::join_all, stream::BoxStream};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::{
    api::{
        Api,
        admin::{self, maintenance, quarantine, regions, replicas, ring_change, status, upgrade},
        request::Operation,
    },
    cluster::{
        ActiveRings,
        membership::{InitialSettings, parse_member},
    },
    config::REQUEST_TIMEOUT_MS_MAX,
    deadline::Deadline,
    failure::{Failure, Reason},
    gossip::copy_check,
    limit::Limit,
    maintenance::{dead_members, salvage},
    messages::convert,
    replica::cloned_volumes,
    security::Requester,
};

/// The default number of partitions (Q) at bootstrap.
const PARTITIONS_DEFAULT: u32 = 256;
/// The default replication factor (N) at bootstrap.
const FACTOR_DEFAULT: u32 = 3;
/// Maximum number of seeds in a `Join` or `NewCluster` request.
const SEEDS_MAX: usize = 100;

fn too_many_seeds() -> Failure {
    Failure::invalid(format!("a request may name at most {SEEDS_MAX} seeds")).at_limit(Limit::AdminArgument)
}

pub(crate) struct AdminService {
    api: Arc<Api>,
}

impl AdminService {
    pub(crate) fn new(api: Arc<Api>) -> Self {
        Self { api }
    }

    fn operation<'a>(&'a self, requester: &'a Requester) -> Operation<'a> {
        Operation::new(
            &self.api,
            requester,
            Deadline::from_timeout(None, REQUEST_TIMEOUT_MS_MAX),
        )
    }

    fn active_rings(&self) -> Result<Arc<ActiveRings>, Failure> {
        admin::active_rings(&self.api.cluster)
    }
}

#[tonic::async_trait]
impl Admin for AdminService {
    async fn bootstrap(
        &self,
        request: Request<BootstrapRequest>,
    ) -> Result<Response<BootstrapResponse>, Status> {
        let request = request.into_inner();
        let cluster_id = parse_cluster_id(&request.cluster_id)?;
        let members = request
            .members
            .iter()
            .map(|entry| parse_member(&entry.member_id, &entry.zone, entry.weight));
        let members = members.collect::<Result<Vec<_>, Failure>>()?;
        let me = members
            .iter()
            .find(|member| member.id.as_str() == request.member_id)
            .cloned()
            .ok_or_else(|| {
                Failure::invalid(format!(
                    "cannot bootstrap: this node's member_id {:?} is not among the members in the request",
                    request.member_id
                ))
            })?;
        let partitions = if request.partitions == 0 {
            PARTITIONS_DEFAULT
        } else {
            request.partitions
        };
        let factor = if request.factor == 0 {
            FACTOR_DEFAULT
        } else {
            request.factor
        };
        if !(1..=FACTOR_MAX).contains(&factor) {
            Limit::AdminArgument.record();
            return Err(
                Failure::invalid(format!("the factor is {factor} but must be 1..={FACTOR_MAX}")).into(),
            );
        }
        let ring = Ring::bootstrap(cluster_id, members, partitions, factor).map_err(|error| {
            Failure::invalid(format!("cannot build a ring from these members: {error}"))
                .at_limit(Limit::AdminArgument)
        })?;
        let others = request
            .members
            .iter()
            .filter(|entry| entry.member_id != request.member_id);
        let seeds: Vec<String> = others
            .map(|entry| entry.peer_address.clone())
            .filter(|address| !address.is_empty())
            .collect();
        let (is_current, ()) = tokio::try_join!(
            upgrade::check_new_peers(&self.api.cluster, None, &seeds),
            admin::cluster_id::check_bootstrap(&self.api.cluster, cluster_id, &seeds),
        )?;
        let upgrade_finished =
            request.upgrade_finished || (request.upgrade_finished_if_current && is_current);
        let outcome = self
            .api
            .cluster
            .membership
            .bootstrap(
                &self.api.replica.records.writer,
                ring,
                &me,
                seeds,
                InitialSettings {
                    upgrade_finished,
                    is_region: self.api.cluster.regions.has_links(),
                },
            )
            .await?;
        if outcome.created {
            tracing::info!(cluster = %cluster_id, member = %me.id, "bootstrapped");
            self.api.replica.on_ring_changed();
            self.api.replica.update_identity_copy().await;
        }
        Ok(Response::new(BootstrapResponse {
            ring_epoch: outcome.ring.epoch(),
            ring_hash: outcome.ring.hash(),
            created: outcome.created,
        }))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        let request = request.into_inner();
        let cluster_id = parse_cluster_id(&request.cluster_id)?;
        let me = parse_member(&request.member_id, &request.zone, request.weight)?;
        if request.seeds.len() > SEEDS_MAX {
            return Err(too_many_seeds().into());
        }
        tokio::try_join!(
            upgrade::check_new_peers(&self.api.cluster, Some(cluster_id), &request.seeds),
            admin::cluster_id::check_join(&self.api.cluster, cluster_id, &me.id, &request.seeds),
        )?;
        let joined = self
            .api
            .cluster
            .membership
            .join(&self.api.replica.records.writer, cluster_id, &me, request.seeds)
            .await?;
        if joined {
            self.api.replica.update_identity_copy().await;
            tracing::info!(cluster = %cluster_id, member = %me.id, zone = me.zone.as_str(), "joined; waiting for the ring");
        }
        Ok(Response::new(JoinResponse { joined }))
    }

    async fn new_cluster(
        &self,
        request: Request<NewClusterRequest>,
    ) -> Result<Response<NewClusterResponse>, Status> {
        let request = request.into_inner();
        let requested_id = if request.cluster_id.is_empty() {
            None
        } else {
            Some(parse_cluster_id(&request.cluster_id)?)
        };
        if request.seeds.len() > SEEDS_MAX {
            return Err(too_many_seeds().into());
        }
        let (cluster_id, created) =
            copy_check::form_new_cluster(&self.api.replica, requested_id, request.seeds).await?;
        if !created {
            // The administrator reads the status next, which should include any warning about the snapshot
            // timestamps.
            cloned_volumes::wait_for_snapshot_times(&self.api.replica).await;
        }
        Ok(Response::new(NewClusterResponse {
            cluster_id: Bytes::copy_from_slice(&cluster_id.0),
            created,
            peer_address: self
                .api
                .cluster
                .membership
                .me()
                .map_or_default(|me| me.peer_address),
        }))
    }

    async fn moved(&self, _: Request<MovedRequest>) -> Result<Response<MovedResponse>, Status> {
        let moved = copy_check::confirm_move(&self.api.replica).await?;
        Ok(Response::new(MovedResponse { moved }))
    }

    async fn status(&self, request: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        Ok(Response::new(if brief::is_requested(&request) {
            status::brief(&self.api).await
        } else {
            status::full(&self.api).await
        }))
    }

    async fn ring(&self, _: Request<RingRequest>) -> Result<Response<RingResponse>, Status> {
        let rings = self.active_rings()?;
        let placement = rings.placement();
        let ring = placement.ring();
        let shares = ring
            .members()
            .iter()
            .enumerate()
            .map(|(index, member)| MemberShare {
                member_id: member.id.as_str().to_owned(),
                tokens: placement.tokens(index),
                partitions: placement.replica_partitions(index),
            });
        Ok(Response::new(RingResponse {
            ring: Some(convert::ring(ring, |member| {
                self.api.cluster.client_address(member)
            })),
            shares: shares.collect(),
        }))
    }

    async fn preference_list(
        &self,
        request: Request<PreferenceListRequest>,
    ) -> Result<Response<PreferenceListResponse>, Status> {
        let request = request.into_inner();
        let rings = self.active_rings()?;
        let key = convert::record_key(&request.bucket, &request.key)?;
        let ring = rings.placement().ring();
        let partition = ring.partition_of(key.hash());
        let list = rings.placement().preference_list(partition);
        let entry = |index: &usize, primary| {
            let member = &ring.members()[*index];
            PreferenceEntry {
                member_id: member.id.as_str().to_owned(),
                zone: member.zone.as_str().to_owned(),
                primary,
                reachable: member.id == *rings.me() || self.api.cluster.peers.is_reachable(&member.id),
            }
        };
        let primaries = list.primaries.iter().map(|index| entry(index, true));
        let fallbacks = list.fallbacks.iter().map(|index| entry(index, false));
        Ok(Response::new(PreferenceListResponse {
            key_hash: key.hash().0,
            partition: partition.0,
            ring_epoch: ring.epoch(),
            entries: primaries.chain(fallbacks).collect(),
        }))
    }

    async fn inspect(&self, request: Request<InspectRequest>) -> Result<Response<InspectResponse>, Status> {
        let request = request.into_inner();
        let rings = self.active_rings()?;
        let key = convert::record_key(&request.bucket, &request.key)?;
        let candidates = self.api.cluster.get_candidates(&rings, &key)?;
        let replicas = candidates
            .primaries
            .into_iter()
            .map(|candidate| replicas::inspect(&self.api.replica, &rings, &key, candidate.member));
        Ok(Response::new(InspectResponse {
            replicas: join_all(replicas).await,
        }))
    }

    async fn local_get(
        &self,
        request: Request<LocalGetRequest>,
    ) -> Result<Response<LocalGetResponse>, Status> {
        let request = request.into_inner();
        let key = convert::record_key(&request.bucket, &request.key)?;
        let me = self
            .api
            .cluster
            .membership
            .me()
            .map_or_default(|me| me.member.to_string());
        let state = self.api.replica.records.load(&key).await.map_err(|error| {
            Failure::new(
                Reason::CorruptRecord,
                format!("key with hash {}: {error}", key.hash()),
            )
        })?;
        Ok(Response::new(LocalGetResponse {
            versions: state
                .as_ref()
                .map_or_default(|state| convert::versions(state, self.api.cluster.clock.expired_until_ms())),
            state: Some(replicas::replica_state(me, state.as_ref())),
        }))
    }

    async fn hints(&self, _: Request<HintsRequest>) -> Result<Response<HintsResponse>, Status> {
        Ok(Response::new(maintenance::hints(&self.api.replica)))
    }

    async fn merkle_root(
        &self,
        request: Request<MerkleRootRequest>,
    ) -> Result<Response<MerkleRootResponse>, Status> {
        let rings = self.active_rings()?;
        let partition = request.into_inner().partition;
        Ok(Response::new(maintenance::merkle_root(
            &self.api.replica.records,
            &rings,
            partition,
        )?))
    }

    async fn exchanges(&self, _: Request<ExchangesRequest>) -> Result<Response<ExchangesResponse>, Status> {
        Ok(Response::new(maintenance::exchanges(&self.api.replica)))
    }

    async fn repair(&self, request: Request<RepairRequest>) -> Result<Response<RepairResponse>, Status> {
        let rings = self.active_rings()?;
        let partition = request.into_inner().partition;
        Ok(Response::new(
            maintenance::repair(&self.api.maintenance, &rings, partition).await?,
        ))
    }

    async fn accept_loss(
        &self,
        request: Request<AcceptLossRequest>,
    ) -> Result<Response<AcceptLossResponse>, Status> {
        let request = request.into_inner();
        Ok(Response::new(
            maintenance::accept_loss(&self.api.replica, request).await,
        ))
    }

    async fn forget(&self, request: Request<ForgetRequest>) -> Result<Response<ForgetResponse>, Status> {
        self.active_rings()?;
        let member = MemberId::new(request.into_inner().member_id)
            .map_err(|error| Failure::invalid(error.to_string()))?;
        Ok(Response::new(
            dead_members::forget(&self.api.replica, &member).await,
        ))
    }

    type SalvageStream = ReceiverStream<Result<SalvageProgress, Status>>;

    async fn salvage(
        &self,
        request: Request<SalvageRequest>,
    ) -> Result<Response<Self::SalvageStream>, Status> {
        let rings = self.active_rings().map_err(|mut failure| {
            failure.message += "; a removed member can salvage once it has been added to the ring again";
            failure
        })?;
        let SalvageRequest { store, dry_run } = request.into_inner();
        let reports = salvage::start(&self.api.maintenance, rings, store, dry_run).await?;
        Ok(Response::new(ReceiverStream::new(reports)))
    }

    async fn delete_set_aside(
        &self,
        request: Request<DeleteSetAsideRequest>,
    ) -> Result<Response<DeleteSetAsideResponse>, Status> {
        let name = request.into_inner().name;
        Ok(Response::new(quarantine::delete(&self.api.config, name).await?))
    }

    type CountBucketsStream = BoxStream<'static, Result<CountBucketsResponse, Status>>;

    async fn count_buckets(
        &self,
        request: Request<CountBucketsRequest>,
    ) -> Result<Response<Self::CountBucketsStream>, Status> {
        let requester = Requester::from_request(&request);
        let bucket = request.into_inner().bucket;
        Ok(Response::new(self.operation(&requester).count(bucket).await?))
    }

    async fn tasks(&self, _: Request<TasksRequest>) -> Result<Response<TasksResponse>, Status> {
        Ok(Response::new(maintenance::tasks(&self.api.maintenance.throttle)))
    }

    async fn pause_task(
        &self,
        request: Request<PauseTaskRequest>,
    ) -> Result<Response<PauseTaskResponse>, Status> {
        let PauseTaskRequest { name, paused } = request.into_inner();
        maintenance::pause_task(&self.api.maintenance.throttle, &name, paused)?;
        Ok(Response::new(PauseTaskResponse {}))
    }

    async fn set_bucket(
        &self,
        request: Request<SetBucketRequest>,
    ) -> Result<Response<SetBucketResponse>, Status> {
        let requester = Requester::from_request(&request);
        let listed_version = request.metadata().get(dynamo_proto::POLICY_VERSION_METADATA);
        let listed_version = listed_version.and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
        let SetBucketRequest { bucket, limits } = request.into_inner();
        let limits = limits.as_ref().map(crate::messages::buckets::limits_from_proto);
        let bucket = bucket.ok_or_else(|| Failure::invalid("the request must contain a bucket"))?;
        Ok(Response::new(
            self.operation(&requester)
                .set_bucket(bucket, limits, listed_version)
                .await?,
        ))
    }

    async fn delete_bucket_policy(
        &self,
        request: Request<DeleteBucketPolicyRequest>,
    ) -> Result<Response<DeleteBucketPolicyResponse>, Status> {
        let requester = Requester::from_request(&request);
        let DeleteBucketPolicyRequest { name, force } = request.into_inner();
        let deleted = self.operation(&requester).delete_policy(&name, force).await?;
        Ok(Response::new(deleted))
    }

    async fn list_buckets(
        &self,
        request: Request<ListBucketsRequest>,
    ) -> Result<Response<ListBucketsResponse>, Status> {
        let requester = Requester::from_request(&request);
        Ok(Response::new(self.operation(&requester).list_buckets().await?))
    }

    async fn finish_upgrade(
        &self,
        request: Request<FinishUpgradeRequest>,
    ) -> Result<Response<FinishUpgradeResponse>, Status> {
        let dry_run = request.into_inner().dry_run;
        Ok(Response::new(upgrade::finish(&self.api.replica, dry_run).await?))
    }

    async fn unlink_region(
        &self,
        request: Request<UnlinkRegionRequest>,
    ) -> Result<Response<UnlinkRegionResponse>, Status> {
        let region = request.into_inner().region;
        Ok(Response::new(regions::unlink(&self.api.replica, &region).await?))
    }

    async fn locate(&self, request: Request<LocateRequest>) -> Result<Response<LocateResponse>, Status> {
        Ok(Response::new(
            maintenance::search(&self.api.coordinator, request.into_inner()).await?,
        ))
    }

    async fn plan(&self, request: Request<PlanRequest>) -> Result<Response<PlanResponse>, Status> {
        let rings = self.active_rings()?;
        let target = request.into_inner().target.unwrap_or_default();
        Ok(Response::new(
            ring_change::preview(&self.api.replica, &rings, target).await?,
        ))
    }

    async fn commit(&self, request: Request<CommitRequest>) -> Result<Response<CommitResponse>, Status> {
        let rings = self.active_rings()?;
        let request = request.into_inner();
        Ok(Response::new(
            ring_change::commit(&self.api.replica, &rings, request).await?,
        ))
    }

    async fn transition(
        &self,
        request: Request<TransitionRequest>,
    ) -> Result<Response<TransitionResponse>, Status> {
        let is_brief = brief::is_requested(&request);
        Ok(Response::new(ring_change::transition_response(
            &self.api.cluster,
            is_brief,
        )?))
    }

    async fn membership_log(
        &self,
        _: Request<MembershipLogRequest>,
    ) -> Result<Response<MembershipLogResponse>, Status> {
        let entries = self
            .api
            .cluster
            .membership
            .log()
            .into_iter()
            .map(|entry| MembershipLogEntry {
                ring_epoch: entry.epoch,
                ring_hash: entry.hash,
                member_ids: entry.members.iter().map(ToString::to_string).collect(),
            });
        Ok(Response::new(MembershipLogResponse {
            entries: entries.collect(),
        }))
    }

    async fn peers(&self, request: Request<PeersRequest>) -> Result<Response<PeersResponse>, Status> {
        let active_rings = self.api.cluster.rings.active();
        let me = self.api.cluster.membership.me().map(|me| me.member);
        let entries = self.api.cluster.verify_visible_entries().await;
        let queried = if brief::is_requested(&request) {
            &[]
        } else {
            entries.as_slice()
        };
        let members = queried.iter().map(|entry| entry.member.clone());
        let mut statuses = status::request_all(&self.api, members, status::STATUS_TIMEOUT).await;
        let peers = entries.into_iter().map(|entry| {
            let is_member = active_rings
                .as_ref()
                .is_some_and(|rings| rings.placement().ring().index_of(&entry.member).is_some());
            PeerInfo {
                member: is_member,
                reachable: Some(&entry.member) == me.as_ref()
                    || self.api.cluster.peers.is_reachable(&entry.member),
                last_error: self
                    .api
                    .cluster
                    .peers
                    .last_error(&entry.member)
                    .unwrap_or_default(),
                status: statuses.remove(&entry.member).and_then(Result::ok),
                ip_address: self.api.cluster.verified_ip_address(&entry.member),
                member_id: entry.member.to_string(),
                zone: entry.zone.to_string(),
                peer_address: entry.peer_address,
                client_address: entry.client_address,
                admin_address: entry.admin_address,
                release: entry.release,
                incarnation_generation: entry.incarnation.generation,
                incarnation_id: entry.incarnation.id,
            }
        });
        Ok(Response::new(PeersResponse {
            peers: peers.collect(),
        }))
    }
}

fn parse_cluster_id(bytes: &Bytes) -> Result<ClusterId, Failure> {
    let id = <[u8; 16]>::try_from(bytes.as_ref()).map_err(|_| {
        Failure::invalid(format!(
            "the cluster id has {} bytes but must have 16",
            bytes.len()
        ))
    })?;
    Ok(ClusterId(id))
}
