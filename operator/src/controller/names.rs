//! Names of objects, labels and annotations. Member ids are pod names, so these are part of what clusters live on.

use std::collections::BTreeMap;

use dynamo_core::types::{ClusterId, digest_u64};
use kube::ResourceExt as _;

use crate::crd::DynamoCluster;

/// The operator's name as the writer of objects, in `metadata.managedFields`.
pub const FIELD_MANAGER: &str = "dynamo-operator";
/// The operator's name as the writer of statuses.
pub const STATUS_FIELD_MANAGER: &str = "dynamo-operator-status";

/// On the DynamoCluster, its StatefulSets and its claims: the cluster's id, a UUID.
pub const CLUSTER_ID: &str = "dynamo.rs/cluster-id";
/// On the DynamoCluster: its zones and their StatefulSets, as JSON.
pub const LAYOUT: &str = "dynamo.rs/layout";
/// On StatefulSets, pods and claims: the zone. Label values cannot be empty: left out without zones.
pub const ZONE: &str = "dynamo.rs/zone";
/// On pods and claims, as label: the StatefulSet they belong to.
pub const STATEFUL_SET: &str = "dynamo.rs/stateful-set";
/// On StatefulSets: weight of each member.
pub const WEIGHT: &str = "dynamo.rs/weight";
/// On every object: hash of what the operator last wrote.
pub const DESIRED_HASH: &str = "dynamo.rs/desired-hash";
/// On pods: hash of the template they were made from.
pub const TEMPLATE_HASH: &str = "dynamo.rs/template-hash";
/// On a pod, by an administrator: "true" to have its data moved to other members, and the pod and its claim
/// recreated.
pub const EVACUATE: &str = "dynamo.rs/evacuate";
/// On a claim, by an administrator: "true" to have no pod use it, while its member stays in the ring.
pub const REPAIR: &str = "dynamo.rs/repair";
/// On a claim: its member left the ring. A note for the person who finds it, and for a DynamoCluster of the
/// same name.
pub const LEFT: &str = "dynamo.rs/left";
/// On pods: hash of the configuration file.
pub const CONFIG_HASH: &str = "dynamo.rs/config-hash";
/// On pods: hash of their CPU and memory, which can change while they run.
pub const RESOURCES_HASH: &str = "dynamo.rs/resources-hash";
/// On the DynamoCluster: UID of the one that its id and zones were written for. Others have them from a copy.
pub const FOUNDED_FOR: &str = "dynamo.rs/founded-for";
/// On the operator's Secrets: UID of the DynamoCluster that they were made for. Others have them from a copy.
pub const ISSUED_FOR: &str = "dynamo.rs/issued-for";
/// On the nodes' Secret: the step that some nodes may still be at (`certificates::steps`).
pub const STEP_BEFORE: &str = "dynamo.rs/step-before";
/// On the nodes' Secret: "true" while some nodes may still go by grants that have changed since.
pub const GRANTS_CHANGED: &str = "dynamo.rs/grants-changed";
/// On the DynamoCluster, by an administrator: "true" to refuse clients without TLS though some still come.
pub const REFUSE_PLAINTEXT: &str = "dynamo.rs/refuse-plaintext";
/// On Jobs and their pods, as label: the DynamoBackup that they are for.
pub const BACKUP: &str = "dynamo.rs/backup";
/// On the same Jobs: UID and generation of that DynamoBackup, as in `UID/3`.
pub const MADE_FROM: &str = "dynamo.rs/made-from";
/// On the same Jobs: how many there are for the same backup, up to this one. Left out for the first.
pub const ATTEMPT: &str = "dynamo.rs/attempt";
/// On the same Jobs: the interrupted backup that they go on with.
pub const RESUMES: &str = "dynamo.rs/resumes";
/// On a DynamoCluster that was founded for a backup: `pending` until the backup is there, then `done`. On its claims:
/// `done`. On its clients' Service meanwhile, as a label that no pod has.
pub const RESTORE: &str = "dynamo.rs/restore";
/// On StatefulSets' pods, by `kubectl rollout restart`: when somebody asked for it.
pub const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";
/// On claims: Argo CD may take them for its own, by their label `app.kubernetes.io/instance`. It does not
/// delete them then, nor count them as a difference.
/// <https://argo-cd.readthedocs.io/en/stable/user-guide/sync-options/#no-prune-resources>
/// <https://argo-cd.readthedocs.io/en/stable/user-guide/compare-options/#ignoring-resources-that-are-extraneous>
pub const KEPT: [(&str, &str); 2] = [
    ("argocd.argoproj.io/sync-options", "Prune=false"),
    ("argocd.argoproj.io/compare-options", "IgnoreExtraneous"),
];

/// The well-known label of a k8s node's zone.
pub const TOPOLOGY_ZONE: &str = "topology.kubernetes.io/zone";
/// The well-known label of a k8s node's name.
pub const HOSTNAME: &str = "kubernetes.io/hostname";
/// The well-known label of a StatefulSet's pod with its own name.
pub const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
/// The taint of a k8s node of which the control plane hears no more.
pub const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
pub const CONTAINER: &str = "node";
/// Name of the volume claim template.
pub const CLAIM: &str = "data";
/// Name of the volume with the folder of certificates.
pub const SECURITY_VOLUME: &str = "dynamo-security";
/// Where it is mounted.
pub const SECURITY_FOLDER: &str = "/etc/dynamo-security";
/// The environment variable that tells nodes so. Not a setting of their file: older ones stop at those that
/// they do not know.
pub const SECURITY_VARIABLE: &str = "DYNAMO_SECURITY_DIR";

/// A StatefulSet's name may have this many characters: its pods carry it with 11 more in a label of 63.
const STATEFUL_SET_CHARS_MAX: usize = 52;

/// The id that is written on a DynamoCluster; `None` before its creation has been decided, or if it is no UUID.
pub fn cluster_id_of(cluster: &DynamoCluster) -> Option<ClusterId> {
    parse_cluster_id(cluster.annotations().get(CLUSTER_ID)?)
}

/// Reads a cluster id as [`ClusterId`] prints it.
pub fn parse_cluster_id(text: &str) -> Option<ClusterId> {
    uuid::Uuid::parse_str(text)
        .ok()
        .filter(|id| !id.is_nil())
        .map(|id| ClusterId(id.into_bytes()))
}

/// The headless Service, which names pods.
pub fn nodes_service(cluster: &str) -> String {
    format!("{cluster}-nodes")
}

pub fn client_service(cluster: &str) -> String {
    format!("{cluster}-client")
}

pub fn config_map(cluster: &str) -> String {
    format!("{cluster}-config")
}

/// The Secret with all that nodes need for TLS.
pub fn nodes_secret(cluster: &str) -> String {
    format!("{cluster}-nodes")
}

/// The Secret with the CA of nodes and operator.
pub fn ca_secret(cluster: &str) -> String {
    format!("{cluster}-ca")
}

/// The Secret with the CA of clients.
pub fn clients_ca_secret(cluster: &str) -> String {
    format!("{cluster}-clients-ca")
}

/// The Secret with a copy of the user's certificate for names of their own.
pub fn public_secret(cluster: &str) -> String {
    format!("{cluster}-public")
}

/// The Secret with a copy of the user's CA, and of the one before.
pub fn public_ca_secret(cluster: &str) -> String {
    format!("{cluster}-public-ca")
}

/// The Secret with the operator's own certificate.
pub fn operator_secret(cluster: &str) -> String {
    format!("{cluster}-operator")
}

/// The Secret with the certificate of a client outside of Kubernetes.
pub fn client_secret(cluster: &str, client: &str) -> String {
    format!("{cluster}-client-{client}")
}

pub fn client_config_map(cluster: &str) -> String {
    format!("{cluster}-client")
}

/// The NetworkPolicy that earlier operators wrote.
pub fn network_policy(cluster: &str) -> String {
    format!("{cluster}-peers")
}

pub fn service_account(cluster: &str) -> String {
    format!("{cluster}-node")
}

/// The ServiceAccount of the Jobs that make and restore backups.
pub fn backup_account(cluster: &str) -> String {
    format!("{cluster}-backup")
}

/// The Job that fills a new cluster.
pub fn restore_job(cluster: &str) -> String {
    format!("{cluster}-restore")
}

/// The member id of a StatefulSet's nth member, which is its pod's name.
pub fn member_id(stateful_set: &str, ordinal: u32) -> String {
    format!("{stateful_set}-{ordinal}")
}

/// The claim of a member.
pub fn claim(member_id: &str) -> String {
    format!("{CLAIM}-{member_id}")
}

/// The number of a member in its StatefulSet, if it is one of that set.
pub fn ordinal(stateful_set: &str, member_id: &str) -> Option<u32> {
    let number = member_id.strip_prefix(stateful_set)?.strip_prefix('-')?;
    let ordinal = number.parse().ok()?;
    // "+1" and "01" are no pod's.
    (member_id == self::member_id(stateful_set, ordinal)).then_some(ordinal)
}

/// DNS name of a member, resolvable from every namespace.
pub fn host(cluster: &str, namespace: &str, member_id: &str) -> String {
    format!("{member_id}.{}.{namespace}.svc", nodes_service(cluster))
}

/// Labels that select every pod of a cluster.
pub fn selector(cluster: &str) -> BTreeMap<String, String> {
    [
        ("app.kubernetes.io/name", "dynamo"),
        ("app.kubernetes.io/instance", cluster),
        ("app.kubernetes.io/component", "node"),
    ]
    .map(|(key, value)| (key.to_owned(), value.to_owned()))
    .into()
}

/// Labels of every object of a cluster.
pub fn labels(cluster: &str) -> BTreeMap<String, String> {
    let mut labels = selector(cluster);
    labels.insert("app.kubernetes.io/managed-by".into(), FIELD_MANAGER.into());
    labels
}

/// Labels of what makes and restores backups of a cluster. No Service or budget of its nodes selects them.
pub fn backup_labels(cluster: &str) -> BTreeMap<String, String> {
    let mut labels = labels(cluster);
    labels.insert("app.kubernetes.io/component".into(), "backup".into());
    labels
}

/// A label selector in the API's words.
pub fn selector_text(labels: &BTreeMap<String, String>) -> String {
    labels
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect::<Vec<_>>()
        .join(",")
}

/// The StatefulSet of a zone: `<cluster>-<zone>`, or `<cluster>` without zones. A zone's name that is no DNS label, or is
/// too long, is changed and gets a hash, so that two zones never share one.
pub fn stateful_set(cluster: &str, zone: &str) -> String {
    if zone.is_empty() {
        return cluster.into();
    }
    let room = STATEFUL_SET_CHARS_MAX.saturating_sub(cluster.len() + 1);
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    // A name that ends as hashed ones do is hashed too: nobody can choose a zone that takes another's name.
    if zone.len() <= room && zone.chars().all(plain) && !looks_hashed(zone) {
        return format!("{cluster}-{zone}");
    }
    let hash = format!("{:06x}", digest_u64(zone.as_bytes()) >> 40);
    let lower = zone.to_ascii_lowercase().replace(|c| !plain(c), "-");
    let kept: String = lower.chars().take(room.saturating_sub(hash.len() + 1)).collect();
    match kept.trim_end_matches('-') {
        "" => format!("{cluster}-{hash}"),
        kept => format!("{cluster}-{kept}-{hash}"),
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
        // A zone named like the hashed name of another does not take its place.
        let hashed = stateful_set("demo", "A");
        assert_ne!(
            stateful_set("demo", hashed.strip_prefix("demo-").unwrap()),
            hashed
        );
    }
}
