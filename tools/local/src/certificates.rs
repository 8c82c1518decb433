//! TLS certificates for a local ring, and atomic directory updates in the style of Kubernetes volumes.

use std::{fs, io, os::unix::fs::symlink, path::Path};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, SanType,
};

use crate::directory::create_private_dir;

/// The URI name that gives a certificate full access to a local ring.
pub const FULL_ACCESS_URI: &str = "dynamo://local";

/// A certificate authority (CA).
pub struct CertificateAuthority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

/// A certificate and its private key, both in PEM format.
#[derive(Debug, Clone)]
pub struct CertifiedKey {
    /// The certificate.
    pub certificate: String,
    /// The private key.
    pub key: String,
}

impl CertificateAuthority {
    /// Creates a self-signed CA with the common name `name`.
    ///
    /// # Errors
    /// If key generation fails.
    pub fn new(name: &str) -> Result<Self, rcgen::Error> {
        let key = KeyPair::generate()?;
        let mut params = named_params(name, &[])?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let pem = params.self_signed(&key)?.pem();
        Ok(Self {
            issuer: Issuer::new(params, key),
            pem,
        })
    }

    /// Returns the CA certificate in PEM format.
    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// Generates a key and signs a certificate for it.
    ///
    /// # Errors
    /// If key generation fails.
    pub fn sign(&self, params: &CertificateParams) -> Result<CertifiedKey, rcgen::Error> {
        let key = KeyPair::generate()?;
        Ok(CertifiedKey {
            certificate: params.signed_by(&key, &self.issuer)?.pem(),
            key: key.serialize_pem(),
        })
    }
}

/// Returns certificate parameters for nodes on localhost, valid for both server and client authentication,
/// and with [`FULL_ACCESS_URI`].
///
/// # Errors
/// Never, because the host names are fixed and valid.
pub fn node_params() -> Result<CertificateParams, rcgen::Error> {
    let mut params = host_params(&["localhost", "127.0.0.1", "::1"])?;
    params
        .subject_alt_names
        .push(SanType::URI(FULL_ACCESS_URI.try_into()?));
    Ok(params)
}

/// Like [`node_params`], for the given DNS names or IP addresses and without a URI.
///
/// # Errors
/// If a host is neither a valid name nor an address.
pub fn host_params(hosts: &[&str]) -> Result<CertificateParams, rcgen::Error> {
    let mut params = named_params("nodes", hosts)?;
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    Ok(params)
}

/// Returns the parameters of a client certificate with the common name `name`.
///
/// # Errors
/// Never, because the certificate has no host names to validate.
pub fn client_params(name: &str) -> Result<CertificateParams, rcgen::Error> {
    let mut params = named_params(name, &[])?;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    Ok(params)
}

fn named_params(name: &str, hosts: &[&str]) -> Result<CertificateParams, rcgen::Error> {
    let hosts: Vec<String> = hosts.iter().map(ToString::to_string).collect();
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    Ok(params)
}

/// Atomically replaces the contents of `dir` with `files` by swapping a symlink, as Kubernetes updates a
/// volume.
///
/// # Errors
/// If the files cannot be written.
pub fn replace_files(dir: &Path, files: &[(&str, &str)]) -> io::Result<()> {
    create_private_dir(dir)?;
    let data = dir.join("..data");
    let previous = fs::read_link(&data).ok();
    let number = previous
        .as_ref()
        .and_then(|previous| previous.to_str()?.strip_prefix("..")?.parse::<u64>().ok());
    let next = format!("..{}", number.unwrap_or(0) + 1);
    // Remove leftovers of an interrupted update.
    let _ = fs::remove_dir_all(dir.join(&next));
    create_private_dir(&dir.join(&next))?;
    for (name, content) in files {
        fs::write(dir.join(&next).join(name), content)?;
    }
    let link = dir.join("..data_tmp");
    let _ = fs::remove_file(&link);
    symlink(&next, &link)?;
    fs::rename(&link, &data)?;
    for (name, _) in files {
        let visible_path = dir.join(name);
        if fs::symlink_metadata(&visible_path).is_err() {
            symlink(Path::new("..data").join(name), visible_path)?;
        }
    }
    // Remove only a version that this function has written, wherever the link pointed.
    match number {
        Some(number) => fs::remove_dir_all(dir.join(format!("..{number}"))),
        None => Ok(()),
    }
}
