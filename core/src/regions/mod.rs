//! Multi-region replication: several clusters share one database, and each serves requests alone.
//! `docs/adr/0033-regions-replicate-by-pulling.md` has the design and the safety argument.
//!
//! ```text
//!   RegionNames         the administrator's list; part of a node's configuration
//!   Roster              the database ID and the cluster behind each name; gossiped and persisted
//!   RegionProfile       both of these and the settings that must match; sent with every message
//!   check_link          decides from two profiles whether the regions may exchange data
//!   NotificationQueue   the keys that clients have written and another region has not pulled yet
//!   HeartbeatLog        paces the counter that exposes a region restored from old snapshots
//! ```

mod heartbeat;
mod link;
mod names;
mod queue;
mod roster;

pub use heartbeat::HeartbeatLog;
pub use link::{
    JoinStep, LinkProblem, LinkState, RegionProfile, check_link, check_partitions, choose_join_step,
};
pub use names::{REGION_NAME_BYTES_MAX, REGIONS_MAX, RegionListError, RegionName, RegionNames};
pub use queue::{NOTIFIED_KEYS_MAX, NotificationBatch, NotificationQueue};
pub use roster::{REGISTRATIONS_MAX, RegionStage, Registration, Roster};

#[cfg(test)]
mod tests;
