//! Keeps a bucket restore within the members' `background.bytesPerSMax`. The restore sends client writes, to
//! which the members do not apply that cap.

use std::cell::RefCell;

use dynamo_proto::admin::{HoldersResponse, NodeReportRequest, diagnostics_client::DiagnosticsClient};
use tokio::time::{Instant, sleep_until};

use crate::{
    cli::Global,
    commands::{backup::cluster::Cluster, diagnostics, import::pace::Pacer},
    connect::Admin,
    output::Output,
};

/// The rate limit that all slices of a bucket restore share.
#[derive(Default)]
pub(super) struct ByteCap(Option<RefCell<Pacer>>);

impl ByteCap {
    /// Reads the cap from one member's settings. If that fails, prints a note and returns no limit. `cluster` is
    /// `None` without access to an admin port.
    pub(super) async fn fetch(global: &Global, cluster: Option<&Cluster<'_>>, output: Output) -> Self {
        let unknown = |cause: &str| {
            output.note(&format!(
                "this restore is not limited by background.bytesPerSMax, if that is set: {cause}"
            ));
            Self::default()
        };
        let Some(cluster) = cluster else {
            return unknown("reading the setting needs access to an admin port");
        };
        let request = async |admin: &Admin| {
            let send =
                |mut stub: DiagnosticsClient<_>, request| async move { stub.node_report(request).await };
            diagnostics::call(admin, "cannot read the settings", NodeReportRequest {}, send).await
        };
        let settings = match diagnostics::query_any(global, request).await {
            Ok((report, _)) => {
                serde_yaml::from_str::<serde_yaml::Value>(&report.settings).unwrap_or_default()
            }
            // Such a release has no cap.
            Err(failure) if failure.is_older_release() => return Self::default(),
            Err(failure) => return unknown(&failure.line()),
        };
        let cap = settings["background"]["bytesPerSMax"].as_u64();
        let rate = cap.map(|cap| cluster_rate(cap, &cluster.layout()));
        Self(rate.map(|rate| RefCell::new(Pacer::new(rate, Instant::now()))))
    }

    /// Waits until records of this size may be written.
    pub(super) async fn acquire(&self, bytes: usize) {
        if let Some(pacer) = self.0.as_ref().filter(|_| bytes > 0) {
            let start_at = pacer.borrow_mut().schedule(bytes, Instant::now());
            sleep_until(start_at).await;
        }
    }
}

/// Returns the bytes per second at which the member with the most partitions receives `member_cap`.
fn cluster_rate(member_cap: u64, layout: &HoldersResponse) -> u32 {
    let count_partitions = |member: u32| {
        let partitions = layout.partitions.iter();
        partitions
            .filter(|primaries| primaries.holders.contains(&member))
            .count()
    };
    let most = (0..layout.holders.len() as u32).map(count_partitions).max();
    let rate = member_cap.saturating_mul(layout.partitions.len() as u64) / most.unwrap_or(0).max(1) as u64;
    u32::try_from(rate.max(member_cap).max(1)).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use dynamo_proto::admin::{Holder, Primaries};

    use super::*;

    #[test]
    fn rate_is_limited_by_the_member_with_the_most_partitions() {
        for (partitions, expected) in [
            ([[0, 1], [0, 1], [0, 1], [0, 1]], 300),
            ([[0, 1], [2, 3], [0, 1], [2, 3]], 600),
            ([[0, 1], [0, 2], [0, 3], [1, 2]], 400),
        ] {
            let layout = HoldersResponse {
                holders: vec![Holder::default(); 4],
                partitions: partitions
                    .map(|holders| Primaries {
                        holders: holders.into(),
                    })
                    .into(),
                ..HoldersResponse::default()
            };
            assert_eq!(cluster_rate(300, &layout), expected);
        }
    }
}
