//! Random user mistakes with volumes. None of them destroys a volume that the cluster still needs, so if the
//! simulated kubelet detects the loss of a last replica, the operator is at fault.

use dynamo_history::case_count;
use dynamo_operator::crd::DynamoCluster;
use dynamo_operator_sim::{
    recovery::REBUILD_TURNS,
    world::{Operator, Simulated, World, condition_status, k8s_node},
};
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim};
use kube::{
    Api, ResourceExt as _,
    api::{DeleteParams, ListParams, Patch, PatchParams, PostParams},
};
use serde_json::{Value, json};

use super::{
    random::Random,
    replica_loss::{MEMBERS, pin_to_local_disks},
};

const ZONES: [&str; 3] = ["a", "b", "c"];

fn spec() -> Value {
    json!({"ring": {"partitions": 16}, "storage": {"lostAfterSeconds": 10}})
}

#[tokio::test(start_paused = true)]
async fn random_user_errors_lose_no_last_replica_and_status_stays_accurate() {
    let initial = Simulated::serving(spec()).await;
    pin_to_local_disks(&initial.world).await;
    let mut degraded_rounds = 0;
    for seed in 0..case_count(100, 6) {
        println!("seed {seed}");
        degraded_rounds += run_random_actions(&initial.fork().world, Random::new(seed)).await;
    }
    assert!(degraded_rounds > 20, "too few rounds had a rebuild");
}

/// Performs random user actions. Returns the number of rounds in which a member lacked data.
async fn run_random_actions(world: &World, mut random: Random) -> u32 {
    let mut operator = world.operator();
    let (mut powered_off, mut stopped, mut degraded_rounds) = (None, false, 0);
    for _ in 0..14 {
        let index = random.below(3) as usize;
        let member = MEMBERS[index];
        let pvcs = pvcs(world).await;
        let has_live_pvc = |member: &str| {
            let mut member_pvcs = pvcs.iter().filter(|pvc| pvc.name_any().ends_with(member));
            member_pvcs.any(|pvc| pvc.metadata.deletion_timestamp.is_none())
        };
        let pods = world.pods().await;
        let is_running = pods.iter().any(|pod| {
            let is_scheduled = pod.spec.as_ref().unwrap().node_name.is_some();
            pod.name_any() == member && is_scheduled && pod.metadata.deletion_timestamp.is_none()
        });
        let in_use = is_running && has_live_pvc(member) && !stopped;
        match random.below(9) {
            0..3 if in_use => world.delete_pvc(member).await,
            3 | 4 if in_use && powered_off.is_none() => {
                switch_off(world, index).await;
                powered_off = Some(index);
            }
            5 => switch_on(world, powered_off.take()).await,
            6 => world.nodes.set_rebuild_turns(5 + random.below(40)),
            7 => {
                stopped = random.below(2) == 0;
                world
                    .patch_spec("demo", json!({"stopped": stopped}))
                    .await
                    .unwrap();
            }
            8 if powered_off.is_none()
                && MEMBERS.into_iter().all(has_live_pvc)
                && world.nodes.intact_members().len() == 3 =>
            {
                recreate_on_pvc_copies(world).await;
                stopped = false;
            }
            _ => operator = world.operator(),
        }
        for _ in 0..random.below(8) {
            degraded_rounds += u32::from(run_checked_round(world, &operator).await < 3);
        }
    }
    if random.below(2) == 0 {
        world.assert_no_endless_wait(&operator).await;
    }
    switch_on(world, powered_off).await;
    world.nodes.set_rebuild_turns(REBUILD_TURNS);
    world.patch_spec("demo", json!({"stopped": false})).await.unwrap();
    for _ in 0..200 {
        if run_checked_round(world, &operator).await == 3 && world.is_settled().await {
            assert_eq!(world.nodes.losses_accepted(), 0);
            return degraded_rounds;
        }
    }
    panic!("the cluster did not recover: {:#?}", world.status("demo").await);
}

/// Runs a reconcile pass and a kubelet turn, and asserts that the status conditions are accurate. Returns the
/// number of members with intact data.
async fn run_checked_round(world: &World, operator: &Operator) -> usize {
    let succeeded = operator.reconcile(&world.get("demo").await).await.is_ok();
    let (status, intact) = (world.status("demo").await, world.nodes.intact_members().len());
    for (condition, needed) in [("Ready", 3), ("QuorumAvailable", 2)] {
        let is_true = succeeded && condition_status(&status, condition) == "True";
        assert!(
            !is_true || intact >= needed,
            "{condition} with {intact} intact members: {status:#?}"
        );
    }
    let deleted = pvcs(world)
        .await
        .iter()
        .any(|pvc| pvc.metadata.deletion_timestamp.is_some());
    assert!(
        !(succeeded && deleted && condition_status(&status, "Ready") == "True"),
        "Ready with a deleted PVC"
    );
    assert!(intact >= 2, "two volumes were lost within one rebuild");
    world.kubelet.run_turn().await;
    intact
}

async fn pvcs(world: &World) -> Vec<PersistentVolumeClaim> {
    let list = world.api::<PersistentVolumeClaim>();
    list.list(&ListParams::default()).await.unwrap().items
}

/// Shuts down a Kubernetes node for maintenance and deletes its Node object. Its disk stays intact.
async fn switch_off(world: &World, index: usize) {
    let nodes = Api::<Node>::all(world.client.clone());
    let name = k8s_node(ZONES[index]).name_any();
    nodes.delete(&name, &DeleteParams::default()).await.unwrap();
    let member = MEMBERS[index];
    world.kubelet.unschedulable.lock().unwrap().insert(member.into());
    world.delete_pod(member).await;
}

async fn switch_on(world: &World, index: Option<usize>) {
    let Some(index) = index else { return };
    let nodes = Api::<Node>::all(world.client.clone());
    let node = k8s_node(ZONES[index]);
    nodes.create(&PostParams::default(), &node).await.unwrap();
    world.kubelet.unschedulable.lock().unwrap().clear();
    // The simulated scheduler does not retry an unschedulable pod.
    for pod in world.pods().await {
        if pod.name_any() == MEMBERS[index] && pod.spec.unwrap().node_name.is_none() {
            world.delete_pod(MEMBERS[index]).await;
        }
    }
}

/// Recreates the cluster as a Kubernetes backup tool does: the PVCs are new objects with the same contents.
async fn recreate_on_pvc_copies(world: &World) {
    let (old, params) = (world.get("demo").await, DeleteParams::default());
    let (api, before) = (world.api::<PersistentVolumeClaim>(), pvcs(world).await);
    world
        .api::<DynamoCluster>()
        .delete("demo", &params)
        .await
        .unwrap();
    world.kubelet.collect_garbage(&old.uid().unwrap()).await;
    for mut pvc in before {
        let (name, volume) = (pvc.name_any(), world.nodes.volume(&pvc.uid().unwrap()));
        let patch = Patch::Merge(json!({"metadata": {"finalizers": null}}));
        api.patch(&name, &PatchParams::default(), &patch).await.unwrap();
        api.delete(&name, &params).await.unwrap();
        (pvc.metadata.uid, pvc.metadata.resource_version) = (None, None);
        let copy = api.create(&PostParams::default(), &pvc).await.unwrap();
        world
            .nodes
            .set_volume(&copy.uid().unwrap(), volume.unwrap_or_default());
    }
    world.create("demo", spec()).await.unwrap();
}
