//! The lab: a second DynamoCluster with six members in three zones. Its nodes have fault hooks, and faults
//! injected into it do not affect the main cluster.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::Context as _;
use dynamo_client::Client;
use dynamo_proto::{
    admin as pb,
    fault::{SetRequest, fault_client::FaultClient},
};
use futures::{StreamExt as _, TryStreamExt as _, future::try_join_all, stream};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tonic::transport::Channel;

use crate::{
    cluster::{Cluster, is_ready},
    forward::{self, PortForward},
    wait::{self, PollResult, seconds},
};

/// The default node image. `DYNAMO_FAULTS_IMAGE` overrides it with an image that the cluster can pull.
const IMAGE: &str = "dynamo-node:dev-faults";
/// Number of members.
pub const MEMBERS: usize = 6;
/// Number of keys that are inspected concurrently.
const CONCURRENCY: usize = 8;

/// A member's admin client, with the port forward that it depends on.
pub type Admin = (PortForward, pb::admin_client::AdminClient<Channel>);

/// A handle to the lab cluster, for injecting faults and inspecting members.
pub struct Lab {
    /// The Kubernetes cluster, with the lab's DynamoCluster name.
    pub cluster: Cluster,
}

/// Shortened intervals for background maintenance, which normally takes minutes.
#[derive(Clone, Copy, Debug)]
pub struct MaintenanceIntervals {
    /// Anti-entropy interval, in seconds.
    pub anti_entropy: u32,
    /// Interval of tombstone garbage collection, in seconds.
    pub gc: u32,
    /// Grace period for tombstones, in seconds.
    pub grace: u32,
}

impl Lab {
    /// Returns a handle to the lab, which need not exist yet.
    pub fn new(cluster: &Cluster) -> Self {
        Self {
            cluster: cluster.with_name("lab"),
        }
    }

    /// Creates the lab and waits until it is Ready.
    ///
    /// # Errors
    /// If it is not Ready within three minutes.
    pub async fn create(&self, intervals: MaintenanceIntervals) -> anyhow::Result<()> {
        let image = std::env::var("DYNAMO_FAULTS_IMAGE").unwrap_or_else(|_| IMAGE.into());
        let MaintenanceIntervals {
            anti_entropy,
            gc,
            grace,
        } = intervals;
        let name = self.cluster.name;
        let manifest = format!(
            "{{apiVersion: dynamo.rs/v1alpha1, kind: DynamoCluster, metadata: {{name: {name}}}, spec: {{\
             members: {MEMBERS}, ring: {{partitions: 32}}, image: '{image}', \
             resources: {{requests: {{cpu: 50m, memory: 64Mi}}}}, \
             storage: {{size: 256Mi, whenDeleted: Delete}}, \
             hints: {{intervalSeconds: 1}}, antiEntropy: {{intervalSeconds: {anti_entropy}}}, \
             reaping: {{intervalSeconds: {gc}, graceSeconds: {grace}}}}}}}"
        );
        self.cluster.apply(self.cluster.namespace, &manifest).await?;
        self.cluster.wait_until_ready(seconds(180)).await
    }

    /// Deletes the lab, including its volumes.
    ///
    /// # Errors
    /// If its pods are not gone within 90 s.
    pub async fn delete(&self) -> anyhow::Result<()> {
        let cluster = &self.cluster;
        cluster.delete().await?;
        wait::until("the lab is gone", seconds(90), || async {
            let remaining = cluster.pods().await?.len();
            Ok(if remaining == 0 {
                PollResult::Done(())
            } else {
                PollResult::NotYet(format!("{remaining} pods"))
            })
        })
        .await
    }

    /// Returns each member's zone, by member name.
    ///
    /// # Errors
    /// If the API request fails or pods are missing.
    pub async fn members(&self) -> anyhow::Result<BTreeMap<String, String>> {
        // A killed pod is briefly absent.
        wait::until("the lab has all its pods", seconds(60), || async {
            let pods = self.cluster.pods().await?;
            if pods.len() != MEMBERS {
                return Ok(PollResult::NotYet(format!("{} of {MEMBERS}", pods.len())));
            }
            let zone = |pod: &Pod| pod.labels().get("dynamo.rs/zone").cloned();
            let members: anyhow::Result<_> = pods
                .iter()
                .map(|pod| Ok((pod.name_any(), zone(pod).context("a pod has no zone")?)))
                .collect();
            members.map(PollResult::Done)
        })
        .await
    }

    /// Connects to a member's admin service.
    ///
    /// # Errors
    /// If the member is unreachable.
    pub async fn admin(&self, member: &str) -> anyhow::Result<Admin> {
        forward::admin(&self.cluster, member).await
    }

    /// Connects to the admin services of several members.
    ///
    /// # Errors
    /// If any of the members is unreachable.
    pub async fn admins(
        &self,
        members: impl IntoIterator<Item = &String>,
    ) -> anyhow::Result<BTreeMap<String, Admin>> {
        let connections = members
            .into_iter()
            .map(|member| async move { anyhow::Ok((member.clone(), self.admin(member).await?)) });
        Ok(try_join_all(connections).await?.into_iter().collect())
    }

    /// Returns a client that sends all requests to one member, which coordinates or forwards them.
    ///
    /// # Errors
    /// If the member is unreachable.
    pub async fn client(&self, member: &str) -> anyhow::Result<(PortForward, Client)> {
        forward::client(&self.cluster, member).await
    }

    /// Connects to a member's fault injection service.
    ///
    /// # Errors
    /// If the member is unreachable.
    pub async fn faults(&self, member: &str) -> anyhow::Result<(PortForward, FaultClient<Channel>)> {
        let (forward, channel) = forward::channel(&self.cluster, member, 7702).await?;
        Ok((forward, FaultClient::new(channel)))
    }

    /// Replaces a member's injected faults.
    ///
    /// # Errors
    /// If the member does not acknowledge the request.
    pub async fn set_faults(&self, member: &str, faults: SetRequest) -> anyhow::Result<()> {
        let (_forward, mut client) = self.faults(member).await?;
        client
            .set(faults)
            .await
            .with_context(|| format!("cannot set faults on {member}"))?;
        Ok(())
    }

    /// Kills members and keeps them down by cordoning their Kubernetes nodes. Other pods on those nodes keep
    /// running. Waits until the remaining members have detected the failure.
    ///
    /// # Errors
    /// If that does not happen within 30 s.
    pub async fn stop(&self, members: &[&str]) -> anyhow::Result<()> {
        self.set_schedulable(members, "cordon").await?;
        let result = self.kill_and_await_detection(members).await;
        if result.is_err() {
            self.set_schedulable(members, "uncordon").await?;
        }
        result
    }

    async fn kill_and_await_detection(&self, members: &[&str]) -> anyhow::Result<()> {
        self.kill(members).await?;
        let zones = self.members().await?;
        let others = zones.keys().filter(|member| !members.contains(&member.as_str()));
        let mut admins = self.admins(others).await?;
        for (other, (_, admin)) in &mut admins {
            let admin = &*admin;
            let description = format!("{other} detects the stopped members");
            wait::until(&description, seconds(30), || async move {
                let peers = admin.clone().peers(pb::PeersRequest {}).await?.into_inner().peers;
                let is_down =
                    |peer: &&pb::PeerInfo| !peer.reachable && members.contains(&peer.member_id.as_str());
                let detected = peers.iter().filter(is_down).count();
                Ok(if detected == members.len() {
                    PollResult::Done(())
                } else {
                    PollResult::NotYet(format!("{detected} of {}", members.len()))
                })
            })
            .await?;
        }
        Ok(())
    }

    /// Force-deletes pods, without a grace period.
    ///
    /// # Errors
    /// If the API server rejects the request.
    pub async fn kill(&self, members: &[&str]) -> anyhow::Result<()> {
        let mut args = vec!["-n", self.cluster.namespace, "delete", "pod", "--wait=false"];
        args.extend(["--grace-period=0", "--force"]);
        args.extend(members);
        self.cluster.kubectl(&args).await.map(drop)
    }

    /// Undoes [`Self::stop`], and waits until all members are ready.
    ///
    /// # Errors
    /// If they are not ready within two minutes.
    pub async fn resume(&self, members: &[&str]) -> anyhow::Result<()> {
        self.set_schedulable(members, "uncordon").await?;
        self.wait_until_all_ready().await
    }

    /// Sets the number of members with `kubectl scale`, without waiting.
    ///
    /// # Errors
    /// If the API server rejects the request.
    pub async fn scale(&self, members: usize) -> anyhow::Result<()> {
        let Cluster { name, namespace, .. } = self.cluster;
        let (target, replicas) = (format!("dync/{name}"), format!("--replicas={members}"));
        let scale = ["-n", namespace, "scale", &target, &replicas];
        self.cluster.kubectl(&scale).await.map(drop)
    }

    /// Waits until the DynamoCluster is Ready at its latest generation and has `members` pods.
    ///
    /// # Errors
    /// If `timeout` elapses first.
    pub async fn wait_for_size(&self, members: usize, timeout: Duration) -> anyhow::Result<()> {
        let cluster = &self.cluster;
        cluster.wait_until_ready(timeout).await?;
        wait::until(&format!("the lab has {members} members"), timeout, || async {
            let pods = cluster.pods().await?.len();
            Ok(if pods == members {
                PollResult::Done(())
            } else {
                PollResult::NotYet(format!("{pods} pods"))
            })
        })
        .await
    }

    /// Waits until every member's pod is ready.
    ///
    /// # Errors
    /// If they are not ready within two minutes.
    pub async fn wait_until_all_ready(&self) -> anyhow::Result<()> {
        wait::until("every member is ready", seconds(120), || async {
            let pods = self.cluster.pods().await?;
            let unready: Vec<String> = pods
                .iter()
                .filter(|pod| !is_ready(pod))
                .map(Pod::name_any)
                .collect();
            Ok(if unready.is_empty() && pods.len() == MEMBERS {
                PollResult::Done(())
            } else {
                PollResult::NotYet(format!("{} pods, not ready: {unready:?}", pods.len()))
            })
        })
        .await
    }

    /// Waits until all hints are delivered and no member has a suspect partition.
    ///
    /// # Errors
    /// If a member needs more than a minute.
    pub async fn wait_for_handoff_and_recovery(&self) -> anyhow::Result<()> {
        let mut admins = self.admins(self.members().await?.keys()).await?;
        for (member, (_, admin)) in &mut admins {
            let admin = &*admin;
            let description = format!("{member} has no hints and no suspect partitions");
            wait::until(&description, seconds(60), || async move {
                let status = admin.clone().status(pb::StatusRequest {}).await?.into_inner();
                Ok(if status.hints == 0 && status.partitions_suspect == 0 {
                    PollResult::Done(())
                } else {
                    let (hints, suspect) = (status.hints, status.partitions_suspect);
                    PollResult::NotYet(format!("{hints} hints, {suspect} partitions suspect"))
                })
            })
            .await?;
        }
        Ok(())
    }

    /// Waits until each key's primaries have converged: all have identical records if `present`, or else none
    /// has a record.
    ///
    /// # Errors
    /// With the keys that still differ after a minute.
    pub async fn wait_for_convergence(
        &self,
        bucket: &str,
        keys: &[String],
        present: bool,
    ) -> anyhow::Result<()> {
        let members = self.members().await?;
        let member = members.keys().next().context("no member")?;
        let (_forward, admin) = self.admin(member).await?;
        let remaining: RefCell<Vec<&String>> = RefCell::new(keys.iter().collect());
        let description = format!("all replicas of {} keys are equal", keys.len());
        wait::until(&description, seconds(60), || async {
            let unchecked = remaining.borrow().clone();
            let checks = stream::iter(unchecked).map(|key| {
                let admin = admin.clone();
                async move {
                    let reason = describe_divergence(admin, bucket, key, present).await?;
                    anyhow::Ok(reason.map(|reason| (key, reason)))
                }
            });
            let checks: Vec<_> = checks.buffer_unordered(CONCURRENCY).try_collect().await?;
            let divergent: Vec<_> = checks.into_iter().flatten().collect();
            remaining.replace(divergent.iter().map(|(key, _)| *key).collect());
            Ok(match divergent.len() {
                0 => PollResult::Done(()),
                count => PollResult::NotYet(format!("{count} differ: {:?}", &divergent[..count.min(3)])),
            })
        })
        .await
    }

    /// Returns the number of records that anti-entropy has pulled and pushed since the member's process
    /// started.
    ///
    /// # Errors
    /// If the member's metrics cannot be read.
    pub async fn anti_entropy_records(&self, member: &str) -> anyhow::Result<u64> {
        let forward = PortForward::open(&self.cluster, member, 9700).await?;
        let mut stream = tokio::net::TcpStream::connect(("127.0.0.1", forward.port)).await?;
        stream
            .write_all(b"GET /metrics HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n")
            .await?;
        let mut text = String::new();
        tokio::time::timeout(seconds(10), stream.read_to_string(&mut text)).await??;
        let lines = text
            .lines()
            .filter(|line| line.starts_with("dynamo_exchange_keys"));
        Ok(lines
            .filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok())
            .sum::<f64>() as u64)
    }

    /// Cordons or uncordons the Kubernetes nodes in these members' zones.
    async fn set_schedulable(&self, members: &[&str], action: &str) -> anyhow::Result<()> {
        let zones = self.members().await?;
        let zones: BTreeSet<&String> = members.iter().filter_map(|member| zones.get(*member)).collect();
        for zone in zones {
            let selector = format!("--selector=topology.kubernetes.io/zone={zone}");
            self.cluster.kubectl(&[action, &selector]).await?;
        }
        Ok(())
    }
}

/// Returns a key's preference list: the primaries in order, then the fallback nodes.
///
/// # Errors
/// If the request fails.
pub async fn preference_list(
    admin: &Admin,
    bucket: &str,
    key: &str,
) -> anyhow::Result<Vec<pb::PreferenceEntry>> {
    let request = pb::PreferenceListRequest {
        bucket: bucket.into(),
        key: key.to_owned().into_bytes().into(),
    };
    Ok(admin
        .1
        .clone()
        .preference_list(request)
        .await?
        .into_inner()
        .entries)
}

/// Returns the digest of a member's local record for a key, or `None` if it has no record.
///
/// # Errors
/// If the request fails.
pub async fn local_digest(admin: &Admin, bucket: &str, key: &str) -> anyhow::Result<Option<u64>> {
    let request = pb::LocalGetRequest {
        bucket: bucket.into(),
        key: key.to_owned().into_bytes().into(),
    };
    let state = admin.1.clone().local_get(request).await?.into_inner().state;
    Ok(state.filter(|state| state.present).map(|state| state.digest))
}

/// Returns the number of hints that a member stores for `owner`.
///
/// # Errors
/// If the request fails.
pub async fn hints_for(admin: &Admin, owner: &str) -> anyhow::Result<u64> {
    let hints = admin.1.clone().hints(pb::HintsRequest {}).await?.into_inner();
    let counts = hints.owners.iter().filter(|count| count.member_id == owner);
    Ok(counts.map(|count| count.hints).sum())
}

/// Describes how a key's primaries differ, or returns `None` if they agree.
async fn describe_divergence(
    mut admin: pb::admin_client::AdminClient<Channel>,
    bucket: &str,
    key: &str,
    present: bool,
) -> anyhow::Result<Option<String>> {
    let request = pb::InspectRequest {
        bucket: bucket.into(),
        key: key.to_owned().into_bytes().into(),
    };
    let replicas = admin.inspect(request).await?.into_inner().replicas;
    let states: BTreeSet<_> = replicas
        .iter()
        .map(|replica| (replica.error.as_str(), replica.present, replica.digest))
        .collect();
    let agreed = replicas.len() == 3
        && states.len() == 1
        && states
            .iter()
            .all(|(error, is_present, _)| error.is_empty() && *is_present == present);
    Ok((!agreed).then(|| format!("{states:?}")))
}
