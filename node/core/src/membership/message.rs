//! The messages that two nodes exchange when they gossip; see [`view`](super::view).

use bytes::Bytes;

use super::entry::MemberEntry;
use super::history::Claim;
use super::log::LogEntry;
use super::policies::{PoliciesDigest, PolicyEntry};
use crate::ring::Ring;
use crate::types::{ClusterId, Incarnation, MemberId};

/// Most entries of one delta, about 1 MB; what is left over comes with the next round.
pub const DELTA_ENTRIES_MAX: usize = 1024;

/// How new a member's statement is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberDigest {
    pub member: MemberId,
    pub incarnation: Incarnation,
    /// Which statement of that life.
    pub version: u64,
}

/// Which ring; the larger wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RingVersion {
    pub epoch: u64,
    pub hash: u64,
}

/// What a node knows, without the contents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ViewDigest {
    /// The sender's cluster.
    pub cluster: ClusterId,
    /// One for each member.
    pub members: Vec<MemberDigest>,
    /// Absent while the node has no ring.
    pub ring: Option<RingVersion>,
    /// Of the rings that are to follow it: [`NextRings::hash`](crate::transition::NextRings::hash).
    pub followers: u64,
    /// The rings of its log, ascending.
    pub log: Vec<RingVersion>,
    /// Absent if the sender knows nothing of policies.
    pub policies: Option<PoliciesDigest>,
    /// How far the sender can account for its own lives; absent if it does not say.
    pub claim: Option<Claim>,
}

/// Contents for another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delta {
    /// The sender's cluster.
    pub cluster: ClusterId,
    /// At most [`DELTA_ENTRIES_MAX`]; the first may be one about the receiver's own past that contradicts its claim.
    pub members: Vec<MemberEntry>,
    /// The encoded base ring.
    pub ring: Option<Bytes>,
    /// What follows it: encoded [`NextRings`](crate::transition::NextRings).
    pub followers: Option<Bytes>,
    /// Rings of the log, newest first, as many as [`DELTA_LOG_MEMBERS_MAX`](super::log::DELTA_LOG_MEMBERS_MAX) allows.
    pub log: Vec<LogEntry>,
    /// All policies with their names, or none.
    pub policies: Vec<(String, PolicyEntry)>,
}

impl Delta {
    /// Takes the entries of one member out, as a delta of their own; `None` if there are none.
    pub fn take_member(&mut self, member: &MemberId) -> Option<Self> {
        let members: Vec<_> = self
            .members
            .extract_if(.., |entry| entry.member == *member)
            .collect();
        (!members.is_empty()).then(|| Self {
            cluster: self.cluster,
            members,
            ring: None,
            followers: None,
            log: Vec::new(),
            policies: Vec::new(),
        })
    }
}

/// What a node lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeltaRequest {
    /// At most [`DELTA_ENTRIES_MAX`].
    pub members: Vec<MemberId>,
    /// The base ring and what follows it, too.
    pub ring: bool,
    /// These rings of the log, ascending.
    pub log: Vec<RingVersion>,
    /// All policies too.
    pub policies: bool,
}

/// The reply to a digest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DigestReply {
    /// What this node knows better.
    pub delta: Delta,
    /// What the other knows better.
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
