//! Pure: what `spec.security` asks for. Protection ends by words alone: a field that is left out, as by an old
//! manifest, stays as it was.

use dynamo_tls::nodes::TlsStep;

use super::renewal::{Vault, granted};
use crate::{
    controller::names,
    crd::{DynamoCluster, Security, Tls, defaults},
};

/// What a cluster is to have.
#[derive(Clone, Debug, PartialEq)]
pub struct Asked {
    /// With TLS and grants, whether they come from the spec or not.
    pub security: Security,
    /// Fields that the spec leaves out, and that still protect the cluster.
    pub left_out: Vec<&'static str>,
}

/// What a cluster is to have; `None` if nobody ever asked for anything.
pub fn asked(cluster: &DynamoCluster, vault: Option<&Vault>) -> Option<Asked> {
    let (said, before) = (cluster.spec.security.as_ref(), before(cluster, vault));
    let mut security = said.or(before.as_ref())?.clone();
    let before = before.unwrap_or_default();
    let tls = before.tls.filter(|tls| *tls != Tls::Disabled);
    let grants = before.grants.filter(|grants| *grants != defaults::grants());
    let mut left_out = Vec::new();
    match said {
        None if tls.is_some() => left_out.push("spec.security"),
        Some(Security { tls: None, .. }) if tls.is_some() => left_out.push("spec.security.tls"),
        _ => {}
    }
    if said.is_some_and(|said| said.grants.is_none()) && grants.is_some() {
        left_out.push("spec.security.grants");
    }
    security.tls = security.tls.or(tls).or(Some(Tls::Disabled));
    security.grants = security.grants.or(grants).or_else(|| Some(defaults::grants()));
    Some(Asked { security, left_out })
}

/// What the cluster had until now, by its status; else by what an earlier operator has written for the nodes.
fn before(cluster: &DynamoCluster, vault: Option<&Vault>) -> Option<Security> {
    let status = cluster
        .status
        .as_ref()
        .and_then(|status| status.security.as_ref());
    let told = status.and_then(|status| serde_json::from_value(status.asked.clone()?).ok());
    told.or_else(|| {
        let name = names::backup_account(&cluster.metadata.name.clone()?);
        let policy = vault?.policy(cluster.metadata.name.as_ref()?)?;
        let tls = match policy.step {
            // An earlier operator that takes a cluster back to plaintext comes by here last.
            TlsStep::Accept => Tls::Disabled,
            TlsStep::Dial | TlsStep::Guard => Tls::Optional,
            TlsStep::Require => Tls::Required,
        };
        let grants = policy.grants.into_iter();
        let grants = grants.filter(|grant| grant.service_account.as_ref() != Some(&name));
        Some(Security {
            tls: Some(tls),
            grants: Some(grants.map(granted).collect()),
            ..Security::default()
        })
    })
}
