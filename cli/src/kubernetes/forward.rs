//! Tunnels to the members' ports through the API server, like `kubectl port-forward`.

use std::{
    fmt, io,
    net::IpAddr,
    pin::Pin,
    task::{Context, Poll, ready},
};

use dynamo_client::{Connection, Tunnel};
use futures::{FutureExt as _, future::BoxFuture};
use k8s_openapi::api::core::v1::Pod;
use kube::{Api, Error, ResourceExt as _};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};

use super::server::{error_message, is_forbidden};

/// A tunnel to a cluster's pods. Each connection looks up its pod again, so the tunnel survives pod restarts.
pub(super) struct Forward {
    pods: Api<Pod>,
    namespace: String,
    /// Pod IP and pod name pairs, for members that advertise an IP address instead of a DNS name.
    by_ip: Vec<(IpAddr, String)>,
}

impl Forward {
    pub(super) fn new(pods: Api<Pod>, namespace: String, running: &[Pod]) -> Self {
        let by_ip = running.iter().flat_map(|pod| {
            // A dual-stack pod has an address of each family in `podIPs`.
            let ips = pod.status.iter().flat_map(|status| {
                let all = status.pod_ips.iter().flatten().map(|pod_ip| &pod_ip.ip);
                all.chain(&status.pod_ip)
            });
            ips.filter_map(move |ip| Some((ip.parse().ok()?, pod.name_any())))
        });
        Self {
            pods,
            namespace,
            by_ip: by_ip.collect(),
        }
    }
}

/// Returns the pod name for the host of a member's URL: by pod IP, or else the first label of the DNS name.
fn pod_name(by_ip: &[(IpAddr, String)], host: &str) -> String {
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    let pod = by_ip.iter().find(|(ip, _)| Some(*ip) == address);
    pod.map_or_else(
        || host.split('.').next().unwrap_or_default().to_owned(),
        |(_, pod)| pod.clone(),
    )
}

impl fmt::Debug for Forward {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Forward")
            .field("namespace", &self.namespace)
            .finish_non_exhaustive()
    }
}

impl Tunnel for Forward {
    fn open(&self, host: &str, port: u16) -> BoxFuture<'static, io::Result<Box<dyn Connection>>> {
        let (pod, pods) = (pod_name(&self.by_ip, host), self.pods.clone());
        let absent = format!("there is no pod {pod} in the namespace {}", self.namespace);
        async move {
            let mut forward = pods
                .portforward(&pod, &[port])
                .await
                .map_err(|error| match error {
                    Error::Api(status) if status.is_not_found() => {
                        io::Error::new(io::ErrorKind::NotFound, absent)
                    }
                    error if is_forbidden(&error) => io::Error::new(
                        io::ErrorKind::PermissionDenied,
                        format!(
                            "{}; you need the permissions get and create on pods/portforward",
                            error_message(&error)
                        ),
                    ),
                    error => io::Error::other(error_message(&error)),
                })?;
            let stream = forward.take_stream(port).ok_or(io::ErrorKind::NotConnected)?;
            let refusal = forward.take_error(port).map(futures::FutureExt::boxed);
            let forwarded: Box<dyn Connection> = Box::new(Forwarded { stream, refusal });
            Ok(forwarded)
        }
        .boxed()
    }
}

/// A forwarded connection that reports the port-forward error if the pod refused the connection.
struct Forwarded {
    stream: DuplexStream,
    refusal: Option<BoxFuture<'static, Option<String>>>,
}

impl Forwarded {
    /// Returns the port-forward error, if any. The error arrives before the end of the stream.
    fn refused(&mut self) -> Option<io::Error> {
        let reason = self.refusal.take()?.now_or_never()??;
        Some(io::Error::new(io::ErrorKind::ConnectionRefused, reason))
    }
}

impl AsyncRead for Forwarded {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        let ended = buf.filled().len() == before && buf.remaining() > 0;
        Poll::Ready(ended.then(|| self.refused()).flatten().map_or(Ok(()), Err))
    }
}

impl AsyncWrite for Forwarded {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, buf));
        Poll::Ready(written.map_err(|error| self.refused().unwrap_or(error)))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_is_found_by_ip_address_of_either_family_or_by_dns_name() {
        let by_ip = [("10.0.0.7", "demo-0"), ("fd00::7", "demo-1")];
        let by_ip = by_ip.map(|(ip, pod)| (ip.parse().unwrap(), pod.to_owned()));
        let pods = ["10.0.0.7", "[fd00:0::7]", "demo-2.demo-nodes"].map(|host| pod_name(&by_ip, host));
        assert_eq!(pods, ["demo-0", "demo-1", "demo-2"]);
    }
}
