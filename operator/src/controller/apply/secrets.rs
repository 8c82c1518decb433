//! Writes and deletes the Secrets of a cluster with TLS, and the related ConfigMap, NetworkPolicy and
//! region Service.

use std::fmt::Debug;

use dynamo_tls::nodes::TlsStep;
use k8s_openapi::{
    NamespaceResourceScope,
    api::{
        core::v1::{ConfigMap, Secret, Service},
        networking::v1::NetworkPolicy,
    },
};
use kube::{
    Api, Client, Resource, ResourceExt as _,
    api::{DeleteParams, PostParams},
};
use serde::de::DeserializeOwned;

use super::{
    ApplyError, CompletedAction, Outcome,
    objects::{can_adopt, write},
    steps::delete,
};
use crate::controller::{
    build::{client_config_map, secret},
    certificates::renewal::{Renewal, SecretWrite},
    k8s::owner_of,
    model::{
        cluster::ValidatedCluster,
        objects::ObjectVersion,
        tls::{StoredSecret, TlsSecrets},
    },
    names,
};

/// Writes the changed Secrets in dependency order, and stops at the first failure. Returns true if all were
/// written, so that pods that need them can be created.
pub(super) async fn write_all(
    client: &Client,
    cluster: &ValidatedCluster,
    secrets: &TlsSecrets,
    renewal: &Renewal,
    outcome: &mut Outcome,
) -> bool {
    for wanted in &renewal.writes {
        if outcome
            .record(write_secret(client, cluster, secrets, wanted).await)
            .is_none()
        {
            return false;
        }
        let events = wanted.events.iter();
        outcome
            .done
            .extend(events.map(|(reason, message)| CompletedAction::Secured(reason, message.clone())));
    }
    // Publish the client ConfigMap only from the `dial` step on. Earlier, TLS clients could reach nodes that
    // do not accept TLS.
    if renewal
        .policy
        .as_ref()
        .is_some_and(|policy| policy.step >= TlsStep::Dial)
    {
        outcome.record(write(client, cluster, client_config_map(cluster, &renewal.trusted)).await);
    }
    if renewal.policy_obsolete {
        let name = names::network_policy(&cluster.name);
        let gone = remove_if_owned::<NetworkPolicy>(client, cluster, &name).await;
        let message = format!(
            "deleted NetworkPolicy {name}: port 7701 now accepts only authenticated nodes. Use your own \
             policies to restrict access to the other ports"
        );
        let done = outcome
            .record(gone)
            .map(|()| CompletedAction::Secured("NetworkPolicyDeleted", message));
        outcome.done.extend(done);
    }
    for name in &renewal.obsolete {
        outcome.record(remove_unneeded(client, cluster, name, &secrets.owned[name]).await);
    }
    true
}

/// Deletes all TLS-related objects of a cluster that no longer uses TLS. The Secrets are deleted last,
/// because the next pass resumes this cleanup only while some remain.
pub(super) async fn remove_all(
    client: &Client,
    cluster: &ValidatedCluster,
    secrets: &TlsSecrets,
    outcome: &mut Outcome,
) {
    let client_config = names::client_config_map(&cluster.name);
    let policy = names::network_policy(&cluster.name);
    let config_gone = outcome.record(remove_if_owned::<ConfigMap>(client, cluster, &client_config).await);
    let policy_gone = outcome.record(remove_if_owned::<NetworkPolicy>(client, cluster, &policy).await);
    if config_gone.is_some() && policy_gone.is_some() {
        for (name, stored) in &secrets.owned {
            outcome.record(remove_unneeded(client, cluster, name, stored).await);
        }
    }
}

/// Writes a Secret, conditional on the observed version. If two operators create a CA concurrently, one fails
/// here and reads the other's CA.
async fn write_secret(
    client: &Client,
    cluster: &ValidatedCluster,
    secrets: &TlsSecrets,
    wanted: &SecretWrite,
) -> Result<(), ApplyError> {
    let api = Api::<Secret>::namespaced(client.clone(), &cluster.namespace);
    let name = &wanted.name;
    let failed = |source| ApplyError::Write {
        kind: "Secret".into(),
        name: name.clone(),
        source: Box::new(source),
    };
    if let Some(foreign) = secrets.foreign.get(name) {
        remove(client, cluster, name, foreign).await?;
    }
    tracing::info!(
        kind = "Secret",
        name,
        namespace = cluster.namespace,
        "writing an object"
    );
    let params = PostParams {
        field_manager: Some(names::FIELD_MANAGER.into()),
        ..PostParams::default()
    };
    let existing = secrets.owned.get(name);
    let secret = secret(cluster, wanted, existing);
    let written = match existing {
        Some(_) => api.replace(name, &params, &secret).await,
        None => api.create(&params, &secret).await,
    };
    let Err(error) = written else { return Ok(()) };
    if existing.is_none() && matches!(&error, kube::Error::Api(status) if status.is_already_exists()) {
        let live = api.get_opt(name).await.map_err(failed)?;
        if let Some(live) = live.filter(|live| !can_adopt(live, &cluster.owner)) {
            return Err(ApplyError::NameTaken {
                kind: "Secret".into(),
                name: name.clone(),
                owner: owner_of(&live),
            });
        }
    }
    Err(failed(error))
}

/// Deletes a Secret that the cluster no longer needs. The region Service is deleted before the Secret with
/// its certificate, so that the next pass resumes an interrupted cleanup, and clusters without regions never
/// have to read that Service.
async fn remove_unneeded(
    client: &Client,
    cluster: &ValidatedCluster,
    name: &str,
    stored: &StoredSecret,
) -> Result<(), ApplyError> {
    if name == names::region_server_secret(&cluster.name) {
        remove_if_owned::<Service>(client, cluster, &names::region_service(&cluster.name)).await?;
    }
    remove(client, cluster, name, stored).await
}

async fn remove(
    client: &Client,
    cluster: &ValidatedCluster,
    name: &str,
    stored: &StoredSecret,
) -> Result<(), ApplyError> {
    let version = ObjectVersion::new(&stored.uid, &stored.resource_version);
    delete::<Secret>(client, cluster, name, &version, DeleteParams::default()).await
}

async fn remove_if_owned<K>(client: &Client, cluster: &ValidatedCluster, name: &str) -> Result<(), ApplyError>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + DeserializeOwned + Debug,
{
    let live = Api::<K>::namespaced(client.clone(), &cluster.namespace)
        .get_opt(name)
        .await;
    let live = live.map_err(|source| ApplyError::Delete {
        kind: "object",
        name: name.into(),
        source: Box::new(source),
    })?;
    let Some(live) = live.filter(|live| can_adopt(live, &cluster.owner)) else {
        return Ok(());
    };
    let version = ObjectVersion::new(
        &live.uid().unwrap_or_default(),
        &live.resource_version().unwrap_or_default(),
    );
    delete::<K>(client, cluster, name, &version, DeleteParams::default()).await
}
