//! Tests the Services against a dual-stack API server.

use dynamo_operator_sim::world::{Operator, World};
use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use kube::api::{Patch, PatchParams};
use serde_json::json;

use super::world;

async fn service(world: &World, name: &str) -> ServiceSpec {
    world.api::<Service>().get(name).await.unwrap().spec.unwrap()
}

/// Reconciles until the cluster has settled, and asserts that another pass does not rewrite the Services.
async fn assert_services_stable(world: &World, operator: &Operator) {
    world.settle(operator).await;
    let writes = operator.faults.writes().len();
    operator.reconcile(&world.get("demo").await).await.unwrap();
    let since = operator.faults.writes().split_off(writes);
    assert!(
        !since.iter().any(|write| write.contains("/services/")),
        "{since:?}"
    );
}

/// Changes the Service between all types. The cluster IP never changes, and a node port exists only for types
/// that need one.
#[tokio::test]
async fn the_client_service_changes_its_type_and_keeps_its_address() {
    let (world, operator) = world::serving("types", json!({})).await;
    let address = service(&world, "demo-client").await.cluster_ips;
    for service_type in [
        "LoadBalancer",
        "NodePort",
        "ClusterIP",
        "NodePort",
        "LoadBalancer",
        "ClusterIP",
    ] {
        let change =
            json!({"service": {"type": service_type, "annotations": {"example.net/balancer": service_type}}});
        world.patch_spec("demo", change).await.unwrap();
        assert_services_stable(&world, &operator).await;
        let current = service(&world, "demo-client").await;
        assert_eq!(current.type_.as_deref(), Some(service_type));
        assert_eq!(current.cluster_ips, address, "{service_type}");
        let on_k8s_nodes = current.ports.unwrap()[0].node_port.is_some();
        assert_eq!(on_k8s_nodes, service_type != "ClusterIP", "{service_type}");
        let metadata = world.api::<Service>().get("demo-client").await.unwrap().metadata;
        assert_eq!(
            metadata.annotations.unwrap()["example.net/balancer"],
            service_type
        );
    }
}

#[tokio::test]
async fn load_balancer_settings_are_applied_and_removed() {
    let ranges = ["192.0.2.0/24", "2001:db8::/32"];
    let settings =
        json!({"type": "LoadBalancer", "loadBalancerSourceRanges": ranges, "loadBalancerClass": "a.net/b"});
    let (world, operator) = world::serving("balancer", json!({"service": settings})).await;
    let current = service(&world, "demo-client").await;
    assert_eq!(current.load_balancer_source_ranges.unwrap(), ranges);
    assert_eq!(current.load_balancer_class.unwrap(), "a.net/b");

    let settings = json!({"type": "ClusterIP", "loadBalancerSourceRanges": null, "loadBalancerClass": null});
    world
        .patch_spec("demo", json!({"service": settings}))
        .await
        .unwrap();
    assert_services_stable(&world, &operator).await;
    let current = service(&world, "demo-client").await;
    assert_eq!(
        (current.load_balancer_source_ranges, current.load_balancer_class),
        (None, None)
    );
}

/// Also covers existing single-stack Services, which older releases created.
#[tokio::test]
async fn client_and_headless_services_are_dual_stack() {
    let (world, operator) = world::serving("families", json!({})).await;
    let address = service(&world, "demo-client").await.cluster_ips.unwrap();
    assert_eq!(address.len(), 2, "{address:?}");
    for name in ["demo-client", "demo-nodes"] {
        let first = if name == "demo-client" {
            &address[0]
        } else {
            "None"
        };
        let single_stack =
            json!({"spec": {"ipFamilyPolicy": "SingleStack", "ipFamilies": ["IPv4"], "clusterIPs": [first]}});
        let services = world.api::<Service>();
        let changed = services
            .patch(name, &PatchParams::default(), &Patch::Merge(single_stack))
            .await;
        assert_eq!(changed.unwrap().spec.unwrap().ip_families.unwrap(), ["IPv4"]);
        assert_services_stable(&world, &operator).await;
        let current = service(&world, name).await;
        assert_eq!(
            current.ip_family_policy.as_deref(),
            Some("PreferDualStack"),
            "{name}"
        );
        assert_eq!(current.ip_families.unwrap(), ["IPv4", "IPv6"], "{name}");
        assert_eq!(current.cluster_ips.unwrap()[0], *first, "{name}");
    }
}
