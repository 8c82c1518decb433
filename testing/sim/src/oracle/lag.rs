//! Measures the replication lag between regions on the nodes' disks.

use std::collections::BTreeMap;

use super::Oracle;
use crate::keys::KeyIx;
use crate::regions::REGIONS_MAX;
use crate::report::{LagSummary, percentile};
use crate::{NodeIx, RegionIx, host};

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
    /// For each region, the other regions' writes that N of its nodes have stored, each with the time at
    /// which that was first observed.
    pub pulled: [BTreeMap<u32, u64>; REGIONS_MAX],
    /// For each region, the number of lost disks whose copies no longer count.
    pub lost_disks: [u32; REGIONS_MAX],
}

impl LagMeter {
    /// Marks all acknowledged writes as unchecked for the region, so that its later watermarks must cover them.
    pub(super) fn recheck_all(&mut self, region: RegionIx) {
        self.pulled.fill(BTreeMap::new());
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
    /// Stops counting the copies on a lost disk, so that later watermarks of its region need other copies.
    pub fn recheck_watermarks_without(&mut self, node: NodeIx) {
        for key in &mut self.ledger.keys {
            key.stored.remove(&node);
        }
        let region = self.knobs.region_of(node);
        self.lag.lost_disks[region] += 1;
        self.lag.recheck_all(region);
    }

    /// Updates [`LagMeter::pulled`] for `region`, if the run checks pulled writes.
    pub fn observe_pulled_writes(&mut self, region: RegionIx) {
        if !self
            .knobs
            .regions
            .is_some_and(|regions| regions.checks_pulled_writes)
        {
            return;
        }
        for number in &self.lag.acknowledged {
            if self.ledger.write(*number).region != region
                && self.ledger.stored_copies_in(region, *number) >= self.knobs.n
            {
                self.lag.pulled[region]
                    .entry(*number)
                    .or_insert_with(host::now_ms);
            }
        }
    }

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
