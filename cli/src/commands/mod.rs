//! Command implementations, and the dispatch to them.

use std::process::ExitCode;

use clap::CommandFactory as _;

use crate::{
    cli::{
        self, Cli, Commands, Target, admin::BucketAction, backup::BackupAction, change::ChangeAction,
        region::RegionAction,
    },
    connect::{self, Port},
    failure::Failure,
    output::{self, Output},
};

mod kv;

mod modify;

mod update;

mod watch;

mod lock;

mod fan_out;
mod forget;

mod cluster;

mod status;

mod diagnostics;

mod top;

mod slow_requests;

mod report;

mod maintenance;

mod salvage;

mod quarantine;

mod upgrade;

mod buckets;

mod contents;

mod bootstrap;

mod copies;

mod change;

mod backup;

mod region;

mod throttle;

mod import;

mod export;

mod majority;

mod policies;

mod keys;

mod progress;

mod prompt;

mod bench;

/// Returns a future that resolves to a failure on SIGHUP, SIGINT or SIGTERM, for commands that must clean up
/// before exiting.
///
/// The signal handlers are installed by this call, not on the first poll, because by then there may already
/// be something to clean up.
#[cfg(unix)]
fn interrupted(attempted: &str) -> impl Future<Output = Failure> {
    use tokio::signal::unix::{SignalKind, signal};
    // A handler would override `nohup`. Linux reports ignored signals as a mask whose lowest bit is SIGHUP.
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let is_nohup =
        mask.is_some_and(|mask| u64::from_str_radix(mask.trim(), 16).is_ok_and(|mask| mask & 1 != 0));
    let wait = |kind: SignalKind| {
        let signal = (!is_nohup || kind != SignalKind::hangup()).then(|| signal(kind));
        async move {
            match signal {
                Some(Ok(mut signal)) => drop(signal.recv().await),
                // Without a handler, the signal keeps its inherited effect.
                _ => std::future::pending().await,
            }
        }
    };
    let (hangup, interrupt, terminate) = (
        wait(SignalKind::hangup()),
        wait(SignalKind::interrupt()),
        wait(SignalKind::terminate()),
    );
    async move {
        // Shell convention: 128 plus the signal number.
        let code = tokio::select! {
            () = hangup => 129,
            () = interrupt => 130,
            () = terminate => 143,
        };
        Failure::new(attempted, "it was interrupted").with_code(code)
    }
}

/// Returns a future that resolves to a failure on Ctrl-C. This call installs the handler.
#[cfg(windows)]
fn interrupted(attempted: &str) -> impl Future<Output = Failure> {
    let ctrl_c = tokio::signal::windows::ctrl_c();
    async move {
        match ctrl_c {
            Ok(mut ctrl_c) => drop(ctrl_c.recv().await),
            // Without a handler, Ctrl-C terminates the process as usual.
            Err(_) => std::future::pending().await,
        }
        Failure::new(attempted, "it was interrupted").with_code(130)
    }
}

/// Returns the port through which a command writes, and whether it is destructive: whether it deletes or replaces
/// data in bulk, changes a bucket's settings, or changes the cluster permanently.
fn write_port(command: &Commands) -> Option<(Port, bool)> {
    Some(match command {
        Commands::Set(_)
        | Commands::Put(_)
        | Commands::Modify(_)
        | Commands::Touch(_)
        | Commands::Update(_)
        | Commands::Lock(_)
        | Commands::BenchLite(_) => (Port::Client, false),
        Commands::Get(get) if get.touch.is_some() => (Port::Client, false),
        Commands::Delete(delete) => (Port::Client, delete.key.is_none()),
        Commands::Import(import) if !import.dry_run => (Port::Client, import.overwrite || import.merge),
        Commands::Bucket(bucket) => match bucket.action {
            BucketAction::Ensure(_) | BucketAction::Drop(_) => (Port::Client, true),
            BucketAction::Set(_) | BucketAction::DeletePolicy(_) => (Port::Admin, true),
            BucketAction::List { .. } => return None,
        },
        Commands::Backup(backup) => match &backup.action {
            BackupAction::Create(_) => (Port::Admin, false),
            BackupAction::Restore(restore) if restore.only.is_some() => (Port::Client, true),
            BackupAction::Restore(_) | BackupAction::CancelRestore(_) => (Port::Admin, true),
            _ => return None,
        },
        Commands::Change(change) if matches!(change.action, ChangeAction::Commit(_)) => (Port::Admin, true),
        Commands::Region(region) if matches!(region.action, RegionAction::Unlink(_)) => (Port::Admin, true),
        Commands::Quarantine(options) | Commands::SetAside(options) if options.action.is_some() => {
            (Port::Admin, true)
        }
        Commands::Salvage(_) => (Port::Admin, false),
        Commands::AcceptLoss(_) | Commands::Forget(_) | Commands::FinishUpgrade(_) => (Port::Admin, true),
        _ => return None,
    })
}

/// Runs the selected command.
pub(crate) async fn run(cli: &Cli, output: Output) -> Result<ExitCode, Failure> {
    match write_port(&cli.command) {
        Some((port, true)) => {
            if let Some(cluster) = Box::pin(connect::describe_cluster(&cli.global, port)).await? {
                output.note(&format!("using {cluster}"));
            }
        }
        Some((port, false)) => Box::pin(connect::check_addresses(&cli.global, port)).await?,
        None => {}
    }
    match Box::pin(dispatch(cli, output)).await {
        Err(failure) => Err(connect::explain_wrong_port(&cli.global, failure).await),
        result => result,
    }
}

async fn dispatch(cli: &Cli, output: Output) -> Result<ExitCode, Failure> {
    let global = &cli.global;
    match &cli.command {
        Commands::Set(set) => kv::set(global, set, output).await?,
        Commands::Put(put) => kv::put(global, put, output).await?,
        Commands::Get(get) => kv::get(global, get, output).await?,
        Commands::Modify(modify) => modify::modify(global, modify, output).await?,
        Commands::Touch(touch) => kv::touch(global, touch, output).await?,
        Commands::Delete(delete) => match delete.target()? {
            Target::Key(key) => kv::delete(global, &key, delete, output).await?,
            Target::Prefix(prefix) => return keys::delete(global, &prefix, delete, output).await,
        },
        Commands::Keys(keys) => keys::list(global, keys, output).await?,
        Commands::Watch(watch) => watch::watch(global, watch, output).await?,
        Commands::Lock(options) => return lock::run(global, options, output).await,
        Commands::Update(update) => update::update(global, update, output).await?,
        Commands::Ring(ring) => cluster::ring(global, ring, output).await?,
        Commands::Members(_) => cluster::members(global, output).await?,
        Commands::PreferenceList(list) => cluster::preference_list(global, list, output).await?,
        Commands::Status(status) => return status::status(global, status, output).await,
        Commands::Top(options) => top::top(global, options, output).await?,
        Commands::SlowRequests(options) => slow_requests::list(global, options, output).await?,
        Commands::Report(options) => report::report(global, options, output).await?,
        Commands::Inspect(inspect) => cluster::inspect(global, inspect, output).await?,
        Commands::Locate(locate) => buckets::locate(global, locate, output).await?,
        Commands::Hints(hints) => return maintenance::hints(global, hints, output).await,
        Commands::Exchanges(exchanges) => return maintenance::exchanges(global, exchanges, output).await,
        Commands::Repair(repair) => return maintenance::repair(global, repair, output).await,
        Commands::Forget(options) => return forget::run(global, options, output).await,
        Commands::AcceptLoss(loss) => return maintenance::accept_loss(global, loss, output).await,
        Commands::Salvage(options) => return salvage::salvage(global, options, output).await,
        Commands::Quarantine(options) | Commands::SetAside(options) => {
            return quarantine::quarantine(global, options, output).await;
        }
        Commands::FinishUpgrade(options) => upgrade::finish(global, options, output).await?,
        Commands::Tasks(tasks) => return maintenance::tasks(global, tasks, output).await,
        Commands::Bucket(bucket) => return buckets::bucket(global, bucket, output).await,
        Commands::Change(change) => return change::change(global, change, output).await,
        Commands::Backup(backup) => return backup::backup(global, backup, output).await,
        Commands::Region(options) => region::region(global, options, output).await?,
        Commands::BenchLite(bench) => bench::run(global, bench, output).await?,
        Commands::Import(import) => return import::run(global, import, output).await,
        Commands::Export(export) => return export::run(global, export, output).await,
        Commands::Bootstrap(bootstrap) => bootstrap::bootstrap(global, bootstrap, output).await?,
        Commands::Join(join) => bootstrap::join(global, join, output).await?,
        Commands::NewCluster(options) => return copies::new_cluster(global, options, output).await,
        Commands::ConfirmMove(_) | Commands::Moved(_) => copies::confirm_move(global, output).await?,
        Commands::Completion(completion) => {
            let binary = std::env::args_os().next().unwrap_or_default();
            let mut command = cli::with_invoked_name(Cli::command(), &binary);
            let name = command.get_name().to_owned();
            let mut script = Vec::new();
            clap_complete::generate(completion.shell, &mut command, name, &mut script);
            output::write(&script)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}
