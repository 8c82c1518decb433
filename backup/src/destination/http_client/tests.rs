//! Tests against mock servers that imitate real failures. Each error must be returned immediately, with a
//! specific hint.

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::AtomicU32},
    time::Duration,
};

use object_store::{
    ObjectStore as _,
    aws::{AmazonS3, AmazonS3Builder},
};
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};
use tokio_rustls::{
    TlsAcceptor,
    rustls::{ServerConfig, crypto::CryptoProvider},
};

use super::*;
use crate::{Error, Kind, destination::install_crypto_provider};

/// Time limit for failing fast. `object_store` alone would retry for minutes.
const FAIL_FAST_TIMEOUT: Duration = Duration::from_secs(5);

fn store(endpoint: &str) -> AmazonS3 {
    install_crypto_provider();
    AmazonS3Builder::new()
        .with_http_connector(Connector("AWS_ENDPOINT"))
        .with_endpoint(endpoint)
        .with_allow_http(true)
        .with_bucket_name("acme")
        .with_access_key_id("id")
        .with_secret_access_key("secret")
        .build()
        .unwrap()
}

/// Lists the bucket at `endpoint` and returns the resulting error.
async fn list(endpoint: String) -> Error {
    let store = store(&endpoint);
    let listed = tokio::time::timeout(FAIL_FAST_TIMEOUT, store.list(None).try_collect::<Vec<_>>()).await;
    Error::from_store(
        "acme",
        &listed
            .unwrap_or_else(|_| panic!("{endpoint} is tried again"))
            .unwrap_err(),
    )
}

async fn respond(mut stream: impl AsyncRead + AsyncWrite + Unpin, text: &str) {
    let (mut request, mut part) = (Vec::new(), [0; 1024]);
    while !request.ends_with(b"\r\n\r\n") {
        match stream.read(&mut part).await {
            Ok(0) | Err(_) => return,
            Ok(read) => request.extend_from_slice(&part[..read]),
        }
        // A TLS handshake is not an HTTP request, and real servers reject it immediately.
        if request[0] == 22 {
            break;
        }
    }
    let _ = stream.write_all(text.as_bytes()).await;
    let _ = stream.shutdown().await;
}

/// Starts a server that runs `serve` for each connection.
async fn start<F>(serve: impl Fn(TcpStream) -> F + Send + 'static) -> SocketAddr
where
    F: Future<Output = ()> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream));
        }
    });
    address
}

async fn start_static_server(text: String) -> SocketAddr {
    start(move |stream| {
        let text = text.clone();
        async move { respond(stream, &text).await }
    })
    .await
}

fn response(status: &str, headers: &str, body: &str) -> String {
    let length = body.len();
    format!("HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {length}\r\n{headers}\r\n{body}")
}

/// Builds an XML error body in the format of S3, Azure and Google.
fn xml(code: &str, more: &str) -> String {
    format!("<?xml version=\"1.0\"?><Error><Code>{code}</Code><Message>Told.</Message>{more}</Error>")
}

#[tokio::test]
async fn permanent_errors_fail_immediately_with_specific_hints() {
    let page = "<!DOCTYPE html><html><title>Log in</title></html>";
    let html = "Content-Type: text/html\r\n";
    // <https://github.com/jsoma/flatware/issues/10>
    let malformed = xml("AuthorizationHeaderMalformed", "<Region>eu-central-1</Region>");
    // <https://www.rfc-editor.org/rfc/rfc9110#name-400-bad-request>, as Go's net/http writes it.
    let plain = "Client sent an HTTP request to an HTTPS server.\n";
    for (status, headers, body, kind, hint) in [
        (
            "301 Moved Permanently",
            "x-amz-bucket-region: eu-west-3\r\n",
            "",
            Kind::Other,
            "AWS_REGION=eu-west-3",
        ),
        ("301 Moved Permanently", "", "", Kind::Unauthorized, "AWS_REGION"),
        (
            "400 Bad Request",
            "",
            malformed.as_str(),
            Kind::Unauthorized,
            "AWS_REGION=eu-central-1",
        ),
        (
            "400 Bad Request",
            "",
            &xml("ExpiredToken", ""),
            Kind::Unauthorized,
            "AWS_SESSION_TOKEN",
        ),
        ("400 Bad Request", "", plain, Kind::Other, "https://"),
        (
            "403 Forbidden",
            "",
            &xml("RequestTimeTooSkewed", ""),
            Kind::Unauthorized,
            "clock",
        ),
        (
            "403 Forbidden",
            "",
            &xml("InvalidAccessKeyId", ""),
            Kind::Unauthorized,
            "AWS_ACCESS_KEY_ID",
        ),
        (
            "403 Forbidden",
            "",
            &xml("SignatureDoesNotMatch", ""),
            Kind::Unauthorized,
            "AWS_SECRET_ACCESS_KEY",
        ),
        (
            "403 Forbidden",
            "",
            &xml("AuthenticationFailed", ""),
            Kind::Unauthorized,
            "AZURE_STORAGE_ACCOUNT_KEY",
        ),
        (
            "404 Not Found",
            "",
            &xml("NoSuchBucket", ""),
            Kind::Missing,
            "typing error",
        ),
        (
            "409 Conflict",
            "",
            &xml("BlobImmutableDueToPolicy", ""),
            Kind::Retained,
            "retention",
        ),
        (
            "403 Forbidden",
            "",
            &xml("InvalidObjectState", ""),
            Kind::Archived,
            "archive",
        ),
        ("404 Not Found", html, page, Kind::Other, "store is running"),
        ("404 Not Found", "", "no route", Kind::Other, "store is running"),
        ("200 OK", html, page, Kind::Other, "AWS_ENDPOINT"),
        ("403 Forbidden", html, page, Kind::Other, "from a web server"),
    ] {
        let address = start_static_server(response(status, headers, body)).await;
        let error = list(format!("http://{address}")).await;
        let advice = error.hint().unwrap_or_default();
        assert!(
            error.kind == kind && advice.contains(hint),
            "{status} {body}: {error:?}"
        );
        assert!(!error.to_string().contains('<'), "{error}");
    }
}

#[tokio::test]
async fn disguised_failures_are_retried_after_an_earlier_valid_response() {
    let listing = "<ListBucketResult><Contents><Key>backups/1</Key><Size>1</Size>\
                   <LastModified>2026-01-01T00:00:00Z</LastModified></Contents></ListBucketResult>";
    let prefix = object_store::path::Path::from("backups");
    let requests = AtomicU32::new(0);
    let address = start(move |stream| {
        let text = match requests.fetch_add(1, Relaxed) {
            1 => response("200 OK", "Content-Type: text/html\r\n", "<html>Back soon</html>"),
            2 => response("200 OK", "", &xml("InternalError", "")),
            3 => response("404 Not Found", "", "404 page not found\n"),
            _ => response("200 OK", "", listing),
        };
        async move { respond(stream, &text).await }
    })
    .await;
    let store = store(&format!("http://{address}"));
    for _ in 0..2 {
        let objects: Vec<_> = store.list(Some(&prefix)).try_collect().await.unwrap();
        assert_eq!(objects.len(), 1);
    }
}

/// Starts a TLS server with a self-signed certificate.
async fn start_tls_server(is_ca: bool) -> SocketAddr {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
    if is_ca {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    }
    let certificate = params.self_signed(&key).unwrap().der().clone();
    let key = rustls::pki_types::PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    install_crypto_provider();
    let config = ServerConfig::builder_with_provider(Arc::clone(CryptoProvider::get_default().unwrap()));
    let config = config
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth();
    let config = config.with_single_cert(vec![certificate], key).unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(config));
    start(move |stream| {
        let acceptor = acceptor.clone();
        async move {
            // Some TLS servers close non-TLS connections without a response.
            let mut first = [0];
            if stream.peek(&mut first).await.is_ok()
                && first == [22]
                && let Ok(stream) = acceptor.accept(stream).await
            {
                respond(stream, &response("200 OK", "", "<ListBucketResult/>")).await;
            }
        }
    })
    .await
}

#[tokio::test]
async fn tls_handshake_failure_is_reported_immediately_with_a_hint() {
    let unknown = start_tls_server(false).await;
    let ca_as_leaf = start_tls_server(true).await;
    let plain = start_static_server(response("400 Bad Request", "", "what?")).await;
    // Some TLS servers respond to non-TLS clients with a TLS alert.
    let alert = start_static_server("\u{15}\u{3}\u{3}\0\u{2}\u{2}\n".to_owned()).await;
    for (endpoint, hint) in [
        (format!("https://{unknown}"), "SSL_CERT_FILE"),
        (format!("https://{ca_as_leaf}"), "CA:FALSE"),
        (format!("https://{plain}"), "write http://"),
        (format!("http://{unknown}"), "write https://"),
        (format!("http://{alert}"), "write https://"),
    ] {
        let error = list(endpoint.clone()).await;
        let advice = error.hint().unwrap_or_default();
        assert!(
            error.kind == Kind::Other && advice.contains(hint),
            "{endpoint}: {error:?}"
        );
    }
}
