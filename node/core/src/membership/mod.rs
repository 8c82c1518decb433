//! The members of the cluster, as one node knows them and tells others.
//!
//! ```text
//!   every second:  Gossip ─▶ target ─▶ digest ──────────────▶ answer ─┐
//!                                       merge ◀── delta, wanted ◀─────┘
//!                                       delta_for(wanted) ──▶ merge
//!   every reply:   Detector: which peers answer this node; it does not tell others
//! ```
//!
//! Modules in reading order: [`entry`], what a member says about itself; [`log`], the rings so far;
//! [`policies`], settings of the cluster; [`message`], what two nodes send each other; [`view`], everything
//! that one node knows, with the ring; [`history`], which finds volumes that were put back to an older state;
//! [`copy_check`], which finds copies that run beside the original; [`gossip`], which peer to talk to;
//! [`detector`], which peers answer, and how fast; [`admission`], from which members a node takes data.
//! Paper: §4.8.
//!
//! Only an administrator changes the membership, by creating a ring with a larger epoch. Gossip spreads it. A
//! crash changes nothing here (§4.8.1).

mod codec;

mod displaced;

pub mod entry;

pub mod log;

pub mod policies;

mod buckets;

pub mod message;

pub mod view;

pub mod history;

pub mod copy_check;

pub mod gossip;

pub mod detector;

pub use copy_check::{Move, MoveVerdict, ProbeResult};
pub use detector::{Detector, PeerLatency, Silence};
pub use entry::{EntryError, MemberEntry};
pub use gossip::{Gossip, GossipPartner};
pub use history::{Announcer, Claim, LifeEntry, SelfHistory};
pub use log::LogEntry;
pub use message::{Delta, DeltaRequest, DigestReply, MemberDigest, RingVersion, ViewDigest};
pub use policies::{FORMATS_NAME, PoliciesDigest, PolicyEntry, PolicyEntryError};
pub use view::{Changes, DeltaRefusal, View};
