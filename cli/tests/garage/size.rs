//! Backups of large data sets: the size of incremental backups, the impact on client latency, and the cost of
//! a kill.

use std::{
    process::Stdio,
    time::{Duration, Instant},
};

use dynamo_local::LocalRing;
use serde_json::Value;

use crate::{
    import,
    rings::{ctl, ring, sum_merkle_roots},
    server::Garage,
};

/// Default number of records. The environment variable `RECORDS` overrides it.
const RECORDS: u64 = 1_000_000;
const KILLS: u32 = 20;

fn records() -> u64 {
    std::env::var("RECORDS").map_or(RECORDS, |number| number.parse().unwrap())
}

/// Number of p99 comparisons.
const ROUNDS: usize = 5;

async fn create(garage: &Garage, ring: &LocalRing, destination: &str) -> Value {
    garage
        .ctl(ring, &["backup", "create", destination, "-o", "json"])
        .await
        .success()
        .json()
}

/// Returns the p99 latency of gets and of puts in microseconds, at a rate that the cluster sustains easily.
async fn p99(ring: &LocalRing) -> [u64; 2] {
    let arguments = [
        "bench-lite",
        "-b",
        "bench",
        "--rate",
        "200",
        "--tasks",
        "64",
        "--duration",
        "15s",
        "-o",
        "json",
    ];
    let report = ctl(ring, &arguments).await.success().json();
    let p99_of = |name: &str| {
        let operations = report["operations"].as_array().unwrap();
        let operation = operations
            .iter()
            .find(|entry| entry["operation"] == name)
            .unwrap();
        assert_eq!(operation["errors"], 0, "{report}");
        operation["p99_us"].as_u64().unwrap()
    };
    [p99_of("get"), p99_of("put")]
}

#[tokio::test(flavor = "multi_thread")]
async fn million_records_are_backed_up_incrementally_and_restored() {
    let garage = Garage::start().await;
    let old = ring(6, 3, 3, 64).await;
    let records = records();
    let start = Instant::now();
    import(&old, 0..records, "a", &[]).await;
    println!("{records} records in {:.0} s", start.elapsed().as_secs_f64());

    let first = create(&garage, &old, "s3://acme/demo").await;
    println!("all: {first}");
    assert!(first["records"].as_u64().unwrap() >= records, "{first}");
    let unchanged = create(&garage, &old, "s3://acme/demo").await;
    println!("nothing changed: {unchanged}");
    assert!(
        unchanged["new_bytes"].as_u64().unwrap() < 1_000_000,
        "{unchanged}"
    );
    // Overwrite every hundredth record.
    import(&old, (0..records).step_by(100), "b", &["--overwrite"]).await;
    let incremental = create(&garage, &old, "s3://acme/demo").await;
    println!("1 % changed: {incremental}");
    let share = incremental["new_bytes"].as_f64().unwrap() / incremental["bytes"].as_f64().unwrap();
    assert!(share <= 0.02, "{share} of it is new");

    let new = ring(3, 1, 2, 16).await;
    let start = Instant::now();
    garage
        .ctl(&new, &["backup", "restore", "s3://acme/demo/latest"])
        .await
        .success();
    println!("restored in {:.0} s", start.elapsed().as_secs_f64());
    // Each record has three replicas in the old cluster and two in the new one.
    assert_eq!(
        sum_merkle_roots(&old).await.wrapping_mul(2),
        sum_merkle_roots(&new).await.wrapping_mul(3)
    );
    drop(new);

    kill_and_resume(&garage, &old, first["seconds"].as_f64().unwrap()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_raises_client_p99_latency_by_less_than_half() {
    let garage = Garage::start().await;
    let old = ring(3, 3, 3, 64).await;
    import(&old, 0..records(), "a", &[]).await;
    let mut ratios = [const { Vec::new() }; 2];
    for round in 0..ROUNDS {
        let without = p99(&old).await;
        let destination = format!("s3://acme/load-{round}");
        let mut backup_process = garage.command(&old);
        let mut backup_process = backup_process
            .args(["backup", "create", &destination])
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let with = p99(&old).await;
        let is_still_running = backup_process.try_wait().unwrap().is_none();
        backup_process.kill().await.unwrap();
        println!(
            "p99 of gets and puts in us: {without:?} without a backup, {with:?} with one (all the time: {is_still_running})"
        );
        for (ratios, (with, without)) in ratios.iter_mut().zip(with.into_iter().zip(without)) {
            ratios.push(with as f64 / without as f64);
        }
    }
    // Use the median, because occasional disk stalls make single comparisons noisy even without a backup.
    for mut ratios in ratios {
        ratios.sort_by(f64::total_cmp);
        let median = ratios[ROUNDS / 2];
        println!("with a backup p99 is {median:.2} times as long");
        assert!(median < 1.5, "{ratios:?}");
    }
}

/// Repeatedly kills a backup to a new destination, and resumes it each time.
async fn kill_and_resume(garage: &Garage, ring: &LocalRing, baseline_s: f64) {
    let destination = "s3://acme/killed";
    let (start, mut resumed) = (Instant::now(), None::<String>);
    for kill in 1..=KILLS {
        let mut command = garage.command(ring);
        command.args(["backup", "create", destination]);
        if let Some(id) = &resumed {
            command.args(["--resume", id]);
        }
        let mut backup_process = command.stdout(Stdio::null()).spawn().unwrap();
        // Kill after a fixed delay, whatever the backup is doing.
        let kill_after = Duration::from_secs_f64(baseline_s / f64::from(KILLS) * 0.5 + 1.0);
        let exit = tokio::time::timeout(kill_after, backup_process.wait()).await;
        assert!(exit.is_err(), "the backup finished before kill {kill}");
        backup_process.kill().await.unwrap();
        let listing = garage
            .ctl(ring, &["backup", "list", destination, "-o", "json"])
            .await
            .success()
            .json();
        assert_eq!(listing["backups"].as_array().unwrap().len(), 0, "{listing}");
        // The backup that was just resumed may be in the process of being removed.
        let unfinished = listing["unfinished"].as_array().unwrap().iter();
        let candidates = unfinished.filter(|backup| backup["id"].as_str() != resumed.as_deref());
        let furthest = candidates.max_by_key(|backup| backup["records"].as_u64());
        if let Some(backup) = furthest {
            resumed = backup["id"].as_str().map(str::to_owned);
        }
    }
    let mut arguments = vec!["backup", "create", destination, "-o", "json"];
    if let Some(id) = &resumed {
        arguments.extend(["--resume", id]);
    }
    garage.ctl(ring, &arguments).await.success();
    let lost_s = (start.elapsed().as_secs_f64() - baseline_s) / f64::from(KILLS);
    println!("{KILLS} kills cost {lost_s:.1} s each; alone it takes {baseline_s:.0} s");
    assert!(lost_s <= 15.0);
    garage
        .ctl(ring, &["backup", "verify", "s3://acme/killed/1"])
        .await
        .success();
}
