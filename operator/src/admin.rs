//! The operator's client for the nodes' admin API: the [`Admin`] trait, which tests can fake, and its gRPC
//! implementation.

use std::{future::Future, net::IpAddr, sync::Arc, time::Duration};

use dynamo_core::{formats::FORMATS_MIN, health::Conditions, ring::Placement, types::ClusterId};
use dynamo_proto::{
    admin::{self as pb, admin_client::AdminClient},
    brief,
};
use tonic::transport::{Channel, Endpoint};

use crate::ring::{self, RingReadError};

mod credentials;

pub use credentials::Credentials;

/// Port of every node's admin service.
pub const ADMIN_PORT: u16 = 7702;
/// Timeout of a call to a node, including connection setup.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of slow calls. Bootstrap, Join and Commit sync to disk, which is slow under load, and planning a
/// large ring takes time.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum response size. A ring with 16384 partitions and 100 members is well below this limit.
const RING_BYTES_MAX: usize = 1 << 20;

/// The status that a node reports about itself.
#[derive(Clone, Debug, PartialEq)]
pub struct NodeReport {
    /// The lifecycle state that the node reports.
    pub state: NodeState,
    /// Cluster ID, or `None` while unassigned.
    pub cluster_id: Option<ClusterId>,
    /// Member ID. Empty while unassigned.
    pub member_id: String,
    /// Zone. Empty while unassigned, or if the cluster has no zones.
    pub zone: String,
    /// Epoch of the node's ring, or 0 if it has no ring.
    pub ring_epoch: u64,
    /// Hash of the node's ring.
    pub ring_hash: u64,
    /// Software version.
    pub release: String,
    /// The format generation of the cluster's last finished upgrade. 0 from releases that cannot read
    /// generation 5. Meaningless while the node has no ring.
    pub formats_written: u32,
    /// The reason that the node is not ready. Empty if it is ready.
    pub not_ready_reason: String,
    /// Number of hints on the node: writes that it stores for unreachable members until it can deliver them.
    pub hints: u64,
    /// The members that were declared dead, and whose writes the node still accepts if they return.
    pub awaited_dead: Vec<String>,
    /// Number of the node's partitions that may lack acknowledged writes. The node serves no reads for these
    /// partitions until they have recovered.
    pub partitions_suspect: u32,
    /// The states in which the node is restricted or needs attention.
    pub conditions: Conditions,
    /// The members that the node's failure detector considers unreachable.
    pub unreached: Vec<String>,
    /// Estimated size of the live data in bytes.
    pub data_bytes: u64,
    /// The space on the data volume's file system. `None` if the node could not measure it.
    pub disk: Option<DiskUsage>,
    /// The security configuration that the node has loaded from its certificate directory. `None` if it has
    /// no such directory, or if its release is too old to report this.
    pub security: Option<pb::SecurityStatus>,
    /// Read and write availability of the key space, from this node's view of all members. `None` while the
    /// node has no ring.
    pub availability: Option<pb::Availability>,
    /// The node's view of the replication with other regions. `None` if the node has not loaded a region
    /// list.
    pub regions: Option<pb::RegionsStatus>,
    /// The cluster's most recent full restore. `None` if there has been none.
    pub restore: Option<pb::RestoreStatus>,
}

impl NodeReport {
    /// Returns true if the node runs below the oldest supported format generation. Other fields of such a
    /// report may be missing.
    pub fn is_too_old(&self) -> bool {
        self.ring_epoch > 0 && self.formats_written < FORMATS_MIN
    }
}

/// The size and the free space of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskUsage {
    pub total_bytes: u64,
    /// The space that the node can use, which excludes the blocks reserved for root.
    pub free_bytes: u64,
}

/// The status that a node reports without querying other members.
#[derive(Clone, Debug, PartialEq)]
pub struct BriefReport {
    /// The status, in which `availability` is only the node's local estimate.
    pub report: NodeReport,
    /// True if the node knows of a ring transition in progress.
    pub is_in_transition: bool,
}

/// The lifecycle state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// The node has no identity yet, and waits for a Bootstrap or Join admin call to assign one.
    Unassigned,
    /// Waiting for a ring that includes the node, or for recovery to complete.
    Joining,
    /// The node is a member of the ring. Some of its partitions may still be recovering.
    Valid,
    /// The node is finishing its in-flight requests before it shuts down.
    Draining,
}

/// A failed admin call.
#[derive(Clone, Debug, thiserror::Error)]
pub enum AdminError {
    /// No response. The node may be up, down or unreachable, and may have executed the request.
    #[error("no answer from {address}: {reason}")]
    NoResponse {
        address: IpAddr,
        /// The transport error.
        reason: String,
    },
    /// The node serves only plaintext although TLS is required.
    #[error("{address} does not support TLS: its image is too old for spec.security")]
    NoTls { address: IpAddr },
    /// The node returned an error.
    #[error("{address} refused {operation}: {reason}")]
    Rejected {
        address: IpAddr,
        operation: &'static str,
        code: tonic::Code,
        /// The gRPC code and message, as text.
        reason: String,
    },
    /// The response is malformed.
    #[error("{address} sent an invalid response: {reason}")]
    InvalidResponse { address: IpAddr, reason: String },
}

/// The admin calls that the operator makes. Each node is addressed by its pod IP.
pub trait Admin: Send + Sync + 'static {
    /// Returns a copy of this client that uses `credentials`.
    #[must_use]
    fn with_credentials(&self, credentials: Option<Arc<Credentials>>) -> Self;
    /// Returns the node's identity and health, without making it query other members.
    fn brief_status(&self, node: IpAddr) -> impl Future<Output = Result<BriefReport, AdminError>> + Send;
    /// Returns the node's identity and health. The node queries all members to compute the availability.
    fn status(&self, node: IpAddr) -> impl Future<Output = Result<NodeReport, AdminError>> + Send;
    /// Returns the ring that the node uses.
    fn ring(&self, node: IpAddr) -> impl Future<Output = Result<Arc<Placement>, AdminError>> + Send;
    /// Creates the cluster's first ring. Returns true if this call created it.
    fn bootstrap(
        &self,
        node: IpAddr,
        request: pb::BootstrapRequest,
    ) -> impl Future<Output = Result<bool, AdminError>> + Send;
    /// Assigns an unassigned node its cluster ID, member ID and zone. Returns true if this call assigned
    /// them, and false if the node already had them.
    fn join(
        &self,
        node: IpAddr,
        request: pb::JoinRequest,
    ) -> impl Future<Output = Result<bool, AdminError>> + Send;
    /// Returns the node's view of the current ring transition.
    fn transition(
        &self,
        node: IpAddr,
    ) -> impl Future<Output = Result<pb::TransitionResponse, AdminError>> + Send;
    /// Like [`transition`](Self::transition), but the response may omit the members of the rings.
    fn brief_transition(
        &self,
        node: IpAddr,
    ) -> impl Future<Output = Result<pb::TransitionResponse, AdminError>> + Send;
    /// Previews a ring change without applying it.
    fn plan(
        &self,
        node: IpAddr,
        target: pb::RingTarget,
    ) -> impl Future<Output = Result<pb::PlanResponse, AdminError>> + Send;
    /// Proposes the next ring through this node, which starts a ring transition and its data movement.
    fn commit(
        &self,
        node: IpAddr,
        request: pb::CommitRequest,
    ) -> impl Future<Output = Result<pb::CommitResponse, AdminError>> + Send;
    /// Lists the buckets that have an explicit policy, and their limits.
    fn buckets(
        &self,
        node: IpAddr,
    ) -> impl Future<Output = Result<pb::ListBucketsResponse, AdminError>> + Send;
    /// Sets the policy of a bucket, and its limits if the request has any.
    fn set_bucket(
        &self,
        node: IpAddr,
        request: pb::SetBucketRequest,
    ) -> impl Future<Output = Result<(), AdminError>> + Send;
    /// Accepts possible data loss on all members whose partitions are blocked waiting for each other's
    /// recovery. These partitions continue with the merged data of all replicas.
    fn accept_loss(
        &self,
        node: IpAddr,
    ) -> impl Future<Output = Result<pb::AcceptLossResponse, AdminError>> + Send;
}

/// The gRPC implementation of [`Admin`]. Each call opens its own connection: pod IPs change often, and one
/// call every few seconds does not justify a pool that would retain stale addresses.
#[derive(Clone, Debug, Default)]
pub struct GrpcAdmin {
    credentials: Option<Arc<Credentials>>,
}

impl Admin for GrpcAdmin {
    fn with_credentials(&self, credentials: Option<Arc<Credentials>>) -> Self {
        Self { credentials }
    }

    async fn brief_status(&self, node: IpAddr) -> Result<BriefReport, AdminError> {
        let status = self
            .request_status(node, brief::request(pb::StatusRequest {}))
            .await?;
        Ok(BriefReport {
            is_in_transition: status.transition.is_some(),
            report: parse_report(node, status)?,
        })
    }

    async fn status(&self, node: IpAddr) -> Result<NodeReport, AdminError> {
        let request = tonic::Request::new(pb::StatusRequest {});
        parse_report(node, self.request_status(node, request).await?)
    }

    async fn ring(&self, node: IpAddr) -> Result<Arc<Placement>, AdminError> {
        let call = async { self.connect(node).await?.ring(pb::RingRequest {}).await };
        let invalid = |error: RingReadError| AdminError::InvalidResponse {
            address: node,
            reason: error.to_string(),
        };
        ring::read(call_with_timeout(node, "Ring", CALL_TIMEOUT, call).await?).map_err(invalid)
    }

    async fn bootstrap(&self, node: IpAddr, request: pb::BootstrapRequest) -> Result<bool, AdminError> {
        let call = async { self.connect(node).await?.bootstrap(request).await };
        Ok(call_with_timeout(node, "Bootstrap", CHANGE_TIMEOUT, call)
            .await?
            .created)
    }

    async fn join(&self, node: IpAddr, request: pb::JoinRequest) -> Result<bool, AdminError> {
        let call = async { self.connect(node).await?.join(request).await };
        Ok(call_with_timeout(node, "Join", CHANGE_TIMEOUT, call)
            .await?
            .joined)
    }

    async fn transition(&self, node: IpAddr) -> Result<pb::TransitionResponse, AdminError> {
        let call = async {
            self.connect(node)
                .await?
                .transition(pb::TransitionRequest {})
                .await
        };
        call_with_timeout(node, "Transition", CALL_TIMEOUT, call).await
    }

    async fn brief_transition(&self, node: IpAddr) -> Result<pb::TransitionResponse, AdminError> {
        let request = brief::request(pb::TransitionRequest {});
        let call = async { self.connect(node).await?.transition(request).await };
        call_with_timeout(node, "Transition", CALL_TIMEOUT, call).await
    }

    async fn plan(&self, node: IpAddr, target: pb::RingTarget) -> Result<pb::PlanResponse, AdminError> {
        let request = pb::PlanRequest { target: Some(target) };
        let call = async { self.connect(node).await?.plan(request).await };
        call_with_timeout(node, "Plan", CHANGE_TIMEOUT, call).await
    }

    async fn commit(
        &self,
        node: IpAddr,
        request: pb::CommitRequest,
    ) -> Result<pb::CommitResponse, AdminError> {
        let call = async { self.connect(node).await?.commit(request).await };
        call_with_timeout(node, "Commit", CHANGE_TIMEOUT, call).await
    }

    async fn buckets(&self, node: IpAddr) -> Result<pb::ListBucketsResponse, AdminError> {
        let call = async {
            self.connect(node)
                .await?
                .list_buckets(pb::ListBucketsRequest {})
                .await
        };
        call_with_timeout(node, "ListBuckets", CALL_TIMEOUT, call).await
    }

    async fn set_bucket(&self, node: IpAddr, request: pb::SetBucketRequest) -> Result<(), AdminError> {
        let request = dynamo_proto::require_listed_version(tonic::Request::new(request));
        let call = async { self.connect(node).await?.set_bucket(request).await };
        call_with_timeout(node, "SetBucket", CHANGE_TIMEOUT, call)
            .await
            .map(drop)
    }

    async fn accept_loss(&self, node: IpAddr) -> Result<pb::AcceptLossResponse, AdminError> {
        let request = pb::AcceptLossRequest {
            partitions: Vec::new(),
            everywhere: true,
        };
        let call = async { self.connect(node).await?.accept_loss(request).await };
        call_with_timeout(node, "AcceptLoss", CHANGE_TIMEOUT, call).await
    }
}

impl GrpcAdmin {
    async fn request_status(
        &self,
        node: IpAddr,
        request: tonic::Request<pb::StatusRequest>,
    ) -> Result<pb::StatusResponse, AdminError> {
        let call = async { self.connect(node).await?.status(request).await };
        match call_with_timeout(node, "Status", CALL_TIMEOUT, call).await {
            Err(AdminError::NoResponse { .. })
                if self.requires_tls(node) && responds_in_plaintext(node).await =>
            {
                Err(AdminError::NoTls { address: node })
            }
            status => status,
        }
    }

    /// Returns true if the node must use TLS, with no plaintext fallback.
    fn requires_tls(&self, node: IpAddr) -> bool {
        let credentials = self
            .credentials
            .as_ref()
            .filter(|credentials| credentials.nodes.contains(&node));
        credentials.is_some_and(|credentials| !credentials.allow_plaintext)
    }

    async fn connect(&self, node: IpAddr) -> Result<AdminClient<Channel>, tonic::Status> {
        let channel = self.channel(node).await?;
        Ok(AdminClient::new(channel).max_decoding_message_size(RING_BYTES_MAX))
    }

    async fn channel(&self, node: IpAddr) -> Result<Channel, tonic::Status> {
        let credentials = self
            .credentials
            .as_ref()
            .filter(|credentials| credentials.nodes.contains(&node));
        let Some(credentials) = credentials else {
            return endpoint(node)?
                .connect()
                .await
                .map_err(|error| unavailable_status(&error));
        };
        let channel = match credentials.connect(node, endpoint(node)?).await {
            Err(_) if credentials.allow_plaintext => endpoint(node)?.connect().await,
            channel => channel,
        };
        channel.map_err(|error| unavailable_status(&error))
    }
}

/// Returns true if the node responds over plaintext. The response is unauthenticated, so its contents are
/// ignored.
async fn responds_in_plaintext(node: IpAddr) -> bool {
    let call = async {
        GrpcAdmin::default()
            .connect(node)
            .await?
            .status(brief::request(pb::StatusRequest {}))
            .await
    };
    call_with_timeout(node, "Status", CALL_TIMEOUT, call)
        .await
        .is_ok()
}

fn endpoint(node: IpAddr) -> Result<Endpoint, tonic::Status> {
    let address = std::net::SocketAddr::from((node, ADMIN_PORT));
    let endpoint =
        Endpoint::from_shared(format!("http://{address}")).map_err(|error| unavailable_status(&error))?;
    Ok(endpoint
        .connect_timeout(CALL_TIMEOUT)
        .http2_keep_alive_interval(CALL_TIMEOUT)
        .keep_alive_timeout(CALL_TIMEOUT))
}

fn unavailable_status(error: &tonic::transport::Error) -> tonic::Status {
    tonic::Status::unavailable(format_error_chain(error))
}

/// Formats an error with its chain of causes. tonic's own message is only "transport error".
fn format_error_chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

async fn call_with_timeout<T>(
    node: IpAddr,
    operation: &'static str,
    timeout: Duration,
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, AdminError> {
    let no_response = |reason: String| AdminError::NoResponse {
        address: node,
        reason,
    };
    match tokio::time::timeout(timeout, call).await {
        Err(_) => Err(no_response(format!("timed out after {} ms", timeout.as_millis()))),
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => match status.code() {
            tonic::Code::Unavailable | tonic::Code::DeadlineExceeded | tonic::Code::Unknown => {
                Err(no_response(status.message().into()))
            }
            code => Err(AdminError::Rejected {
                address: node,
                operation,
                code,
                reason: format!("{code:?}: {}", status.message()),
            }),
        },
    }
}

fn parse_report(node: IpAddr, status: pb::StatusResponse) -> Result<NodeReport, AdminError> {
    use pb::status_response::State;
    let invalid = |reason: String| AdminError::InvalidResponse {
        address: node,
        reason,
    };
    let state = match status.state() {
        State::Unspecified => return Err(invalid(format!("unknown state {}", status.state))),
        State::Unassigned => NodeState::Unassigned,
        State::Joining => NodeState::Joining,
        State::Valid => NodeState::Valid,
        State::Draining => NodeState::Draining,
    };
    let cluster_id = match status.cluster_id.as_ref() {
        [] => None,
        bytes => Some(ClusterId(<[u8; 16]>::try_from(bytes).map_err(|_| {
            invalid(format!(
                "the cluster id is {} bytes long instead of 16",
                bytes.len()
            ))
        })?)),
    };
    if cluster_id.is_none() && matches!(state, NodeState::Joining | NodeState::Valid) {
        return Err(invalid(
            "the node is joining or valid but has no cluster id".into(),
        ));
    }
    let conditions = Conditions::from_names(dynamo_proto::health::names(&status));
    let disk = status.disk_bytes.zip(status.disk_free_bytes);
    Ok(NodeReport {
        state,
        cluster_id,
        member_id: status.member_id,
        zone: status.zone,
        ring_epoch: status.ring_epoch,
        ring_hash: status.ring_hash,
        release: status.release,
        formats_written: status.formats_written,
        not_ready_reason: status.not_ready_reason,
        hints: status.hints,
        awaited_dead: status
            .awaited_dead
            .into_iter()
            .map(|member| member.member_id)
            .collect(),
        partitions_suspect: status.partitions_suspect,
        conditions,
        unreached: status
            .unreached
            .into_iter()
            .map(|member| member.member_id)
            .collect(),
        data_bytes: status.data_bytes,
        disk: disk.map(|(total_bytes, free_bytes)| DiskUsage {
            total_bytes,
            free_bytes,
        }),
        security: status.security,
        availability: status.availability,
        regions: status.regions,
        restore: status.data.and_then(|data| data.restore),
    })
}
