//! A Dynamo storage node: tokio, tonic and RocksDB around the protocol of [`dynamo_core`].
//!
//! ```text
//!   clients ─▶ grpc::kv ───▶ request (drives the core's machines) ─▶ peers ─▶ other nodes
//!   peers ───▶ request::replica ─▶ storage::writer ─▶ RocksDB
//!   peers ───▶ grpc::peer (gossip, exchanges, forwarded writes)
//!   admins ──▶ grpc::admin ▶ membership ◀─▶ tasks (gossip, probes)
//!   kubelet ─▶ telemetry::http ◀── browsers: see
//! ```
//!
//! Modules in reading order: [`config`]; `clock`; `faults`, on demand; `failure`, what clients are told;
//! [`storage`] and [`durable`], what survives a restart; [`Host`], what the node runs on; `messages`;
//! `membership`, the node's identity and the members that it knows; `peers`; `node`, its parts; `gate`, which
//! peers it serves; `home`, whether it speaks for its member; `lives`; `request`; `watch`; `background`;
//! `admin`; `grpc`; `web`, HTTP for clients; `tasks`; `policies`; `telemetry`; `see`, the page for people;
//! `security`, who may do what; `server`, the order of start and stop.

pub mod config;

mod clock;

mod failure;

mod faults;

pub mod storage;

pub mod durable;

mod messages;

mod membership;

mod node;

mod peers;

mod gate;

mod home;

mod lives;

mod request;

mod watch;

mod background;

mod admin;

mod grpc;

mod web;

mod tasks;

mod policies;

mod telemetry;

mod see;

mod net;

mod security;

mod host;

mod server;

pub use clock::{Simulated, simulate};
pub use config::{Config, Flags};
pub use host::{Host, Machine, Stores};
pub use server::{End, Running, run, start, start_on};
pub use telemetry::{init_logging, traces::init_traces};
