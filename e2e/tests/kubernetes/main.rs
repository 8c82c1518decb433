//! End-to-end tests on a real Kubernetes cluster: install, serve requests, lose pods and a zone, uninstall.
//!
//! Scenarios share one installed cluster and run in the order of [`SCENARIOS`]. Fault tests use a second
//! `DynamoCluster` with six members, the lab. Its image has fault hooks, which the release image lacks.
//!
//! Arguments select scenarios by substring, along with their prerequisites. Without arguments, the scenarios
//! for `make test` run; `DYNAMO_TEST_WHOLE=1` adds the rest. The tests need a Kubernetes cluster that has the
//! images: create one with `e2e/kind/up`, or set `KUBECONFIG`.

mod cancelled_restore;
mod clients;
mod convergence;
mod copies;
mod data;
mod disaster;
mod drains;
mod elastic;
mod hooks;
mod install;
mod laboratory;
mod laptop;
mod outages;
mod placement;
mod security;
mod sloppy;
mod specs;
mod upgrade;
mod zone_loss;

use std::{
    path::{Path, PathBuf},
    process::ExitCode,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use dynamo_e2e::{cluster::Cluster, evidence, loader::Image, records};
use dynamo_history::is_whole;
use futures::future::LocalBoxFuture;

/// The lab's anti-entropy interval.
const ANTI_ENTROPY_S: u32 = 2;
/// The lab's grace period for tombstones.
const GRACE_S: u32 = 1;

/// State shared by all scenarios.
struct Suite {
    cluster: Cluster,
    image: Image,
    /// Number of records in the loader's image.
    records: usize,
}

type Run = for<'a> fn(&'a Suite) -> LocalBoxFuture<'a, anyhow::Result<()>>;

/// When a scenario runs.
#[derive(Clone, Copy, PartialEq)]
enum When {
    /// In every run.
    Always,
    /// In every run, as a prerequisite of all later scenarios.
    Needed,
    /// Only with `DYNAMO_TEST_WHOLE=1`, which `make soak` sets.
    Whole,
    /// Only if selected by name, because it has requirements that not every host meets.
    Named,
}

/// A scenario's name, run condition and function.
type Scenario = (&'static str, When, Run);

macro_rules! scenario {
    ($module:ident :: $name:ident) => {
        scenario!($module::$name, Always)
    };
    ($module:ident :: $name:ident, $when:ident) => {
        (stringify!($name), When::$when, |suite| {
            Box::pin($module::$name(suite))
        })
    };
}

const SCENARIOS: [Scenario; 35] = [
    scenario!(upgrade::k13_k39_an_older_release_is_upgraded_under_load, Named),
    scenario!(install::helm_installs_the_operator, Needed),
    scenario!(install::k1_ten_lines_become_a_ready_cluster, Needed),
    scenario!(placement::k4_d30_members_and_replicas_are_spread_over_zones),
    scenario!(placement::k17_k32_nodes_are_restricted_and_have_no_token),
    scenario!(data::a_job_loads_real_records_and_reads_them_back, Needed),
    scenario!(specs::k29_bad_specs_are_refused_with_help, Whole),
    scenario!(
        outages::k11_a_killed_pod_returns_with_its_data_and_the_same_ring,
        Whole
    ),
    scenario!(zone_loss::x_zone_loss_costs_no_operation_and_no_write),
    scenario!(outages::k35_data_are_served_without_the_operator),
    scenario!(outages::k19_all_pods_deleted_at_once_return_with_the_data, Whole),
    scenario!(outages::k12_all_pods_restart_under_load_and_nothing_fails),
    scenario!(copies::k10_k22_claims_deleted_by_mistake_cost_nothing, Whole),
    scenario!(copies::k1_k10_two_volumes_lost_at_once_say_what_they_need, Whole),
    scenario!(
        copies::k10_a_whole_disk_outlives_the_object_of_its_k8s_node,
        Whole
    ),
    scenario!(clients::k12_k16_k25_k35_k37_what_plain_clients_see, Whole),
    scenario!(security::k21_d69_a_pod_is_known_by_its_service_account),
    scenario!(laptop::k31_d69_a_kubeconfig_is_enough),
    scenario!(security::d69_tls_comes_and_is_renewed_under_load, Whole),
    scenario!(laboratory::a_lab_of_six_members_with_fault_hooks, Needed),
    scenario!(hooks::the_release_image_has_no_fault_hooks),
    scenario!(sloppy::h_hints_outlive_their_holder_and_reach_their_owner, Whole),
    scenario!(sloppy::q_two_primaries_down_leave_writes_and_truth, Whole),
    scenario!(sloppy::f_a_one_way_cut_is_the_senders_business, Whole),
    scenario!(
        sloppy::z1_deleted_keys_stay_deleted_and_their_tombstones_go,
        Whole
    ),
    scenario!(convergence::x_all_pods_of_a_zone_gone_cost_nothing, Whole),
    scenario!(
        convergence::a_lost_copies_are_found_among_ten_thousand_keys,
        Whole
    ),
    scenario!(elastic::s_d24_k25_members_go_and_come_under_load),
    scenario!(drains::k16_one_zone_is_drained_and_another_is_not),
    scenario!(laboratory::the_lab_goes_with_its_volumes),
    scenario!(install::k15_a_deleted_cluster_returns_with_its_volumes),
    scenario!(cancelled_restore::k20_d70_a_cancelled_restore_keeps_only_client_writes),
    scenario!(disaster::k20_d70_everything_comes_back_from_a_bucket, Named),
    scenario!(disaster::k20_d70_a_lost_cluster_comes_back_in_another_shape),
    scenario!(install::k15_uninstall_leaves_the_volumes),
];

#[tokio::main]
async fn main() -> ExitCode {
    let words: Vec<String> = std::env::args()
        .skip(1)
        .filter(|word| !word.starts_with('-'))
        .collect();
    let chosen = |(name, when, _): &Scenario| {
        let by_name = words.iter().any(|word| name.contains(word.as_str()));
        let in_turn = match when {
            When::Always | When::Needed => true,
            When::Whole => is_whole(),
            When::Named => false,
        };
        by_name || (words.is_empty() && in_turn)
    };
    if std::env::args().any(|word| word == "--list") {
        SCENARIOS
            .iter()
            .filter(|scenario| chosen(scenario))
            .for_each(|(name, ..)| println!("{name}: test"));
        return ExitCode::SUCCESS;
    }
    let last = SCENARIOS.iter().rposition(chosen);
    let scenarios: Vec<&Scenario> = SCENARIOS
        .iter()
        .enumerate()
        .filter(|(index, scenario)| chosen(scenario) || (scenario.1 == When::Needed && Some(*index) < last))
        .map(|(_, scenario)| scenario)
        .collect();
    println!("\nrunning {} tests", scenarios.len());
    let began = Instant::now();
    let failed = run(&scenarios).await;
    let passed = scenarios.len() - failed.len();
    if !failed.is_empty() {
        println!("\nfailures:");
        for name in &failed {
            println!("    {name}");
        }
    }
    println!(
        "\ntest result: {}. {passed} passed; {} failed; 0 ignored; 0 measured; {} filtered out; finished in {:.2}s\n",
        if failed.is_empty() { "ok" } else { "FAILED" },
        failed.len(),
        SCENARIOS.len() - scenarios.len(),
        began.elapsed().as_secs_f64()
    );
    ExitCode::from(u8::from(!failed.is_empty()))
}

/// Runs scenarios in order; returns the names of those that failed.
async fn run(scenarios: &[&Scenario]) -> Vec<&'static str> {
    let suite = match prepare().await {
        Ok(suite) => suite,
        Err(error) => {
            println!("cannot prepare: {error:#}");
            return scenarios.iter().map(|(name, ..)| *name).collect();
        }
    };
    let mut failed = Vec::new();
    let mut broken = None;
    for (name, when, body) in scenarios {
        if let Some(broken) = broken {
            println!("test {name} ... FAILED (not run, for {broken} failed)");
            failed.push(*name);
            continue;
        }
        println!("test {name} ...");
        let began = Instant::now();
        let result = body(&suite).await;
        let seconds = began.elapsed().as_secs_f64();
        match result {
            Ok(()) => println!("test {name} ... ok ({seconds:.1} s)"),
            Err(error) => {
                println!("test {name} ... FAILED ({seconds:.1} s)\n    {error:#}");
                evidence::keep(&suite.cluster, &folder().join(name)).await;
                // Delete leftover loader Jobs, which would never receive their stop signal.
                let jobs = [
                    "-n",
                    suite.cluster.namespace,
                    "delete",
                    "jobs",
                    "--all",
                    "--wait=false",
                ];
                suite.cluster.kubectl(&jobs).await.ok();
                failed.push(*name);
                broken = (*when == When::Needed).then_some(name);
            }
        }
    }
    failed
}

async fn prepare() -> anyhow::Result<Suite> {
    std::fs::remove_dir_all(folder()).ok();
    let cluster = Cluster::connect().await?;
    let began = Instant::now();
    let (source, records) = records::collect().await?;
    let image = Image::build(
        &cluster,
        env!("CARGO_BIN_EXE_dynamo-loader"),
        &records::encode(&records),
    )
    .await
    .context("cannot make the loader's image")?;
    told(&format!(
        "the loader has {} records from {source}; its image took {:.1} s",
        records.len(),
        began.elapsed().as_secs_f64()
    ));
    Ok(Suite {
        cluster,
        image,
        records: records.len(),
    })
}

/// Returns the directory for failure diagnostics.
fn folder() -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join("e2e-evidence")
}

/// Prints indented progress output for the running scenario.
fn told(text: &str) {
    text.lines().for_each(|line| println!("    {line}"));
}

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}
