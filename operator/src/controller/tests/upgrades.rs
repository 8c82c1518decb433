//! Tests that upgrading the operator does not change running clusters. `golden` covers the objects that an
//! earlier release created.

use jiff::Timestamp;
use serde_json::json;

use super::{World, plan::check, status::status_of};
use crate::controller::{model::cluster::Defaults, status::events, validate::validate};

const NOW: Timestamp = Timestamp::constant(1_700_000_000, 0);

/// Returns a serving cluster whose pods and StatefulSets all use `image`.
fn running(image: &str) -> World {
    let mut world = World::serving(json!({"image": image}));
    world.source.spec.image = None;
    for set in world.observed.stateful_sets.values_mut() {
        set.image = Some(image.into());
    }
    for pod in world.observed.pods.values_mut() {
        // As an admission webhook would.
        pod.image = Some(format!("mirror.test/{image}"));
    }
    world
}

#[test]
fn node_image_is_kept_until_spec_sets_another() {
    let mut world = running("dynamo-node:1");
    let image = |world: &World, default_image: &str| {
        let defaults = Defaults {
            image: default_image.into(),
            cluster_domain: None,
        };
        let valid = validate(&world.source, &world.observed, &defaults).unwrap();
        (valid.image, valid.new_image)
    };
    assert_eq!(image(&world, "dynamo-node:1"), ("dynamo-node:1".into(), None));
    let newer = Some("dynamo-node:2".to_owned());
    assert_eq!(image(&world, "dynamo-node:2"), ("dynamo-node:1".into(), newer));
    world.spec(&json!({"image": "dynamo-node:2"}));
    assert_eq!(image(&world, "dynamo-node:2"), ("dynamo-node:2".into(), None));
}

/// If the spec had no `image` before, removing the field again rolls back to the previous image.
#[test]
fn removing_bad_image_from_spec_rolls_back_to_previous_image() {
    let mut world = running("good:1");
    world.source.status = Some(status_of(&world, None, NOW));
    assert_eq!(
        world.source.status.as_ref().unwrap().image.as_deref(),
        Some("good:1")
    );
    // The StatefulSets have the bad image, and the first pod is stuck on it.
    for set in world.observed.stateful_sets.values_mut() {
        set.image = Some("bad:2".into());
    }
    world.pod("demo-a-0", |pod| pod.image = Some("bad:2".into()));
    world.source.status = Some(status_of(&world, None, NOW));
    assert_eq!(world.validated().unwrap().image, "good:1");
}

#[test]
fn upgrade_available_event_is_emitted_once() {
    let mut world = running("dynamo-node:older");
    let status = status_of(&world, None, NOW);
    assert_eq!(status.new_image.as_deref(), Some("dynamo-node:test"));
    let reasons = |world: &World| {
        let emitted = events(&world.source, &status_of(world, None, NOW), &[]);
        emitted.into_iter().map(|event| event.reason).collect::<Vec<_>>()
    };
    assert!(reasons(&world).contains(&"UpgradeAvailable".into()));
    world.source.status = Some(status);
    assert_eq!(reasons(&world), [] as [&str; 0]);
    check(&running("dynamo-node:test"), "rest: Steady");
}
