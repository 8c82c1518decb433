//! TLS configuration, authentication and authorization, loaded from the security directory
//! (`--security-dir`). Without that directory, there is no authentication and every request is allowed.
//!
//! ```text
//!   directory ─▶ poll every 2 s ─▶ SecurityRevision: certificates, grants, token signing keys
//!                                     ▲                ▲
//!   net: TLS handshake ───────────────┘                │
//!   api: authorization ─▶ Requester ───────────────────┘
//! ```

mod expiry;

mod full_access;

mod requester;

mod plaintext;

mod regions;

pub(crate) mod tls_marker;

mod token;

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::Context as _;
use arc_swap::ArcSwapOption;
use dynamo_clock as clock;
use dynamo_core::{
    access::{Access, Caller, Right},
    health::CERTIFICATE_WARNING_S,
};
use dynamo_proto::admin::SecurityStatus;
use dynamo_tls::{
    LoadedSecurity,
    files::{self, Files},
    nodes::{CERTIFICATE, Grant, POLICY, PUBLIC_CERTIFICATE, Policy, TlsStep, revision},
    regions::LIST,
    rustls::{self, ClientConfig, ServerConfig, pki_types::UnixTime, time_provider::TimeProvider},
};
use parking_lot::Mutex;
use x509_parser::{
    certificate::X509Certificate, extensions::ParsedExtension, oid_registry::OID_SIG_ED25519,
    prelude::FromDer as _,
};

use crate::telemetry::security::SecurityMetrics;
use expiry::{chain_not_after_s, not_after_s, public_not_before_s, server_not_after_s};
use full_access::FullAccess;
use plaintext::PlaintextClients;
use token::Tokens;

pub(crate) use regions::{RegionEndpoint, RegionSettings};
pub(crate) use requester::{RemoteEnd, Requester};

/// The polling interval of the security directory. File system notifications can get lost:
/// <https://github.com/linkerd/linkerd2/issues/15109>.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A node's TLS, authentication and authorization state.
pub(crate) struct Security {
    /// The security directory. If `None`, every request is allowed.
    dir: Option<PathBuf>,
    current: ArcSwapOption<SecurityRevision>,
    /// The reason why the last reload of the security directory failed, which left the previous configuration
    /// in effect. Empty if the reload succeeded.
    rejected: Mutex<String>,
    revisions: AtomicU64,
    plaintext_clients: Arc<PlaintextClients>,
    is_plaintext_unconfirmed: AtomicBool,
    pub(crate) metrics: SecurityMetrics,
}

/// One parsed version of the security directory's content.
struct SecurityRevision {
    /// Numbers the versions of the security directory that this process has loaded. A change invalidates the
    /// cached identities of callers.
    number: u64,
    loaded: LoadedSecurity,
    access: Access,
    full_access: FullAccess,
    tokens: Tokens,
    not_after_s: u64,
    /// The expiries of the node's own chain and of the public chain, in Unix seconds.
    own_not_after_s: Option<u64>,
    public_not_after_s: Option<u64>,
    /// The start of the public certificate's validity in Unix seconds, if there is such a certificate.
    public_not_before_s: Option<u64>,
    warnings: Vec<String>,
    regions: Option<Arc<RegionSettings>>,
}

/// A port that accepts TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Port {
    Clients,
    Peers,
    Administrators,
    Regions,
}

impl Port {
    /// Returns the label for logs and metrics.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Clients => "clients",
            Self::Peers => "peers",
            Self::Administrators => "administrators",
            Self::Regions => "regions",
        }
    }
}

impl Security {
    /// Loads the security directory. With `None`, security is disabled.
    ///
    /// # Errors
    /// If the directory is unreadable or invalid. The node must not start in that case, because it would
    /// accept every client.
    pub(crate) fn open(dir: Option<&Path>) -> anyhow::Result<Arc<Self>> {
        let security = Self {
            dir: dir.map(ToOwned::to_owned),
            current: ArcSwapOption::empty(),
            rejected: Mutex::default(),
            revisions: AtomicU64::new(0),
            plaintext_clients: Arc::default(),
            is_plaintext_unconfirmed: AtomicBool::new(false),
            metrics: SecurityMetrics::new()?,
        };
        if let Some(dir) = dir {
            let read = files::read(dir, |_| true).map_err(anyhow::Error::from);
            let revision = read.and_then(|files| security.parse_revision(&files));
            let revision =
                revision.with_context(|| format!("cannot load the security directory {}", dir.display()))?;
            security.current.store(Some(Arc::new(revision)));
        }
        Ok(Arc::new(security))
    }

    /// Returns true if a security directory is configured.
    pub(crate) fn is_enabled(&self) -> bool {
        self.dir.is_some()
    }

    /// Records that the node starts without a security directory, and does not know whether its cluster requires TLS.
    pub(crate) fn mark_plaintext_unconfirmed(&self) {
        self.is_plaintext_unconfirmed.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_plaintext_unconfirmed(&self) -> bool {
        self.is_plaintext_unconfirmed.load(Ordering::Relaxed)
    }

    /// Records in `data_dir` whether the cluster requires TLS. Blocks on disk I/O.
    pub(crate) fn update_marker(&self, data_dir: &Path) {
        if let Some(revision) = self.current.load_full() {
            tls_marker::update(data_dir, revision.loaded.policy.step >= TlsStep::Guard);
        }
    }

    /// Reloads the security directory periodically, and calls `on_reload` after each change. Returns at once
    /// if there is no such directory.
    pub(crate) async fn reload_periodically(self: Arc<Self>, data_dir: PathBuf, on_reload: impl Fn()) {
        while self.is_enabled() {
            tokio::time::sleep(clock::until_next_tick(POLL_INTERVAL)).await;
            let security = Arc::clone(&self);
            let reloaded = tokio::task::spawn_blocking(move || security.reload());
            if reloaded.await.unwrap_or(false) {
                on_reload();
                // Not awaited, so that a hung data disk does not stop the reloads.
                let (security, data_dir) = (Arc::clone(&self), data_dir.clone());
                tokio::task::spawn_blocking(move || security.update_marker(&data_dir));
            }
        }
    }

    /// Reloads the security directory. Returns true if a new revision took effect.
    fn reload(&self) -> bool {
        let Some(dir) = &self.dir else {
            return false;
        };
        let read = files::read(dir, |_| true).map_err(anyhow::Error::from);
        let changed = read.and_then(|files| {
            let current = self.current.load();
            let current = current.as_ref().map(|current| current.loaded.revision.as_str());
            let changed = current != Some(&revision(&files));
            changed.then(|| self.parse_revision(&files)).transpose()
        });
        let mut rejected = self.rejected.lock();
        match changed {
            Ok(changed) => {
                rejected.clear();
                let Some(revision) = changed else {
                    return false;
                };
                tracing::info!(
                    revision = revision.loaded.revision,
                    step = revision.loaded.policy.step.name(),
                    "reloaded the security directory"
                );
                self.current.store(Some(Arc::new(revision)));
                true
            }
            Err(error) => {
                let reason = format!("{error:#}");
                if *rejected != reason {
                    tracing::error!(
                        reason,
                        "failed to reload the security directory; keeping the previous configuration"
                    );
                    *rejected = reason;
                }
                false
            }
        }
    }

    fn parse_revision(&self, files: &Files) -> anyhow::Result<SecurityRevision> {
        let clock: Arc<dyn TimeProvider> = Arc::new(CertificateClock);
        let loaded = LoadedSecurity::new(files, &clock)?;
        let regions = loaded.regions.as_ref();
        let regions = regions.map(|list| RegionSettings::new(list, Some(&loaded.region_clients)));
        let tokens = Tokens::of(&loaded.policy).context(POLICY)?;
        let full_access = FullAccess::load(files, loaded.chain.first().context(CERTIFICATE)?)?;
        let parsed = SecurityRevision {
            number: self.revisions.fetch_add(1, Ordering::Relaxed),
            access: access(&loaded.policy).context(POLICY)?,
            not_after_s: server_not_after_s(files, now_s())?,
            own_not_after_s: expiry::file_not_after_s(files, CERTIFICATE, now_s()),
            public_not_after_s: expiry::file_not_after_s(files, PUBLIC_CERTIFICATE, now_s()),
            regions: regions.transpose().context(LIST)?.map(Arc::new),
            public_not_before_s: public_not_before_s(files),
            warnings: certificate_warnings(files)
                .into_iter()
                .chain(full_access.warning())
                .chain(tokens.warning())
                .collect(),
            full_access,
            tokens,
            loaded,
        };
        for warning in &parsed.warnings {
            tracing::warn!("{warning}");
        }
        Ok(parsed)
    }

    /// Returns the TLS server configuration for `port`, or `None` if security is disabled.
    pub(crate) fn server_config(&self, port: Port) -> Option<Arc<ServerConfig>> {
        let revision = self.current.load();
        let loaded = &revision.as_ref()?.loaded;
        Some(Arc::clone(match port {
            Port::Peers => &loaded.peer_server,
            Port::Clients | Port::Administrators => &loaded.public_server,
            Port::Regions => &loaded.region_port.as_ref()?.server,
        }))
    }

    /// Returns true if every client that accepts this node as `name` also accepts it as `alias`.
    pub(crate) fn can_serve_alias(&self, name: &str, alias: &str) -> bool {
        let revision = self.current.load_full();
        revision.is_none_or(|revision| revision.loaded.can_serve_alias(name, alias))
    }

    /// Returns the region list, or `None` if the security directory has none.
    pub(crate) fn regions(&self) -> Option<Arc<RegionSettings>> {
        self.current.load().as_ref()?.regions.clone()
    }

    /// Returns the expiry of the region port's certificate in Unix seconds, if there is one.
    pub(crate) fn region_not_after_s(&self) -> Option<u64> {
        let revision = self.current.load();
        not_after_s(&revision.as_ref()?.loaded.region_port.as_ref()?.certificate).ok()
    }

    /// Returns the TLS client configuration for connecting to peers, or `None` if plaintext is to be used.
    pub(crate) fn client_config(&self) -> Option<Arc<ClientConfig>> {
        let revision = self.current.load();
        let loaded = &revision.as_ref()?.loaded;
        (loaded.policy.step >= TlsStep::Dial).then(|| Arc::clone(&loaded.peer_client))
    }

    /// Returns the reason why the last reload of the security directory failed, if it did.
    pub(crate) fn reload_error(&self) -> Option<String> {
        Some(self.rejected.lock().clone()).filter(|reason| !reason.is_empty())
    }

    /// Returns true if the node's own certificate has expired, and peers connect with TLS.
    pub(crate) fn is_certificate_expired(&self) -> bool {
        self.current.load().as_ref().is_some_and(|revision| {
            revision.loaded.policy.step >= TlsStep::Dial
                && revision.own_not_after_s.is_some_and(|end_s| end_s < now_s())
        })
    }

    pub(crate) fn is_public_certificate_expired(&self) -> bool {
        let revision = self.current.load();
        let not_after_s = revision.as_ref().and_then(|revision| revision.public_not_after_s);
        not_after_s.is_some_and(|end_s| end_s < now_s())
    }

    /// Returns the earliest expiry of the node's certificates and its CA in Unix seconds, if it is near or past.
    pub(crate) fn expiring_at_s(&self) -> Option<u64> {
        let not_after_s = self.current.load().as_ref()?.not_after_s;
        (not_after_s < now_s() + CERTIFICATE_WARNING_S).then_some(not_after_s)
    }

    /// Returns the status for the admin API, or `None` if security is disabled. `address` is the `HOST:PORT` that
    /// this node advertises to clients.
    pub(crate) fn status(&self, address: &str) -> Option<SecurityStatus> {
        let revision = self.current.load();
        let revision = revision.as_ref()?;
        let mut warnings = revision.warnings.clone();
        if revision.public_not_before_s > Some(now_s()) {
            warnings.push(format!(
                "{PUBLIC_CERTIFICATE} is not valid yet, so clients reject it"
            ));
        }
        // Clients that learn an IP address from the ring verify the name of their endpoint.
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        if address.parse::<SocketAddr>().is_err() && !revision.loaded.can_serve_alias(host, host) {
            warnings.push(format!(
                "{CERTIFICATE} is not valid for the advertised name {host}, so clients that use that name cannot \
                 connect"
            ));
        }
        Some(SecurityStatus {
            revision: revision.loaded.revision.clone(),
            step: revision.loaded.policy.step.name().to_owned(),
            certificate_not_after_s: revision.not_after_s,
            rejected: self.rejected.lock().clone(),
            plaintext_connections: self.metrics.plaintext.get().max(0).unsigned_abs(),
            tls_connections: self.metrics.tls.get().max(0).unsigned_abs(),
            plaintext_clients: self.plaintext_clients.list(),
            warning: warnings.join(". "),
        })
    }

    /// Returns the security metrics in Prometheus' text format, or an empty string if security is disabled.
    ///
    /// # Errors
    /// If the metrics cannot be encoded.
    pub(crate) fn encode_metrics(&self) -> anyhow::Result<String> {
        let revision = self.current.load();
        let Some(revision) = revision.as_ref() else {
            return Ok(String::new());
        };
        let read_s = revision.loaded.policy.token_keys_read_s;
        let keys_age_s = (read_s > 0).then(|| now_s().saturating_sub(read_s));
        self.metrics.encode(revision.not_after_s, keys_age_s)
    }
}

/// Returns warnings about certificate files that load, but trust less than they appear to, or lock out a
/// client library.
fn certificate_warnings(files: &Files) -> Vec<String> {
    let parse = |name: &str| files::parse_certificates(files, name).unwrap_or_default();
    let mut warnings = Vec::new();
    for name in [CERTIFICATE, PUBLIC_CERTIFICATE] {
        if parse(name).first().is_some_and(|leaf| has_ed25519_key(leaf)) {
            warnings.push(format!(
                "{name} has an Ed25519 key, so the Python client cannot connect; use an ECDSA P-256, ECDSA \
                 P-384 or RSA key"
            ));
        }
    }
    // The parser skips a block with an unknown label, or whose marker does not start a line (`read` in
    // `pem.rs` of rustls-pki-types).
    for (name, content) in files {
        let text = String::from_utf8_lossy(content);
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        let markers = lines.filter(|line| line.contains("-----BEGIN ") && line.contains("CERTIFICATE-----"));
        if (1..markers.count()).contains(&parse(name).len()) {
            warnings.push(format!(
                "a certificate in {name} is ignored; each must start with -----BEGIN CERTIFICATE----- on its \
                 own line, without indentation or a byte order mark"
            ));
        }
    }
    warnings
}

fn has_ed25519_key(certificate: &[u8]) -> bool {
    X509Certificate::from_der(certificate)
        .is_ok_and(|(_, certificate)| certificate.public_key().algorithm.algorithm == OID_SIG_ED25519)
}

/// Returns true if `certificate` names `ca` as its issuer, also by key identifier if both have one. Does not
/// verify the signature.
fn has_issuer(certificate: &[u8], ca: &[u8]) -> bool {
    let (Ok((_, certificate)), Ok((_, ca))) = (
        X509Certificate::from_der(certificate),
        X509Certificate::from_der(ca),
    ) else {
        return false;
    };
    let issuer_id =
        certificate
            .extensions()
            .iter()
            .find_map(|extension| match extension.parsed_extension() {
                ParsedExtension::AuthorityKeyIdentifier(authority) => {
                    authority.key_identifier.as_ref().map(|id| id.0)
                }
                _ => None,
            });
    let ca_id = ca
        .extensions()
        .iter()
        .find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0),
            _ => None,
        });
    certificate.issuer().as_raw() == ca.subject().as_raw()
        && (issuer_id.is_none() || ca_id.is_none() || issuer_id == ca_id)
}

/// Builds the access control list from the policy's grants.
fn access(policy: &Policy) -> anyhow::Result<Access> {
    let mut access = Access::default();
    for (index, grant) in policy.grants.iter().enumerate() {
        let caller = match grant {
            Grant {
                service_account: Some(name),
                certificate: None,
                everyone: false,
                ..
            } => {
                let (namespace, name) = name.split_once('/').unwrap_or((&policy.namespace, name));
                Some(Caller::ServiceAccount {
                    namespace: namespace.to_owned(),
                    name: name.to_owned(),
                })
            }
            Grant {
                service_account: None,
                certificate: Some(name),
                everyone: false,
                ..
            } => Some(Caller::Certificate(name.clone())),
            Grant {
                service_account: None,
                certificate: None,
                everyone: true,
                ..
            } => None,
            _ => anyhow::bail!(
                "grant {} must have exactly one of serviceAccount, certificate and everyone",
                index + 1
            ),
        };
        let rights = [
            (Right::Read, &grant.read),
            (Right::Write, &grant.write),
            (Right::Admin, &grant.admin),
        ];
        for (right, buckets) in rights {
            access.grant(caller.clone(), right, buckets);
        }
    }
    Ok(access)
}

/// Provides the node's clock to rustls for certificate validation.
#[derive(Debug)]
struct CertificateClock;

impl TimeProvider for CertificateClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(now())
    }
}

fn now() -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_millis(clock::wall_ms()))
}

fn now_s() -> u64 {
    now().as_secs()
}

/// Returns the metric label for a failed handshake: `refused` for a TLS error, `broken` for an I/O error.
pub(crate) fn handshake_outcome(error: &std::io::Error) -> &'static str {
    let inner = error
        .get_ref()
        .and_then(|inner| inner.downcast_ref::<rustls::Error>());
    if inner.is_some() { "refused" } else { "broken" }
}

#[cfg(test)]
mod tests {
    use dynamo_core::access::{AccessDecision, Action};
    use dynamo_tls::nodes::PEERS_CA;

    use super::*;

    fn policy(grants: &str) -> Policy {
        let text =
            format!(r#"{{"step": "require", "audience": "a", "namespace": "shop", "grants": {grants}}}"#);
        serde_json::from_str(&text).unwrap()
    }

    #[test]
    fn service_account_without_namespace_defaults_to_the_cluster_namespace() {
        let access = access(&policy(
            r#"[{"serviceAccount": "cart", "read": ["a"]}, {"serviceAccount": "ops/cart", "read": ["b"]}]"#,
        ));
        let access = access.unwrap();
        for (namespace, granted, other) in [("shop", "a", "b"), ("ops", "b", "a")] {
            let caller = Caller::ServiceAccount {
                namespace: namespace.to_owned(),
                name: "cart".to_owned(),
            };
            let decide = |bucket| access.authorize(Some(&caller), Action::Bucket(Right::Read, bucket));
            assert_eq!(
                (decide(granted), decide(other)),
                (AccessDecision::Granted, AccessDecision::Denied)
            );
        }
    }

    #[test]
    fn chain_expires_with_its_earliest_usable_certificate() {
        let key = rcgen::KeyPair::generate().unwrap();
        for years in [[2040, 2030], [2030, 2040], [2030, 2000]] {
            let chain = years.map(|year| {
                let mut params = rcgen::CertificateParams::default();
                params.not_after = rcgen::date_time_ymd(year, 1, 1);
                params.self_signed(&key).unwrap().der().clone()
            });
            let (start_of_2020_s, expected_s) = (1_577_836_800, 1_893_456_000);
            assert_eq!(chain_not_after_s(&chain, start_of_2020_s).unwrap(), expected_s);
        }
    }

    #[test]
    fn reported_expiry_covers_the_issuing_ca_and_the_public_certificate() {
        let key = rcgen::KeyPair::generate().unwrap();
        let pem = |name: &str, year: i32| {
            let mut params = rcgen::CertificateParams::default();
            params.distinguished_name.push(rcgen::DnType::CommonName, name);
            params.not_after = rcgen::date_time_ymd(year, 1, 1);
            params.self_signed(&key).unwrap().pem()
        };
        for [own, ca, public] in [[2030, 2040, 2040], [2040, 2030, 2040], [2040, 2040, 2030]] {
            let bundle = [pem("a", 2025), pem("a", ca), pem("unused", 2050)].concat();
            let files = [
                (CERTIFICATE, pem("a", own)),
                (PEERS_CA, bundle),
                (PUBLIC_CERTIFICATE, pem("b", public)),
            ];
            let files = Files::from(files.map(|(name, text)| (name.to_owned(), text.into_bytes())));
            assert_eq!(server_not_after_s(&files, 0).unwrap(), 1_893_456_000);
        }
    }

    /// Returns a root that expires at the start of `year`, its intermediate, and a leaf, as PEM.
    fn hierarchy(year: i32) -> [String; 3] {
        let mut issuer: Option<rcgen::Issuer<'static, rcgen::KeyPair>> = None;
        [("root", year), ("intermediate", 2050), ("leaf", 2050)].map(|(name, year)| {
            let key = rcgen::KeyPair::generate().unwrap();
            let mut params = rcgen::CertificateParams::default();
            params.distinguished_name.push(rcgen::DnType::CommonName, name);
            params.not_after = rcgen::date_time_ymd(year, 1, 1);
            params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            params.use_authority_key_identifier_extension = true;
            let certificate = match &issuer {
                Some(issuer) => params.signed_by(&key, issuer),
                None => params.self_signed(&key),
            };
            issuer = Some(rcgen::Issuer::new(params, key));
            certificate.unwrap().pem()
        })
    }

    fn directory(files: &[(&str, &str)]) -> Files {
        files
            .iter()
            .map(|&(name, text)| (name.to_owned(), text.into()))
            .collect()
    }

    #[test]
    fn expired_issuer_is_reported_despite_a_namesake_or_a_valid_leaf() {
        let ([old_ca, old, _], [new_ca, new, _]) = (hierarchy(2030), hierarchy(2040));
        let (bundle, public) = (format!("{old_ca}{new_ca}"), format!("{old}{old_ca}"));
        for files in [
            directory(&[(CERTIFICATE, &old), (PEERS_CA, &bundle)]),
            directory(&[
                (CERTIFICATE, &new),
                (PEERS_CA, &new_ca),
                (PUBLIC_CERTIFICATE, &public),
            ]),
        ] {
            assert_eq!(server_not_after_s(&files, 1_900_000_000).unwrap(), 1_893_456_000);
        }
    }

    #[test]
    fn skipped_certificates_cause_warnings() {
        let [root, issuer, leaf] = hierarchy(2040);
        let chain = format!("{leaf}{issuer}{root}");
        let warnings =
            |cas: &str| certificate_warnings(&directory(&[(CERTIFICATE, &chain), (PEERS_CA, cas)]));
        assert!(warnings(&issuer).is_empty());
        for separator in ["", "\n ", "\n\u{feff}"] {
            let bundle = [issuer.trim(), root.as_str()].join(separator);
            assert!(
                warnings(&bundle)[0].contains("ca.crt is ignored"),
                "{separator:?}"
            );
        }
        let public = directory(&[(PUBLIC_CERTIFICATE, &chain)]);
        assert_eq!(
            public_not_before_s(&public),
            Some(157_766_400),
            "rcgen's default, 1975"
        );
    }

    #[test]
    fn key_type_that_a_client_cannot_use_causes_a_warning() {
        for name in [CERTIFICATE, PUBLIC_CERTIFICATE] {
            let warnings = |algorithm| {
                let key = rcgen::KeyPair::generate_for(algorithm).unwrap();
                let certificate = rcgen::CertificateParams::default().self_signed(&key).unwrap();
                certificate_warnings(&directory(&[(name, &certificate.pem())]))
            };
            assert!(warnings(&rcgen::PKCS_ECDSA_P384_SHA384).is_empty());
            assert!(warnings(&rcgen::PKCS_ED25519)[0].starts_with(&format!("{name} has an Ed25519 key")));
        }
    }

    #[test]
    fn grant_must_have_exactly_one_subject() {
        for grant in [r"{}", r#"{"everyone": true, "certificate": "a"}"#] {
            let error = access(&policy(&format!("[{{\"everyone\": true}}, {grant}]"))).unwrap_err();
            assert!(error.to_string().starts_with("grant 2 must have"), "{error}");
        }
    }
}
