//! Port forwarding to pods, with `kubectl port-forward`.

use std::{process::Stdio, time::Duration};

use anyhow::Context as _;
use dynamo_client::Client;
use dynamo_proto::admin::admin_client::AdminClient;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader, Lines},
    process::{Child, ChildStdout},
};
use tonic::transport::{Channel, Endpoint};

use crate::cluster::Cluster;

/// A port forward, which is closed on drop.
pub struct PortForward {
    /// The local port, on loopback.
    pub port: u16,
    _child: Child,
    // Kept open because kubectl prints a line per connection and would exit on a closed pipe.
    _stdout: Lines<BufReader<ChildStdout>>,
}

impl PortForward {
    /// Forwards a free local port to a port of a pod.
    ///
    /// # Errors
    /// If kubectl does not set up the forward within a minute.
    pub async fn open(cluster: &Cluster, pod: &str, port: u16) -> anyhow::Result<Self> {
        let (target, ports) = (format!("pod/{pod}"), format!(":{port}"));
        let mut child = cluster
            .kubectl_process(&[
                "-n",
                cluster.namespace,
                "port-forward",
                "--address=127.0.0.1",
                &target,
                &ports,
            ])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;
        let stdout = child.stdout.take().context("kubectl has no output")?;
        let mut lines = BufReader::new(stdout).lines();
        let line = tokio::time::timeout(Duration::from_mins(1), lines.next_line())
            .await
            .with_context(|| format!("kubectl did not forward a port to {pod} within a minute"))??
            .with_context(|| format!("kubectl could not forward a port to {pod}"))?;
        // "Forwarding from 127.0.0.1:36789 -> 7702"
        let local = line.split_whitespace().find_map(|word| {
            let (_, port) = word.rsplit_once(':')?;
            port.parse().ok()
        });
        let port = local.with_context(|| format!("no local port in kubectl's output {line:?}"))?;
        Ok(Self {
            port,
            _child: child,
            _stdout: lines,
        })
    }
}

/// Connects to a member's admin service. The client works until the returned [`PortForward`] is dropped.
///
/// # Errors
/// If the member is unreachable.
pub async fn admin(cluster: &Cluster, pod: &str) -> anyhow::Result<(PortForward, AdminClient<Channel>)> {
    let (forward, channel) = channel(cluster, pod, 7702).await?;
    Ok((forward, AdminClient::new(channel)))
}

/// Opens a gRPC channel to a port of a pod. The channel works until the returned [`PortForward`] is dropped.
///
/// # Errors
/// If the pod is unreachable.
pub async fn channel(cluster: &Cluster, pod: &str, port: u16) -> anyhow::Result<(PortForward, Channel)> {
    let forward = PortForward::open(cluster, pod, port).await?;
    let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{}", forward.port))?;
    let channel = endpoint
        .timeout(Duration::from_secs(10))
        .connect_timeout(Duration::from_secs(5))
        .connect()
        .await?;
    Ok((forward, channel))
}

/// Returns a client that sends all requests to one member, which coordinates or forwards them. The client
/// works until the returned [`PortForward`] is dropped.
///
/// # Errors
/// If the member is unreachable.
pub async fn client(cluster: &Cluster, pod: &str) -> anyhow::Result<(PortForward, Client)> {
    let forward = PortForward::open(cluster, pod, 7700).await?;
    let builder = Client::builder().endpoint(format!("127.0.0.1:{}", forward.port));
    let client = builder
        .ring_aware(false)
        .deadline(Duration::from_secs(5))
        .attempt_timeout(Duration::from_secs(4))
        .connect()
        .await?;
    Ok((forward, client))
}
