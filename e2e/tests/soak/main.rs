//! A soak test with random faults on a real Kubernetes cluster. At the end it checks the writers' history:
//! every acknowledged value is present or causally superseded, counters are exact, and all replicas have
//! converged.
//!
//! The test injects ten kinds of faults for `SOAK_MINUTES` (30), then makes `SOAK_CHANGES` (40) changes to
//! the number of members while killing pods. `SOAK_SEED` reproduces a run's random choices, but not its
//! timing.

use std::{
    collections::BTreeMap,
    path::Path,
    process::ExitCode,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};
use dynamo_e2e::{
    cluster::Cluster,
    diagnostics,
    faults::Fault,
    history::{self, Rng},
    install,
    lab::{Lab, MaintenanceIntervals},
    loader::{Image, Loader},
    report::{Line, now_ms},
    signal,
    wait::seconds,
};
use dynamo_proto::admin as pb;
use futures::TryStreamExt as _;

mod churn;

const NAME: &str = "no_acknowledged_write_is_lost_and_counters_are_exact";
/// The tombstone grace period is longer than any fault; see `spec.tombstoneGc.graceSeconds`.
const INTERVALS: MaintenanceIntervals = MaintenanceIntervals {
    anti_entropy: 5,
    gc: 10,
    grace: 120,
};

#[tokio::main]
async fn main() -> ExitCode {
    println!("\nrunning 1 test\ntest {NAME} ...");
    let start_time = Instant::now();
    let result = run().await;
    let failed = u8::from(result.is_err());
    if let Err(error) = result {
        println!("test {NAME} ... FAILED\n    {error:#}");
    }
    println!(
        "\ntest result: {}. {} passed; {failed} failed; 0 ignored; 0 measured; 0 filtered out; finished in {:.2}s\n",
        if failed == 0 { "ok" } else { "FAILED" },
        1 - failed,
        start_time.elapsed().as_secs_f64()
    );
    ExitCode::from(failed)
}

async fn run() -> anyhow::Result<()> {
    let minutes: u64 = env_number("SOAK_MINUTES")?.unwrap_or(30);
    let seed = env_number("SOAK_SEED")?.unwrap_or_else(now_ms);
    let changes = env_number("SOAK_CHANGES")?.unwrap_or(40);
    log_progress(&format!("{minutes} minutes, {changes} changes, seed {seed}"));
    let cluster = Cluster::connect().await?;
    let image = Image::build(&cluster, &std::env::var("CARGO_BIN_EXE_dynamo-loader")?, "").await?;
    install::install_operator(&cluster).await?;
    let lab = Lab::new(&cluster);
    let result = soak(&lab, &image, minutes * 60, changes, seed).await;
    if result.is_err() {
        let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("soak-evidence");
        diagnostics::save(&lab.cluster, &dir).await;
    }
    result
}

async fn soak(lab: &Lab, image: &Image, length_s: u64, changes: u64, seed: u64) -> anyhow::Result<()> {
    lab.create(INTERVALS).await?;
    let members = lab.members().await?;
    let contact = members.keys().next().context("no members")?;
    set_counter_policy(lab, contact).await?;
    let safe_zone = members[contact].clone();
    let seed_text = seed.to_string();
    let args = ["history", "--seed", &seed_text];
    let loader = Loader::start(&lab.cluster, image, "history", &safe_zone, &args).await?;
    loader.wait_for_progress(1, seconds(60)).await?;
    let kinds = inject_random_faults(lab, &safe_zone, Duration::from_secs(length_s), seed).await?;
    churn::run(lab, changes, seed).await?;
    send_signal(lab, contact, signal::STOP).await?;
    let lines = loader
        .wait_for_output("the writers stop", seconds(60), |lines| {
            lines.iter().any(|line| matches!(line, Line::Stopped { .. }))
        })
        .await?;
    lab.wait_for_handoff_and_recovery().await?;
    let compared = wait_for_convergence(lab, contact).await?;
    send_signal(lab, contact, signal::CHECK).await?;
    let verdict = loader.wait_for_completion(seconds(180)).await?;
    print_totals(&lines, &kinds, compared);
    check_verdict(verdict.last())
}

/// Injects faults, one or two at a time, for `length`, and then waits until the cluster is Ready. Returns the
/// number of faults of each kind.
async fn inject_random_faults(
    lab: &Lab,
    safe_zone: &str,
    length: Duration,
    seed: u64,
) -> anyhow::Result<BTreeMap<&'static str, u32>> {
    let members = lab.members().await?;
    let mut rng = Rng(seed);
    let mut kinds = BTreeMap::new();
    let (start_time, first) = (Instant::now(), rng.below(Fault::KINDS));
    for round in 0_u64.. {
        if start_time.elapsed() >= length {
            break;
        }
        // Cycle through the kinds, so that short runs cover all of them. The target and the second fault are
        // random.
        let fault = Fault::choose(first + round, &members, safe_zone, &mut rng);
        let second = fault.choose_concurrent(&members, &mut rng);
        let mut faults = vec![fault];
        faults.extend(second.filter(|_| rng.below(2) == 0));
        let hold = Duration::from_millis(3_000 + rng.below(9_000));
        let pause = Duration::from_millis(1_000 + rng.below(4_000));
        log_progress(&format!(
            "{:>5.0} s: {}, {:.0} s",
            start_time.elapsed().as_secs_f64(),
            faults.iter().map(Fault::to_string).collect::<Vec<_>>().join("; "),
            hold.as_secs_f64()
        ));
        inject_and_heal(lab, &faults, hold).await?;
        for fault in &faults {
            *kinds.entry(fault.kind()).or_insert(0) += 1;
        }
        // Start the next faults from a healthy cluster.
        lab.wait_until_all_ready().await?;
        // A pause of random length, not a wait for a condition.
        tokio::time::sleep(pause).await;
    }
    lab.cluster.wait_until_ready(seconds(180)).await?;
    Ok(kinds)
}

/// Injects faults, holds them, and heals all of them, even if an injection failed.
async fn inject_and_heal(lab: &Lab, faults: &[Fault], hold: Duration) -> anyhow::Result<()> {
    let mut result = Ok(());
    for fault in faults {
        if result.is_ok() {
            result = fault
                .inject(lab)
                .await
                .with_context(|| format!("cannot inject {fault}"));
        }
    }
    // A pause of random length, not a wait for a condition.
    tokio::time::sleep(hold).await;
    for fault in faults {
        fault
            .heal(lab)
            .await
            .with_context(|| format!("cannot heal {fault}"))?;
    }
    result
}

/// Sends a signal to the writers.
async fn send_signal(lab: &Lab, member: &str, signal: &'static str) -> anyhow::Result<()> {
    let (_forward, client) = lab.client(member).await?;
    signal::send(&client.with_bucket(history::KEYS_BUCKET), signal).await
}

/// Sets the counter policy on the counters' bucket.
async fn set_counter_policy(lab: &Lab, member: &str) -> anyhow::Result<()> {
    let bucket = pb::Bucket {
        name: history::COUNTERS_BUCKET.into(),
        conflict: pb::bucket::Conflict::Counter.into(),
        ..pb::Bucket::default()
    };
    let (_forward, mut admin) = lab.admin(member).await?;
    let request = pb::SetBucketRequest {
        bucket: Some(bucket),
        limits: None,
    };
    admin.set_bucket(request).await?;
    // Every member must have the policy before the first increment.
    let admins = lab.admins(lab.members().await?.keys()).await?;
    for (member, (_, admin)) in &admins {
        dynamo_e2e::wait::until(
            &format!("{member} knows the bucket"),
            seconds(30),
            || async move {
                let response = admin.clone().list_buckets(pb::ListBucketsRequest {}).await?;
                let buckets = response.into_inner().buckets;
                Ok(
                    if buckets
                        .iter()
                        .any(|bucket| bucket.name == history::COUNTERS_BUCKET)
                    {
                        dynamo_e2e::wait::PollResult::Done(())
                    } else {
                        dynamo_e2e::wait::PollResult::NotYet("not yet".into())
                    },
                )
            },
        )
        .await?;
    }
    Ok(())
}

/// Waits until all replicas of all live keys have converged. Returns the number of keys.
async fn wait_for_convergence(lab: &Lab, member: &str) -> anyhow::Result<usize> {
    let (_forward, client) = lab.client(member).await?;
    let mut compared = 0;
    for bucket in [history::KEYS_BUCKET, history::COUNTERS_BUCKET] {
        let keys: Vec<_> = client.with_bucket(bucket).list_keys("").try_collect().await?;
        let keys: Vec<String> = keys
            .iter()
            .map(|key| String::from_utf8_lossy(key).into_owned())
            .collect();
        lab.wait_for_convergence(bucket, &keys, true).await?;
        compared += keys.len();
    }
    Ok(compared)
}

fn print_totals(lines: &[Line], kinds: &BTreeMap<&str, u32>, compared: usize) {
    let faults: u32 = kinds.values().sum();
    log_progress(&format!("{faults} faults: {kinds:?}"));
    if let Some(Line::Stopped {
        acknowledged,
        unknown,
        not_applied,
        ..
    }) = lines.iter().find(|line| matches!(line, Line::Stopped { .. }))
    {
        log_progress(&format!(
            "writes: {acknowledged} acknowledged, {unknown} of unknown outcome, {not_applied} not applied"
        ));
    }
    log_progress(&format!("all replicas of {compared} keys and counters are equal"));
}

fn check_verdict(verdict: Option<&Line>) -> anyhow::Result<()> {
    let Some(Line::Judged {
        keys,
        counters,
        acknowledged,
        lost,
        invented,
        ancestors,
        miscounted,
        unreadable,
        examples,
    }) = verdict
    else {
        bail!("the loader printed no history check result: {verdict:?}");
    };
    log_progress(&format!(
        "{acknowledged} acknowledged puts of {keys} keys: {lost} lost, {invented} invented, {ancestors} superseded but \
         still present; {counters} counters: {miscounted} miscounted; {unreadable} unreadable"
    ));
    // A superseded value may remain as a sibling of its successor: see
    // `dynamo_history::Findings::is_lossless`.
    ensure!(
        *acknowledged > 0 && *counters > 0 && lost + invented + miscounted + unreadable == 0,
        "wrong value: {examples:#?}"
    );
    Ok(())
}

fn env_number(variable: &str) -> anyhow::Result<Option<u64>> {
    match std::env::var(variable) {
        Ok(text) if !text.is_empty() => {
            let number = text.parse();
            Ok(Some(number.with_context(|| format!("{variable} is {text:?}"))?))
        }
        _ => Ok(None),
    }
}

fn log_progress(text: &str) {
    text.lines().for_each(|line| println!("    {line}"));
}
