//! Calls to a node's `dynamo.admin.v1` API.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use dynamo_proto::admin::{
    BootstrapRequest, JoinRequest, Member, PeerInfo, PeersRequest, StatusRequest, StatusResponse,
    admin_client::AdminClient,
};
use dynamo_proto::brief;
use dynamo_tls::Credentials;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tonic::{
    Status,
    transport::{Channel, Endpoint, Uri},
};
use tower::service_fn;

/// Timeout per call. Long enough for a node to bootstrap or join a ring, and short enough for interactive
/// use.
const TIMEOUT: Duration = Duration::from_secs(5);

/// A human-readable error message.
pub(crate) type Failure = String;

/// An admin address and the caller's credentials, which are `None` without TLS.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AdminTarget<'a> {
    pub(crate) admin: SocketAddr,
    pub(crate) credentials: Option<&'a Credentials>,
}

/// Fetches the node's identity and state.
pub(crate) async fn status(target: AdminTarget<'_>) -> Result<StatusResponse, Failure> {
    connect(target)
        .await?
        .status(StatusRequest {})
        .await
        .map(tonic::Response::into_inner)
        .map_err(|status| describe_status(&status))
}

/// Like [`status`], but the node does not query the other members for the cluster-wide availability.
pub(crate) async fn brief_status(target: AdminTarget<'_>) -> Result<StatusResponse, Failure> {
    let request = brief::request(StatusRequest {});
    let response = connect(target).await?.status(request).await;
    response
        .map(tonic::Response::into_inner)
        .map_err(|status| describe_status(&status))
}

/// Fetches the node's view of all members, including itself, without their statuses.
pub(crate) async fn peers(target: AdminTarget<'_>) -> Result<Vec<PeerInfo>, Failure> {
    let response = connect(target)
        .await?
        .peers(brief::request(PeersRequest {}))
        .await;
    response
        .map(|response| response.into_inner().peers)
        .map_err(|status| describe_status(&status))
}

/// Sends the `Bootstrap` request, with which a node creates a new cluster's first ring.
pub(crate) async fn bootstrap(target: AdminTarget<'_>, request: BootstrapRequest) -> Result<(), Failure> {
    connect(target)
        .await?
        .bootstrap(request)
        .await
        .map(drop)
        .map_err(|status| describe_status(&status))
}

/// Assigns the node its member identity and seeds.
pub(crate) async fn join(
    target: AdminTarget<'_>,
    cluster_id: &[u8],
    member: &Member,
    seeds: &[String],
) -> Result<(), Failure> {
    let request = JoinRequest {
        cluster_id: cluster_id.to_vec().into(),
        member_id: member.member_id.clone(),
        zone: member.zone.clone(),
        weight: member.weight,
        seeds: seeds.to_vec(),
    };
    connect(target)
        .await?
        .join(request)
        .await
        .map(drop)
        .map_err(|status| describe_status(&status))
}

pub(crate) async fn connect(target: AdminTarget<'_>) -> Result<AdminClient<Channel>, Failure> {
    let admin = target.admin;
    let endpoint = Endpoint::from_shared(format!("http://{admin}")).map_err(|error| error.to_string())?;
    let endpoint = endpoint.connect_timeout(TIMEOUT).timeout(TIMEOUT);
    let channel = match target.credentials {
        None => endpoint.connect().await,
        Some(credentials) => {
            let tls = Arc::clone(credentials.tls());
            let connector = service_fn(move |_: Uri| {
                let tls = Arc::clone(&tls);
                async move {
                    let stream = TcpStream::connect(admin).await?;
                    let stream = dynamo_tls::connect(&tls, &admin.ip().to_string(), stream).await?;
                    Ok::<_, io::Error>(TokioIo::new(stream))
                }
            });
            endpoint.connect_with_connector(connector).await
        }
    };
    channel.map(AdminClient::new).map_err(|error| {
        // tonic's own message is only "transport error".
        let mut cause: &dyn std::error::Error = &error;
        while let Some(source) = cause.source() {
            cause = source;
        }
        format!("cannot connect to the admin port {admin}: {cause}")
    })
}

fn describe_status(status: &Status) -> Failure {
    format!("{:?}: {}", status.code(), status.message())
}
