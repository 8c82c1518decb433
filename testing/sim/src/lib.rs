//! A deterministic simulator that runs whole clusters of the production node in one thread and in simulated
//! time. One seed determines the entire run.
//!
//! ```text
//!   seed ─▶ knobs, fault plan
//!             │
//!   world ◀───┘  phases, faults, admin operations
//!     ├ clients ── gRPC ──▶ dynamo_node ◀──▶ dynamo_node     simulated network, disks and clocks
//!     │    │                    │ every dot assigned, every batch written
//!     │    ▼                    ▼
//!     └ oracle: ground-truth ledger of all writes ─▶ invariants
//! ```
//!
//! See `docs/simulation.md` for usage. Modules in reading order: [`host`], [`knobs`], [`features`],
//! [`regions`], [`nemesis`], [`fault_model`], [`world`], [`clients`], [`ledger`], [`register`],
//! [`mixed_history`], [`oracle`], [`invariants`].

pub mod clients;
pub mod data_types;
pub mod fault_model;
pub mod features;
pub mod host;
pub mod invariants;
pub mod job;
pub mod keys;
pub mod knobs;
pub mod ledger;
pub mod mixed_history;
pub mod nemesis;
pub mod operations;
pub mod oracle;
pub mod regions;
pub mod register;
pub mod report;
pub mod rng;
pub mod shrink;
pub mod world;

pub use job::Job;
pub use knobs::Knobs;
pub use report::Report;

/// The index of a node. Node `i` has the member id `n{i}` and runs on the host's computer `i + 1`.
pub type NodeIx = usize;

/// The index of a region. A run without regions has only region 0.
pub type RegionIx = usize;
