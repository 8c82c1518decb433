//! Golden tests of the objects built from a DynamoCluster.
//!
//! `tests/golden/<case>/in.yaml` is the input and `newest.yaml` the expected output, which `UPDATE_GOLDEN=1`
//! rewrites. `out.yaml` is the output of the first operator releases for the same input, and must never
//! change.

use std::path::{Path, PathBuf};

use k8s_openapi::api::apps::v1::StatefulSet;
use kube::ResourceExt as _;
use serde::{Deserialize as _, Serialize};
use serde_json::{Value, json};

use super::{UID, World, k8s_nodes};
use crate::{
    controller::{
        budget::Budget,
        build,
        model::{cluster::Defaults, objects::template_hash},
        names,
        validate::validate,
    },
    crd::DynamoCluster,
};

fn golden_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden")
}

fn world(case: &str) -> World {
    let text = std::fs::read_to_string(golden_dir().join(case).join("in.yaml")).unwrap();
    let mut source: DynamoCluster = serde_yaml::from_str(&text).unwrap();
    source.metadata.uid = Some(UID.into());
    let mut world = World::new(json!({}));
    if source.metadata.annotations.is_some() {
        world.observed.k8s_nodes = Some(k8s_nodes(&["", "", ""]));
    }
    world.source = source;
    world.initialize();
    world
}

fn text(desired: build::Desired) -> String {
    let build::Desired {
        service_account,
        config_map,
        nodes_service,
        client_service,
        region_service,
        pdb,
        stateful_sets,
        template_error,
        renewal: _,
    } = desired;
    assert_eq!(template_error, None);
    let mut text = String::new();
    let mut add = |object: String| text.extend(["---\n", &object]);
    add(yaml(&service_account));
    add(yaml(&config_map));
    add(yaml(&nodes_service));
    add(yaml(&client_service));
    if let Some(service) = region_service {
        add(yaml(&service));
    }
    add(yaml(&pdb));
    for set in stateful_sets {
        add(yaml(&set));
    }
    text
}

fn yaml(object: &impl Serialize) -> String {
    // Convert to a JSON value first, which sorts the keys.
    serde_yaml::to_string(&serde_json::to_value(object).unwrap()).unwrap()
}

#[test]
fn built_objects_match_golden_files() {
    for case in ["zones", "plain", "full"] {
        let built = text(world(case).desired());
        let path = golden_dir().join(case).join("newest.yaml");
        if std::env::var_os("UPDATE_GOLDEN").is_some() {
            std::fs::write(&path, &built).unwrap();
        }
        let golden = std::fs::read_to_string(&path).unwrap_or_default();
        assert!(
            built == golden,
            "{case}: the objects differ from {}; set UPDATE_GOLDEN=1 to rewrite the file",
            path.display()
        );
    }
}

/// The desired objects must equal those of an earlier operator release, including all hashes, although this
/// release has another default image and pod template. An operator upgrade then writes nothing and restarts
/// no pod.
#[test]
fn objects_created_by_older_operator_are_unchanged() {
    for case in ["zones", "plain", "full"] {
        let released = std::fs::read_to_string(golden_dir().join(case).join("out.yaml")).unwrap();
        let documents = serde_yaml::Deserializer::from_str(&released)
            .map(|document| Value::deserialize(document).unwrap());
        let mut world = world(case);
        for set in documents.filter(|document| document["kind"] == "StatefulSet") {
            let set: StatefulSet = serde_json::from_value(set).unwrap();
            world.observed.stateful_sets.insert(set.name_any(), (&set).into());
        }
        assert!(!world.observed.stateful_sets.is_empty());
        let newer = Defaults {
            image: "dynamo-node:newer".into(),
            cluster_domain: None,
        };
        let valid = validate(&world.source, &world.observed, &newer).unwrap();
        let built = text(build::build(&valid, &Budget::default()).unwrap());
        assert!(built == released, "{case}: {built}");
        assert_eq!(valid.new_image.is_some(), case != "full", "{case}");
    }
}

fn sets(case: &str) -> Vec<StatefulSet> {
    world(case).desired().stateful_sets
}

#[test]
fn each_zone_has_one_stateful_set_pinned_to_it() {
    let sets = sets("zones");
    let pinned: Vec<(String, String)> = sets
        .iter()
        .map(|set| {
            let spec = set.spec.as_ref().unwrap();
            assert_eq!(spec.replicas, Some(1));
            let selector = spec
                .template
                .spec
                .as_ref()
                .unwrap()
                .node_selector
                .clone()
                .unwrap();
            (
                set.metadata.name.clone().unwrap(),
                selector[names::TOPOLOGY_ZONE].clone(),
            )
        })
        .collect();
    let expected = [("demo-a", "a"), ("demo-b", "b"), ("demo-c", "c")];
    assert_eq!(
        pinned,
        expected.map(|(set, zone)| (set.to_owned(), zone.to_owned()))
    );
}

#[test]
fn stateful_sets_use_parallel_on_delete_and_retain_policies() {
    for set in ["zones", "plain", "full"].into_iter().flat_map(sets) {
        let spec = set.spec.unwrap();
        assert_eq!(spec.pod_management_policy.as_deref(), Some("Parallel"));
        assert_eq!(spec.update_strategy.unwrap().type_.as_deref(), Some("OnDelete"));
        let retention = spec.persistent_volume_claim_retention_policy.unwrap();
        assert_eq!(
            retention.when_deleted.as_deref(),
            Some("Retain"),
            "also with storage.whenDeleted: Delete"
        );
        assert_eq!(retention.when_scaled.as_deref(), Some("Retain"));
    }
}

#[test]
fn pods_are_restricted_and_mount_no_service_account_token() {
    for set in ["zones", "plain", "full"].into_iter().flat_map(sets) {
        let pod = set.spec.unwrap().template.spec.unwrap();
        assert_eq!(pod.automount_service_account_token, Some(false));
        assert_eq!(pod.enable_service_links, Some(false));
        assert!(pod.host_network.is_none() && pod.host_pid.is_none() && pod.host_ipc.is_none());
        let context = pod.security_context.unwrap();
        assert_eq!(context.run_as_non_root, Some(true));
        assert_eq!(context.run_as_user, Some(65532));
        assert_eq!(context.fs_group, Some(65532));
        assert_eq!(context.seccomp_profile.unwrap().type_, "RuntimeDefault");
        for container in &pod.containers {
            let context = container.security_context.as_ref().unwrap();
            assert_eq!(context.allow_privilege_escalation, Some(false));
            assert_eq!(context.read_only_root_filesystem, Some(true));
            assert_eq!(
                context.capabilities.as_ref().unwrap().drop.as_deref(),
                Some(&["ALL".to_owned()][..])
            );
        }
        // The grace period must exceed the node's own drain time.
        assert!(pod.termination_grace_period_seconds.unwrap() > build::SHUTDOWN_GRACE_S);
    }
}

#[test]
fn host_anti_affinity_follows_spec() {
    let rule = |case: &str| {
        let pod = sets(case).remove(0).spec.unwrap().template.spec.unwrap();
        pod.affinity.unwrap().pod_anti_affinity.unwrap()
    };
    let (sample, full) = (rule("zones"), rule("full"));
    assert!(
        sample
            .required_during_scheduling_ignored_during_execution
            .is_none()
    );
    let preferred = sample
        .preferred_during_scheduling_ignored_during_execution
        .unwrap();
    assert_eq!(preferred[0].pod_affinity_term.topology_key, names::HOSTNAME);
    assert!(
        full.preferred_during_scheduling_ignored_during_execution
            .is_none()
    );
    let required = full.required_during_scheduling_ignored_during_execution.unwrap();
    assert_eq!(required[0].topology_key, names::HOSTNAME);
}

#[test]
fn the_operators_labels_and_annotations_win_over_the_users() {
    let set = sets("full").remove(0);
    let metadata = set.spec.unwrap().template.metadata.unwrap();
    let (labels, annotations) = (metadata.labels.unwrap(), metadata.annotations.unwrap());
    assert_eq!(labels["app.kubernetes.io/name"], "dynamo");
    assert_eq!(labels["example.net/team"], "shop");
    assert_ne!(annotations[names::TEMPLATE_HASH], "mine");
    assert_eq!(annotations["example.net/note"], "hello");
}

#[test]
fn template_hash_changes_only_with_pod_configuration() {
    let hash = |spec: Value| {
        let world = World::initialized(spec);
        let sets = world.desired().stateful_sets;
        template_hash(&sets[0]).unwrap()
    };
    assert_eq!(hash(json!({})), hash(json!({"members": 3})));
    assert_ne!(hash(json!({})), hash(json!({"logLevel": "debug"})));
    assert_ne!(hash(json!({})), hash(json!({"ui": {"mode": "values"}})));
    assert_ne!(hash(json!({})), hash(json!({"image": "other:1"})));
    assert_eq!(
        hash(json!({})),
        hash(json!({"storage": {"size": "2Gi"}})),
        "volume expansion restarts no pod"
    );
}

#[test]
fn optional_settings_reach_the_node_configuration_only_if_set() {
    let config = |spec: Value| -> Value {
        let data = World::initialized(spec).desired().config_map.data.unwrap();
        serde_yaml::from_str(&data["dynamo.yaml"]).unwrap()
    };
    let cors = json!({"allowedOrigins": ["https://app.example.net"]});
    assert_eq!(config(json!({"cors": cors}))["cors"], cors);
    for unset in [json!({}), json!({"cors": {"allowedOrigins": []}})] {
        assert_eq!(config(unset).get("cors"), None);
    }
    let limits = config(
        json!({"limits": {"fairSharing": false, "slowRequestMs": 250, "backgroundBytesPerSecond": 70_000}}),
    );
    assert_eq!(limits["limits"]["fairSharing"], false);
    assert_eq!(limits["log"]["slowRequestMs"], 250);
    assert_eq!(limits["background"]["bytesPerSMax"], 70_000);
}
