//! The folder that tells nodes how to prove who they are, whom to let in, and who may do what.
//!
//! It holds these files, and nodes take them over together or not at all:
//!
//! | file | what it holds |
//! |---|---|
//! | [`POLICY`] | a [`Policy`], as JSON |
//! | [`STEP`] | optional: the name of the step that counts. Releases that do not know this file take the one in [`POLICY`] |
//! | [`CERTIFICATE`], [`KEY`] | what every node of the cluster shows; the chain without its root. Valid for `localhost`, too ([`PEER_NAME`]) |
//! | [`PEERS_CA`] | who signs the certificates of nodes and of the operator; several while one gives way to the next |
//! | [`CLIENTS_CA`] | optional: the same for certificates of clients |
//! | [`PUBLIC_CERTIFICATE`], [`PUBLIC_KEY`] | optional: what clients see who ask for one of its names |

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::{
    Unusable,
    files::{self, Files},
};

/// See the module.
pub const POLICY: &str = "security.json";
/// See the module.
pub const STEP: &str = "step";
/// See the module.
pub const CERTIFICATE: &str = "tls.crt";
/// See the module.
pub const KEY: &str = "tls.key";
/// See the module.
pub const PEERS_CA: &str = "ca.crt";
/// See the module.
pub const CLIENTS_CA: &str = "clients-ca.crt";
/// See the module.
pub const PUBLIC_CERTIFICATE: &str = "public.crt";
/// See the module.
pub const PUBLIC_KEY: &str = "public.key";

/// What a node asks the certificate of another one to be valid for, whatever address it has: addresses are
/// reused, and all nodes show the same certificate. Only theirs may be valid for it.
pub const PEER_NAME: &str = "localhost";

/// How far a cluster has come from plaintext to TLS. Nodes go one step at a time, forwards or back, and only
/// when all of them have taken the last one: so each always understands the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TlsStep {
    /// Nodes take both, and speak plaintext to each other.
    Accept,
    /// Nodes take both, and speak TLS to each other.
    Dial,
    /// Nodes take plaintext from clients and administrators, and from nobody on the port of nodes.
    Guard,
    /// Nodes refuse plaintext.
    Require,
}

impl TlsStep {
    const ALL: [Self; 4] = [Self::Accept, Self::Dial, Self::Guard, Self::Require];

    /// As files, nodes and events spell it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Accept => "accept",
            Self::Dial => "dial",
            Self::Guard => "guard",
            Self::Require => "require",
        }
    }

    /// The step of this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|step| step.name() == name)
    }
}

/// Who may do what.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Policy {
    /// How far the cluster has come.
    pub step: TlsStep,
    /// What a token must be made for, such as `dynamo.rs/shop/demo`.
    pub audience: String,
    /// The namespace of service accounts that are named without one.
    pub namespace: String,
    /// Who signs tokens, as they name it.
    #[serde(default)]
    pub token_issuer: String,
    /// The keys that tokens are signed with, as the issuer publishes them (a JSON Web Key Set, RFC 7517).
    #[serde(default)]
    pub token_keys: serde_json::Value,
    /// When the keys were last read from the issuer, in seconds since 1970.
    #[serde(default)]
    pub token_keys_read_s: u64,
    /// Rights only add up.
    pub grants: Vec<Grant>,
}

/// Rights of one caller, or of everybody. Exactly one of the first three fields is set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Grant {
    /// `name`, or `namespace/name`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_account: Option<String>,
    /// The common name of a client's certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<String>,
    /// Everybody, also without TLS.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub everyone: bool,
    /// Buckets whose keys and values the caller may read: a name, a prefix such as `team-*`, or `*` for all.
    pub read: Vec<String>,
    /// Buckets that the caller may put, update and delete in.
    pub write: Vec<String>,
    /// Buckets whose policy the caller may set; with `*` all that administrators do.
    pub admin: Vec<String>,
}

/// Reads who may do what.
///
/// # Errors
/// If that cannot be read.
pub fn policy(files: &Files) -> Result<Policy, Unusable> {
    let text = files::text(POLICY, files::file(files, POLICY)?)?;
    let policy = serde_json::from_str(&text);
    let mut policy: Policy = policy.map_err(|error| Unusable::new(POLICY, error))?;
    if let Some(name) = files.get(STEP) {
        let name = files::text(STEP, name)?;
        let unknown = || Unusable::new(STEP, format!("there is no step {:?}", name.trim()));
        policy.step = TlsStep::named(name.trim()).ok_or_else(unknown)?;
    }
    Ok(policy)
}

/// The files that [`policy`] reads. Releases that do not know the step `guard` take `dial` for it, which understands all that it
/// does: they would not start with a word that they do not know.
///
/// # Errors
/// If it cannot be written as JSON.
pub fn policy_files(policy: &Policy) -> serde_json::Result<Files> {
    let mut files = Files::new();
    let mut told = policy.clone();
    if policy.step == TlsStep::Guard {
        told.step = TlsStep::Dial;
        files.insert(STEP.to_owned(), policy.step.name().into());
    }
    files.insert(POLICY.to_owned(), serde_json::to_vec(&told)?);
    Ok(files)
}

/// What names a folder's content: the same for the operator, who writes it, and for the nodes, who report what
/// they have taken over.
#[must_use]
pub fn revision(files: &BTreeMap<String, Vec<u8>>) -> String {
    let mut digest = Sha256::new();
    for (name, content) in files {
        for part in [name.as_bytes(), content] {
            digest.update((part.len() as u64).to_be_bytes());
            digest.update(part);
        }
    }
    let digest = digest.finalize();
    let first = digest.first_chunk().copied().unwrap_or_default();
    format!("{:016x}", u64::from_be_bytes(first))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_policy_as_the_operator_writes_it() {
        let text = r#"{"step": "dial", "audience": "dynamo.rs/shop/demo", "namespace": "shop",
            "grants": [{"serviceAccount": "cart", "read": ["carts"]}, {"everyone": true, "admin": ["*"]}]}"#;
        let policy: Policy = serde_json::from_str(text).unwrap();
        assert_eq!(policy.step, TlsStep::Dial);
        assert_eq!(policy.grants[0].service_account.as_deref(), Some("cart"));
        assert!(policy.grants[1].everyone);
        let again: Policy = serde_json::from_str(&serde_json::to_string(&policy).unwrap()).unwrap();
        assert_eq!(again, policy);
    }

    #[test]
    fn a_step_that_older_releases_do_not_know_is_another_one_to_them() {
        let text = r#"{"step": "accept", "audience": "a", "namespace": "shop", "grants": []}"#;
        let mut written: Policy = serde_json::from_str(text).unwrap();
        for (step, told) in [
            ("accept", "accept"),
            ("dial", "dial"),
            ("guard", "dial"),
            ("require", "require"),
        ] {
            written.step = TlsStep::named(step).unwrap();
            let mut files = policy_files(&written).unwrap();
            assert_eq!(policy(&files).unwrap(), written);
            let older: serde_json::Value = serde_json::from_slice(&files[POLICY]).unwrap();
            assert_eq!(older["step"], told);
            // As people write it.
            files.insert(STEP.to_owned(), format!("{step}\n").into());
            assert_eq!(policy(&files).unwrap(), written);
        }
        let by_hand = format!("\u{feff}{}", text.replace("accept", "guard"));
        let by_hand = Files::from([(POLICY.to_owned(), by_hand.into())]);
        assert_eq!(policy(&by_hand).unwrap().step, TlsStep::Guard);
        let unknown = Files::from([
            (POLICY.to_owned(), text.into()),
            (STEP.to_owned(), "gaurd".into()),
        ]);
        assert_eq!(policy(&unknown).unwrap_err().file, STEP);
    }

    #[test]
    fn a_revision_changes_with_every_byte_and_name() {
        let of = |files: &[(&str, &str)]| {
            let files = files
                .iter()
                .map(|(name, text)| ((*name).to_owned(), text.as_bytes().to_vec()));
            revision(&files.collect())
        };
        let all = [&[("a", "bc")][..], &[("ab", "c")], &[("a", "b"), ("c", "")], &[]].map(of);
        for (index, one) in all.iter().enumerate() {
            assert!(!all[..index].contains(one));
        }
    }
}
