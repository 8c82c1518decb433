//! The request rate limit and storage quota of a `DynamoBucket`.

use std::sync::Arc;

use dynamo_core::formats::FORMATS_MIN;
use dynamo_operator::{controller::buckets, crd::bucket::DynamoBucket};
use dynamo_operator_sim::world::{Simulated, World};
use dynamo_proto::admin as pb;
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::{Value, json};

use super::replica_loss::MEMBERS;

/// Returns a serving cluster with a `DynamoBucket` named `likes`, which is not reconciled yet.
async fn with_bucket(limits: Value) -> World {
    let world = Simulated::serving(json!({"ring": {"partitions": 16}}))
        .await
        .world;
    let object = json!({
        "apiVersion": "dynamo.rs/v1alpha1", "kind": "DynamoBucket", "metadata": {"name": "likes"},
        "spec": {"cluster": "demo", "ttlSeconds": 60, "limits": limits},
    });
    let object = serde_json::from_value(object).unwrap();
    let objects = world.api::<DynamoBucket>();
    objects.create(&PostParams::default(), &object).await.unwrap();
    world
}

async fn change(world: &World, spec: Value) {
    let (objects, patch) = (world.api::<DynamoBucket>(), Patch::Merge(json!({"spec": spec})));
    objects
        .patch("likes", &PatchParams::default(), &patch)
        .await
        .unwrap();
}

/// Reconciles the bucket once, and asserts the reason and a part of the message of its Ready condition.
async fn assert_ready(world: &World, reason: &str, part: &str) {
    let objects = world.api::<DynamoBucket>();
    let object = Arc::new(objects.get("likes").await.unwrap());
    buckets::reconcile(object, world.operator().context)
        .await
        .unwrap();
    let ready = objects
        .get("likes")
        .await
        .unwrap()
        .status
        .unwrap()
        .conditions
        .remove(0);
    assert!(
        ready.reason == reason && ready.message.contains(part),
        "{ready:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn manual_limits_are_kept_unless_the_spec_sets_them() {
    let world = with_bucket(Value::Null).await;
    let set_manually = |requests_per_second, storage_bytes| {
        world.nodes.set_bucket_limits(pb::BucketLimits {
            bucket: "likes".into(),
            requests_per_second,
            storage_bytes,
        });
    };
    set_manually(5, 7);
    change(&world, json!({"enforce": true})).await;
    assert_ready(&world, "Applied", "").await;
    assert_eq!(world.nodes.bucket_limits("likes"), (5, 7));

    change(&world, json!({"enforce": false, "limits": {"storage": "1Ki"}})).await;
    assert_ready(&world, "Applied", "").await;
    assert_eq!(world.nodes.bucket_limits("likes"), (5, 1024));

    set_manually(6, 8);
    assert_ready(&world, "PolicyDiffers", "differ: limits.storage.").await;
    assert_eq!(world.nodes.bucket_limits("likes"), (6, 8));

    change(&world, json!({"limits": {"requestsPerSecond": 0}})).await;
    assert_ready(&world, "Applied", "").await;
    assert_eq!(world.nodes.bucket_limits("likes"), (0, 1024));
}

#[tokio::test(start_paused = true)]
async fn policy_with_limits_is_applied_only_after_old_members_are_upgraded() {
    let world = with_bucket(Value::Null).await;
    world.nodes.set_formats_written(FORMATS_MIN - 1);
    assert_ready(&world, "Applied", "").await;
    change(&world, json!({"limits": {"requestsPerSecond": 100}})).await;
    assert_ready(&world, "NodesTooOld", "spec.stopped").await;
    assert_eq!(world.nodes.bucket_limits("likes"), (0, 0));

    world.nodes.set_formats_written(FORMATS_MIN);
    assert_ready(&world, "Applied", "").await;
    assert_eq!(world.nodes.bucket_limits("likes"), (100, 0));
}

#[tokio::test(start_paused = true)]
async fn quota_condition_follows_the_highest_estimate_and_leaves_the_bucket_ready() {
    let world = with_bucket(json!({"storage": "1k"})).await;
    let ip = world.ip(MEMBERS[2]).await;
    for (spec, bytes, ready, expected) in [
        (json!({}), 799, "Applied", Some("True BelowQuota")),
        (json!({}), 800, "Applied", Some("True NearlyFull")),
        (json!({}), 1000, "Applied", Some("False QuotaExceeded")),
        (
            json!({"limits": {"storage": "2k"}}),
            1000,
            "Applied",
            Some("True BelowQuota"),
        ),
        (
            json!({"cluster": "absent"}),
            1000,
            "ClusterNotFound",
            Some("Unknown NotObserved"),
        ),
        (
            json!({"cluster": "demo", "limits": {"storage": "0"}}),
            1000,
            "Applied",
            None,
        ),
    ] {
        world.nodes.set_bucket_bytes(ip, bytes);
        change(&world, spec).await;
        assert_ready(&world, ready, "").await;
        let object = world.api::<DynamoBucket>().get("likes").await.unwrap();
        let conditions = object.status.unwrap().conditions;
        let quota = conditions
            .iter()
            .find(|condition| condition.type_ == "WithinQuota");
        let actual = quota.map(|quota| format!("{} {}", quota.status, quota.reason));
        assert_eq!(actual.as_deref(), expected);
    }
}
