//! Several volumes are lost, or appear to be lost, within the duration of one rebuild.

use std::collections::BTreeMap;

use dynamo_operator::controller::names;
use dynamo_operator_sim::{
    kubelet::ip_of,
    world::{Operator, Simulated, World, condition_status, k8s_node, message, ready_reason},
};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use kube::{
    Api, ResourceExt as _,
    api::{DeleteParams, EvictParams, Patch, PatchParams, PostParams},
};
use serde_json::{Value, json};

async fn serving(mut spec: Value) -> (World, Operator) {
    spec["ring"] = json!({"partitions": 16});
    let world = Simulated::serving(spec).await.world;
    let operator = world.operator();
    (world, operator)
}

async fn uids(world: &World) -> BTreeMap<String, String> {
    let pvcs = world.pvcs().await.into_iter();
    pvcs.map(|(name, uid, _)| (name, uid)).collect()
}

/// Reconciles until `until` holds, asserting in each round that at most one member lacks data.
async fn run_until(world: &World, operator: &Operator, until: impl AsyncFn() -> bool) {
    for _ in 0..90 {
        world.run_rounds(operator, 1).await;
        let intact = world.nodes.intact_members();
        assert!(intact.len() >= 2, "only {intact:?} are intact");
        if until().await {
            return;
        }
    }
    panic!("{:#?}", world.status("demo").await);
}

pub(crate) const MEMBERS: [&str; 3] = ["demo-a-0", "demo-b-0", "demo-c-0"];

/// The cluster stops only after every member has a new volume with all its data.
#[tokio::test(start_paused = true)]
async fn deleted_pvcs_are_replaced_before_cluster_stops() {
    let (world, operator) = serving(json!({})).await;
    let before = uids(&world).await;
    for member in MEMBERS {
        world.delete_pvc(member).await;
    }
    world.patch_spec("demo", json!({"stopped": true})).await.unwrap();
    world.run_rounds(&operator, 1).await;
    let status = world.status("demo").await;
    assert_eq!(ready_reason(&status), "ClaimsTerminating");
    let text = message(&status, "Ready");
    assert!(
        text.contains("data-demo-c-0") && text.contains("spec.stopped waits"),
        "{text}"
    );
    run_until(&world, &operator, async || {
        ready_reason(&world.status("demo").await) == "Stopped"
    })
    .await;
    let after = uids(&world).await;
    assert!(before.iter().all(|(name, uid)| after[name] != *uid), "{after:?}");
    world.patch_spec("demo", json!({"stopped": false})).await.unwrap();
    world.settle(&operator).await;
    assert_eq!((uids(&world).await, world.nodes.losses_accepted()), (after, 0));
    assert_eq!(world.nodes.intact_members().len(), 3);
}

/// A drain evicts one pod whose PVC is deleted, and evicts the next only after the first has fully recovered.
#[tokio::test(start_paused = true)]
async fn drain_cannot_remove_second_volume_during_rebuild() {
    let (world, operator) = serving(json!({"members": 6})).await;
    world.patch_spec("demo", json!({"paused": true})).await.unwrap();
    world.run_rounds(&operator, 2).await;
    for pod in world.pod_names().await {
        world.delete_pvc(&pod).await;
    }
    world.run_rounds(&operator, 1).await;
    let status = world.status("demo").await;
    assert_eq!(
        (
            condition_status(&status, "Ready"),
            condition_status(&status, "Stalled")
        ),
        ("False", "True")
    );
    assert!(
        message(&status, "Ready").contains("spec.paused is true"),
        "{}",
        message(&status, "Ready")
    );
    world.patch_spec("demo", json!({"paused": false})).await.unwrap();
    world.nodes.set_rebuild_turns(10);
    let try_evict = async |pod: &str| {
        let pods = world.api::<k8s_openapi::api::core::v1::Pod>();
        pods.evict(pod, &EvictParams::default()).await.is_ok()
    };
    let mut evictions = 0;
    for _ in 0..40 {
        for pod in world.pods().await.iter().take(3) {
            if ip_of(pod).is_some_and(|ip| world.nodes.is_ready(ip)) {
                evictions += u32::from(try_evict(&pod.name_any()).await);
            }
        }
        world.run_rounds(&operator, 1).await;
        assert!(
            world.nodes.intact_members().len() >= 5,
            "{:?}",
            world.nodes.intact_members()
        );
    }
    assert!(evictions > 0);
}

/// Two members lose all their data within one rebuild. The status reports the possible data loss, and the
/// user decides.
#[tokio::test(start_paused = true)]
async fn loss_of_two_volumes_stalls_until_data_loss_is_accepted() {
    let (world, operator) = serving(json!({})).await;
    lose_two_volumes(&world, &operator).await;
    let status = world.status("demo").await;
    let statuses = ["Ready", "Stalled", "QuorumAvailable"].map(|type_| condition_status(&status, type_));
    assert_eq!(statuses, ["False", "True", "False"]);
    assert_eq!(ready_reason(&status), "DataInDoubt");
    for condition in ["Ready", "Stalled"] {
        let text = message(&status, condition);
        assert!(
            text.contains("dynamoctl --cluster ") && text.contains("/demo accept-loss"),
            "{text}"
        );
    }
    assert_eq!(world.nodes.losses_accepted(), 0);
    // With this setting, the operator accepts the loss automatically.
    let storage = json!({"storage": {"whenSeveralLost": "Continue"}});
    world.patch_spec("demo", storage).await.unwrap();
    world.settle(&operator).await;
    assert_eq!(world.nodes.losses_accepted(), 1);
    world
        .assert_events(&["Warning DataInDoubt", "Warning LossAccepted"])
        .await;
}

pub(crate) async fn lose_two_volumes(world: &World, operator: &Operator) {
    for member in &MEMBERS[..2] {
        world.delete_pvc(member).await;
        world.delete_pod(member).await;
        world.kubelet.run_turn().await;
    }
    world.run_rounds(operator, 20).await;
}

/// One member's Kubernetes node is replaced together with its disk. Another member's node is down and its
/// Node object is deleted, but its disk is intact. That disk is kept for as long as necessary, and the first
/// member recovers from it.
#[tokio::test(start_paused = true)]
async fn intact_volume_is_kept_while_its_k8s_node_object_is_missing() {
    let (world, operator) = serving(json!({"storage": {"lostAfterSeconds": 10}})).await;
    pin_to_local_disks(&world).await;
    let nodes = Api::<Node>::all(world.client.clone());
    let mut another = k8s_node("a");
    another.metadata.name = Some("worker-new".into());
    another
        .labels_mut()
        .insert(names::HOSTNAME.into(), "worker-new".into());
    nodes.create(&PostParams::default(), &another).await.unwrap();
    let before = uids(&world).await;
    let power_off = async |member: &str, host: &str| {
        nodes.delete(host, &DeleteParams::default()).await.unwrap();
        world.kubelet.unschedulable.lock().unwrap().insert(member.into());
        world.delete_pod(member).await;
    };
    power_off("demo-a-0", "worker-a").await;
    world.nodes.set_rebuild_turns(12);
    let replaced = async || uids(&world).await.get("data-demo-a-0") != before.get("data-demo-a-0");
    run_until(&world, &operator, replaced).await;
    power_off("demo-b-0", "worker-b").await;
    world.run_rounds(&operator, 25).await;
    assert_eq!(uids(&world).await["data-demo-b-0"], before["data-demo-b-0"]);
    let status = world.status("demo").await;
    assert_eq!(condition_status(&status, "Stalled"), "True");
    let text = message(&status, "Stalled");
    assert!(text.contains("worker-b") && text.contains("demo-a-0"), "{text}");

    nodes
        .create(&PostParams::default(), &k8s_node("b"))
        .await
        .unwrap();
    world.kubelet.unschedulable.lock().unwrap().clear();
    world.delete_pod("demo-b-0").await;
    world.settle(&operator).await;
    assert_eq!(uids(&world).await["data-demo-b-0"], before["data-demo-b-0"]);
    assert_eq!(
        (world.nodes.intact_members().len(), world.nodes.losses_accepted()),
        (3, 0)
    );
}

/// Pins each volume to one Kubernetes node.
pub(crate) async fn pin_to_local_disks(world: &World) {
    let (volumes, params) = (
        Api::<PersistentVolume>::all(world.client.clone()),
        PatchParams::default(),
    );
    for (member, host) in MEMBERS.into_iter().zip(["worker-a", "worker-b", "worker-c"]) {
        let name = format!("pv-{member}");
        let rule = json!({"key": names::HOSTNAME, "operator": "In", "values": [host]});
        let volume = json!({
            "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name},
            "spec": {"nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}}},
        });
        let volume = serde_json::from_value(volume).unwrap();
        volumes.create(&PostParams::default(), &volume).await.unwrap();
        let bound = Patch::Merge(json!({"spec": {"volumeName": name}}));
        let pvcs = world.api::<PersistentVolumeClaim>();
        pvcs.patch(&names::pvc(member), &params, &bound).await.unwrap();
    }
}

/// A member is taken down for repair only while the other members have all their data.
#[tokio::test(start_paused = true)]
async fn repair_waits_for_rebuild_of_another_member() {
    let (world, operator) = serving(json!({"members": 4})).await;
    world.nodes.set_rebuild_turns(12);
    world.delete_pvc("demo-c-0").await;
    world.delete_pod("demo-c-0").await;
    world.run_rounds(&operator, 6).await;
    let patch = Patch::Merge(json!({"metadata": {"annotations": {names::REPAIR: "true"}}}));
    let pvcs = world.api::<PersistentVolumeClaim>();
    pvcs.patch("data-demo-a-0", &PatchParams::default(), &patch)
        .await
        .unwrap();
    let stopped = async || world.pod("demo-a-0").await.spec.unwrap().node_name.is_none();
    world.run_rounds(&operator, 4).await;
    assert!(!stopped().await);
    assert_eq!(ready_reason(&world.status("demo").await), "RepairWaits");
    world.run_rounds(&operator, 20).await;
    assert!(stopped().await && world.nodes.intact_members().len() == 4);
}
