//! Request tracing with OpenTelemetry. Tracing is disabled unless a collector is configured in the
//! environment.
//!
//! Callers pass their span in the W3C `traceparent` header (<https://www.w3.org/TR/trace-context/>), and the
//! nodes' spans become its descendants. Spans never contain keys or values.

use std::{borrow::Cow, env, sync::OnceLock};

use dynamo_core::types::MemberId;
use futures::future::{BoxFuture, Either};
use opentelemetry::{
    Context, Key, KeyValue,
    propagation::{Extractor, TextMapPropagator as _},
    trace::{FutureExt as _, SpanKind, Status, TraceContextExt as _, Tracer as _, TracerProvider as _},
};
use opentelemetry_sdk::{
    Resource,
    propagation::TraceContextPropagator,
    trace::{Sampler, SdkTracer, SdkTracerProvider},
};
use tonic::codegen::http::HeaderMap;

use super::collector::CollectorExporter;
use crate::{config::Config, failure::Reason};

/// The environment variables that configure a collector:
/// <https://opentelemetry.io/docs/specs/otel/protocol/exporter/>.
const COLLECTOR: [&str; 2] = [
    "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
    "OTEL_EXPORTER_OTLP_ENDPOINT",
];
/// The environment variable that selects the sampler for requests without a trace context.
const SAMPLER: &str = "OTEL_TRACES_SAMPLER";
/// The environment variable that disables tracing. The OpenTelemetry SDK ignores it and
/// `OTEL_TRACES_EXPORTER`, so this module checks both.
const DISABLED: &str = "OTEL_SDK_DISABLED";
const EXPORTER: &str = "OTEL_TRACES_EXPORTER";
const SERVICE: Key = Key::from_static_str("service.name");

static TRACER: OnceLock<SdkTracer> = OnceLock::new();

/// A handle for flushing buffered spans before the process exits.
#[derive(Debug)]
pub struct Traces(Option<SdkTracerProvider>);

/// Starts tracing if a collector is configured in the environment. Requires a running tokio runtime.
pub fn init_traces(config: &Config) -> Traces {
    let Some((variable, endpoint)) = collector_setting(|name| env::var(name).ok()) else {
        return Traces(None);
    };
    let exporter = match CollectorExporter::new(&endpoint) {
        Ok(exporter) => exporter,
        Err(error) => {
            tracing::error!(variable, %error, "tracing is disabled: cannot create the OTLP exporter");
            return Traces(None);
        }
    };
    let mut provider = SdkTracerProvider::builder()
        .with_batch_exporter(exporter)
        .with_resource(resource(config));
    if read_variable(SAMPLER, |name| env::var(name).ok()).is_none() {
        // The request rate is too high to trace everything, so by default trace only requests that the caller
        // has sampled.
        provider = provider.with_sampler(Sampler::ParentBased(Box::new(Sampler::AlwaysOff)));
    }
    let provider = provider.build();
    let _ = TRACER.set(provider.tracer("dynamo-node"));
    tracing::info!("tracing is enabled");
    Traces(Some(provider))
}

/// Returns the name and value of the variable that configures the collector, unless tracing is disabled.
fn collector_setting(variable: impl Fn(&str) -> Option<String>) -> Option<(&'static str, String)> {
    let has_value = |name, expected| {
        read_variable(name, &variable).is_some_and(|value| value.eq_ignore_ascii_case(expected))
    };
    COLLECTOR
        .into_iter()
        .find_map(|name| Some((name, read_variable(name, &variable)?)))
        .filter(|_| !has_value(DISABLED, "true") && !has_value(EXPORTER, "none"))
}

/// Reads an environment variable, treating an empty value as unset:
/// <https://opentelemetry.io/docs/specs/otel/configuration/sdk-environment-variables/#parsing-empty-value>.
fn read_variable(name: &str, variable: impl Fn(&str) -> Option<String>) -> Option<String> {
    let value = variable(name)?.trim().to_owned();
    Some(value).filter(|value| !value.is_empty())
}

/// Builds the resource that identifies this node. The service name defaults to `dynamo-node`.
fn resource(config: &Config) -> Resource {
    let instance = config.advertised_address(config.listen.client.port());
    let resource = Resource::builder().with_attribute(KeyValue::new("service.instance.id", instance));
    let configured = Resource::builder().build().get(&SERVICE);
    // The SDK's default service name starts with `unknown_service`.
    let is_unnamed = configured.is_none_or(|name| name.as_str().starts_with("unknown_service"));
    if is_unnamed {
        resource.with_service_name("dynamo-node").build()
    } else {
        resource.build()
    }
}

impl Traces {
    /// Flushes the remaining spans and shuts down the exporter.
    pub async fn end(self) {
        let Some(provider) = self.0 else { return };
        // `shutdown` blocks on the exporter, whose connection runs on the runtime's worker threads.
        let result = tokio::task::spawn_blocking(move || provider.shutdown()).await;
        if let Ok(Err(error)) = result {
            tracing::warn!(%error, "failed to flush traces");
        }
    }
}

/// Returns true if tracing is enabled.
pub(crate) fn is_enabled() -> bool {
    TRACER.get().is_some()
}

/// A future that is boxed only if it is traced, so that untraced requests incur no overhead.
pub(crate) type MaybeTraced<'a, F> = Either<F, BoxFuture<'a, <F as Future>::Output>>;

/// The result of a traced operation.
#[derive(Debug, Default)]
pub(crate) struct SpanOutcome {
    pub(crate) attributes: Vec<KeyValue>,
    /// The description of the span's error status. `None` leaves the status unset.
    pub(crate) error: Option<String>,
}

impl SpanOutcome {
    /// Returns the outcome of a request that a server answered with this error reason, or successfully if it
    /// is `None`. A missing key or an invalid request is not an error of the server:
    /// <https://opentelemetry.io/docs/specs/semconv/http/http-spans/#status>.
    pub(crate) fn of_reason(reason: Option<&str>) -> Self {
        let Some(reason) = reason else {
            return Self::default();
        };
        let is_error = Reason::parse(reason).is_none_or(Reason::is_server_error);
        Self {
            attributes: vec![KeyValue::new("dynamo.reason", reason.to_owned())],
            error: is_error.then(|| reason.to_owned()),
        }
    }
}

/// Runs a request in a server span that is a child of `parent`.
pub(crate) fn in_server_span<'a, F: Future + Send + 'a>(
    name: impl Into<Cow<'static, str>>,
    parent: impl Into<TraceParent>,
    request: F,
    outcome_of: impl FnOnce(&F::Output) -> SpanOutcome + Send + 'a,
) -> MaybeTraced<'a, F> {
    let Some(tracer) = TRACER.get() else {
        return Either::Left(request);
    };
    let caller = TraceContextPropagator::new().extract_with_context(&Context::new(), &parent.into());
    let span = tracer.span_builder(name).with_kind(SpanKind::Server);
    let span = caller.with_span(span.start_with_context(tracer, &caller));
    Either::Right(run_in_span(span, request, outcome_of))
}

/// Runs a call to another member in a client span, if the current request is sampled. `call` receives the
/// `traceparent` to propagate, which is empty if the request is not sampled.
pub(crate) fn in_client_span<'a, F: Future + Send + 'a>(
    name: &'static str,
    member: &MemberId,
    call: impl FnOnce(String) -> F,
    error_of: fn(&F::Output) -> Option<String>,
) -> MaybeTraced<'a, F> {
    let traced = TRACER
        .get()
        .map(|tracer| (tracer, Context::current()))
        .filter(|(_, current)| current.span().span_context().is_sampled());
    let Some((tracer, current)) = traced else {
        return Either::Left(call(String::new()));
    };
    let span = tracer
        .span_builder(name)
        .with_kind(SpanKind::Client)
        .with_attributes([KeyValue::new("dynamo.member", member.to_string())]);
    let span = current.with_span(span.start_with_context(tracer, &current));
    let parent = span.span().span_context().clone();
    let flags = parent.trace_flags().to_u8();
    let traceparent = format!("00-{}-{}-{flags:02x}", parent.trace_id(), parent.span_id());
    Either::Right(run_in_span(span, call(traceparent), move |output| SpanOutcome {
        attributes: Vec::new(),
        error: error_of(output),
    }))
}

fn run_in_span<'a, F: Future + Send + 'a>(
    span: Context,
    future: F,
    outcome_of: impl FnOnce(&F::Output) -> SpanOutcome + Send + 'a,
) -> BoxFuture<'a, F::Output> {
    let future = future.with_context(span.clone());
    Box::pin(async move {
        let output = future.await;
        let outcome = outcome_of(&output);
        span.span().set_attributes(outcome.attributes);
        if let Some(error) = outcome.error {
            span.span().set_status(Status::error(error));
        }
        span.span().end();
        output
    })
}

/// Attaches the current trace context to a future that will run in a separate task.
pub(crate) fn with_trace_context<F: Future>(future: F) -> impl Future<Output = F::Output> {
    future.with_current_context()
}

/// The caller's W3C trace context.
pub(crate) struct TraceParent {
    traceparent: String,
    tracestate: String,
}

impl From<String> for TraceParent {
    fn from(traceparent: String) -> Self {
        Self {
            traceparent,
            tracestate: String::new(),
        }
    }
}

impl From<&HeaderMap> for TraceParent {
    fn from(headers: &HeaderMap) -> Self {
        let values = |name| {
            headers
                .get_all(name)
                .into_iter()
                .filter_map(|value| value.to_str().ok())
        };
        Self {
            traceparent: values("traceparent").next().unwrap_or_default().to_owned(),
            tracestate: values("tracestate").collect::<Vec<_>>().join(","),
        }
    }
}

impl Extractor for TraceParent {
    fn get(&self, key: &str) -> Option<&str> {
        match key {
            "traceparent" => Some(&self.traceparent),
            "tracestate" => Some(&self.tracestate),
            _ => None,
        }
    }

    fn keys(&self) -> Vec<&str> {
        vec!["traceparent", "tracestate"]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_failure_of_the_cluster_is_an_error_of_a_server_span() {
        for (reason, is_error) in [
            ("KEY_NOT_FOUND", false),
            ("INVALID_ARGUMENT", false),
            ("NOT_GRANTED", false),
            ("QUORUM_NOT_MET", true),
            ("UNKNOWN", true),
        ] {
            let outcome = SpanOutcome::of_reason(Some(reason));
            assert_eq!(outcome.error.as_deref(), is_error.then_some(reason));
            assert_eq!(outcome.attributes, [KeyValue::new("dynamo.reason", reason)]);
        }
    }

    #[test]
    fn empty_otel_variables_are_ignored_and_tracing_can_be_disabled() {
        let is_configured_by = |set: &[(&str, &str)]| {
            collector_setting(|name| {
                let (_, value) = set.iter().find(|(variable, _)| *variable == name)?;
                Some((*value).to_owned())
            })
            .is_some()
        };
        let [traces, all] = COLLECTOR;
        let collector = (all, "http://collector:4317");
        assert!(
            is_configured_by(&[collector])
                && is_configured_by(&[(traces, ""), collector, (DISABLED, ""), (EXPORTER, "otlp")])
        );
        assert!(is_configured_by(&[collector, (DISABLED, "false")]));
        assert!(!is_configured_by(&[]) && !is_configured_by(&[(traces, ""), (all, " ")]));
        assert!(
            !is_configured_by(&[collector, (DISABLED, "TRUE")])
                && !is_configured_by(&[collector, (EXPORTER, "none")])
        );
    }
}
