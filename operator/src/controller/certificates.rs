//! Pure but for chance: which certificates and keys a cluster needs next, from what there is, what its
//! members say, and the time. Nothing is remembered between passes but what stands in the cluster's Secrets,
//! so that an operator can end at any moment.
//!
//! In reading order: [`asked`], what is wanted; [`steps`], the way from plaintext to TLS and back; [`authority`], how one CA gives way
//! to the next; [`issue`], which makes keys and certificates; [`tokens`], the keys that tokens are signed
//! with; [`renewal`], which makes all of it Secrets; `public`, what users bring themselves; [`network`], when an
//! older protection can go.

use std::{collections::BTreeSet, fmt, net::IpAddr};

use dynamo_tls::rustls::{
    crypto::ring,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    sign::CertifiedKey,
};
use x509_parser::{certificate::X509Certificate, extensions::GeneralName, prelude::FromDer as _};

pub mod asked;
pub mod authority;
pub mod issue;
pub mod network;
mod public;
pub mod renewal;
pub mod steps;
pub mod tokens;

const DAY_S: i64 = 86_400;
/// How long a certificate lasts: for eleven months, nodes know each other without an operator.
const LASTS_S: i64 = 365 * DAY_S;
/// When it is renewed, at the latest.
const RENEWED_AFTER_S: i64 = 30 * DAY_S;

/// A certificate, with those between it and its root, and its key: both as PEM.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Pair {
    pub certificate: String,
    /// Its key; empty if that is lost.
    pub key: String,
}

/// No key gets into a log.
impl fmt::Debug for Pair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Pair")
    }
}

impl Pair {
    /// Checks that nodes could show it.
    ///
    /// # Errors
    /// If one of the two cannot be read, or they do not belong together: why, for people.
    pub fn checked(&self) -> Result<CertifiedKey, String> {
        let chain: Result<Vec<CertificateDer<'static>>, _> =
            CertificateDer::pem_slice_iter(self.certificate.as_bytes()).collect();
        let chain = chain.map_err(|error| format!("the certificate cannot be read: {error}"))?;
        let key = PrivateKeyDer::from_pem_slice(self.key.as_bytes())
            .map_err(|error| format!("the key cannot be read: {error}"))?;
        CertifiedKey::from_der(chain, key, &ring::default_provider())
            .map_err(|error| format!("the certificate and the key do not fit: {error}"))
    }
}

/// What the first certificate of a PEM text says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Facts {
    /// From when it counts, in seconds since 1970.
    pub not_before_s: i64,
    /// Until when.
    pub not_after_s: i64,
    /// DNS names and addresses.
    pub names: BTreeSet<String>,
    /// It may sign others.
    pub authority: bool,
}

impl Facts {
    /// `None` if there is no certificate.
    pub fn of(pem: &str) -> Option<Self> {
        let der = first(pem)?;
        let (_, certificate) = X509Certificate::from_der(&der).ok()?;
        let names = certificate.subject_alternative_name().ok()?;
        let names = names.iter().flat_map(|names| &names.value.general_names);
        Some(Self {
            not_before_s: certificate.validity().not_before.timestamp(),
            not_after_s: certificate.validity().not_after.timestamp(),
            names: names.filter_map(name).collect(),
            authority: certificate.is_ca(),
        })
    }

    fn lasts_s(&self) -> i64 {
        self.not_after_s.saturating_sub(self.not_before_s)
    }

    /// It is time for the next one: after a month, or after two thirds of the time that it lasts.
    pub fn due(&self, now_s: i64) -> bool {
        now_s >= self.not_before_s + RENEWED_AFTER_S.min(self.lasts_s() / 3 * 2)
    }

    /// Somebody should have renewed it: thirty days are left, or a quarter of the time that it lasts. An
    /// issuer that renews in time has done so after two thirds.
    pub fn ends_soon(&self, now_s: i64) -> bool {
        now_s >= self.not_after_s - (30 * DAY_S).min(self.lasts_s() / 4)
    }
}

fn name(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            let address = v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
            address.ok().map(|address| address.to_string())
        }
        _ => None,
    }
}

fn first(pem: &str) -> Option<CertificateDer<'static>> {
    CertificateDer::from_pem_slice(pem.as_bytes()).ok()
}

/// One of `authorities` has signed the first certificate of `pem`.
pub fn signed_by(pem: &str, authorities: &str) -> bool {
    let Some(der) = first(pem) else { return false };
    let Ok((_, certificate)) = X509Certificate::from_der(&der) else {
        return false;
    };
    CertificateDer::pem_slice_iter(authorities.as_bytes())
        .flatten()
        .any(|authority| {
            let authority = X509Certificate::from_der(&authority);
            authority.is_ok_and(|(_, authority)| {
                authority.subject() == certificate.issuer()
                    && certificate.verify_signature(Some(authority.public_key())).is_ok()
            })
        })
}
