//! The TLS directories of the fake nodes. They are loaded with the real node's code, and verified with real
//! handshakes between nodes.

use std::{collections::BTreeMap, fmt, io, net::IpAddr, sync::Arc};

use dynamo_operator::{admin::Credentials, controller::certificates::CertificateInfo};
use dynamo_proto::admin::{PlaintextClient, SecurityStatus};
use dynamo_tls::{
    LoadedSecurity, connect,
    files::Files,
    nodes::{CERTIFICATE, PEER_NAME, TlsStep},
    rustls::{ClientConfig, pki_types::UnixTime, time_provider::TimeProvider},
    tokio_rustls::TlsAcceptor,
};

use crate::world::{Operator, World, now};

/// A node's TLS directory: the files last read, and the configuration in effect.
#[derive(Clone, Default)]
pub struct TlsDir {
    files: Files,
    loaded: Option<Arc<LoadedSecurity>>,
    rejected: String,
    /// Clients that connect to the node without TLS.
    pub(crate) plaintext_clients: Vec<PlaintextClient>,
}

/// The simulated clock, for certificate validation.
#[derive(Debug)]
struct Clock;

impl TimeProvider for Clock {
    fn current_time(&self) -> Option<UnixTime> {
        let seconds = u64::try_from(now().as_second()).unwrap();
        Some(UnixTime::since_unix_epoch(std::time::Duration::from_secs(
            seconds,
        )))
    }
}

impl fmt::Debug for TlsDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.loaded, f)
    }
}

impl TlsDir {
    /// Loads new directory contents. Invalid contents leave the previous configuration in effect.
    pub(crate) fn load(&mut self, files: &Files) {
        self.files.clone_from(files);
        match LoadedSecurity::new(files, &(Arc::new(Clock) as Arc<dyn TimeProvider>)) {
            Ok(loaded) => (self.loaded, self.rejected) = (Some(Arc::new(loaded)), String::new()),
            Err(reason) => self.rejected = reason.to_string(),
        }
    }

    /// Returns true if the directory contains exactly these files.
    pub(crate) fn has_files(&self, files: &Files) -> bool {
        self.files == *files
    }

    pub(crate) fn status(&self) -> SecurityStatus {
        let loaded = self.loaded.as_ref();
        let certificate = self.files.get(CERTIFICATE).cloned().unwrap_or_default();
        let info = CertificateInfo::parse(&String::from_utf8(certificate).unwrap());
        let step = loaded.map(|loaded| loaded.policy.step.name());
        SecurityStatus {
            revision: loaded.map_or_default(|loaded| loaded.revision.clone()),
            step: step.unwrap_or_default().into(),
            certificate_not_after_s: info.map_or(0, |info| u64::try_from(info.not_after_s).unwrap()),
            rejected: self.rejected.clone(),
            plaintext_connections: 0,
            tls_connections: 1,
            warning: String::new(),
            plaintext_clients: self.plaintext_clients.clone(),
        }
    }

    /// Returns the TLS rollout step in effect, or `None` if the directory has never been valid.
    pub(crate) fn step(&self) -> Option<TlsStep> {
        self.loaded.as_ref().map(|loaded| loaded.policy.step)
    }

    pub(crate) fn loaded(&self) -> Option<&Arc<LoadedSecurity>> {
        self.loaded.as_ref()
    }
}

/// Performs a mutual TLS handshake.
async fn handshake(client_config: &Arc<ClientConfig>, node: &LoadedSecurity) -> io::Result<()> {
    let (client_io, server_io) = tokio::io::duplex(1 << 16);
    let accept = TlsAcceptor::from(node.peer_server.clone()).accept(server_io);
    let (dialled, accepted) = tokio::join!(connect(client_config, PEER_NAME, client_io), accept);
    dialled?;
    accepted.map(drop)
}

/// Checks whether the operator can connect to a node. `dir` is `None` if the node has no TLS directory.
pub(crate) async fn try_connect(
    ip: IpAddr,
    dir: Option<&TlsDir>,
    credentials: Option<&Credentials>,
) -> ConnectOutcome {
    let dir = dir.and_then(|dir| dir.loaded.as_ref());
    let credentials = credentials.filter(|credentials| credentials.nodes.contains(&ip));
    match (credentials, dir) {
        (None, Some(dir)) if dir.policy.step == TlsStep::Require => {
            ConnectOutcome::Failed("the node rejects plaintext".into())
        }
        (None, _) => ConnectOutcome::Connected,
        (Some(credentials), None) if credentials.allow_plaintext => ConnectOutcome::Connected,
        (Some(_), None) => ConnectOutcome::NoTls,
        (Some(credentials), Some(dir)) => {
            let mut client_config = ClientConfig::clone(credentials.identity.tls());
            client_config.time_provider = Arc::new(Clock);
            match handshake(&Arc::new(client_config), dir).await {
                Ok(()) => ConnectOutcome::Connected,
                Err(reason) => ConnectOutcome::Failed(reason.to_string()),
            }
        }
    }
}

impl World {
    /// Alternates reconcile passes and kubelet turns until all nodes have reached `step` with the latest
    /// certificates and no work remains, or until the operator crashes. `None` means plaintext.
    pub async fn run_until_tls_step(&self, operator: &Operator, step: Option<TlsStep>) {
        for _ in 0..80 {
            let writes = operator.faults.writes().len();
            let _ = operator.reconcile(&self.get("demo").await).await;
            let is_idle = operator.faults.writes().len() == writes;
            let security = self.status("demo").await.security;
            let is_propagated =
                step.is_none() || security.is_some_and(|security| security.waits_for.is_empty());
            let has_reached_step =
                is_propagated && self.nodes.tls_steps().iter().all(|node_step| *node_step == step);
            if operator.faults.has_crashed() || is_idle && has_reached_step && self.is_settled().await {
                return;
            }
            self.kubelet.run_turn().await;
        }
        let status = self.status("demo").await;
        panic!(
            "the nodes' TLS steps are {:?}, expected {step:?}: {status:#?}",
            self.nodes.tls_steps()
        );
    }
}

/// The result of a connection attempt.
pub(crate) enum ConnectOutcome {
    Connected,
    Failed(String),
    /// The operator requires TLS, but the node does not have it configured.
    NoTls,
}

/// Describes each pair of nodes that cannot connect. Returns an empty list if all can.
pub(crate) async fn connection_failures(dirs: &BTreeMap<String, Option<TlsDir>>) -> Vec<String> {
    let mut failures = Vec::new();
    for (caller, from) in dirs {
        for (callee, to) in dirs.iter().filter(|(callee, _)| *callee != caller) {
            let (from, to) = (
                from.as_ref().and_then(TlsDir::loaded),
                to.as_ref().and_then(TlsDir::loaded),
            );
            let tls_dialer = from.filter(|from| from.policy.step != TlsStep::Accept);
            let reason = match (tls_dialer, to) {
                (None, Some(to)) if to.policy.step >= TlsStep::Guard => {
                    Some("the callee rejects plaintext".to_owned())
                }
                (None, _) => None,
                (Some(_), None) => Some("the callee has no TLS".to_owned()),
                (Some(from), Some(to)) if from.revision == to.revision => None,
                (Some(from), Some(to)) => handshake(&from.peer_client, to)
                    .await
                    .err()
                    .map(|error| error.to_string()),
            };
            failures.extend(reason.map(|reason| format!("{caller} cannot connect to {callee}: {reason}")));
        }
    }
    failures
}
