//! The metrics that `ClusterDown` needs, after passes that end before they check the members.

use dynamo_operator_sim::{
    faults::{CallOutcome, Faults},
    world::{Operator, Simulated, World, condition_status},
};
use serde_json::json;

/// Runs one pass, and returns the exported numbers of desired and serving members.
async fn member_counts(world: &World, operator: Operator) -> [Option<u32>; 2] {
    let _ = operator.reconcile(&world.get("demo").await).await;
    ["dynamo_cluster_members_desired", "dynamo_cluster_members_serving"].map(|name| operator.gauge(name))
}

fn operator_without(world: &World, resource: &'static str) -> Operator {
    world.operator_with(Faults::new(move |call| {
        if call.description.contains(resource) {
            CallOutcome::Rejected(500)
        } else {
            CallOutcome::Delivered
        }
    }))
}

async fn remove_pods(world: &World) {
    for pod in world.pods().await {
        world.kubelet.remove_pod(&pod).await;
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_cluster_reports_an_outage_unless_it_is_stopped() {
    for (stopped, desired, quorum) in [(false, 3, "False"), (true, 0, "Unknown")] {
        let world = &Simulated::serving(json!({})).await.world;
        let spec = json!({"stopped": stopped, "resources": {"limits": {"cpu": "50m"}}});
        world.patch_spec("demo", spec).await.unwrap();
        assert_eq!(member_counts(world, world.operator()).await, [Some(3), None]);
        remove_pods(world).await;
        assert_eq!(
            member_counts(world, world.operator()).await,
            [Some(desired), Some(0)]
        );
        assert_eq!(
            condition_status(&world.status("demo").await, "QuorumAvailable"),
            quorum
        );
    }
}

#[tokio::test(start_paused = true)]
async fn failed_pass_reports_an_outage() {
    for resource in [
        "/dynamoclusters",
        "/persistentvolumeclaims",
        "/controllerrevisions",
    ] {
        let world = &Simulated::serving(json!({})).await.world;
        assert_eq!(
            member_counts(world, operator_without(world, resource)).await,
            [Some(3), None]
        );
        remove_pods(world).await;
        assert_eq!(
            member_counts(world, operator_without(world, resource)).await,
            [Some(3), Some(0)]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn known_outage_continues_while_pods_cannot_be_listed() {
    let world = &Simulated::serving(json!({})).await.world;
    remove_pods(world).await;
    for operator in [world.operator(), operator_without(world, "/pods")] {
        assert_eq!(member_counts(world, operator).await, [Some(3), Some(0)]);
    }
}
