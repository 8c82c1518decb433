//! Changes of settings that all regions share: one bucket's policy, and the partition count.

use dynamo_proto::admin::{
    Bucket, BucketLimits, ListBucketsRequest, SetBucketRequest,
    bucket::{Conflict, ReadRepair},
};

use super::{World, admin::admin, members::TargetMembers};
use crate::{
    NodeIx, RegionIx, host,
    invariants::policies::{BUCKET, TtlChange},
    oracle::{Oracle, computer},
};

/// A TTL that outlasts the steps of wrong clocks.
const TTL_MS_MIN: u64 = 90 * 365 * 24 * 3_600_000;

impl World {
    /// Changes the default TTL of [`BUCKET`] to a new value or removes it, or else changes its read repair.
    pub(super) async fn edit_policy(&self, node: NodeIx, changes_ttl: bool) -> Option<()> {
        let is_linked = |oracle: &Oracle| {
            let view = oracle.nodes[node].view.as_ref();
            (0..self.knobs.region_count()).all(|region| oracle.is_complete(region))
                && view.is_some_and(|view| view.roster().is_linked())
        };
        let _guard = self.lock_policies_when(is_linked).await?;
        let is_member = self.oracle().is_live_member(node);
        let edit = |bucket: &mut Bucket| match (changes_ttl, bucket.read_repair()) {
            (true, _) if bucket.ttl_ms > 0 && host::now_ms().is_multiple_of(2) => bucket.ttl_ms = 0,
            (true, _) => bucket.ttl_ms = TTL_MS_MIN + host::now_ms(),
            (false, ReadRepair::Off) => bucket.set_read_repair(ReadRepair::Async),
            (false, _) => bucket.set_read_repair(ReadRepair::Off),
        };
        self.update_policy(is_member.then_some(node)?, None, edit).await
    }

    /// Applies `edit` to the policy of [`BUCKET`]. Like `dynamoctl bucket set`, sends the other settings back as
    /// the node has listed them. Returns `None` if a request fails.
    pub(super) async fn update_policy(
        &self,
        node: NodeIx,
        limits: Option<BucketLimits>,
        edit: impl FnOnce(&mut Bucket),
    ) -> Option<()> {
        let (mut admin, began_ms) = (admin(node), host::now_ms());
        let listed = admin.list_buckets(ListBucketsRequest {}).await.ok()?.into_inner();
        let mut buckets = listed.buckets.into_iter();
        let mut bucket = buckets.find(|bucket| bucket.name == BUCKET).unwrap_or(Bucket {
            name: BUCKET.to_owned(),
            conflict: Conflict::Register.into(),
            ..Bucket::default()
        });
        let (listed_ttl_ms, listed_version) = (bucket.ttl_ms, bucket.version);
        edit(&mut bucket);
        let ttl_ms = bucket.ttl_ms;
        let request = SetBucketRequest {
            bucket: Some(bucket),
            limits,
        };
        let response = admin
            .set_bucket(request)
            .await
            .ok()
            .map(tonic::Response::into_inner);
        tracing::info!("POLICY at n{node} with TTL {ttl_ms}: {response:?}");
        let changed = response.as_ref().and_then(|set| set.bucket.as_ref());
        // If another change has arrived since the listing, the request may have set the listed TTL again.
        if ttl_ms != listed_ttl_ms || changed.is_none_or(|changed| changed.version > listed_version + 1) {
            let mut peers = self.knobs.nodes_of(self.knobs.region_of(node));
            let oracle = &mut self.oracle();
            oracle.has_inexact_policy_times |= !peers.all(|peer| host::has_exact_clock(computer(peer)));
            oracle.ttl_changes.push(TtlChange {
                ttl_ms,
                began_ms,
                acked_ms: response.as_ref().map(|_| host::now_ms()),
                is_new_value: ttl_ms != listed_ttl_ms,
                has_reached_all: response.as_ref().is_some_and(|set| set.unreached.is_empty()),
            });
        }
        response.map(drop)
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
