//! Measures the replication lag between regions on the nodes' disks.

use std::collections::BTreeMap;

use super::Oracle;
use crate::keys::KeyIx;
use crate::regions::REGIONS_MAX;
use crate::report::{LagSummary, percentile};
use crate::{RegionIx, host};

#[derive(Default)]
pub struct LagMeter {
    /// For each key, the writes that have not reached the other region, each with its acknowledgement time.
    pending: BTreeMap<KeyIx, Vec<(u32, u64)>>,
    lags_ms: Vec<u64>,
    /// For each region, the other regions' writes that no watermark has covered, with their acknowledgement
    /// times.
    pub unchecked: [Vec<(u32, u64)>; REGIONS_MAX],
    /// The writes that watermarks cover, whether checked or not.
    acknowledged: Vec<u32>,
}

impl LagMeter {
    /// Marks all acknowledged writes as unchecked for the region, so that its later watermarks must cover them.
    pub(super) fn recheck_all(&mut self, region: RegionIx) {
        self.unchecked[region] = self
            .acknowledged
            .iter()
            .map(|number| (*number, host::now_ms()))
            .collect();
    }

    pub fn summary(&self) -> LagSummary {
        let mut lags_ms = self.lags_ms.clone();
        lags_ms.sort_unstable();
        LagSummary {
            writes: lags_ms.len() as u64,
            median_ms: percentile(&lags_ms, 50),
            p99_ms: percentile(&lags_ms, 99),
            max_ms: percentile(&lags_ms, 100),
        }
    }
}

impl Oracle {
    /// Starts the measurement for a write that was just acknowledged with the quorum `w`. Does nothing
    /// without regions.
    pub fn start_lag_measurement(&mut self, number: u32, w: u32) {
        if self.knobs.regions.is_some() {
            let key = self.ledger.write(number).key;
            self.lag
                .pending
                .entry(key)
                .or_default()
                .push((number, host::now_ms()));
            self.measure_lag(key);
            let source = self.ledger.write(number).region;
            self.lag
                .acknowledged
                .extend((w >= self.knobs.w).then_some(number));
            for region in
                (0..self.knobs.region_count()).filter(|region| *region != source && w >= self.knobs.w)
            {
                self.lag.unchecked[region].push((number, host::now_ms()));
            }
        }
    }

    /// Ends the measurement for the key's writes that N - R + 1 nodes of the other region have synced, so
    /// that every read quorum includes them.
    pub(super) fn measure_lag(&mut self, key: KeyIx) {
        let Some(pending) = self.lag.pending.get_mut(&key) else {
            return;
        };
        let has_arrived = |(number, _): &mut (u32, u64)| {
            let region = self.knobs.next_region(self.ledger.write(*number).region);
            self.ledger.copies_in(region, *number) > self.knobs.n - self.knobs.r
        };
        let arrived = pending.extract_if(.., has_arrived);
        self.lag
            .lags_ms
            .extend(arrived.map(|(_, acked_ms)| host::now_ms() - acked_ms));
    }
}
