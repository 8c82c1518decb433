//! Checks the placement of members and replicas, and the privileges of the members' pods.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use anyhow::{Context as _, ensure};
use dynamo_core::{ring::Placement, types::PartitionId};
use dynamo_e2e::{cluster::Cluster, forward};
use dynamo_operator::ring;
use dynamo_proto::admin as pb;
use kube::ResourceExt as _;

use crate::{Suite, log_progress};

/// Each member's zone in the ring is the zone of its Kubernetes node, and every partition's primaries are in
/// three zones. Both are checked against every member's `admin.Ring` response.
pub(crate) async fn members_and_replicas_are_spread_across_zones(suite: &Suite) -> anyhow::Result<()> {
    let cluster = &suite.cluster;
    let mut zones = BTreeMap::new();
    let pods = cluster.pods().await?;
    for pod in &pods {
        let k8s_node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
        let zone = cluster
            .zone_of(k8s_node.context("a pod has no k8s node")?)
            .await?;
        ensure!(!zone.is_empty(), "{k8s_node:?} has no zone");
        zones.insert(pod.name_any(), zone);
    }
    ensure!(zones.len() == 3, "{zones:?}");
    let distinct: BTreeSet<&String> = zones.values().collect();
    ensure!(distinct.len() == 3, "members share zones: {zones:?}");
    let mut versions = BTreeSet::new();
    for pod in &pods {
        let placement = fetch_ring(cluster, &pod.name_any()).await?;
        let ring = placement.ring();
        versions.insert(ring.version());
        let ring_zones: BTreeMap<String, String> = ring
            .members()
            .iter()
            .map(|member| (member.id.as_str().into(), member.zone.as_str().into()))
            .collect();
        ensure!(
            ring_zones == zones,
            "{} reports zones {ring_zones:?}, but Kubernetes reports {zones:?}",
            pod.name_any()
        );
        for partition in (0..ring.partitions()).map(PartitionId) {
            let primaries = placement.primaries(partition).iter();
            let spread: BTreeSet<&str> = primaries
                .map(|index| ring.members()[usize::from(*index)].zone.as_str())
                .collect();
            ensure!(
                spread.len() == 3,
                "the primaries of {partition:?} are in {spread:?}"
            );
        }
    }
    ensure!(versions.len() == 1, "members have several rings: {versions:?}");
    log_progress(&format!("{zones:?}, all partitions in three zones"));
    Ok(())
}

/// The pods run under the `restricted` Pod Security Standard and have no access to the API server.
pub(crate) async fn node_pods_are_restricted_and_have_no_api_token(suite: &Suite) -> anyhow::Result<()> {
    let cluster = &suite.cluster;
    let enforced = "jsonpath={.metadata.labels.pod-security\\.kubernetes\\.io/enforce}";
    for namespace in [cluster.operator_namespace, cluster.namespace] {
        let level = cluster
            .kubectl(&["get", "namespace", namespace, "-o", enforced])
            .await?;
        ensure!(level == "restricted", "{namespace} enforces {level:?}");
    }
    for pod in cluster.pods().await? {
        let name = pod.name_any();
        let spec = pod.spec.context("a pod has no spec")?;
        ensure!(
            spec.automount_service_account_token == Some(false),
            "{name} mounts a token"
        );
        for volume in spec.volumes.unwrap_or_default() {
            let text = serde_json::to_string(&volume)?;
            ensure!(
                !text.contains("serviceAccountToken") && volume.secret.is_none(),
                "{name}: {text}"
            );
        }
        ensure!(
            spec.security_context.and_then(|context| context.run_as_non_root) == Some(true),
            "{name} may run as root"
        );
        // The service account has no permissions, even if a token were available.
        let account = format!(
            "--as=system:serviceaccount:{}:{}",
            cluster.namespace,
            spec.service_account_name.context("a pod has no account")?
        );
        for (verb, resource) in [
            ("get", "pods"),
            ("get", "nodes"),
            ("get", "secrets"),
            ("patch", "dynamoclusters"),
        ] {
            let args = ["-n", cluster.namespace, "auth", "can-i", verb, resource, &account];
            let is_allowed = cluster
                .kubectl_with(&args, None, crate::seconds(60))
                .await?
                .expect_failure()
                .is_err();
            ensure!(!is_allowed, "the account of {name} may {verb} {resource}");
        }
    }
    Ok(())
}

/// Fetches and validates a member's view of the ring.
pub(crate) async fn fetch_ring(cluster: &Cluster, pod: &str) -> anyhow::Result<Arc<Placement>> {
    let (_forward, mut admin) = forward::admin(cluster, pod).await?;
    let response = admin
        .ring(pb::RingRequest {})
        .await
        .with_context(|| format!("cannot fetch the ring from {pod}"))?;
    Ok(ring::read(response.into_inner())?)
}
