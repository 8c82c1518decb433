//! Sequences of edits and faults. After every pass, a steady status must mean that the objects match the
//! spec, and the disruption budget must be right. No wait may be endless without `Stalled`.

use std::{collections::BTreeSet, time::Duration};

use dynamo_history::case_count;
use dynamo_operator::controller::names;
use dynamo_operator_sim::{
    faults::{CallOutcome, Faults},
    kubelet::ip_of,
    world::{Operator, Simulated, advance_clock, now},
};
use k8s_openapi::api::{apps::v1::StatefulSet, core::v1::Pod};
use kube::{
    ResourceExt as _,
    api::{DeleteParams, ListParams, Patch, PatchParams, PostParams},
};
use serde_json::{Value, json};

use self::Stimulus::{
    Crash, DeletePvc, Fill, ForbidRevisions, Grow, Headroom, Heal, Invalid, Isolate, LogLevel, Members,
    MistypeSize, NeedsRemount, Orphan, Paused, Quotas, Restart, RestartAndOrphan, RestartAndRecreate,
    RestartAndUndo, RevertSize, Stopped, TouchPods, Wait,
};
use super::random::Random;

const GIB: u64 = 1 << 30;

#[derive(Clone, Copy, Debug)]
enum Stimulus {
    Wait,
    LogLevel(&'static str),
    /// `kubectl rollout restart`.
    Restart,
    /// `kubectl delete statefulset --cascade=orphan`.
    Orphan,
    /// `Restart` and `Orphan` without a pass in between, as while the operator is down.
    RestartAndOrphan,
    /// Likewise `Restart`, and `kubectl rollout undo` or `kubectl replace` with the previous manifests.
    RestartAndUndo,
    /// Likewise `RestartAndOrphan`, and `kubectl create` with the previous manifests.
    RestartAndRecreate,
    /// Denies access to ControllerRevisions, like the roles of earlier releases.
    ForbidRevisions,
    /// Runs an additional pass, during which all pods are modified after the operator has listed them.
    TouchPods,
    /// Raises `storage.size` by 1Gi.
    Grow,
    /// Sets a size that the storage backend refuses.
    MistypeSize,
    RevertSize,
    /// Sets `maxSize` to this many GiB above `storage.size`.
    Headroom(u64),
    /// Fills one volume to `storage.size`, and ends the cooldown.
    Fill,
    NeedsRemount(bool),
    /// Sets whether the quotas for storage and StatefulSets are used up.
    Quotas(bool),
    Paused(bool),
    Invalid(bool),
    Members(u32),
    Stopped(bool),
    /// Deletes one member's PVC, so that the operator replaces the volume.
    DeletePvc,
    /// Makes the pod with this index unreachable.
    Isolate(usize),
    Heal,
    /// Runs an additional pass that crashes after the write with this index.
    Crash(usize),
}

struct SequenceRun {
    simulated: Simulated,
    size_gib: u64,
    headroom_gib: u64,
    are_quotas_full: bool,
    are_revisions_forbidden: bool,
    pods_to_restart: BTreeSet<String>,
}

fn storage(size_gib: u64, headroom_gib: u64) -> Value {
    let maximum = format!("{}Gi", size_gib + headroom_gib);
    json!({"size": format!("{size_gib}Gi"), "autoExpand": {"maxSize": maximum}})
}

impl SequenceRun {
    async fn edit(&self, spec: Value) {
        self.simulated.world.patch_spec("demo", spec).await.unwrap();
    }

    async fn set_storage(&mut self, size_gib: u64, headroom_gib: u64) {
        (self.size_gib, self.headroom_gib) = (size_gib, headroom_gib);
        self.edit(json!({"storage": storage(size_gib, headroom_gib)}))
            .await;
    }

    async fn reconcile_with_outdated_pods(&self) {
        let world = &self.simulated.world;
        world.kubelet.run_turn().await;
        let version = self.simulated.server.version().to_string();
        let patch = Patch::Merge(json!({"metadata": {"annotations": {"touched": version}}}));
        let (api, pods) = (world.api::<Pod>(), world.pod_names().await);
        for pod in &pods {
            api.patch(pod, &PatchParams::default(), &patch).await.unwrap();
        }
        let operator = world.operator_with(Faults::new(move |call| {
            if call.write.is_none() && call.description.ends_with("/pods") {
                CallOutcome::Stale(pods.len() as u8)
            } else {
                CallOutcome::Delivered
            }
        }));
        let _ = operator.reconcile(&world.get("demo").await).await;
    }

    async fn apply(&mut self, stimulus: Stimulus) {
        let world = &self.simulated.world;
        let api = world.api::<StatefulSet>();
        let mut sets = api.list(&ListParams::default()).await.unwrap().items;
        sets.retain(|set| set.metadata.deletion_timestamp.is_none());
        match stimulus {
            Restart if sets.len() == 3 => {
                advance_clock(Duration::from_secs(1));
                let metadata = json!({"annotations": {names::RESTARTED_AT: now().to_string()}});
                let patch = Patch::Merge(json!({"spec": {"template": {"metadata": metadata}}}));
                for set in sets {
                    let set = api
                        .patch(&set.name_any(), &PatchParams::default(), &patch)
                        .await
                        .unwrap();
                    world.kubelet.create_revision(&set).await;
                }
                self.pods_to_restart = world.pods().await.iter().map(|pod| pod.uid().unwrap()).collect();
            }
            Orphan => {
                for set in sets {
                    api.delete(&set.name_any(), &DeleteParams::orphan())
                        .await
                        .unwrap();
                }
            }
            RestartAndOrphan => {
                Box::pin(self.apply(Restart)).await;
                Box::pin(self.apply(Orphan)).await;
            }
            RestartAndUndo => {
                Box::pin(self.apply(Restart)).await;
                for mut set in sets {
                    set.metadata.resource_version = None;
                    api.replace(&set.name_any(), &PostParams::default(), &set)
                        .await
                        .unwrap();
                }
            }
            RestartAndRecreate => {
                Box::pin(self.apply(RestartAndOrphan)).await;
                self.simulated.world.kubelet.run_turn().await;
                for set in sets {
                    api.create(&PostParams::default(), &set).await.unwrap();
                }
            }
            ForbidRevisions => self.are_revisions_forbidden = true,
            TouchPods => self.reconcile_with_outdated_pods().await,
            // The simulated kubelet updates the readiness only of pods that have a StatefulSet.
            Isolate(index) if sets.len() == 3 => {
                if let Some(ip) = world.pods().await.get(index).and_then(ip_of) {
                    world.nodes.isolate(ip);
                }
            }
            Heal if sets.len() == 3 => world.nodes.heal(),
            Wait | Restart | Isolate(_) | Heal => {}
            LogLevel(level) => self.edit(json!({"logLevel": level})).await,
            Grow => self.set_storage(self.size_gib + 1, self.headroom_gib).await,
            MistypeSize => self.edit(json!({"storage": storage(10_240, 0)})).await,
            RevertSize => self.set_storage(self.size_gib, self.headroom_gib).await,
            Headroom(gib) => self.set_storage(self.size_gib, gib).await,
            Fill => {
                advance_clock(Duration::from_hours(6));
                world.nodes.update_volumes(|member, volume| {
                    if member == "demo-a-0" {
                        volume.data_bytes = self.size_gib * GIB;
                    }
                });
            }
            NeedsRemount(needs_remount) => world.kubelet.storage.set_needs_remount(needs_remount),
            Quotas(are_full) => {
                self.are_quotas_full = are_full;
                self.simulated
                    .server
                    .set_stateful_set_quota(are_full.then_some(3));
            }
            Paused(is_paused) => self.edit(json!({"paused": is_paused})).await,
            Members(count) => world.set_members(count).await,
            Stopped(is_stopped) => {
                // The simulated kubelet removes the pods of ring members only while `stopped` is set.
                world.kubelet.run_turn().await;
                self.edit(json!({"stopped": is_stopped})).await;
            }
            DeletePvc => world.delete_pvc("demo-a-0").await,
            Invalid(is_invalid) => {
                // The limit is below the default request.
                let limit = is_invalid.then_some("50m");
                self.edit(json!({"resources": {"limits": {"cpu": limit}}})).await;
            }
            Crash(write) => {
                world.kubelet.run_turn().await;
                let operator = world.operator_with(Faults::at_write(write, CallOutcome::CrashAfter));
                let _ = operator.reconcile(&world.get("demo").await).await;
            }
        }
    }

    fn operator(&self) -> Operator {
        let (world, are_quotas_full) = (&self.simulated.world, self.are_quotas_full);
        let are_revisions_forbidden = self.are_revisions_forbidden;
        world.operator_with(Faults::new(move |call| {
            let writes_pvc = call.write.is_some() && call.description.contains("/persistentvolumeclaims/");
            let lists_revisions = call.description.ends_with("/controllerrevisions");
            if (are_quotas_full && writes_pvc) || (are_revisions_forbidden && lists_revisions) {
                CallOutcome::Rejected(403)
            } else {
                CallOutcome::Delivered
            }
        }))
    }

    /// Applies the stimulus, runs Kubernetes and one pass of a new operator, and checks the invariants.
    async fn step(&mut self, stimulus: Stimulus) {
        println!("{stimulus:?}");
        self.apply(stimulus).await;
        let world = &self.simulated.world;
        world.kubelet.run_turn().await;
        let operator = self.operator();
        let _ = operator.reconcile(&world.get("demo").await).await;
        world.assert_steady_matches_spec(&self.pods_to_restart).await;
        world.assert_budget_is_right().await;
        world.assert_outage_is_visible(&operator).await;
    }

    /// Heals the network and runs passes until the cluster settles. Returns the number of pods created.
    async fn settle(&mut self) -> usize {
        let uid = |pod: &Pod| pod.uid().unwrap();
        let mut uids: BTreeSet<String> = self.simulated.world.pods().await.iter().map(uid).collect();
        let before = uids.len();
        for _ in 0..60 {
            self.step(Heal).await;
            uids.extend(self.simulated.world.pods().await.iter().map(uid));
            if self.simulated.world.is_settled().await {
                return uids.len() - before;
            }
        }
        panic!(
            "the cluster did not settle: {:#?}",
            self.simulated.world.status("demo").await
        );
    }
}

async fn start(members: u32) -> SequenceRun {
    let (size_gib, headroom_gib) = (10, 20);
    let storage = storage(size_gib, headroom_gib);
    let spec = json!({"members": members, "ring": {"partitions": 16}, "storage": storage});
    let simulated = Simulated::serving(spec).await;
    simulated.world.kubelet.storage.set_size_limit(100 * GIB);
    SequenceRun {
        simulated,
        size_gib,
        headroom_gib,
        are_quotas_full: false,
        are_revisions_forbidden: false,
        pods_to_restart: BTreeSet::new(),
    }
}

/// Runs the sequence, then ends all faults and asserts that the cluster settles.
async fn run(members: u32, sequence: &[Stimulus]) {
    run_and_wait(members, sequence, false).await;
}

/// Like [`run`]. If `waits` is true, first checks the wait that the faults cause.
async fn run_and_wait(members: u32, sequence: &[Stimulus], waits: bool) {
    let mut run = start(members).await;
    let recovery = [
        RevertSize,
        Quotas(false),
        NeedsRemount(false),
        Invalid(false),
        Paused(false),
        Stopped(false),
    ];
    for stimulus in sequence {
        run.step(*stimulus).await;
    }
    if waits {
        run.simulated.world.assert_no_endless_wait(&run.operator()).await;
    }
    for stimulus in recovery {
        run.step(stimulus).await;
    }
    run.settle().await;
}

fn random_stimulus(random: &mut Random) -> Stimulus {
    let (is_on, index) = (random.below(3) == 0, random.below(6) as usize);
    match random.below(22) {
        0 => LogLevel(if is_on { "debug" } else { "info" }),
        1 if is_on => RestartAndUndo,
        1 => Restart,
        2 => Grow,
        3 => MistypeSize,
        4 | 5 => RevertSize,
        6 => Headroom(u64::from(random.below(8))),
        7 => Fill,
        8 => NeedsRemount(is_on),
        9 => Quotas(is_on),
        10 | 11 => Paused(is_on),
        12 => Invalid(is_on),
        13 => Isolate(index),
        14 | 15 => Heal,
        16 | 17 => Crash(index),
        18 if is_on => RestartAndOrphan,
        18 => Orphan,
        19 | 20 => TouchPods,
        _ => Wait,
    }
}

/// Leaves the volumes alone, because a full volume blocks a scale-in.
fn random_scaling_stimulus(random: &mut Random) -> Stimulus {
    let (is_on, index) = (random.below(3) == 0, random.below(6) as usize);
    match random.below(16) {
        0..=2 => Members(3 + 3 * random.below(2)),
        3 => Stopped(is_on),
        4 => Paused(is_on),
        5 => Invalid(is_on),
        6 => Restart,
        7 => Isolate(index),
        8 | 9 => Heal,
        10 => Crash(index),
        _ => Wait,
    }
}

async fn run_random(stimulus: fn(&mut Random) -> Stimulus) {
    for seed in 0..case_count(100, 6) {
        println!("seed {seed}");
        let mut random = Random::new(seed);
        let sequence: Vec<Stimulus> = (0..30).map(|_| stimulus(&mut random)).collect();
        run_and_wait(3 + 3 * random.below(2), &sequence, seed % 2 == 1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn status_and_budget_are_right_under_random_sequences() {
    run_random(random_stimulus).await;
}

#[tokio::test(start_paused = true)]
async fn status_and_budget_are_right_under_random_scaling() {
    run_random(random_scaling_stimulus).await;
}

#[tokio::test(start_paused = true)]
async fn budget_is_right_during_scaling_replacement_and_stop() {
    run(3, &[Members(6), Wait, Wait, Wait, Paused(true), Wait, Wait]).await;
    run(6, &[Members(3), Wait, Invalid(true), Wait, Wait]).await;
    run(6, &[DeletePvc]).await;
    run(3, &[Stopped(true), Wait]).await;
}

#[tokio::test(start_paused = true)]
async fn restart_survives_the_recreation_of_stateful_sets() {
    run(6, &[ForbidRevisions, Restart, Grow]).await;
    run(3, &[NeedsRemount(true), Fill, Restart, Crash(1), Wait, Wait]).await;
}

#[tokio::test(start_paused = true)]
async fn observed_restart_survives_orphaning() {
    for state in [Wait, Paused(true), Invalid(true)] {
        run(3, &[ForbidRevisions, state, Restart, Orphan]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn unobserved_restart_survives_orphaning() {
    run(3, &[RestartAndOrphan]).await;
    run(3, &[Orphan, Wait, Paused(true), RestartAndOrphan]).await;
}

/// The simulated API server's clock is years behind the clock that dates the requests.
#[tokio::test(start_paused = true)]
async fn reverted_request_restarts_each_pod_once() {
    let mut run = start(3).await;
    // The last two revert to a template with an earlier request.
    for stimulus in [
        RestartAndUndo,
        RestartAndRecreate,
        Restart,
        RestartAndUndo,
        RestartAndRecreate,
    ] {
        run.apply(stimulus).await;
        assert_eq!(run.settle().await, 3, "{stimulus:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn upgrade_does_not_revive_a_request_that_an_earlier_release_dropped() {
    let mut run = start(3).await;
    let api = run.simulated.world.api::<StatefulSet>();
    let patch = Patch::Merge(json!({"metadata": {"annotations": {names::DURABLE_RESTARTS: null}}}));
    for set in ["demo-a", "demo-b", "demo-c"] {
        api.patch(set, &PatchParams::default(), &patch).await.unwrap();
    }
    run.apply(RestartAndUndo).await;
    run.pods_to_restart.clear();
    run.step(Wait).await;
    assert_eq!(run.settle().await, 0);
}

#[tokio::test(start_paused = true)]
async fn stateful_set_is_recreated_only_after_its_restart_is_recorded() {
    let mut run = start(3).await;
    run.apply(RestartAndOrphan).await;
    run.apply(TouchPods).await;
    let api = run.simulated.world.api::<StatefulSet>();
    assert!(api.get_opt("demo-a").await.unwrap().is_none());
    run.step(Wait).await;
    assert!(api.get_opt("demo-a").await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn paused_cluster_with_pending_restart_causes_no_idle_writes() {
    let mut run = start(3).await;
    for stimulus in [Paused(true), Restart, Wait] {
        run.step(stimulus).await;
    }
    let operator = run.simulated.world.operator();
    run.simulated.world.run_rounds(&operator, 2).await;
    assert_eq!(operator.faults.writes(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn conflicting_eviction_does_not_use_up_the_budget() {
    run(3, &[LogLevel("debug"), TouchPods]).await;
}

#[tokio::test(start_paused = true)]
async fn reverted_size_does_not_stay_requested() {
    run(3, &[MistypeSize, Wait, Wait, RevertSize]).await;
}

#[tokio::test(start_paused = true)]
async fn budget_is_right_while_stateful_sets_are_recreated() {
    run(3, &[Grow]).await;
}

#[tokio::test(start_paused = true)]
async fn budget_is_right_while_paused_or_invalid() {
    for freeze in [Paused(true), Invalid(true)] {
        run(3, &[Isolate(0), freeze, Heal, Isolate(1)]).await;
    }
}
