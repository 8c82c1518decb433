//! The failure detector, which tracks the peers that this node can reach. It is purely local: its results are
//! never gossiped. Paper: §4.8.3.
//!
//! Only responses to this node's own requests count. A request *from* a peer does not prove that the peer is
//! reachable, because a network partition can be one-way.
//!
//! ```text
//!   connection refused or broken   unreachable immediately
//!   no response                    unreachable after three consecutive timeouts, each of a request that
//!                                  was sent after the previous timeout
//!   slow                           stays reachable, because it responds to a probe with a longer timeout
//! ```
//! The read timeout for each peer adapts to that peer's round-trip times.

use std::collections::{BTreeMap, BTreeSet};

use crate::types::MemberId;

/// Interval between probes of an unreachable peer.
pub const PROBE_INTERVAL_MS: u64 = 1000;
/// Time without activity after which a peer is [silent](FailureDetector::is_silent).
const SILENCE_MS: u64 = 60_000;
/// Number of consecutive timeouts after which a peer is unreachable.
pub const TIMEOUTS_MAX: u32 = 3;
/// The adaptive timeout of a read from a peer is at least the maximum timeout divided by this.
pub const MIN_TIMEOUT_DIVISOR: u64 = 2;
/// Age after which a peer's latency measurement is considered outdated.
pub const LATENCY_TTL_MS: u64 = 1000;
/// Maximum length of the error message that the failure detector stores for an unreachable peer.
pub const REASON_BYTES_MAX: usize = 256;

/// The way in which a request failed to get a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoResponse {
    /// The connection was refused or broke, so the peer is down.
    Refused,
    /// The request timed out, so the peer is down or slow.
    TimedOut,
}

/// A failure detector based on the outcomes of this node's own requests. Times are in milliseconds, from one
/// monotonic clock.
#[derive(Clone, Debug)]
pub struct FailureDetector {
    peers: BTreeMap<MemberId, PeerHealth>,
    /// The peers that no ring lists.
    unlisted: BTreeSet<MemberId>,
    timeout_max_ms: u64,
}

#[derive(Clone, Debug, Default)]
struct PeerHealth {
    /// Time of the peer's last response.
    last_response_ms: Option<u64>,
    /// Time of the last indirect evidence that the peer is running.
    last_activity_ms: Option<u64>,
    /// True once the peer has sent a request to this process.
    has_connected: bool,
    /// True if the peer is probed until its first response; see [`FailureDetector::verify`].
    needs_response: bool,
    /// Round-trip time statistics of reads from the peer; `None` before the first sample.
    rtt: Option<RttEstimate>,
    /// Number of consecutive timeouts, the last of which occurred at `timed_out_ms`.
    timeouts: u32,
    timed_out_ms: u64,
    /// The last error, set while the peer is unreachable.
    error: Option<String>,
    /// Time of the failure detector's next probe of the peer. Used only while the peer is timing out,
    /// unreachable, or unverified.
    probe_due_ms: u64,
}

/// A peer's read latency, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerLatency {
    /// Smoothed mean latency of a read.
    pub mean_us: u64,
    /// Latency above which a read from the peer is considered late, so that a hedged get also reads another
    /// replica.
    pub late_us: u64,
    /// True if a read from the peer took unusually long, and no read has completed since.
    pub is_late: bool,
}

/// Smoothed round-trip time and its mean deviation, in microseconds, computed as in TCP.
#[derive(Clone, Copy, Debug)]
struct RttEstimate {
    mean_us: u64,
    deviation_us: u64,
    /// Time of the latest round-trip sample, in monotonic milliseconds.
    last_ms: u64,
    /// True if a read from the peer has taken unusually long since the latest round-trip sample.
    is_late: bool,
}

impl RttEstimate {
    fn late_us(self) -> u64 {
        self.mean_us + 4 * self.deviation_us
    }

    fn with_sample(rtt: Option<Self>, rtt_us: u64, last_ms: u64) -> Self {
        let Some(Self {
            mean_us,
            deviation_us,
            ..
        }) = rtt
        else {
            return Self {
                mean_us: rtt_us,
                deviation_us: rtt_us / 2,
                last_ms,
                is_late: false,
            };
        };
        Self {
            mean_us: (7 * mean_us + rtt_us) / 8,
            deviation_us: (3 * deviation_us + mean_us.abs_diff(rtt_us)) / 4,
            last_ms,
            is_late: false,
        }
    }
}

impl FailureDetector {
    /// Creates a detector in which all peers count as reachable. `timeout_max_ms` is the maximum request
    /// timeout.
    pub fn new(timeout_max_ms: u64) -> Self {
        Self {
            peers: BTreeMap::new(),
            unlisted: BTreeSet::new(),
            timeout_max_ms: timeout_max_ms.max(1),
        }
    }

    /// Records that a request sent at `started_ms` received a response at `now_ms`. Application errors count
    /// as responses.
    pub fn on_response(&mut self, member: &MemberId, started_ms: u64, now_ms: u64) {
        debug_assert!(started_ms <= now_ms, "a request ends after its start");
        let peer = self.peer(member);
        peer.last_response_ms = peer.last_response_ms.max(Some(now_ms));
        peer.error = None;
        peer.timeouts = 0;
    }

    /// Records the round-trip time of a single-record read from a peer, whose response arrived at `now_ms`.
    pub fn record_round_trip(&mut self, member: &MemberId, rtt_us: u64, now_ms: u64) {
        let peer = self.peer(member);
        peer.rtt = Some(RttEstimate::with_sample(peer.rtt, rtt_us, now_ms));
    }

    /// Records that a single-record read from a peer is taking unusually long. Hedged gets prefer other
    /// replicas until the next read from the peer completes.
    pub fn on_late_read(&mut self, member: &MemberId) {
        if let Some(rtt) = self.peers.get_mut(member).and_then(|peer| peer.rtt.as_mut()) {
            rtt.is_late = true;
        }
    }

    /// Records that a request sent at `started_ms` had received no response by `now_ms`.
    ///
    /// A refused connection or a third consecutive timeout makes the peer unreachable. The failure is ignored
    /// if the peer has responded to any request since `started_ms`. Timeouts of concurrent requests count as
    /// one, and a timeout does not count if the caller waited for less than the minimum timeout.
    pub fn on_failure(
        &mut self,
        member: &MemberId,
        cause: NoResponse,
        (started_ms, now_ms): (u64, u64),
        reason: String,
    ) {
        debug_assert!(started_ms <= now_ms, "a request ends after its start");
        let timeout_min_ms = self.timeout_max_ms / MIN_TIMEOUT_DIVISOR;
        let peer = self.peer(member);
        if peer
            .last_response_ms
            .is_some_and(|last_response_ms| last_response_ms > started_ms)
        {
            return;
        }
        let was_healthy = peer.error.is_none() && peer.timeouts == 0;
        if cause == NoResponse::TimedOut && peer.error.is_none() {
            let is_new_timeout = peer.timeouts == 0 || peer.timed_out_ms <= started_ms;
            if !is_new_timeout || now_ms - started_ms < timeout_min_ms {
                return;
            }
            peer.timeouts += 1;
            peer.timed_out_ms = now_ms;
            if was_healthy {
                // The peer may just be slow, so probe it immediately.
                peer.probe_due_ms = now_ms;
            }
            if peer.timeouts < TIMEOUTS_MAX {
                return;
            }
        } else if was_healthy {
            peer.probe_due_ms = now_ms + PROBE_INTERVAL_MS;
        }
        // A failed probe does not change the probe schedule.
        peer.error = Some(truncate_reason(reason));
    }

    /// Returns the timeout for a single-record read from the peer. It is derived from the peer's round-trip
    /// times, doubles with each consecutive timeout, and stays between half the maximum and the maximum.
    /// Without samples it is the maximum.
    ///
    /// Do not use this for writes: they wait for a disk sync, which may take much longer than recent reads.
    pub fn timeout_ms(&self, member: &MemberId) -> u64 {
        let max_ms = self.timeout_max_ms;
        let Some((rtt, timeouts)) = self
            .peers
            .get(member)
            .and_then(|peer| Some((peer.rtt?, peer.timeouts)))
        else {
            return max_ms;
        };
        let expected_ms = (rtt.mean_us + 8 * rtt.deviation_us).div_ceil(1000);
        let min_ms = (max_ms / MIN_TIMEOUT_DIVISOR).max(1);
        (expected_ms.max(min_ms) << timeouts.min(TIMEOUTS_MAX)).min(max_ms)
    }

    /// Returns the peer's recent read latency, or `None` if there was no sample within [`LATENCY_TTL_MS`]. A
    /// read counts as late at four deviations above the mean, as in TCP's retransmission timeout, so late
    /// reads are rare.
    pub fn latency(&self, member: &MemberId, now_ms: u64) -> Option<PeerLatency> {
        let rtt = self.peers.get(member)?.rtt?;
        (now_ms.saturating_sub(rtt.last_ms) <= LATENCY_TTL_MS).then_some(PeerLatency {
            mean_us: rtt.mean_us,
            late_us: rtt.late_us(),
            is_late: rtt.is_late,
        })
    }

    /// Returns the round-trip time above which a read of the peer is late, however old the samples are.
    pub fn late_after_us(&self, member: &MemberId) -> Option<u64> {
        Some(self.peers.get(member)?.rtt?.late_us())
    }

    /// Returns true unless the peer is considered down. Unknown peers count as reachable.
    pub fn is_reachable(&self, member: &MemberId) -> bool {
        self.peers.get(member).is_none_or(|peer| peer.error.is_none())
    }

    /// Returns the time since an unreachable peer's last response, or 0 for a reachable peer.
    pub fn absent_ms(&self, member: &MemberId, now_ms: u64) -> u64 {
        let peer = self.peers.get(member).filter(|peer| peer.error.is_some());
        peer.map_or(0, |peer| {
            peer.last_response_ms
                .map_or(u64::MAX, |at_ms| now_ms.saturating_sub(at_ms))
        })
    }

    /// Returns the error that made the peer unreachable, or `None` if it is reachable.
    pub fn last_error(&self, member: &MemberId) -> Option<&str> {
        self.peers.get(member)?.error.as_deref()
    }

    /// Sets the peers that no ring lists, such as removed members. Each is probed until its state is known. While
    /// unreachable, they share an average of one probe per [`PROBE_INTERVAL_MS`]. The probes never end, because
    /// a removed member that returns may know no current member, and must still receive the ring.
    pub fn set_unlisted(&mut self, unlisted: BTreeSet<MemberId>) {
        for member in self.unlisted.symmetric_difference(&unlisted) {
            self.peers.entry(member.clone()).or_default().probe_due_ms = 0;
        }
        self.unlisted = unlisted;
    }

    /// Returns true if the peer has shown no [activity](Self::on_peer_activity) for a minute.
    pub fn is_silent(&self, member: &MemberId, now_ms: u64) -> bool {
        let last_ms = self.peers.get(member).and_then(|peer| peer.last_activity_ms);
        last_ms.is_none_or(|last_ms| last_ms + SILENCE_MS <= now_ms)
    }

    /// Returns the unreachable peers that are not [unlisted](Self::set_unlisted), in ascending order of ID.
    pub fn unreachable(&self) -> impl Iterator<Item = &MemberId> {
        self.peers
            .iter()
            .filter(move |(member, peer)| peer.error.is_some() && !self.unlisted.contains(*member))
            .map(|(member, _)| member)
    }

    /// Records indirect evidence that the peer is running, such as a request from it or gossip about it. This
    /// does not make the peer reachable, but a peer that is unreachable or timing out becomes due for a probe
    /// immediately.
    pub fn on_peer_activity(&mut self, member: &MemberId, now_ms: u64) {
        if let Some(peer) = self.peers.get_mut(member) {
            peer.probe_due_ms = peer.probe_due_ms.min(now_ms);
            peer.last_activity_ms = Some(now_ms);
        }
    }

    /// Records a request from the peer, which also counts as [activity](Self::on_peer_activity).
    pub fn on_request(&mut self, member: &MemberId, now_ms: u64) {
        if let Some(peer) = self.peers.get_mut(member) {
            peer.has_connected = true;
        }
        self.on_peer_activity(member, now_ms);
    }

    /// Returns true if the peer has sent a [request](Self::on_request) to this process, and can therefore connect
    /// to it.
    pub fn has_connected(&self, member: &MemberId) -> bool {
        self.peers.get(member).is_some_and(|peer| peer.has_connected)
    }

    /// Returns true if the peer has responded to this process. Otherwise makes it due for probes until it has.
    pub fn verify(&mut self, member: &MemberId) -> bool {
        let peer = self.peer(member);
        peer.needs_response = true;
        peer.last_response_ms.is_some()
    }

    /// Returns the unreachable or timing-out peers that are due for a probe. Each is returned once per
    /// [`PROBE_INTERVAL_MS`], however often this is called. See also [`set_unlisted`](Self::set_unlisted).
    ///
    /// A probe should use a timeout longer than the maximum, so that a slow peer is not mistaken for a failed
    /// one.
    pub fn probes_due(&mut self, now_ms: u64) -> Vec<MemberId> {
        let mut due = Vec::new();
        for (member, peer) in &mut self.peers {
            let is_unlisted = self.unlisted.contains(member);
            let is_unverified = (is_unlisted || peer.needs_response) && peer.last_response_ms.is_none();
            let needs_probe = peer.error.is_some() || peer.timeouts > 0 || is_unverified;
            if needs_probe && peer.probe_due_ms <= now_ms {
                let intervals = if is_unlisted && peer.error.is_some() {
                    self.unlisted.len() as u64
                } else {
                    1
                };
                peer.probe_due_ms = now_ms + intervals * PROBE_INTERVAL_MS;
                due.push(member.clone());
            }
        }
        due
    }

    /// Drops the state of peers for which `keep` returns false, such as those that have left.
    pub fn retain(&mut self, keep: impl Fn(&MemberId) -> bool) {
        self.peers.retain(|member, _| keep(member));
    }

    fn peer(&mut self, member: &MemberId) -> &mut PeerHealth {
        self.peers.entry(member.clone()).or_default()
    }
}

fn truncate_reason(mut reason: String) -> String {
    if reason.len() > REASON_BYTES_MAX {
        let end = (0..=REASON_BYTES_MAX)
            .rev()
            .find(|end| reason.is_char_boundary(*end))
            .unwrap_or(0);
        reason.truncate(end);
    }
    reason
}
