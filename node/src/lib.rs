//! A Dynamo storage node: runs the protocol of [`dynamo_core`] on tokio, tonic and RocksDB.
//!
//! The modules are layers, declared below from the bottom up. A module imports only from those before it.
//!
//! ```text
//!   server                startup, shutdown and wiring
//!   api                   gRPC, HTTP, admin, the web page, health; requests from peers
//!   maintenance, watch    hinted handoff, anti-entropy, rebalancing, tombstone GC, recovery; change feeds
//!   coordinator           gets, puts, conditional writes and listings
//!   gossip                gossip exchanges, bucket policies, detection of copied volumes
//!   replica               the local records, and whether they can be trusted
//!   cluster               membership, rings, connections to peers
//!   dynamo_storage        RocksDB, group commit, hints, Merkle trees, the key index
//! ```

// Utilities that every layer may use.
mod limit;

pub mod config;

mod failure;

mod deadline;

mod messages;

mod faults;

mod telemetry;

mod security;

mod net;

mod memory;

mod host;

mod process;

mod throttle;

// The layers.
mod cluster;

mod replica;

mod gossip;

mod coordinator;

mod maintenance;

mod watch;

mod api;

mod server;

pub use cluster::releases::{OutdatedMembers, ReleaseTooOld};
pub use config::{Config, Flags};
pub use dynamo_clock::{SimulatedClock, simulate};
pub use dynamo_tls::regions::{ListedRegion, RegionList};
pub use host::{Host, Machine, Stores};
pub use process::supervisor::TaskFailure;
pub use server::{ExitReason, RunningNode, run, start, start_on};
pub use telemetry::{init_logging, traces::init_traces};
