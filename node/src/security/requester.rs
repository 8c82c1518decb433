//! The sender of a request: what its connection and its call prove, by the current certificates and keys.

use std::{net::IpAddr, sync::Arc};

use arc_swap::ArcSwapOption;
use dynamo_core::access::{AccessDecision, Action, Caller, denial};
use dynamo_tls::{Signer, nodes::TlsStep, rustls::pki_types::CertificateDer};
use prometheus::IntGauge;
use tonic::{
    Request,
    codegen::http::{self, Extensions, HeaderMap, HeaderValue, header::AUTHORIZATION},
};
use x509_parser::{certificate::X509Certificate, prelude::FromDer as _};

use super::{Revision, Security, now, now_s, plaintext::PlaintextConnection};
use crate::{
    failure::{Failure, Reason},
    net::ConnectionInfo,
};

/// The other end of a connection.
pub(crate) struct RemoteEnd {
    tls: bool,
    /// The certificate that it has shown, and those between it and its signer.
    chain: Vec<CertificateDer<'static>>,
    /// The last caller, so that signatures are not checked for every request.
    last: ArcSwapOption<CachedPrincipal>,
    /// Counts it while the connection lives.
    open: IntGauge,
    /// Says who comes without TLS.
    _visit: Option<PlaintextConnection>,
}

/// A caller's identity, until it expires or the security folder changes.
struct CachedPrincipal {
    revision: u64,
    authorization: Option<HeaderValue>,
    until_s: u64,
    who: Principal,
}

enum Principal {
    /// A node, or the operator.
    Peer,
    Caller(Caller),
    Nobody,
}

/// The sender of a call, or of all that comes on a stream.
#[derive(Clone)]
pub(crate) struct Requester {
    /// None without a security folder.
    other: Option<Arc<RemoteEnd>>,
    authorization: Option<HeaderValue>,
}

impl RemoteEnd {
    pub(crate) fn is_tls(&self) -> bool {
        self.tls
    }

    fn new(
        tls: bool,
        chain: Vec<CertificateDer<'static>>,
        open: &IntGauge,
        visit: Option<PlaintextConnection>,
    ) -> Arc<Self> {
        open.inc();
        Arc::new(Self {
            tls,
            chain,
            last: ArcSwapOption::empty(),
            open: open.clone(),
            _visit: visit,
        })
    }
}

impl Drop for RemoteEnd {
    fn drop(&mut self) {
        self.open.dec();
    }
}

impl Requester {
    pub(crate) fn of<T>(request: &Request<T>) -> Self {
        Self::new(request.extensions(), request.metadata().as_ref())
    }

    /// The same, before gRPC has looked at it.
    pub(crate) fn of_http<T>(request: &http::Request<T>) -> Self {
        Self::new(request.extensions(), request.headers())
    }

    /// Of a connection that carries no calls.
    pub(crate) fn on(other: Option<Arc<RemoteEnd>>) -> Self {
        Self {
            other,
            authorization: None,
        }
    }

    fn new(extensions: &Extensions, headers: &HeaderMap) -> Self {
        let other = extensions
            .get::<ConnectionInfo>()
            .and_then(|line| line.other.clone());
        let authorization = other.as_ref().and_then(|_| headers.get(AUTHORIZATION).cloned());
        Self { other, authorization }
    }

    /// The sender's identity.
    ///
    /// # Errors
    /// If what was shown does not hold, or plaintext is refused.
    fn known(&self, revision: &Revision) -> Result<Arc<CachedPrincipal>, Failure> {
        let last = self.other.as_ref().and_then(|other| other.last.load_full());
        if let Some(last) = last
            && last.revision == revision.number
            && last.authorization == self.authorization
            && now_s() < last.until_s
        {
            return Ok(last);
        }
        let (who, until_s) = self.identify(revision)?;
        let known = Arc::new(CachedPrincipal {
            revision: revision.number,
            authorization: self.authorization.clone(),
            until_s,
            who,
        });
        if let Some(other) = &self.other {
            other.last.store(Some(Arc::clone(&known)));
        }
        Ok(known)
    }

    /// The sender's identity, and until when that holds.
    fn identify(&self, revision: &Revision) -> Result<(Principal, u64), Failure> {
        let (tls, chain) = match &self.other {
            Some(other) => (other.tls, other.chain.as_slice()),
            None => (false, &[][..]),
        };
        if !tls && revision.loaded.policy.step == TlsStep::Require {
            let message = "this cluster takes no requests in plaintext; use https:// with the cluster's ca.crt (dynamoctl: \
                           --credentials FOLDER)";
            return Err(Failure::new(Reason::TlsRequired, message));
        }
        if let Some(authorization) = &self.authorization {
            if !tls {
                let message = "a token must not be sent in plaintext, where others can read it; use https://";
                return Err(Failure::new(Reason::InvalidToken, message));
            }
            let (caller, until_s) = revision
                .tokens
                .check(authorization.as_bytes(), now_s())
                .map_err(|why| Failure::new(Reason::InvalidToken, format!("the token is refused: {why}")))?;
            return Ok((Principal::Caller(caller), until_s));
        }
        let Some(shown) = chain.first() else {
            return Ok((Principal::Nobody, u64::MAX));
        };
        let stale = || {
            let message = "the certificate of this connection has expired, or its signer is trusted no more; connect \
                           again with a new one";
            Failure::new(Reason::NoIdentity, message)
        };
        let signer = revision.loaded.signer(chain, now()).ok_or_else(stale)?;
        let (_, shown) = X509Certificate::from_der(shown).map_err(|_| stale())?;
        let until_s = u64::try_from(shown.validity().not_after.timestamp()).unwrap_or_default();
        let who = match signer {
            Signer::OfPeers => Principal::Peer,
            Signer::OfClients => {
                let name = shown.subject().iter_common_name().next();
                let name = name.and_then(|name| name.as_str().ok()).ok_or_else(stale)?;
                Principal::Caller(Caller::Certificate(name.to_owned()))
            }
        };
        Ok((who, until_s))
    }
}

impl Security {
    /// Records the other end of a connection with TLS, by the certificates that it has shown.
    pub(crate) fn meets(&self, chain: Vec<CertificateDer<'static>>) -> Arc<RemoteEnd> {
        RemoteEnd::new(true, chain, &self.metrics.tls, None)
    }

    /// The same of one without TLS. `client`: its address, unless it should be a node.
    pub(crate) fn meets_in_plaintext(&self, client: Option<IpAddr>) -> Arc<RemoteEnd> {
        let visit = client.and_then(|from| self.plaintext_clients.visit(from));
        RemoteEnd::new(false, Vec::new(), &self.metrics.plaintext, visit)
    }

    /// Whether somebody may do something.
    ///
    /// # Errors
    /// Who may not do what, and how to allow it.
    pub(crate) fn check(&self, requester: &Requester, wish: Action<'_>) -> Result<(), Failure> {
        let judged = self.judge(requester, wish);
        judged.inspect_err(|failure| self.metrics.denied(failure.reason.name()))
    }

    /// The same where a no refuses nothing.
    pub(crate) fn allows(&self, requester: &Requester, wish: Action<'_>) -> bool {
        self.judge(requester, wish).is_ok()
    }

    fn judge(&self, requester: &Requester, wish: Action<'_>) -> Result<(), Failure> {
        let revision = self.in_use.load();
        let Some(revision) = revision.as_ref() else {
            return Ok(());
        };
        requester.known(revision).and_then(|known| {
            let caller = match &known.who {
                Principal::Peer => return Ok(()),
                Principal::Caller(caller) => Some(caller),
                Principal::Nobody => None,
            };
            let reason = match revision.access.answer(caller, wish) {
                AccessDecision::Granted => return Ok(()),
                AccessDecision::GrantedToEveryone => {
                    self.metrics.to_everyone.inc();
                    return Ok(());
                }
                AccessDecision::Denied if caller.is_some() => Reason::NotGranted,
                AccessDecision::Denied => Reason::NoIdentity,
            };
            Err(Failure::new(reason, denial(caller, wish)))
        })
    }

    /// Whether somebody is a node of this cluster, as far as the step that it has reached can tell.
    ///
    /// # Errors
    /// If not.
    pub(crate) fn check_peer(&self, requester: &Requester) -> Result<(), Failure> {
        let revision = self.in_use.load();
        let Some(revision) = revision.as_ref() else {
            return Ok(());
        };
        let plaintext = requester.other.as_ref().is_none_or(|other| !other.tls);
        let guarded = plaintext && revision.loaded.policy.step >= TlsStep::Guard;
        let answer = requester.known(revision).and_then(|known| match known.who {
            Principal::Peer => Ok(()),
            Principal::Nobody if guarded => Err(Failure::new(
                Reason::TlsRequired,
                "this port is for nodes of this cluster, which speak TLS to each other",
            )),
            Principal::Nobody if plaintext => Ok(()),
            _ => Err(Failure::new(
                Reason::NoIdentity,
                "this port is for nodes of this cluster",
            )),
        });
        answer.inspect_err(|failure| self.metrics.denied(failure.reason.name()))
    }
}
