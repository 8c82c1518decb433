//! Computes the credentials of the region port, and the files that multi-region replication adds to the
//! nodes' Secret.
//!
//! The other regions hold copies of the credentials, so valid credentials are replaced only to revoke the
//! copy of a removed region. Both certificates are valid for as long as their CA, whose key is discarded.

use dynamo_tls::{
    files::Files,
    regions::{
        self, HOLDERS_ANNOTATION, LIST, LinkFiles, ListedRegion, REGION_CA, REGION_CERTIFICATE, REGION_KEY,
        RegionList, SERVER_NAME,
    },
};

use super::{RenewalBuilder, SecretWrite};
use crate::controller::{
    certificates::{
        CertificateInfo, CertificatePair,
        ca::file_text,
        is_signed_by,
        issue::{self, CertificateProfile, IssueError},
    },
    model::{
        cluster::RestoreState,
        regions::{ADDRESS, CREDENTIALS},
    },
    names,
};

/// The CA of the region port, and the only two certificates that it signs.
struct RegionCredentials {
    /// The CA's certificate, in PEM format.
    ca: String,
    /// The certificate that the region port presents.
    server: CertificatePair,
    /// The certificate that the other regions present.
    client: CertificatePair,
}

impl RegionCredentials {
    fn generate(region: &str, now_s: i64) -> Result<Self, IssueError> {
        // A common name has at most 64 characters, of which the CA's unique suffix takes 33.
        let ca = issue::self_signed_ca(region, now_s)?;
        let server = CertificateProfile {
            common_name: SERVER_NAME.into(),
            names: [SERVER_NAME.to_owned()].into(),
            server: true,
            client: false,
        };
        let client = CertificateProfile {
            common_name: format!("link to region {region}"),
            client: true,
            ..CertificateProfile::default()
        };
        Ok(Self {
            server: issue::certificate_until(&server, &ca, now_s, i64::MAX)?,
            client: issue::certificate_until(&client, &ca, now_s, i64::MAX)?,
            ca: ca.certificate,
        })
    }

    /// Reads the credentials from the files of their two Secrets. Returns `None` if a Secret was deleted or
    /// damaged, if only one of the two was written, or if the certificates have expired.
    fn read(server: &Files, client: &Files, now_s: i64) -> Option<Self> {
        let [ca, certificate, key] = CREDENTIALS;
        let ca = file_text(server, ca);
        let read_pair = |files| {
            let pair = CertificatePair {
                certificate: file_text(files, certificate),
                key: file_text(files, key),
            };
            let is_current = CertificateInfo::parse(&pair.certificate)?.not_after_s > now_s;
            (is_current && pair.validate().is_ok() && is_signed_by(&pair.certificate, &ca)).then_some(pair)
        };
        Some(Self {
            server: read_pair(server)?,
            client: read_pair(client)?,
            ca,
        })
    }

    /// Returns the CA and the certificate and key of `pair`, under these file names.
    fn files(&self, pair: &CertificatePair, file_names: [&str; 3]) -> Files {
        let contents = [&self.ca, &pair.certificate, &pair.key].map(|text| text.clone().into_bytes());
        let file_names = file_names.map(ToOwned::to_owned);
        file_names.into_iter().zip(contents).collect()
    }
}

impl RenewalBuilder<'_> {
    /// Declares the Secrets with the region's credentials, and returns the files to add to the nodes' Secret.
    /// Returns no files for a cluster without regions.
    pub(super) fn regions(&mut self) -> Result<Files, IssueError> {
        let cluster = self.cluster;
        let nodes_secret = self.secrets.owned.get(&names::nodes_secret(&cluster.name));
        if let Some(stored) = nodes_secret.filter(|_| cluster.spec.paused) {
            // A paused cluster defers spec changes.
            let mut files = stored.files.clone();
            files.retain(|name, _| is_region_file(name));
            return Ok(files);
        }
        let Some(region) = &cluster.spec.region else {
            return Ok(Files::new());
        };
        let credentials = self.region_credentials(region)?;
        // A cluster that is empty when it first gets the list is a new region, and would reject the restore.
        // Adopted volumes are only verified, and must keep their regions.
        if cluster.restore == Some(RestoreState::Pending) && !cluster.is_adopted() {
            return Ok(Files::new());
        }
        let mut files = credentials.files(&credentials.server, [REGION_CA, REGION_CERTIFICATE, REGION_KEY]);
        let list = serde_json::to_vec_pretty(&self.region_list(region));
        files.insert(
            LIST.into(),
            list.map_err(|error| IssueError::Ca(error.to_string()))?,
        );
        for other in cluster.spec.other_regions() {
            if let Some(contents) = self.secrets.regions.credentials(&other.name) {
                let LinkFiles { ca, certificate, key } = LinkFiles::of(&other.name);
                files.extend(
                    [ca, certificate, key]
                        .into_iter()
                        .zip(contents.map(<[u8]>::to_vec)),
                );
            }
        }
        Ok(files)
    }

    /// Loads or generates the region's credentials, and declares their Secrets. The server's key has a Secret
    /// of its own, so that it is never copied to another region and survives a deletion of the nodes' Secret.
    fn region_credentials(&mut self, region: &str) -> Result<RegionCredentials, IssueError> {
        let published = names::region_secret(&self.cluster.name, region);
        let server = names::region_server_secret(&self.cluster.name);
        let stored = RegionCredentials::read(&self.files(&server), &self.files(&published), self.now_s);
        let others = self.cluster.spec.other_regions();
        let holders: Vec<String> = others.map(|other| other.name.clone()).collect();
        let previous_holders = self.previous_holders(&published);
        let is_listed = |name: &String| name == region || holders.contains(name);
        let stored = stored.filter(|_| previous_holders.iter().all(is_listed));
        let mut events = Vec::new();
        if stored.is_none() {
            let message = format!(
                "Secret {published} has new credentials. Copy it to the other regions with \
                 dynamoctl region link"
            );
            events.push(("RegionCredentialsIssued", message));
        }
        let credentials = stored.map_or_else(|| RegionCredentials::generate(region, self.now_s), Ok)?;
        let mut files = credentials.files(&credentials.client, CREDENTIALS);
        let address = self.secrets.regions.own_address(self.cluster);
        files.extend(address.map(|address| (ADDRESS.to_owned(), address.into_bytes())));
        // The published Secret comes first. If its name is taken, the other Secrets keep their credentials.
        self.declare_secret(SecretWrite {
            name: published,
            files,
            annotations: [(HOLDERS_ANNOTATION.to_owned(), holders.join(","))].into(),
            ..SecretWrite::default()
        });
        self.declare_secret(SecretWrite {
            name: server,
            files: credentials.files(&credentials.server, CREDENTIALS),
            events,
            ..SecretWrite::default()
        });
        Ok(credentials)
    }

    /// Returns the regions that may hold a copy of the Secret `published`. Earlier operator releases recorded
    /// them only in the nodes' region list.
    fn previous_holders(&self, published: &str) -> Vec<String> {
        let stored = self.secrets.owned.get(published);
        if let Some(holders) = stored.and_then(|stored| stored.annotations.get(HOLDERS_ANNOTATION)) {
            return holders.split_terminator(',').map(str::to_owned).collect();
        }
        match regions::list(&self.files(&names::nodes_secret(&self.cluster.name))) {
            Ok(Some(list)) => list.regions.into_iter().map(|entry| entry.name).collect(),
            Ok(None) | Err(_) => Vec::new(),
        }
    }

    /// Returns the list for the nodes, sorted by name. Nodes never connect to their own region, so its
    /// address is omitted.
    fn region_list(&self, own: &str) -> RegionList {
        let others = self.cluster.spec.other_regions().map(|region| ListedRegion {
            name: region.name.clone(),
            address: self.secrets.regions.address(region),
        });
        let mut regions: Vec<ListedRegion> = others.collect();
        regions.push(ListedRegion {
            name: own.into(),
            address: None,
        });
        regions.sort_by(|a, b| a.name.cmp(&b.name));
        RegionList {
            region: own.into(),
            regions,
        }
    }
}

fn is_region_file(name: &str) -> bool {
    [LIST, REGION_CA, REGION_CERTIFICATE, REGION_KEY].contains(&name) || name.starts_with("link-")
}
