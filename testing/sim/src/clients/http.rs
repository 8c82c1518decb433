//! Sends HTTP/1.1 requests over the simulated network, each on a new connection.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::NodeIx;
use crate::host::net;
use crate::oracle::computer;

/// Longer than the node's own timeouts for a read followed by a write.
pub(super) const TIMEOUT_MS: u64 = 6000;

#[derive(Clone, Debug)]
pub(super) struct HttpRequest {
    pub(super) method: &'static str,
    /// The path and the query.
    pub(super) target: String,
    pub(super) headers: Vec<(&'static str, String)>,
    pub(super) body: String,
}

#[derive(Debug)]
pub(super) struct HttpResponse {
    pub(super) status: u16,
    /// The names are in lower case.
    pub(super) headers: BTreeMap<String, String>,
}

impl HttpRequest {
    /// Returns `None` if no response arrives.
    pub(super) async fn send(&self, node: NodeIx) -> Option<HttpResponse> {
        let mut lines = vec![
            format!("{} {} HTTP/1.1", self.method, self.target),
            format!(
                "host: node\r\nconnection: close\r\ncontent-length: {}",
                self.body.len()
            ),
        ];
        lines.extend(
            self.headers
                .iter()
                .map(|(name, value)| format!("{name}: {value}")),
        );
        lines.extend([String::new(), self.body.clone()]);
        let exchange = async {
            let (mut stream, mut bytes) = (net::connect_to(computer(node), 7700).await.ok()?, Vec::new());
            stream.write_all(lines.join("\r\n").as_bytes()).await.ok()?;
            stream.read_to_end(&mut bytes).await.ok()?;
            parse_response(&bytes)
        };
        tokio::time::timeout(Duration::from_millis(TIMEOUT_MS), exchange)
            .await
            .ok()?
    }
}

fn parse_response(bytes: &[u8]) -> Option<HttpResponse> {
    let mut headers = [httparse::EMPTY_HEADER; 32];
    let mut response = httparse::Response::new(&mut headers);
    let httparse::Status::Complete(head_bytes) = response.parse(bytes).ok()? else {
        return None;
    };
    if response.code? >= 500 {
        tracing::debug!("HTTP error: {}", String::from_utf8_lossy(&bytes[head_bytes..]));
    }
    let to_text = |header: &httparse::Header<'_>| {
        (
            header.name.to_lowercase(),
            String::from_utf8_lossy(header.value).into_owned(),
        )
    };
    Some(HttpResponse {
        status: response.code?,
        headers: response.headers.iter().map(to_text).collect(),
    })
}
