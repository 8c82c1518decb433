//! A fake admin service with canned responses, such as those of damaged stores and interrupted streams. It
//! remembers only bucket policies. Prefer real nodes where possible.

use std::sync::Mutex;

use bytes::Bytes;
use dynamo_core::{crdt, formats::FORMATS_MIN};
use dynamo_proto::{
    admin::{
        AcceptLossRequest, AcceptLossResponse, ActorCounter, Availability, BootstrapRequest,
        BootstrapResponse, Bucket, CommitRequest, CommitResponse, CountBucketsRequest, CountBucketsResponse,
        DataStatus, DeleteBucketPolicyRequest, DeleteBucketPolicyResponse, DeleteSetAsideRequest,
        DeleteSetAsideResponse, ExchangeInfo, ExchangesRequest, ExchangesResponse, FinishUpgradeRequest,
        FinishUpgradeResponse, ForgetRequest, ForgetResponse, HintCount, HintsRequest, HintsResponse,
        InspectRequest, InspectResponse, JoinRequest, JoinResponse, ListBucketsRequest, ListBucketsResponse,
        LocalGetRequest, LocalGetResponse, LocateRequest, LocateResponse, MemberCondition, MemberShare,
        MembershipLogRequest, MembershipLogResponse, MerkleRootRequest, MerkleRootResponse, MovedRequest,
        MovedResponse, NewClusterRequest, NewClusterResponse, PauseTaskRequest, PauseTaskResponse, PeerInfo,
        PeersRequest, PeersResponse, PlanRequest, PlanResponse, PreferenceEntry, PreferenceListRequest,
        PreferenceListResponse, RepairRequest, RepairResponse, ReplicaState, RingRequest, RingResponse,
        SalvageProgress, SalvageRequest, SetAsideStore, SetBucketRequest, SetBucketResponse, SiblingInfo,
        SkippedRecord, StatusRequest, StatusResponse, TaskInfo, TasksRequest, TasksResponse,
        TransitionRequest, TransitionResponse, UnlinkRegionRequest, UnlinkRegionResponse, UnreachedMember,
        admin_server::{Admin, AdminServer},
        status_response::State,
    },
    v1,
};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status};

/// Starts the service for a healthy cluster, and returns its address.
pub(crate) async fn start() -> String {
    start_with(healthy()).await
}

/// Starts the service of the previous release with the given cluster availability, and returns its address.
pub(crate) async fn start_with(availability: Availability) -> String {
    serve(availability, FORMATS_MIN, None).await
}

/// Starts the service of a node that is too old to report a format generation, and returns its address.
pub(crate) async fn start_too_old() -> String {
    serve(healthy(), 0, None).await
}

/// Starts the service of a member that cannot reach its peers, and returns its address. `peer` is the admin
/// address of one of them.
pub(crate) async fn start_isolated(peer: &str) -> String {
    serve(healthy(), FORMATS_MIN, Some(peer.to_owned())).await
}

fn healthy() -> Availability {
    Availability {
        partitions: 8,
        sentence: "every key can be read and written now".into(),
        ..Default::default()
    }
}

async fn serve(availability: Availability, formats: u32, isolated_from: Option<String>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let service = AdminServer::new(FakeAdmin {
        address: address.clone(),
        formats,
        isolated_from,
        availability,
        buckets: Mutex::default(),
        count_rejections: Mutex::default(),
    });
    tokio::spawn(
        tonic::transport::Server::builder()
            .add_service(service)
            .serve_with_incoming(TcpListenerStream::new(listener)),
    );
    address
}

struct FakeAdmin {
    address: String,
    formats: u32,
    isolated_from: Option<String>,
    availability: Availability,
    buckets: Mutex<Vec<Bucket>>,
    count_rejections: Mutex<u32>,
}

fn member(id: &str, zone: &str) -> v1::RingMember {
    v1::RingMember {
        member_id: id.into(),
        zone: zone.into(),
        weight: 1,
        client_address: format!("{id}:7700"),
        ip_address: String::new(),
    }
}

fn replica(id: &str, digest: u64) -> ReplicaState {
    ReplicaState {
        member_id: id.into(),
        present: true,
        digest,
        seen: vec![ActorCounter {
            incarnation_id: 1,
            epoch: 1,
            counter: 2,
            beyond: vec![4],
        }],
        siblings: vec![SiblingInfo {
            incarnation_id: 1,
            epoch: 1,
            counter: 2,
            value_bytes: 6,
            ..Default::default()
        }],
        ..Default::default()
    }
}

#[tonic::async_trait]
impl Admin for FakeAdmin {
    async fn bootstrap(&self, _: Request<BootstrapRequest>) -> Result<Response<BootstrapResponse>, Status> {
        Err(Status::unimplemented("not needed"))
    }

    async fn join(&self, _: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        Err(Status::unimplemented("not needed"))
    }

    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let mut status = StatusResponse {
            member_id: "n1".into(),
            zone: "a".into(),
            ring_epoch: 3,
            tokens: 4,
            partitions: 8,
            release: "0.1.0".into(),
            hints: 12,
            partitions_suspect: 3,
            formats_written: self.formats,
            availability: Some(self.availability.clone()),
            data: Some(DataStatus {
                set_aside: vec![SetAsideStore {
                    name: "set-aside-1".into(),
                    bytes: 5 << 20,
                    ..Default::default()
                }],
                ..Default::default()
            }),
            ..Default::default()
        };
        status.set_state(State::Valid);
        if self.isolated_from.is_some() {
            status.member_id = "isolated".into();
            status
                .health
                .get_or_insert_default()
                .conditions
                .push(MemberCondition {
                    name: "Isolated".into(),
                    ..Default::default()
                });
        }
        Ok(Response::new(status))
    }

    async fn ring(&self, _: Request<RingRequest>) -> Result<Response<RingResponse>, Status> {
        let ring = v1::Ring {
            cluster_id: vec![1; 16].into(),
            epoch: 3,
            hash: 9,
            factor: 2,
            members: vec![member("n1", "a"), member("n2", "b")],
            owners: vec![0, 1, 0, 1, 0, 1, 0, 1],
        };
        let share = |id: &str| MemberShare {
            member_id: id.into(),
            tokens: 4,
            partitions: 8,
        };
        Ok(Response::new(RingResponse {
            ring: Some(ring),
            shares: vec![share("n1"), share("n2")],
        }))
    }

    async fn preference_list(
        &self,
        _: Request<PreferenceListRequest>,
    ) -> Result<Response<PreferenceListResponse>, Status> {
        let entry = |id: &str, primary| PreferenceEntry {
            member_id: id.into(),
            zone: "a".into(),
            primary,
            reachable: true,
        };
        Ok(Response::new(PreferenceListResponse {
            key_hash: 42,
            partition: 3,
            ring_epoch: 3,
            entries: vec![entry("n1", true), entry("n2", true), entry("n3", false)],
        }))
    }

    async fn inspect(&self, _: Request<InspectRequest>) -> Result<Response<InspectResponse>, Status> {
        Ok(Response::new(InspectResponse {
            replicas: vec![replica("n1", 1), replica("n2", 2)],
        }))
    }

    async fn local_get(&self, _: Request<LocalGetRequest>) -> Result<Response<LocalGetResponse>, Status> {
        Err(Status::unimplemented("not needed"))
    }

    async fn membership_log(
        &self,
        _: Request<MembershipLogRequest>,
    ) -> Result<Response<MembershipLogResponse>, Status> {
        Err(Status::unimplemented("not needed"))
    }

    async fn peers(&self, _: Request<PeersRequest>) -> Result<Response<PeersResponse>, Status> {
        let local = PeerInfo {
            member_id: "n1".into(),
            zone: "a".into(),
            member: true,
            reachable: true,
            // As with stale DNS, only the IP address reaches the member.
            admin_address: self.address.replace("127.0.0.1", "[::1]"),
            ip_address: "127.0.0.1".into(),
            ..Default::default()
        };
        let other = PeerInfo {
            member_id: "n2".into(),
            member: true,
            last_error: "connection refused".into(),
            // Nothing listens on the discard port of a test machine's loopback.
            admin_address: self.isolated_from.as_deref().unwrap_or("127.0.0.1:9").into(),
            ..Default::default()
        };
        // Only n1 can reach this member.
        let relayed = PeerInfo {
            member_id: "n3".into(),
            member: true,
            reachable: true,
            admin_address: "127.0.0.1:9".into(),
            status: Some(StatusResponse {
                member_id: "n3".into(),
                state: State::Valid.into(),
                formats_written: self.formats,
                ..Default::default()
            }),
            ..Default::default()
        };
        Ok(Response::new(PeersResponse {
            peers: vec![local, other, relayed],
        }))
    }

    async fn hints(&self, _: Request<HintsRequest>) -> Result<Response<HintsResponse>, Status> {
        Ok(Response::new(HintsResponse {
            owners: vec![HintCount {
                member_id: "n2".into(),
                hints: 12,
                bytes: 2048,
            }],
            bytes: 2048,
            bytes_max: 1 << 30,
            declined: 1,
        }))
    }

    async fn merkle_root(
        &self,
        _: Request<MerkleRootRequest>,
    ) -> Result<Response<MerkleRootResponse>, Status> {
        Err(Status::unimplemented("not needed"))
    }

    async fn exchanges(&self, _: Request<ExchangesRequest>) -> Result<Response<ExchangesResponse>, Status> {
        let exchange = |partition, age_ms| ExchangeInfo {
            partition,
            member_id: "n2".into(),
            age_ms,
        };
        Ok(Response::new(ExchangesResponse {
            exchanges: vec![
                exchange(0, Some(5000)),
                exchange(1, None),
                exchange(2, Some(180_000)),
            ],
        }))
    }

    async fn repair(&self, request: Request<RepairRequest>) -> Result<Response<RepairResponse>, Status> {
        let partition = request.into_inner().partition;
        Ok(Response::new(RepairResponse {
            exchanged: vec!["n3".into()],
            // For partition 2, the anti-entropy exchange with one replica fails.
            failed: Vec::from_iter((partition == 2).then(|| "n2: unreachable".to_owned())),
            keys_pulled: 4,
            keys_pushed: 5,
        }))
    }

    async fn new_cluster(
        &self,
        request: Request<NewClusterRequest>,
    ) -> Result<Response<NewClusterResponse>, Status> {
        // Without a cluster ID, the node creates a new cluster. With an ID, it reports that it already
        // belongs to that cluster.
        let requested_id = request.into_inner().cluster_id;
        let created = requested_id.is_empty();
        let cluster_id = if created {
            Bytes::from_static(&[9; 16])
        } else {
            requested_id
        };
        Ok(Response::new(NewClusterResponse {
            cluster_id,
            created,
            peer_address: "n1:7701".into(),
        }))
    }

    async fn moved(&self, _: Request<MovedRequest>) -> Result<Response<MovedResponse>, Status> {
        Ok(Response::new(MovedResponse { moved: true }))
    }

    async fn forget(&self, request: Request<ForgetRequest>) -> Result<Response<ForgetResponse>, Status> {
        let member = request.into_inner().member_id;
        let unreached = (member == "n3").then(|| UnreachedMember {
            member_id: "n1".into(),
            error: "timed out".into(),
        });
        Ok(Response::new(ForgetResponse {
            was_awaited: member != "typo",
            unreached: unreached.into_iter().collect(),
        }))
    }

    async fn accept_loss(
        &self,
        request: Request<AcceptLossRequest>,
    ) -> Result<Response<AcceptLossResponse>, Status> {
        // Partition 3 is the only one that this node is waiting to recover.
        let requested = request.into_inner().partitions;
        let accepted = Vec::from_iter((requested.is_empty() || requested.contains(&3)).then_some(3));
        Ok(Response::new(AcceptLossResponse {
            accepted,
            ..AcceptLossResponse::default()
        }))
    }

    async fn unlink_region(
        &self,
        _: Request<UnlinkRegionRequest>,
    ) -> Result<Response<UnlinkRegionResponse>, Status> {
        Ok(Response::new(UnlinkRegionResponse::default()))
    }

    async fn delete_set_aside(
        &self,
        request: Request<DeleteSetAsideRequest>,
    ) -> Result<Response<DeleteSetAsideResponse>, Status> {
        let store = SetAsideStore {
            name: request.into_inner().name,
            bytes: 5 << 20,
            ..SetAsideStore::default()
        };
        Ok(Response::new(DeleteSetAsideResponse { deleted: vec![store] }))
    }

    type SalvageStream = tokio_stream::Iter<std::vec::IntoIter<Result<SalvageProgress, Status>>>;

    async fn salvage(
        &self,
        request: Request<SalvageRequest>,
    ) -> Result<Response<Self::SalvageStream>, Status> {
        let SalvageRequest { store, dry_run } = request.into_inner();
        let progress = |records, percent| SalvageProgress {
            records,
            // One record is never merged.
            merged: if dry_run { 0 } else { records - 1 },
            damaged: 2,
            gaps: 1,
            percent,
            skipped: Vec::new(),
        };
        let skipped = vec![SkippedRecord {
            bucket: "counters".into(),
            key: "page".into(),
            value: crdt::Value::new(crdt::DataType::Leaf(crdt::LeafType::Counter)).encode(),
        }];
        let all = match store.as_str() {
            "set-aside-3" => vec![
                Ok(SalvageProgress {
                    skipped,
                    ..progress(5, 40)
                }),
                Ok(progress(9, 100)),
            ],
            "set-aside-1" => vec![Ok(progress(5, 40)), Ok(progress(9, 100))],
            "set-aside-4" => vec![Ok(SalvageProgress {
                merged: 9,
                damaged: 0,
                ..progress(9, 100)
            })],
            "set-aside-2" => vec![Ok(progress(5, 40))],
            _ => {
                return Err(Status::invalid_argument(
                    "there is no such store: there are set-aside-1",
                ));
            }
        };
        Ok(Response::new(tokio_stream::iter(all)))
    }

    type CountBucketsStream = tokio_stream::Iter<std::vec::IntoIter<Result<CountBucketsResponse, Status>>>;

    async fn count_buckets(
        &self,
        request: Request<CountBucketsRequest>,
    ) -> Result<Response<Self::CountBucketsStream>, Status> {
        // A bucket named `busy-N` makes the first N counts exceed a rate limit.
        let buckets = self.buckets.lock().unwrap();
        let busy = buckets
            .iter()
            .find_map(|bucket| bucket.name.strip_prefix("busy-"));
        let mut rejections = self.count_rejections.lock().unwrap();
        if busy.is_some_and(|counts| *rejections < counts.parse::<u32>().unwrap()) {
            *rejections += 1;
            return Err(Status::resource_exhausted("the bucket exceeds its rate limit"));
        }
        let bucket_filter = request.into_inner().bucket;
        let bucket = |name: &str, keys, deleted| v1::BucketCount {
            name: name.into(),
            keys,
            deleted,
            bytes: 2048,
        };
        let report = |counted, buckets: Vec<v1::BucketCount>| CountBucketsResponse {
            counted,
            not_counted: 1,
            partitions: 8,
            buckets: buckets
                .into_iter()
                .filter(|bucket| bucket_filter.is_empty() || bucket.name == bucket_filter)
                .collect(),
            waits_for: vec!["n3".into()],
            grace_ms: 600_000,
        };
        let reports = vec![
            Ok(report(3, Vec::new())),
            Ok(report(7, vec![bucket("default", 3, 1)])),
            Ok(report(7, vec![bucket("sessions", 5, 0)])),
        ];
        Ok(Response::new(tokio_stream::iter(reports)))
    }

    async fn tasks(&self, _: Request<TasksRequest>) -> Result<Response<TasksResponse>, Status> {
        let task = |name: &str| TaskInfo {
            name: name.into(),
            paused: false,
            operations: 7,
        };
        Ok(Response::new(TasksResponse {
            tasks: vec![task("hints"), task("exchange"), task("reap")],
            foreground_p99_us: 2500,
            operations_per_s: 400,
        }))
    }

    async fn pause_task(&self, _: Request<PauseTaskRequest>) -> Result<Response<PauseTaskResponse>, Status> {
        Err(Status::unimplemented("not needed"))
    }

    async fn set_bucket(
        &self,
        request: Request<SetBucketRequest>,
    ) -> Result<Response<SetBucketResponse>, Status> {
        let mut bucket = request.into_inner().bucket.unwrap();
        bucket.version += 1;
        let mut buckets = self.buckets.lock().unwrap();
        buckets.retain(|other| other.name != bucket.name);
        buckets.push(bucket.clone());
        Ok(Response::new(SetBucketResponse {
            bucket: Some(bucket),
            limits: None,
            unreached: vec!["n3".into()],
        }))
    }

    async fn delete_bucket_policy(
        &self,
        request: Request<DeleteBucketPolicyRequest>,
    ) -> Result<Response<DeleteBucketPolicyResponse>, Status> {
        let request = request.into_inner();
        let mut buckets = self.buckets.lock().unwrap();
        let deleted = buckets.extract_if(.., |bucket| bucket.name == request.name);
        Ok(Response::new(DeleteBucketPolicyResponse {
            existed: deleted.count() > 0,
            unreached: vec!["n3".into()],
            slot_held_until: "n3 is back".into(),
        }))
    }

    async fn finish_upgrade(
        &self,
        request: Request<FinishUpgradeRequest>,
    ) -> Result<Response<FinishUpgradeResponse>, Status> {
        // The upgrade is unfinished. Only the request that finishes it reports an unreached member.
        let is_dry_run = request.into_inner().dry_run;
        if !is_dry_run && self.formats < FORMATS_MIN {
            return Err(Status::internal(
                "the upgrade to a release that is too old was finished",
            ));
        }
        Ok(Response::new(FinishUpgradeResponse {
            was_finished: false,
            release: "0.1.0".into(),
            unreached: Vec::from_iter((!is_dry_run).then(|| "n3".to_owned())),
            formats: self.formats,
        }))
    }

    async fn list_buckets(
        &self,
        _: Request<ListBucketsRequest>,
    ) -> Result<Response<ListBucketsResponse>, Status> {
        let buckets = self.buckets.lock().unwrap().clone();
        Ok(Response::new(ListBucketsResponse {
            buckets,
            is_isolated: self.isolated_from.is_some(),
            ..ListBucketsResponse::default()
        }))
    }

    async fn locate(&self, request: Request<LocateRequest>) -> Result<Response<LocateResponse>, Status> {
        let copy = |id: &str, role: v1::located_copy::Role, hint_for: &str| v1::LocatedCopy {
            member_id: id.into(),
            role: role.into(),
            hint_for: hint_for.into(),
            digest: 0xab,
            siblings: 1,
            deleted: false,
        };
        let ttl = request.into_inner().ttl;
        Ok(Response::new(LocateResponse {
            copies: vec![
                copy("n1", v1::located_copy::Role::Primary, ""),
                copy("n3", v1::located_copy::Role::Hint, "n2"),
            ],
            asked: ttl,
        }))
    }

    async fn plan(&self, _: Request<PlanRequest>) -> Result<Response<PlanResponse>, Status> {
        Err(Status::unimplemented("not needed"))
    }

    async fn commit(&self, _: Request<CommitRequest>) -> Result<Response<CommitResponse>, Status> {
        Err(Status::unimplemented("not needed"))
    }

    async fn transition(
        &self,
        _: Request<TransitionRequest>,
    ) -> Result<Response<TransitionResponse>, Status> {
        Err(Status::unimplemented("not needed"))
    }
}
