//! Generates keys and certificates. This is the only source of randomness in certificate management.

use std::{collections::BTreeSet, sync::Arc};

use dynamo_tls::rustls::{SignatureScheme, sign::Signer};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData, SanType, SignatureAlgorithm, SigningKey,
};
use time::OffsetDateTime;
use x509_parser::{certificate::X509Certificate, prelude::FromDer as _};

use super::{CertificateInfo, CertificatePair, DAY_S, FULL_ACCESS_SCHEME, VALIDITY_S, first_certificate};

/// Validity period of a CA.
const CA_VALIDITY_S: i64 = 10 * VALIDITY_S;
/// Certificates are backdated by this much, to tolerate nodes and clients whose clocks are behind.
const CLOCK_SKEW_S: i64 = 3600;

/// A failure to issue a certificate.
#[derive(Debug, thiserror::Error)]
pub enum IssueError {
    /// An error from `rcgen`.
    #[error("cannot issue a certificate: {0}")]
    Rcgen(#[from] rcgen::Error),
    /// The CA cannot sign, for the given reason: for example, it has expired or its key is unusable.
    #[error("the CA cannot sign: {0}")]
    Ca(String),
}

/// The subject and key usage of a certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CertificateProfile {
    /// The subject's common name, up to 64 characters.
    pub common_name: String,
    /// As [`CertificateInfo::names`].
    pub names: BTreeSet<String>,
    /// Whether the certificate is valid for server authentication.
    pub server: bool,
    /// Whether the certificate is valid for client authentication.
    pub client: bool,
}

fn params(common_name: &str, now_s: i64, until_s: i64) -> Result<CertificateParams, IssueError> {
    let time = |seconds| {
        OffsetDateTime::from_unix_timestamp(seconds).map_err(|_| IssueError::Ca("the clock is wrong".into()))
    };
    let mut params = CertificateParams::default();
    params.not_before = time(now_s - CLOCK_SKEW_S)?;
    params.not_after = time(until_s)?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

/// Generates a self-signed CA. Its subject name is made unique, because verifiers choose among several CAs by
/// name.
pub fn self_signed_ca(name: &str, now_s: i64) -> Result<CertificatePair, IssueError> {
    let key = KeyPair::generate()?;
    let name = format!("{name} {}", uuid::Uuid::new_v4().simple());
    let mut params = params(&name, now_s, now_s + CA_VALIDITY_S)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(CertificatePair {
        certificate: params.self_signed(&key)?.pem(),
        key: key.serialize_pem(),
    })
}

/// Issues a certificate with a new key. It is valid for a year, or until the CA expires if that is sooner.
pub fn certificate(
    profile: &CertificateProfile,
    signer: &CertificatePair,
    now_s: i64,
) -> Result<CertificatePair, IssueError> {
    certificate_until(profile, signer, now_s, now_s + VALIDITY_S)
}

/// Issues a certificate with a new key. It is valid until `until_s` in Unix seconds, or until the CA expires
/// if that is sooner.
pub fn certificate_until(
    profile: &CertificateProfile,
    signer: &CertificatePair,
    now_s: i64,
    until_s: i64,
) -> Result<CertificatePair, IssueError> {
    let ca = CertificateInfo::parse(&signer.certificate)
        .ok_or_else(|| IssueError::Ca("it has no certificate".into()))?;
    if ca.not_after_s < now_s + DAY_S {
        return Err(IssueError::Ca("it has expired or expires within a day".into()));
    }
    let mut params = params(&profile.common_name, now_s, ca.not_after_s.min(until_s))?;
    let (uris, hosts): (Vec<_>, Vec<_>) =
        (profile.names.iter().cloned()).partition(|name| name.starts_with(FULL_ACCESS_SCHEME));
    params.subject_alt_names = CertificateParams::new(hosts)?.subject_alt_names;
    for uri in uris {
        params.subject_alt_names.push(SanType::URI(uri.try_into()?));
    }
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    let usages = [
        (profile.server, ExtendedKeyUsagePurpose::ServerAuth),
        (profile.client, ExtendedKeyUsagePurpose::ClientAuth),
    ];
    params.extended_key_usages = usages
        .into_iter()
        .filter(|(used, _)| *used)
        .map(|(_, usage)| usage)
        .collect();
    let key = KeyPair::generate()?;
    let issuer = Issuer::from_ca_cert_pem(&signer.certificate, AnyKey::from_pair(signer)?)?;
    let signed = params.signed_by(&key, &issuer)?.pem();
    let root = super::is_signed_by(&signer.certificate, &signer.certificate);
    Ok(CertificatePair {
        certificate: if root {
            signed
        } else {
            signed + &signer.certificate
        },
        key: key.serialize_pem(),
    })
}

/// A CA key in any common encoding. With the ring backend, rcgen reads only PKCS #8, but cert-manager uses
/// other encodings by default.
/// <https://cert-manager.io/docs/reference/api-docs/#cert-manager.io/v1.PrivateKeyEncoding>
struct AnyKey {
    signer: Arc<dyn Signer>,
    public: Vec<u8>,
    algorithm: &'static SignatureAlgorithm,
}

impl AnyKey {
    fn from_pair(pair: &CertificatePair) -> Result<Self, IssueError> {
        let schemes = [
            (
                SignatureScheme::ECDSA_NISTP256_SHA256,
                &rcgen::PKCS_ECDSA_P256_SHA256,
            ),
            (
                SignatureScheme::ECDSA_NISTP384_SHA384,
                &rcgen::PKCS_ECDSA_P384_SHA384,
            ),
            (SignatureScheme::ED25519, &rcgen::PKCS_ED25519),
            (SignatureScheme::RSA_PKCS1_SHA256, &rcgen::PKCS_RSA_SHA256),
        ];
        let certified = pair.validate().map_err(IssueError::Ca)?;
        let signer = certified.key.choose_scheme(&schemes.map(|(scheme, _)| scheme));
        let signer = signer.ok_or_else(|| IssueError::Ca("its key type is not supported".into()))?;
        let algorithm = schemes.into_iter().find(|(scheme, _)| *scheme == signer.scheme());
        let unreadable = || IssueError::Ca("its certificate cannot be read".into());
        let der = first_certificate(&pair.certificate).ok_or_else(unreadable)?;
        let (_, certificate) = X509Certificate::from_der(&der).map_err(|_| unreadable())?;
        Ok(Self {
            public: certificate.public_key().subject_public_key.data.to_vec(),
            algorithm: algorithm.ok_or_else(unreadable)?.1,
            signer: signer.into(),
        })
    }
}

impl PublicKeyData for AnyKey {
    fn der_bytes(&self) -> &[u8] {
        &self.public
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.algorithm
    }
}

impl SigningKey for AnyKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.signer
            .sign(message)
            .map_err(|_| rcgen::Error::RemoteKeyError)
    }
}
