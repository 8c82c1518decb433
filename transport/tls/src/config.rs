//! TLS settings shared by clients and nodes, client-side handshakes, and the classification of handshake
//! errors.

use std::{error::Error, io, sync::Arc, time::Duration};

use rustls::{
    AlertDescription, CertificateError, ClientConfig, RootCertStore, SupportedProtocolVersion,
    client::Resumption,
    crypto::{
        CryptoProvider,
        ring::{self, cipher_suite},
    },
    pki_types::{CertificateDer, ServerName},
};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite},
    time::timeout,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::SecurityFileError;

pub(crate) const VERSIONS: &[&SupportedProtocolVersion] = &[&rustls::version::TLS13];

/// Returns the ALPN protocols for gRPC. Some clients close a connection that has not negotiated `h2`:
/// <https://github.com/grpc/grpc-go/pull/7184>.
pub(crate) fn alpn_protocols() -> Vec<Vec<u8>> {
    vec![b"h2".to_vec()]
}

/// Returns the crypto provider, with the cheapest cipher suite first. AES-128 is sufficient, and CPUs
/// accelerate SHA-256 but rarely SHA-384, which rustls would prefer.
#[expect(
    deprecated,
    reason = "the alternative with post-quantum key exchange, aws-lc-rs, takes minutes to build"
)]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        cipher_suites: vec![
            cipher_suite::TLS13_AES_128_GCM_SHA256,
            cipher_suite::TLS13_AES_256_GCM_SHA384,
            cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
        ],
        ..ring::default_provider()
    })
}

/// Builds a trust store from CA certificates, which may be roots or intermediates. `file` names their source
/// in errors.
pub(crate) fn build_trust_store(
    cas: Vec<CertificateDer<'_>>,
    file: &str,
) -> Result<RootCertStore, SecurityFileError> {
    let mut store = RootCertStore::empty();
    for ca in cas {
        store
            .add(ca)
            .map_err(|error| SecurityFileError::new(file, error))?;
    }
    Ok(store)
}

/// Sets ALPN and disables session resumption, because a resumed session skips certificate verification:
/// <https://github.com/golang/go/issues/77217>.
pub(crate) fn without_resumption(mut config: ClientConfig) -> Arc<ClientConfig> {
    config.alpn_protocols = alpn_protocols();
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

/// Performs a client TLS handshake, and verifies the server's certificate against `host`, a DNS name or IP
/// address.
///
/// # Errors
/// If verification fails or the connection breaks.
pub async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
    config: &Arc<ClientConfig>,
    host: &str,
    connection: S,
) -> io::Result<TlsStream<S>> {
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let name = ServerName::try_from(host.to_owned())
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
    TlsConnector::from(Arc::clone(config))
        .connect(name, connection)
        .await
}

/// Like [`connect`], but also waits until an HTTP/2 server has accepted or rejected the client certificate.
///
/// In TLS 1.3, the client completes the handshake before the server has verified the client certificate
/// (<https://github.com/rustls/rustls/issues/1707>). Data sent in that window may break the connection before
/// the alert is read. An HTTP/2 server sends its preface first (RFC 9113, section 3.4), so its first byte
/// confirms acceptance. Some proxies wait for the client instead, so the wait is limited to `wait_max`.
///
/// # Errors
/// See [`connect`]. Use [`find_rejection`] to find out whether either end rejected the other.
pub async fn connect_and_await_acceptance<S: AsyncRead + AsyncWrite + Unpin>(
    config: &Arc<ClientConfig>,
    host: &str,
    connection: S,
    wait_max: Duration,
) -> io::Result<TlsStream<S>> {
    let mut stream = connect(config, host, connection).await?;
    if config.client_auth_cert_resolver.has_certs()
        && let Ok(first_bytes) = timeout(wait_max, stream.fill_buf()).await
        && first_bytes?.is_empty()
    {
        let cause = "the node closed the connection after the TLS handshake without sending any data";
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, cause));
    }
    Ok(stream)
}

/// A TLS failure that persists until the configuration changes. No request was executed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TlsRejection {
    /// The node rejected the client's certificate.
    #[error("the node rejected this client's certificate: {0}")]
    ClientCertificate(&'static str),
    /// The client rejected the node's certificate.
    #[error("cannot verify the node's certificate: {0}")]
    NodeCertificate(String),
    /// The node's response is not TLS.
    #[error("the node does not use TLS")]
    Plaintext,
}

impl TlsRejection {
    /// Returns the machine-readable error reason.
    #[must_use]
    pub fn reason(&self) -> &'static str {
        match self {
            Self::ClientCertificate(_) => "CERTIFICATE_REFUSED",
            Self::NodeCertificate(_) => "NODE_CERTIFICATE_REFUSED",
            Self::Plaintext => "NO_TLS",
        }
    }
}

/// Returns the TLS rejection in an error's source chain, if there is one.
pub fn find_rejection(error: &(dyn Error + 'static)) -> Option<TlsRejection> {
    let mut next = Some(error);
    while let Some(error) = next {
        // `io::Error::source` skips the wrapped error, so use `get_ref`.
        let inner = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        if let Some(error) = inner.and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
            return match error {
                rustls::Error::AlertReceived(alert) => {
                    describe_alert(*alert).map(TlsRejection::ClientCertificate)
                }
                rustls::Error::InvalidCertificate(cause) => {
                    Some(TlsRejection::NodeCertificate(describe_certificate_error(cause)))
                }
                rustls::Error::InvalidMessage(_) => Some(TlsRejection::Plaintext),
                _ => None,
            };
        }
        next = error.source();
    }
    None
}

/// Describes why a server rejected the client certificate, given the alert that its rustls sent
/// (`AlertDescription::from` in its `error.rs`).
fn describe_alert(alert: AlertDescription) -> Option<&'static str> {
    Some(match alert {
        AlertDescription::CertificateExpired => "it has expired, or is not valid yet",
        // `DecryptError` occurs if the untrusted CA has the same name as a trusted CA.
        AlertDescription::UnknownCA | AlertDescription::DecryptError => {
            "it is signed by a CA that the cluster does not trust"
        }
        AlertDescription::CertificateRevoked => "it was revoked",
        AlertDescription::CertificateRequired => "a certificate is required, but none was sent",
        AlertDescription::BadCertificate
        | AlertDescription::UnsupportedCertificate
        | AlertDescription::CertificateUnknown
        | AlertDescription::AccessDenied => {
            "it is not a client certificate from a CA that the cluster trusts"
        }
        _ => return None,
    })
}

fn describe_certificate_error(cause: &CertificateError) -> String {
    match cause {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "it has expired according to this machine's clock".to_owned()
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "it is not valid yet according to this machine's clock".to_owned()
        }
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "it is signed by a CA that is not in ca.crt".to_owned()
        }
        cause => cause.to_string(),
    }
}
