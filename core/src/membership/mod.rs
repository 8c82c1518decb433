//! Cluster membership: each node's view of the members, the gossip protocol that spreads it, and failure
//! detection. Paper: §4.8.
//!
//! ```text
//!   every second:  Gossip ─▶ target ─▶ digest ───────────────▶ reply ─┐
//!                                       merge ◀── delta, wanted ◀─────┘
//!                                       delta_for(wanted) ──▶ merge
//!   every reply:   FailureDetector: tracks which peers respond to this node; never gossiped
//! ```
//!
//! Modules in reading order:
//!
//! - [`entry`]: the state that a member announces about itself
//! - [`log`]: the history of rings
//! - [`policies`]: bucket policies and cluster-wide settings
//! - [`message`]: the gossip messages
//! - [`view`]: one node's complete membership state, including the ring
//! - [`history`]: detection of rolled-back volumes
//! - [`copy_check`]: detection of copied volumes that run alongside the original
//! - [`gossip`]: selection of the gossip partner
//! - [`detector`]: the failure detector and peer latency
//! - [`locations`]: the members' IP addresses, for when DNS fails
//!
//! Only an administrator changes the membership, by creating a ring with a higher epoch, which gossip then
//! spreads. A crash does not change the membership (§4.8.1).

mod codec;

mod past_incarnations;

pub mod entry;

pub mod log;

pub mod policies;

mod buckets;

mod regions;

mod policy_edits;

mod limits;

pub mod message;

pub mod view;

pub mod history;

pub mod copy_check;

pub mod gossip;

pub mod detector;

pub mod locations;

pub use copy_check::{ProbeResult, RelocationCheck, RelocationVerdict};
pub use detector::{FailureDetector, NoResponse, PeerLatency};
pub use entry::{EntryError, MemberEntry};
pub use gossip::{Gossip, GossipPartner};
pub use history::{Announcer, HistoryClaim, IncarnationProgress, SelfHistory};
pub use log::LogEntry;
pub use message::{Delta, DeltaRequest, DigestReply, MemberDigest, RingVersion, ViewDigest};
pub use policies::{FORMATS_NAME, PoliciesDigest, PolicyEntry, PolicyEntryError};
pub use view::{DeltaRejection, View, ViewChanges};
