//! Certificates, CAs and TLS rollout steps, with an injected clock.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use dynamo_history::case_count;
use dynamo_operator::{
    controller::{
        certificates::{
            CertificateInfo, CertificatePair,
            ca::{Signer as Ca, file_text},
            is_signed_by,
            issue::{self, CertificateProfile},
            renewal::{self, Renewal},
        },
        model::{
            cluster::{Defaults, ValidatedCluster},
            observed::Observed,
            tls::{StoredSecret, TlsSecrets},
        },
        names,
        validate::validate,
    },
    crd::DynamoCluster,
};
use dynamo_proto::admin::PlaintextClient;
use dynamo_tls::{
    CaKind, LoadedSecurity,
    files::Files,
    nodes::{self, CERTIFICATE, PUBLIC_CERTIFICATE, Policy, TlsStep},
    rustls::{pki_types::UnixTime, time_provider::TimeProvider},
};
use jiff::Timestamp;
use serde_json::{Value, json};

use self::pod::Pod;
use super::random::Random;

mod full_access;
mod pod;

const DAY_S: i64 = 86_400;
/// A Unix time in 2026.
const START_S: i64 = 1_790_000_000;
const MEMBERS: [&str; 3] = ["demo-0", "demo-1", "demo-2"];

#[derive(Clone, Copy, Debug)]
struct Clock(i64);

impl TimeProvider for Clock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_secs(
            self.0.unsigned_abs(),
        )))
    }
}

/// A model cluster whose Secrets, members and clock the test controls.
struct ModelCluster {
    source: DynamoCluster,
    observed: Observed,
    secrets: TlsSecrets,
    /// Every version of the nodes' Secret, oldest first.
    secret_history: Vec<Files>,
    pods: BTreeMap<String, Pod>,
    mounts: bool,
    now_s: i64,
}

impl ModelCluster {
    /// Returns a cluster that serves in plaintext.
    fn new(security: &Value) -> Self {
        let uid = "7d9a1f0c-6e1b-4a55-9a53-0a2f6b0c1d2e";
        let layout = json!([{"zone": "", "statefulSet": "demo"}]).to_string();
        let annotations = json!({names::CLUSTER_ID: uid, names::LAYOUT: layout, names::INITIALIZED_FOR: uid});
        let source = json!({
            "apiVersion": "dynamo.rs/v1alpha1",
            "kind": "DynamoCluster",
            "metadata": {"name": "demo", "namespace": "shop", "uid": uid, "annotations": annotations},
            "spec": {"security": security},
        });
        Self {
            source: serde_json::from_value(source).unwrap(),
            observed: Observed::default(),
            secrets: TlsSecrets::default(),
            secret_history: vec![Files::new()],
            pods: MEMBERS.map(|member| (member.to_owned(), Pod::default())).into(),
            mounts: false,
            now_s: START_S,
        }
    }

    /// Returns a cluster whose members have all completed the TLS rollout.
    fn settled(security: &Value) -> Self {
        let mut sim = Self::new(security);
        sim.settle();
        sim
    }

    fn set_security(&mut self, security: Value) {
        let security = serde_json::from_value(security).unwrap();
        self.source.spec.security = Some(security);
    }

    fn validated(&self) -> ValidatedCluster {
        let defaults = Defaults {
            image: "dynamo-node:test".into(),
            cluster_domain: None,
        };
        validate(&self.source, &self.observed, &defaults).unwrap()
    }

    /// Runs the operator's certificate planning on the current state. Returns `None` if the cluster does not
    /// use TLS.
    fn plan(&mut self) -> Option<(bool, Renewal)> {
        let observed = &mut self.observed;
        observed.at = Timestamp::from_second(self.now_s).unwrap();
        observed.secrets = Some(self.secrets.clone());
        let set = observed.stateful_sets.entry("demo".into()).or_default();
        (set.mounts_certificates, set.members) = (self.mounts, 3);
        for (name, pod) in &self.pods {
            observed.pods.entry(name.clone()).or_default().mounts_certificates = pod.mounted;
            let unreachable = pod.unreachable || pod.mounted && pod.loaded.is_none();
            let response = if unreachable {
                Err("nothing".into())
            } else {
                Ok(pod.report(name))
            };
            observed.reports.insert(name.clone(), response);
        }
        let valid = self.validated();
        let mount = valid.tls_migration.as_ref()?.mount;
        Some((mount, renewal::plan_renewal(&valid, &self.observed)?.unwrap()))
    }

    /// Runs a reconcile pass of an operator that crashes after `writes_max` writes.
    fn reconcile(&mut self, writes_max: usize) -> Renewal {
        let Some((mount, renewal)) = self.plan() else {
            self.mounts = false;
            self.secrets.owned.clear();
            return Renewal::default();
        };
        for (number, write) in renewal.writes.iter().enumerate() {
            if number == writes_max {
                return renewal;
            }
            let stored = StoredSecret {
                files: write.files.clone(),
                annotations: write.annotations.clone(),
                ..StoredSecret::default()
            };
            if write.name == "demo-nodes" {
                self.secret_history.push(stored.files.clone());
            }
            self.secrets.owned.insert(write.name.clone(), stored);
        }
        if renewal.writes.len() < writes_max {
            self.mounts = mount;
        }
        renewal
    }

    /// Delivers a version of the Secret to a pod, as the kubelet does. A running pod gets any version since
    /// its last one, chosen by `choice`. A starting pod gets the latest.
    fn sync_secret(&mut self, member: usize, choice: usize) {
        let (newest, now_s) = (self.secret_history.len() - 1, self.now_s);
        let pod = self.pods.get_mut(MEMBERS[member]).unwrap();
        if pod.mounted && self.secrets.owned.contains_key("demo-nodes") {
            let from = if pod.loaded.is_some() {
                pod.secret_version
            } else {
                newest
            };
            pod.secret_version = from + choice % (newest - from + 1);
            let clock = Arc::new(Clock(now_s)) as Arc<dyn TimeProvider>;
            let mut files = self.secret_history[pod.secret_version].clone();
            let revision = nodes::revision(&files);
            if pod.is_older_release {
                files.remove(nodes::STEP);
            }
            let mut loaded = LoadedSecurity::new(&files, &clock).unwrap();
            loaded.revision = revision;
            pod.loaded = Some(Arc::new(loaded));
        }
    }

    fn sync_latest_secret(&mut self, member: usize) {
        let secret_version = self.pods[MEMBERS[member]].secret_version;
        self.sync_secret(member, self.secret_history.len() - 1 - secret_version);
    }

    /// Recreates a pod from the latest template.
    fn restart(&mut self, member: usize) {
        let pod = self.pods.get_mut(MEMBERS[member]).unwrap();
        (pod.mounted, pod.loaded) = (self.mounts, None);
        self.sync_secret(member, 0);
    }

    /// Reconciles until no work remains, updating every pod to the latest template and Secret.
    fn settle(&mut self) {
        self.pods.values_mut().for_each(|pod| pod.unreachable = false);
        for _ in 0..20 {
            let state = |sim: &Self| {
                let versions: Vec<usize> = sim.pods.values().map(|pod| pod.secret_version).collect();
                (sim.secret_history.len(), sim.mounts, versions)
            };
            let before = state(self);
            self.reconcile(usize::MAX);
            for (member, name) in MEMBERS.into_iter().enumerate() {
                if self.pods[name].mounted != self.mounts {
                    self.restart(member);
                }
                self.sync_latest_secret(member);
                self.assert_connectivity();
            }
            if before == state(self) {
                return;
            }
        }
        panic!("the cluster does not settle");
    }

    fn node_files(&self) -> &Files {
        &self.secrets.owned["demo-nodes"].files
    }

    fn policy(&self) -> Policy {
        nodes::policy(self.node_files()).unwrap()
    }

    /// Asserts that every member can connect to every other member.
    fn assert_connectivity(&self) {
        let now = Clock(self.now_s).current_time().unwrap();
        let trusts = |a: &LoadedSecurity, b: &LoadedSecurity| {
            let presented = &b.chain;
            a.revision == b.revision || a.signer(presented, now) == Some(CaKind::Peer)
        };
        // A pod does not start without its Secret.
        let running = || {
            self.pods
                .iter()
                .filter(|(_, pod)| !pod.mounted || pod.loaded.is_some())
        };
        for (caller, from) in running() {
            for (callee, to) in running() {
                let can_connect = match (&from.loaded, &to.loaded) {
                    (Some(from), to) if from.policy.step != TlsStep::Accept => {
                        to.as_ref().is_some_and(|to| trusts(from, to) && trusts(to, from))
                    }
                    (_, to) => to.as_ref().is_none_or(|to| to.policy.step < TlsStep::Guard),
                };
                let step = |pod: &Pod| pod.loaded.as_ref().map(|loaded| loaded.policy.step);
                assert!(
                    can_connect,
                    "{caller} at {:?} cannot connect to {callee} at {:?}",
                    step(from),
                    step(to)
                );
            }
        }
    }
}

fn event_reasons(renewal: &Renewal) -> Vec<&'static str> {
    let writes = renewal.writes.iter();
    writes
        .flat_map(|write| write.events.iter().map(|(reason, _)| *reason))
        .collect()
}

#[test]
fn running_cluster_enables_and_disables_tls_step_by_step() {
    let mut sim = ModelCluster::new(&json!({"tls": "Required"}));
    let renewal = sim.reconcile(usize::MAX);
    assert_eq!(event_reasons(&renewal), ["TlsStep"]);
    assert_eq!((sim.policy().step, sim.mounts), (TlsStep::Accept, true));
    for member in 0..3 {
        sim.reconcile(usize::MAX);
        assert_eq!(
            sim.policy().step,
            TlsStep::Accept,
            "{member} has no certificates yet"
        );
        sim.restart(member);
    }
    for (step, before) in [
        (TlsStep::Dial, TlsStep::Accept),
        (TlsStep::Guard, TlsStep::Dial),
        (TlsStep::Require, TlsStep::Guard),
    ] {
        sim.pods.get_mut("demo-1").unwrap().unreachable = true;
        sim.reconcile(usize::MAX);
        assert_eq!(sim.policy().step, before, "an unreachable member blocks the step");
        sim.pods.get_mut("demo-1").unwrap().unreachable = false;
        for member in 0..3 {
            sim.reconcile(usize::MAX);
            assert_eq!(sim.policy().step, step);
            sim.sync_latest_secret(member);
            sim.assert_connectivity();
        }
    }
    sim.set_security(json!({"tls": "Optional"}));
    sim.settle();
    assert_eq!(sim.policy().step, TlsStep::Guard);
    sim.set_security(json!({"tls": "Disabled"}));
    sim.settle();
    assert!(!sim.mounts && sim.plan().is_none());
}

#[test]
fn tls_step_can_be_reverted_while_a_member_is_unreachable() {
    let mut sim = ModelCluster::settled(&json!({"tls": "Optional"}));
    sim.set_security(json!({"tls": "Required"}));
    sim.reconcile(usize::MAX);
    assert_eq!(sim.policy().step, TlsStep::Require);
    sim.pods.get_mut("demo-2").unwrap().unreachable = true;
    sim.set_security(json!({"tls": "Optional"}));
    sim.reconcile(usize::MAX);
    assert_eq!(sim.policy().step, TlsStep::Guard);
}

#[test]
fn tls_is_enforced_once_plaintext_clients_are_gone_or_by_annotation() {
    for by_annotation in [false, true] {
        let mut sim = ModelCluster::settled(&json!({"tls": "Optional"}));
        let client = PlaintextClient {
            address: "10.0.0.7".into(),
            since_s: 1,
        };
        sim.pods.get_mut("demo-1").unwrap().plaintext_clients.push(client);
        sim.set_security(json!({"tls": "Required"}));
        sim.settle();
        assert_eq!(sim.policy().step, TlsStep::Guard);
        if by_annotation {
            let annotations = sim.source.metadata.annotations.as_mut().unwrap();
            annotations.insert(names::REFUSE_PLAINTEXT.into(), "true".into());
        } else {
            sim.pods.get_mut("demo-1").unwrap().plaintext_clients.clear();
        }
        sim.settle();
        assert_eq!(sim.policy().step, TlsStep::Require);
    }
}

/// Plaintext clients need a moment to reconnect after an outage.
#[test]
fn tls_enforcement_is_delayed_after_outage_of_all_nodes() {
    let mut sim = ModelCluster::settled(&json!({"tls": "Optional"}));
    for pod in sim.observed.pods.values_mut() {
        pod.ready_since = Timestamp::from_second(sim.now_s).ok();
    }
    sim.set_security(json!({"tls": "Required"}));
    sim.settle();
    assert_eq!(sim.policy().step, TlsStep::Guard);
    sim.now_s += 60;
    sim.settle();
    assert_eq!(sim.policy().step, TlsStep::Require);
}

/// The previous values come from the nodes' Secret, which is their only record after an operator upgrade.
#[test]
fn omitted_security_fields_keep_previous_values() {
    let grants = json!([{"certificate": "billing", "read": ["*"]}]);
    let initial = json!({"tls": "Required", "grants": grants});
    for partial in [
        Value::Null,
        json!({}),
        json!({"tls": "Required"}),
        json!({"grants": grants}),
    ] {
        let mut sim = ModelCluster::settled(&initial);
        let before = sim.policy();
        sim.source.spec.security = serde_json::from_value(partial.clone()).unwrap();
        sim.settle();
        assert_eq!(sim.policy(), before, "{partial}");
    }
    let mut sim = ModelCluster::settled(&initial);
    sim.set_security(json!({"tls": "Disabled"}));
    sim.settle();
    assert!(!sim.mounts && sim.plan().is_none());
}

/// Grants that are changed and then reverted are pending too, because members may still load the
/// intermediate grants.
#[test]
fn grants_take_effect_once_all_members_have_loaded_them() {
    let strict = json!({"tls": "Required", "grants": [{"certificate": "billing", "read": ["*"]}]});
    let mut sim = ModelCluster::settled(&strict);
    assert!(sim.reconcile(usize::MAX).grants_applied);
    for security in [json!({"tls": "Required", "grants": []}), strict] {
        sim.set_security(security);
        for _ in 0..2 {
            assert!(!sim.reconcile(usize::MAX).grants_applied);
        }
    }
    sim.settle();
    assert!(sim.reconcile(usize::MAX).grants_applied);
}

#[test]
fn node_certificate_is_renewed_monthly_or_on_issuer_or_name_mismatch() {
    let mut sim = ModelCluster::settled(&json!({"tls": "Required"}));
    let certificate = file_text(sim.node_files(), CERTIFICATE);
    let info = CertificateInfo::parse(&certificate).unwrap();
    for name in [
        "localhost",
        "*.demo-nodes.shop.svc",
        "demo-nodes.shop.svc",
        "demo-client.shop",
        "127.0.0.1",
    ] {
        assert!(info.names.contains(name), "{name}");
    }
    assert_eq!(info.not_after_s, sim.now_s + 365 * DAY_S);
    sim.now_s += 29 * DAY_S;
    assert!(sim.reconcile(usize::MAX).writes.is_empty());
    sim.now_s += DAY_S;
    assert!(event_reasons(&sim.reconcile(usize::MAX)).contains(&"CertificateRenewed"));
    // A certificate with the same names, signed by another CA with the same name.
    let other = issue::self_signed_ca("demo-ca", sim.now_s).unwrap();
    let profile = CertificateProfile {
        names: info.names,
        server: true,
        client: true,
        common_name: "demo-nodes".into(),
    };
    let foreign = issue::certificate(&profile, &other, sim.now_s).unwrap();
    let wrong_names = issue::certificate(
        &CertificateProfile {
            names: ["localhost".to_owned()].into(),
            ..profile
        },
        &ca(&sim),
        sim.now_s,
    );
    for CertificatePair { certificate, key } in [foreign, wrong_names.unwrap()] {
        let files = &mut sim.secrets.owned.get_mut("demo-nodes").unwrap().files;
        files.insert("tls.crt".into(), certificate.clone().into());
        files.insert("tls.key".into(), key.into());
        sim.reconcile(usize::MAX);
        assert_ne!(file_text(sim.node_files(), CERTIFICATE), certificate);
    }
}

fn ca(sim: &ModelCluster) -> CertificatePair {
    Ca::read(&sim.secrets.owned["demo-ca"].files).pair
}

#[test]
fn ca_rotation_completes_after_two_overlap_periods() {
    let mut sim = ModelCluster::settled(&json!({"tls": "Required"}));
    let (first, initial) = (ca(&sim), file_text(sim.node_files(), CERTIFICATE));
    sim.set_security(json!({"tls": "Required", "ca": {"generation": 2, "overlap": "48h"}}));
    assert!(event_reasons(&sim.reconcile(usize::MAX)).contains(&"CaRollStarted"));
    assert_eq!(file_text(sim.node_files(), "ca.crt").matches("BEGIN").count(), 2);
    assert_eq!(sim.plan().unwrap().1.trusted.matches("BEGIN").count(), 2);
    assert!(!sim.reconcile(usize::MAX).is_rotation_overdue);
    sim.now_s += 3 * DAY_S;
    assert!(sim.reconcile(usize::MAX).is_rotation_overdue);
    assert_eq!(
        file_text(sim.node_files(), CERTIFICATE),
        initial,
        "the members have not loaded both CAs yet"
    );
    sim.settle();
    assert!(!sim.reconcile(usize::MAX).is_rotation_overdue);
    let second = ca(&sim);
    assert_ne!(second, first);
    assert!(is_signed_by(
        &file_text(sim.node_files(), CERTIFICATE),
        &second.certificate
    ));
    assert_eq!(file_text(sim.node_files(), "ca.crt").matches("BEGIN").count(), 2);
    sim.now_s += DAY_S;
    sim.settle();
    assert_eq!(file_text(sim.node_files(), "ca.crt").matches("BEGIN").count(), 2);
    sim.now_s += DAY_S;
    assert!(event_reasons(&sim.reconcile(usize::MAX)).contains(&"CaRollCompleted"));
    assert_eq!(file_text(sim.node_files(), "ca.crt"), second.certificate);
    sim.settle();
    // Nine years later, the CA is rotated automatically.
    sim.now_s += 9 * 365 * DAY_S;
    assert!(event_reasons(&sim.reconcile(usize::MAX)).contains(&"CaRollStarted"));
}

#[test]
fn deleted_secrets_are_recreated_without_breaking_peer_tls() {
    for deleted in [
        "demo-ca",
        "demo-clients-ca",
        "demo-nodes",
        "demo-operator",
        "demo-client-billing",
    ] {
        let security = json!({"tls": "Required", "grants": [{"certificate": "billing", "read": ["*"]}]});
        let mut sim = ModelCluster::settled(&security);
        sim.secrets.owned.remove(deleted).unwrap();
        for _ in 0..3 {
            sim.settle();
            assert_eq!(sim.policy().step, TlsStep::Require, "{deleted}");
            sim.now_s += 8 * DAY_S;
        }
        assert_eq!(sim.secrets.owned.len(), 5, "{deleted}");
        assert_eq!(
            file_text(sim.node_files(), "ca.crt"),
            ca(&sim).certificate,
            "{deleted}"
        );
    }
}

/// Without its own certificate, the operator cannot query the members' rollout steps.
#[test]
fn tls_step_is_recovered_from_status_when_all_secrets_are_deleted() {
    for (tls, reported, waits_for, step) in [
        ("Required", "require", json!(["demo-0"]), TlsStep::Require),
        ("Optional", "dial", json!([]), TlsStep::Guard),
        ("Optional", "dial", json!(["demo-0"]), TlsStep::Dial),
    ] {
        let mut sim = ModelCluster::settled(&json!({"tls": tls}));
        let status = json!({"security": {"step": reported, "waitsFor": waits_for}});
        sim.source.status = Some(serde_json::from_value(status).unwrap());
        sim.secrets.owned.clear();
        sim.pods.values_mut().for_each(|pod| pod.unreachable = true);
        sim.reconcile(usize::MAX);
        assert_eq!(sim.policy().step, step);
    }
}

/// No interleaving of crashes, restarts and delayed Secret updates leaves two members unable to connect.
#[test]
fn members_stay_tls_compatible_under_random_events() {
    for seed in 0..case_count(2000, 15) {
        println!("seed {seed}");
        let mut rng = Random::new(seed);
        let (mut tls, mut generation) = ("Required", 1);
        let mut sim = if seed % 2 == 0 {
            ModelCluster::settled(&json!({"tls": tls}))
        } else {
            ModelCluster::new(&json!({"tls": tls}))
        };
        let deleted = rng.below(150);
        for number in 0..100 {
            if number == deleted {
                let names = ["demo-ca", "demo-nodes", "demo-operator"];
                sim.secrets.owned.remove(names[rng.below(3) as usize]);
            }
            let member = rng.below(3) as usize;
            match rng.below(20) {
                0..6 => {
                    let writes = rng.below(8) as usize;
                    sim.reconcile(if writes < 4 { writes } else { usize::MAX });
                }
                6..13 => sim.sync_secret(member, rng.below(4) as usize),
                13..16 => {
                    // Restart with this release's image or an older one.
                    sim.pods.get_mut(MEMBERS[member]).unwrap().is_older_release = rng.below(3) == 0;
                    sim.restart(member);
                }
                16 => sim.pods.get_mut(MEMBERS[member]).unwrap().unreachable = rng.below(2) == 0,
                17 => tls = ["Disabled", "Optional", "Required"][rng.below(3) as usize],
                18 => generation += 1,
                _ => sim.now_s += i64::from(1 + rng.below(8)) * DAY_S,
            }
            sim.set_security(json!({"tls": tls, "ca": {"generation": generation}}));
            sim.assert_connectivity();
        }
        sim.settle();
        assert_eq!(sim.mounts, tls != "Disabled");
    }
}

#[test]
fn user_certificate_is_accepted_only_if_it_matches_its_key() {
    let security = json!({"tls": "Required", "publicCertificate": "given"});
    let mut sim = ModelCluster::settled(&security);
    assert!(
        sim.plan()
            .unwrap()
            .1
            .rejected
            .unwrap()
            .contains("there is no such Secret")
    );
    let profile = CertificateProfile {
        names: ["db.example.net".to_owned()].into(),
        server: true,
        ..CertificateProfile::default()
    };
    let user_ca = issue::self_signed_ca("users", sim.now_s).unwrap();
    let [good, other] = [0, 1].map(|_| issue::certificate(&profile, &user_ca, sim.now_s).unwrap());
    let mut provide = |certificate: &str, key: &str| {
        let files = [
            ("tls.crt", certificate),
            ("tls.key", key),
            ("ca.crt", &user_ca.certificate),
        ];
        let files = files
            .map(|(file, text)| (file.to_owned(), text.as_bytes().to_vec()))
            .into();
        sim.secrets.user_provided.insert(
            "given".into(),
            StoredSecret {
                files,
                ..StoredSecret::default()
            },
        );
        sim.reconcile(usize::MAX);
        let renewal = sim.plan().unwrap().1;
        (
            file_text(sim.node_files(), PUBLIC_CERTIFICATE),
            renewal.rejected,
            renewal.trusted,
        )
    };
    let (presented, rejected, trusted) = provide(&good.certificate, &good.key);
    assert_eq!((presented, rejected), (good.certificate.clone(), None));
    assert!(trusted.contains(&user_ca.certificate));
    let (presented, rejected, trusted) = provide(&other.certificate, &good.key);
    assert_eq!(presented, good.certificate, "the previous certificate is kept");
    assert!(rejected.unwrap().contains("do not match"));
    assert!(trusted.contains(&user_ca.certificate));
}

#[test]
fn user_ca_signs_public_certificate_after_overlap_period() {
    let mut sim = ModelCluster::settled(&json!({"tls": "Required"}));
    let user_ca = issue::self_signed_ca("users", sim.now_s).unwrap();
    let files = [("tls.crt", &user_ca.certificate), ("tls.key", &user_ca.key)];
    let files = files
        .map(|(file, text)| (file.to_owned(), text.clone().into_bytes()))
        .into();
    sim.secrets.user_provided.insert(
        "corporate".into(),
        StoredSecret {
            files,
            ..StoredSecret::default()
        },
    );
    sim.set_security(json!({"tls": "Required", "ca": {"secretName": "corporate"}}));
    sim.settle();
    assert!(sim.plan().unwrap().1.trusted.contains(&user_ca.certificate));
    assert_eq!(file_text(sim.node_files(), PUBLIC_CERTIFICATE), "");
    sim.now_s += 7 * DAY_S;
    sim.settle();
    let presented = file_text(sim.node_files(), PUBLIC_CERTIFICATE);
    assert!(is_signed_by(&presented, &user_ca.certificate));
    assert!(
        CertificateInfo::parse(&presented)
            .unwrap()
            .names
            .contains("demo-client.shop.svc")
    );
    assert!(
        !file_text(sim.node_files(), "ca.crt").contains(&user_ca.certificate),
        "the user's CA must not be trusted for peer connections"
    );
}

#[test]
fn certificates_are_not_managed_without_spec_security() {
    let mut sim = ModelCluster::new(&Value::Null);
    assert!(sim.plan().is_none());
}
