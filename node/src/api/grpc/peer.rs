//! `dynamo.peer.v1.Peer`: the service for calls between the nodes of a cluster.

use std::sync::Arc;

use dynamo_clock as clock;
use dynamo_core::{
    health::Use,
    types::{MemberId, PartitionId},
    version::STATE_FORMAT_VERSION,
};
use dynamo_proto::peer::{
    ChangesRequest, ChangesResponse, CompareRequest, CompareResponse, CoordinateRequest, CoordinateResponse,
    CountRequest, CountResponse, DiagnoseRequest, DiagnoseResponse, FetchRequest, FetchResponse,
    GossipRequest, GossipResponse, HandOffRequest, HandOffResponse, HandshakeRequest, HandshakeResponse,
    Header, InheritRequest, InheritResponse, LocateRequest, LocateResponse, LossAccepted, PageRequest,
    PageResponse, ReapRequest, ReapResponse, RegionQueueRequest, RegionQueueResponse, RegionWatermarkRequest,
    RegionWatermarkResponse, ReportLoadRequest, ReportLoadResponse, ScanRequest, ScanResponse, SeeRequest,
    SeeResponse, StoreRequest, StoreResponse, TreeHashesRequest, TreeHashesResponse, TreeKeysRequest,
    TreeKeysResponse, peer_server::Peer,
};
use tonic::{Request, Response, Status};

use crate::{
    api::{
        Api,
        admin::{cluster_id, diagnostics, status},
    },
    cluster::{
        peer_check::{self, RoutedBy},
        peers::PROTOCOL_VERSIONS,
    },
    coordinator::{locate, write::peer_request, yield_for_cancellation},
    failure::{Failure, Reason},
    gossip::{self, copy_check},
    maintenance::{
        anti_entropy, dead_members,
        gc::{self, unmark},
        recovery,
        regions::{source_report, watermark},
    },
    messages::gossip::{delta_to_proto, digest_from_proto, ring_version_to_proto},
    telemetry::traces,
    watch,
};

pub(crate) struct PeerService {
    api: Arc<Api>,
}

impl PeerService {
    pub(crate) fn new(api: Arc<Api>) -> Self {
        Self { api }
    }

    /// Fault injection for tests: never completes if requests from, or responses to, the sender in `header`
    /// are being dropped. Used for requests that change no data.
    async fn inject_message_loss(&self, header: Option<&Header>) {
        let sender = header.map_or("", |header| header.member_id.as_str());
        self.api.faults.on_arrival(sender).await;
        self.api.faults.before_reply(sender).await;
    }

    /// Checks that a peer's data request comes from a member of this cluster with a usable ring, then awaits
    /// `response`. In tests, injected faults can drop the request or the response.
    async fn serve_data<T>(
        &self,
        header: Option<&Header>,
        response: impl Future<Output = Result<T, Failure>>,
    ) -> Result<Response<T>, Status> {
        self.serve_data_routed_by(RoutedBy::Sender, header, response)
            .await
    }

    async fn serve_data_routed_by<T>(
        &self,
        routed_by: RoutedBy,
        header: Option<&Header>,
        response: impl Future<Output = Result<T, Failure>>,
    ) -> Result<Response<T>, Status> {
        peer_check::check_data_request(&self.api.cluster, header, routed_by)?;
        let sender = header.map_or("", |header| header.member_id.as_str());
        self.api.faults.on_arrival(sender).await;
        let response = response.await;
        self.api.faults.before_reply(sender).await;
        Ok(Response::new(response?))
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    async fn handshake(
        &self,
        request: Request<HandshakeRequest>,
    ) -> Result<Response<HandshakeResponse>, Status> {
        let request = request.into_inner();
        if request.header.is_none() {
            // A node that bootstraps a cluster checks which formats its members allow. A member that already
            // has a ring allows only those of its last finished upgrade.
            let own = self.api.cluster.membership.header("");
            let own = own.filter(|header| header.newest.is_some());
            return Ok(Response::new(HandshakeResponse {
                header: Some(Header {
                    formats_read: own.map_or(self.api.cluster.membership.release.newest, |header| {
                        header.formats_written
                    }),
                    ..Header::default()
                }),
                ..HandshakeResponse::default()
            }));
        }
        let (local_header, standing) =
            peer_check::check_handshake(&self.api.cluster.membership, request.header.as_ref())?;
        self.inject_message_loss(request.header.as_ref()).await;
        let mut location = request.location;
        if let Some(header) = &request.header {
            match copy_check::reject_if_copy(&self.api.replica, header).await {
                // A replaced member needs the connection for its handoff, but is not the node with its ID.
                Err(failure) if failure.reason == Reason::NotAMember => location = None,
                result => result?,
            }
        }
        let (min, max) = PROTOCOL_VERSIONS;
        let version = max.min(request.protocol_version_max);
        if version < min.max(request.protocol_version_min) {
            let message = format!(
                "peer handshake rejected: the caller's release {} supports protocol versions {}..={}, but \
                 this release ({}) supports {min}..={max}; upgrade the older node",
                request.release,
                request.protocol_version_min,
                request.protocol_version_max,
                env!("CARGO_PKG_VERSION")
            );
            return Err(Failure::new(Reason::UnsupportedProtocol, message).into());
        }
        let (time_ms, cluster_time_ms) = self.api.cluster.clock.report();
        let peers = &self.api.cluster.peers;
        peers.learn_locations(location);
        Ok(Response::new(HandshakeResponse {
            locations: peers.locations.all(),
            existing_member_address: cluster_id::reachable_address(
                &self.api.cluster,
                &request.joining_member_id,
            )
            .unwrap_or_default(),
            time_ms,
            cluster_time_ms,
            header: Some(local_header),
            protocol_version: version,
            state_format_version: STATE_FORMAT_VERSION.into(),
            release: env!("CARGO_PKG_VERSION").to_owned(),
            standing: standing.into(),
        }))
    }

    async fn gossip(&self, request: Request<GossipRequest>) -> Result<Response<GossipResponse>, Status> {
        let request = request.into_inner();
        copy_check::follow_new_cluster(&self.api.replica, request.header.as_ref()).await;
        let local_header = peer_check::check_header(&self.api.cluster.membership, request.header.as_ref())?;
        self.inject_message_loss(request.header.as_ref()).await;
        if let Some(header) = &request.header {
            copy_check::reject_if_copy(&self.api.replica, header).await?;
        }
        if let Some(confirmation) = &request.accept_loss {
            let partitions = recovery::accept_loss(&self.api.replica, &confirmation.partitions, false).await;
            return Ok(Response::new(GossipResponse {
                header: Some(local_header),
                loss_accepted: Some(LossAccepted { partitions }),
                ..GossipResponse::default()
            }));
        }
        let digest = request.digest.as_ref();
        let sender_has_ring = digest.is_none_or(|digest| digest.ring.is_some());
        let can_confirm = self.api.cluster.membership.can_confirm_peers();
        let me = local_header.member_id.clone();
        let (time_ms, cluster_time_ms) = self.api.cluster.clock.report();
        let mut response =
            GossipResponse {
                header: Some(local_header),
                fresh: self.api.replica.trust.read(|trust| {
                    trust.cannot_confirm_peer(can_confirm, sender_has_ring, clock::monotonic_ms())
                }),
                unconfirmed: !self.api.replica.permits(Use::Participate),
                time_ms,
                cluster_time_ms,
                ..GossipResponse::default()
            };
        let sender = request.header.map_or_default(|header| header.member_id);
        if let Ok(member) = MemberId::new(&sender) {
            self.api.cluster.peers.on_request(&member);
        }
        if let Some(delta) = request.delta
            && !gossip::merge(&self.api.replica, delta).await
        {
            let message =
                format!("another node is running as {me}, and this gossip is intended for that node");
            return Err(Failure::new(Reason::DuplicateMemberId, message).into());
        }
        if let Some(encoded) = request.pending_policies {
            self.api.replica.adopt_pending_policies(encoded).await;
        }
        response.pending_policies = self
            .api
            .replica
            .pending_policies()
            .map(|policies| policies.encode());
        if let (Some(digest), Some(cluster_id)) = (request.digest, self.api.cluster.membership.cluster_id()) {
            let digest = digest_from_proto(cluster_id, sender, digest)
                .map_err(|error| Failure::invalid(error.to_string()))?;
            if let Some(reply) = self.api.cluster.membership.reply_to_digest(&digest) {
                let delta = response.delta.insert(
                    self.api
                        .replica
                        .with_former_policies(delta_to_proto(&reply.delta)),
                );
                delta.restore = self.api.replica.restore.gossip_after(&request.restore_version);
                response.wanted_members = reply
                    .wanted
                    .members
                    .iter()
                    .map(|member| member.as_str().to_owned())
                    .collect();
                response.wants_ring = reply.wanted.ring;
                response.wanted_log = reply.wanted.log.into_iter().map(ring_version_to_proto).collect();
                response.wants_policies = reply.wanted.policies;
            }
        }
        Ok(Response::new(response))
    }

    async fn coordinate(
        &self,
        request: Request<CoordinateRequest>,
    ) -> Result<Response<CoordinateResponse>, Status> {
        yield_for_cancellation().await;
        let mut request = request.into_inner();
        let header = request.header.take();
        let traceparent = std::mem::take(&mut request.traceparent);
        let coordinated = Box::pin(peer_request::serve(&self.api.coordinator, request));
        let coordinated = traces::in_server_span("coordinate", traceparent, coordinated, |response| {
            traces::SpanOutcome::of_reason(response.as_ref().err().map(|failure| failure.reason.name()))
        });
        let response = async { Ok(coordinated.await) };
        self.serve_data_routed_by(RoutedBy::Receiver, header.as_ref(), response)
            .await?
            .into_inner()
            .map(Response::new)
            .map_err(Status::from)
    }

    async fn scan(&self, request: Request<ScanRequest>) -> Result<Response<ScanResponse>, Status> {
        let mut request = request.into_inner();
        let header = request.header.take();
        self.serve_data(header.as_ref(), self.api.replica.scan_local(request))
            .await
    }

    async fn inherit(&self, request: Request<InheritRequest>) -> Result<Response<InheritResponse>, Status> {
        let request = request.into_inner();
        let response = async { Ok(self.api.replica.export_promises(&request)) };
        self.serve_data(request.header.as_ref(), response).await
    }

    async fn hand_off(&self, request: Request<HandOffRequest>) -> Result<Response<HandOffResponse>, Status> {
        let request = request.into_inner();
        // No ring lists the sender.
        peer_check::check_header(&self.api.cluster.membership, request.header.as_ref())?;
        self.inject_message_loss(request.header.as_ref()).await;
        Ok(Response::new(
            dead_members::accept(&self.api.maintenance, request).await?,
        ))
    }

    async fn region_queue(
        &self,
        request: Request<RegionQueueRequest>,
    ) -> Result<Response<RegionQueueResponse>, Status> {
        let request = request.into_inner();
        let response = async { source_report::local_queue(&self.api.replica, &request) };
        self.serve_data(request.header.as_ref(), response).await
    }

    async fn region_watermark(
        &self,
        request: Request<RegionWatermarkRequest>,
    ) -> Result<Response<RegionWatermarkResponse>, Status> {
        let mut request = request.into_inner();
        let header = request.header.take();
        let response = async { watermark::respond(&self.api.replica, request) };
        self.serve_data(header.as_ref(), response).await
    }

    async fn count(&self, request: Request<CountRequest>) -> Result<Response<CountResponse>, Status> {
        let mut request = request.into_inner();
        let header = request.header.take();
        self.serve_data(header.as_ref(), self.api.replica.count_local(request))
            .await
    }

    async fn compare(&self, request: Request<CompareRequest>) -> Result<Response<CompareResponse>, Status> {
        let mut request = request.into_inner();
        let header = request.header.take();
        self.serve_data(
            header.as_ref(),
            anti_entropy::responder::compare(&self.api.replica, request),
        )
        .await
    }

    async fn tree_hashes(
        &self,
        request: Request<TreeHashesRequest>,
    ) -> Result<Response<TreeHashesResponse>, Status> {
        let request = request.into_inner();
        let response = async {
            if request.unmark {
                unmark(&self.api.replica, Some(PartitionId(request.partition))).await;
            }
            anti_entropy::responder::tree_hashes(&self.api.replica, &request)
        };
        self.serve_data(request.header.as_ref(), response).await
    }

    async fn tree_keys(
        &self,
        request: Request<TreeKeysRequest>,
    ) -> Result<Response<TreeKeysResponse>, Status> {
        let mut request = request.into_inner();
        let header = request.header.take();
        self.serve_data(
            header.as_ref(),
            anti_entropy::responder::tree_keys(&self.api.replica, request),
        )
        .await
    }

    async fn fetch(&self, request: Request<FetchRequest>) -> Result<Response<FetchResponse>, Status> {
        let mut request = request.into_inner();
        let header = request.header.take();
        self.serve_data(
            header.as_ref(),
            anti_entropy::responder::fetch(&self.api.maintenance, request),
        )
        .await
    }

    async fn page(&self, request: Request<PageRequest>) -> Result<Response<PageResponse>, Status> {
        let mut request = request.into_inner();
        let header = request.header.take();
        self.serve_data(
            header.as_ref(),
            anti_entropy::responder::page(&self.api.maintenance, request),
        )
        .await
    }

    async fn store(&self, request: Request<StoreRequest>) -> Result<Response<StoreResponse>, Status> {
        let mut request = request.into_inner();
        let header = request.header.take();
        let sender = header.as_ref().map_or("", |header| header.member_id.as_str());
        let response = async {
            let response = anti_entropy::responder::store(&self.api.replica.records, request).await;
            self.api.cluster.regions.on_replica_write(sender);
            response
        };
        self.serve_data(header.as_ref(), response).await
    }

    async fn reap(&self, request: Request<ReapRequest>) -> Result<Response<ReapResponse>, Status> {
        let mut request = request.into_inner();
        let header = request.header.take();
        self.serve_data(header.as_ref(), gc::responder::serve(&self.api.replica, request))
            .await
    }

    async fn locate(&self, request: Request<LocateRequest>) -> Result<Response<LocateResponse>, Status> {
        let mut request = request.into_inner();
        let header = request.header.take();
        let sender = header.as_ref().map(|header| header.member_id.clone());
        self.serve_data(
            header.as_ref(),
            locate::flood(&self.api.coordinator, request, sender.as_deref()),
        )
        .await
    }

    async fn changes(&self, request: Request<ChangesRequest>) -> Result<Response<ChangesResponse>, Status> {
        let mut request = request.into_inner();
        let header = request.header.take();
        self.serve_data(header.as_ref(), watch::changes(&self.api.watches, request))
            .await
    }

    async fn diagnose(
        &self,
        request: Request<DiagnoseRequest>,
    ) -> Result<Response<DiagnoseResponse>, Status> {
        let request = request.into_inner();
        peer_check::check_header(&self.api.cluster.membership, request.header.as_ref())?;
        self.inject_message_loss(request.header.as_ref()).await;
        Ok(Response::new(diagnostics::local(&self.api, &request)))
    }

    async fn report_load(
        &self,
        request: Request<ReportLoadRequest>,
    ) -> Result<Response<ReportLoadResponse>, Status> {
        peer_check::check_header(&self.api.cluster.membership, request.get_ref().header.as_ref())?;
        Ok(Response::new(ReportLoadResponse { limit: None }))
    }

    async fn see(&self, request: Request<SeeRequest>) -> Result<Response<SeeResponse>, Status> {
        let request = request.into_inner();
        peer_check::check_header(&self.api.cluster.membership, request.header.as_ref())?;
        self.inject_message_loss(request.header.as_ref()).await;
        Ok(Response::new(SeeResponse {
            status: Some(status::for_peers(&self.api).await),
        }))
    }
}
