//! Security settings of a `DynamoCluster`: TLS, certificates and authorization.
#![allow(
    unreachable_pub,
    reason = "the derive generates a public copy of each type inside a function"
)]

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{defaults, schemas};

/// TLS, certificates and authorization.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("!has(self.publicCertificate) || !has(self.ca.secretName)").message(
        "publicCertificate and ca.secretName cannot both be set: each determines the certificate presented \
         to clients"
    ).field_path(".publicCertificate"),
)]
pub struct Security {
    /// TLS mode of the nodes.
    // No schema default, here and below: omitting a field must not weaken security.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<Tls>,
    /// Access grants, at most 200. Permissions are additive. Default: the previous grants are kept; in a new
    /// cluster, everyone has full access. A change takes effect within three minutes, without a restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 200), extend("x-kubernetes-list-type" = "atomic"))]
    pub grants: Option<Vec<Grant>>,
    /// Name of a Secret in this namespace, 1 to 253 characters, with a server certificate for your own DNS
    /// names in tls.crt and tls.key, as written by cert-manager. Nodes present it to clients that request one
    /// of its names (SNI). Default: none. A change to this field or to the Secret takes effect within three
    /// minutes. If the certificate is unusable, the previous one stays in use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub public_certificate: Option<String>,
    /// The certificate authority (CA) that signs the certificates.
    #[serde(default)]
    pub ca: Ca,
}

/// TLS mode of the nodes. Disabled: no TLS, and grants have no effect. Optional: nodes use TLS with each
/// other, and accept both TLS and plaintext clients. Required: nodes reject plaintext clients, starting when
/// no more plaintext clients connect. Default: the previous mode is kept; Disabled for a new cluster. A
/// change is rolled out in steps, without failed requests; status.security shows the current step. Switching
/// from or to Disabled causes a rolling restart.
#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Tls {
    /// No TLS.
    #[default]
    Disabled,
    /// TLS between nodes; clients may use TLS or plaintext.
    Optional,
    /// TLS for all connections.
    Required,
}

/// Permissions of one caller, or of everyone.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("(has(self.serviceAccount) ? 1 : 0) + (has(self.certificate) ? 1 : 0) + (has(self.everyone) && self.everyone ? 1 : 0) == 1").message(
        "a grant must name one caller: set serviceAccount, or certificate, or everyone: true"
    ),
)]
pub struct Grant {
    /// A ServiceAccount, as name or namespace/name, 1 to 317 characters. Its pods authenticate with a
    /// ServiceAccount token. Default: none. A change takes effect within three minutes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 317),
        regex(pattern = "^([a-z0-9]([-a-z0-9]*[a-z0-9])?/)?[a-z0-9]([-a-z0-9.]*[a-z0-9])?$")
    )]
    pub service_account: Option<String>,
    /// A name of your choice for a client outside Kubernetes, 1 to 63 characters of a-z, 0-9 and '-'. The
    /// operator issues a client certificate in the Secret CLUSTER-client-NAME, where CLUSTER is the cluster's
    /// name and NAME is this value. Default: none. A change takes effect within three minutes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 63), regex(pattern = "^[a-z0-9]([-a-z0-9]*[a-z0-9])?$"))]
    pub certificate: Option<String>,
    /// Whether the grant applies to every client that can reach the cluster, including plaintext clients.
    /// Default: false. A change takes effect within three minutes.
    // No schema default: GitOps tools compare lists as a whole, so a defaulted field in a list item would
    // permanently differ from the manifest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub everyone: Option<bool>,
    /// Buckets in which the caller may get and list keys and values, at most 64: names, prefixes such as
    /// team-*, or * for all. Default: none. A change takes effect within three minutes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "schemas::buckets")]
    pub read: Vec<String>,
    /// Buckets in which the caller may put, update and delete keys, in the same format as read. Default:
    /// none. A change takes effect within three minutes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "schemas::buckets")]
    pub write: Vec<String>,
    /// Buckets whose policy the caller may set, in the same format as read. * also permits all administrative
    /// operations. Default: none. A change takes effect within three minutes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "schemas::buckets")]
    pub admin: Vec<String>,
}

/// The certificate authority (CA) that signs the certificates.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Ca {
    /// Name of a Secret in this namespace, 1 to 253 characters, with your own CA in tls.crt, tls.key and
    /// ca.crt, as written by cert-manager. This CA signs the client-facing certificates. Traffic between
    /// nodes always uses the operator's CA. Default: none; the operator's CA signs all certificates. A change
    /// takes effect after overlap.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub secret_name: Option<String>,
    /// Generation of the operator's CA, 1 to 1000000. Default: 1. Increase it to rotate the CA: the operator
    /// creates a new CA and replaces the old one over twice the overlap period. It cannot be lowered.
    #[serde(default = "defaults::generation")]
    #[schemars(range(min = 1, max = 1_000_000))]
    #[x_kube(
        validation = Rule::new("self >= oldSelf").message("ca.generation can only be raised: each generation is a different CA")
    )]
    pub generation: i32,
    /// Overlap period of a CA rotation: the time that clients have to trust a new CA before it starts
    /// signing, and the time for which they can still use the old CA afterwards. 10s to 8760h, such as 168h
    /// or 90m. Default: 168h. A change takes effect immediately, even during a rotation.
    #[serde(default = "defaults::overlap")]
    #[schemars(
        length(min = 2, max = 16),
        regex(pattern = "^([0-9]+h)?([0-9]+m)?([0-9]+s)?$")
    )]
    #[x_kube(
        validation = Rule::new("duration(self) >= duration('10s') && duration(self) <= duration('8760h')").message("ca.overlap must be 10s to 8760h, such as 168h")
    )]
    pub overlap: String,
}

impl Ca {
    /// Returns `overlap` in seconds, or `None` if it is malformed or outside 10s to 8760h.
    pub fn overlap_s(&self) -> Option<i64> {
        let (mut seconds, mut number) = (0_i64, None::<i64>);
        for character in self.overlap.chars() {
            let unit = match character {
                'h' => 3600,
                'm' => 60,
                's' => 1,
                digit => {
                    let digit = i64::from(digit.to_digit(10)?);
                    number = Some(number.unwrap_or(0).checked_mul(10)?.checked_add(digit)?);
                    continue;
                }
            };
            seconds = seconds.checked_add(number.take()?.checked_mul(unit)?)?;
        }
        (number.is_none() && (10..=8760 * 3600).contains(&seconds)).then_some(seconds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ca_overlap_parses_as_bounded_duration() {
        let seconds = |text: &str| {
            let ca = Ca {
                overlap: text.into(),
                ..Ca::default()
            };
            ca.overlap_s()
        };
        assert_eq!(seconds("168h"), Some(7 * 86_400));
        assert_eq!(seconds("1h30m5s"), Some(5405));
        for bad in ["", "h", "10", "9s", "8761h", "1d", "-10s", "99999999999999h"] {
            assert_eq!(seconds(bad), None, "{bad:?}");
        }
    }
}
