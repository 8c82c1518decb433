//! Changes of settings that all regions share: one bucket's policy, and the partition count.

use dynamo_proto::admin::{Bucket, ListBucketsRequest, SetBucketRequest, bucket::ReadRepair};

use super::{World, admin::admin, members::TargetMembers};
use crate::{
    NodeIx, RegionIx,
    clients::leases::BUCKET,
    host,
    invariants::policies::TtlChange,
    oracle::{Oracle, computer},
};

impl World {
    /// Changes the default TTL of the leases' bucket to a new value, or else its read repair. Like
    /// `dynamoctl bucket set`, sends the other settings back as the node has listed them.
    pub(super) async fn edit_policy(&self, node: NodeIx, changes_ttl: bool) -> Option<()> {
        let is_linked = |oracle: &Oracle| {
            let view = oracle.nodes[node].view.as_ref();
            (0..self.knobs.region_count()).all(|region| oracle.is_complete(region))
                && view.is_some_and(|view| view.roster().is_linked())
        };
        let _guard = self.lock_policies_when(is_linked).await?;
        let is_member = self.oracle().is_live_member(node);
        let (mut admin, began_ms) = (is_member.then(|| admin(node))?, host::now_ms());
        let listed = admin.list_buckets(ListBucketsRequest {}).await.ok()?.into_inner();
        let mut buckets = listed.buckets.into_iter();
        let mut bucket = buckets.find(|bucket| bucket.name == BUCKET).unwrap_or(Bucket {
            name: BUCKET.to_owned(),
            ..Bucket::default()
        });
        if changes_ttl {
            bucket.ttl_ms = began_ms;
        } else if bucket.read_repair() == ReadRepair::Off {
            bucket.set_read_repair(ReadRepair::Async);
        } else {
            bucket.set_read_repair(ReadRepair::Off);
        }
        let (ttl_ms, listed_version) = (bucket.ttl_ms, bucket.version);
        let request = SetBucketRequest {
            bucket: Some(bucket),
            limits: None,
        };
        let response = admin
            .set_bucket(request)
            .await
            .ok()
            .map(tonic::Response::into_inner);
        tracing::info!("POLICY at n{node} with TTL {ttl_ms}: {response:?}");
        let mut peers = self.knobs.nodes_of(self.knobs.region_of(node));
        self.oracle().has_inexact_policy_times |= !peers.all(|peer| host::has_exact_clock(computer(peer)));
        let version = response
            .as_ref()
            .and_then(|set| Some(set.bucket.as_ref()?.version));
        // If another change has arrived since the listing, the request may have set the listed TTL again.
        if changes_ttl || version != Some(listed_version + 1) {
            self.oracle().ttl_changes.push(TtlChange {
                ttl_ms,
                began_ms,
                acked_ms: response.as_ref().map(|_| host::now_ms()),
                is_new_value: changes_ttl,
                has_reached_all: response.is_some_and(|set| set.unreached.is_empty()),
            });
        }
        Some(())
    }

    pub(super) async fn double_partitions(&self, region: RegionIx) {
        self.commit(
            self.knobs.nodes_of(region).start,
            TargetMembers::DoubledPartitions,
        )
        .await;
    }

    /// Doubles the partitions of the regions that have fewer than another, unless they are rebalancing.
    pub(super) async fn equalize_partitions(&self) {
        let partitions = |region| Some(self.oracle().serving(region)?.ring().partitions());
        let regions = 0..self.knobs.region_count();
        let highest = regions.clone().filter_map(partitions).max();
        for region in regions {
            let is_idle = self.oracle().nodes[self.knobs.nodes_of(region)]
                .iter()
                .all(|node| {
                    node.transition()
                        .is_some_and(|transition| transition.next().is_none())
                });
            if is_idle && partitions(region) < highest {
                self.double_partitions(region).await;
            }
        }
    }
}
