//! Supervision of the node's essential tasks. A node without one of them would look healthy but, for example,
//! never gossip again, so the node exits instead.

use std::panic::AssertUnwindSafe;

use futures::FutureExt as _;
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// The unexpected end of an essential task.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the essential task {task:?} {cause}")]
pub struct TaskFailure {
    task: &'static str,
    cause: String,
}

/// The owner of a node's long-running tasks.
#[derive(Default)]
pub(crate) struct Supervisor {
    /// Cancelling this token stops the node's listeners and background tasks.
    pub(crate) shutdown: CancellationToken,
    pub(crate) tracker: TaskTracker,
    /// The first failure.
    failure: watch::Sender<Option<TaskFailure>>,
}

impl Supervisor {
    /// Spawns a task that must run until shutdown, at which it is cancelled.
    pub(crate) fn spawn_loop(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let task = self.shutdown.clone().run_until_cancelled_owned(Box::pin(task));
        self.spawn_server(name, self.shutdown.clone(), task.map(|_| Ok(())));
    }

    /// Spawns a task that may finish its work and return, but must not panic. It is cancelled at shutdown.
    pub(crate) fn spawn_finite(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let task = self.shutdown.clone().run_until_cancelled_owned(Box::pin(task));
        self.spawn(name, task.map(|_| Ok(())));
    }

    /// Spawns a task that must run until `closing` is cancelled, and then ends by itself.
    pub(crate) fn spawn_server(
        &self,
        name: &'static str,
        closing: CancellationToken,
        server: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        let check = move |result: anyhow::Result<()>| match result {
            Ok(()) if closing.is_cancelled() => Ok(()),
            Ok(()) => Err("ended unexpectedly".to_owned()),
            Err(error) => Err(format!("failed: {error:#}")),
        };
        self.spawn(name, server.map(check));
    }

    fn spawn(&self, name: &'static str, task: impl Future<Output = Result<(), String>> + Send + 'static) {
        let first_failure = self.failure.clone();
        // The node exits after a panic, so it does not continue with state that the task left inconsistent.
        let task = AssertUnwindSafe(task).catch_unwind().map(move |result| {
            if let Err(cause) = result.unwrap_or_else(|_| Err("panicked".to_owned())) {
                tracing::error!(task = name, cause, "an essential task has ended");
                first_failure.send_modify(|first| {
                    first.get_or_insert(TaskFailure { task: name, cause });
                });
            }
        });
        self.tracker.spawn(task);
    }

    /// Waits until a task has failed, and returns the first failure.
    pub(crate) fn failed(&self) -> impl Future<Output = TaskFailure> + use<> {
        let mut failure = self.failure.subscribe();
        async move {
            loop {
                if let Some(failure) = failure.borrow_and_update().clone() {
                    return failure;
                }
                if failure.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    /// Lets the tasks that `spawn` starts run, shuts down, and returns the reported failure.
    async fn failure_of(spawn: impl FnOnce(&Supervisor)) -> Option<String> {
        let supervisor = Supervisor::default();
        spawn(&supervisor);
        tokio::task::yield_now().await;
        supervisor.shutdown.cancel();
        supervisor.tracker.close();
        supervisor.tracker.wait().await;
        supervisor
            .failed()
            .now_or_never()
            .map(|failure| failure.to_string())
    }

    #[tokio::test]
    async fn panic_or_early_end_of_a_task_is_a_failure() {
        let failures = [
            failure_of(|tasks| tasks.spawn_loop("gossip", async { panic!("bug") })).await,
            failure_of(|tasks| tasks.spawn_finite("index", async { panic!("bug") })).await,
            failure_of(|tasks| tasks.spawn_loop("gossip", async {})).await,
            failure_of(|tasks| {
                tasks.spawn_server("peers", tasks.shutdown.clone(), async { anyhow::bail!("closed") });
            })
            .await,
        ];
        let expected = [
            r#"the essential task "gossip" panicked"#,
            r#"the essential task "index" panicked"#,
            r#"the essential task "gossip" ended unexpectedly"#,
            r#"the essential task "peers" failed: closed"#,
        ];
        assert_eq!(failures, expected.map(|message| Some(message.to_owned())));
    }

    #[tokio::test]
    async fn shutdown_and_finished_work_are_not_failures() {
        let failure = failure_of(|tasks| {
            tasks.spawn_loop("gossip", pending());
            tasks.spawn_finite("index", async {});
            let clients_closing = CancellationToken::new();
            clients_closing.cancel();
            tasks.spawn_server("clients", clients_closing, async { Ok(()) });
        });
        assert_eq!(failure.await, None);
    }
}
