//! Decides which certificates and keys a cluster needs, from its Secrets, its members' reports and the
//! current time. Pure except for random key generation. All state between passes is in the cluster's Secrets,
//! so the operator can be killed at any point.
//!
//! Modules in reading order: [`settings`] (the effective security settings); [`migration`] (between
//! plaintext and TLS); [`ca`] (CA rotation); [`issue`] (key and certificate generation); [`tokens`] (token
//! verification keys); [`renewal`] (the resulting Secrets); [`network`] (removal of the legacy
//! NetworkPolicy).

use std::{collections::BTreeSet, fmt, net::IpAddr};

use dynamo_tls::rustls::{
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    sign::CertifiedKey,
};
use x509_parser::{certificate::X509Certificate, extensions::GeneralName, prelude::FromDer as _};

pub mod ca;
pub mod issue;
pub mod migration;
pub mod network;
pub mod renewal;
pub mod settings;
pub mod tokens;

const DAY_S: i64 = 86_400;
/// Validity period of a certificate. With monthly renewal, nodes can authenticate each other for eleven
/// months without an operator.
const VALIDITY_S: i64 = 365 * DAY_S;
/// The start of the URI name that the certificates of nodes and of the operator need for full access.
const FULL_ACCESS_SCHEME: &str = "dynamo://";
/// Maximum age of a certificate before it is renewed.
const RENEW_AFTER_S: i64 = 30 * DAY_S;

/// A certificate with its intermediates, and its private key, both in PEM format.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct CertificatePair {
    pub certificate: String,
    /// The private key. Empty if it was lost.
    pub key: String,
}

/// Omits the contents so that private keys are never logged.
impl fmt::Debug for CertificatePair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Pair")
    }
}

impl CertificatePair {
    /// Checks that nodes could use the pair for TLS.
    ///
    /// # Errors
    /// Returns a user-facing message if the certificate or key cannot be parsed, or if they do not match.
    pub fn validate(&self) -> Result<CertifiedKey, String> {
        let chain: Result<Vec<CertificateDer<'static>>, _> =
            CertificateDer::pem_slice_iter(self.certificate.as_bytes()).collect();
        let chain = chain.map_err(|error| format!("the certificate cannot be read: {error}"))?;
        let key = PrivateKeyDer::from_pem_slice(self.key.as_bytes())
            .map_err(|error| format!("the key cannot be read: {error}"))?;
        CertifiedKey::from_der(chain, key, &dynamo_tls::provider())
            .map_err(|error| format!("the certificate and the key do not match: {error}"))
    }
}

/// The relevant fields of the first certificate in a PEM string.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateInfo {
    /// Start of the validity period, in Unix seconds.
    pub not_before_s: i64,
    /// End of the validity period, in Unix seconds.
    pub not_after_s: i64,
    /// Subject alternative names: DNS names, IP addresses, and a [full-access URI](FULL_ACCESS_SCHEME).
    pub names: BTreeSet<String>,
    /// True for a CA certificate.
    pub is_ca: bool,
}

impl CertificateInfo {
    /// Parses the first certificate in `pem`. Returns `None` if there is no valid certificate.
    pub fn parse(pem: &str) -> Option<Self> {
        let der = first_certificate(pem)?;
        let (_, certificate) = X509Certificate::from_der(&der).ok()?;
        let names = certificate.subject_alternative_name().ok()?;
        let names = names.iter().flat_map(|names| &names.value.general_names);
        Some(Self {
            not_before_s: certificate.validity().not_before.timestamp(),
            not_after_s: certificate.validity().not_after.timestamp(),
            names: names.filter_map(name).collect(),
            is_ca: certificate.is_ca(),
        })
    }

    fn validity_s(&self) -> i64 {
        self.not_after_s.saturating_sub(self.not_before_s)
    }

    /// Returns true if renewal is due: after 30 days or two thirds of the validity period, whichever comes
    /// first.
    pub fn is_renewal_due(&self, now_s: i64) -> bool {
        now_s >= self.not_before_s + RENEW_AFTER_S.min(self.validity_s() / 3 * 2)
    }

    /// Returns true if renewal is overdue: the remaining time is at most 30 days or a quarter of the validity
    /// period, whichever is shorter. A working issuer renews after two thirds.
    pub fn expires_soon(&self, now_s: i64) -> bool {
        now_s >= self.not_after_s - (30 * DAY_S).min(self.validity_s() / 4)
    }
}

fn name(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::URI(uri) if uri.starts_with(FULL_ACCESS_SCHEME) => Some((*uri).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            let address = v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
            address.ok().map(|address| address.to_string())
        }
        _ => None,
    }
}

fn first_certificate(pem: &str) -> Option<CertificateDer<'static>> {
    CertificateDer::from_pem_slice(pem.as_bytes()).ok()
}

/// Returns true if one of the CAs in `ca_bundle` signed the first certificate in `pem`.
pub fn is_signed_by(pem: &str, ca_bundle: &str) -> bool {
    let Some(der) = first_certificate(pem) else {
        return false;
    };
    let Ok((_, certificate)) = X509Certificate::from_der(&der) else {
        return false;
    };
    CertificateDer::pem_slice_iter(ca_bundle.as_bytes())
        .flatten()
        .any(|ca| {
            let ca = X509Certificate::from_der(&ca);
            ca.is_ok_and(|(_, ca)| {
                ca.subject() == certificate.issuer()
                    && certificate.verify_signature(Some(ca.public_key())).is_ok()
            })
        })
}
