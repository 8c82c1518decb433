//! The TLS directories of a ring: one for the nodes and one with the user's client credentials.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
};

use dynamo_tls::{
    Credentials,
    nodes::{CERTIFICATE, CLIENTS_CA, FULL_ACCESS, Grant, KEY, PEERS_CA, POLICY, Policy, TlsStep},
    regions::{self, LinkFiles, ListedRegion, RegionList},
};
use rcgen::ExtendedKeyUsagePurpose;

use crate::{
    certificates::{
        CertificateAuthority, FULL_ACCESS_URI, client_params, host_params, node_params, replace_files,
    },
    error::Error,
};

/// Common name of the user's client certificate.
const USER: &str = "you";

/// A file's name and content.
pub(crate) type NamedFile = (String, String);

/// The paths of both TLS directories, and the user's credentials.
#[derive(Debug)]
pub(crate) struct TlsFiles {
    pub(crate) nodes: PathBuf,
    pub(crate) user: PathBuf,
    pub(crate) credentials: Credentials,
    /// The files that the nodes need with or without regions.
    node_files: Vec<NamedFile>,
}

impl TlsFiles {
    /// Writes the nodes' and the user's TLS directories under `dir`, with new CAs and keys, which invalidates
    /// all earlier certificates. `endpoints` is the comma-separated list of client addresses for the user's
    /// directory.
    pub(crate) fn write(dir: &Path, endpoints: &str) -> Result<Self, Error> {
        let (nodes, user) = (dir.join("security/nodes"), dir.join("security/user"));
        let (peers, clients) = (
            CertificateAuthority::new("local nodes"),
            CertificateAuthority::new("local clients"),
        );
        let (peers, clients) = (peers.map_err(to_error)?, clients.map_err(to_error)?);
        let node = node_params()
            .and_then(|params| peers.sign(&params))
            .map_err(to_error)?;
        let client = client_params(USER)
            .and_then(|params| clients.sign(&params))
            .map_err(to_error)?;
        let policy = serde_json::to_string_pretty(&policy()).map_err(to_error)?;
        let node_files = [
            (POLICY, policy.as_str()),
            (CERTIFICATE, &node.certificate),
            (KEY, &node.key),
            (PEERS_CA, peers.pem()),
            (FULL_ACCESS, FULL_ACCESS_URI),
            (CLIENTS_CA, clients.pem()),
        ];
        let files = [
            ("ca.crt", peers.pem()),
            ("tls.crt", &client.certificate),
            ("tls.key", &client.key),
            ("endpoint", endpoints),
        ];
        replace_files(&user, &files).map_err(Error::file("write", &user))?;
        let credentials = Credentials::read(&user).map_err(to_error)?;
        let tls_files = Self {
            nodes,
            user,
            credentials,
            node_files: node_files
                .map(|(name, content)| (name.to_owned(), content.to_owned()))
                .into(),
        };
        tls_files.write_node_files(&[])?;
        Ok(tls_files)
    }

    /// Replaces the contents of the nodes' directory with the ring's own files and `additional_files`.
    pub(crate) fn write_node_files(&self, additional_files: &[NamedFile]) -> Result<(), Error> {
        let files = self.node_files.iter().chain(additional_files);
        let files: Vec<_> = files
            .map(|(name, content)| (name.as_str(), content.as_str()))
            .collect();
        replace_files(&self.nodes, &files).map_err(Error::file("write", &self.nodes))
    }
}

/// Returns, for each region in order, the files that link it to the others: the region list, the region
/// port's certificate from a new CA, and a client certificate from each other region's CA.
pub(crate) fn region_files(addresses: &[(&str, SocketAddr)]) -> Result<Vec<Vec<NamedFile>>, Error> {
    let mut server_params = host_params(&[regions::SERVER_NAME]).map_err(to_error)?;
    server_params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let listed_regions = addresses.iter().map(|(name, address)| ListedRegion {
        name: (*name).to_owned(),
        address: Some(address.to_string()),
    });
    let listed_regions: Vec<_> = listed_regions.collect();
    let mut files_by_region = vec![Vec::new(); addresses.len()];
    for (index, (name, _)) in addresses.iter().enumerate() {
        let ca = CertificateAuthority::new(&format!("local region {name}")).map_err(to_error)?;
        let server = ca.sign(&server_params).map_err(to_error)?;
        let list = RegionList {
            region: (*name).to_owned(),
            regions: listed_regions.clone(),
        };
        let list = serde_json::to_string_pretty(&list).map_err(to_error)?;
        files_by_region[index].extend([
            (regions::LIST.to_owned(), list),
            (regions::REGION_CA.to_owned(), ca.pem().to_owned()),
            (regions::REGION_CERTIFICATE.to_owned(), server.certificate),
            (regions::REGION_KEY.to_owned(), server.key),
        ]);
        for other in (0..addresses.len()).filter(|other| *other != index) {
            let client = client_params(addresses[other].0).and_then(|params| ca.sign(&params));
            let (client, link) = (client.map_err(to_error)?, LinkFiles::of(name));
            files_by_region[other].extend([
                (link.ca, ca.pem().to_owned()),
                (link.certificate, client.certificate),
                (link.key, client.key),
            ]);
        }
    }
    Ok(files_by_region)
}

#[expect(clippy::needless_pass_by_value, reason = "a `map_err` adapter")]
fn to_error(error: impl ToString) -> Error {
    Error::Security(error.to_string())
}

/// Returns a policy that requires TLS and grants full access to the user only.
fn policy() -> Policy {
    let all = || vec!["*".to_owned()];
    Policy {
        step: TlsStep::Require,
        audience: "dynamo.rs/local".to_owned(),
        namespace: "local".to_owned(),
        token_issuer: String::new(),
        token_keys: serde_json::Value::Null,
        token_keys_read_s: 0,
        grants: vec![Grant {
            certificate: Some(USER.to_owned()),
            read: all(),
            write: all(),
            admin: all(),
            ..Grant::default()
        }],
    }
}
