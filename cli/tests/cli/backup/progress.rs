//! The progress of a running backup or restore in `status` and in the data of the web page.

use std::process::Stdio;

use dynamo_client::Context;
use dynamo_local::{LocalRing, Settings};
use dynamo_test_support::until_ok;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::rings::{client, ctl, put, ring, ring_command, ring_with};

/// Writes 8 MB, which take two minutes at the lowest cap on background work.
async fn fill(ring: &LocalRing) {
    let (client, value) = (client(ring).await, "v".repeat(16_000));
    for key in 0..500 {
        put(&client, &key.to_string(), &value, &Context::default()).await;
    }
}

async fn overview(ring: &LocalRing) -> String {
    let address = ring.nodes()[0].addresses().http;
    let (mut stream, mut response) = (TcpStream::connect(address).await.unwrap(), String::new());
    let request = format!("GET /ui/v1/cluster HTTP/1.0\r\nHost: {address}\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

/// Runs a command until `status` and the web page show the figures of its `activity`.
async fn assert_progress(ring: &LocalRing, arguments: &[&str], activity: &str) {
    let mut command = ring_command(ring);
    let _child = command.args(arguments).stderr(Stdio::null()).spawn().unwrap();
    until_ok(
        &format!("the status has the progress of {activity}"),
        async || {
            let status = ctl(ring, &["status", "-o", "json"]).await.json();
            let reports = status["nodes"][0]["backup_progress"].as_array().unwrap();
            let is_measured = reports.iter().any(|progress| {
                let figures = ["bytes", "bytes_per_s", "remaining_ms"].map(|name| progress[name].as_u64());
                progress["activity"] == activity && figures.iter().all(|figure| *figure > Some(0))
            });
            is_measured.then_some(()).ok_or(status)
        },
    )
    .await;
    let text = ctl(ring, &["status"]).await.text();
    let is_progress = |line: &str| line.starts_with(activity) && line.contains("/s, about ");
    assert!(text.lines().any(is_progress), "{text}");
    let overview = overview(ring).await;
    assert!(
        overview.contains(&format!("{{\"activity\":\"{activity}\",\"percent\":")),
        "{overview}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn status_and_web_page_show_running_backups_and_restores() {
    let (config, dir) = (
        tempfile::NamedTempFile::new().unwrap(),
        tempfile::tempdir().unwrap(),
    );
    std::fs::write(&config, "background: {bytesPerSMax: 65536}").unwrap();
    let cap = |settings: &mut Settings| {
        settings
            .options
            .push(format!("--config={}", config.path().display()));
    };
    let (fast, slow, new) = tokio::join!(
        ring(1, 1, 1, 8),
        ring_with(1, 1, 1, 8, cap),
        ring_with(1, 1, 1, 8, cap)
    );
    tokio::join!(fill(&fast), fill(&slow));
    let path = dir.path().to_str().unwrap();
    ctl(&fast, &["backup", "create", path]).await.success();
    let status = ctl(&fast, &["status", "-o", "json"]).await.json();
    assert_eq!(status["nodes"][0]["backup_progress"], serde_json::json!([]));

    let backup = format!("{path}/1");
    assert_progress(&new, &["backup", "restore", &backup], "loading backup 1").await;
    assert_progress(&slow, &["backup", "create", path], "backing up the cluster").await;
    ctl(&fast, &["bucket", "set", "copy", "--rate-limit=5"])
        .await
        .success();
    let only = ["backup", "restore", &backup, "--only=default", "--into=copy"];
    assert_progress(&fast, &only, "restoring a bucket from backup 1").await;
}
