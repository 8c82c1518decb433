//! The folders of certificates of fake nodes: read as real nodes read them, and tried out on each other.

use std::{collections::BTreeMap, fmt, io, net::IpAddr, sync::Arc};

use dynamo_operator::{admin::Credentials, controller::certificates::Facts};
use dynamo_proto::admin::{PlaintextClient, SecurityStatus};
use dynamo_tls::{
    Loaded, connect,
    files::Files,
    nodes::{CERTIFICATE, PEER_NAME, TlsStep},
    rustls::{ClientConfig, pki_types::UnixTime, time_provider::TimeProvider},
    tokio_rustls::TlsAcceptor,
};

use crate::world::{Operator, World, now};

/// What a node has read, and what it goes by.
#[derive(Clone, Default)]
pub struct Folder {
    files: Files,
    loaded: Option<Arc<Loaded>>,
    rejected: String,
    /// Who comes to the node without TLS.
    pub(crate) plaintext_clients: Vec<PlaintextClient>,
}

/// The clock of tests.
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

impl fmt::Debug for Folder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.loaded, f)
    }
}

impl Folder {
    /// It holds something else now. A bad folder changes nothing.
    pub(crate) fn read(&mut self, files: &Files) {
        self.files.clone_from(files);
        match Loaded::new(files, &(Arc::new(Clock) as Arc<dyn TimeProvider>)) {
            Ok(loaded) => (self.loaded, self.rejected) = (Some(Arc::new(loaded)), String::new()),
            Err(why) => self.rejected = why.to_string(),
        }
    }

    /// It holds this.
    pub(crate) fn holds(&self, files: &Files) -> bool {
        self.files == *files
    }

    pub(crate) fn status(&self) -> SecurityStatus {
        let loaded = self.loaded.as_ref();
        let certificate = self.files.get(CERTIFICATE).cloned().unwrap_or_default();
        let facts = Facts::of(&String::from_utf8(certificate).unwrap());
        let step = loaded.map(|loaded| loaded.policy.step.name());
        SecurityStatus {
            revision: loaded.map(|loaded| loaded.revision.clone()).unwrap_or_default(),
            step: step.unwrap_or_default().into(),
            certificate_not_after_s: facts.map_or(0, |facts| u64::try_from(facts.not_after_s).unwrap()),
            rejected: self.rejected.clone(),
            plaintext_connections: 0,
            tls_connections: 1,
            plaintext_clients: self.plaintext_clients.clone(),
        }
    }

    /// The step that it goes by; `None` while it never had a good folder.
    pub(crate) fn step(&self) -> Option<TlsStep> {
        self.loaded.as_ref().map(|loaded| loaded.policy.step)
    }

    pub(crate) fn loaded(&self) -> Option<&Arc<Loaded>> {
        self.loaded.as_ref()
    }
}

/// A handshake, with a certificate at both ends.
async fn shake(dial: &Arc<ClientConfig>, node: &Loaded) -> io::Result<()> {
    let (here, there) = tokio::io::duplex(1 << 16);
    let accept = TlsAcceptor::from(node.peers.clone()).accept(there);
    let (dialled, accepted) = tokio::join!(connect(dial, PEER_NAME, here), accept);
    dialled?;
    accepted.map(drop)
}

/// The operator reaches a node with this folder, or none.
pub(crate) async fn admits(
    ip: IpAddr,
    folder: Option<&Folder>,
    credentials: Option<&Credentials>,
) -> Admitted {
    let folder = folder.and_then(|folder| folder.loaded.as_ref());
    let credentials = credentials.filter(|credentials| credentials.nodes.contains(&ip));
    match (credentials, folder) {
        (None, Some(folder)) if folder.policy.step == TlsStep::Require => {
            Admitted::No("it refuses plaintext".into())
        }
        (None, _) => Admitted::Yes,
        (Some(credentials), None) if credentials.plaintext_too => Admitted::Yes,
        (Some(_), None) => Admitted::NoTls,
        (Some(credentials), Some(folder)) => {
            let mut dial = ClientConfig::clone(credentials.own.tls());
            dial.time_provider = Arc::new(Clock);
            match shake(&Arc::new(dial), folder).await {
                Ok(()) => Admitted::Yes,
                Err(why) => Admitted::No(why.to_string()),
            }
        }
    }
}

impl World {
    /// Passes and turns of Kubernetes until all nodes go by this step and by the newest content, and nothing
    /// is left to do; or the operator is dead. `None` is plaintext.
    pub async fn reach(&self, operator: &Operator, step: Option<TlsStep>) {
        for _ in 0..80 {
            let writes = operator.faults.writes().len();
            let _ = operator.pass(&self.get("demo").await).await;
            let done = operator.faults.writes().len() == writes;
            let security = self.status("demo").await.security;
            let spread = step.is_none() || security.is_some_and(|security| security.waits_for.is_empty());
            let there = spread && self.nodes.steps().iter().all(|found| *found == step);
            if operator.faults.dead() || done && there && self.settled().await {
                return;
            }
            self.kubelet.turn().await;
        }
        let status = self.status("demo").await;
        panic!(
            "the nodes are at {:?} and not all at {step:?}: {status:#?}",
            self.nodes.steps()
        );
    }
}

/// What becomes of a call.
pub(crate) enum Admitted {
    Yes,
    No(String),
    /// The node speaks no TLS, and would have to.
    NoTls,
}

/// Who of these nodes could not speak to whom; empty if all can.
pub(crate) async fn misunderstandings(folders: &BTreeMap<String, Option<Folder>>) -> Vec<String> {
    let mut found = Vec::new();
    for (caller, from) in folders {
        for (called, to) in folders.iter().filter(|(called, _)| *called != caller) {
            let (from, to) = (
                from.as_ref().and_then(Folder::loaded),
                to.as_ref().and_then(Folder::loaded),
            );
            let dials = from.filter(|from| from.policy.step != TlsStep::Accept);
            let why = match (dials, to) {
                (None, Some(to)) if to.policy.step >= TlsStep::Guard => {
                    Some("it refuses plaintext".to_owned())
                }
                (None, _) => None,
                (Some(_), None) => Some("it speaks no TLS".to_owned()),
                (Some(from), Some(to)) if from.revision == to.revision => None,
                (Some(from), Some(to)) => shake(&from.dial, to).await.err().map(|error| error.to_string()),
            };
            found.extend(why.map(|why| format!("{caller} cannot speak to {called}: {why}")));
        }
    }
    found
}
