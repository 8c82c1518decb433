//! Detects lost volumes, and local volumes that keep their pods from moving.
//!
//! A volume counts as lost only if the API server confirms that the PersistentVolume no longer exists, or
//! that it is tied to Kubernetes nodes that no longer exist.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::PersistentVolume;
use kube::{Api, Client};

use crate::controller::{
    k8s::ObserveError,
    model::objects::{K8sNode, PodInfo, PvcInfo, StatefulSetInfo, VolumeLoss},
    names,
};

/// Reads the volumes of the pods that are unschedulable, or whose Kubernetes nodes no longer match their
/// StatefulSets. Sets `hosts` on their PVCs, and `lost` if the volume of an unschedulable pod is lost.
///
/// # Errors
/// Fails if a request to the API server fails. Missing permission to read PersistentVolumes is not an error:
/// no volume is then marked as lost.
pub(super) async fn inspect(
    client: &Client,
    sets: &BTreeMap<String, StatefulSetInfo>,
    pods: &BTreeMap<String, PodInfo>,
    pvcs: &mut BTreeMap<String, PvcInfo>,
    k8s_nodes: Option<&[K8sNode]>,
) -> Result<(), ObserveError> {
    let api = Api::<PersistentVolume>::all(client.clone());
    let nodes = k8s_nodes.unwrap_or_default();
    for (name, pod) in pods {
        let host = nodes
            .iter()
            .find(|node| pod.k8s_node.as_ref() == Some(&node.name));
        let set = sets.iter().find(|(set, _)| names::ordinal(set, name).is_some());
        let must_move = host
            .zip(set)
            .is_some_and(|(host, (_, set))| !host.matches(&set.node_selector));
        let is_unschedulable = pod.unscheduled_since.is_some();
        let Some(pvc) = pvcs
            .get_mut(&names::pvc(name))
            .filter(|_| is_unschedulable || must_move)
        else {
            continue;
        };
        let Some(volume) = pvc.volume.clone().filter(|_| pvc.lost.is_none()) else {
            continue;
        };
        let loss = match api.get_opt(&volume).await {
            Ok(None) => Some(VolumeLoss::permanent(format!(
                "its volume {volume} no longer exists"
            ))),
            Ok(Some(found)) => {
                let hosts = hosts(&found);
                let tied = nodes
                    .iter()
                    .filter(|node| hosts.iter().any(|host| is_host(node, host)));
                pvc.hosts = tied.map(|node| node.name.clone()).collect();
                on_lost_k8s_node(&volume, &found, k8s_nodes).map(|reason| VolumeLoss {
                    reason,
                    may_return: true,
                })
            }
            Err(kube::Error::Api(status)) if status.is_forbidden() => None,
            Err(source) => {
                return Err(ObserveError {
                    resource: "PersistentVolumes",
                    source: Box::new(source),
                });
            }
        };
        pvc.lost = loss.filter(|_| is_unschedulable);
    }
    Ok(())
}

fn is_host(node: &K8sNode, (label, host): &(String, String)) -> bool {
    node.name == *host || node.labels.get(label) == Some(host)
}

/// Returns a message if the volume is tied to specific Kubernetes nodes, none of which exists any more.
fn on_lost_k8s_node(name: &str, volume: &PersistentVolume, nodes: Option<&[K8sNode]>) -> Option<String> {
    let nodes = nodes?;
    let hosts = hosts(volume);
    let exists = |host: &(String, String)| {
        // Storage drivers label the Kubernetes nodes at startup. If no node has the label yet, assume that
        // the volume's node exists.
        nodes.iter().any(|node| is_host(node, host))
            || !nodes.iter().any(|node| node.labels.contains_key(&host.0))
    };
    (!hosts.is_empty() && !hosts.iter().any(exists)).then(|| {
        format!(
            "its volume {name} can be used only on Kubernetes node {}, which no longer exists",
            hosts
                .iter()
                .map(|(_, host)| host.as_str())
                .collect::<Vec<_>>()
                .join(", ")
        )
    })
}

/// The last segments of label keys that identify a single Kubernetes node: `kubernetes.io/hostname`,
/// `topology.topolvm.io/node`, `openebs.io/nodename`, `openebs.io/nodeid`. Local volume drivers use their own
/// labels.
const SINGLE_NODE_LABELS: [&str; 4] = ["hostname", "node", "nodename", "nodeid"];

/// Returns the (label, value) pairs of the Kubernetes nodes in the volume's node affinity. Returns an empty
/// list if the volume is not tied to individual nodes.
fn hosts(volume: &PersistentVolume) -> Vec<(String, String)> {
    let required = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    let terms = required.map_or(&[][..], |required| &required.node_selector_terms);
    let mut hosts = Vec::new();
    for term in terms {
        let mut rules = term.match_expressions.iter().flatten();
        let single = |key: &str| SINGLE_NODE_LABELS.contains(&key.rsplit('/').next().unwrap_or(key));
        let rule = rules.find(|rule| single(&rule.key) && rule.operator == "In");
        // Terms are ORed, so one term without a single-node rule lets the volume be used elsewhere.
        let Some(rule) = rule else { return Vec::new() };
        let values = rule.values.iter().flatten();
        hosts.extend(values.map(|value| (rule.key.clone(), value.clone())));
    }
    hosts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(terms: &serde_json::Value) -> PersistentVolume {
        serde_json::from_value(serde_json::json!({
            "spec": {"nodeAffinity": {"required": {"nodeSelectorTerms": terms}}},
        }))
        .unwrap()
    }

    #[test]
    fn volume_is_lost_only_if_no_k8s_node_matches_its_affinity() {
        let node = |name: &str| K8sNode {
            name: name.into(),
            labels: [names::HOSTNAME, "topology.topolvm.io/node"]
                .map(|label| (label.to_owned(), name.to_owned()))
                .into(),
            ..K8sNode::default()
        };
        let host_term = |hosts: &[&str]| {
            serde_json::json!({"matchExpressions": [
                {"key": names::HOSTNAME, "operator": "In", "values": hosts},
            ]})
        };
        let zonal = serde_json::json!({"matchExpressions": [
            {"key": names::TOPOLOGY_ZONE, "operator": "In", "values": ["a"]},
        ]});
        let nodes = [node("one"), node("two")];
        let lost = |terms: serde_json::Value, nodes| on_lost_k8s_node("pv", &volume(&terms), nodes).is_some();
        assert!(lost(serde_json::json!([host_term(&["three"])]), Some(&nodes)));
        assert!(!lost(serde_json::json!([host_term(&["one"])]), Some(&nodes)));
        assert!(!lost(
            serde_json::json!([host_term(&["three", "two"])]),
            Some(&nodes)
        ));
        assert!(!lost(
            serde_json::json!([host_term(&["three"]), zonal]),
            Some(&nodes)
        ));
        assert!(!lost(serde_json::json!([zonal]), Some(&nodes)));
        assert!(!lost(serde_json::json!([]), Some(&nodes)));
        // Local volume drivers identify Kubernetes nodes by their own labels.
        let driver_terms = |host: &str| {
            serde_json::json!([{"matchExpressions": [
                {"key": "topology.topolvm.io/node", "operator": "In", "values": [host]},
            ]}])
        };
        assert!(lost(driver_terms("three"), Some(&nodes)) && !lost(driver_terms("two"), Some(&nodes)));
        assert!(
            !lost(serde_json::json!([host_term(&["three"])]), None),
            "the Kubernetes nodes are unknown"
        );
    }
}
