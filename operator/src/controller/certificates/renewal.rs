//! Computes the Secrets to write from the existing ones, in dependency order.

use std::collections::{BTreeMap, BTreeSet};

use dynamo_tls::{
    files::Files,
    nodes::{
        self, CERTIFICATE, CLIENTS_CA, FULL_ACCESS, KEY, PEER_NAME, PEERS_CA, PUBLIC_CERTIFICATE, PUBLIC_KEY,
        Policy, TlsStep,
    },
};

use super::{
    CertificateInfo, CertificatePair, DAY_S, FULL_ACCESS_SCHEME,
    ca::{RotatingCa, RotationPhase, Signer, file_text},
    is_signed_by,
    issue::{self, CertificateProfile, IssueError},
};
use crate::{
    controller::{
        model::{
            cluster::ValidatedCluster,
            observed::Observed,
            tls::{TlsMigration, TlsSecrets, TokenKeySet, to_spec_grant},
        },
        names,
    },
    crd::{Grant, Security},
};

mod public;
mod regions;

/// A CA is rotated when it has this much validity left, which equals the validity period of the certificates
/// that it signs.
const CA_ROTATE_BEFORE_S: i64 = 365 * DAY_S;

/// The Secret changes that a cluster needs, and the resulting security state.
#[derive(Clone, Debug, Default)]
pub struct Renewal {
    /// The Secrets to create or update, in dependency order.
    pub writes: Vec<SecretWrite>,
    /// Operator-owned Secrets that are no longer needed.
    pub obsolete: Vec<String>,
    /// The PEM trust bundle for clients.
    pub trusted: String,
    /// The certificates, keyed by Secret and file name.
    pub certificates: BTreeMap<String, CertificateInfo>,
    /// A user-facing message if a user-provided Secret is unusable.
    pub rejected: Option<String>,
    /// The security policy for the nodes.
    pub policy: Option<Policy>,
    /// True once all nodes have loaded the current access grants (`spec.security.grants`).
    pub grants_applied: bool,
    /// True if a CA rotation is behind its schedule, because some member has not loaded its certificates.
    pub is_rotation_overdue: bool,
    /// True if the NetworkPolicy of an earlier operator release is no longer needed.
    pub policy_obsolete: bool,
}

/// A Secret to create or update.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SecretWrite {
    pub name: String,
    /// The data to write to the Secret, by file name.
    pub files: Files,
    /// The annotations that the operator sets on the Secret. Other annotations are kept.
    pub annotations: BTreeMap<String, String>,
    /// Events to emit after the write, as reason and message.
    pub events: Vec<(&'static str, String)>,
}

/// Computes the Secret changes that a cluster needs now. Returns `None` if the cluster does not use TLS.
pub fn plan_renewal(cluster: &ValidatedCluster, observed: &Observed) -> Option<Result<Renewal, IssueError>> {
    let (migration, secrets) = (
        cluster.tls_migration.as_ref().filter(|_| cluster.initialized)?,
        observed.secrets.as_ref()?,
    );
    let mut security = cluster.spec.security.clone().unwrap_or_default();
    if cluster.spec.paused {
        // A paused cluster only gets time-based renewals. Keep its current grants and defer spec changes.
        let grants = secrets.policy(&cluster.name).map(|policy| policy.grants);
        security.grants = Some(
            grants
                .unwrap_or_default()
                .into_iter()
                .map(to_spec_grant)
                .collect(),
        );
    }
    let renewal = renew(cluster, &security, migration, secrets, observed.at.as_second());
    Some(renewal.map(|renewal| Renewal {
        policy_obsolete: secrets.legacy_policy == Some(true)
            && !cluster.spec.paused
            && all_require_peer_tls(observed),
        ..renewal
    }))
}

/// Returns true if there are pods and all of their nodes reject plaintext from other nodes.
fn all_require_peer_tls(observed: &Observed) -> bool {
    let requires_tls = |member: &String| {
        let report = observed
            .reports
            .get(member)
            .and_then(|response| response.as_ref().ok());
        let security = report.and_then(|report| report.security.as_ref());
        security.and_then(|reported| TlsStep::from_name(&reported.step)) >= Some(TlsStep::Guard)
    };
    !observed.pods.is_empty() && observed.pods.keys().all(requires_tls)
}

/// Computes the Secret changes that a cluster with TLS needs at time `now_s`.
///
/// # Errors
/// Fails if a certificate cannot be issued.
pub fn renew(
    cluster: &ValidatedCluster,
    security: &Security,
    migration: &TlsMigration,
    secrets: &TlsSecrets,
    now_s: i64,
) -> Result<Renewal, IssueError> {
    let mut builder = RenewalBuilder {
        cluster,
        security,
        migration,
        secrets,
        now_s,
        renewal: Renewal::default(),
        needed_secrets: BTreeSet::new(),
    };
    let peers = builder.rotate_ca(names::ca_secret(&cluster.name), PEERS_CA)?;
    let clients = builder.rotate_ca(names::clients_ca_secret(&cluster.name), CLIENTS_CA)?;
    let public = builder.public()?;
    builder.renewal.trusted = peers.trust_bundle() + &public.root;
    let region_files = builder.regions()?;
    builder.nodes(&peers, &clients, &public.pair, region_files)?;
    builder.operator(&peers)?;
    for grant in security.grants.iter().flatten() {
        if let Some(client) = &grant.certificate {
            builder.client(client, &clients)?;
        }
    }
    let obsolete = secrets
        .owned
        .keys()
        .filter(|name| !builder.needed_secrets.contains(*name));
    if !cluster.spec.paused {
        builder.renewal.obsolete = obsolete.cloned().collect();
    }
    Ok(builder.renewal)
}

/// Returns the subject alternative names of the node certificate: the headless Service and its per-pod names,
/// the client Service, localhost for `kubectl port-forward`, and the full-access URI.
fn node_names(cluster: &ValidatedCluster) -> BTreeSet<String> {
    let mut names: BTreeSet<String> = client_names(cluster);
    let service = format!(
        "{}.{}.svc",
        names::nodes_service(&cluster.name),
        cluster.namespace
    );
    for domain in ["", ".cluster.local"] {
        names.insert(format!("{service}{domain}"));
        names.insert(format!("*.{service}{domain}"));
    }
    // A node advertises its fully qualified name to clients only if its certificate covers that name.
    if let Some(domain) = &cluster.cluster_domain {
        names.insert(format!("*.{service}.{domain}"));
    }
    names.extend([PEER_NAME, "127.0.0.1", "::1"].map(ToOwned::to_owned));
    names.insert(full_access_uri(cluster));
    names
}

fn full_access_uri(cluster: &ValidatedCluster) -> String {
    format!("{FULL_ACCESS_SCHEME}{}/{}", cluster.namespace, cluster.name)
}

/// Returns the DNS names of the client Service, as seen from the same and from other namespaces.
/// <https://kubernetes.io/docs/concepts/services-networking/dns-pod-service/#namespaces-of-services>
fn client_names(cluster: &ValidatedCluster) -> BTreeSet<String> {
    let (service, namespace) = (names::client_service(&cluster.name), &cluster.namespace);
    let within = ["", ".svc", ".svc.cluster.local"].map(|domain| format!("{service}.{namespace}{domain}"));
    within.into_iter().chain([service]).collect()
}

/// The working state for computing a [`Renewal`].
struct RenewalBuilder<'a> {
    cluster: &'a ValidatedCluster,
    security: &'a Security,
    migration: &'a TlsMigration,
    secrets: &'a TlsSecrets,
    now_s: i64,
    renewal: Renewal,
    /// Names of the Secrets that are still needed.
    needed_secrets: BTreeSet<String>,
}

impl RenewalBuilder<'_> {
    fn files(&self, secret: &str) -> Files {
        self.secrets
            .owned
            .get(secret)
            .map_or_default(|stored| stored.files.clone())
    }

    /// Declares the desired state of a Secret, and queues a write if the stored Secret differs.
    fn declare_secret(&mut self, mut write: SecretWrite) {
        write
            .annotations
            .insert(names::ISSUED_FOR.to_owned(), self.cluster.owner.uid.clone());
        self.needed_secrets.insert(write.name.clone());
        for file in [CERTIFICATE, PUBLIC_CERTIFICATE, "next.crt"] {
            if let Some(facts) = CertificateInfo::parse(&file_text(&write.files, file)) {
                self.renewal
                    .certificates
                    .insert(format!("{}/{file}", write.name), facts);
            }
        }
        let is_up_to_date = self.secrets.owned.get(&write.name).is_some_and(|stored| {
            let mut annotations = write.annotations.iter();
            stored.files == write.files
                && annotations.all(|(key, value)| stored.annotations.get(key) == Some(value))
        });
        if !is_up_to_date {
            self.renewal.writes.push(write);
        }
    }

    /// Loads or creates one of the operator's CAs, and advances its rotation. `file` is that CA's trust
    /// bundle in the nodes' Secret.
    fn rotate_ca(&mut self, name: String, file: &'static str) -> Result<RotatingCa, IssueError> {
        let (generation, now_s) = (self.security.ca.generation, self.now_s);
        let generate_ca = || issue::self_signed_ca(&name, now_s).map(Signer::root);
        let secret_files = self.files(&names::nodes_secret(&self.cluster.name));
        let mut ca = match self.secrets.owned.get(&name) {
            Some(stored) => RotatingCa::read(&stored.files, &stored.annotations),
            // If the CA's Secret was lost but its certificate is still in the members' trust bundle, replace
            // it through a normal rotation.
            None => match self.recover_trust_bundle(&secret_files, file) {
                recover_trust_bundle if recover_trust_bundle.is_empty() => {
                    RotatingCa::first(generate_ca()?, generation, now_s)
                }
                recover_trust_bundle => {
                    let lost = CertificatePair {
                        certificate: recover_trust_bundle,
                        key: String::new(),
                    };
                    RotatingCa::first(Signer::root(lost), generation, now_s)
                }
            },
        };
        let uses_current_ca =
            file == CLIENTS_CA || is_signed_by(&file_text(&secret_files, CERTIFICATE), &ca.current.root);
        let propagated = self.migration.propagated
            && file_text(&secret_files, file) == ca.trust_bundle()
            && (ca.old.is_empty() || uses_current_ca);
        let overlap_s = self.security.ca.overlap_s().unwrap_or(7 * DAY_S);
        // No wait is needed before a new client CA signs: only nodes verify client certificates, and they
        // report which trust bundle they have loaded.
        let trust_delay_s = if file == CLIENTS_CA { 0 } else { overlap_s };
        let phase = ca.advance_rotation(propagated, [trust_delay_s, overlap_s], now_s, |current| {
            let expires_s = CertificateInfo::parse(&current.current.pair.certificate)
                .map_or(0, |facts| facts.not_after_s);
            let replaced = current.signer().is_none()
                || (current.generation < generation && !self.cluster.spec.paused)
                || expires_s < now_s.saturating_add(CA_ROTATE_BEFORE_S);
            replaced.then(generate_ca).transpose()
        })?;
        self.renewal.is_rotation_overdue |= ca.is_rotation_overdue([trust_delay_s, overlap_s], now_s);
        let events = match phase {
            Some(RotationPhase::Started) => {
                ca.generation = generation;
                let message = format!(
                    "started rotating the CA in Secret {name}. Both CAs are trusted until the rotation \
                     completes"
                );
                Some(("CaRollStarted", message))
            }
            Some(RotationPhase::Completed) => Some((
                "CaRollCompleted",
                format!("finished rotating the CA in Secret {name}: the previous CA is no longer trusted"),
            )),
            Some(RotationPhase::Signing) | None => None,
        };
        let (files, annotations) = ca.write();
        self.declare_secret(SecretWrite {
            name,
            files,
            annotations,
            events: events.into_iter().collect(),
        });
        Ok(ca)
    }

    /// Recovers a CA's PEM trust bundle after the CA's own Secret was lost: from `file` in the nodes' Secret
    /// (`secret_files`), or for the peer CA from the operator's Secret. Returns an empty string if no copy
    /// exists.
    fn recover_trust_bundle(&self, secret_files: &Files, file: &str) -> String {
        match file_text(secret_files, file) {
            recover_trust_bundle if recover_trust_bundle.is_empty() && file == PEERS_CA => {
                file_text(&self.files(&names::operator_secret(&self.cluster.name)), "ca.crt")
            }
            recover_trust_bundle => recover_trust_bundle,
        }
    }

    /// Returns `current` if it is still usable, otherwise a newly issued certificate. The flag is true if the
    /// certificate is new.
    fn reuse_or_issue(
        &self,
        current: CertificatePair,
        profile: &CertificateProfile,
        ca: &RotatingCa,
    ) -> Result<(CertificatePair, bool), IssueError> {
        let facts = CertificateInfo::parse(&current.certificate).filter(|_| !current.key.is_empty());
        let signer = match (ca.signer(), &facts) {
            (Some(signer), Some(facts)) => {
                let fits = facts.names == profile.names
                    && !facts.is_renewal_due(self.now_s)
                    && is_signed_by(&current.certificate, &signer.certificate);
                if fits {
                    return Ok((current, false));
                }
                signer
            }
            (Some(signer), None) => signer,
            // The CA's key is lost. Keep the unexpired certificate until the next CA starts signing.
            (None, Some(facts)) if facts.not_after_s > self.now_s => return Ok((current, false)),
            (None, _) => ca.next.as_ref().map_or(&ca.current.pair, |next| &next.pair),
        };
        Ok((issue::certificate(profile, signer, self.now_s)?, true))
    }

    /// Computes the nodes' Secret: certificates, trust bundles and the security policy. `peers` is the CA of
    /// nodes, `clients` the CA of clients, and `public` the optional certificate for custom hostnames.
    /// `region_files` are added unchanged.
    fn nodes(
        &mut self,
        peers: &RotatingCa,
        clients: &RotatingCa,
        public: &CertificatePair,
        region_files: Files,
    ) -> Result<(), IssueError> {
        let name = names::nodes_secret(&self.cluster.name);
        let secret_files = self.files(&name);
        let profile = CertificateProfile {
            common_name: names::nodes_service(&self.cluster.name),
            names: node_names(self.cluster),
            server: true,
            client: true,
        };
        let before = self.secrets.policy(&self.cluster.name);
        let step_changed = before
            .as_ref()
            .is_none_or(|before| before.step != self.migration.step);
        let grants: Vec<nodes::Grant> = self.security.grants.iter().flatten().map(to_node_grant).collect();
        let changed = before.as_ref().is_none_or(|before| before.grants != grants);
        let current = CertificatePair {
            certificate: file_text(&secret_files, CERTIFICATE),
            key: file_text(&secret_files, KEY),
        };
        let (mut pair, renewed) = self.reuse_or_issue(current, &profile, peers)?;
        // Give every change of step or grants a unique revision. A node that reports this revision has then
        // applied this change, not an identical earlier state.
        if (step_changed || changed) && !renewed {
            pair.certificate = with_next_counter(&pair.certificate);
        }
        let previous_keys = before
            .as_ref()
            .map_or_else(TokenKeySet::default, |before| TokenKeySet {
                issuer: before.token_issuer.clone(),
                keys: before.token_keys.clone(),
                read_s: before.token_keys_read_s,
            });
        let tokens = previous_keys.merge(self.secrets.tokens.as_ref());
        let step = self.migration.step;
        let policy = Policy {
            step,
            audience: names::token_audience(&self.cluster.name, &self.cluster.namespace),
            namespace: self.cluster.namespace.clone(),
            token_issuer: tokens.issuer,
            token_keys: tokens.keys,
            token_keys_read_s: tokens.read_s,
            grants,
        };
        let policy_files = nodes::policy_files(&policy).map_err(|error| IssueError::Ca(error.to_string()))?;
        let texts = [
            (CERTIFICATE, &pair.certificate),
            (KEY, &pair.key),
            (PEERS_CA, &peers.trust_bundle()),
            (FULL_ACCESS, &self.required_uri(&secret_files)),
            (CLIENTS_CA, &clients.trust_bundle()),
            (PUBLIC_CERTIFICATE, &public.certificate),
            (PUBLIC_KEY, &public.key),
        ];
        let texts = texts.into_iter().filter(|(_, text)| !text.is_empty());
        let mut files: Files = texts
            .map(|(file, text)| (file.to_owned(), text.clone().into_bytes()))
            .collect();
        files.extend(policy_files.into_iter().chain(region_files));
        let mut events = Vec::new();
        if step_changed {
            events.push((
                "TlsStep",
                format!(
                    "the nodes advance to TLS step {}: {}",
                    step.name(),
                    describe_step(step)
                ),
            ));
        } else if renewed {
            events.push((
                "CertificateRenewed",
                "the nodes have a new certificate".to_owned(),
            ));
        }
        let stored = self.secrets.owned.get(&name);
        let grants_annotation = stored.and_then(|stored| stored.annotations.get(names::GRANTS_CHANGED));
        // Earlier operator releases did not set this annotation, and may have just changed the grants.
        let pending =
            changed || grants_annotation.is_none_or(|mark| mark == "true") && !self.migration.propagated;
        self.renewal.grants_applied = !pending;
        // Write empty values to clear these annotations, because an omitted annotation keeps its value.
        let annotations = [
            (
                names::PREVIOUS_STEP,
                self.migration.previous_step.map_or("", TlsStep::name),
            ),
            (names::GRANTS_CHANGED, if pending { "true" } else { "" }),
        ];
        let annotations = annotations.map(|(key, value)| (key.to_owned(), value.to_owned()));
        self.renewal.policy = Some(policy);
        self.declare_secret(SecretWrite {
            name,
            files,
            annotations: annotations.into(),
            events,
        });
        Ok(())
    }

    /// Returns the full-access URI, or an empty string while the operator or a node may still use a
    /// certificate of an earlier release. `stored` are the files in the nodes' Secret.
    fn required_uri(&self, stored: &Files) -> String {
        let uri = full_access_uri(self.cluster);
        let lacks_uri = |files: &Files| {
            CertificateInfo::parse(&file_text(files, CERTIFICATE))
                .is_some_and(|facts| !facts.names.contains(&uri))
        };
        let is_in_use =
            stored.is_empty() || self.migration.propagated || file_text(stored, FULL_ACCESS) == uri;
        let operator = self.files(&names::operator_secret(&self.cluster.name));
        if is_in_use && !lacks_uri(stored) && !lacks_uri(&operator) {
            uri
        } else {
            String::new()
        }
    }

    fn operator(&mut self, peers: &RotatingCa) -> Result<(), IssueError> {
        // Not `localhost`, which is the name that identifies a certificate as a node's.
        let common_name = "dynamo-operator".to_owned();
        let profile = CertificateProfile {
            names: [common_name.clone(), full_access_uri(self.cluster)].into(),
            common_name,
            server: false,
            client: true,
        };
        self.leaf(
            names::operator_secret(&self.cluster.name),
            &profile,
            peers,
            peers.trust_bundle(),
        )
    }

    fn client(&mut self, client: &str, clients: &RotatingCa) -> Result<(), IssueError> {
        let profile = CertificateProfile {
            common_name: client.to_owned(),
            client: true,
            ..CertificateProfile::default()
        };
        let trusted = self.renewal.trusted.clone();
        self.leaf(
            names::client_secret(&self.cluster.name, client),
            &profile,
            clients,
            trusted,
        )
    }

    /// Computes the Secret `name` with a certificate for the operator or a client, which is reused or newly
    /// issued by `ca`. `trusted` is the PEM bundle with which the certificate's holder verifies the nodes.
    fn leaf(
        &mut self,
        name: String,
        profile: &CertificateProfile,
        ca: &RotatingCa,
        trusted: String,
    ) -> Result<(), IssueError> {
        let secret_files = self.files(&name);
        let current = CertificatePair {
            certificate: file_text(&secret_files, "tls.crt"),
            key: file_text(&secret_files, "tls.key"),
        };
        let (pair, _) = self.reuse_or_issue(current, profile, ca)?;
        let texts = [
            ("tls.crt", pair.certificate),
            ("tls.key", pair.key),
            ("ca.crt", trusted),
        ];
        let files = texts
            .map(|(file, text)| (file.to_owned(), text.into_bytes()))
            .into();
        self.declare_secret(SecretWrite {
            name,
            files,
            ..SecretWrite::default()
        });
        Ok(())
    }
}

/// Prefixes the PEM certificate with an incremented counter, so that the text is unique while the certificate
/// is unchanged. Parsers ignore text before the certificate.
/// <https://www.rfc-editor.org/rfc/rfc7468#section-2>
fn with_next_counter(certificate: &str) -> String {
    let begins = certificate.find("-----BEGIN").unwrap_or(0);
    let (mark, certificate) = certificate.split_at(begins);
    let number: u64 = mark.trim().parse().unwrap_or(0);
    format!("{}\n{certificate}", number + 1)
}

fn to_node_grant(grant: &Grant) -> nodes::Grant {
    nodes::Grant {
        service_account: grant.service_account.clone(),
        certificate: grant.certificate.clone(),
        everyone: grant.everyone == Some(true),
        read: grant.read.clone(),
        write: grant.write.clone(),
        admin: grant.admin.clone(),
    }
}

fn describe_step(step: TlsStep) -> &'static str {
    match step {
        TlsStep::Accept => "they accept TLS and plaintext, and use plaintext with each other",
        TlsStep::Dial => "they accept TLS and plaintext, and use TLS with each other",
        TlsStep::Guard => "they require TLS from other nodes, and accept both TLS and plaintext clients",
        TlsStep::Require => "they refuse plaintext",
    }
}
