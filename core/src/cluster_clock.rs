//! The cluster's time: the wall-clock time on which a majority of the members agree. A node whose own clock
//! differs uses this time instead. See `docs/adr/0034-nodes-use-the-majority-time.md`.
//!
//! Every time is kept as an *offset* from the local monotonic clock, so it stays valid when the local wall clock
//! jumps.

use std::collections::{BTreeMap, BTreeSet};

use crate::mutant;
use crate::types::MemberId;
use crate::version::STAMP_AHEAD_MS_MAX;

/// The difference from the cluster's time up to which a node uses its own clock.
pub const CLOCK_TOLERANCE_MS: u64 = 1000;
/// The longest time for which a node queries its peers' clocks after it starts, or after a clock has jumped.
const CHECK_MS: u64 = 3000;
/// The longest round trip that yields a usable measurement. The error is at most half the round trip.
const ROUND_TRIP_MS_MAX: u64 = 2 * CLOCK_TOLERANCE_MS;
/// The age at which a measurement is discarded, because the peer's clock may have been set since.
const MEASUREMENT_TTL_MS: u64 = 600_000;

/// A simultaneous reading of the local clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LocalTime {
    /// Unix milliseconds.
    pub wall_ms: u64,
    pub monotonic_ms: u64,
}

/// The clocks of a peer, in Unix milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerTime {
    /// 0 if the peer's release does not report it.
    pub wall_ms: u64,
    /// The cluster's time according to the peer. `None` while the peer is checking it.
    pub cluster_ms: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
struct Measurement {
    wall_offset: i64,
    at_ms: u64,
}

/// One node's knowledge of the cluster's time.
#[derive(Debug, Clone, Default)]
pub struct ClusterClock {
    /// The other members of the ring. `None` until the node has a ring.
    peers: Option<BTreeSet<MemberId>>,
    measurements: BTreeMap<MemberId, Measurement>,
    /// The offset of the local wall clock at the last update.
    wall_offset: i64,
    /// The offset of the cluster's time. `None` until it is first known after the start.
    cluster_offset: Option<i64>,
    /// The offset of a time that is known to have passed.
    floor_offset: Option<i64>,
    /// The end of the current check.
    check_ends_ms: u64,
    /// True if a majority has disagreed with the cluster's time, and all clocks are being measured again.
    is_rechecking: bool,
}

impl LocalTime {
    fn wall_offset(self) -> i64 {
        offset(self.wall_ms, self.monotonic_ms)
    }

    fn at(self, offset: i64) -> u64 {
        self.monotonic_ms.saturating_add_signed(offset)
    }
}

impl ClusterClock {
    /// Returns the time for new timestamps, in Unix milliseconds.
    pub fn now_ms(&self, local: LocalTime) -> u64 {
        let reference = self
            .cluster_offset
            .or(self.floor_offset.max(Some(local.wall_offset())));
        mutant!("OwnClockTrusted", let reference = None);
        match reference {
            Some(offset) if differs(offset, local.wall_offset()) => local.at(offset),
            _ => local.wall_ms,
        }
    }

    /// Returns [`now_ms`](Self::now_ms), or `None` if that time could be wrong although most clocks are right.
    /// Without it, a node must not set or judge an expiry, or order a write by its timestamp.
    pub fn trusted_now_ms(&self, local: LocalTime) -> Option<u64> {
        let now_ms = self.now_ms(local);
        mutant!("UnconfirmedClockTrusted", return Some(now_ms));
        if self.is_known() {
            return Some(now_ms);
        }
        self.peers.as_ref()?;
        // Any half of the members includes a right clock.
        let mut agreeing = self.sorted_offsets();
        agreeing.retain(|other| !differs(*other, offset(now_ms, local.monotonic_ms)));
        (2 * agreeing.len() >= self.member_count()).then_some(now_ms)
    }

    /// Returns the time up to which values have certainly expired. Equals [`now_ms`](Self::now_ms) once the
    /// cluster's time is [known](Self::is_known).
    pub fn expired_until_ms(&self, local: LocalTime) -> u64 {
        if self.is_known() {
            return self.now_ms(local);
        }
        self.floor_offset.map_or(0, |offset| local.at(offset))
    }

    /// Returns true once the node has learned the cluster's time since it started.
    pub fn is_known(&self) -> bool {
        self.cluster_offset.is_some()
    }

    /// Returns true while the node should query its peers' clocks, and delay writes that depend on the time.
    pub fn is_checking(&self, monotonic_ms: u64) -> bool {
        monotonic_ms < self.check_ends_ms
    }

    /// Returns true if the wall clock has jumped since the last update. The caller must then call
    /// [`update`](Self::update).
    pub fn has_jumped(&self, local: LocalTime) -> bool {
        differs(self.wall_offset, local.wall_offset())
    }

    /// Returns the clocks to report to a peer.
    pub fn report(&self, local: LocalTime) -> PeerTime {
        let is_certain = self.is_known() && !self.is_checking(local.monotonic_ms);
        PeerTime {
            wall_ms: local.wall_ms,
            cluster_ms: is_certain.then(|| self.now_ms(local)),
        }
    }

    /// Returns the milliseconds by which the local wall clock is ahead of the cluster's time, if that is known.
    /// Of two members, neither is a majority, so both report their difference.
    pub fn ahead_ms(&self, local: LocalTime) -> Option<i64> {
        let mut reference = self.cluster_offset?;
        if self.member_count() == 2 && !differs(reference, local.wall_offset()) {
            reference = self
                .measurements
                .values()
                .next()
                .map_or(reference, |peer| peer.wall_offset);
        }
        Some(local.wall_offset().saturating_sub(reference))
    }

    /// Returns the members whose clocks the current check has not measured yet.
    pub fn unmeasured_peers(&self) -> impl Iterator<Item = &MemberId> {
        let peers = self.peers.iter().flatten();
        peers.filter(|peer| !self.measurements.contains_key(*peer))
    }

    /// Records that the time `past_ms` has passed. It is a result of [`expired_until_ms`](Self::expired_until_ms)
    /// that the node persisted before it started.
    pub fn set_floor(&mut self, past_ms: u64, monotonic_ms: u64) {
        self.floor_offset = Some(offset(past_ms, monotonic_ms));
    }

    /// Sets the other members of the ring.
    pub fn set_peers(&mut self, peers: BTreeSet<MemberId>, local: LocalTime) {
        self.measurements.retain(|member, _| peers.contains(member));
        if self.peers.replace(peers).is_none() {
            self.start_check(local);
        }
        self.update(local);
    }

    /// Records a peer's response to a request that was sent at the monotonic time `sent_ms`.
    pub fn on_response(&mut self, peer: &MemberId, time: PeerTime, sent_ms: u64, local: LocalTime) {
        self.update(local);
        let is_member = self.peers.as_ref().is_some_and(|peers| peers.contains(peer));
        if !is_member || time.wall_ms == 0 || local.monotonic_ms.saturating_sub(sent_ms) > ROUND_TRIP_MS_MAX {
            return;
        }
        // Assume that the peer read its clocks halfway through the round trip.
        let at_ms = sent_ms.midpoint(local.monotonic_ms);
        let wall_offset = offset(time.wall_ms, at_ms);
        self.measurements
            .insert(peer.clone(), Measurement { wall_offset, at_ms });
        // Measuring a majority of a large cluster takes long, so start with a time that a peer has verified.
        let is_uncertain = !self.is_known() || (self.is_checking(local.monotonic_ms) && !self.is_rechecking);
        if let Some(cluster_ms) = time
            .cluster_ms
            .filter(|_| is_uncertain && self.majority_offset(local).is_none())
        {
            self.adopt(offset(cluster_ms, at_ms));
        }
        self.update(local);
    }

    /// Derives the cluster's time from the measurements and the local wall clock. Without a majority, the
    /// cluster's time continues on the monotonic clock.
    pub fn update(&mut self, local: LocalTime) {
        if self.has_jumped(local) && self.peers.is_some() {
            // The monotonic clock may have stopped instead, as on a suspended machine.
            self.start_check(local);
        }
        self.wall_offset = local.wall_offset();
        let is_fresh =
            |measurement: &Measurement| local.monotonic_ms < measurement.at_ms + MEASUREMENT_TTL_MS;
        self.measurements.retain(|_, measurement| is_fresh(measurement));
        let Some(majority) = self.majority_offset(local) else {
            // No majority agrees. If a minority is wrong, the median of all clocks is still between correct ones.
            if !self.is_known() && self.peers.is_some() && self.unmeasured_peers().next().is_none() {
                let offsets = self.sorted_offsets();
                self.adopt(if offsets.len() > 2 {
                    offsets[offsets.len() / 2]
                } else {
                    self.wall_offset
                });
            }
            return;
        };
        let is_change = self.cluster_offset.is_some_and(|known| differs(known, majority));
        if is_change && !self.is_rechecking && !self.is_checking(local.monotonic_ms) {
            // The majority may consist of clocks that were wrong one after the other.
            self.start_check(local);
            self.is_rechecking = true;
        } else {
            self.adopt(majority);
        }
    }

    fn start_check(&mut self, local: LocalTime) {
        self.measurements.clear();
        (self.check_ends_ms, self.is_rechecking) = (local.monotonic_ms + CHECK_MS, false);
    }

    fn adopt(&mut self, cluster_offset: i64) {
        (self.cluster_offset, self.check_ends_ms, self.is_rechecking) = (Some(cluster_offset), 0, false);
    }

    /// Returns the median of the majority of clocks that are closest together, if they are within the tolerated
    /// skew. A check waits for the remaining clocks if a closer majority could correct the result.
    fn majority_offset(&self, local: LocalTime) -> Option<i64> {
        self.peers.as_ref()?;
        let offsets = self.sorted_offsets();
        let spread = |window: &&[i64]| window[0].abs_diff(window[window.len() - 1]);
        let closest = offsets.windows(self.member_count() / 2 + 1).min_by_key(spread)?;
        let awaits_clocks = self.is_checking(local.monotonic_ms) && self.unmeasured_peers().next().is_some();
        let spread_max = if awaits_clocks {
            CLOCK_TOLERANCE_MS
        } else {
            STAMP_AHEAD_MS_MAX
        };
        (spread(&closest) <= spread_max).then(|| closest[closest.len() / 2])
    }

    fn sorted_offsets(&self) -> Vec<i64> {
        let measured = self
            .measurements
            .values()
            .map(|measurement| measurement.wall_offset);
        let mut offsets: Vec<i64> = measured.chain([self.wall_offset]).collect();
        offsets.sort_unstable();
        offsets
    }

    fn member_count(&self) -> usize {
        1 + self.peers.as_ref().map_or(0, BTreeSet::len)
    }
}

fn offset(wall_ms: u64, monotonic_ms: u64) -> i64 {
    i64::try_from(wall_ms)
        .unwrap_or(i64::MAX)
        .saturating_sub_unsigned(monotonic_ms)
}

fn differs(offset: i64, other: i64) -> bool {
    offset.abs_diff(other) > CLOCK_TOLERANCE_MS
}

#[cfg(test)]
mod tests;
