//! A Dynamo storage node: runs the protocol of [`dynamo_core`] on tokio, tonic and RocksDB.
//!
//! ```text
//!   clients ─▶ grpc::kv ───▶ request (drives the core's state machines) ─▶ peers ─▶ other nodes
//!   peers ───▶ request::replica ─▶ storage::writer ─▶ RocksDB
//!   peers ───▶ grpc::peer (gossip, anti-entropy, forwarded writes)
//!   admins ──▶ grpc::admin ▶ membership ◀─▶ tasks (gossip, probes)
//!   kubelet ─▶ telemetry::http ◀── browsers: ui
//! ```
//!
//! `docs/architecture.md` describes each module.

pub mod config;

mod clock;

mod failure;

mod limit;

mod faults;

pub mod storage;

pub mod durable;

mod messages;

mod membership;

mod node;

mod peers;

mod peer_check;

mod copy_check;

mod rollback;

mod request;

mod watch;

mod background;

mod admin;

mod grpc;

mod web;

mod tasks;

mod policies;

mod telemetry;

mod ui;

mod net;

mod security;

mod host;

mod server;

pub use clock::{Simulated, simulate};
pub use config::{Config, Flags};
pub use host::{Host, Machine, Stores};
pub use server::{End, RunningNode, run, start, start_on};
pub use telemetry::{init_logging, traces::init_traces};
