//! Takes a backup with the same calls as `dynamoctl`, and passes the records to the oracle for checking.

use std::collections::BTreeMap;

use dynamo_core::{types::KeyHash, version::KeyState};
use dynamo_proto::admin::{
    ChangesRequest, GatherRequest, HandHintsRequest, Holder, HoldersRequest, HoldersResponse,
    backup_client::BackupClient,
};
use dynamo_storage::DataKey;
use futures::future::join_all;
use tonic::transport::Channel;

use super::{RunPhase, World, admin::admin_channel};
use crate::{host, invariants::backups, keys::KeyIx, oracle::parse_node_index};

/// Delay between attempts, as in `dynamoctl`.
pub(super) const RETRY_MS: u64 = 500;

pub(super) fn channel_to(holder: &Holder) -> Channel {
    admin_channel(parse_node_index(&holder.member_id).unwrap_or_default())
}

fn backup_client(holder: &Holder) -> BackupClient<Channel> {
    BackupClient::new(channel_to(holder))
}

impl World {
    /// Fetches the holders of each partition from the first member that responds.
    pub(super) async fn fetch_holders(&self) -> Option<HoldersResponse> {
        let members: Vec<_> = self.oracle().live_nodes(0).collect();
        for node in members {
            let result = BackupClient::new(admin_channel(node))
                .holders(HoldersRequest {})
                .await;
            if let Ok(layout) = result {
                return Some(layout.into_inner());
            }
        }
        None
    }

    /// Takes a backup during the faults, and returns the records of the partitions that missed no member. Returns
    /// `None` if the quiet phase begins first. `pause_ms` simulates the latency of the backup destination, between
    /// a primary's `Gather` response and the request for its records.
    pub(super) async fn back_up(&self, pause_ms: u64) -> Option<BTreeMap<KeyIx, KeyState>> {
        let (began_ms, is_cancelled) = (host::now_ms(), || self.phase.get() == RunPhase::Quiet);
        let records = self.back_up_partitions(pause_ms, false, is_cancelled).await;
        let stats = &mut self.oracle().stats;
        stats.backup_ms_max = stats.backup_ms_max.max(host::now_ms() - began_ms);
        records
    }

    /// Backs up all partitions, and checks those that missed no member. Repeats a partition that failed, and with
    /// `must_be_complete` one that missed a member. Returns `None` once `is_cancelled` returns true.
    pub(super) async fn back_up_partitions(
        &self,
        pause_ms: u64,
        must_be_complete: bool,
        is_cancelled: impl Fn() -> bool,
    ) -> Option<BTreeMap<KeyIx, KeyState>> {
        let required_writes = backups::required_writes(&self.oracle());
        let (mut next, mut backup) = (Some(0), BTreeMap::new());
        while let Some(hash_first) = next {
            if is_cancelled() {
                return None;
            }
            match self.back_up_partition(hash_first, pause_ms).await {
                Some((hash_last, Some(records))) => {
                    backups::check_complete(
                        &mut self.oracle(),
                        hash_first..=hash_last,
                        &records,
                        &required_writes,
                    );
                    backup.extend(records);
                    next = hash_last.checked_add(1);
                }
                Some((hash_last, None)) if !must_be_complete => next = hash_last.checked_add(1),
                _ => host::sleep(RETRY_MS).await,
            }
        }
        Some(backup)
    }

    /// Backs up one partition. Returns its last hash and its records. The records are `None` if a member was
    /// missing.
    async fn back_up_partition(
        &self,
        hash_first: u64,
        pause_ms: u64,
    ) -> Option<(u64, Option<BTreeMap<KeyIx, KeyState>>)> {
        let layout = self.fetch_holders().await?;
        let bits = layout.partitions.len().ilog2();
        let (partition, hash_last) = (hash_first >> (u64::BITS - bits), hash_first | u64::MAX >> bits);
        for holder_index in &layout.partitions[partition as usize].holders {
            let primary = &layout.holders[*holder_index as usize];
            let hand_hints = layout.holders.iter().map(|holder| async move {
                let member_id = primary.member_id.clone();
                let request = HandHintsRequest {
                    hash_first,
                    hash_last,
                    member_id,
                };
                backup_client(holder).hand_hints(request).await.is_ok()
            });
            let all_hints_delivered = join_all(hand_hints)
                .await
                .into_iter()
                .all(|is_delivered| is_delivered);
            let gather = GatherRequest {
                partition: partition as u32,
                hash_first,
                hash_last,
            };
            let Ok(gathered) = backup_client(primary)
                .gather(gather)
                .await
                .map(tonic::Response::into_inner)
            else {
                continue;
            };
            host::sleep(pause_ms).await;
            let request = ChangesRequest {
                moment: gathered.moment,
                ranges: vec![hash_first, hash_last],
                known: None,
            };
            if let Some(records) = self.fetch_records(primary, request).await {
                tracing::info!(
                    "BACKUP of {} from {}, unresponsive members: {:?}",
                    KeyHash(hash_first),
                    primary.member_id,
                    gathered.silent
                );
                return Some((
                    hash_last,
                    (all_hints_delivered && gathered.silent.is_empty()).then_some(records),
                ));
            }
        }
        None
    }

    async fn fetch_records(
        &self,
        primary: &Holder,
        request: ChangesRequest,
    ) -> Option<BTreeMap<KeyIx, KeyState>> {
        let mut responses = backup_client(primary).changes(request).await.ok()?.into_inner();
        let mut records = BTreeMap::new();
        loop {
            let response = responses.message().await.ok()??;
            for record in response.records {
                let key = self.oracle().keys.find(&DataKey::parse(record.position).ok()?);
                records.extend(key.zip(KeyState::decode(record.state).ok()));
            }
            if response.done {
                return Some(records);
            }
        }
    }
}
