//! Names of objects, labels and annotations. Existing clusters depend on these names, not least because
//! member ids are pod names.

use std::collections::BTreeMap;

use dynamo_core::types::{ClusterId, digest_u64};
use kube::ResourceExt as _;

use crate::crd::DynamoCluster;

/// The operator's field manager for objects, as shown in `metadata.managedFields`.
pub const FIELD_MANAGER: &str = "dynamo-operator";
/// The operator's field manager for statuses.
pub const STATUS_FIELD_MANAGER: &str = "dynamo-operator-status";

/// On the DynamoCluster, its StatefulSets and its PVCs: the cluster id, a UUID.
pub const CLUSTER_ID: &str = "dynamo.rs/cluster-id";
/// On the DynamoCluster: its zones and their StatefulSets, as JSON.
pub const LAYOUT: &str = "dynamo.rs/layout";
/// On StatefulSets, pods and PVCs: the zone. Omitted in a cluster without zones, to avoid an empty label
/// value.
pub const ZONE: &str = "dynamo.rs/zone";
/// Label on pods and PVCs: the name of their StatefulSet.
pub const STATEFUL_SET: &str = "dynamo.rs/stateful-set";
/// Label on pods, which the Services select on while they exclude a member (`model::endpoints`).
pub const IN_SERVICE: &str = "dynamo.rs/in-service";
/// On StatefulSets: the ring weight of each member.
pub const WEIGHT: &str = "dynamo.rs/weight";
/// On a StatefulSet with temporary or leaving members: its share of `spec.members`.
pub const MEMBERS: &str = "dynamo.rs/members";
/// Annotation on generated objects: the hash of the desired state that the operator last applied. It lets the
/// operator detect that a field was removed from the desired state.
pub const DESIRED_HASH: &str = "dynamo.rs/desired-hash";
/// On pods: the hash of the template that they were created from.
pub const TEMPLATE_HASH: &str = "dynamo.rs/template-hash";
/// Set to "true" on a pod by an administrator: moves the member's data to a temporary member, then
/// recreates the pod and its PVC.
pub const EVACUATE: &str = "dynamo.rs/evacuate";
/// Set to "true" on a PVC by an administrator: keeps pods from using the volume, while its member stays in
/// the ring.
pub const REPAIR: &str = "dynamo.rs/repair";
/// On a PVC: its member has left the ring. Informs administrators, and keeps a later DynamoCluster with the
/// same name from adopting the member.
pub const LEFT: &str = "dynamo.rs/left";
/// On a PVC: the time at which the operator last requested an expansion, from which the cooldown counts.
pub const EXPANDED_AT: &str = "dynamo.rs/expanded-at";
/// On a PVC: the size of its last automatic expansion.
pub const AUTO_EXPANDED_TO: &str = "dynamo.rs/auto-expanded-to";
/// Annotation on pods: the hash of the nodes' configuration file, so that a configuration change restarts the
/// pods.
pub const CONFIG_HASH: &str = "dynamo.rs/config-hash";
/// On pods: hash of their CPU and memory, which can change while they run.
pub const RESOURCES_HASH: &str = "dynamo.rs/resources-hash";
/// Annotation on the DynamoCluster: the UID of the object that the id and layout annotations were written
/// for. A mismatch means that the annotations were copied from another DynamoCluster's manifest.
pub const INITIALIZED_FOR: &str = "dynamo.rs/founded-for";
/// On the operator's Secrets: the UID of the DynamoCluster that they were issued for. A mismatch means that
/// they were copied.
pub const ISSUED_FOR: &str = "dynamo.rs/issued-for";
/// On the nodes' Secret: the previous TLS migration step, which some nodes may still be at
/// (`certificates::migration`).
pub const PREVIOUS_STEP: &str = "dynamo.rs/step-before";
/// On the nodes' Secret: "true" while some nodes may still use outdated grants.
pub const GRANTS_CHANGED: &str = "dynamo.rs/grants-changed";
/// Set to "true" on the DynamoCluster by an administrator: requires TLS even though plaintext clients still
/// connect.
pub const REFUSE_PLAINTEXT: &str = "dynamo.rs/refuse-plaintext";
/// Label on backup Jobs and their pods: the name of their DynamoBackup.
pub const BACKUP: &str = "dynamo.rs/backup";
/// On backup Jobs: the UID and generation of their DynamoBackup, as in `UID/3`.
pub const CREATED_FROM: &str = "dynamo.rs/made-from";
/// On backup Jobs: the attempt number for the same backup. Omitted on the first attempt.
pub const ATTEMPT: &str = "dynamo.rs/attempt";
/// On backup Jobs: the interrupted backup that the Job resumes.
pub const RESUMES: &str = "dynamo.rs/resumes";
/// On a DynamoCluster that is created from a backup: `pending` until the restore completes, then `done`. On
/// its PVCs: `done`. During the restore, the client Service also selects on this label, which no pod has, to
/// keep clients out.
pub const RESTORE: &str = "dynamo.rs/restore";
/// Set on a StatefulSet's pod template by `kubectl rollout restart`: the time of the request.
pub const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";
/// On a pod: the time of a `kubectl rollout restart` that has yet to replace the pod.
pub const RESTART_REQUESTED: &str = "dynamo.rs/restart-requested";
/// On a StatefulSet, from which Kubernetes copies it to new ControllerRevisions: their restart requests stay
/// in effect. Earlier releases dropped requests, and an operator upgrade must not revive those.
pub const DURABLE_RESTARTS: &str = "dynamo.rs/durable-restarts";
/// Annotations that keep Argo CD from pruning PVCs, deleting them with an application, or reporting them as out
/// of sync. Argo CD may treat the PVCs as its own because of their label `app.kubernetes.io/instance`.
/// <https://argo-cd.readthedocs.io/en/stable/user-guide/sync-options/#no-prune-resources>
/// <https://argo-cd.readthedocs.io/en/stable/user-guide/compare-options/#ignoring-resources-that-are-extraneous>
pub const NO_PRUNE_ANNOTATIONS: [(&str, &str); 2] = [
    ("argocd.argoproj.io/sync-options", "Prune=false,Delete=false"),
    ("argocd.argoproj.io/compare-options", "IgnoreExtraneous"),
];

/// The well-known label for a Kubernetes node's zone.
pub const TOPOLOGY_ZONE: &str = "topology.kubernetes.io/zone";
/// The well-known label for a Kubernetes node's hostname.
pub const HOSTNAME: &str = "kubernetes.io/hostname";
/// The well-known label for the name of a StatefulSet's pod.
pub const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
/// The taint on a Kubernetes node that the control plane cannot reach.
pub const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
/// The scheduler's annotation on a PVC: the Kubernetes node for which the volume is provisioned.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// Name of the node's container.
pub const CONTAINER: &str = "node";
/// Name of the volume claim template.
pub const PVC_TEMPLATE: &str = "data";
/// Name of the volume that holds the certificate directory.
pub const SECURITY_VOLUME: &str = "dynamo-security";
/// Mount path of the certificate directory.
pub const SECURITY_DIR: &str = "/etc/dynamo-security";
/// The environment variable that passes the certificate directory to nodes.
pub const SECURITY_VARIABLE: &str = "DYNAMO_SECURITY_DIR";
/// The environment variable that makes nodes serve the region port.
pub const REGION_LISTEN_VARIABLE: &str = "DYNAMO_REGION_LISTEN";
/// Name of the region port, in the node's container and in the region Service.
pub const REGION_PORT: &str = "region";

/// Maximum length of a StatefulSet's name. Its pods get a label with the name plus 11 characters, and label
/// values are limited to 63.
const STATEFUL_SET_CHARS_MAX: usize = 52;

/// Returns the cluster id from the DynamoCluster's annotation, or `None` if it is not assigned yet or is not
/// a UUID.
pub fn cluster_id_of(cluster: &DynamoCluster) -> Option<ClusterId> {
    parse_cluster_id(cluster.annotations().get(CLUSTER_ID)?)
}

/// Parses a cluster id in the display format of [`ClusterId`]. Rejects the nil UUID.
pub fn parse_cluster_id(text: &str) -> Option<ClusterId> {
    uuid::Uuid::parse_str(text)
        .ok()
        .filter(|id| !id.is_nil())
        .map(|id| ClusterId(id.into_bytes()))
}

/// Returns the name of the headless Service, which gives pods their DNS names.
pub fn nodes_service(cluster: &str) -> String {
    format!("{cluster}-nodes")
}

pub fn client_service(cluster: &str) -> String {
    format!("{cluster}-client")
}

/// Returns the name of the Service that other regions connect to.
pub fn region_service(cluster: &str) -> String {
    format!("{cluster}-region")
}

pub fn config_map(cluster: &str) -> String {
    format!("{cluster}-config")
}

/// Returns the name of the Secret with the nodes' TLS files.
pub fn nodes_secret(cluster: &str) -> String {
    format!("{cluster}-nodes")
}

/// Returns the name of the Secret with the CA for the nodes and the operator.
pub fn ca_secret(cluster: &str) -> String {
    format!("{cluster}-ca")
}

/// Returns the name of the Secret with the CA for clients.
pub fn clients_ca_secret(cluster: &str) -> String {
    format!("{cluster}-clients-ca")
}

/// Returns the name of the Secret with a copy of the user's certificate for custom hostnames.
pub fn public_secret(cluster: &str) -> String {
    format!("{cluster}-public")
}

/// Returns the name of the Secret with copies of the user's current and previous CA.
pub fn public_ca_secret(cluster: &str) -> String {
    format!("{cluster}-public-ca")
}

/// Returns the name of the Secret with the operator's own certificate.
pub fn operator_secret(cluster: &str) -> String {
    format!("{cluster}-operator")
}

/// Returns the name of the Secret with the certificate of a client outside Kubernetes.
pub fn client_secret(cluster: &str, client: &str) -> String {
    format!("{cluster}-client-{client}")
}

/// Returns the name of the Secret with the address and the credentials for connecting to `region`. The
/// operator publishes this Secret for the cluster's own region, and reads copies for the other regions.
pub fn region_secret(cluster: &str, region: &str) -> String {
    format!("{cluster}-region-{region}")
}

/// Returns the name of the Secret with the region port's server certificate and key.
pub fn region_server_secret(cluster: &str) -> String {
    format!("{cluster}-region")
}

pub fn client_config_map(cluster: &str) -> String {
    format!("{cluster}-client")
}

/// Returns the name of the NetworkPolicy that earlier operator releases created.
pub fn network_policy(cluster: &str) -> String {
    format!("{cluster}-peers")
}

pub fn service_account(cluster: &str) -> String {
    format!("{cluster}-node")
}

/// Returns the name of the ServiceAccount for backup and restore Jobs.
pub fn backup_account(cluster: &str) -> String {
    format!("{cluster}-backup")
}

/// Returns the name of the Job that restores a backup into a new cluster.
pub fn restore_job(cluster: &str) -> String {
    format!("{cluster}-restore")
}

/// Returns the member id for a StatefulSet ordinal. The id is also the pod's name.
pub fn member_id(stateful_set: &str, ordinal: u32) -> String {
    format!("{stateful_set}-{ordinal}")
}

/// Returns the name of a member's PVC.
pub fn pvc(member_id: &str) -> String {
    format!("{PVC_TEMPLATE}-{member_id}")
}

/// Returns the member's ordinal, or `None` if the member does not belong to this StatefulSet.
pub fn ordinal(stateful_set: &str, member_id: &str) -> Option<u32> {
    let number = member_id.strip_prefix(stateful_set)?.strip_prefix('-')?;
    let ordinal = number.parse().ok()?;
    // Reject non-canonical numbers such as "+1" and "01", which never occur in pod names.
    (member_id == self::member_id(stateful_set, ordinal)).then_some(ordinal)
}

/// Returns a member's DNS name, which resolves from every namespace.
pub fn host(cluster: &str, namespace: &str, member_id: &str) -> String {
    format!("{member_id}.{}.{namespace}.svc", nodes_service(cluster))
}

/// Returns the audience of the ServiceAccount tokens that a cluster accepts.
pub fn token_audience(cluster: &str, namespace: &str) -> String {
    format!("dynamo.rs/{namespace}/{cluster}")
}

/// Returns the labels that select all of a cluster's Dynamo pods.
pub fn selector(cluster: &str) -> BTreeMap<String, String> {
    [
        ("app.kubernetes.io/name", "dynamo"),
        ("app.kubernetes.io/instance", cluster),
        ("app.kubernetes.io/component", "node"),
    ]
    .map(|(key, value)| (key.to_owned(), value.to_owned()))
    .into()
}

/// Returns the labels that every object of a cluster has.
pub fn labels(cluster: &str) -> BTreeMap<String, String> {
    let mut labels = selector(cluster);
    labels.insert("app.kubernetes.io/managed-by".into(), FIELD_MANAGER.into());
    labels
}

/// Returns the labels for a cluster's backup and restore objects. The cluster's Services and
/// PodDisruptionBudget do not select them.
pub fn backup_labels(cluster: &str) -> BTreeMap<String, String> {
    let mut labels = labels(cluster);
    labels.insert("app.kubernetes.io/component".into(), "backup".into());
    labels
}

/// Formats labels as a Kubernetes label selector string.
pub fn selector_text(labels: &BTreeMap<String, String>) -> String {
    labels
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect::<Vec<_>>()
        .join(",")
}

/// Returns the name of a zone's StatefulSet: `<cluster>-<zone>`, or `<cluster>` without zones. A zone name
/// that is too long or is not a DNS label is sanitized and gets a hash suffix, so that two zones never share
/// a StatefulSet.
pub fn stateful_set(cluster: &str, zone: &str) -> String {
    if zone.is_empty() {
        return cluster.into();
    }
    let chars_max = STATEFUL_SET_CHARS_MAX.saturating_sub(cluster.len() + 1);
    let is_label_char = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    // Also hash a name that already ends like a hash suffix, so that it cannot collide with another zone's
    // hashed name.
    if zone.len() <= chars_max && zone.chars().all(is_label_char) && !looks_hashed(zone) {
        return format!("{cluster}-{zone}");
    }
    let hash = format!("{:06x}", digest_u64(zone.as_bytes()) >> 40);
    let lower = zone.to_ascii_lowercase().replace(|c| !is_label_char(c), "-");
    let prefix: String = lower
        .chars()
        .take(chars_max.saturating_sub(hash.len() + 1))
        .collect();
    match prefix.trim_end_matches('-') {
        "" => format!("{cluster}-{hash}"),
        prefix => format!("{cluster}-{prefix}-{hash}"),
    }
}

fn looks_hashed(zone: &str) -> bool {
    let tail = zone.rsplit_once('-').map_or(zone, |(_, tail)| tail);
    tail.len() == 6
        && tail
            .chars()
            .all(|c| c.is_ascii_digit() || ('a'..='f').contains(&c))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stateful_sets_of_zones_have_valid_distinct_names() {
        assert_eq!(stateful_set("demo", ""), "demo");
        assert_eq!(stateful_set("demo", "eu-west-1a"), "demo-eu-west-1a");
        let long = "x".repeat(63);
        let cluster = "c".repeat(40);
        let zones = [
            "a",
            "A",
            "a.b",
            "a_b",
            "a-b",
            "europe-west-4a",
            "europe-west-4b",
            "___",
            &long,
        ];
        let names: std::collections::BTreeSet<String> =
            zones.iter().map(|zone| stateful_set(&cluster, zone)).collect();
        assert_eq!(names.len(), zones.len(), "{names:?}");
        for name in names {
            assert!(name.len() <= STATEFUL_SET_CHARS_MAX, "{name}");
            assert!(
                name.chars()
                    .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-'),
                "{name}"
            );
            assert!(!name.ends_with('-'), "{name}");
        }
        // A zone that is named like another zone's hashed name does not collide with it.
        let hashed = stateful_set("demo", "A");
        assert_ne!(
            stateful_set("demo", hashed.strip_prefix("demo-").unwrap()),
            hashed
        );
    }
}
