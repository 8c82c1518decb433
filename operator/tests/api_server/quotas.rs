//! A running pod is evicted only if every resource quota admits its replacement.
//!
//! No controller manager runs here, so the tests write the status of each quota themselves. Admission reads
//! only that status. Each of the three pods requests 100m of CPU and 128Mi of memory.

use dynamo_operator_sim::{
    faults::{Call, CallOutcome, Faults},
    world::{Operator, World, message, ready_reason},
};
use dynamo_test_support::until;
use k8s_openapi::api::{
    core::v1::{LimitRange, PodTemplate, ResourceQuota},
    scheduling::v1::PriorityClass,
};
use kube::{
    Api,
    api::{Patch, PatchParams, PostParams},
};
use serde_json::{Value, json};

use super::world;

async fn add_quota(world: &World, name: &str, spec: Value, used: Value) {
    let api = world.api::<ResourceQuota>();
    let quota = serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap();
    api.create(&PostParams::default(), &quota).await.unwrap();
    let status = Patch::Merge(json!({"status": {"hard": spec["hard"], "used": used}}));
    let params = PatchParams::default();
    api.patch_status(name, &params, &status).await.unwrap();
}

/// Adds quotas that the three pods exhaust. Admission checks quotas in random order and reports only the
/// first that is exceeded, so these hide another quota most of the time.
async fn add_full_pod_quotas(world: &World) {
    for number in 0..8 {
        let (name, spec) = (format!("pods-{number}"), json!({"hard": {"pods": "3"}}));
        add_quota(world, &name, spec, json!({"pods": "3"})).await;
    }
}

/// Creates the priority class `name`, and a full quota of the same name for `pods` pods of that class.
async fn add_full_class_quota(world: &World, name: &str, pods: &str) {
    let class = json!({"metadata": {"name": name}, "value": 1000});
    let classes = Api::<PriorityClass>::all(world.client.clone());
    let class = serde_json::from_value(class).unwrap();
    classes.create(&PostParams::default(), &class).await.unwrap();
    let scope = json!({"scopeName": "PriorityClass", "operator": "In", "values": [name]});
    let spec = json!({"hard": {"pods": pods}, "scopeSelector": {"matchExpressions": [scope]}});
    add_quota(world, name, spec, json!({"pods": pods})).await;
}

/// Waits until admission enforces all quotas added so far. Its cache receives changes in order.
async fn wait_for_quotas(world: &World) {
    let none = json!({"count/podtemplates": "0"});
    add_quota(world, "marker", json!({"hard": none}), none.clone()).await;
    let pod = json!({"spec": {"containers": [{"name": "probe", "image": "probe"}]}});
    let probe = serde_json::from_value(json!({"metadata": {"name": "probe"}, "template": pod})).unwrap();
    let params = PostParams {
        dry_run: true,
        ..PostParams::default()
    };
    until("admission enforces the quotas", async || {
        let response = world.api::<PodTemplate>().create(&params, &probe).await;
        response.is_err_and(|error| error.to_string().contains("exceeded quota"))
    })
    .await;
}

/// Changes the spec. Returns `Ok` once a pod is evicted, or the message of `Stalled` if none is.
async fn roll_out(world: &World, operator: &Operator, change: Value) -> Result<(), String> {
    wait_for_quotas(world).await;
    world.patch_spec("demo", change).await.unwrap();
    for _ in 0..6 {
        let _ = operator.reconcile(&world.get("demo").await).await;
        let pods = world.pods().await;
        if pods.iter().any(|pod| pod.metadata.deletion_timestamp.is_some()) {
            return Ok(());
        }
        world.kubelet.run_turn().await;
    }
    let status = world.status("demo").await;
    assert_eq!(ready_reason(&status), "PodRefused", "{status:#?}");
    Err(message(&status, "Stalled").to_owned())
}

#[track_caller]
fn assert_blocked_by(outcome: Result<(), String>, quota: &str) {
    let message = outcome.expect_err("a pod was evicted although a quota rejects its replacement");
    assert!(message.contains(&format!("exceeded quota: {quota}")), "{message}");
}

#[tokio::test]
async fn full_pod_quota_does_not_hide_exceeded_memory_quota() {
    // The other two pods use 256Mi of the 1Gi.
    for (memory, fits) in [("769Mi", false), ("768Mi", true)] {
        let (world, operator) = world::serving("quota-hidden", json!({})).await;
        add_full_pod_quotas(&world).await;
        let spec = json!({"hard": {"requests.memory": "1Gi"}});
        add_quota(&world, "memory", spec, json!({"requests.memory": "384Mi"})).await;
        let change = json!({"logLevel": "debug", "resources": {"requests": {"memory": memory}}});
        let outcome = roll_out(&world, &operator, change).await;
        if fits {
            outcome.unwrap();
        } else {
            assert_blocked_by(outcome, "memory");
        }
    }
}

#[tokio::test]
async fn evicted_pod_frees_no_quota_in_another_priority_class() {
    for (class, pods) in [("unused", "0"), ("occupied", "2")] {
        let (world, operator) = world::serving("quota-scope", json!({})).await;
        add_full_class_quota(&world, class, pods).await;
        let change = json!({"podTemplate": {"spec": {"priorityClassName": class}}});
        assert_blocked_by(roll_out(&world, &operator, change).await, class);
    }
}

#[tokio::test]
async fn full_quotas_do_not_block_same_size_replacement() {
    let (world, operator) = world::serving("quota-full", json!({})).await;
    add_full_pod_quotas(&world).await;
    add_full_class_quota(&world, "unrelated", "0").await;
    let full = json!({"cpu": "300m", "requests.memory": "384Mi", "count/pods": "3"});
    let spec = json!({"hard": full, "scopes": ["NotTerminating"]});
    add_quota(&world, "compute", spec, full.clone()).await;
    let change = json!({"logLevel": "debug"});
    roll_out(&world, &operator, change).await.unwrap();
}

#[tokio::test]
async fn limit_range_defaults_count_towards_hidden_quota() {
    let (world, operator) = world::serving("quota-defaults", json!({})).await;
    let limits = json!([{"type": "Container", "default": {"memory": "2Gi"}}]);
    let range = json!({"metadata": {"name": "defaults"}, "spec": {"limits": limits}});
    let range: LimitRange = serde_json::from_value(range).unwrap();
    world.api().create(&PostParams::default(), &range).await.unwrap();
    add_full_pod_quotas(&world).await;
    let spec = json!({"hard": {"limits.memory": "1Gi"}});
    add_quota(&world, "memory", spec, json!({"limits.memory": "0"})).await;
    // The operator lists LimitRanges, so it needs no wait for the admission plugin's cache.
    let outcome = roll_out(&world, &operator, json!({"logLevel": "debug"})).await;
    assert_blocked_by(outcome, "memory");
}

/// The roles of earlier releases do not allow listing quotas.
#[tokio::test]
async fn quota_in_rejection_is_used_when_listing_quotas_is_forbidden() {
    let forbid = |call: &Call| {
        if call.description.contains("resourcequotas") || call.description.contains("limitranges") {
            CallOutcome::Rejected(403)
        } else {
            CallOutcome::Delivered
        }
    };
    let (world, _) = world::serving("quota-role", json!({})).await;
    add_full_pod_quotas(&world).await;
    let operator = world.operator_with(Faults::new(forbid));
    let change = json!({"logLevel": "debug"});
    roll_out(&world, &operator, change).await.unwrap();

    let (world, _) = world::serving("quota-role", json!({})).await;
    add_full_class_quota(&world, "forbidden", "0").await;
    let operator = world.operator_with(Faults::new(forbid));
    let change = json!({"podTemplate": {"spec": {"priorityClassName": "forbidden"}}});
    assert_blocked_by(roll_out(&world, &operator, change).await, "forbidden");
}
