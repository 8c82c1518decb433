//! Estimates how many of a backup's records are neither deleted nor expired. A mass deletion replaces values
//! with tombstones, so the record count alone does not show that a backup is nearly empty.
//!
//! The sample comes from the cluster, because an incremental backup reads only the changed records, and cannot
//! decrypt its own files. A bucket restore proceeds in hash order and may be unfinished, so the bounds
//! cover a sample from each end of the hash space.

use std::collections::HashMap;

use dynamo_backup::{Backup, restore::CallError};
use dynamo_core::version::KeyState;
use dynamo_proto::admin::{Holder, Moment};

use super::{
    cluster::Cluster,
    diff::{Span, spans},
};
use crate::values;

/// The sample ends once it has this many live records, or this many bytes.
const SAMPLE_LIVE_RECORDS: u64 = 50;
const SAMPLE_BYTES: usize = 256 << 20;
/// The live records that the upper bound adds to a partial sample. A sample misses that many with a probability
/// of less than 1 in 20,000.
const UNSAMPLED_LIVE_RECORDS: u64 = 10;

#[derive(Default)]
struct Sample {
    records: u64,
    live: u64,
    /// The records that are live, or were deleted or expired after `began_ms`. The backup may have their values.
    recently_live: u64,
    began_ms: u64,
    bytes: usize,
    /// The token that each member requires for reading records, by member ID.
    moments: HashMap<String, Moment>,
}

/// Returns a lower and an upper bound, or the last error if no record could be sampled.
pub(super) async fn estimate(cluster: &Cluster<'_>, backup: &Backup) -> Result<[u64; 2], String> {
    let slices = backup.slices.iter().filter(|(_, slice)| slice.records > 0);
    let mut numbers: Vec<u32> = slices.map(|(number, _)| *number).collect();
    let first = sample_slices(cluster, backup, &numbers).await?;
    numbers.reverse();
    let last = sample_slices(cluster, backup, &numbers)
        .await
        .unwrap_or([0, first[1]]);
    Ok([first[0].min(last[0]), first[1].max(last[1])])
}

/// Returns the bounds from one sample, which reads the slices in the order of `numbers` until it is full.
async fn sample_slices(cluster: &Cluster<'_>, backup: &Backup, numbers: &[u32]) -> Result<[u64; 2], String> {
    let layout = cluster.layout();
    let (mut sample, mut last_error) = (Sample::default(), None);
    sample.began_ms = backup.began_ms;
    for span in numbers
        .iter()
        .flat_map(|number| spans(*number, layout.partitions.len() as u32))
    {
        let mut primaries = span.primaries(&layout);
        primaries.sort_by_key(|primary| !sample.moments.contains_key(&primary.member_id));
        for primary in primaries {
            match sample.read(cluster, primary, &span).await {
                Ok(()) => break,
                Err(error) => last_error = Some(error.reason),
            }
        }
        if sample.is_full() {
            break;
        }
    }
    if sample.records == 0 {
        return last_error.map_or(Ok([0, backup.records()]), Err);
    }
    Ok(sample.bounds(backup.records()))
}

impl Sample {
    /// Extrapolates the sample, which must not be empty, to `records`.
    fn bounds(&self, records: u64) -> [u64; 2] {
        let scale = |count| records * count / self.records;
        let margin = scale(UNSAMPLED_LIVE_RECORDS).min(records.saturating_sub(self.records));
        [scale(self.live), records.min(scale(self.recently_live) + margin)]
    }

    fn is_full(&self) -> bool {
        self.live >= SAMPLE_LIVE_RECORDS || self.bytes >= SAMPLE_BYTES
    }

    async fn read(&mut self, cluster: &Cluster<'_>, primary: &Holder, span: &Span) -> Result<(), CallError> {
        let moment = self.moments.remove(&primary.member_id);
        let (mut responses, moment) = cluster.read_records(primary, span, moment).await?;
        let now_ms = values::now_ms();
        while !self.is_full() {
            let response = responses.message().await;
            let Some(response) = response.map_err(|status| CallError::from_status(&status))? else {
                break;
            };
            for record in response.records {
                self.records += 1;
                self.bytes += record.position.len() + record.state.len();
                let Ok(state) = KeyState::decode(record.state) else {
                    continue;
                };
                let is_recent = state
                    .siblings()
                    .values()
                    .any(|sibling| sibling.stamp.ms() >= self.began_ms);
                self.live += u64::from(!state.is_deleted(now_ms));
                self.recently_live += u64::from(is_recent || !state.is_deleted(self.began_ms));
            }
        }
        self.moments
            .extend(moment.map(|moment| (primary.member_id.clone(), moment)));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_sample_proves_that_no_record_is_live() {
        let bounds = [17, 215, 220].map(|records| {
            Sample {
                records,
                ..Sample::default()
            }
            .bounds(220)
        });
        assert_eq!(bounds, [[0, 129], [0, 5], [0, 0]]);
    }
}
