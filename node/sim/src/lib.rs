//! Whole clusters of the shipped node in one thread and in simulated time, from one seed.
//!
//! ```text
//!   seed ─▶ knobs, plan of faults
//!             │
//!   world ◀───┘  phases, faults, an administrator
//!     ├ clients ── gRPC ──▶ dynamo_node ◀──▶ dynamo_node     on the simulated host: network, disks, clocks
//!     │    │                    │ every name given, every batch written
//!     │    ▼                    ▼
//!     └ oracle: the ledger of what truly happened ─▶ invariants
//! ```
//!
//! `docs/simulation.md` says how to use it. Modules in reading order: [`host`], [`knobs`], [`nemesis`], [`world`],
//! [`clients`], [`ledger`], [`oracle`], [`invariants`].

pub mod clients;
pub mod data_types;
pub mod host;
pub mod invariants;
pub mod job;
pub mod keys;
pub mod knobs;
pub mod ledger;
pub mod nemesis;
pub mod operations;
pub mod oracle;
pub mod report;
pub mod rng;
pub mod shrink;
pub mod world;

pub use job::Job;
pub use knobs::Knobs;
pub use report::Report;

/// Index of a node. Node `i` is the member `n{i}`, on the host's computer `i + 1`.
pub type NodeIx = usize;
