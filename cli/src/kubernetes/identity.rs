//! Obtains credentials for the nodes, limited by the user's Kubernetes permissions.
//!
//! The first choice is a token for a service account named in the cluster's grants. If no such account has
//! all the required permissions, or Kubernetes refuses to issue a token, the operator's certificate is read
//! from its Secret. Credentials are kept in memory only.

use std::{collections::BTreeSet, fmt};

use dynamo_core::access::{Access, AccessDecision, Action, Caller, Right};
use dynamo_tls::{Credentials, files::Files};
use k8s_openapi::api::{
    authentication::v1::{TokenRequest, TokenRequestSpec},
    core::v1::{Secret, ServiceAccount},
};
use kube::{Api, api::PostParams};
use serde::Deserialize;
use serde_json::Value;

use super::server::Server;
use crate::failure::Failure;

/// Lifetime of the service account tokens that dynamoctl requests, in seconds. Tokens are not renewed, and an
/// import or a backup can take hours.
const TOKEN_LIFETIME_S: i64 = 12 * 3600;

/// The access that a command needs credentials for.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Purpose<'a> {
    /// Reading and writing the keys of a bucket.
    Keys(&'a str),
    /// Administrative calls, which require the `admin` permission.
    Administration,
}

/// An identity that the nodes may accept.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Identity {
    Anonymous,
    Account { namespace: String, name: String },
    Operator,
}

/// The identities with which dynamoctl can authenticate to a cluster with TLS: anonymous, a service account
/// that has a grant, or the operator's certificate.
pub(super) struct Identities {
    server: Server,
    namespace: String,
    name: String,
    ca: String,
    access: Access,
    accounts: BTreeSet<Caller>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Grant {
    service_account: Option<String>,
    everyone: bool,
    read: Vec<String>,
    write: Vec<String>,
    admin: Vec<String>,
}

impl Identities {
    /// Collects the identities from the cluster's grants. `cluster` is the `DynamoCluster` without its
    /// metadata.
    pub(super) fn new(server: Server, namespace: String, name: String, ca: String, cluster: &Value) -> Self {
        // Prefer the status, because omitting the grants from the spec leaves them unchanged. Older operators
        // do not copy the grants to the status.
        let grants = cluster
            .pointer("/status/security/asked/grants")
            .or_else(|| cluster.pointer("/spec/security/grants"))
            .cloned()
            .unwrap_or_default();
        let grants: Vec<Grant> = serde_json::from_value(grants).unwrap_or_default();
        let (mut access, mut accounts) = (Access::default(), BTreeSet::new());
        for grant in grants {
            let caller = grant.service_account.map(|account| {
                let (namespace, name) = account.split_once('/').unwrap_or((&namespace, &account));
                Caller::ServiceAccount {
                    namespace: namespace.to_owned(),
                    name: name.to_owned(),
                }
            });
            if caller.is_none() && !grant.everyone {
                continue;
            }
            accounts.extend(caller.clone());
            let rights = [
                (Right::Read, grant.read),
                (Right::Write, grant.write),
                (Right::Admin, grant.admin),
            ];
            for (right, buckets) in rights {
                access.grant(caller.clone(), right, &buckets);
            }
        }
        Self {
            server,
            namespace,
            name,
            ca,
            access,
            accounts,
        }
    }

    /// Returns credentials for the first candidate identity that Kubernetes allows the user to assume.
    pub(super) async fn find(&self, purpose: Purpose<'_>) -> Result<Credentials, Failure> {
        let mut refusals = Vec::new();
        for identity in candidates(&self.access, &self.accounts, purpose) {
            match self.files(&identity).await {
                Ok(mut files) => {
                    files.insert("ca.crt".to_owned(), self.ca.clone().into_bytes());
                    return Credentials::from_files(files).map_err(|error| {
                        Failure::new("cannot use the credentials from Kubernetes", error.to_string())
                    });
                }
                Err(failure) => refusals.push(failure.line()),
            }
        }
        let attempted = format!("cannot authenticate to {}/{}", self.namespace, self.name);
        Err(Failure::new(attempted, refusals.join("; ")).hint(format!(
            "you need the permission create on serviceaccounts/token for an account that has a grant, or \
             get on the Secret {}-operator",
            self.name
        )))
    }

    async fn files(&self, identity: &Identity) -> Result<Files, Failure> {
        let client = || self.server.client.clone();
        match identity {
            Identity::Anonymous => Ok(Files::new()),
            Identity::Account { namespace, name } => {
                let request = TokenRequest {
                    spec: TokenRequestSpec {
                        audiences: vec![format!("dynamo.rs/{}/{}", self.namespace, self.name)],
                        expiration_seconds: Some(TOKEN_LIFETIME_S),
                        ..TokenRequestSpec::default()
                    },
                    ..TokenRequest::default()
                };
                let accounts: Api<ServiceAccount> = Api::namespaced(client(), namespace);
                let attempted = format!("cannot get a token of the service account {namespace}/{name}");
                let post = PostParams::default();
                let call = accounts.create_token_request(name, &post, &request);
                let token = self.server.request(attempted, call).await?.status;
                let token = token.map_or_default(|status| status.token);
                Ok(Files::from([("token".to_owned(), token.into_bytes())]))
            }
            Identity::Operator => {
                let secret = format!("{}-operator", self.name);
                let secrets: Api<Secret> = Api::namespaced(client(), &self.namespace);
                let attempted = format!("cannot read the Secret {secret}");
                let found = self.server.request(attempted, secrets.get(&secret)).await?;
                let data = found.data.unwrap_or_default().into_iter();
                let tls_files = data.filter(|(name, _)| name.starts_with("tls."));
                Ok(tls_files.map(|(name, content)| (name, content.0)).collect())
            }
        }
    }
}

/// Returns the identities to try, in order. Those with all the required permissions come first, and among
/// them non-administrators (least privilege). Identities with none of the required permissions are omitted.
fn candidates(access: &Access, accounts: &BTreeSet<Caller>, purpose: Purpose<'_>) -> Vec<Identity> {
    let required = match purpose {
        Purpose::Keys(bucket) => vec![
            Action::Bucket(Right::Read, bucket),
            Action::Bucket(Right::Write, bucket),
        ],
        Purpose::Administration => vec![Action::Administer],
    };
    let rank = |caller: Option<&Caller>| {
        let is_denied = |action: &Action<'_>| access.authorize(caller, *action) == AccessDecision::Denied;
        let denied = required.iter().filter(|action| is_denied(action)).count();
        (denied, !is_denied(&Action::Administer))
    };
    let accounts = accounts.iter().filter_map(|caller| match caller {
        Caller::ServiceAccount { namespace, name } => Some((
            rank(Some(caller)),
            Identity::Account {
                namespace: namespace.clone(),
                name: name.clone(),
            },
        )),
        Caller::Certificate(_) => None,
    });
    let others = [(rank(None), Identity::Anonymous), ((0, true), Identity::Operator)];
    let mut candidates: Vec<_> = accounts.chain(others).collect();
    candidates.retain(|((denied, _), _)| *denied < required.len());
    candidates.sort();
    candidates.into_iter().map(|(_, identity)| identity).collect()
}

/// Prints only the grants.
impl fmt::Debug for Identities {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identities")
            .field("access", &self.access)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn least_privileged_sufficient_identity_is_tried_first() {
        let account = |name: &str| Caller::ServiceAccount {
            namespace: "shop".to_owned(),
            name: name.to_owned(),
        };
        let mut access = Access::default();
        let mut grant = |name: &str, rights: &[Right], bucket: &str| {
            for right in rights {
                access.grant(Some(account(name)), *right, &[bucket.to_owned()]);
            }
        };
        grant("admin", &[Right::Read, Right::Write, Right::Admin], "*");
        grant("cart", &[Right::Read, Right::Write], "carts");
        grant("reports", &[Right::Read], "*");
        let accounts = BTreeSet::from(["admin", "cart", "reports"].map(account));
        let names = |purpose| -> Vec<String> {
            let candidates = candidates(&access, &accounts, purpose).into_iter();
            let name = |identity| match identity {
                Identity::Account { name, .. } => name,
                other => format!("{other:?}"),
            };
            candidates.map(name).collect()
        };
        assert_eq!(
            names(Purpose::Keys("carts")),
            ["cart", "admin", "Operator", "reports"]
        );
        assert_eq!(names(Purpose::Administration), ["admin", "Operator"]);
    }
}
