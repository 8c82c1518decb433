//! Clusters whose members run below the oldest supported format generation.

use dynamo_core::formats::FORMATS_MIN;
use dynamo_operator_sim::world::{Operator, Simulated, World, condition_status, message, ready_reason};
use dynamo_proto::admin::restore_status::Phase;
use serde_json::{Value, json};

use super::{
    backups::jobs,
    restores::{assert_open, assert_restored, is_open_to_clients, report, restore_spec, restoring_cluster},
};

const OLD: &str = "dynamo-node:old";
const NEW: &str = "dynamo-node:new";

async fn serving(image: &str) -> (World, Operator) {
    let world = Simulated::new().await.world;
    let spec = json!({"image": image, "ring": {"partitions": 16}});
    let operator = world.serve(spec).await;
    world.run_rounds(&operator, 2).await;
    (world, operator)
}

async fn change(world: &World, spec: Value) {
    world.patch_spec("demo", spec).await.unwrap();
}

async fn assert_all_pods_run(world: &World, image: &str) {
    let pods = world.pods().await.into_iter();
    let images = pods.map(|pod| pod.spec.unwrap().containers.remove(0).image.unwrap());
    assert_eq!(images.collect::<Vec<_>>(), [image; 3]);
}

/// Changes the spec, and asserts that the cluster stalls and keeps serving, and that no object changes.
async fn assert_held_back(world: &World, operator: &Operator, spec: Value, step: &str) {
    let objects = || async {
        let mut versions = world.versions().await;
        versions.retain(|(name, _)| !name.starts_with("Event/") && !name.starts_with("DynamoCluster/"));
        versions
    };
    let before = objects().await;
    change(world, spec).await;
    world.run_rounds(operator, 5).await;
    assert_eq!(objects().await, before);
    let status = world.status("demo").await;
    let conditions = ["Stalled", "QuorumAvailable"].map(|type_| condition_status(&status, type_));
    assert_eq!((ready_reason(&status), conditions), ("NodesTooOld", ["True"; 2]));
    assert!(message(&status, "Stalled").contains(step), "{status:#?}");
}

/// Follows the steps in the `NodesTooOld` message.
pub(crate) async fn restart_with_stop(world: &World, operator: &Operator, image: &str) {
    change(world, json!({"stopped": true})).await;
    world.run_rounds(operator, 3).await;
    assert_eq!(world.pod_names().await, [] as [&str; 0]);
    change(world, json!({"image": image, "stopped": false})).await;
}

#[tokio::test(start_paused = true)]
async fn new_image_changes_nothing_until_it_is_reverted() {
    let (world, operator) = serving(OLD).await;
    let spec = json!({"image": NEW, "logLevel": "debug", "members": 4});
    assert_held_back(&world, &operator, spec, "set spec.stopped to true").await;
    world.assert_events(&["Warning NodesTooOld"]).await;

    world.delete_pod("demo-a-0").await;
    world.run_rounds(&operator, 3).await;
    assert_all_pods_run(&world, OLD).await;
    assert_eq!(world.status("demo").await.ready_members, 3);

    change(&world, json!({"image": OLD, "logLevel": "info", "members": 3})).await;
    world.settle(&operator).await;
    assert_eq!(condition_status(&world.status("demo").await, "Stalled"), "False");
    assert!(!world.events().await.contains(&"Normal RollingRestart".into()));
}

#[tokio::test(start_paused = true)]
async fn full_stop_upgrades_the_members_on_their_volumes() {
    for is_image_set_first in [false, true] {
        let (world, operator) = serving(OLD).await;
        let pvcs = world.pvcs().await;
        if is_image_set_first {
            assert_held_back(&world, &operator, json!({"image": NEW}), "wait until no pod runs").await;
        }
        restart_with_stop(&world, &operator, NEW).await;
        world.run_rounds(&operator, 1).await;
        assert_all_pods_run(&world, NEW).await;
        world.settle(&operator).await;
        assert_eq!((world.pvcs().await, world.nodes.initial_rings()), (pvcs, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn rolling_upgrade_starts_once_the_previous_upgrade_is_finished() {
    let (world, operator) = serving("dynamo-node:previous").await;
    world.nodes.set_formats_written(FORMATS_MIN - 1);
    assert_held_back(&world, &operator, json!({"image": NEW}), "finish-upgrade --yes").await;
    world.nodes.set_formats_written(FORMATS_MIN);
    world.settle(&operator).await;
    assert_all_pods_run(&world, NEW).await;
}

#[tokio::test(start_paused = true)]
async fn restore_starts_only_after_the_upgrade() {
    let world = Simulated::new().await.world;
    let mut spec = restore_spec();
    spec["image"] = json!(OLD);
    world.create("demo", spec).await.unwrap();
    let operator = world.operator();
    world.run_until_reason(&operator, "demo", "NodesTooOld").await;
    assert_restored(&world, &operator, "NodesTooOld", "spec.stopped").await;
    assert!(jobs(&world).await.is_empty());
    restart_with_stop(&world, &operator, NEW).await;
    world.run_rounds(&operator, 3).await;
    assert_restored(&world, &operator, "Restoring", "Job demo-restore").await;
}

/// Old members do not report a restore that is in progress.
#[tokio::test(start_paused = true)]
async fn unfinished_restore_is_not_mistaken_for_a_cancelled_one() {
    let (simulated, operator) = restoring_cluster().await;
    let world = &simulated.world;
    world.nodes.set_restore(Some(&report(Phase::Loading)));
    restart_with_stop(world, &operator, OLD).await;
    world.run_until_reason(&operator, "demo", "NodesTooOld").await;
    change(world, json!({"restore": null})).await;
    assert_restored(world, &operator, "NodesTooOld", "spec.stopped").await;
    assert!(!is_open_to_clients(world).await);

    restart_with_stop(world, &operator, NEW).await;
    assert_restored(world, &operator, "Cancelling", "Job demo-restore").await;
    world.nodes.set_restore(Some(&report(Phase::Cancelled)));
    assert_open(world, &operator).await;
}
