//! Reads a cluster's TLS Secrets, and derives the operator's own TLS credentials from them.

use std::{collections::BTreeMap, sync::Arc};

use dynamo_tls::nodes::{self, TlsStep};
use k8s_openapi::api::{core::v1::Secret, networking::v1::NetworkPolicy};
use kube::{Api, Client, ResourceExt as _, api::ListParams};

use crate::{
    admin::Credentials,
    controller::{
        certificates::{network, settings::effective_security},
        k8s::{ObserveError, list},
        model::{
            objects::{PodInfo, StatefulSetInfo, controller_uid},
            tls::{StoredSecret, TlsSecrets},
        },
        names,
    },
    crd::{DynamoCluster, Tls},
};

/// Reads the cluster's TLS Secrets. Returns `None` if the cluster does not use TLS and nothing remains from
/// an earlier use.
///
/// # Errors
/// Fails if a request to the API server fails.
pub async fn read_tls_secrets(
    client: &Client,
    cluster: &DynamoCluster,
    sets: &BTreeMap<String, StatefulSetInfo>,
    pods: &BTreeMap<String, PodInfo>,
) -> Result<Option<TlsSecrets>, ObserveError> {
    let security = effective_security(cluster, None)
        .map(|effective| effective.security)
        .filter(|security| security.tls != Some(Tls::Disabled));
    let has_status = cluster
        .status
        .as_ref()
        .is_some_and(|status| status.security.is_some());
    let mounted =
        sets.values().any(|set| set.mounts_certificates) || pods.values().any(|pod| pod.mounts_certificates);
    if security.is_none() && !has_status && !mounted {
        return Ok(None);
    }
    let (namespace, uid) = (
        cluster.namespace().unwrap_or_default(),
        cluster.uid().unwrap_or_default(),
    );
    let labels = names::selector_text(&names::labels(&cluster.name_any()));
    let mut secrets = TlsSecrets {
        legacy_policy: check_legacy_policy(client, cluster).await?,
        ..TlsSecrets::default()
    };
    let listed = list::<Secret>(client, &namespace, &labels, "Secrets").await?;
    let predecessor = predecessor_uid(&listed, &cluster.name_any(), &namespace);
    for secret in &listed {
        let group = match secret.annotations().get(names::ISSUED_FOR) {
            Some(issued_for) if *issued_for == uid || Some(issued_for) == predecessor => &mut secrets.owned,
            Some(_) => &mut secrets.foreign,
            // The operator did not create this Secret.
            None => continue,
        };
        group.insert(secret.name_any(), secret.into());
    }
    let user_provided = security.map(|security| [security.public_certificate, security.ca.secret_name]);
    for name in user_provided.into_iter().flatten().flatten() {
        let secret = Api::<Secret>::namespaced(client.clone(), &namespace)
            .get_opt(&name)
            .await;
        let secret = secret.map_err(|source| ObserveError {
            resource: "Secrets",
            source: Box::new(source),
        })?;
        secrets
            .user_provided
            .extend(secret.map(|secret| (name, (&secret).into())));
    }
    Ok(Some(secrets))
}

/// Returns the UID of an earlier DynamoCluster with this name and namespace whose Secrets have no owner, as
/// after a Velero restore. The cluster adopts these Secrets, so that its clients' certificates stay valid. A
/// copy in another namespace must not share the original's CA.
fn predecessor_uid<'a>(secrets: &'a [Secret], cluster: &str, namespace: &str) -> Option<&'a String> {
    let name = names::nodes_secret(cluster);
    let secret = secrets
        .iter()
        .find(|secret| secret.name_any() == name && controller_uid(*secret).is_none())?;
    let policy = nodes::policy(&StoredSecret::from(secret).files).ok()?;
    let issued_for = secret.annotations().get(names::ISSUED_FOR);
    issued_for.filter(|_| policy.audience == names::token_audience(cluster, namespace))
}

/// Checks for the NetworkPolicy that an earlier operator release created for this cluster. Returns `None` if
/// it does not exist, and otherwise whether it is the only policy that restricts ingress to the cluster's
/// pods.
async fn check_legacy_policy(client: &Client, cluster: &DynamoCluster) -> Result<Option<bool>, ObserveError> {
    let api = Api::<NetworkPolicy>::namespaced(client.clone(), &cluster.namespace().unwrap_or_default());
    let failed = |source| ObserveError {
        resource: "NetworkPolicies",
        source: Box::new(source),
    };
    let (name, uid) = (names::network_policy(&cluster.name_any()), cluster.uid());
    let legacy = api.get_opt(&name).await.map_err(failed)?;
    if legacy.is_none_or(|legacy| controller_uid(&legacy) != uid.as_deref()) {
        return Ok(None);
    }
    let all = api.list(&ListParams::default()).await.map_err(failed)?;
    let others: Vec<NetworkPolicy> = all
        .into_iter()
        .filter(|policy| policy.name_any() != name)
        .collect();
    let mut labels = names::labels(&cluster.name_any());
    labels.extend(cluster.spec.pod_labels.clone());
    let template = cluster.spec.pod_template.as_ref();
    let overrides = template.and_then(|template| template["metadata"]["labels"].as_object());
    let overrides = overrides.into_iter().flatten();
    labels.extend(overrides.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))));
    Ok(Some(!network::restricts_ingress(&others, &labels)))
}

/// Returns the TLS credentials with which the operator authenticates to the nodes. Returns `None` if the
/// cluster has no usable operator certificate, as when it does not use TLS.
pub fn credentials(
    secrets: Option<&TlsSecrets>,
    cluster: &str,
    pods: &BTreeMap<String, PodInfo>,
) -> Option<Arc<Credentials>> {
    let secrets = secrets?;
    let identity = secrets.owned.get(&names::operator_secret(cluster))?;
    let identity = dynamo_tls::Credentials::from_files(identity.files.clone());
    let identity = identity
        .inspect_err(|error| tracing::warn!(cluster, %error, "the operator's own certificate cannot be used"))
        .ok()?;
    let nodes = pods
        .values()
        .filter(|pod| pod.mounts_certificates)
        .filter_map(|pod| pod.ip);
    Some(Arc::new(Credentials {
        identity,
        nodes: nodes.collect(),
        allow_plaintext: secrets
            .written_state(cluster)
            .is_some_and(|written| written.step != TlsStep::Require),
    }))
}
