//! Checks the traces that real nodes export to a collector.

use std::{collections::BTreeSet, net::Ipv4Addr, sync::Arc};

use dynamo_local::NetworkLocation;
use dynamo_test_cluster::ProcessCluster;
use dynamo_test_support::eventually;
use opentelemetry_proto::tonic::{
    collector::trace::v1::{
        ExportTraceServiceRequest, ExportTraceServiceResponse,
        trace_service_server::{TraceService, TraceServiceServer},
    },
    trace::v1::{Span, span::SpanKind},
};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status, transport::Server};

use crate::runner::{command, run_with};

const TRACE: u128 = 0x0af7_6519_16cd_43dd_8448_eb21_1c80_319c;
/// The caller's span ID.
const SPAN: u64 = 0xb7ad_6b71_6920_3331;

/// A collector that stores each received span with its node.
#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<(String, Span)>>>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        for resource_spans in request.into_inner().resource_spans {
            let node = format!("{:?}", resource_spans.resource);
            let spans = resource_spans
                .scope_spans
                .into_iter()
                .flat_map(|scope| scope.spans);
            self.0.lock().extend(spans.map(|span| (node.clone(), span)));
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

async fn collector() -> (Collector, String) {
    let (collector, listener) = (
        Collector::default(),
        TcpListener::bind("127.0.0.1:0").await.unwrap(),
    );
    let address = format!("http://{}", listener.local_addr().unwrap());
    let service = TraceServiceServer::new(collector.clone());
    let server = Server::builder().add_service(service);
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    (collector, address)
}

#[tokio::test]
async fn only_traced_puts_emit_coordinator_and_replica_spans() {
    let (collector, address) = collector().await;
    let location = NetworkLocation {
        ip: Ipv4Addr::LOCALHOST,
        command_prefix: vec![
            "env".to_owned(),
            format!("OTEL_EXPORTER_OTLP_ENDPOINT={address}"),
            "OTEL_BSP_SCHEDULE_DELAY=100".to_owned(),
        ],
    };
    let ring = ProcessCluster::start_with(3, 3, |settings| settings.locations = vec![location; 3]).await;
    let other = run_with(command(&ring.endpoints()), &["put", "other", "secret"], b"");
    other.await.success();
    let mut traced = command(&ring.endpoints());
    traced.env("TRACEPARENT", format!("00-{TRACE:032x}-{SPAN:016x}-01"));
    run_with(traced, &["put", "cart", "secret"], b"").await.success();

    // The coordinator writes locally and to two other replicas. The command's check for siblings is traced too.
    let replicas = |spans: &[(String, Span)]| {
        let writes = spans.iter().filter(|(_, span)| span.name == "replica write");
        let callers = writes.flat_map(|(caller, write)| {
            let is_child =
                |(_, span): &&(_, Span)| span.name == "replica" && span.parent_span_id == write.span_id;
            spans
                .iter()
                .filter(is_child)
                .map(|(node, _)| (caller.clone(), node.clone()))
        });
        callers.collect::<BTreeSet<_>>()
    };
    // Nodes export their spans asynchronously.
    eventually("all nodes have exported their spans", || {
        let spans = collector.0.lock();
        let count = |name: &str| spans.iter().filter(|(_, span)| span.name == name).count();
        replicas(&spans).len() == 2 && count("replica write") >= 2 && count("dynamo.v1.KeyValue/Put") > 0
    })
    .await;
    let spans = collector.0.lock().clone();
    let spans_named = |name: &str| {
        spans
            .iter()
            .filter(|(_, span)| span.name == name)
            .collect::<Vec<_>>()
    };
    let [(coordinator, put)] = spans_named("dynamo.v1.KeyValue/Put")[..] else {
        panic!("one put is traced: {spans:?}");
    };
    assert_eq!(put.parent_span_id, SPAN.to_be_bytes());
    assert_eq!(put.kind(), SpanKind::Server);
    for (caller, node) in &replicas(&spans) {
        assert!(
            caller == coordinator && node != coordinator,
            "{caller} wrote to {node}"
        );
    }
    for (_, span) in &spans {
        assert_eq!(span.trace_id, TRACE.to_be_bytes(), "{span:?}");
        assert!(!format!("{span:?}").contains("secret"));
    }
}
