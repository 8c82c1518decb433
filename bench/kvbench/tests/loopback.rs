//! Runs the `kvbench` binary against real `dynamo-node` processes. These tests make no assertions about
//! performance.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "all of it is tests")]

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::{Command, Output},
};

use serde_json::{Value, json};
use tempfile::TempDir;

/// Flags that keep a benchmark short, and valid on a busy machine.
const QUICK: &str = "--records 100 --warm-up 100 --settle-secs 0 --idle-secs 0 --foreign-max 1024";

/// Runs `kvbench` in `dir`. The flags in `line` override [`QUICK`].
fn execute(dir: &TempDir, line: &str) -> Output {
    let (command, flags) = line.split_once(' ').unwrap();
    let line = format!("{command} {QUICK} --json report.json {flags}");
    Command::new(env!("CARGO_BIN_EXE_kvbench"))
        .args(line.split_whitespace())
        .current_dir(dir)
        .output()
        .unwrap()
}

/// Runs a benchmark that must succeed, and returns its JSON report and its standard output.
fn kvbench(dir: &TempDir, line: &str) -> (Value, String) {
    let output = execute(dir, line);
    let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    assert!(output.status.success(), "{stdout}\n{stderr}");
    (serde_json::from_str(&read(dir, "report.json")).unwrap(), stdout)
}

fn read(dir: &TempDir, name: &str) -> String {
    fs::read_to_string(dir.path().join(name)).unwrap()
}

fn number(value: &Value, path: &str) -> f64 {
    let number = value.pointer(path).and_then(Value::as_f64);
    assert!(number.is_some(), "no number at {path} in {value}");
    number.unwrap()
}

#[test]
fn run_produces_a_complete_report() {
    // Not in the system's temporary directory, because writes to a tmpfs do not count as disk writes.
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    // `ours` is an alias of `dynamo`, and its name in the JSON report.
    let line = "run --target ours --workload f --then put --rate 200 --secs 1 --nodes 2 --dir .";
    let (report, _) = kvbench(&dir, line);
    assert_eq!(
        json!([report["command"], report["target"]]),
        json!(["run", "ours"])
    );
    let figures = &report["figures"];
    assert_eq!(
        json!([figures["operations"], figures["failed"]]),
        json!([200, 0]),
        "{figures}"
    );
    assert_eq!(figures["slip"]["samples"], 200);
    let samples = |kind: &str| figures[kind]["samples"].as_u64().unwrap();
    assert_eq!(samples("reads") + samples("writes"), samples("latency"));
    let at = |path: &str| number(figures, path);
    assert!(0.0 < at("/latency/p50_us") && at("/latency/p50_us") <= at("/latency/p999_us"));
    assert!(at("/server_us_per_operation") > 0.0 && at("/cores/client") > 0.0);
    assert_eq!(figures["memory"].as_array().unwrap().len(), 2, "one per server");
    assert!(at("/memory/0/pss_bytes") > 0.0);
    let puts = &report["then"][0]["figures"];
    assert_eq!(
        json!([puts["reads"], puts["writes"]["samples"]]),
        json!([null, 200])
    );
    // Each replica logs each value. The margin is for replicas that write after the run has ended.
    assert!(number(puts, "/storage/write_amplification") > 0.9, "{puts}");
    assert!(number(puts, "/storage/total_write_amplification") > 0.9, "{puts}");
    assert!(
        number(puts, "/storage/disk_bytes") > 2.0 * 100.0 * 1024.0,
        "{puts}"
    );
}

#[test]
fn pair_measures_put_and_get_metrics_under_their_own_workloads() {
    let dir = tempfile::tempdir().unwrap();
    let line = "pair --a dynamo --b dynamo --metric put-per-cpu,get-per-cpu,cpu-per-put --one-at-a-time --pairs 1 \
                --secs 0.3 --nodes 1 --closed 8";
    let (report, stdout) = kvbench(&dir, line);
    let (puts, gets) = (&report["outcomes"][0], &report["outcomes"][1]);
    let metrics = |outcome: &Value| -> Value {
        let results = outcome["results"].as_array().unwrap();
        results.iter().map(|result| result["name"].clone()).collect()
    };
    assert_eq!(metrics(puts), json!(["put-per-cpu", "cpu-per-put"]));
    assert_eq!(metrics(gets), json!(["get-per-cpu"]));
    // The two put metrics come from the same runs, so they are exact inverses.
    let product = number(puts, "/pairs/0/compared/0/ratio") * number(puts, "/pairs/0/compared/1/ratio");
    assert!((product - 1.0).abs() < 1e-9, "{puts}");
    for side in ["a", "b"] {
        let has =
            |outcome: &Value| ["reads", "writes"].map(|kind| !outcome["pairs"][0][side][kind].is_null());
        assert_eq!([has(puts), has(gets)], [[false, true], [true, false]]);
    }
    assert!(stdout.contains("| dynamo (a) | dynamo (b) |"), "{stdout}");
}

#[test]
fn pair_runs_each_workload_with_the_default_settings_on_two_binaries() {
    let dir = tempfile::tempdir().unwrap();
    let node = Path::new(env!("CARGO_BIN_EXE_kvbench")).with_file_name("dynamo-node");
    let wrapper = dir.path().join("other-node");
    let script = format!(
        "#!/bin/sh\necho started >>\"$0.log\"\nexec '{}' \"$@\"\n",
        node.display()
    );
    fs::write(&wrapper, script).unwrap();
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).unwrap();
    let workloads = ["get", "put", "f", "put-if", "put-if-new"];
    let line = format!(
        "pair --a dynamo --b dynamo --b-node-binary other-node --workload {} --durability synced \
         --conflict siblings --pairs 1 --secs 0.3 --nodes 1 --closed 8",
        workloads.join(",")
    );
    let (report, stdout) = kvbench(&dir, &line);
    assert_eq!(read(&dir, "other-node.log"), "started\n", "only system b");
    for (index, workload) in workloads.into_iter().enumerate() {
        let outcome = &report["outcomes"][index];
        assert_eq!(outcome["workload"], workload);
        for (side, warm_up) in ["a", "b"].into_iter().zip(outcome["warm_up"].as_array().unwrap()) {
            assert_eq!(json!([warm_up["operations"], warm_up["failed"]]), json!([100, 0]));
            assert_eq!(outcome["pairs"][0][side]["failures"], json!({}), "{workload}");
        }
        assert!(
            stdout.contains(&format!("| {workload} | cpu-per-op, us |")),
            "{stdout}"
        );
    }
}

#[test]
fn network_volume_delays_the_reads_and_syncs_of_a_node() {
    let dir = tempfile::tempdir().unwrap();
    let run =
        "run --target dynamo --nodes 1 --volume network --durability synced --warm-up 0 --rate 50 --secs 1";
    // 128 MiB of values, so that most are in table files instead of memtables.
    let reads = "--workload get --read-latency-ms 100 --records 4096 --value-bytes 32768 --cache-mib 1 \
                 --dist uniform";
    let (report, _) = kvbench(&dir, &format!("{run} {reads}"));
    assert!(number(&report, "/figures/reads/p90_us") >= 100e3, "{report}");
    // A separate run with little data, because flushes with such slow syncs would stall the writes.
    let (report, _) = kvbench(&dir, &format!("{run} --workload put --sync-latency-ms 100"));
    assert!(number(&report, "/figures/writes/p50_us") >= 100e3, "{report}");
}

#[test]
fn unsupported_options_are_rejected_before_any_server_starts() {
    let dir = tempfile::tempdir().unwrap();
    for (flags, message) in [
        (
            "--volume network",
            "--volume network is not supported for cassandra",
        ),
        (
            "--workload get,put-if",
            "conditional puts are not supported for cassandra",
        ),
    ] {
        let output = execute(&dir, &format!("pair --a dynamo --b cassandra {flags}"));
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success(), "{stderr}");
        assert!(
            stderr.contains(message) && !stderr.contains("starting"),
            "{stderr}"
        );
    }
}
