//! The Service and the Secrets of a region, with operator crashes and Secrets that are not watched.

use std::time::Duration;

use dynamo_operator_sim::{
    faults::{CrashPoint, Faults},
    world::{Simulated, World, message},
};
use dynamo_tls::nodes::TlsStep;
use k8s_openapi::{
    ByteString,
    api::core::v1::{Secret, Service},
};
use kube::{
    ResourceExt as _,
    api::{DeleteParams, Patch, PatchParams, PostParams},
};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::events::ControllerLoop;

fn spec() -> Value {
    json!({
        "ring": {"partitions": 16}, "security": {"tls": "Required"},
        "region": "eu", "regions": [{"name": "eu"}, {"name": "us"}],
    })
}

async fn secret_file(world: &World, secret: &str, key: &str) -> Option<String> {
    let secret = world.api::<Secret>().get_opt(secret).await.unwrap()?;
    Some(String::from_utf8(secret.data?.remove(key)?.0).unwrap())
}

/// A node that is bootstrapped without the list would serve reads from an empty database.
#[tokio::test(start_paused = true)]
async fn no_pod_exists_before_the_region_list_despite_operator_crashes() {
    for write in 0.. {
        let world = Simulated::new().await.world;
        world.create("demo", spec()).await.unwrap();
        let crashing = world.operator_with(Faults::crash_at_write(write, CrashPoint::After));
        while !crashing.faults.has_crashed() && world.pods().await.is_empty() {
            world.run_rounds(&crashing, 1).await;
        }
        let has_pods = !world.pods().await.is_empty();
        assert!(!has_pods || secret_file(&world, "demo-nodes", "regions.json").await.is_some());
        world.run_rounds(&world.operator(), 2).await;
        let ca = secret_file(&world, "demo-region-eu", "ca.crt").await.unwrap();
        assert_eq!(secret_file(&world, "demo-nodes", "region-ca.crt").await, Some(ca));
        if has_pods {
            assert!(write > 8, "only {write} writes");
            break;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn steady_cluster_publishes_its_address_and_notices_a_copied_secret() {
    let world = Simulated::serving(spec()).await.world;
    let operator = world.operator();
    world.run_until_tls_step(&operator, Some(TlsStep::Require)).await;
    let running = ControllerLoop::start(&operator);
    let ingress = json!({"status": {"loadBalancer": {"ingress": [{"hostname": "lb.example.net"}]}}});
    let (services, params) = (world.api::<Service>(), PatchParams::default());
    let provisioned = services
        .patch("demo-region", &params, &Patch::Merge(ingress))
        .await;
    provisioned.unwrap();
    sleep(Duration::from_mins(2)).await;
    let address = secret_file(&world, "demo-region-eu", "address").await;
    assert_eq!(address.unwrap(), "lb.example.net:7704");
    assert!(message(&world.status("demo").await, "Linked").contains("demo-region-us does not exist"));
    let writes = operator.faults.writes().len();
    sleep(Duration::from_mins(2)).await;
    assert_eq!(operator.faults.writes()[writes..], [] as [String; 0]);

    // The copy keeps the original's labels and annotations, as with `kubectl get -o yaml`.
    let secrets = world.api::<Secret>();
    let original = secrets.get("demo-region-eu").await.unwrap();
    let mut copy = Secret {
        data: original.data.clone(),
        ..Secret::default()
    };
    copy.metadata.name = Some("demo-region-us".into());
    copy.labels_mut().clone_from(original.labels());
    copy.annotations_mut()
        .insert("dynamo.rs/issued-for".into(), "another cluster".into());
    let address = ByteString("192.0.2.1\n".into());
    copy.data
        .get_or_insert_default()
        .insert("address".into(), address);
    secrets.create(&PostParams::default(), &copy).await.unwrap();
    sleep(Duration::from_secs(32)).await;
    let list = secret_file(&world, "demo-nodes", "regions.json").await.unwrap();
    assert!(list.contains("\"192.0.2.1:7704\""), "{list}");
    assert!(
        secret_file(&world, "demo-nodes", "link-us-tls.key")
            .await
            .is_some()
    );

    let before = secret_file(&world, "demo-nodes", "region-ca.crt").await;
    secrets
        .delete("demo-region-eu", &DeleteParams::default())
        .await
        .unwrap();
    sleep(Duration::from_secs(32)).await;
    let after = secret_file(&world, "demo-region-eu", "ca.crt").await;
    assert!(after.is_some() && after != before);
    secrets.get("demo-region-us").await.unwrap();
    running.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn removing_regions_deletes_the_service_despite_operator_crashes() {
    let initial = Simulated::serving(spec()).await;
    initial.world.api::<Service>().get("demo-region").await.unwrap();
    let removal = json!({"region": null, "regions": null});
    initial.world.patch_spec("demo", removal).await.unwrap();
    for write in 0.. {
        let world = initial.fork().world;
        let crashing = world.operator_with(Faults::crash_at_write(write, CrashPoint::After));
        world.run_rounds(&crashing, 1).await;
        world.run_rounds(&world.operator(), 1).await;
        assert_eq!(world.api::<Service>().get_opt("demo-region").await.unwrap(), None);
        for (secret, key) in [
            ("demo-region", "tls.key"),
            ("demo-region-eu", "tls.key"),
            ("demo-nodes", "regions.json"),
        ] {
            assert_eq!(secret_file(&world, secret, key).await, None, "{secret}");
        }
        if !crashing.faults.has_crashed() {
            assert!(write > 4, "only {write} writes");
            break;
        }
    }
}
