//! The protocol logic of a Dynamo node, as sans-I/O state machines and pure functions: no I/O, no clock, no
//! randomness, no threads.
//!
//! A runtime (the *shell*) drives this crate: either the node's tokio process or the simulator. The shell
//! passes in the time, random numbers and incoming events, and executes the returned effects.
//!
//! ```text
//!              events                                      effects
//!   client ──▶ request ──▶ ┌─────────────────────────┐ ──▶ write locally, send to a peer
//!   peer   ──▶ reply   ──▶ │ coordinator  put, get   │ ──▶ reply to the client
//!   disk   ──▶ done    ──▶ │ replica      merge      │ ──▶ record to store
//!   timer  ──▶ now     ──▶ │ membership   gossip     │ ──▶ digest, delta, probe
//!                          └─────────────────────────┘
//!                 placement: ring (a value)   success criteria: quorum (a value)
//! ```
//!
//! Modules in reading order (§ marks refer to sections of the Dynamo paper, SOSP 2007):
//!
//! - [`types`]: shared identifiers.
//! - [`version`]: vector clocks and siblings (§4.4).
//! - [`replica`]: applying a write to one record on one node.
//! - [`bucket`] and [`crdt`]: bucket policies and convergent data types.
//! - [`visibility`]: the client-visible view of a record.
//! - [`ring`]: consistent hashing and preference lists (§4.2, §4.3, §6.2).
//! - [`quorum`]: N, R and W (§4.5).
//! - [`coordinator`]: the state machines for gets and puts (§4.5, §5).
//! - [`retry`] and [`transit`]: applying a retried write once, and detecting a delayed attempt.
//! - [`conditional`]: linearizable conditional writes (compare-and-set).
//! - [`health`]: a member's conditions, and what it may be used for in each.
//! - [`availability`]: determining which partitions are readable and writable.
//! - [`anti_entropy`]: Merkle trees and replica synchronization (§4.7).
//! - [`trust`] and [`recovery`]: detecting that the local store may have lost writes, and recovering them.
//! - [`restore`]: the atomic commit protocol that restores a backup.
//! - [`gc`]: tombstone garbage collection.
//! - [`admission`] and [`overload`]: admission control and load shedding (§6.5).
//! - [`disk`]: the free disk space that writes require.
//! - [`listing`] and [`watch`]: key listings and watches.
//! - [`membership`]: gossip and failure detection (§4.8).
//! - [`transition`]: ring transitions, for adding and removing members (§4.9).
//! - [`formats`]: format compatibility during a rolling upgrade.
//! - [`regions`]: replication between the clusters of several regions.
//! - [`patch`]: binary patches between versions of a large record.
//! - [`access`]: authorization of clients and peers.
//! - [`text`]: the characters to escape in untrusted text.
//! - [`splitmix`]: a seeded random number generator.

pub mod types;

pub mod version;

pub mod replica;

pub mod ring;

pub mod bucket;

pub mod crdt;

pub mod visibility;

pub mod quorum;

pub mod coordinator;

pub mod cluster_clock;

pub mod retry;

pub mod transit;

pub mod conditional;

pub mod availability;

pub mod anti_entropy;

pub mod recovery;

pub mod restore;

pub mod health;

pub mod trust;

pub mod gc;

pub mod admission;

pub mod overload;

pub mod disk;

pub mod listing;

pub mod watch;

pub mod membership;

pub mod transition;

pub mod formats;

pub mod regions;

pub mod patch;

pub mod access;

pub mod text;

pub mod wire;

pub mod splitmix;

mod mutants;

#[doc(hidden)]
pub use mutants::is_mutant;
