//! From what there is to the Secrets that are to be written, in the order in which they need each other.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use dynamo_tls::{
    files::Files,
    nodes::{
        self, CERTIFICATE, CLIENTS_CA, KEY, PEER_NAME, PEERS_CA, PUBLIC_CERTIFICATE, PUBLIC_KEY, Policy,
        TlsStep,
    },
};

use super::{
    DAY_S, Facts, Pair,
    authority::{Authority, Signer, Turn, text},
    issue::{self, IssueError, Purpose},
    signed_by,
    steps::{Way, Written},
    tokens::Tokens,
};
use crate::{
    controller::{names, observe::Observed, validate::ValidatedCluster},
    crd::{Grant, Security},
};

/// A CA is replaced when it has this long left: its certificates last as long.
const CA_ENDS_SOON_S: i64 = 365 * DAY_S;

/// A Secret.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Stored {
    /// Which one of its name.
    pub uid: String,
    pub resource_version: String,
    pub annotations: BTreeMap<String, String>,
    /// What it holds.
    pub files: Files,
}

/// No key gets into a log.
impl fmt::Debug for Stored {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let files: Vec<&String> = self.files.keys().collect();
        f.debug_struct("Stored")
            .field("annotations", &self.annotations)
            .field("files", &files)
            .finish_non_exhaustive()
    }
}

/// What there is.
#[derive(Clone, Debug, Default)]
pub struct Vault {
    /// Secrets that the operator made for this very DynamoCluster, by name.
    pub own: BTreeMap<String, Stored>,
    /// Those that it made for another one of this name: one that is gone, or that this one is a copy of.
    pub foreign: BTreeMap<String, Stored>,
    /// The user's Secrets that the spec names, as far as they are there.
    pub given: BTreeMap<String, Stored>,
    /// What the API server says about tokens, if it does.
    pub tokens: Option<Tokens>,
    /// The NetworkPolicy of an earlier operator is there. False: without it, the users' own policies would close what
    /// it opens, perhaps to clients or to the operator.
    pub earlier_policy: Option<bool>,
}

impl Vault {
    /// What is written for the nodes of this cluster.
    pub fn written(&self, cluster: &str) -> Option<Written> {
        let stored = self.own.get(&names::nodes_secret(cluster))?;
        let before = stored.annotations.get(names::STEP_BEFORE);
        Some(Written {
            revision: nodes::revision(&stored.files),
            step: self.policy(cluster)?.step,
            before: before.and_then(|name| TlsStep::named(name)),
        })
    }

    /// What that says of who may do what.
    pub fn policy(&self, cluster: &str) -> Option<Policy> {
        nodes::policy(&self.own.get(&names::nodes_secret(cluster))?.files).ok()
    }
}

/// What is to be written, and what became of it.
#[derive(Clone, Debug, Default)]
pub struct Renewal {
    /// The Secrets that are not as they should be, by name.
    pub writes: Vec<Write>,
    /// Own Secrets that nobody needs any more.
    pub obsolete: Vec<String>,
    /// What clients have to trust, as PEM.
    pub trusted: String,
    /// The certificates, by Secret and file.
    pub ends: BTreeMap<String, Facts>,
    /// What the user gave and cannot be used: why, for people.
    pub rejected: Option<String>,
    /// What the nodes are told.
    pub policy: Option<Policy>,
    /// Nobody goes by earlier grants any more.
    pub grants_hold: bool,
    /// The NetworkPolicy of an earlier operator protects nothing any more.
    pub policy_obsolete: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Write {
    pub name: String,
    /// What it is to hold.
    pub files: Files,
    /// The operator's annotations.
    pub annotations: BTreeMap<String, String>,
    /// What to tell when it is written: a word for programs, and a sentence for people.
    pub news: Vec<(&'static str, String)>,
}

/// Works out what a cluster needs now; `None` if it has nothing to do with TLS.
pub fn of(cluster: &ValidatedCluster, observed: &Observed) -> Option<Result<Renewal, IssueError>> {
    let (way, vault) = (
        cluster.way.as_ref().filter(|_| cluster.founded)?,
        observed.vault.as_ref()?,
    );
    let mut security = cluster.spec.security.clone().unwrap_or_default();
    if cluster.spec.paused {
        // Only time passes for it. What the spec asks for comes later.
        let grants = vault.policy(&cluster.name).map(|policy| policy.grants);
        security.grants = Some(grants.unwrap_or_default().into_iter().map(granted).collect());
    }
    let renewal = renew(cluster, &security, way, vault, observed.at.as_second());
    Some(renewal.map(|renewal| Renewal {
        policy_obsolete: vault.earlier_policy == Some(true) && !cluster.spec.paused && all_guard(observed),
        ..renewal
    }))
}

/// Every node that runs refuses other nodes without TLS.
fn all_guard(observed: &Observed) -> bool {
    let guards = |member: &String| {
        let report = observed
            .answers
            .get(member)
            .and_then(|answer| answer.as_ref().ok());
        let security = report.and_then(|report| report.security.as_ref());
        security.and_then(|told| TlsStep::named(&told.step)) >= Some(TlsStep::Guard)
    };
    !observed.pods.is_empty() && observed.pods.keys().all(guards)
}

/// Works out what a cluster with TLS needs now.
///
/// # Errors
/// If a certificate cannot be made.
pub fn renew(
    cluster: &ValidatedCluster,
    security: &Security,
    way: &Way,
    vault: &Vault,
    now_s: i64,
) -> Result<Renewal, IssueError> {
    let mut work = Work {
        cluster,
        security,
        way,
        vault,
        now_s,
        renewal: Renewal::default(),
        kept: BTreeSet::new(),
    };
    let peers = work.authority(names::ca_secret(&cluster.name), PEERS_CA)?;
    let clients = work.authority(names::clients_ca_secret(&cluster.name), CLIENTS_CA)?;
    let public = work.public()?;
    work.renewal.trusted = peers.trusted() + &public.root;
    work.nodes(&peers, &clients, &public.pair)?;
    work.operator(&peers)?;
    for grant in security.grants.iter().flatten() {
        if let Some(client) = &grant.certificate {
            work.client(client, &clients)?;
        }
    }
    let obsolete = vault.own.keys().filter(|name| !work.kept.contains(*name));
    if !cluster.spec.paused {
        work.renewal.obsolete = obsolete.cloned().collect();
    }
    Ok(work.renewal)
}

/// Every name that nodes are known by: those of their own Service, one by one and all together, and of the
/// clients' Service; and this machine, for `kubectl port-forward`.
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
    names.extend([PEER_NAME, "127.0.0.1", "::1"].map(ToOwned::to_owned));
    names
}

/// The clients' Service, as pods of this and of other namespaces call it.
/// <https://kubernetes.io/docs/concepts/services-networking/dns-pod-service/#namespaces-of-services>
pub(super) fn client_names(cluster: &ValidatedCluster) -> BTreeSet<String> {
    let (service, namespace) = (names::client_service(&cluster.name), &cluster.namespace);
    let within = ["", ".svc", ".svc.cluster.local"].map(|domain| format!("{service}.{namespace}{domain}"));
    within.into_iter().chain([service]).collect()
}

/// A renewal as it is worked out.
pub(super) struct Work<'a> {
    pub(super) cluster: &'a ValidatedCluster,
    pub(super) security: &'a Security,
    way: &'a Way,
    pub(super) vault: &'a Vault,
    pub(super) now_s: i64,
    pub(super) renewal: Renewal,
    /// Names of Secrets that are needed.
    kept: BTreeSet<String>,
}

impl Work<'_> {
    pub(super) fn files(&self, secret: &str) -> Files {
        self.vault
            .own
            .get(secret)
            .map(|stored| stored.files.clone())
            .unwrap_or_default()
    }

    /// The Secret is to be like this.
    pub(super) fn put(&mut self, mut write: Write) {
        write
            .annotations
            .insert(names::ISSUED_FOR.to_owned(), self.cluster.owner.uid.clone());
        self.kept.insert(write.name.clone());
        for file in [CERTIFICATE, PUBLIC_CERTIFICATE, "next.crt"] {
            if let Some(facts) = Facts::of(&text(&write.files, file)) {
                self.renewal.ends.insert(format!("{}/{file}", write.name), facts);
            }
        }
        let as_wanted = self.vault.own.get(&write.name).is_some_and(|stored| {
            let mut annotations = write.annotations.iter();
            stored.files == write.files
                && annotations.all(|(key, value)| stored.annotations.get(key) == Some(value))
        });
        if !as_wanted {
            self.renewal.writes.push(write);
        }
    }

    /// One of the operator's own CAs. `file` is where nodes read whom to trust for it.
    fn authority(&mut self, name: String, file: &'static str) -> Result<Authority, IssueError> {
        let (generation, now_s) = (self.security.ca.generation, self.now_s);
        let made = || issue::authority(&name, now_s).map(Signer::root);
        let folder = self.files(&names::nodes_secret(&self.cluster.name));
        let mut authority = match self.vault.own.get(&name) {
            Some(stored) => Authority::read(&stored.files, &stored.annotations),
            // Whom the members trust is still known: the next CA takes the place of the lost one as of any
            // other.
            None => match self.known(&folder, file) {
                known if known.is_empty() => Authority::first(made()?, generation, now_s),
                known => {
                    let lost = Pair {
                        certificate: known,
                        key: String::new(),
                    };
                    Authority::first(Signer::root(lost), generation, now_s)
                }
            },
        };
        let shown = file == CLIENTS_CA || signed_by(&text(&folder, CERTIFICATE), &authority.current.root);
        let spread = self.way.spread
            && text(&folder, file) == authority.trusted()
            && (authority.old.is_empty() || shown);
        let overlap_s = self.security.ca.overlap_s().unwrap_or(7 * DAY_S);
        // Clients' certificates are checked by nodes alone, which say whom they trust.
        let learn_s = if file == CLIENTS_CA { 0 } else { overlap_s };
        let turn = authority.turn(spread, [learn_s, overlap_s], now_s, |present| {
            let ends_s = Facts::of(&present.current.pair.certificate).map_or(0, |facts| facts.not_after_s);
            let replaced = present.signer().is_none()
                || (present.generation < generation && !self.cluster.spec.paused)
                || ends_s < now_s.saturating_add(CA_ENDS_SOON_S);
            replaced.then(made).transpose()
        })?;
        let news = match turn {
            Some(Turn::Begun) => {
                authority.generation = generation;
                let message = format!(
                    "a new CA takes the place of the one in Secret {name}. Until it signs, everybody is told to trust both"
                );
                Some(("CaRollStarted", message))
            }
            Some(Turn::Completed) => Some((
                "CaRollCompleted",
                format!("nobody trusts the CA any more that Secret {name} had before"),
            )),
            Some(Turn::Signs) | None => None,
        };
        let (files, annotations) = authority.write();
        self.put(Write {
            name,
            files,
            annotations,
            news: news.into_iter().collect(),
        });
        Ok(authority)
    }

    /// Whom the members trust, though the CA's own Secret is gone.
    fn known(&self, folder: &Files, file: &str) -> String {
        match text(folder, file) {
            known if known.is_empty() && file == PEERS_CA => {
                text(&self.files(&names::operator_secret(&self.cluster.name)), "ca.crt")
            }
            known => known,
        }
    }

    /// This certificate if it is still good, else another one; true if it is another one.
    pub(super) fn kept_or_new(
        &self,
        present: Pair,
        purpose: &Purpose,
        authority: &Authority,
    ) -> Result<(Pair, bool), IssueError> {
        let facts = Facts::of(&present.certificate).filter(|_| !present.key.is_empty());
        let signer = match (authority.signer(), &facts) {
            (Some(signer), Some(facts)) => {
                let fits = facts.names == purpose.names
                    && !facts.due(self.now_s)
                    && signed_by(&present.certificate, &signer.certificate);
                if fits {
                    return Ok((present, false));
                }
                signer
            }
            (Some(signer), None) => signer,
            // The key of the CA is lost. What it signed is good until the next one signs.
            (None, Some(facts)) if facts.not_after_s > self.now_s => return Ok((present, false)),
            (None, _) => authority
                .next
                .as_ref()
                .map_or(&authority.current.pair, |next| &next.pair),
        };
        Ok((issue::certificate(purpose, signer, self.now_s)?, true))
    }

    /// All that nodes need.
    fn nodes(&mut self, peers: &Authority, clients: &Authority, public: &Pair) -> Result<(), IssueError> {
        let name = names::nodes_secret(&self.cluster.name);
        let folder = self.files(&name);
        let purpose = Purpose {
            common_name: names::nodes_service(&self.cluster.name),
            names: node_names(self.cluster),
            server: true,
            client: true,
        };
        let before = self.vault.policy(&self.cluster.name);
        let moves = before.as_ref().is_none_or(|before| before.step != self.way.step);
        let grants: Vec<nodes::Grant> = self.security.grants.iter().flatten().map(grant).collect();
        let changed = before.as_ref().is_none_or(|before| before.grants != grants);
        let present = Pair {
            certificate: text(&folder, CERTIFICATE),
            key: text(&folder, KEY),
        };
        let (mut pair, renewed) = self.kept_or_new(present, &purpose, peers)?;
        // Every step has a revision of its own: a node that says that it knows that one has taken this step,
        // and has not only been at it earlier. The same holds for grants.
        if (moves || changed) && !renewed {
            pair.certificate = marked(&pair.certificate);
        }
        let known = before.as_ref().map_or_else(Tokens::default, |before| Tokens {
            issuer: before.token_issuer.clone(),
            keys: before.token_keys.clone(),
            read_s: before.token_keys_read_s,
        });
        let tokens = known.with(self.vault.tokens.as_ref());
        let step = self.way.step;
        let policy = Policy {
            step,
            audience: format!("dynamo.rs/{}/{}", self.cluster.namespace, self.cluster.name),
            namespace: self.cluster.namespace.clone(),
            token_issuer: tokens.issuer,
            token_keys: tokens.keys,
            token_keys_read_s: tokens.read_s,
            grants,
        };
        let said = nodes::policy_files(&policy).map_err(|error| IssueError::Ca(error.to_string()))?;
        let texts = [
            (CERTIFICATE, &pair.certificate),
            (KEY, &pair.key),
            (PEERS_CA, &peers.trusted()),
            (CLIENTS_CA, &clients.trusted()),
            (PUBLIC_CERTIFICATE, &public.certificate),
            (PUBLIC_KEY, &public.key),
        ];
        let texts = texts.into_iter().filter(|(_, text)| !text.is_empty());
        let mut files: Files = texts
            .map(|(file, text)| (file.to_owned(), text.clone().into_bytes()))
            .collect();
        files.extend(said);
        let mut news = Vec::new();
        if moves {
            news.push((
                "TlsStep",
                format!("the nodes take the step {}: {}", step.name(), meaning(step)),
            ));
        } else if renewed {
            news.push((
                "CertificateRenewed",
                "the nodes have a new certificate".to_owned(),
            ));
        }
        let stored = self.vault.own.get(&name);
        let marked = stored.and_then(|stored| stored.annotations.get(names::GRANTS_CHANGED));
        // An earlier operator has left no mark, and may have changed them a moment ago.
        let pending = changed || marked.is_none_or(|mark| mark == "true") && !self.way.spread;
        self.renewal.grants_hold = !pending;
        // An annotation that is left out stays as it is.
        let annotations = [
            (names::STEP_BEFORE, self.way.before.map_or("", TlsStep::name)),
            (names::GRANTS_CHANGED, if pending { "true" } else { "" }),
        ];
        let annotations = annotations.map(|(key, value)| (key.to_owned(), value.to_owned()));
        self.renewal.policy = Some(policy);
        self.put(Write {
            name,
            files,
            annotations: annotations.into(),
            news,
        });
        Ok(())
    }

    fn operator(&mut self, peers: &Authority) -> Result<(), IssueError> {
        // Not `localhost`: that is what nodes know each other by.
        let common_name = "dynamo-operator".to_owned();
        let purpose = Purpose {
            names: [common_name.clone()].into(),
            common_name,
            server: false,
            client: true,
        };
        self.leaf(
            names::operator_secret(&self.cluster.name),
            &purpose,
            peers,
            peers.trusted(),
        )
    }

    fn client(&mut self, client: &str, clients: &Authority) -> Result<(), IssueError> {
        let purpose = Purpose {
            common_name: client.to_owned(),
            client: true,
            ..Purpose::default()
        };
        let trusted = self.renewal.trusted.clone();
        self.leaf(
            names::client_secret(&self.cluster.name, client),
            &purpose,
            clients,
            trusted,
        )
    }

    /// A Secret with a certificate, and with whom its owner has to trust.
    fn leaf(
        &mut self,
        name: String,
        purpose: &Purpose,
        authority: &Authority,
        trusted: String,
    ) -> Result<(), IssueError> {
        let folder = self.files(&name);
        let present = Pair {
            certificate: text(&folder, "tls.crt"),
            key: text(&folder, "tls.key"),
        };
        let (pair, _) = self.kept_or_new(present, purpose, authority)?;
        let texts = [
            ("tls.crt", pair.certificate),
            ("tls.key", pair.key),
            ("ca.crt", trusted),
        ];
        let files = texts
            .map(|(file, text)| (file.to_owned(), text.into_bytes()))
            .into();
        self.put(Write {
            name,
            files,
            ..Write::default()
        });
        Ok(())
    }
}

/// The same certificate in a text that was never written before. What stands in front of a certificate is no
/// part of it. <https://www.rfc-editor.org/rfc/rfc7468#section-2>
fn marked(certificate: &str) -> String {
    let begins = certificate.find("-----BEGIN").unwrap_or(0);
    let (mark, certificate) = certificate.split_at(begins);
    let number: u64 = mark.trim().parse().unwrap_or(0);
    format!("{}\n{certificate}", number + 1)
}

fn grant(grant: &Grant) -> nodes::Grant {
    nodes::Grant {
        service_account: grant.service_account.clone(),
        certificate: grant.certificate.clone(),
        everyone: grant.everyone == Some(true),
        read: grant.read.clone(),
        write: grant.write.clone(),
        admin: grant.admin.clone(),
    }
}

/// As the spec had it.
pub(super) fn granted(grant: nodes::Grant) -> Grant {
    Grant {
        service_account: grant.service_account,
        certificate: grant.certificate,
        everyone: grant.everyone.then_some(true),
        read: grant.read,
        write: grant.write,
        admin: grant.admin,
    }
}

fn meaning(step: TlsStep) -> &'static str {
    match step {
        TlsStep::Accept => "they take TLS and plaintext, and speak plaintext to each other",
        TlsStep::Dial => "they take TLS and plaintext, and speak TLS to each other",
        TlsStep::Guard => "they refuse other nodes without TLS, and take clients with it and without",
        TlsStep::Require => "they refuse plaintext",
    }
}
