//! Tests of multi-region replication: the spec, the objects, the credentials and the status.

use std::sync::Arc;

use dynamo_proto::admin::{self as pb, region_link::State};
use dynamo_tls::{
    LoadedSecurity, connect,
    files::Files,
    regions::{HOLDERS_ANNOTATION, LIST, REGION_KEY, ROTATION_ANNOTATION, ROTATION_COPIED, SERVER_NAME},
    rustls::time_provider::{DefaultTimeProvider, TimeProvider},
    tokio_rustls::TlsAcceptor,
};
use jiff::{SignedDuration, Timestamp};
use kube::ResourceExt as _;
use serde_json::{Value, json};

use super::{
    World,
    status::{condition_summary, status_of},
};
use crate::{
    controller::{
        certificates::{CertificateInfo, ca::file_text, renewal::plan_renewal},
        model::{
            objects::template_hash,
            tls::{StoredSecret, TlsSecrets},
        },
        names,
        plan::{ReconcileState, Step},
        status::{add_regions_status, events},
    },
    crd::{DynamoClusterStatus, conditions::find},
};

const MEMBERS: [&str; 3] = ["demo-a-0", "demo-b-0", "demo-c-0"];
const YEAR: SignedDuration = SignedDuration::from_hours(365 * 24);

fn spec(region: &str, listed: &[&str]) -> Value {
    let regions: Vec<Value> = listed.iter().map(|name| json!({"name": name})).collect();
    json!({"security": {"tls": "Required"}, "region": region, "regions": regions})
}

impl World {
    /// Returns a serving cluster that is the region `region` of `eu` and `us`, and has written its Secrets.
    fn region(region: &str) -> Self {
        let mut world = Self::serving(spec(region, &["eu", "us"]));
        world.observed.at = Timestamp::now();
        world.secrets().regions.ingress = Some(format!("{region}.example.net"));
        world.write_secrets();
        world
    }

    /// Returns the region `eu` with a copy of the Secret of `us`. All members report the link as up.
    fn linked() -> Self {
        let mut world = Self::region("eu");
        world.copy_secret_of(&mut Self::region("us"));
        for member in MEMBERS {
            let link = pb::RegionLink {
                region: "us".into(),
                state: State::Linked.into(),
                replicated_until_ms: Some(1),
                ..pb::RegionLink::default()
            };
            let regions = pb::RegionsStatus {
                region: "eu".into(),
                links: vec![link],
                ..pb::RegionsStatus::default()
            };
            world.report(member, |report| report.regions = Some(regions));
        }
        world
    }

    fn secrets(&mut self) -> &mut TlsSecrets {
        self.observed.secrets.get_or_insert_default()
    }

    fn change_spec(&mut self, spec: Value) {
        self.source.spec = serde_json::from_value(spec).unwrap();
    }

    /// Applies the planned changes to the Secrets, and returns the names of the written Secrets.
    fn write_secrets(&mut self) -> Vec<String> {
        self.secrets();
        let renewal = plan_renewal(&self.validated().unwrap(), &self.observed);
        let renewal = renewal.unwrap().unwrap();
        let owned = &mut self.secrets().owned;
        owned.retain(|name, _| !renewal.obsolete.contains(name));
        let written = renewal.writes.into_iter().map(|write| {
            let stored = StoredSecret {
                annotations: write.annotations,
                files: write.files,
                ..StoredSecret::default()
            };
            owned.insert(write.name.clone(), stored);
            write.name
        });
        written.collect()
    }

    fn files(&mut self, secret: &str) -> Files {
        self.secrets().owned[secret].files.clone()
    }

    fn region_list(&mut self) -> Value {
        serde_json::from_str(&file_text(&self.files("demo-nodes"), LIST)).unwrap_or_default()
    }

    fn copy_secret_of(&mut self, other: &mut Self) {
        let region = other.source.spec.region.clone().unwrap();
        let copy = other.secrets().owned[&format!("demo-region-{region}")].clone();
        self.secrets().regions.copies.insert(region, copy);
        self.write_secrets();
    }

    fn copied_files(&mut self, region: &str) -> &mut Files {
        &mut self.secrets().regions.copies.get_mut(region).unwrap().files
    }

    /// Loads the nodes' Secret as a node does.
    fn load_security(&mut self) -> LoadedSecurity {
        let clock: Arc<dyn TimeProvider> = Arc::new(DefaultTimeProvider);
        LoadedSecurity::new(&self.files("demo-nodes"), &clock).unwrap()
    }

    fn regions_report(&mut self, member: &str, change: impl FnOnce(&mut pb::RegionsStatus)) {
        self.report(member, |report| change(report.regions.as_mut().unwrap()));
    }

    /// Computes and stores the status. Returns it with the reasons of its events.
    fn write_status(&mut self) -> (DynamoClusterStatus, Vec<String>) {
        let valid = self.validated().unwrap();
        let mut status = status_of(self, None, self.observed.at);
        let members = self.full_plan(&valid).members;
        add_regions_status(&self.source, &valid, &self.observed, &members, &mut status);
        let events = events(&self.source, &status, &[]);
        self.source.status = Some(status.clone());
        (status, events.into_iter().map(|event| event.reason).collect())
    }

    /// Asserts the status and reason of `Linked`, the column `REGIONS`, and a phrase of the message.
    #[track_caller]
    fn assert_linked(&mut self, expected: &str, phrase: &str) {
        let (status, _) = self.write_status();
        let linked = find(&status.conditions, "Linked").unwrap();
        let column = status.linked_regions.as_ref().unwrap();
        assert_eq!(format!("{} {} {column}", linked.status, linked.reason), expected);
        assert!(linked.message.contains(phrase), "{}", linked.message);
    }
}

/// Returns true if the nodes of `client` complete a mutual TLS handshake with the region port of `server`.
async fn can_connect(client: &mut World, server: &mut World) -> bool {
    let region = server.source.spec.region.clone().unwrap();
    let Ok(config) = client.load_security().region_clients.remove(&region).unwrap() else {
        return false;
    };
    let acceptor = TlsAcceptor::from(server.load_security().region_port.unwrap().server);
    let (client_io, server_io) = tokio::io::duplex(1 << 16);
    let (dialled, accepted) = tokio::join!(
        connect(&config, SERVER_NAME, client_io),
        acceptor.accept(server_io)
    );
    dialled.is_ok() && accepted.is_ok()
}

#[test]
fn invalid_region_settings_are_rejected() {
    let with = |field: &str, value: Value| {
        let mut spec = spec("eu", &["eu", "us"]);
        spec[field] = value;
        spec
    };
    for (spec, phrase) in [
        (with("region", Value::Null), "must be set together"),
        (with("regions", Value::Null), "must be set together"),
        (with("security", Value::Null), "needs security.tls: Required"),
        (
            with("security", json!({"tls": "Optional"})),
            "needs security.tls: Required",
        ),
        (
            with("regions", json!([{"name": "eu", "address": "db:x"}])),
            "address of region eu",
        ),
        (spec("eu", &[]), "must include"),
        (spec("eu", &["us"]), "must include"),
        (spec("eu", &["eu", "eu"]), "twice"),
        (spec("eu", &["eu", "US"]), "\"US\""),
        (spec("eu", &["eu", "a", "b", "c", "d", "e"]), "at most 5"),
    ] {
        let error = World::new(spec.clone()).validated().unwrap_err().to_string();
        assert!(error.contains(phrase), "{spec}: {error}");
    }
    World::new(spec("eu", &["eu"])).validated().unwrap();
}

#[test]
fn region_service_gets_source_ranges_and_a_load_balancer_class() {
    let mut spec = spec("eu", &["eu", "us"]);
    spec["regionService"] =
        json!({"loadBalancerSourceRanges": ["192.0.2.0/24"], "loadBalancerClass": "a.net/b"});
    let service = World::initialized(spec)
        .desired()
        .region_service
        .unwrap()
        .spec
        .unwrap();
    assert_eq!(service.load_balancer_source_ranges.unwrap(), ["192.0.2.0/24"]);
    assert_eq!(service.load_balancer_class.unwrap(), "a.net/b");
}

#[test]
fn only_a_region_gets_the_service_and_the_port() {
    let plain = World::initialized(json!({"security": {"tls": "Required"}, "regionService": {}})).desired();
    assert_eq!(plain.region_service, None);
    assert!(!json!(plain.stateful_sets).to_string().contains("7704"));

    let mut world = World::initialized(spec("eu", &["eu", "us"]));
    let desired = world.desired();
    let service = json!(desired.region_service);
    assert_eq!(service["metadata"]["name"], "demo-region");
    assert_eq!(service["spec"]["type"], "LoadBalancer");
    let port = json!({"name": "region", "port": 7704, "protocol": "TCP", "targetPort": "region"});
    assert_eq!(service["spec"]["ports"], json!([port]));
    let container = &json!(desired.stateful_sets[0])["spec"]["template"]["spec"]["containers"][0];
    let port = json!({"name": "region", "containerPort": 7704, "protocol": "TCP"});
    assert!(container["ports"].as_array().unwrap().contains(&port));
    let listen = json!({"name": "DYNAMO_REGION_LISTEN", "value": "[::]:7704"});
    assert!(container["env"].as_array().unwrap().contains(&listen));

    let mut changed = spec("eu", &["ap", "eu"]);
    changed["regions"][0]["address"] = json!("192.0.2.1");
    changed["regionService"] = json!({"type": "NodePort", "annotations": {"example.net/internal": "true"}});
    world.change_spec(changed);
    let changed = world.desired();
    let service = changed.region_service.unwrap();
    assert_eq!(service.annotations()["example.net/internal"], "true");
    assert_eq!(service.spec.unwrap().type_.unwrap(), "NodePort");
    assert_eq!(
        template_hash(&changed.stateful_sets[0]),
        template_hash(&desired.stateful_sets[0]),
        "a change to the list must not restart pods"
    );
}

#[tokio::test]
async fn copied_secret_authenticates_until_the_original_is_deleted() {
    let (mut eu, mut us) = (World::region("eu"), World::region("us"));
    assert!(!can_connect(&mut eu, &mut us).await);
    eu.copy_secret_of(&mut us);
    assert!(can_connect(&mut eu, &mut us).await);

    us.secrets().owned.remove("demo-nodes");
    assert_eq!(us.write_secrets(), ["demo-nodes"]);
    assert!(can_connect(&mut eu, &mut us).await);

    for deleted in ["demo-region-us", "demo-region"] {
        us.secrets().owned.remove(deleted);
        assert_eq!(
            us.write_secrets(),
            ["demo-region-us", "demo-region", "demo-nodes"]
        );
        assert!(!can_connect(&mut eu, &mut us).await, "{deleted}");
        eu.copy_secret_of(&mut us);
        assert!(can_connect(&mut eu, &mut us).await, "{deleted}");
    }
}

/// Returns the regions `eu`, `us` and `ap`. The last two have a copy of the Secret of `eu`.
fn three_regions() -> (World, World, World) {
    let (mut eu, mut us) = (World::region("eu"), World::region("us"));
    us.copy_secret_of(&mut eu);
    eu.change_spec(spec("eu", &["ap", "eu", "us"]));
    assert_eq!(eu.write_secrets(), ["demo-region-eu", "demo-nodes"]);
    let mut ap = World::serving(spec("ap", &["ap", "eu", "us"]));
    ap.observed.at = Timestamp::now();
    ap.copy_secret_of(&mut eu);
    (eu, us, ap)
}

fn published_secret(eu: &mut World) -> &mut StoredSecret {
    eu.secrets().owned.get_mut("demo-region-eu").unwrap()
}

/// Does the work of `region link`, and asserts that `ap` loses access five minutes later, but `us` never.
async fn assert_link_revokes(eu: &mut World, us: &mut World, ap: &mut World) {
    assert!(can_connect(us, eu).await);
    us.copy_secret_of(eu);
    let annotations = &mut published_secret(eu).annotations;
    let stage = annotations.insert(ROTATION_ANNOTATION.into(), ROTATION_COPIED.into());
    assert_eq!(stage.as_deref(), Some("pending"));
    // Trust the new server certificate, so that only `eu` can fail the handshake.
    let cas = us.copied_files("eu")["ca.crt"].clone();
    ap.copied_files("eu").insert("ca.crt".into(), cas);
    ap.write_secrets();
    for (seconds, has_access) in [(0, true), (299, true), (1, false)] {
        eu.observed.at += SignedDuration::from_secs(seconds);
        eu.write_secrets();
        assert!(can_connect(us, eu).await, "{seconds}");
        assert_eq!(can_connect(ap, eu).await, has_access, "{seconds}");
    }
    assert_eq!(eu.write_secrets(), [""; 0]);
    assert_eq!(eu.files("demo-region-eu"), *us.copied_files("eu"));
}

#[tokio::test]
async fn removing_a_region_revokes_its_credentials_and_adding_one_does_not() {
    for is_from_earlier_release in [false, true] {
        let (mut eu, mut us, mut ap) = three_regions();
        if is_from_earlier_release {
            published_secret(&mut eu).annotations.remove(HOLDERS_ANNOTATION);
        }
        eu.change_spec(spec("eu", &["eu", "us"]));
        assert_eq!(
            eu.write_secrets(),
            ["demo-region", "demo-region-eu", "demo-nodes"]
        );
        eu.observed.at += SignedDuration::from_hours(48);
        assert_eq!(eu.write_secrets(), [""; 0]);
        let (status, _) = eu.write_status();
        let message = &find(&status.conditions, "Linked").unwrap().message;
        assert!(message.contains("removed region are still valid"), "{message}");
        assert_link_revokes(&mut eu, &mut us, &mut ap).await;
    }
}

#[tokio::test]
async fn rotation_survives_a_crash_and_a_rollback_of_the_operator() {
    let (mut eu, mut us, mut ap) = three_regions();
    let before = published_secret(&mut eu).clone();
    eu.change_spec(spec("eu", &["eu", "us"]));
    eu.write_secrets();
    *published_secret(&mut eu) = before;
    assert_eq!(eu.write_secrets(), ["demo-region-eu"]);

    let server = eu.secrets().owned.get_mut("demo-region").unwrap();
    server.files.retain(|name, _| !name.starts_with("next"));
    eu.write_secrets();
    assert_link_revokes(&mut eu, &mut us, &mut ap).await;
}

#[tokio::test]
async fn removal_during_a_rotation_also_revokes_the_new_credentials() {
    let (mut eu, mut us, mut ap) = three_regions();
    for listed in [&["eu", "us"][..], &["ap", "eu", "us"], &["eu", "us"]] {
        ap.copy_secret_of(&mut eu);
        eu.change_spec(spec("eu", listed));
        eu.write_secrets();
        assert!(can_connect(&mut ap, &mut eu).await);
    }
    assert_link_revokes(&mut eu, &mut us, &mut ap).await;
}

#[test]
fn only_a_custom_cluster_domain_changes_the_node_certificate() {
    let world = World::region("eu");
    let writes_for = |domain: &str| {
        let mut valid = world.validated().unwrap();
        valid.cluster_domain = Some(domain.to_owned());
        plan_renewal(&valid, &world.observed).unwrap().unwrap().writes
    };
    assert_eq!(writes_for("cluster.local").len(), 0);
    let writes = writes_for("k8s.test");
    assert_eq!((writes.len(), writes[0].name.as_str()), (1, "demo-nodes"));
    let info = CertificateInfo::parse(&file_text(&writes[0].files, "tls.crt")).unwrap();
    for name in ["*.demo-nodes.shop.svc", "*.demo-nodes.shop.svc.k8s.test"] {
        assert!(info.names.contains(name), "{name}");
    }
}

#[test]
fn published_secret_has_no_server_key_and_lasts_ten_years() {
    let mut world = World::region("eu");
    let published = world.files("demo-region-eu");
    let keys: Vec<&String> = published.keys().collect();
    assert_eq!(keys, ["address", "ca.crt", "tls.crt", "tls.key"]);
    assert_ne!(published["tls.key"], world.files("demo-nodes")[REGION_KEY]);
    let expiry_s = (world.observed.at + 10 * YEAR).as_second();
    for secret in ["demo-region-eu", "demo-region"] {
        let info = CertificateInfo::parse(&file_text(&world.files(secret), "tls.crt")).unwrap();
        assert_eq!((info.not_after_s, info.is_ca), (expiry_s, false), "{secret}");
    }
    world.source.spec.security.as_mut().unwrap().ca.generation = 2;
    world.observed.at += 8 * YEAR;
    world.write_secrets();
    assert_eq!(world.files("demo-region-eu"), published);
}

#[test]
fn own_address_comes_from_the_spec_or_else_from_the_service() {
    let mut world = World::region("eu");
    let credentials = world.files("demo-region");
    for (type_, address, ingress, expected) in [
        ("LoadBalancer", None, None, ""),
        ("LoadBalancer", None, Some("2001:db8::1"), "[2001:db8::1]:7704"),
        ("LoadBalancer", Some("db:443\n"), Some("192.0.2.1"), "db:443"),
        ("ClusterIP", None, Some("192.0.2.1"), "demo-region.shop.svc:7704"),
        ("NodePort", None, None, ""),
    ] {
        let mut spec = spec("eu", &["eu", "us"]);
        spec["regions"][0]["address"] = json!(address);
        spec["regionService"] = json!({"type": type_});
        world.change_spec(spec);
        world.secrets().regions.ingress = ingress.map(Into::into);
        world.write_secrets();
        assert_eq!(file_text(&world.files("demo-region-eu"), "address"), expected);
    }
    assert_eq!(world.files("demo-region"), credentials);
}

#[test]
fn address_in_the_spec_overrides_address_in_the_copy() {
    let mut world = World::region("eu");
    let unlinked = json!({"region": "eu", "regions": [{"name": "eu"}, {"name": "us"}]});
    assert_eq!(world.region_list(), unlinked);
    world.copy_secret_of(&mut World::region("us"));
    let mut address_of_us = |copied: &str, specified: Option<&str>| {
        world.copied_files("us").insert("address".into(), copied.into());
        world.source.spec.regions.as_mut().unwrap()[1].address = specified.map(Into::into);
        world.write_secrets();
        world.region_list()["regions"][1]["address"].clone()
    };
    assert_eq!(address_of_us("192.0.2.1\n", None), "192.0.2.1:7704");
    assert_eq!(address_of_us("192.0.2.1", Some("db-us")), "db-us:7704");
    assert_eq!(address_of_us("not an address", None), Value::Null);
}

#[test]
fn adopted_volumes_keep_their_region_list_while_their_backup_is_verified() {
    let mut world = World::initialized(spec("eu", &["eu", "us"]));
    world.observed.at = Timestamp::now();
    world.source.metadata.uid = Some("11111111-2222-4333-8444-555555555555".into());
    world
        .source
        .annotations_mut()
        .insert(names::RESTORE.into(), "pending".into());
    world.write_secrets();
    assert!(world.load_security().regions.is_some());
}

#[test]
fn region_list_is_withheld_until_the_restore_is_complete() {
    let mut world = World::initialized(spec("eu", &["eu", "us"]));
    world.observed.at = Timestamp::now();
    for (restore, has_list) in [("pending", false), ("done", true)] {
        let annotations = world.source.annotations_mut();
        annotations.insert(names::RESTORE.into(), restore.into());
        world.write_secrets();
        assert_eq!(world.load_security().regions.is_some(), has_list, "{restore}");
        if !has_list {
            world.assert_linked("False Restoring 0/2", "once the restore is complete");
        }
    }
}

#[test]
fn removing_regions_removes_files_and_secrets_unless_paused() {
    let mut world = World::linked();
    let region_files = |world: &mut World| {
        let mut files = world.files("demo-nodes");
        files.retain(|name, _| name.contains("region") || name.contains("link"));
        files
    };
    let before = region_files(&mut world);
    assert_eq!(before.len(), 7);
    world.change_spec(json!({"security": {"tls": "Required"}, "paused": true}));
    world.write_secrets();
    assert_eq!(region_files(&mut world), before);
    assert!(world.secrets().owned.contains_key("demo-region-eu"));

    world.source.spec.paused = false;
    world.write_secrets();
    assert_eq!(region_files(&mut world), Files::new());
    assert!(world.secrets().owned.keys().all(|name| !name.contains("region")));
    for member in MEMBERS {
        world.regions_report(member, |regions| {
            regions.links.clear();
            regions.removed.push(pb::RemovedRegion {
                region: "us".into(),
                remaining_ms: 1000,
            });
        });
    }
    let (status, _) = world.write_status();
    assert_eq!(status.regions[0].state, "Removed");
    assert_eq!(
        (find(&status.conditions, "Linked"), status.linked_regions),
        (None, None)
    );
}

#[test]
fn worst_link_state_sets_linked_but_never_affects_ready_or_the_plan() {
    let mut world = World::linked();
    world.assert_linked("True Linked 2/2", "replicate");
    for (state, expected, event) in [
        (State::ClockSkew, "True ClockSkew 2/2", None),
        (
            State::RegionUnreachable,
            "False RegionUnreachable 1/2",
            Some("RegionUnreachable"),
        ),
        (State::CatchingUp, "False CatchingUp 1/2", None),
        (State::Lagging, "False Lagging 1/2", None),
        (
            State::UpgradeUnfinished,
            "False UpgradeUnfinished 1/2",
            Some("UpgradeUnfinished"),
        ),
        (
            State::RegionsDiffer,
            "False RegionsDiffer 1/2",
            Some("RegionsDiffer"),
        ),
        (State::RolledBack, "False RolledBack 1/2", Some("RolledBack")),
        (State::Unlinked, "False Unlinked 1/2", Some("Unlinked")),
        (State::HasData, "False HasData 1/2", Some("HasData")),
    ] {
        world.regions_report("demo-b-0", |regions| {
            regions.links[0].set_state(state);
            regions.links[0].message = "the remedy".into();
        });
        let (status, events) = world.write_status();
        assert_eq!(events, Vec::from_iter(event), "{state:?}");
        assert_eq!(
            condition_summary(&status),
            "True False False True True AllMembersValid"
        );
        assert_eq!(world.plan(), (Step::Idle, ReconcileState::Steady));
        world.assert_linked(expected, "region us: the remedy");
    }
}

#[test]
fn unusable_copy_is_reported_with_the_command_to_run() {
    let mut world = World::linked();
    let unreachable = "False RegionUnreachable 1/2";
    world.copied_files("us").remove("address");
    world.assert_linked(unreachable, "has no valid address");
    world.copied_files("us").remove("tls.key");
    world.assert_linked(unreachable, "must have the keys");
    world.secrets().regions.copies.clear();
    world.assert_linked(unreachable, "Secret demo-region-us does not exist");
    world.assert_linked(unreachable, "dynamoctl region link --cluster shop/demo");
    world.secrets().regions.ingress = None;
    world.assert_linked(unreachable, "load balancer of Service demo-region");
}

#[test]
fn linked_is_unknown_until_all_responding_members_have_the_list() {
    let mut world = World::linked();
    world.report("demo-c-0", |report| report.regions = None);
    world.assert_linked("Unknown NotObserved 1/2", "demo-c-0");
    world.make_unreachable("demo-c-0");
    world.assert_linked("True Linked 2/2", "");
    for member in MEMBERS {
        world.make_unreachable(member);
    }
    world.assert_linked("Unknown NotObserved 0/2", "no member of the ring responds");
}

#[test]
fn new_region_is_ready_but_not_reported_as_readable() {
    let mut world = World::linked();
    world.write_status();
    world.regions_report("demo-a-0", |regions| regions.rejects_reads = true);
    let (status, events) = world.write_status();
    assert_eq!(
        condition_summary(&status),
        "True False False False True AllMembersValid"
    );
    assert_eq!(events, [""; 0]);
    for type_ in ["Ready", "QuorumAvailable"] {
        let message = &find(&status.conditions, type_).unwrap().message;
        assert!(message.contains("rejects reads"), "{message}");
    }
    world.assert_linked("False CatchingUp 1/2", "rejects reads");
    world.regions_report("demo-a-0", |regions| regions.rejects_reads = false);
    assert_eq!(world.write_status().1, ["Linked"]);
}

#[test]
fn status_changes_only_when_lag_or_last_exchange_changes_significantly() {
    let mut world = World::linked();
    let mut poll = |state, lag_ms, exchange_age_ms| {
        world.observed.at += SignedDuration::from_secs(10);
        world.regions_report("demo-a-0", |regions| {
            let link = &mut regions.links[0];
            link.set_state(state);
            if state != State::Linked {
                link.message = format!("{lag_ms} ms behind");
            }
            (link.lag_ms, link.queued_keys) = (lag_ms, lag_ms);
            link.exchange_age_ms = Some(exchange_age_ms);
        });
        world.write_status().0
    };
    let steady = poll(State::Linked, 0, 500_000);
    assert_eq!(poll(State::Linked, 1900, 511_000), steady);
    let exchanged = poll(State::Linked, 0, 1000);
    assert!(exchanged.regions[0].last_exchange > steady.regions[0].last_exchange);
    let lagging = poll(State::Lagging, 40_000, 11_000);
    assert_eq!(lagging.regions[0].lag_seconds, Some(40));
    assert_eq!(poll(State::Lagging, 50_000, 21_000), lagging);
    let worse = poll(State::Lagging, 90_000, 31_000).regions.remove(0);
    assert_eq!(
        (worse.lag_seconds, worse.message.as_str()),
        (Some(90), "90000 ms behind")
    );
    world.regions_report("demo-a-0", |regions| regions.links[0].replicated_until_ms = None);
    assert_eq!(world.write_status().0.regions[0].lag_seconds, None);
}
