//! `top`, `slow-requests` and `report` against real nodes, and against a node of an older release.

use std::{
    collections::BTreeMap,
    io::Read as _,
    time::{Duration, Instant},
};

use dynamo_client::Context;
use dynamo_local::LocalRing;
use dynamo_test_support::until_ok;
use serde_json::Value;

use crate::{
    admin,
    rings::{client, ctl, put, ring, ring_command, ring_with},
    runner::{has_line, run_admin, run_with},
};

/// The files of a report, by their path below the archive's root directory.
pub(crate) struct Archive(BTreeMap<String, String>);

impl Archive {
    pub(crate) fn unpack(bytes: &[u8]) -> Self {
        let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(bytes));
        let files = archive.entries().unwrap().map(|entry| {
            let (mut entry, mut text) = (entry.unwrap(), String::new());
            entry.read_to_string(&mut text).unwrap();
            let path = entry.path().unwrap().display().to_string();
            (path.split_once('/').unwrap().1.to_owned(), text)
        });
        Self(files.collect())
    }

    pub(crate) fn has(&self, path: &str) -> bool {
        self.0.contains_key(path)
    }

    #[track_caller]
    pub(crate) fn text(&self, path: &str) -> &str {
        let (paths, missing) = (self.0.keys(), self.0.get("missing.txt"));
        assert!(self.has(path), "no {path} in {paths:?}; missing: {missing:?}");
        &self.0[path]
    }

    #[track_caller]
    pub(crate) fn json(&self, path: &str) -> Value {
        serde_json::from_str(self.text(path)).unwrap()
    }

    /// Asserts that no file contains `secret` as text, hexadecimal digits, a list of bytes or base64.
    #[track_caller]
    pub(crate) fn assert_lacks(&self, secret: &str) {
        use base64::{Engine as _, engine::general_purpose::STANDARD};
        let bytes = secret.as_bytes();
        let hex: Vec<String> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        let list = format!("{bytes:?}").replace(['[', ']'], "");
        let base64 = STANDARD.encode(&bytes[..bytes.len() / 3 * 3]);
        for (path, text) in &self.0 {
            for form in [secret, &hex.concat(), &list, &base64] {
                assert!(!text.contains(form), "{path} contains {secret} as {form}");
            }
        }
    }
}

async fn key_hash(ring: &LocalRing, key: &str) -> String {
    let list = ctl(ring, &["preference-list", key, "-o", "json"]).await;
    list.success().json()["key_hash"].as_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn top_names_hot_large_and_sibling_keys_and_missing_members() {
    let mut local = ring(3, 3, 3, 16).await;
    let carts = client(&local).await.with_bucket("carts");
    let (hot, large, context) = ("hot\x1b[2J", "x".repeat(200_000), Context::default());
    put(&carts, hot, "value", &context).await;
    for value in ["a", "b", "c"] {
        put(&carts, "contested", value, &context).await;
    }
    let top = until_ok("all three keys are listed", async || {
        for number in 0..200 {
            carts.find(hot).await.unwrap();
            carts.find(format!("cold{number}")).await.unwrap();
        }
        let previous = carts.find("large").await.unwrap().context;
        put(&carts, "large", &large, &previous).await;
        carts.find("contested").await.unwrap();
        let top = ctl(&local, &["top", "-o", "json"]).await.success().json();
        let first_keys = ["hot_keys", "large_keys", "sibling_keys"].map(|list| top[list][0]["key"].as_str());
        let is_complete = first_keys == [Some(hot), Some("large"), Some("contested")];
        if is_complete { Ok(top) } else { Err(top) }
    })
    .await;
    assert!(
        top["large_keys"][0]["value_bytes"].as_u64() >= Some(200_000),
        "{top}"
    );
    assert!(top["sibling_keys"][0]["siblings"].as_u64() >= Some(3), "{top}");
    assert_eq!(top["buckets"][0]["bucket"], "carts");
    assert_eq!(top["clients"][0]["client"], "127.0.0.1");
    assert_eq!(top["nodes"].as_array().unwrap().len(), 3, "{top}");

    // In a pipe, the command prints once.
    let text = ctl(&local, &["top", "--limit", "1"]).await.success().text();
    assert!(has_line(&text, r"hot\u{1b}[2J carts"), "{text}");
    assert!(!text.contains('\x1b') && !text.contains("cold"), "{text}");

    // The first admin address is that of the killed node.
    local.kill("node-1").await.unwrap();
    let text = ctl(&local, &["top"]).await.success().text();
    assert!(text.contains("the requests of node-1 are missing"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_get_is_listed_with_its_hash_and_without_its_key() {
    let mut local = ring(3, 3, 3, 16).await;
    let hash = key_hash(&local, "secret-key").await;
    local.kill("node-3").await.unwrap();
    let get = ctl(&local, &["get", "secret-key", "-r", "all", "--timeout", "1s"]).await;
    assert_eq!(get.code, 1, "{get}");

    let list = async |line: &str| ctl(&local, &line.split(' ').collect::<Vec<_>>()).await.success();
    let listed = list("slow-requests --failed --limit 1 -o json").await.json();
    assert_eq!(listed["requests"].as_array().unwrap().len(), 1, "{listed}");
    let request = &listed["requests"][0];
    assert_eq!(request["key_hash"], hash.as_str());
    assert_eq!(request["operation"], "get");
    assert_ne!(request["result"], "OK");
    assert_eq!(listed["missing"][0]["member_id"], "node-3");

    let text = list("slow-requests --bucket default").await.text();
    assert!(
        has_line(&text, &format!("get default {hash} 127.0.0.1")),
        "{text}"
    );
    assert!(text.contains("the requests of node-3 are missing"), "{text}");
    assert!(!format!("{text}{listed}").contains("secret-key"));
    assert!(!list("slow-requests --bucket other").await.text().contains(&hash));

    let mut command = ring_command(&local);
    command.env("DYNAMO_BUCKET", "other");
    let unfiltered = run_with(command, &["slow-requests"], b"").await.success();
    assert!(unfiltered.text().contains(&hash), "{unfiltered}");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_is_too_old_is_a_gap_in_the_report() {
    let address = admin::start_too_old().await;
    let output = run_admin(&address, &["report", "-"]).await.success();
    let archive = Archive::unpack(&output.stdout);
    assert!(archive.json("ring.json")["members"].is_array());
    for text in [archive.text("missing.txt"), &output.stderr] {
        let is_gap =
            |line: &str| line.contains("settings, metrics and log") && line.contains("older release");
        assert!(text.lines().any(is_gap), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn report_covers_the_responding_nodes_and_lists_the_others() {
    let mut local = ring_with(3, 3, 3, 16, |settings| {
        "debug".clone_into(&mut settings.log_level);
    })
    .await;
    ctl(&local, &["bucket", "set", "carts", "--ttl", "1h"])
        .await
        .success();
    local.kill("node-2").await.unwrap();
    local.pause("node-3").unwrap();

    // The command finds the other members through the only address that it is given.
    let address = local.nodes()[0].addresses().admin.to_string();
    let output = run_admin(&address, &["report", "-"]).await.success();
    let archive = Archive::unpack(&output.stdout);
    for text in [archive.text("missing.txt"), &output.stderr] {
        assert!(
            text.contains("node node-2: ") && text.contains("node node-3: "),
            "{text}"
        );
    }
    assert_eq!(archive.json("ring.json")["partitions"], 16);
    assert_eq!(archive.json("status.json")["nodes"][0]["member_id"], "node-1");
    assert_eq!(
        archive.json("versions.json")["nodes"]["node-2"],
        env!("CARGO_PKG_VERSION")
    );
    assert_eq!(archive.json("top.json")["nodes"][0]["member_id"], "node-1");
    assert!(archive.json("slow-requests.json")["requests"].is_array());
    assert!(archive.text("buckets.json").contains("carts"));
    assert!(
        archive
            .text("nodes/node-1/settings.yaml")
            .contains("level: debug")
    );
    assert!(
        archive
            .text("nodes/node-1/metrics.txt")
            .contains("dynamo_peer_up{")
    );
    let log = archive.text("nodes/node-1/node.log");
    let full_log = std::fs::read_to_string(local.nodes()[0].log()).unwrap();
    assert!(full_log.contains("DEBUG") && !log.contains("DEBUG"), "{log}");
    assert!(log.contains("carts"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn report_ends_at_its_time_limit_and_replaces_a_file_only_with_force() {
    // A socket that accepts connections and never responds.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("report.tar.gz");
    std::fs::write(&file, "earlier").unwrap();
    let mut arguments = vec![
        "report",
        file.to_str().unwrap(),
        "--timeout=10m",
        "--time-limit=300ms",
    ];

    let refused = run_admin(&address, &arguments).await;
    assert!(
        refused.code == 1 && refused.stderr.contains("--force"),
        "{refused}"
    );
    assert_eq!(std::fs::read(&file).unwrap(), b"earlier");

    arguments.push("--force");
    let start = Instant::now();
    let output = run_admin(&address, &arguments).await;
    assert!(start.elapsed() < Duration::from_mins(1));
    assert!(
        output.code == 1 && output.stderr.contains("no node supplied"),
        "{output}"
    );
    let archive = Archive::unpack(&std::fs::read(&file).unwrap());
    assert_eq!(
        archive.text("missing.txt"),
        format!("node {address}: not collected within --time-limit\n")
    );
    assert_eq!(crate::rings::files(dir.path()), ["report.tar.gz"]);
}
