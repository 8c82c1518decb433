//! Bad rollouts and their reverts, and the deadlines of the operator's waits.

use std::time::Duration;

use dynamo_operator::{controller::names, crd::conditions::find};
use dynamo_operator_sim::world::{Operator, Simulated, World, advance_clock, k8s_node};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{
    Api, ResourceExt as _,
    api::{Patch, PatchParams, PostParams},
};
use serde_json::json;

use super::{
    day_two::try_evict,
    replica_loss::{MEMBERS, pin_to_local_disks},
};

const GOOD: &str = "dynamo-node:test";

async fn serving(members: u32) -> (World, Operator) {
    let world = Simulated::serving(json!({"members": members, "ring": {"partitions": 16}}))
        .await
        .world;
    let operator = world.operator();
    (world, operator)
}

async fn set_image(world: &World, image: &str) {
    world.patch_spec("demo", json!({"image": image})).await.unwrap();
}

async fn pods_with(world: &World, image: &str) -> Vec<String> {
    let has_image = |pod: &Pod| pod.spec.as_ref().unwrap().containers[0].image.as_deref() == Some(image);
    let pods = world.pods().await.into_iter().filter(has_image);
    pods.map(|pod| pod.name_any()).collect()
}

/// Runs passes for `seconds`, and returns `Stalled` as `reason: message`.
async fn stalled_after(world: &World, operator: &Operator, seconds: u64) -> String {
    world.run_rounds(operator, 6).await;
    advance_clock(Duration::from_secs(seconds));
    world.run_rounds(operator, 3).await;
    let status = world.status("demo").await;
    let stalled = find(&status.conditions, "Stalled").unwrap();
    format!("{}: {}", stalled.reason, stalled.message)
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    assert!(parts.iter().all(|part| text.contains(part)), "{text}");
}

#[tokio::test(start_paused = true)]
async fn bad_setting_stops_at_the_first_pod_stalls_with_its_cause_and_is_healed_by_a_revert() {
    for members in [3, 6] {
        for (image, expected) in [
            (
                "isolated",
                ["MembersImpaired", "demo-a-0 (zone a) cannot reach", "Revert"],
            ),
            ("silent", ["MemberUnreachable", "demo-a-0", "port 7702"]),
            (
                "crashing",
                ["CrashLoop", "logs demo-a-0 --previous", "pvc/data-demo-a-0"],
            ),
        ] {
            let (world, operator) = serving(members).await;
            set_image(&world, image).await;
            assert_contains(&stalled_after(&world, &operator, 280).await, &["NotStalled"]);
            assert_contains(&stalled_after(&world, &operator, 20).await, &expected);
            assert_eq!(pods_with(&world, image).await, ["demo-a-0"]);
            assert!(!try_evict(&world, "demo-b-0").await, "{image}");
            world.nodes.update_volumes(|_, volume| volume.hints = 99);
            set_image(&world, GOOD).await;
            world.run_rounds(&operator, 3).await;
            assert_eq!(pods_with(&world, image).await, [""; 0]);
            world.settle(&operator).await;
            assert_eq!(world.status("demo").await.progress, None);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn revert_heals_a_setting_that_has_reached_all_pods_or_the_new_ones() {
    for (image, members) in [("isolated", 3), ("silent", 3), ("silent", 6)] {
        let (world, operator) = serving(3).await;
        world
            .patch_spec("demo", json!({"image": image, "members": members}))
            .await
            .unwrap();
        world.run_rounds(&operator, 3).await;
        for member in MEMBERS.into_iter().filter(|_| members == 3) {
            world.delete_pod(member).await;
        }
        world.run_rounds(&operator, 3).await;
        assert!(pods_with(&world, image).await.len() >= 3);
        set_image(&world, GOOD).await;
        for _ in 0..5 {
            world.run_rounds(&operator, 4).await;
            advance_clock(Duration::from_secs(30));
        }
        world.settle(&operator).await;
        assert_eq!(pods_with(&world, image).await, [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn unschedulable_pod_and_dead_kubernetes_node_stall_with_their_remedies() {
    let (world, operator) = serving(3).await;
    world
        .kubelet
        .unschedulable
        .lock()
        .unwrap()
        .insert("demo-b-0".into());
    world.delete_pod("demo-b-0").await;
    let stalled = stalled_after(&world, &operator, 300).await;
    assert_contains(
        &stalled,
        &["PodUnschedulable", "demo-b-0", "affinity conflict", "uncordon"],
    );

    let (world, operator) = serving(3).await;
    world.nodes.isolate(world.ip("demo-b-0").await);
    let taint = json!({"spec": {"taints": [{"key": names::UNREACHABLE, "effect": "NoExecute"}]}});
    let nodes = Api::<Node>::all(world.client.clone());
    nodes
        .patch("worker-b", &PatchParams::default(), &Patch::Merge(taint))
        .await
        .unwrap();
    let stalled = stalled_after(&world, &operator, 300).await;
    assert_contains(&stalled, &["NodeUnreachable", "kubectl delete node worker-b"]);
}

#[tokio::test(start_paused = true)]
async fn ring_change_stalls_only_after_half_an_hour_without_progress() {
    let (world, operator) = serving(3).await;
    world.nodes.pause_transitions(true);
    world.set_members(6).await;
    assert_contains(&stalled_after(&world, &operator, 1700).await, &["NotStalled"]);
    assert_contains(
        &stalled_after(&world, &operator, 100).await,
        &["NoProgress", "the transition to ring 2"],
    );
    world.nodes.pause_transitions(false);
    world.settle(&operator).await;
}

#[tokio::test(start_paused = true)]
async fn new_node_pool_stops_no_pod_with_a_local_volume_and_its_remedy_moves_them() {
    let (world, operator) = serving(3).await;
    pin_to_local_disks(&world).await;
    for zone in ["a", "b", "c"] {
        let mut node = k8s_node(zone);
        node.metadata.name = Some(format!("new-{zone}"));
        let labels = [
            ("pool", "new".to_owned()),
            (names::HOSTNAME, format!("new-{zone}")),
        ];
        node.labels_mut()
            .extend(labels.map(|(key, value)| (key.to_owned(), value)));
        let nodes = Api::<Node>::all(world.client.clone());
        nodes.create(&PostParams::default(), &node).await.unwrap();
    }
    let hosts = async || {
        let pods = world.pods().await.into_iter();
        pods.filter_map(|pod| pod.spec?.node_name).collect::<Vec<_>>()
    };
    let pool = json!({"placement": {"nodeSelector": {"pool": "new"}}});
    world.patch_spec("demo", pool).await.unwrap();
    let stalled = stalled_after(&world, &operator, 0).await;
    assert_contains(
        &stalled,
        &[
            "VolumesCannotMove",
            "annotate pod demo-a-0 dynamo.rs/evacuate=true",
        ],
    );
    assert_eq!(hosts().await, ["worker-a", "worker-b", "worker-c"]);
    for member in MEMBERS {
        world.evacuate(member).await;
    }
    world.settle(&operator).await;
    assert_eq!(hosts().await, ["new-a", "new-b", "new-c"]);
    assert!(!world.events().await.contains(&"Warning TooFewZones".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn routine_restart_emits_no_warning() {
    let (world, operator) = serving(6).await;
    let warnings = async || {
        let events = world.events().await.into_iter();
        events
            .filter(|event| event.starts_with("Warning"))
            .collect::<Vec<_>>()
    };
    let before = warnings().await;
    set_image(&world, "newer").await;
    for _ in 0..20 {
        let _ = operator.reconcile(&world.get("demo").await).await;
        // Let a pass see the member without a pod, and another before its node responds.
        let mut pods = world.pods().await.into_iter();
        let stopping = pods.find(|pod| pod.metadata.deletion_timestamp.is_some());
        if let Some(pod) = &stopping {
            world.kubelet.remove_pod(pod).await;
        }
        world.run_rounds(&operator, 1).await;
        if let Some(pod) = &stopping {
            world.nodes.isolate(world.ip(&pod.name_any()).await);
            world.run_rounds(&operator, 1).await;
            world.nodes.heal();
            world.kubelet.run_turn().await;
        }
    }
    world.settle(&operator).await;
    assert_eq!(warnings().await, before);
}
