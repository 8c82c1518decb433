//! Multi-region replication: several clusters share one database, and each serves requests alone.
//! `docs/adr/0033-regions-replicate-by-pulling.md` has the design and the safety argument.
//!
//! ```text
//!   RegionNames         the administrator's list; part of a node's configuration
//!   Roster              the database ID and the cluster behind each name; gossiped and persisted
//!   RegionProfile       both of these and the settings that must match; sent with every message
//!   check_link          decides from two profiles whether the regions may exchange data
//!   NotificationQueue   the keys that clients have written and another region has not pulled yet
//!   WatermarkTracker    proves the time before which this region has all writes of another region
//!   FetchWindow         adapts the number of concurrent fetches to the link
//!   HeartbeatLog        paces the counter that exposes a region restored from old snapshots
//! ```

mod evidence;
mod heartbeat;
mod link;
mod names;
mod queue;
mod roster;
mod watermark;
mod window;

pub use evidence::{ReceiverState, SourceReport, SourceSurvey, WatermarkCheckpoint};
pub use heartbeat::HeartbeatLog;
pub use link::{
    JoinStep, LinkProblem, LinkState, REGION_PROTOCOL, RegionProfile, check_link, check_partitions,
    check_value_limits, choose_join_step,
};
pub use names::{REGION_NAME_BYTES_MAX, REGIONS_MAX, RegionListError, RegionName, RegionNames};
pub use queue::{
    Delivery, NOTIFIED_KEYS_MAX, NotificationBatch, NotificationQueue, QueueProgress, QueuedKey,
};
pub use roster::{REGISTRATIONS_MAX, RegionStage, Registration, Roster};
pub use watermark::{RegionWitness, RepairPass, WatermarkTracker};
pub use window::{FETCHES_MAX, FetchWindow};

#[cfg(test)]
mod tests;
