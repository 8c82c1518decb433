//! Checks that fault injection is available only where the tests enable it.

use anyhow::{Context as _, ensure};
use dynamo_e2e::{forward, lab::Lab};
use dynamo_proto::fault::{SetRequest, fault_client::FaultClient};

use crate::Suite;

/// Both clusters run the same development build. `scripts/images` checks that release builds have no hooks.
pub(crate) async fn only_the_fault_image_serves_the_fault_api(suite: &Suite) -> anyhow::Result<()> {
    let cluster = &suite.cluster;
    let lab = Lab::new(cluster);
    for (cluster, expected) in [(cluster, false), (&lab.cluster, true)] {
        let member = first_member(cluster).await?;
        let (_forward, channel) = forward::channel(cluster, &member, 7702).await?;
        let response = FaultClient::new(channel).set(SetRequest::default()).await;
        match response {
            Ok(_) => ensure!(expected, "{member} has fault hooks"),
            Err(status) => ensure!(
                !expected && status.code() == tonic::Code::Unimplemented,
                "{member}: {status}"
            ),
        }
    }
    Ok(())
}

async fn first_member(cluster: &dynamo_e2e::cluster::Cluster) -> anyhow::Result<String> {
    let pods = cluster.pods().await?;
    let name = pods.into_iter().next().and_then(|pod| pod.metadata.name);
    name.with_context(|| format!("{} has no pods", cluster.name))
}
