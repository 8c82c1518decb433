#![warn(missing_docs)]
#![doc = include_str!("../README.md")]
//!
//! # How it works
//!
//! A [`Client`] keeps the cluster's ring, sends each request straight to a replica of its key (paper: §6.4), retries on
//! other replicas within one deadline, and reports truthfully what became of a write.
//! A get returns *all* causally unrelated values and one opaque [`Context`]; the put that resolves them passes it back (§4.4).
//!
//! A client belongs to the cluster whose ring it learns first: a node of another one that has got a member's address gets
//! none of its requests. What overloaded nodes refuse is tried again for a fifth of the operations, and fails otherwise.
//!
//! Reads are coordinated by a node, or by the client itself if it is told so ([`Coordination`]). Values of data types
//! are updated by [`Client::update`] and never have siblings.
//!
//! Modules in reading order: [`Client`] (`client`, `conditional`, `update`, `resolve`, `batch`, `listing`, `watch`, `bucket`),
//! its [`Builder`] (`config`), values (`types`, `typed`), [`Error`] (`error`); then the machinery: `call` carries an
//! operation to its end, `attempts` decides whether and when to try again, `routing` where, `hedge` when a
//! slow node gets company; `coordinate` reads replicas without a coordinating node, `memory` keeps what was
//! learnt on the way, `nodes` one channel and the local opinion per node, `dial` how it connects,
//! `credentials` who it is, `stub` what is said on it, `background` refreshes the ring, probes nodes put
//! aside and takes up new credentials.

mod client;

mod conditional;

mod update;

mod handles;

mod resolve;

mod bucket;

mod batch;

mod many;

mod listing;

mod watch;

mod config;

mod credentials;

mod types;

mod typed;

mod ttl;

mod error;

mod call;

mod attempts;

mod limiter;

mod status;

mod routing;

mod hedge;

mod coordinate;

mod memory;

mod nodes;

mod dial;

mod stub;

mod background;

pub use batch::PutEntry;
pub use bucket::Conflict;
pub use client::Client;
pub use config::{Builder, Coordination};
/// These are for `dynamoctl`, which also speaks with the nodes' admin ports.
#[doc(hidden)]
pub use dial::{Connection, Dial, Tunnel};
pub use error::{Detail, Error, Outcome, There};
pub use handles::{CounterHandle, FlagHandle, MapHandle, RegisterHandle, SetHandle};
pub use listing::{KeyFound, KeyPage, ListOptions};
pub use many::KeyError;
pub use memory::Stats;
pub use resolve::ResolveOptions;
pub use typed::{MapValue, Typed};
pub use types::{Context, Found, Info, OpId, Quorums, ReadOptions, Replicas, Value, WriteOptions, Written};
pub use update::{MapUpdate, Update, Updated};
pub use watch::{Change, Heard, Watch};
