//! The `lock` command, which runs another command while it holds a lock.

use std::{
    future::pending,
    io,
    pin::{Pin, pin},
    process::{ExitCode, ExitStatus},
};

use dynamo_client::{Error, LockGuard};
use futures::{FutureExt as _, future::FusedFuture};
use tokio::{
    process::Command,
    time::{sleep, timeout},
};

use self::job::Job;
use super::interrupted;
use crate::{
    cli::{Global, lock::Lock},
    connect,
    failure::Failure,
    output::Output,
    values,
};

#[cfg_attr(not(unix), path = "lock/single_process.rs")]
mod job;

pub(super) async fn run(global: &Global, options: &Lock, output: Output) -> Result<ExitCode, Failure> {
    #[cfg(unix)]
    let got_sigint = {
        let flag = std::sync::Arc::default();
        signal_hook::flag::register(signal_hook::consts::SIGINT, std::sync::Arc::clone(&flag))
            .map_err(|error| Failure::new("cannot handle Ctrl-C", error.to_string()))?;
        flag
    };
    let result = run_locked(global, options, output).await;
    // A shell stops its script after Ctrl-C only if the command has died of SIGINT.
    #[cfg(unix)]
    if got_sigint.load(std::sync::atomic::Ordering::SeqCst) {
        let _ = signal_hook::low_level::emulate_default_handler(signal_hook::consts::SIGINT);
    }
    result
}

async fn run_locked(global: &Global, options: &Lock, output: Output) -> Result<ExitCode, Failure> {
    let key = options.key.bytes()?;
    let name = values::show(&key);
    let attempted = format!("cannot take the lock {name:?}");
    let client = connect::bulk_client(global, options.route).await?;
    let mut signal = pin!(interrupted(&attempted).fuse());
    let mut interruption = None;
    let give_up = async {
        let waited = async {
            match options.wait {
                Some(wait) => sleep(wait).await,
                None => pending().await,
            }
        };
        tokio::select! {
            failure = &mut signal => interruption = Some(failure),
            () = waited => {}
        }
    };
    let lock = match (client.lock_with(&key, options.ttl, give_up).await, interruption) {
        (Ok(lock), None) => lock,
        (Ok(lock), Some(failure)) => {
            // If this fails, the lock expires.
            let _ = lock.release().await;
            return Err(failure);
        }
        (Err(_), Some(failure)) => return Err(failure),
        (Err(error @ Error::Conflict { .. }), None) => {
            let cause = error.detail().map_or("", |detail| &detail.message);
            let code = Failure::client(&attempted, &error).code();
            return Err(Failure::new(&attempted, cause).with_code(code));
        }
        (Err(error), None) => return Err(Failure::client(&attempted, &error)),
    };
    let status = supervise(options, &lock, signal).await;
    match lock.release().await {
        Ok(()) => {}
        Err(error) if error.reason() == "LOCK_LOST" => {
            let cause = "it could not be renewed in time, or its key was changed; the command was stopped";
            return Err(Failure::new(format!("lost the lock {name:?}"), cause));
        }
        Err(error) => output.note(&format!(
            "cannot release the lock {name:?}, which expires at the end of its TTL: {error}"
        )),
    }
    let program = options.command[0].to_string_lossy();
    let status =
        status.map_err(|error| Failure::new(format!("cannot run {program:?}"), error.to_string()))?;
    Ok(ExitCode::from(exit_code(status)))
}

/// Runs the command to its end. Forwards an interruption, and stops the command if the lock is lost.
async fn supervise(
    options: &Lock,
    lock: &LockGuard,
    mut signal: Pin<&mut impl FusedFuture>,
) -> io::Result<ExitStatus> {
    let mut command = Command::new(&options.command[0]);
    command.args(&options.command[1..]);
    command.env("DYNAMO_FENCING_TOKEN", lock.token().to_string());
    let mut job = Job::start(command)?;
    let is_lost = loop {
        tokio::select! {
            status = job.wait() => {
                if !signal.is_terminated() {
                    if status.as_ref().is_ok_and(ExitStatus::success) {
                        return status;
                    }
                    // A terminal signals the command too, which can exit before `signal` is ready.
                    job.terminate();
                }
                // A shell exits at once, while its children still shut down.
                tokio::select! {
                    _ = timeout(options.ttl, job.wait_for_all()) => break false,
                    _ = lock.lost() => break true,
                }
            }
            _ = &mut signal, if !signal.is_terminated() => job.terminate(),
            _ = lock.lost() => break true,
        }
    };
    if is_lost {
        job.terminate();
        // The lease lasts for another third of the TTL.
        let _ = timeout(options.ttl / 6, job.wait_for_all()).await;
    }
    job.kill();
    job.wait().await
}

/// Returns the exit code, or like a shell 128 plus the number of the signal that ended the process.
fn exit_code(status: ExitStatus) -> u8 {
    #[cfg(unix)]
    if let Some(signal) = std::os::unix::process::ExitStatusExt::signal(&status) {
        return u8::try_from(128 + signal).unwrap_or(1);
    }
    status
        .code()
        .and_then(|code| u8::try_from(code).ok())
        .unwrap_or(1)
}
