//! Sends the slices of a backup to the members that need them.

use std::collections::{BTreeMap, BTreeSet};

use dynamo_core::restore::{ChunkHeader, Restore, RestorePhase, RestoreReport};
use dynamo_proto::admin::{Holder, StageRecordsRequest, StoredRecord};
use futures::{StreamExt as _, TryStreamExt as _, future::try_join_all, stream};
use prost::Message as _;
use tonic::Code;

use super::{MemberClient, Members, RestoreError, Restorer, Source, members::catch};
use crate::Record;

/// Number of slices that are read concurrently. Each holds one file in memory.
const SLICE_CONCURRENCY: usize = 4;
/// The size from which a chunk is sent. A node accepts messages of 1 MiB plus its largest record.
const CHUNK_BYTES: usize = 768 << 10;

/// The records for one member, and the sum of their hashes.
#[derive(Default)]
struct MemberBatch {
    records: Vec<StoredRecord>,
    sum: u64,
}

impl MemberBatch {
    /// Checks the sum that the member has computed.
    fn verify(&self, holder: &Holder, sum: u64) -> Result<(), RestoreError> {
        if sum == self.sum {
            return Ok(());
        }
        let member = &holder.member_id;
        Err(RestoreError::Failed(format!(
            "{member} received different records than were sent (checksum mismatch)"
        )))
    }
}

impl<M: Members> Restorer<'_, M> {
    /// Sends each member the slices that its report lists. `reports` is in the order of the layout's members.
    pub(super) async fn load(
        &self,
        restore: &Restore,
        pass: u32,
        reports: &[RestoreReport],
        source: &impl Source,
    ) -> Result<(), RestoreError> {
        let mut recipients: BTreeMap<u32, BTreeSet<usize>> = BTreeMap::new();
        for (member, report) in reports.iter().enumerate() {
            for slice in &report.needed {
                recipients.entry(*slice).or_default().insert(member);
            }
        }
        let loads = stream::iter(&recipients).map(|(slice, members)| {
            let first = ChunkHeader {
                version: restore.version,
                pass,
                slice: *slice,
                ..ChunkHeader::default()
            };
            self.load_slice(restore, first, members, source)
        });
        let mut loads = loads.buffer_unordered(SLICE_CONCURRENCY);
        for remaining in (0..recipients.len()).rev() {
            loads.try_next().await?;
            source.on_progress(RestorePhase::Loading, remaining);
        }
        Ok(())
    }

    async fn load_slice(
        &self,
        restore: &Restore,
        mut header: ChunkHeader,
        members: &BTreeSet<usize>,
        source: &impl Source,
    ) -> Result<(), RestoreError> {
        let (slice, mut chunk, mut bytes) = (header.slice, Vec::new(), 0);
        let missing = source.read_slice(slice, async |records| {
            for record in records {
                bytes += record.position.len() + record.state.len();
                chunk.push(record);
                if bytes >= CHUNK_BYTES {
                    self.send_chunk(restore, &header, members, std::mem::take(&mut chunk))
                        .await?;
                    (header.index, bytes) = (header.index + 1, 0);
                }
            }
            Ok(())
        });
        (header.missing, header.is_last) = (missing.await?, true);
        self.send_chunk(restore, &header, members, chunk).await
    }

    async fn send_chunk(
        &self,
        restore: &Restore,
        header: &ChunkHeader,
        members: &BTreeSet<usize>,
        records: Vec<Record>,
    ) -> Result<(), RestoreError> {
        let mut batches = self.route(restore, header.slice, records)?;
        let calls = members.iter().map(|member| {
            let (holder, batch) = (
                &self.layout.holders[*member],
                batches.remove(member).unwrap_or_default(),
            );
            async move {
                let send = |mut stub: MemberClient<M>| {
                    let request = StageRecordsRequest {
                        recipient: Some(self.recipient(holder)),
                        header: header.encode_to_vec().into(),
                        records: batch.records.clone(),
                    };
                    async move { catch(Code::Aborted, stub.stage_records(request).await) }
                };
                match self.call(holder, send).await? {
                    Ok(response) => batch.verify(holder, response.sum),
                    Err(reason) => Err(RestoreError::Stalled(format!("{}: {reason}", holder.member_id))),
                }
            }
        });
        try_join_all(calls).await.map(drop)
    }

    /// Assigns the records of a slice to their primaries, by index in the layout.
    fn route(
        &self,
        restore: &Restore,
        slice: u32,
        records: Vec<Record>,
    ) -> Result<BTreeMap<usize, MemberBatch>, RestoreError> {
        let mut batches: BTreeMap<usize, MemberBatch> = BTreeMap::new();
        let shift = u64::BITS - self.layout.partitions.len().ilog2();
        for record in records {
            let fingerprint = record.fingerprint();
            if restore.backup.slice_of(fingerprint.key) != slice {
                return Err(RestoreError::Failed(
                    "the backup has a record outside its slice".to_owned(),
                ));
            }
            let primaries = &self.layout.partitions[fingerprint.key.unbounded_shr(shift) as usize].holders;
            if primaries.is_empty() {
                let reason = "all primaries of a partition have been declared dead";
                return Err(RestoreError::Stalled(reason.to_owned()));
            }
            for index in primaries {
                let batch = batches.entry(*index as usize).or_default();
                batch.sum = batch.sum.wrapping_add(fingerprint.record);
                batch.records.push(StoredRecord {
                    position: record.position.clone(),
                    state: record.state.clone(),
                });
            }
        }
        Ok(batches)
    }
}
