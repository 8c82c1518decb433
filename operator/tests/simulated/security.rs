//! TLS migration and the rotation of certificates and CAs, with operator crashes and deleted Secrets. After
//! each turn, the simulated kubelet verifies with real handshakes that every pair of nodes can connect.

use std::time::Duration;

use dynamo_operator::{
    controller::{
        certificates::issue::{self, CertificateProfile},
        names,
    },
    crd::{DynamoClusterStatus, conditions::find},
};
use dynamo_operator_sim::{
    faults::{CrashPoint, Faults},
    world::{Simulated, World, advance_clock, condition_status, now},
};
use dynamo_tls::nodes::TlsStep;
use k8s_openapi::{
    ByteString,
    api::{
        core::v1::{ConfigMap, Secret, Service},
        networking::v1::NetworkPolicy,
    },
};
use kube::{
    ResourceExt as _,
    api::{DeleteParams, ListParams, Patch, PatchParams, PostParams},
};
use serde_json::{Value, json};

use super::old_members::restart_with_stop;

const DAY: Duration = Duration::from_hours(24);

fn spec(security: &Value) -> Value {
    json!({"ring": {"partitions": 16}, "security": security})
}

fn secured_reason(status: &DynamoClusterStatus) -> &str {
    find(&status.conditions, "Secured").map_or("", |condition| condition.reason.as_str())
}

async fn secrets(world: &World) -> Vec<String> {
    let secrets = world.api::<Secret>().list(&ListParams::default()).await.unwrap();
    secrets.iter().map(kube::ResourceExt::name_any).collect()
}

pub(crate) async fn secret_file(world: &World, secret: &str, key: &str) -> String {
    let secret = world.api::<Secret>().get(secret).await.unwrap();
    String::from_utf8(secret.data.unwrap()[key].0.clone()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn plaintext_cluster_migrates_to_tls_and_back() {
    let world = Simulated::serving(spec(&Value::Null)).await.world;
    let operator = world.operator();
    assert_eq!(
        (secrets(&world).await, secured_reason(&world.status("demo").await)),
        (vec![], "")
    );
    let grants =
        json!([{"serviceAccount": "cart", "read": ["*"]}, {"certificate": "billing", "admin": ["*"]}]);
    let change = json!({"security": {"tls": "Required", "grants": grants}});
    world.patch_spec("demo", change).await.unwrap();
    world.run_until_tls_step(&operator, Some(TlsStep::Require)).await;
    let names = [
        "demo-ca",
        "demo-client-billing",
        "demo-clients-ca",
        "demo-nodes",
        "demo-operator",
    ];
    assert_eq!(secrets(&world).await, names);
    let status = world.status("demo").await;
    assert_eq!(secured_reason(&status), "AsWanted");
    let security = status.security.unwrap();
    assert_eq!((security.step.as_str(), security.waits_for.len()), ("require", 0));
    assert_eq!(security.certificates.len(), 5);
    let client = world
        .api::<ConfigMap>()
        .get("demo-client")
        .await
        .unwrap()
        .data
        .unwrap();
    assert_eq!(client["endpoint"], "https://demo-client.simulated.svc:7700");
    assert_eq!(
        client["ca.crt"],
        secret_file(&world, "demo-client-billing", "ca.crt").await
    );
    assert_eq!(app_protocol(&world).await, None);
    world
        .assert_events(&["Normal TlsStep", "Normal RollingRestart"])
        .await;
    for (tls, step) in [("Optional", Some(TlsStep::Guard)), ("Disabled", None)] {
        world
            .patch_spec("demo", json!({"security": {"tls": tls}}))
            .await
            .unwrap();
        world.run_until_tls_step(&operator, step).await;
    }
    assert_eq!(secrets(&world).await, Vec::<String>::new());
    assert!(world.api::<ConfigMap>().get("demo-client").await.is_err());
    assert_eq!(app_protocol(&world).await.as_deref(), Some("kubernetes.io/h2c"));
    let status = world.status("demo").await;
    assert_eq!((status.security.is_none(), secured_reason(&status)), (true, ""));
}

/// An old manifest, without `security`, is applied again.
#[tokio::test(start_paused = true)]
async fn omitted_security_settings_survive_deletion_of_node_secret() {
    let grants = json!([{"certificate": "billing", "read": ["*"]}]);
    let security = json!({"tls": "Required", "grants": grants});
    let world = Simulated::serving(spec(&security)).await.world;
    let operator = world.operator();
    world.run_until_tls_step(&operator, Some(TlsStep::Require)).await;
    world.patch_spec("demo", json!({"security": null})).await.unwrap();
    for _ in 0..2 {
        world.run_until_tls_step(&operator, Some(TlsStep::Require)).await;
        let status = world.status("demo").await;
        assert_eq!(secured_reason(&status), "LeftOut");
        assert_eq!(condition_status(&status, "Secured"), "True");
        let effective = status.security.unwrap().asked.unwrap();
        assert_eq!(
            (&effective["tls"], &effective["grants"]),
            (&json!("Required"), &grants)
        );
        let policy: Value =
            serde_json::from_str(&secret_file(&world, "demo-nodes", "security.json").await).unwrap();
        assert_eq!(policy["grants"][0]["certificate"], "billing");
        let params = DeleteParams::default();
        world.api::<Secret>().delete("demo-nodes", &params).await.unwrap();
    }
    world.assert_events(&["Warning LeftOut"]).await;
    let off = json!({"security": {"tls": "Disabled"}});
    world.patch_spec("demo", off).await.unwrap();
    world.run_until_tls_step(&operator, None).await;
}

#[tokio::test(start_paused = true)]
async fn tightened_grants_are_in_force_when_all_nodes_have_them() {
    let world = Simulated::serving(spec(&json!({"tls": "Required"}))).await.world;
    let operator = world.operator();
    world.run_until_tls_step(&operator, Some(TlsStep::Require)).await;
    let tightened = json!({"security": {"grants": [{"serviceAccount": "cart", "read": ["*"]}]}});
    world.patch_spec("demo", tightened).await.unwrap();
    for _ in 0..3 {
        let _ = operator.reconcile(&world.get("demo").await).await;
        assert_eq!(secured_reason(&world.status("demo").await), "GrantsChanged");
    }
    world.run_until_tls_step(&operator, Some(TlsStep::Require)).await;
    assert_eq!(secured_reason(&world.status("demo").await), "AsWanted");
}

#[tokio::test(start_paused = true)]
async fn plaintext_clients_blocking_tls_enforcement_are_listed_in_status() {
    let world = Simulated::serving(spec(&json!({"tls": "Optional"}))).await.world;
    let operator = world.operator();
    world.run_until_tls_step(&operator, Some(TlsStep::Guard)).await;
    world.nodes.set_plaintext_clients(&["10.0.0.7", "10.0.0.9"]);
    let required = json!({"security": {"tls": "Required"}});
    world.patch_spec("demo", required).await.unwrap();
    world.run_until_tls_step(&operator, Some(TlsStep::Guard)).await;
    let status = world.status("demo").await;
    let condition = find(&status.conditions, "Secured").unwrap();
    assert_eq!(
        (condition.reason.as_str(), status.security.unwrap().step.as_str()),
        ("PlaintextClients", "dial")
    );
    for part in [
        "2 at demo-",
        "since 2026-",
        "10.0.0.7, 10.0.0.9",
        "kubectl annotate dync demo",
    ] {
        assert!(condition.message.contains(part), "{part}: {}", condition.message);
    }
    world.nodes.set_plaintext_clients(&[]);
    world.run_until_tls_step(&operator, Some(TlsStep::Require)).await;
}

/// The NetworkPolicy is deleted once the nodes protect their peer port themselves. If the user's own policies
/// select the same pods, deleting it would close ports, so the user decides.
#[tokio::test(start_paused = true)]
async fn legacy_network_policy_is_deleted_only_if_access_is_unaffected() {
    let initial = Simulated::serving(spec(&Value::Null)).await;
    for has_user_policy in [false, true] {
        let world = initial.fork().world;
        let (operator, policies) = (world.operator(), world.api::<NetworkPolicy>());
        let uid = world.get("demo").await.uid();
        let owner = json!({"apiVersion": "dynamo.rs/v1alpha1", "kind": "DynamoCluster", "name": "demo", "uid": uid, "controller": true});
        let create = async |name: &str, owners: Value, pods: Value| {
            let policy = json!({
                "metadata": {"name": name, "ownerReferences": owners}, "spec": {"podSelector": pods},
            });
            let policy = serde_json::from_value(policy).unwrap();
            policies.create(&PostParams::default(), &policy).await.unwrap();
        };
        let nodes = json!({"matchLabels": names::selector("demo")});
        create("demo-peers", json!([owner]), nodes).await;
        if has_user_policy {
            create("closed", json!([]), json!({})).await;
        }
        let optional = json!({"security": {"tls": "Optional", "grants": []}});
        world.patch_spec("demo", optional).await.unwrap();
        for _ in 0..80 {
            let guarded = world
                .nodes
                .tls_steps()
                .iter()
                .all(|step| *step >= Some(TlsStep::Guard));
            let _ = operator.reconcile(&world.get("demo").await).await;
            if policies.get("demo-peers").await.is_err() {
                assert!(guarded, "the NetworkPolicy was deleted too early");
                break;
            }
            if secured_reason(&world.status("demo").await) == "EarlierNetworkPolicy" {
                break;
            }
            world.kubelet.run_turn().await;
        }
        assert_eq!(policies.get("demo-peers").await.is_ok(), has_user_policy);
        if has_user_policy {
            let params = DeleteParams::default();
            policies.delete("demo-peers", &params).await.unwrap();
        }
        world.run_until_tls_step(&operator, Some(TlsStep::Guard)).await;
        assert_eq!(secured_reason(&world.status("demo").await), "AsWanted");
        let event = if has_user_policy {
            "Warning EarlierNetworkPolicy"
        } else {
            "Normal NetworkPolicyDeleted"
        };
        world.assert_events(&[event]).await;
    }
}

async fn app_protocol(world: &World) -> Option<String> {
    let service = world.api::<Service>().get("demo-client").await.unwrap();
    service.spec.unwrap().ports.unwrap().remove(0).app_protocol
}

#[tokio::test(start_paused = true)]
async fn new_tls_cluster_needs_no_rolling_restart_and_no_further_writes() {
    let world = Simulated::serving(spec(&json!({"tls": "Required"}))).await.world;
    let operator = world.operator();
    world.run_until_tls_step(&operator, Some(TlsStep::Require)).await;
    assert!(!world.events().await.contains(&"Normal RollingRestart".to_owned()));
    assert_eq!(secured_reason(&world.status("demo").await), "OpenToEveryone");
    let writes = operator.faults.writes().len();
    for _ in 0..10 {
        advance_clock(Duration::from_mins(1));
        world.run_rounds(&operator, 1).await;
    }
    assert_eq!(
        operator.faults.writes().len(),
        writes,
        "{:?}",
        operator.faults.writes()
    );
}

/// The crashed operator's successor completes the migration.
#[tokio::test(start_paused = true)]
async fn tls_migration_isolates_no_node_after_operator_crash_at_any_write() {
    let initial = Simulated::serving(spec(&Value::Null)).await;
    initial
        .world
        .patch_spec("demo", json!({"security": {"tls": "Required"}}))
        .await
        .unwrap();
    for when in [CrashPoint::Before, CrashPoint::After] {
        for write in (0..).step_by(super::fault_stride()) {
            let world = initial.fork().world;
            let crashing = world.operator_with(Faults::crash_at_write(write, when));
            world.run_until_tls_step(&crashing, Some(TlsStep::Require)).await;
            let crashed = crashing.faults.has_crashed();
            world.kubelet.run_turn().await;
            world
                .run_until_tls_step(&world.operator(), Some(TlsStep::Require))
                .await;
            if !crashed {
                assert!(write > 20, "only {write} writes");
                break;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn deleted_secret_is_recreated_without_pod_restart() {
    let initial = Simulated::serving(spec(&json!({"tls": "Required"}))).await;
    initial
        .world
        .run_until_tls_step(&initial.world.operator(), Some(TlsStep::Require))
        .await;
    for name in secrets(&initial.world).await {
        let world = initial.fork().world;
        let (operator, pods) = (world.operator(), uids(&world).await);
        world
            .api::<Secret>()
            .delete(&name, &DeleteParams::default())
            .await
            .unwrap();
        for _ in 0..3 {
            world.run_until_tls_step(&operator, Some(TlsStep::Require)).await;
            advance_clock(8 * DAY);
        }
        assert!(secrets(&world).await.contains(&name), "{name}");
        assert_eq!(uids(&world).await, pods, "{name}");
    }
}

async fn uids(world: &World) -> Vec<String> {
    world.pods().await.iter().map(|pod| pod.uid().unwrap()).collect()
}

#[tokio::test(start_paused = true)]
async fn ca_is_rotated_without_pod_restart() {
    let world = Simulated::serving(spec(&json!({"tls": "Required"}))).await.world;
    let (operator, pods) = (world.operator(), uids(&world).await);
    let first = secret_file(&world, "demo-ca", "tls.crt").await;
    world
        .patch_spec("demo", json!({"security": {"ca": {"generation": 2}}}))
        .await
        .unwrap();
    for _ in 0..3 {
        world.run_until_tls_step(&operator, Some(TlsStep::Require)).await;
        advance_clock(7 * DAY);
    }
    let second = secret_file(&world, "demo-ca", "tls.crt").await;
    assert_ne!(first, second);
    assert_eq!(secret_file(&world, "demo-nodes", "ca.crt").await, second);
    assert_eq!(uids(&world).await, pods);
    world
        .assert_events(&["Normal CaRollStarted", "Normal CaRollCompleted"])
        .await;
}

/// Restoring a Kubernetes backup can bring a Secret from another DynamoCluster with the same name.
#[tokio::test(start_paused = true)]
async fn a_copied_secret_is_replaced() {
    let world = Simulated::new().await.world;
    let copied = issue::self_signed_ca("demo-ca", now().as_second()).unwrap();
    let mut labels = names::labels("demo");
    labels.insert("velero.io/restore-name".into(), "last".into());
    let secret = json!({
        "metadata": {"name": "demo-ca", "labels": labels, "annotations": {names::ISSUED_FOR: "another"}},
        "data": {"tls.crt": ByteString(copied.certificate.clone().into()), "tls.key": ByteString(copied.key.into())},
    });
    let secret = serde_json::from_value(secret).unwrap();
    world
        .api::<Secret>()
        .create(&PostParams::default(), &secret)
        .await
        .unwrap();
    let operator = world.serve(spec(&json!({"tls": "Required"}))).await;
    world.run_until_tls_step(&operator, Some(TlsStep::Require)).await;
    assert_ne!(
        secret_file(&world, "demo-ca", "tls.crt").await,
        copied.certificate
    );
}

#[tokio::test(start_paused = true)]
async fn certificate_with_mismatched_key_is_rejected_and_reported() {
    let world = Simulated::new().await.world;
    let ca = issue::self_signed_ca("users", now().as_second()).unwrap();
    let profile = CertificateProfile {
        names: ["db.example.net".to_owned()].into(),
        server: true,
        ..CertificateProfile::default()
    };
    let [good, other] = [0, 1].map(|_| issue::certificate(&profile, &ca, now().as_second()).unwrap());
    let data = |certificate: &str| json!({"tls.crt": ByteString(certificate.as_bytes().into()), "tls.key": ByteString(good.key.as_bytes().into())});
    let secret = json!({"metadata": {"name": "public"}, "data": data(&good.certificate)});
    let secret = serde_json::from_value(secret).unwrap();
    world
        .api::<Secret>()
        .create(&PostParams::default(), &secret)
        .await
        .unwrap();
    let security = json!({"tls": "Required", "publicCertificate": "public", "grants": []});
    let operator = world.serve(spec(&security)).await;
    world.run_until_tls_step(&operator, Some(TlsStep::Require)).await;
    assert_eq!(secured_reason(&world.status("demo").await), "AsWanted");
    let patch = Patch::Merge(json!({"data": data(&other.certificate)}));
    world
        .api::<Secret>()
        .patch("public", &PatchParams::default(), &patch)
        .await
        .unwrap();
    world.run_until_tls_step(&operator, Some(TlsStep::Require)).await;
    assert_eq!(secured_reason(&world.status("demo").await), "CertificateRejected");
    assert_eq!(
        secret_file(&world, "demo-nodes", "public.crt").await,
        good.certificate
    );
    world.assert_events(&["Warning CertificateRejected"]).await;
}

#[tokio::test(start_paused = true)]
async fn nodes_too_old_for_tls_are_reported_and_get_tls_after_a_stop() {
    let mut old = spec(&json!({"tls": "Required"}));
    old["image"] = json!("dynamo-node:old");
    let world = Simulated::new().await.world;
    world.create("demo", old).await.unwrap();
    let operator = world.operator();
    world.run_rounds(&operator, 5).await;
    assert_eq!(secured_reason(&world.status("demo").await), "NodesTooOld");
    restart_with_stop(&world, &operator, "dynamo-node:new").await;
    world.run_until_tls_step(&operator, Some(TlsStep::Require)).await;
    assert_eq!(secured_reason(&world.status("demo").await), "OpenToEveryone");
}

#[tokio::test(start_paused = true)]
async fn new_token_signing_key_reaches_nodes_within_a_minute() {
    let simulated = Simulated::new().await;
    simulated.server.set_token_keys(&["old"]);
    let world = &simulated.world;
    let operator = world.serve(spec(&json!({"tls": "Required"}))).await;
    world.run_until_tls_step(&operator, Some(TlsStep::Require)).await;
    simulated.server.set_token_keys(&["new"]);
    for (elapsed, expected) in [
        (Duration::from_mins(1), ["new", "old"].as_slice()),
        (Duration::from_mins(61), &["new"]),
    ] {
        advance_clock(elapsed);
        world.run_until_tls_step(&operator, Some(TlsStep::Require)).await;
        let policy: Value =
            serde_json::from_str(&secret_file(world, "demo-nodes", "security.json").await).unwrap();
        let keys = policy["tokenKeys"]["keys"].as_array().unwrap().iter();
        assert_eq!(
            keys.map(|key| key["kid"].as_str().unwrap()).collect::<Vec<_>>(),
            expected
        );
    }
}

/// A paused cluster keeps its grants and its TLS rollout step, and its certificates are still renewed in
/// time.
#[tokio::test(start_paused = true)]
async fn paused_cluster_renews_certificates_but_keeps_security_policy() {
    let grants = json!([{"everyone": true, "admin": ["*"]}, {"certificate": "billing", "read": ["*"]}]);
    let security = json!({"tls": "Optional", "grants": grants});
    let world = Simulated::serving(spec(&security)).await.world;
    let operator = world.operator();
    world.run_until_tls_step(&operator, Some(TlsStep::Guard)).await;
    let read_policy = async || {
        let policy: Value =
            serde_json::from_str(&secret_file(&world, "demo-nodes", "security.json").await).unwrap();
        (policy["step"].clone(), policy["grants"].clone())
    };
    let (before, policy) = (
        secret_file(&world, "demo-nodes", "tls.crt").await,
        read_policy().await,
    );
    let paused =
        json!({"paused": true, "security": {"tls": "Required", "grants": [], "ca": {"generation": 7}}});
    world.patch_spec("demo", paused).await.unwrap();
    world.run_rounds(&operator, 3).await;
    assert_eq!(secret_file(&world, "demo-nodes", "tls.crt").await, before);
    advance_clock(40 * DAY);
    world.run_rounds(&operator, 3).await;
    assert_ne!(secret_file(&world, "demo-nodes", "tls.crt").await, before);
    assert_eq!(read_policy().await, policy);
    assert_eq!(secrets(&world).await.len(), 5);
}
