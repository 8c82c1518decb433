//! Injects faults into the lab cluster and heals them.

use std::time::Duration;

use dynamo_proto::fault::{CrashRequest, PeerFault, SetRequest};

use super::Fault;
use crate::{
    lab::Lab,
    wait::{self, PollResult, seconds},
};

/// Timeout for `e2e/kind` and docker scripts.
const SCRIPT_TIMEOUT: Duration = seconds(60);

impl Fault {
    /// Injects the fault.
    ///
    /// # Errors
    /// If the injection fails. The fault may then be partly in effect and should still be healed.
    pub async fn inject(&self, lab: &Lab) -> anyhow::Result<()> {
        match self {
            Self::Kill(member) => lab.kill(&[member]).await,
            Self::Crash(member) => {
                let (_forward, mut faults) = lab.faults(member).await?;
                // The connection dies with the process.
                faults.crash(CrashRequest {}).await.ok();
                Ok(())
            }
            Self::Pause(member) => freeze(lab, member).await,
            Self::CutOneWay(from, to) => {
                let fault = PeerFault {
                    member_id: to.clone(),
                    drop_requests: true,
                    ..PeerFault::default()
                };
                lab.set_faults(from, peer_fault_request(fault)).await
            }
            Self::Cut(member, other) => {
                lab.set_faults(member, peer_fault_request(drop_all_traffic(other)))
                    .await
            }
            Self::Isolate(member) => {
                lab.set_faults(member, peer_fault_request(drop_all_traffic("")))
                    .await
            }
            Self::Slow(member, delay_ms) => {
                let slow = PeerFault {
                    delay_ms: *delay_ms,
                    ..PeerFault::default()
                };
                lab.set_faults(member, peer_fault_request(slow)).await
            }
            Self::Skew(member, clock_skew_ms) => {
                let skewed = SetRequest {
                    clock_skew_ms: *clock_skew_ms,
                    ..SetRequest::default()
                };
                lab.set_faults(member, skewed).await
            }
            Self::KillZone(zone) => {
                let members = lab.members().await?;
                let zone_members = members.iter().filter(|(_, member_zone)| *member_zone == zone);
                let zone_members: Vec<&str> = zone_members.map(|(member, _)| member.as_str()).collect();
                lab.kill(&zone_members).await
            }
            Self::CutZone(zone) => run_zone_script(lab, "cut", zone).await,
        }
    }

    /// Heals the fault. Does nothing for faults from which the cluster recovers by itself.
    ///
    /// # Errors
    /// If the fault cannot be removed.
    pub async fn heal(&self, lab: &Lab) -> anyhow::Result<()> {
        match self {
            Self::Kill(_) | Self::Crash(_) | Self::KillZone(_) => Ok(()),
            Self::Pause(member) => signal(lab, member, "CONT").await.map(drop),
            Self::CutOneWay(member, _)
            | Self::Cut(member, _)
            | Self::Isolate(member)
            | Self::Slow(member, _)
            | Self::Skew(member, _) => lab.set_faults(member, SetRequest::default()).await,
            Self::CutZone(zone) => run_zone_script(lab, "heal", zone).await,
        }
    }
}

fn peer_fault_request(fault: PeerFault) -> SetRequest {
    SetRequest {
        peers: vec![fault],
        ..SetRequest::default()
    }
}

/// Returns a fault that drops all traffic to and from `peer`, or all peers if `peer` is empty.
fn drop_all_traffic(peer: &str) -> PeerFault {
    PeerFault {
        member_id: peer.into(),
        drop_requests: true,
        drop_arrivals: true,
        drop_replies: true,
        delay_ms: 0,
    }
}

/// Stops a member's process, and waits until all its threads have stopped. Signals are delivered
/// asynchronously, and the process may still be restarting after an earlier fault.
async fn freeze(lab: &Lab, member: &str) -> anyhow::Result<()> {
    wait::until(&format!("{member} is frozen"), SCRIPT_TIMEOUT, || async {
        let states = signal(lab, member, "STOP").await?;
        let is_stopped = !states.is_empty() && states.lines().all(|state| state.ends_with("T (stopped)"));
        Ok(if is_stopped {
            PollResult::Done(())
        } else {
            PollResult::NotYet(format!("thread states: {states:?}"))
        })
    })
    .await
}

/// Sends a signal to a member's process, and returns the state of each of its threads, one per line. Finds
/// the process on any kind node by its hostname, which is the pod name.
async fn signal(lab: &Lab, member: &str, signal: &str) -> anyhow::Result<String> {
    let kind = lab.cluster.kind()?;
    let script = format!(
        "for node in $(docker ps --filter label=io.x-k8s.kind.cluster={kind} --format '{{{{.Names}}}}'); do\n\
         docker exec \"$node\" sh -c 'for pid in $(pgrep -x dynamo-node); do\n\
         grep -qzx HOSTNAME={member} /proc/$pid/environ || continue\n\
         kill -{signal} $pid && grep -h ^State: /proc/$pid/task/*/status\n\
         done; true'\ndone"
    );
    lab.cluster.run_with_docker(&script, SCRIPT_TIMEOUT).await
}

async fn run_zone_script(lab: &Lab, action: &str, zone: &str) -> anyhow::Result<()> {
    let script = format!("e2e/kind/zone {action} '{}' '{zone}'", lab.cluster.kind()?);
    lab.cluster
        .run_with_docker(&script, SCRIPT_TIMEOUT)
        .await
        .map(drop)
}
