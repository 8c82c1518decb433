//! Polls a node for the progress of a ring change until no change is in progress.

use std::time::Duration;

use dynamo_proto::admin::TransitionResponse;
use indicatif::ProgressBar;
use tokio::time::Instant;

use super::{render, transition};
use crate::{
    cli::Global,
    commands::fan_out,
    connect::{self, Admin},
    failure::Failure,
    output::{self, Output},
};

pub(super) const STATUS: &str = "cannot read the status of the change";
const PROGRESS: &str = "{bar:30} {pos}/{len} partitions {elapsed} {wide_msg}";
const UNREACHABLE_HINT: &str = "the change continues in the cluster; to watch it from another node, run `dynamoctl change status \
     --watch --admin HOST:PORT`";
/// Interval between polls of a node for the progress of a ring change.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long to keep polling without a response. Members may restart during a change.
const RETRY_TIMEOUT: Duration = Duration::from_mins(1);

/// Tracks whether a ring change is complete, across status responses that may come from different nodes.
#[derive(Debug)]
struct Progress {
    /// The highest ring epoch known to be proposed. A node that has not received this ring yet cannot confirm
    /// that the change is complete.
    newest: u64,
}

impl Progress {
    /// Records a response, and returns true if no change is in progress any more.
    fn is_done(&mut self, response: &TransitionResponse) -> bool {
        self.newest = self.newest.max(response.next_epoch);
        response.next_epoch == 0 && response.base_epoch >= self.newest
    }
}

/// Returns the admin addresses of all members that the node knows, or none if the node does not respond.
pub(super) async fn member_addresses(admin: &Admin) -> Vec<String> {
    let peers = fan_out::peers(admin).await.unwrap_or_default().peers;
    let addresses = peers.into_iter().map(|peer| peer.admin_address);
    addresses.filter(|address| !address.is_empty()).collect()
}

/// Polls until the change completes, and returns the last response. `epoch` is the epoch of the proposed
/// ring, or 0 if unknown. Continues at the addresses of the `members` if a node fails.
pub(super) async fn watch(
    global: &Global,
    admin: Admin,
    members: Vec<String>,
    epoch: u64,
    output: Output,
) -> Result<TransitionResponse, Failure> {
    let bar = output.progress(Some(0), PROGRESS);
    let mut progress = Progress { newest: epoch };
    let mut last_line = String::new();
    let mut admin = Some(admin);
    let mut addresses = [connect::admin_addresses(global).await?, members].concat();
    let mut last_response_at = (epoch != 0).then(Instant::now);
    loop {
        match poll(global, &mut admin, &mut addresses).await {
            Ok(response) => {
                last_response_at = Some(Instant::now());
                if progress.is_done(&response) {
                    bar.finish_and_clear();
                    return Ok(response);
                }
                report(&bar, &mut last_line, render::step_line(&response), output);
                update_bar(&bar, &response);
            }
            Err(failure) => {
                let Some(last_response_at) = last_response_at else {
                    return Err(failure);
                };
                if last_response_at.elapsed() >= RETRY_TIMEOUT {
                    bar.finish_and_clear();
                    return Err(failure.hint(UNREACHABLE_HINT));
                }
                report(&bar, &mut last_line, failure.to_string(), output);
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Fetches the ring change status once. `admin` caches the connection; it is cleared on failure, so that the
/// next call connects to the first reachable node of `addresses`, which then moves to their end.
async fn poll(
    global: &Global,
    admin: &mut Option<Admin>,
    addresses: &mut [String],
) -> Result<TransitionResponse, Failure> {
    let connection = if let Some(admin) = admin.take() {
        admin
    } else {
        let connection = Admin::connect_first(&mut addresses.to_vec(), global).await?;
        addresses.sort_by_key(|address| address.ends_with(&connection.address));
        connection
    };
    let response = transition(&connection, STATUS).await?;
    *admin = Some(connection);
    Ok(response)
}

fn update_bar(bar: &ProgressBar, response: &TransitionResponse) {
    bar.set_length(response.pulls.into());
    bar.set_position(response.pulled.into());
}

/// Shows `line` in the progress bar. If the bar is hidden, prints the line whenever it changes.
fn report(bar: &ProgressBar, last_line: &mut String, line: String, output: Output) {
    if *last_line == line {
        return;
    }
    if bar.is_hidden() && !output.is_json() {
        output::note(&line);
    }
    bar.set_message(line.lines().next().unwrap_or_default().to_owned());
    *last_line = line;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(base_epoch: u64, next_epoch: u64) -> TransitionResponse {
        TransitionResponse {
            base_epoch,
            next_epoch,
            ..TransitionResponse::default()
        }
    }

    #[test]
    fn response_from_a_stale_node_does_not_end_the_wait() {
        let mut progress = Progress { newest: 4 };
        assert!(!progress.is_done(&response(3, 0)));
        assert!(!progress.is_done(&response(3, 4)));
        // Another change superseded the first one.
        assert!(!progress.is_done(&response(3, 5)));
        assert!(!progress.is_done(&response(3, 0)));
        assert!(!progress.is_done(&response(4, 0)));
        assert!(progress.is_done(&response(5, 0)));
    }

    #[test]
    fn wait_ends_immediately_without_a_transition() {
        assert!(Progress { newest: 0 }.is_done(&response(3, 0)));
    }
}
