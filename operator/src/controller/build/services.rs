//! The headless Service of the nodes, and the Services for clients and for other regions.

use std::collections::BTreeMap;

use dynamo_tls::regions;
use k8s_openapi::{
    api::core::v1::{Service, ServicePort, ServiceSpec},
    apimachinery::pkg::util::intstr::IntOrString,
};

use super::meta;
use crate::controller::{
    model::cluster::{RestoreState, ValidatedCluster},
    names, restore_state,
};

/// Returns the IP family policy. If `dual_stack` is true, the Service is dual-stack where Kubernetes supports
/// it, and single-stack otherwise.
/// <https://kubernetes.io/docs/concepts/services-networking/dual-stack/#services>
fn family_policy(dual_stack: bool) -> Option<String> {
    dual_stack.then(|| "PreferDualStack".into())
}

/// Returns the `appProtocol` of the gRPC ports. It is unset with TLS, because service meshes trust the
/// declared h2c and would not pass TLS through. <https://github.com/kubernetes-sigs/metrics-server/pull/1540>
fn grpc(cluster: &ValidatedCluster) -> Option<&'static str> {
    cluster.tls_migration.is_none().then_some("kubernetes.io/h2c")
}

/// Builds the headless Service. It publishes unready pods too, because nodes must discover each other before
/// any of them can become ready.
pub(super) fn nodes(cluster: &ValidatedCluster, dual_stack: bool) -> Service {
    Service {
        metadata: meta::owned(cluster, names::nodes_service(&cluster.name)),
        spec: Some(ServiceSpec {
            cluster_ip: Some("None".into()),
            ip_family_policy: family_policy(dual_stack),
            publish_not_ready_addresses: Some(true),
            selector: Some(names::selector(&cluster.name)),
            ports: Some(vec![
                port("client", 7700, grpc(cluster)),
                // No `appProtocol`: the peer port carries another protocol besides gRPC.
                port("peer", 7701, None),
                port("admin", 7702, grpc(cluster)),
                port("http", 9700, Some("http")),
            ]),
            ..ServiceSpec::default()
        }),
        status: None,
    }
}

/// Builds the client Service, which routes only to ready pods.
pub(super) fn client(cluster: &ValidatedCluster, dual_stack: bool) -> Service {
    let wanted = &cluster.spec.service;
    let mut selector = serving_pods(cluster);
    if cluster.restore == Some(RestoreState::Pending) {
        // No pod has this label, so the Service has no endpoints until the restore finishes.
        selector.insert(names::RESTORE.into(), restore_state::DONE.into());
    }
    let mut metadata = meta::owned(cluster, names::client_service(&cluster.name));
    metadata.annotations = Some(wanted.annotations.clone()).filter(|annotations| !annotations.is_empty());
    Service {
        metadata,
        spec: Some(ServiceSpec {
            type_: Some(wanted.type_.as_str().into()),
            load_balancer_source_ranges: non_empty(&wanted.load_balancer_source_ranges),
            load_balancer_class: wanted.load_balancer_class.clone(),
            ip_family_policy: family_policy(dual_stack),
            selector: Some(selector),
            ports: Some(vec![port("client", 7700, grpc(cluster))]),
            ..ServiceSpec::default()
        }),
        status: None,
    }
}

/// Builds the Service that other regions connect to. Returns `None` for a cluster without regions.
pub(super) fn region(cluster: &ValidatedCluster, dual_stack: bool) -> Option<Service> {
    cluster.spec.regions.as_ref()?;
    let wanted = cluster.spec.region_service.clone().unwrap_or_default();
    let mut metadata = meta::owned(cluster, names::region_service(&cluster.name));
    metadata.annotations = Some(wanted.annotations).filter(|annotations| !annotations.is_empty());
    Some(Service {
        metadata,
        spec: Some(ServiceSpec {
            type_: Some(wanted.type_.as_str().into()),
            load_balancer_source_ranges: non_empty(&wanted.load_balancer_source_ranges),
            load_balancer_class: wanted.load_balancer_class,
            ip_family_policy: family_policy(dual_stack),
            selector: Some(serving_pods(cluster)),
            ports: Some(vec![port(names::REGION_PORT, regions::PORT.into(), None)]),
            ..ServiceSpec::default()
        }),
        status: None,
    })
}

/// Returns the selector of the pods that may receive requests from clients and other regions.
fn serving_pods(cluster: &ValidatedCluster) -> BTreeMap<String, String> {
    let mut selector = names::selector(&cluster.name);
    selector.extend(cluster.exclusion.selector_label());
    selector
}

fn non_empty(items: &[String]) -> Option<Vec<String>> {
    (!items.is_empty()).then(|| items.to_vec())
}

fn port(name: &str, port: i32, app_protocol: Option<&str>) -> ServicePort {
    ServicePort {
        name: Some(name.into()),
        port,
        protocol: Some("TCP".into()),
        target_port: Some(IntOrString::String(name.into())),
        app_protocol: app_protocol.map(Into::into),
        ..ServicePort::default()
    }
}
