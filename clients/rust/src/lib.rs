#![warn(missing_docs)]
#![doc = include_str!("../README.md")]
//!
//! # How it works
//!
//! A [`Client`] caches the cluster's ring, sends each request directly to a replica of its key (paper: §6.4),
//! retries at other replicas within one deadline, and reports the outcome of a failed write. A get returns
//! *all* concurrent values and one opaque [`Context`]; the put that resolves them passes the context back
//! (§4.4).
//!
//! Every request names the client's cluster, so a node of another cluster that has taken over an address
//! rejects it. The client moves to another cluster only when all of its endpoints lead there. When nodes are
//! overloaded, the client lowers its concurrency and queues requests; see [`Builder::overload_retries`].
//!
//! Reads are coordinated by a node, or optionally by the client ([`Coordination`]). CRDTs are changed with
//! handles such as [`Client::counter`], or with [`Client::update`], and never have siblings.
//!
//! The public API is in the modules `client`, `conditional`, `update`, `handles`, `resolve`, `combined`,
//! `atomic`, `lock`, `batch`, `bulk`, `listing`, `watch`, `bucket`, `config`, `environment`, `types`, `typed`
//! and `error`. Internally, `lease` is the protocol of a lock,
//! `operation` classifies requests, `call` runs the retry loop, `round` runs one attempt
//! and its hedge, `attempts` is the retry policy, `retry_marker` marks retried writes, `limiter` bounds
//! concurrency, `routing` selects nodes, and `hedge` has the delays and the budget of hedges. `coordinate`
//! reads from replicas directly, `cache` stores metadata from responses, `nodes` tracks connections and node
//! health, `dial` connects, `credentials` loads the identity, `link` is a node's stream, `stub` sends
//! requests, `conflict_backoff` paces compare-and-swap loops, `binding` decides which cluster the client
//! uses, and `background` runs the periodic tasks.

mod client;

mod conditional;

mod update;

mod handles;

mod resolve;

mod combined;

mod atomic;

mod conflict_backoff;

mod lock;

mod lease;

mod bucket;

mod batch;

mod bulk;

mod listing;

mod watch;

mod config;

mod environment;

mod credentials;

mod types;

mod typed;

mod ttl;

mod error;

mod call;

mod operation;

mod round;

mod attempts;

mod retry_marker;

mod limiter;

mod status;

mod routing;

mod binding;

mod hedge;

mod coordinate;

mod cache;

mod nodes;

mod dial;

mod location;

mod stub;

mod link;

mod background;

pub use batch::PutEntry;
pub use bucket::Conflict;
pub use bulk::KeyError;
pub use cache::Stats;
pub use client::Client;
pub use config::{Builder, Coordination};
/// For `dynamoctl`, which also connects to the nodes' admin ports.
#[doc(hidden)]
pub use dial::{Connection, Dial, Tunnel};
pub use error::{CurrentState, Detail, Error, Outcome, There};
pub use handles::{CounterHandle, FlagHandle, MapHandle, RegisterHandle, SetHandle, WindowCount};
pub use listing::{KeyFound, KeyPage, ListOptions};
pub use lock::LockGuard;
pub use resolve::ResolveOptions;
pub use routing::ClientStatus;
pub use typed::{MapValue, Typed};
pub use types::{Context, Found, Info, OpId, Quorums, ReadOptions, Replicas, Value, WriteOptions, Written};
pub use update::{MapUpdate, Update, Updated};
pub use watch::{Change, Coverage, Heard, Watch};
