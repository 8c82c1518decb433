//! The connection to the OpenTelemetry collector.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use opentelemetry_otlp::WithExportConfig as _;
use opentelemetry_sdk::{
    Resource,
    error::OTelSdkResult,
    trace::{SpanData, SpanExporter},
};
use tonic::transport::Uri;

/// An OTLP exporter that logs when its exports start and stop failing. The SDK discards those errors.
#[derive(Debug)]
pub(super) struct CollectorExporter {
    exporter: opentelemetry_otlp::SpanExporter,
    url: String,
    is_failing: AtomicBool,
}

impl CollectorExporter {
    /// Creates the exporter, which connects at its first export. Requires a running tokio runtime.
    ///
    /// # Errors
    /// If `endpoint` or another OTLP setting in the environment is invalid.
    pub(super) fn new(endpoint: &str) -> anyhow::Result<Self> {
        let url = to_url(endpoint)?;
        let builder = opentelemetry_otlp::SpanExporter::builder().with_tonic();
        Ok(Self {
            exporter: builder.with_endpoint(&url).build()?,
            url,
            is_failing: AtomicBool::new(false),
        })
    }
}

/// Returns the URL of a collector. An endpoint without a scheme means plaintext, the only supported
/// transport.
fn to_url(endpoint: &str) -> anyhow::Result<String> {
    let (scheme, address) = endpoint.split_once("://").unwrap_or(("http", endpoint));
    let url = format!("http://{address}");
    let has_host = url
        .parse::<Uri>()
        .is_ok_and(|url| url.host().is_some_and(|host| !host.is_empty()));
    anyhow::ensure!(
        scheme.eq_ignore_ascii_case("http") && has_host,
        "the collector's address must be http://HOST:PORT, because nodes export over plaintext gRPC only"
    );
    Ok(url)
}

impl SpanExporter for CollectorExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let result = self.exporter.export(batch).await;
        // The URL may contain a password.
        let collector = self.url.rsplit('@').next();
        match (&result, self.is_failing.swap(result.is_err(), Relaxed)) {
            (Err(error), false) => tracing::warn!(
                collector,
                %error,
                "cannot export spans; check that an OTLP/gRPC collector listens at this address"
            ),
            (Ok(()), true) => tracing::info!(collector, "exporting spans again"),
            _ => {}
        }
        result
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.exporter.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_without_a_scheme_is_plaintext_and_other_schemes_are_rejected() {
        for address in ["collector:4317", "[::1]:4317"] {
            let url = format!("http://{address}");
            assert_eq!(to_url(address).unwrap(), url);
            assert_eq!(to_url(&url).unwrap(), url);
        }
        for endpoint in [
            "https://collector:4317",
            "grpc://collector",
            "http://",
            ":4317",
            "a b",
        ] {
            assert!(to_url(endpoint).is_err(), "{endpoint}");
        }
    }
}
