//! The protocol of a Dynamo node as plain values and step functions: no I/O, no clock, no randomness, no
//! threads.
//!
//! A *shell* drives it: the node's tokio process, or the simulator. The shell passes in time, random numbers
//! and everything that arrives, and carries out the effects that come back.
//!
//! ```text
//!              events                                      effects
//!   client ──▶ request ──▶ ┌────────────────────────┐ ──▶ write locally, send to a peer
//!   peer   ──▶ reply   ──▶ │ coordinator  put, get   │ ──▶ reply to the client
//!   disk   ──▶ done    ──▶ │ replica      merge      │ ──▶ record to store
//!   timer  ──▶ now     ──▶ │ membership   gossip     │ ──▶ digest, delta, probe
//!                          └────────────────────────┘
//!                 placed by: ring (a value)   decided by: quorum (a value)
//! ```
//!
//! Modules in reading order: [`types`]; [`version`] (§4.4); [`replica`], what one node does to one record;
//! [`reading`], what a get shows of a record; [`ring`] (§4.2, §4.3, §6.2); [`quorum`] (§4.5); [`coordinator`]
//! (§4.5, §5); [`trust`], how far a node believes its own store; [`admission`] and [`overload`] (§6.5);
//! [`listing`]; [`watch`]; [`membership`] (§4.8); [`formats`], what nodes may write while two releases run in
//! one cluster; [`access`], who may do what. The § marks are sections of the Dynamo paper (SOSP 2007).

pub mod types;

pub mod version;

pub mod replica;

pub mod ring;

pub mod bucket;

pub mod crdt;

pub mod reading;

pub mod quorum;

pub mod coordinator;

pub mod conditional;

pub mod availability;

pub mod entropy;

pub mod recovery;

pub mod trust;

pub mod reap;

pub mod admission;

pub mod overload;

pub mod listing;

pub mod watch;

pub mod membership;

pub mod transition;

pub mod formats;

pub mod access;

pub mod wire;
