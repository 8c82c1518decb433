//! Sends one request to any interface, and reduces the response to the verdict of admission.

use std::{net::SocketAddr, path::Path};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use tokio::{net::TcpStream, time::timeout};
use tonic::{
    body::Body,
    codegen::http::{HeaderMap, Request, Response, request::Builder},
    transport::Channel,
};
use tower::ServiceExt as _;

use crate::{
    harness::{Cluster, channel, deadline},
    http::send_on,
};

/// The verdict on a request that passed authorization and the limits, whatever its result.
pub(super) const ADMITTED: &str = "admitted";
const REJECTIONS: [&str; 9] = [
    "NO_IDENTITY",
    "NOT_GRANTED",
    "INVALID_TOKEN",
    "TLS_REQUIRED",
    "FOREIGN_SITE",
    "OVERLOADED",
    "QUOTA_EXCEEDED",
    "UNKNOWN_METHOD",
    "UNKNOWN_PATH",
];

pub(super) enum MatrixProbe {
    /// The path of an RPC, and its encoded message.
    Grpc(String, Vec<u8>),
    /// A request to the HTTP API: the method and the path, then one header per line.
    Http(String),
    /// The method and path of a request to the plaintext HTTP port, and its body.
    Page(String, String),
}

/// Connections to a node's ports, which open at their first use.
pub(super) struct ProbeChannels {
    client: Channel,
    admin: Channel,
    peer: Channel,
    page: SocketAddr,
}

impl ProbeChannels {
    pub(super) fn new(cluster: &Cluster, credentials: &Path) -> Self {
        let node = cluster.node(0);
        Self {
            client: channel(node.client, Some(credentials)),
            admin: channel(node.admin, Some(credentials)),
            // Without a node's certificate, a TLS handshake would fail before any RPC.
            peer: channel(node.peer, None),
            page: node.http,
        }
    }

    /// Returns [`ADMITTED`], the reason of a rejection, or the description of a transport error.
    pub(super) async fn send(&self, probe: &MatrixProbe, token: Option<&str>) -> String {
        let verdict = async {
            match probe {
                MatrixProbe::Grpc(path, message) => self.grpc(path, message, token).await,
                MatrixProbe::Http(head) => self.http(head, token).await,
                MatrixProbe::Page(line, body) => self.page(line, body, token).await,
            }
        };
        match timeout(deadline(), Box::pin(verdict)).await {
            Ok(verdict) => verdict.unwrap_or_else(|error| format!("{error:#}")),
            Err(_) => "no response".to_owned(),
        }
    }

    async fn grpc(&self, path: &str, message: &[u8], token: Option<&str>) -> anyhow::Result<String> {
        let channel = match path.split('.').nth(1) {
            Some("admin") => &self.admin,
            Some("peer") => &self.peer,
            _ => &self.client,
        };
        let mut framed = vec![0_u8];
        framed.extend(u32::try_from(message.len())?.to_be_bytes());
        framed.extend_from_slice(message);
        let request = Request::post(path)
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        let response = exchange(channel, request, framed, token).await?;
        if response.headers().contains_key("grpc-status") {
            return Ok(header_verdict(response.headers()));
        }
        // Only the first frame is read, because a watch never ends.
        let frame = response.into_body().frame().await;
        let frame = frame.ok_or_else(|| anyhow::anyhow!("the response is empty"))??;
        let embeds_errors = path.contains("/Batch") || path.ends_with("/Serve");
        Ok(match (frame.trailers_ref(), frame.data_ref()) {
            (Some(trailers), _) => header_verdict(trailers),
            (_, Some(message)) if embeds_errors => find_rejection(message),
            _ => ADMITTED.to_owned(),
        })
    }

    async fn http(&self, head: &str, token: Option<&str>) -> anyhow::Result<String> {
        let mut lines = head.lines();
        let (method, path) = lines.next().unwrap().split_once(' ').unwrap();
        let mut request = Request::builder().method(method).uri(path);
        for (name, value) in lines.filter_map(|line| line.split_once(": ")) {
            request = request.header(name, value);
        }
        let has_value = method == "PUT" && !path.contains("?conflict");
        let body = vec![b'x'; if has_value { 100 } else { 0 }];
        let response = exchange(&self.client, request, body, token).await?;
        Ok(header_verdict(response.headers()))
    }

    async fn page(&self, line: &str, body: &str, token: Option<&str>) -> anyhow::Result<String> {
        let head = token.map_or_else(
            || line.to_owned(),
            |token| format!("{line}\nauthorization: Bearer {token}"),
        );
        let response = send_on(TcpStream::connect(self.page).await?, &head, body.as_bytes()).await;
        Ok(match response.status {
            200 => ADMITTED.to_owned(),
            status => status.to_string(),
        })
    }
}

async fn exchange(
    channel: &Channel,
    mut request: Builder,
    body: Vec<u8>,
    token: Option<&str>,
) -> anyhow::Result<Response<Body>> {
    if let Some(token) = token {
        request = request.header("authorization", format!("Bearer {token}"));
    }
    let request = request.body(Body::new(Full::new(Bytes::from(body))))?;
    Ok(channel.clone().oneshot(request).await?)
}

fn header_verdict(headers: &HeaderMap) -> String {
    match (headers.get("dynamo-reason"), headers.get("grpc-status")) {
        (Some(reason), _) => find_rejection(reason.as_bytes()),
        (None, Some(code)) if code == "12" => "UNIMPLEMENTED".to_owned(),
        _ => ADMITTED.to_owned(),
    }
}

fn find_rejection(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    let reason = REJECTIONS.into_iter().find(|reason| text.contains(*reason));
    reason.unwrap_or(ADMITTED).to_owned()
}
