//! End-to-end tests on a real Kubernetes cluster: install, serve requests, lose pods and a zone, uninstall.
//!
//! Scenarios share one installed cluster and run in the order of [`STAGES`]. Fault tests use a second
//! `DynamoCluster` with six members, the lab. Its image enables the fault hooks.
//!
//! Arguments select scenarios by substring, along with their prerequisites. Without arguments, the scenarios
//! for `make test-e2e` run; `DYNAMO_TEST_FULL=1` adds the rest. The tests need a Kubernetes cluster that has the
//! images: create one with `e2e/kind/up`, or set `KUBECONFIG`.

mod cancelled_restore;
mod clients;
mod convergence;
mod data;
mod disaster;
mod disruptions;
mod drains;
mod hooks;
mod install;
mod lab_lifecycle;
mod outages;
mod placement;
mod regions;
mod remote_cli;
mod scaling;
mod security;
mod sloppy_quorum;
mod specs;
mod upgrade;
mod volume_loss;
mod zone_loss;

use std::{
    cell::{Cell, RefCell},
    path::{Path, PathBuf},
    process::ExitCode,
    time::Instant,
};

use anyhow::Context as _;
use dynamo_e2e::{
    cluster::Cluster,
    diagnostics,
    loader::{Image, Loader},
    records,
    wait::seconds,
};
use dynamo_history::is_exhaustive;
use futures::future::{LocalBoxFuture, join_all};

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

type ScenarioFn = for<'a> fn(&'a Suite) -> LocalBoxFuture<'a, anyhow::Result<()>>;

/// When a scenario runs.
#[derive(Clone, Copy, PartialEq)]
enum When {
    /// In every run.
    Always,
    /// In every run, as a prerequisite of all later scenarios.
    Needed,
    /// Only with `DYNAMO_TEST_FULL=1`, which `make soak` sets.
    Whole,
    /// Only if selected by name, because it has requirements that not every host meets.
    Named,
}

/// A scenario's name, run condition and function.
type Scenario = (&'static str, When, ScenarioFn);

macro_rules! scenario {
    ($module:ident :: $name:ident) => {
        scenario!($module::$name, Always)
    };
    ($module:ident :: $name:ident, $when:ident) => {
        (stringify!($name), When::$when, |suite| {
            Box::pin(MODULE.scope(stringify!($module), $module::$name(suite)))
        })
    };
}

/// Scenarios that run one after another.
type Sequence = &'static [Scenario];

/// The stages run in order, and the sequences within a stage run concurrently. Concurrent sequences use
/// different `DynamoCluster`s. A scenario needs a stage with a single sequence if it disrupts Kubernetes
/// nodes or the operator, or if its load has the two-second deadline.
const STAGES: &[&[Sequence]] = &[
    &[&[
        scenario!(upgrade::older_release_is_upgraded_under_load, Named),
        scenario!(install::helm_installs_the_operator, Needed),
        scenario!(install::sample_manifest_creates_ready_cluster, Needed),
        scenario!(placement::members_and_replicas_are_spread_across_zones),
        scenario!(placement::node_pods_are_restricted_and_have_no_api_token),
        scenario!(data::a_job_loads_real_records_and_reads_them_back, Needed),
        scenario!(specs::kubectl_reports_helpful_errors_for_invalid_specs, Whole),
        scenario!(outages::killed_pod_restarts_with_same_data_and_ring, Whole),
        scenario!(zone_loss::zone_outage_keeps_cluster_available_and_loses_no_write),
        scenario!(outages::cluster_serves_requests_without_operator),
        scenario!(outages::data_survives_deletion_of_all_pods_at_once, Whole),
        scenario!(outages::rolling_restart_under_load_fails_no_request),
        scenario!(volume_loss::accidental_pvc_deletion_loses_no_data, Whole),
        scenario!(volume_loss::loss_of_two_volumes_is_reported_with_remedy, Whole),
        scenario!(
            volume_loss::intact_volume_survives_deletion_of_k8s_node_object,
            Whole
        ),
        scenario!(
            clients::plain_grpc_clients_see_no_errors_during_planned_changes,
            Whole
        ),
        scenario!(
            security::tls_is_enabled_and_certificates_are_renewed_under_load,
            Whole
        ),
    ]],
    &[
        &[
            scenario!(security::client_pod_is_authorized_by_service_account),
            scenario!(remote_cli::dynamoctl_needs_only_a_kubeconfig),
        ],
        &[scenario!(
            regions::linked_regions_replicate_writes_and_share_contexts
        )],
    ],
    // More clusters that start at once would overload two slow cores.
    &[
        &[scenario!(
            cancelled_restore::cancelled_restore_keeps_only_client_writes
        )],
        &[
            scenario!(
                lab_lifecycle::lab_cluster_starts_with_six_members_and_fault_hooks,
                Needed
            ),
            scenario!(hooks::only_the_fault_image_serves_the_fault_api),
        ],
    ],
    &[&[
        scenario!(
            sloppy_quorum::hints_survive_fallback_restart_and_reach_primary,
            Whole
        ),
        scenario!(
            sloppy_quorum::writes_with_two_primaries_down_report_sloppy_quorum,
            Whole
        ),
        scenario!(
            sloppy_quorum::one_way_network_partition_affects_only_the_sender,
            Whole
        ),
        scenario!(
            sloppy_quorum::deleted_keys_stay_deleted_and_tombstones_are_collected,
            Whole
        ),
        scenario!(
            convergence::losing_all_pods_of_a_zone_fails_no_request_and_replicas_converge,
            Whole
        ),
        scenario!(
            convergence::anti_entropy_repairs_lost_replicas_among_ten_thousand_keys,
            Whole
        ),
        scenario!(drains::draining_one_zone_blocks_drain_of_another),
        scenario!(scaling::scale_in_and_scale_out_under_load_fail_no_request),
        scenario!(lab_lifecycle::deleting_lab_cluster_deletes_its_volumes),
        scenario!(disruptions::restart_drains_bad_setting_and_move_of_three_members_fail_no_request),
        scenario!(
            disruptions::restart_drains_bad_setting_and_move_of_six_members_fail_no_request,
            Whole
        ),
        scenario!(install::recreated_cluster_adopts_retained_volumes),
        scenario!(disaster::lost_cluster_is_restored_with_different_topology),
        scenario!(
            disaster::cluster_is_restored_from_object_store_after_total_loss,
            Named
        ),
        scenario!(install::uninstall_retains_volumes),
    ]],
];

#[tokio::main]
async fn main() -> ExitCode {
    let filters: Vec<String> = std::env::args()
        .skip(1)
        .filter(|arg| !arg.starts_with('-'))
        .collect();
    let is_selected = |(name, when, _): &Scenario| {
        let by_name = filters.iter().any(|arg| name.contains(arg.as_str()));
        let by_default = match when {
            When::Always | When::Needed => true,
            When::Whole => is_exhaustive(),
            When::Named => false,
        };
        by_name || (filters.is_empty() && by_default)
    };
    let all: Vec<&Scenario> = STAGES.iter().copied().flatten().copied().flatten().collect();
    if std::env::args().any(|arg| arg == "--list") {
        all.iter()
            .filter(|scenario| is_selected(scenario))
            .for_each(|(name, ..)| println!("{name}: test"));
        return ExitCode::SUCCESS;
    }
    let last = all.iter().copied().rposition(is_selected);
    let scenarios: Vec<&str> = all
        .iter()
        .enumerate()
        .filter(|(index, scenario)| {
            is_selected(scenario) || (scenario.1 == When::Needed && Some(*index) < last)
        })
        .map(|(_, (name, ..))| *name)
        .collect();
    println!("\nrunning {} tests", scenarios.len());
    let start_time = Instant::now();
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
        all.len() - scenarios.len(),
        start_time.elapsed().as_secs_f64()
    );
    ExitCode::from(u8::from(!failed.is_empty()))
}

/// Runs the named scenarios, and returns the names of those that failed.
async fn run(selected: &[&'static str]) -> Vec<&'static str> {
    let suite = match prepare().await {
        Ok(suite) => suite,
        Err(error) => {
            println!("cannot prepare: {error:#}");
            return selected.to_vec();
        }
    };
    let (failed, failed_prerequisite) = (RefCell::new(Vec::new()), Cell::new(None));
    let run_sequence = async |sequence: &Sequence| {
        for (name, when, body) in sequence.iter().filter(|(name, ..)| selected.contains(name)) {
            if let Some(prerequisite) = failed_prerequisite.get() {
                println!("test {name} ... FAILED (not run, because {prerequisite} failed)");
            } else if run_scenario(&suite, name, *body).await {
                continue;
            } else if *when == When::Needed {
                failed_prerequisite.set(Some(*name));
            }
            failed.borrow_mut().push(*name);
        }
    };
    for stage in STAGES {
        join_all(stage.iter().map(&run_sequence)).await;
    }
    failed.into_inner()
}

/// Runs a scenario and reports its result. Returns true if it passed.
async fn run_scenario(suite: &Suite, name: &str, body: ScenarioFn) -> bool {
    println!("test {name} ...");
    let start_time = Instant::now();
    let result = body(suite).await;
    let seconds = start_time.elapsed().as_secs_f64();
    match &result {
        Ok(()) => println!("test {name} ... ok ({seconds:.1} s)"),
        Err(error) => {
            println!("test {name} ... FAILED ({seconds:.1} s)\n    {error:#}");
            diagnostics::save(&suite.cluster, &diagnostics_dir().join(name)).await;
            Loader::delete_abandoned(&suite.cluster).await;
        }
    }
    result.is_ok()
}

async fn prepare() -> anyhow::Result<Suite> {
    std::fs::remove_dir_all(diagnostics_dir()).ok();
    let cluster = Cluster::connect().await?;
    let start_time = Instant::now();
    let (source, records) = records::collect().await?;
    let image = Image::build(
        &cluster,
        &std::env::var("CARGO_BIN_EXE_dynamo-loader")?,
        &records::encode(&records),
    )
    .await
    .context("cannot build the loader's image")?;
    log_progress(&format!(
        "the loader has {} records from {source}; its image took {:.1} s",
        records.len(),
        start_time.elapsed().as_secs_f64()
    ));
    Ok(Suite {
        cluster,
        image,
        records: records.len(),
    })
}

/// Returns the directory for failure diagnostics.
fn diagnostics_dir() -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join("e2e-evidence")
}

tokio::task_local! {
    /// The module of the running scenario.
    static MODULE: &'static str;
}

/// Prints indented progress output, labelled with the scenario's module because scenarios overlap.
fn log_progress(text: &str) {
    let module = MODULE.try_with(|module| *module).unwrap_or("suite");
    text.lines().for_each(|line| println!("    {module}: {line}"));
}
