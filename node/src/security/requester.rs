//! Authenticates and authorizes the sender of a request, by verifying its certificate or bearer token against
//! the current CAs and token signing keys.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use arc_swap::ArcSwapOption;
use dynamo_core::access::{Access, AccessDecision, Action, Caller, Right, denial_message};
use dynamo_tls::{CaKind, nodes::TlsStep, rustls::pki_types::CertificateDer};
use prometheus::IntGauge;
use tonic::codegen::http::{HeaderMap, HeaderValue, header::AUTHORIZATION};
use x509_parser::{certificate::X509Certificate, prelude::FromDer as _};

use super::{Security, SecurityRevision, chain_not_after_s, now, now_s, plaintext::PlaintextConnection};
use crate::failure::{Failure, Reason};

/// The authentication state of a connection's remote end: whether it uses TLS, its certificates, and its
/// cached identity.
pub(crate) struct RemoteEnd {
    tls: bool,
    /// The certificate that the remote end presented, followed by its intermediates.
    chain: Vec<CertificateDer<'static>>,
    /// The most recently authenticated caller, cached to avoid verifying signatures on every request.
    cached: ArcSwapOption<CachedPrincipal>,
    /// The gauge of open connections, decremented on drop.
    open_connections: IntGauge,
    /// Keeps a plaintext client listed in the security status while this connection is open.
    _plaintext: Option<PlaintextConnection>,
}

/// A caller's identity, valid until it expires or the security directory changes.
struct CachedPrincipal {
    revision: u64,
    authorization: Option<HeaderValue>,
    expires_s: u64,
    principal: Principal,
}

enum Principal {
    /// A holder of a certificate with [full access](super::full_access): a node or an administrator. Every
    /// action is allowed.
    Peer,
    /// A holder of a certificate from the region CA. It may use only the region port.
    Region,
    Caller(Caller),
    Anonymous,
}

/// The credentials of the sender of a request or of a whole stream.
#[derive(Clone)]
pub(crate) struct Requester {
    /// The TLS state and certificates of the sender's connection. `None` if security is disabled.
    remote: Option<Arc<RemoteEnd>>,
    ip: Option<IpAddr>,
    authorization: Option<HeaderValue>,
}

impl RemoteEnd {
    pub(crate) fn is_tls(&self) -> bool {
        self.tls
    }

    fn new(
        tls: bool,
        chain: Vec<CertificateDer<'static>>,
        open_connections: &IntGauge,
        tracked: Option<PlaintextConnection>,
    ) -> Arc<Self> {
        open_connections.inc();
        Arc::new(Self {
            tls,
            chain,
            cached: ArcSwapOption::empty(),
            open_connections: open_connections.clone(),
            _plaintext: tracked,
        })
    }
}

impl Drop for RemoteEnd {
    fn drop(&mut self) {
        self.open_connections.dec();
    }
}

impl Requester {
    /// Creates a requester that is identified only by its TLS certificate, for connections without
    /// per-request headers.
    pub(crate) fn from_connection(remote: Option<Arc<RemoteEnd>>) -> Self {
        Self {
            remote,
            ip: None,
            authorization: None,
        }
    }

    /// Creates a requester from the connection's certificate and the request's `authorization` header.
    /// `remote` is `None` if security is disabled; the header is then ignored.
    pub(crate) fn new(remote: Option<Arc<RemoteEnd>>, ip: Option<IpAddr>, headers: &HeaderMap) -> Self {
        let authorization = remote.as_ref().and_then(|_| headers.get(AUTHORIZATION).cloned());
        Self {
            remote,
            ip,
            authorization,
        }
    }

    /// Returns the sender's name for diagnostics: the identity that an authorization check has verified, or
    /// else its IP address.
    pub(crate) fn name(&self) -> String {
        let cached = self.remote.as_ref().and_then(|remote| remote.cached.load_full());
        let cached = cached.filter(|cached| cached.authorization == self.authorization);
        match cached.as_ref().map(|cached| &cached.principal) {
            Some(Principal::Caller(Caller::ServiceAccount { namespace, name })) => {
                format!("{namespace}/{name}")
            }
            Some(Principal::Caller(Caller::Certificate(name))) => format!("certificate:{name}"),
            _ => self.ip.map_or_default(|ip| ip.to_string()),
        }
    }

    /// Returns the sender's identity, from the connection's cache if possible.
    ///
    /// # Errors
    /// If the certificate or token is invalid, or the connection is plaintext and TLS is required.
    fn authenticate(&self, revision: &SecurityRevision) -> Result<Arc<CachedPrincipal>, Failure> {
        let cached = self.remote.as_ref().and_then(|remote| remote.cached.load_full());
        if let Some(cached) = cached
            && cached.revision == revision.number
            && cached.authorization == self.authorization
            && now_s() < cached.expires_s
        {
            return Ok(cached);
        }
        let (principal, expires_s) = self.identify(revision)?;
        let identity = Arc::new(CachedPrincipal {
            revision: revision.number,
            authorization: self.authorization.clone(),
            expires_s,
            principal,
        });
        if let Some(remote) = &self.remote {
            remote.cached.store(Some(Arc::clone(&identity)));
        }
        Ok(identity)
    }

    /// Authenticates the sender. Returns its identity and the expiry of its credentials in Unix seconds.
    fn identify(&self, revision: &SecurityRevision) -> Result<(Principal, u64), Failure> {
        let (tls, chain) = match &self.remote {
            Some(remote) => (remote.tls, remote.chain.as_slice()),
            None => (false, &[][..]),
        };
        if !tls && revision.loaded.policy.step == TlsStep::Require {
            let message = "this cluster does not accept plaintext requests; use https:// with the cluster's ca.crt \
                 (dynamoctl: --credentials DIR)";
            return Err(Failure::new(Reason::TlsRequired, message));
        }
        if let Some(authorization) = &self.authorization {
            if !tls {
                let message = "a token must not be sent in plaintext, where others can read it; use https://";
                return Err(Failure::new(Reason::InvalidToken, message));
            }
            let (caller, expires_s) = revision
                .tokens
                .check(authorization.as_bytes(), now_s())
                .map_err(|cause| Failure::new(Reason::InvalidToken, format!("invalid token: {cause}")))?;
            return Ok((Principal::Caller(caller), expires_s));
        }
        let Some(leaf) = chain.first() else {
            return Ok((Principal::Anonymous, u64::MAX));
        };
        let stale = || {
            let message = "this connection's certificate has expired or its CA is no longer trusted; reconnect with \
                 a new certificate";
            Failure::new(Reason::NoIdentity, message)
        };
        let verified_at = now();
        let signer = revision.loaded.signer(chain, verified_at).ok_or_else(stale)?;
        let (_, certificate) = X509Certificate::from_der(leaf).map_err(|_| stale())?;
        let expires_s = chain_not_after_s(chain, verified_at.as_secs()).map_err(|_| stale())?;
        let principal = match signer {
            CaKind::Peer => revision.full_access.check(leaf).map(|()| Principal::Peer)?,
            CaKind::Region => Principal::Region,
            CaKind::Client => {
                let name = certificate.subject().iter_common_name().next();
                let name = name.and_then(|name| name.as_str().ok()).ok_or_else(stale)?;
                Principal::Caller(Caller::Certificate(name.to_owned()))
            }
        };
        Ok((principal, expires_s))
    }
}

impl Security {
    /// Creates the remote end of a TLS connection from the certificate chain that it presented.
    pub(crate) fn on_tls_connection(&self, chain: Vec<CertificateDer<'static>>) -> Arc<RemoteEnd> {
        RemoteEnd::new(true, chain, &self.metrics.tls, None)
    }

    /// Creates the remote end of a plaintext connection. `client` is its address, or `None` on the peer port.
    pub(crate) fn on_plaintext_connection(&self, client: Option<IpAddr>) -> Arc<RemoteEnd> {
        let tracked = client.and_then(|from| self.plaintext_clients.track(from));
        RemoteEnd::new(false, Vec::new(), &self.metrics.plaintext, tracked)
    }

    /// Authorizes an action, and counts a denial in the metrics.
    ///
    /// # Errors
    /// If authentication fails or the action is denied. A denial names the caller, the action and how to
    /// grant it.
    pub(crate) fn check(&self, requester: &Requester, action: Action<'_>) -> Result<(), Failure> {
        let result = self.authorize(requester, action);
        result.inspect_err(|failure| self.metrics.denied(failure.reason.name()))
    }

    /// Returns true if the action is allowed. Unlike [`Self::check`], does not count a denial.
    pub(crate) fn allows(&self, requester: &Requester, action: Action<'_>) -> bool {
        self.authorize(requester, action).is_ok()
    }

    /// Returns the sender's verified identity, or `None` if the sender is not an authenticated client.
    pub(crate) fn caller(&self, requester: &Requester) -> Option<Caller> {
        let revision = self.current.load_full()?;
        let identity = requester.authenticate(&revision).ok()?;
        match &identity.principal {
            Principal::Caller(caller) => Some(caller.clone()),
            _ => None,
        }
    }

    /// Calls `query` with the grants and the sender's identity. Returns `None` if security is disabled, the
    /// sender is not a client, or its credentials are invalid.
    pub(crate) fn query_grants<T>(
        &self,
        requester: &Requester,
        query: impl FnOnce(&Access, Option<&Caller>) -> Option<T>,
    ) -> Option<T> {
        let revision = self.current.load();
        let revision = revision.as_ref()?;
        let identity = requester.authenticate(revision).ok()?;
        let caller = match &identity.principal {
            Principal::Peer | Principal::Region => return None,
            Principal::Caller(caller) => Some(caller),
            Principal::Anonymous => None,
        };
        query(&revision.access, caller)
    }

    /// Returns the prefixes of all `write` grants.
    pub(crate) fn write_prefixes(&self) -> BTreeSet<String> {
        let revision = self.current.load_full();
        revision.map_or_else(BTreeSet::new, |revision| {
            revision.access.all_prefixes(Right::Write)
        })
    }

    fn authorize(&self, requester: &Requester, action: Action<'_>) -> Result<(), Failure> {
        let revision = self.current.load();
        let Some(revision) = revision.as_ref() else {
            return Ok(());
        };
        requester.authenticate(revision).and_then(|identity| {
            let caller = match &identity.principal {
                Principal::Peer => return Ok(()),
                Principal::Region => {
                    let message = "a region's certificate is valid only for the region port";
                    return Err(Failure::new(Reason::NotGranted, message));
                }
                Principal::Caller(caller) => Some(caller),
                Principal::Anonymous => None,
            };
            let reason = match revision.access.authorize(caller, action) {
                AccessDecision::Granted => return Ok(()),
                AccessDecision::GrantedToEveryone => {
                    self.metrics.to_everyone.inc();
                    return Ok(());
                }
                AccessDecision::Denied if caller.is_some() => Reason::NotGranted,
                AccessDecision::Denied => Reason::NoIdentity,
            };
            Err(Failure::new(reason, denial_message(caller, action)))
        })
    }

    /// Checks that the sender's certificate is still valid for the region port. The CA may have been replaced
    /// since the handshake.
    ///
    /// # Errors
    /// If the sender is not authenticated as another region.
    pub(crate) fn check_region(&self, requester: &Requester) -> Result<(), Failure> {
        let revision = self.current.load();
        let Some(revision) = revision.as_ref() else {
            return Ok(());
        };
        let result = requester
            .authenticate(revision)
            .and_then(|identity| match identity.principal {
                Principal::Region => Ok(()),
                _ => Err(Failure::new(
                    Reason::NoIdentity,
                    "this port is for other regions, and the caller presented no region certificate",
                )),
            });
        result.inspect_err(|failure| self.metrics.denied(failure.reason.name()))
    }

    /// Checks that the sender is a node of this cluster. While TLS is being enabled, any plaintext connection
    /// passes until the rollout reaches the step `guard`.
    ///
    /// # Errors
    /// If the sender is not authenticated as a node.
    pub(crate) fn check_peer(&self, requester: &Requester) -> Result<(), Failure> {
        let revision = self.current.load();
        let Some(revision) = revision.as_ref() else {
            return Ok(());
        };
        let plaintext = requester.remote.as_ref().is_none_or(|remote| !remote.tls);
        let guarded = plaintext && revision.loaded.policy.step >= TlsStep::Guard;
        let result = requester
            .authenticate(revision)
            .and_then(|identity| match identity.principal {
                Principal::Peer => Ok(()),
                Principal::Anonymous if guarded => Err(Failure::new(
                    Reason::TlsRequired,
                    "this port is for nodes of this cluster and requires TLS",
                )),
                Principal::Anonymous if plaintext => Ok(()),
                _ => Err(Failure::new(
                    Reason::NoIdentity,
                    "this port is for nodes of this cluster, and the caller presented no node certificate",
                )),
            });
        result.inspect_err(|failure| self.metrics.denied(failure.reason.name()))
    }
}
