//! The validity periods of the certificates in the security directory.

use anyhow::Context as _;
use dynamo_tls::{
    files::{self, Files},
    nodes::{CERTIFICATE, PEERS_CA, PUBLIC_CERTIFICATE},
    rustls::pki_types::CertificateDer,
};
use x509_parser::{certificate::X509Certificate, prelude::FromDer as _};

use super::has_issuer;

/// Returns the expiry of the chain in the file `name` in Unix seconds, or `None` if there is no such file. The CA does
/// not count, because rustls ignores its expiry.
pub(super) fn file_not_after_s(files: &Files, name: &str, verified_s: u64) -> Option<u64> {
    chain_not_after_s(&files::parse_certificates(files, name).ok()?, verified_s).ok()
}

/// Returns a certificate's expiry in Unix seconds.
pub(super) fn not_after_s(certificate: &[u8]) -> anyhow::Result<u64> {
    let (_, certificate) = X509Certificate::from_der(certificate)?;
    Ok(u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or_default())
}

/// Returns the earliest expiry in a chain that was verified at `verified_s`, in Unix seconds. Ignores
/// intermediates that the verification cannot have used, such as an expired cross-signed certificate.
pub(super) fn chain_not_after_s(chain: &[CertificateDer<'_>], verified_s: u64) -> anyhow::Result<u64> {
    let (leaf, intermediates) = chain.split_first().context("the certificate chain is empty")?;
    let expiries = intermediates.iter().filter_map(|ca| not_after_s(ca).ok());
    Ok(expiries
        .filter(|expiry_s| *expiry_s >= verified_s)
        .fold(not_after_s(leaf)?, u64::min))
}

/// Returns the earliest expiry of the node's certificate chains and its CA, in Unix seconds. rustls ignores
/// the expiry of a trusted CA, but clients that use OpenSSL do not.
pub(super) fn server_not_after_s(files: &Files, verified_s: u64) -> anyhow::Result<u64> {
    let chain = files::parse_certificates(files, CERTIFICATE)?;
    let own_s = chain_not_after_s(&chain, verified_s).context(CERTIFICATE)?;
    let public = files::parse_certificates(files, PUBLIC_CERTIFICATE).unwrap_or_default();
    let public_s = chain_not_after_s(&public, verified_s).ok();
    // The public chain is not verified, so the leaf's own issuer may have expired already.
    let public_ca_s = public
        .split_at_checked(1)
        .and_then(|(leaf, cas)| issuer_not_after_s(leaf, cas));
    let ca_s = issuer_not_after_s(&chain, &files::parse_certificates(files, PEERS_CA)?);
    Ok([public_s, public_ca_s, ca_s]
        .into_iter()
        .flatten()
        .fold(own_s, u64::min))
}

/// Returns the latest expiry of the issuers of `chain` among `cas`, in Unix seconds. During a rotation, `cas`
/// also contains unused CAs, or several certificates of one CA.
fn issuer_not_after_s(chain: &[CertificateDer<'_>], cas: &[CertificateDer<'_>]) -> Option<u64> {
    let issuers = cas
        .iter()
        .filter(|ca| chain.iter().any(|certificate| has_issuer(certificate, ca)));
    issuers.filter_map(|ca| not_after_s(ca).ok()).max()
}

pub(super) fn public_not_before_s(files: &Files) -> Option<u64> {
    let chain = files::parse_certificates(files, PUBLIC_CERTIFICATE).ok()?;
    let (_, leaf) = X509Certificate::from_der(chain.first()?).ok()?;
    u64::try_from(leaf.validity().not_before.timestamp()).ok()
}
