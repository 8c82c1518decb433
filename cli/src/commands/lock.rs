//! The `lock` command, which runs another command while it holds a lock.

use std::{
    future::pending,
    io::{self, IsTerminal as _},
    pin::{Pin, pin},
    process::{ExitCode, ExitStatus},
};

use dynamo_client::{Error, LockGuard};
use futures::{FutureExt as _, future::FusedFuture};
use tokio::{
    process::{Child, Command},
    time::{sleep, timeout},
};

use super::interrupted;
use crate::{
    cli::{Global, lock::Lock},
    connect,
    failure::Failure,
    output::Output,
    values,
};

pub(super) async fn run(global: &Global, options: &Lock, output: Output) -> Result<ExitCode, Failure> {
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
            let code = Failure::client(&attempted, &error).code();
            return Err(Failure::new(&attempted, "it is held by another owner").with_code(code));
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
    let mut job = Job::start(options, lock.token())?;
    loop {
        tokio::select! {
            status = job.child.wait() => return status,
            _ = &mut signal, if !signal.is_terminated() => job.signal(Stop::Terminate),
            _ = lock.lost() => break,
        }
    }
    job.signal(Stop::Terminate);
    // The lease lasts for another third of the TTL.
    let _ = timeout(options.ttl / 6, job.child.wait()).await;
    job.signal(Stop::Kill);
    job.child.wait().await
}

#[derive(Clone, Copy)]
enum Stop {
    Terminate,
    Kill,
}

/// The running command.
struct Job {
    child: Child,
    /// The command's own process group. There is none at a terminal, which only the foreground group can read.
    #[cfg_attr(not(unix), expect(dead_code, reason = "only Unix has process groups"))]
    group: Option<u32>,
}

impl Job {
    fn start(options: &Lock, token: u64) -> io::Result<Self> {
        let mut command = Command::new(&options.command[0]);
        command.args(&options.command[1..]);
        command.env("DYNAMO_FENCING_TOKEN", token.to_string());
        let has_group = !io::stdin().is_terminal();
        #[cfg(unix)]
        if has_group {
            command.process_group(0);
        }
        let child = command.spawn()?;
        let group = child.id().filter(|_| has_group);
        Ok(Self { child, group })
    }

    #[cfg(unix)]
    fn signal(&mut self, stop: Stop) {
        use rustix::process::{Pid, Signal, kill_process, kill_process_group};
        let signal = match stop {
            Stop::Terminate => Signal::TERM,
            Stop::Kill => Signal::KILL,
        };
        let pid = |id: Option<u32>| Pid::from_raw(id?.cast_signed());
        // An error means that the processes have exited.
        let _ = match (pid(self.group), pid(self.child.id())) {
            (Some(group), _) => kill_process_group(group, signal),
            (None, Some(process)) => kill_process(process, signal),
            (None, None) => Ok(()),
        };
    }

    #[cfg(not(unix))]
    fn signal(&mut self, _: Stop) {
        // An error means that the process has exited.
        let _ = self.child.start_kill();
    }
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
