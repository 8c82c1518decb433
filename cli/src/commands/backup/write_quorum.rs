//! Determines how many members have acknowledged every write, which decides whether a backup without some
//! members is complete.

use dynamo_backup::Bucket;
use dynamo_proto::admin::{NodeReportRequest, diagnostics_client::DiagnosticsClient};

use super::cluster::Cluster;
use crate::connect::RECEIVE_BYTES_MAX;

/// Returns the smallest write quorum (W) of any bucket, or `None` if the cluster's default is unknown.
pub(super) async fn smallest(cluster: &Cluster<'_>, factor: u32, policies: &[Bucket]) -> Option<u32> {
    let admin = cluster.any_admin().await.ok()?;
    let mut stub = DiagnosticsClient::new(admin.channel.clone()).max_decoding_message_size(RECEIVE_BYTES_MAX);
    let send = |_, request| async move { stub.node_report(request).await };
    let report = admin.call("cannot read the settings", NodeReportRequest {}, send);
    smallest_in(&report.await.ok()?.settings, factor, policies)
}

/// Like [`smallest`], given a node's settings as YAML.
fn smallest_in(settings: &str, factor: u32, policies: &[Bucket]) -> Option<u32> {
    let settings: serde_yaml::Value = serde_yaml::from_str(settings).ok()?;
    let configured = settings.get("replication")?["writeQuorum"].as_u64();
    let default = configured.map_or(factor / 2 + 1, |quorum| quorum as u32);
    let quorums = policies
        .iter()
        .map(|policy| match (policy.write_quorum, policy.replicas) {
            (0, replicas) if replicas == 0 || replicas == factor => default,
            (0, replicas) => replicas / 2 + 1,
            (quorum, _) => quorum,
        });
    quorums.chain([default]).min()
}

#[cfg(test)]
mod tests {
    use dynamo_proto::admin;

    use super::*;

    #[test]
    fn smallest_quorum_covers_the_default_and_every_policy() {
        for (configured, replicas, write_quorum, expected) in [
            ("null", 0, 0, 3),
            ("1", 0, 5, 1),
            ("4", 5, 0, 4),
            ("4", 3, 0, 2),
            ("null", 0, 1, 1),
        ] {
            let policy = admin::Bucket {
                replicas,
                write_quorum,
                ..admin::Bucket::default()
            };
            let settings = format!("replication:\n  writeQuorum: {configured}\n");
            let policies = [Bucket::from_listing(&policy, &[])];
            assert_eq!(smallest_in(&settings, 5, &policies), Some(expected), "{settings}");
        }
        assert_eq!(smallest_in("", 5, &[]), None);
    }
}
