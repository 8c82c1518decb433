//! The layout of the nodes' security directory, which holds their certificate, the trusted CAs and the
//! grants.
//!
//! Nodes load these files atomically:
//!
//! | file | content |
//! |---|---|
//! | [`POLICY`] | a [`Policy`], as JSON |
//! | [`STEP`] | optional: the name of a [`TlsStep`], which overrides the step in [`POLICY`]. Older releases ignore this file |
//! | [`CERTIFICATE`], [`KEY`] | the certificate chain (without the root) and key shared by all nodes. Must also be valid for `localhost` ([`PEER_NAME`]) |
//! | [`PEERS_CA`] | the CA of node and operator certificates; several CAs during a rotation |
//! | [`FULL_ACCESS`] | recommended: the URI that the certificates of nodes and administrators must have as a subject alternative name. Older releases ignore this file |
//! | [`CLIENTS_CA`] | optional: the CAs of client certificates |
//! | [`PUBLIC_CERTIFICATE`], [`PUBLIC_KEY`] | optional: the certificate for clients that request one of its names with SNI |

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::{
    SecurityFileError,
    files::{self, Files},
};

/// The file in a node's security directory that holds the [`Policy`] as JSON: the TLS migration step, the
/// settings for token verification, and the access grants.
pub const POLICY: &str = "security.json";
/// The file in a node's data directory that shows that its cluster requires TLS.
pub const TLS_MARKER: &str = "requires-tls";
/// The optional file in a node's security directory that overrides the policy's TLS migration step
/// ([`TlsStep`]). Older releases ignore this file, so it can name a step that they do not know.
pub const STEP: &str = "step";
/// The file that holds the nodes' certificate chain.
pub const CERTIFICATE: &str = "tls.crt";
/// The file that holds the nodes' private key.
pub const KEY: &str = "tls.key";
/// The file that holds the CAs of node and operator certificates.
pub const PEERS_CA: &str = "ca.crt";
/// The optional file that holds the full-access URI. Without it, every certificate of [`PEERS_CA`] has full
/// access.
pub const FULL_ACCESS: &str = "full-access";
/// The optional file that holds the CAs of client certificates.
pub const CLIENTS_CA: &str = "clients-ca.crt";
/// The optional file that holds a certificate for public host names.
pub const PUBLIC_CERTIFICATE: &str = "public.crt";
/// The file that holds the private key for [`PUBLIC_CERTIFICATE`].
pub const PUBLIC_KEY: &str = "public.key";

/// The server name against which a node verifies a peer's certificate, regardless of the peer's address.
/// Addresses are reused, and all nodes present the same certificate. Only the nodes' certificate may be valid
/// for this name.
pub const PEER_NAME: &str = "localhost";

/// A stage in the rolling migration between plaintext and TLS. The cluster moves one step at a time in either
/// direction, and only after all nodes have completed the previous step, so nodes can always communicate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TlsStep {
    /// Nodes accept TLS and plaintext, and connect to peers in plaintext.
    Accept,
    /// Nodes accept TLS and plaintext, and connect to peers with TLS.
    Dial,
    /// Nodes reject plaintext on the peer port, but still accept it from clients and administrators.
    Guard,
    /// Nodes reject plaintext.
    Require,
}

impl TlsStep {
    const ALL: [Self; 4] = [Self::Accept, Self::Dial, Self::Guard, Self::Require];

    /// Returns the name used in files, node status and events.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Accept => "accept",
            Self::Dial => "dial",
            Self::Guard => "guard",
            Self::Require => "require",
        }
    }

    /// Parses the name of a TLS migration step, such as `dial`. Returns `None` for an unknown name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|step| step.name() == name)
    }
}

/// The security policy: the TLS step, the settings for token verification, and the grants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Policy {
    /// The cluster's stage in the migration to TLS.
    pub step: TlsStep,
    /// The audience that tokens must have, such as `dynamo.rs/shop/demo`.
    pub audience: String,
    /// The default namespace for service accounts in grants.
    pub namespace: String,
    /// The issuer (`iss` claim) that tokens must have.
    #[serde(default)]
    pub token_issuer: String,
    /// The issuer's public signing keys, as a JSON Web Key Set (RFC 7517). Its optional member
    /// `formerIssuers`, a list of `{"issuer": ISSUER}`, names further issuers whose tokens are accepted. That
    /// list is not a field of the policy, because older nodes reject unknown fields.
    #[serde(default)]
    pub token_keys: serde_json::Value,
    /// The time at which the keys were last fetched from the issuer, in Unix seconds.
    #[serde(default)]
    pub token_keys_read_s: u64,
    /// The permissions of callers on buckets. Grants are additive: there are no deny rules.
    pub grants: Vec<Grant>,
}

/// The permissions of one caller or of everyone. Exactly one of `service_account`, `certificate` and
/// `everyone` must be set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Grant {
    /// The Kubernetes service account that the grant applies to, as `name` or `namespace/name`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_account: Option<String>,
    /// The client that the grant applies to, identified by the common name of its certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<String>,
    /// Applies the grant to all callers, including those without TLS.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub everyone: bool,
    /// Buckets whose keys and values the caller may read: a name, a prefix such as `team-*`, or `*` for all.
    pub read: Vec<String>,
    /// Buckets in which the caller may put, update and delete keys.
    pub write: Vec<String>,
    /// Buckets whose policy the caller may set. `*` also allows all cluster administration.
    pub admin: Vec<String>,
}

/// Parses the policy from [`POLICY`], and applies the override in [`STEP`] if that file exists.
///
/// # Errors
/// If the policy file is missing, or either file is invalid.
pub fn policy(files: &Files) -> Result<Policy, SecurityFileError> {
    let text = files::text(POLICY, files::required_file(files, POLICY)?)?;
    let policy = serde_json::from_str(&text);
    let mut policy: Policy = policy.map_err(|error| SecurityFileError::new(POLICY, error))?;
    if let Some(name) = files.get(STEP) {
        let name = files::text(STEP, name)?;
        let unknown = || SecurityFileError::new(STEP, format!("unknown TLS step {:?}", name.trim()));
        policy.step = TlsStep::from_name(name.trim()).ok_or_else(unknown)?;
    }
    Ok(policy)
}

/// Parses the URI in [`FULL_ACCESS`], if that file exists.
///
/// # Errors
/// If the file does not contain exactly one URI.
pub fn full_access_uri(files: &Files) -> Result<Option<String>, SecurityFileError> {
    let Some(content) = files.get(FULL_ACCESS) else {
        return Ok(None);
    };
    let text = files::text(FULL_ACCESS, content)?;
    let uri = text.trim();
    if !uri.contains(':') || !uri.chars().all(|character| character.is_ascii_graphic()) {
        return Err(SecurityFileError::new(
            FULL_ACCESS,
            "expected one URI, such as dynamo://shop/demo",
        ));
    }
    Ok(Some(uri.to_owned()))
}

/// Serializes a policy into the files that [`policy`] reads.
///
/// Older releases fail to start on an unknown step, so `guard` is written to [`STEP`], and [`POLICY`] gets
/// `dial`, which is compatible with `guard`.
///
/// # Errors
/// If the policy cannot be serialized as JSON.
pub fn policy_files(policy: &Policy) -> serde_json::Result<Files> {
    let mut files = Files::new();
    let mut stored = policy.clone();
    if policy.step == TlsStep::Guard {
        stored.step = TlsStep::Dial;
        files.insert(STEP.to_owned(), policy.step.name().into());
    }
    files.insert(POLICY.to_owned(), serde_json::to_vec(&stored)?);
    Ok(files)
}

/// Returns a hash that identifies a directory's content. The operator computes it for the files that it
/// writes, and nodes report it for the files that they have loaded.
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
    fn operator_policy_json_parses_and_round_trips() {
        let text = r#"{"step": "dial", "audience": "dynamo.rs/shop/demo", "namespace": "shop",
            "grants": [{"serviceAccount": "cart", "read": ["carts"]}, {"everyone": true, "admin": ["*"]}]}"#;
        let policy: Policy = serde_json::from_str(text).unwrap();
        assert_eq!(policy.step, TlsStep::Dial);
        assert_eq!(policy.grants[0].service_account.as_deref(), Some("cart"));
        assert!(policy.grants[1].everyone);
        let round_tripped: Policy = serde_json::from_str(&serde_json::to_string(&policy).unwrap()).unwrap();
        assert_eq!(round_tripped, policy);
    }

    #[test]
    fn guard_step_is_written_as_dial_for_older_releases() {
        let text = r#"{"step": "accept", "audience": "a", "namespace": "shop", "grants": []}"#;
        let mut written: Policy = serde_json::from_str(text).unwrap();
        for (step, stored) in [
            ("accept", "accept"),
            ("dial", "dial"),
            ("guard", "dial"),
            ("require", "require"),
        ] {
            written.step = TlsStep::from_name(step).unwrap();
            let mut files = policy_files(&written).unwrap();
            assert_eq!(policy(&files).unwrap(), written);
            let older: serde_json::Value = serde_json::from_slice(&files[POLICY]).unwrap();
            assert_eq!(older["step"], stored);
            // A hand-written file ends with a newline.
            files.insert(STEP.to_owned(), format!("{step}\n").into());
            assert_eq!(policy(&files).unwrap(), written);
        }
        let handwritten = format!("\u{feff}{}", text.replace("accept", "guard"));
        let handwritten = Files::from([(POLICY.to_owned(), handwritten.into())]);
        assert_eq!(policy(&handwritten).unwrap().step, TlsStep::Guard);
        let unknown = Files::from([
            (POLICY.to_owned(), text.into()),
            (STEP.to_owned(), "gaurd".into()),
        ]);
        assert_eq!(policy(&unknown).unwrap_err().file, STEP);
    }

    #[test]
    fn full_access_file_holds_one_uri() {
        let parse = |text: &str| full_access_uri(&Files::from([(FULL_ACCESS.to_owned(), text.into())]));
        assert_eq!(full_access_uri(&Files::new()), Ok(None));
        assert_eq!(
            parse("\u{feff}dynamo://a/b\r\n"),
            Ok(Some("dynamo://a/b".to_owned()))
        );
        for invalid in ["", "\n", "demo", "dynamo://a/b\ndynamo://a/c"] {
            assert_eq!(parse(invalid).unwrap_err().file, FULL_ACCESS, "{invalid:?}");
        }
    }

    #[test]
    fn a_revision_changes_with_every_byte_and_name() {
        let revision_of = |files: &[(&str, &str)]| {
            let files = files
                .iter()
                .map(|(name, text)| ((*name).to_owned(), text.as_bytes().to_vec()));
            revision(&files.collect())
        };
        let all = [&[("a", "bc")][..], &[("ab", "c")], &[("a", "b"), ("c", "")], &[]].map(revision_of);
        for (index, hash) in all.iter().enumerate() {
            assert!(!all[..index].contains(hash));
        }
    }
}
