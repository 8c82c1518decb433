//! The URI name that restricts full access to the nodes and the operator.

use dynamo_operator::controller::certificates::{
    CertificateInfo,
    ca::file_text,
    issue::{self, CertificateProfile},
};
use dynamo_tls::nodes::{CERTIFICATE, FULL_ACCESS, KEY};
use serde_json::json;

use super::{ModelCluster, ca};

const URI: &str = "dynamo://shop/demo";

fn has_uri(sim: &ModelCluster, secret: &str) -> bool {
    let certificate = file_text(&sim.secrets.owned[secret].files, CERTIFICATE);
    CertificateInfo::parse(&certificate).unwrap().names.contains(URI)
}

#[test]
fn uri_is_required_from_the_start_and_clients_lack_it() {
    let sim = ModelCluster::settled(
        &json!({"tls": "Required", "grants": [{"certificate": "shop", "read": ["*"]}]}),
    );
    assert!(
        sim.secret_history[1..]
            .iter()
            .all(|files| file_text(files, FULL_ACCESS) == URI)
    );
    let client = super::names::client_secret("demo", "shop");
    let found = ["demo-nodes", "demo-operator", &client].map(|secret| has_uri(&sim, secret));
    assert_eq!(found, [true, true, false]);
}

#[test]
fn uri_is_required_after_an_upgrade_only_once_all_members_have_new_certificates() {
    let mut sim = ModelCluster::settled(&json!({"tls": "Required"}));
    let signer = ca(&sim);
    for secret in ["demo-nodes", "demo-operator"] {
        let files = &mut sim.secrets.owned.get_mut(secret).unwrap().files;
        let mut names = CertificateInfo::parse(&file_text(files, CERTIFICATE))
            .unwrap()
            .names;
        names.remove(URI);
        let profile = CertificateProfile {
            names,
            server: true,
            client: true,
            common_name: secret.into(),
        };
        let earlier = issue::certificate(&profile, &signer, sim.now_s).unwrap();
        files.insert(CERTIFICATE.into(), earlier.certificate.into());
        files.insert(KEY.into(), earlier.key.into());
        files.remove(FULL_ACCESS);
    }
    for _ in 0..3 {
        sim.reconcile(usize::MAX);
        assert!(has_uri(&sim, "demo-nodes") && has_uri(&sim, "demo-operator"));
        assert!(!sim.node_files().contains_key(FULL_ACCESS));
    }
    sim.settle();
    assert_eq!(file_text(sim.node_files(), FULL_ACCESS), URI);
}
