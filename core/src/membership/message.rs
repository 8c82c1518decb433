//! The messages that two nodes exchange when they gossip; see [`view`](super::view).

use bytes::Bytes;

use super::entry::MemberEntry;
use super::history::HistoryClaim;
use super::log::LogEntry;
use super::policies::{PoliciesDigest, PolicyEntry};
use crate::ring::Ring;
use crate::types::{ClusterId, Incarnation, MemberId};

/// Maximum number of member entries in one gossip message (delta), about 1 MB. The rest are sent in the next
/// round.
pub const DELTA_ENTRIES_MAX: usize = 1024;

/// The version of a member's gossip entry, sent in a digest so that peers can tell whose copy is newer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberDigest {
    pub member: MemberId,
    pub incarnation: Incarnation,
    /// The entry's version within the incarnation.
    pub version: u64,
}

/// Identifies and orders rings. The higher version wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RingVersion {
    pub epoch: u64,
    pub hash: u64,
}

/// The first message of a gossip exchange: a summary of a node's membership view, with versions and hashes in
/// place of the contents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ViewDigest {
    /// The sender's cluster.
    pub cluster: ClusterId,
    /// The version of the gossip entry of each known member.
    pub members: Vec<MemberDigest>,
    /// The version of the ring that is in effect on the gossip sender, or `None` if the node has no ring.
    pub ring: Option<RingVersion>,
    /// The [`NextRings::hash`](crate::transition::NextRings::hash) of the gossip sender's ring transition
    /// state (proposed rings and their progress); 0 if there is none.
    pub next_rings: u64,
    /// The versions of the rings in the sender's membership log, in ascending order. A
    /// [compact digest](super::View::compact_digest) has a hash here instead, and lists only the ring's members.
    pub log: Vec<RingVersion>,
    /// The count and hash of the gossip sender's bucket policies. `None` if the sender does not support
    /// policies.
    pub policies: Option<PoliciesDigest>,
    /// The sender's synced sequence numbers, for rollback detection. `None` if the sender does not report
    /// them.
    pub claim: Option<HistoryClaim>,
}

/// The parts of a membership view that one node sends to another by gossip.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delta {
    /// The sender's cluster.
    pub cluster: ClusterId,
    /// The member entries in this gossip message, at most [`DELTA_ENTRIES_MAX`]. The first may be an earlier
    /// entry of the receiver that contradicts its [`HistoryClaim`].
    pub members: Vec<MemberEntry>,
    /// The encoded ring that is in effect on the gossip sender. `None` if the message does not include the
    /// ring.
    pub ring: Option<Bytes>,
    /// The gossip sender's ring transition state (proposed rings and their progress), as encoded
    /// [`NextRings`](crate::transition::NextRings).
    pub next_rings: Option<Bytes>,
    /// Membership log entries, newest first, limited by
    /// [`DELTA_LOG_MEMBERS_MAX`](super::log::DELTA_LOG_MEMBERS_MAX).
    pub log: Vec<LogEntry>,
    /// All of the gossip sender's bucket policies and cluster settings, by name. Empty if the message does
    /// not include them.
    pub policies: Vec<(String, PolicyEntry)>,
}

impl Delta {
    /// Removes the entries of `member` from this gossip message and returns them as a separate delta, or
    /// `None` if there are none.
    pub fn take_member(&mut self, member: &MemberId) -> Option<Self> {
        let members: Vec<_> = self
            .members
            .extract_if(.., |entry| entry.member == *member)
            .collect();
        (!members.is_empty()).then(|| Self {
            cluster: self.cluster,
            members,
            ring: None,
            next_rings: None,
            log: Vec::new(),
            policies: Vec::new(),
        })
    }
}

/// A gossip request for the parts of a peer's membership view that the sender lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeltaRequest {
    /// Members whose entries are requested; at most [`DELTA_ENTRIES_MAX`].
    pub members: Vec<MemberId>,
    /// True to request the gossip peer's current ring and its ring transition state.
    pub ring: bool,
    /// The requested membership log entries, in ascending order.
    pub log: Vec<RingVersion>,
    /// True to request all of the gossip peer's bucket policies and cluster settings.
    pub policies: bool,
}

/// The reply to a gossip digest: the membership state that its sender lacks, and a request for the reverse.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DigestReply {
    /// The state that is newer on the replying node.
    pub delta: Delta,
    /// A request for the state that is newer on the digest's sender.
    pub wanted: DeltaRequest,
}

impl From<&Ring> for RingVersion {
    fn from(ring: &Ring) -> Self {
        Self {
            epoch: ring.epoch(),
            hash: ring.hash(),
        }
    }
}

impl From<&MemberEntry> for MemberDigest {
    fn from(entry: &MemberEntry) -> Self {
        Self {
            member: entry.member.clone(),
            incarnation: entry.incarnation,
            version: entry.version,
        }
    }
}
