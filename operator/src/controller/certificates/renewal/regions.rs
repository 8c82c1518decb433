//! Computes the credentials of the region port, and the files that multi-region replication adds to the
//! nodes' Secret.
//!
//! The other regions hold copies of the credentials, so valid credentials are replaced only to revoke the
//! copy of a removed region. Both certificates are valid for as long as their CA, whose key is discarded.
//!
//! That rotation does not interrupt the remaining regions. The operator publishes a new client certificate,
//! and both ends trust both CAs. The server certificate changes, and the former CA is dropped, only after all
//! listed regions have the new copy.

use dynamo_tls::{
    files::Files,
    regions::{
        self, HOLDERS_ANNOTATION, LIST, LinkFiles, ListedRegion, REGION_CA, REGION_CERTIFICATE, REGION_KEY,
        ROTATION_ANNOTATION, ROTATION_COPIED, ROTATION_PENDING, RegionList, SERVER_NAME,
    },
};
use jiff::Timestamp;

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

/// The files of the server's Secret that hold the new credentials during a rotation.
const NEXT_SERVER: [&str; 3] = ["next-ca.crt", "next.crt", "next.key"];
const NEXT_CLIENT: [&str; 3] = ["next-ca.crt", "next-client.crt", "next-client.key"];
/// The time that the other regions' operators and nodes get to load a new copy.
const REVOCATION_DELAY_S: i64 = 300;

/// The CA of the region port, and the only two certificates that it signs.
struct RegionCredentials {
    /// The CA's certificate, in PEM format. During a rotation, all trusted CAs, oldest first.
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

    /// Reads the credentials, given the files and the file names of each certificate. Returns `None` if a
    /// Secret was deleted or damaged, if only one of two was written, or if the certificates have expired.
    fn read(server: (&Files, [&str; 3]), client: (&Files, [&str; 3]), now_s: i64) -> Option<Self> {
        let ca = file_text(server.0, server.1[0]);
        let read_pair = |(files, [_, certificate, key]): (&Files, [&str; 3])| {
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

/// A region's credentials, and the state of their rotation.
struct RegionRotation {
    /// The credentials that are served and published.
    current: RegionCredentials,
    /// The credentials that remain after the rotation. `None` if no rotation is in progress.
    next: Option<RegionCredentials>,
    /// The value of [`ROTATION_ANNOTATION`].
    stage: String,
}

impl RegionRotation {
    /// Starts, advances or completes a rotation. `is_exposed` is true if a removed region may have the
    /// published client certificate.
    fn advance(&mut self, region: &str, is_exposed: bool, now_s: i64) -> Result<(), IssueError> {
        let needs_credentials = match &self.next {
            Some(next) => is_exposed && next.client == self.current.client,
            // An earlier operator release discards `next`, but keeps trusting all CAs.
            None => is_exposed || self.current.ca.matches("BEGIN CERTIFICATE").count() > 1,
        };
        if needs_credentials {
            let next = RegionCredentials::generate(region, now_s)?;
            self.current.ca.push_str(&next.ca);
            self.next = Some(next);
        }
        let Some(next) = self.next.take() else {
            self.stage.clear();
            return Ok(());
        };
        if next.client != self.current.client {
            self.current.client.clone_from(&next.client);
            self.stage.clear();
        }
        self.stage = match self.stage.parse::<Timestamp>() {
            Ok(deadline) if deadline.as_second() <= now_s => {
                self.current = next;
                self.stage.clear();
                return Ok(());
            }
            Ok(deadline) => deadline.to_string(),
            Err(_) if self.stage == ROTATION_COPIED => {
                let deadline = Timestamp::from_second(now_s + REVOCATION_DELAY_S);
                deadline.unwrap_or(Timestamp::MAX).to_string()
            }
            Err(_) => ROTATION_PENDING.into(),
        };
        self.next = Some(next);
        Ok(())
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
        let (old_server, old_published, now_s) = (self.files(&server), self.files(&published), self.now_s);
        let stored =
            RegionCredentials::read((&old_server, CREDENTIALS), (&old_published, CREDENTIALS), now_s);
        let is_new = stored.is_none();
        let others = self.cluster.spec.other_regions();
        let holders: Vec<String> = others.map(|other| other.name.clone()).collect();
        let is_removed = |name: &String| name != region && !holders.contains(name);
        let is_exposed = !is_new && self.previous_holders(&published).iter().any(is_removed);
        let next = RegionCredentials::read((&old_server, NEXT_SERVER), (&old_server, NEXT_CLIENT), now_s);
        let mut rotation = RegionRotation {
            current: stored.map_or_else(|| RegionCredentials::generate(region, now_s), Ok)?,
            next: next.filter(|_| !is_new),
            stage: self
                .secrets
                .annotation(&published, ROTATION_ANNOTATION)
                .unwrap_or_default()
                .to_owned(),
        };
        let was_rotating = rotation.next.is_some();
        rotation.advance(region, is_exposed, now_s)?;
        let RegionRotation { current, next, stage } = rotation;

        let mut events = Vec::new();
        if is_new || is_exposed {
            let message = format!(
                "Secret {published} has new credentials. Copy it to the other regions with \
                 dynamoctl region link"
            );
            events.push(("RegionCredentialsIssued", message));
        } else if was_rotating && next.is_none() {
            let message = format!("revoked the former credentials of Secret {published}");
            events.push(("RegionCredentialsRevoked", message));
        }
        let mut server_files = current.files(&current.server, CREDENTIALS);
        if let Some(next) = &next {
            server_files.extend(next.files(&next.server, NEXT_SERVER));
            server_files.extend(next.files(&next.client, NEXT_CLIENT));
        }
        let mut files = current.files(&current.client, CREDENTIALS);
        // The end of a rotation must not change the copies: some nodes still present the former certificate.
        let published_cas = file_text(&old_published, CREDENTIALS[0]);
        if published_cas.ends_with(&current.ca) {
            files.insert(CREDENTIALS[0].to_owned(), published_cas.into_bytes());
        }
        let address = self.secrets.regions.own_address(self.cluster);
        files.extend(address.map(|address| (ADDRESS.to_owned(), address.into_bytes())));
        let annotations = [
            (HOLDERS_ANNOTATION, holders.join(",")),
            (ROTATION_ANNOTATION, stage),
        ];
        let mut writes = [
            SecretWrite {
                name: server,
                files: server_files,
                events,
                ..SecretWrite::default()
            },
            SecretWrite {
                name: published,
                files,
                annotations: annotations.map(|(key, value)| (key.to_owned(), value)).into(),
                ..SecretWrite::default()
            },
        ];
        // A rotation must trust a certificate before publishing it. Otherwise the published Secret comes
        // first: if its name is taken, the other Secrets keep their credentials.
        if is_new {
            writes.reverse();
        }
        for write in writes {
            self.declare_secret(write);
        }
        Ok(current)
    }

    /// Returns the regions that may hold a copy of the Secret `published`. Earlier operator releases recorded
    /// them only in the nodes' region list.
    fn previous_holders(&self, published: &str) -> Vec<String> {
        if let Some(holders) = self.secrets.annotation(published, HOLDERS_ANNOTATION) {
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
