//! Runs rings of real `dynamo-node` processes on loopback, for trying Dynamo out (`make run`), for tests that
//! kill and pause processes, and for benchmarks.
//!
//! ```no_run
//! # async fn demo() -> Result<(), dynamo_local::Error> {
//! use dynamo_local::{LocalRing, Settings, find_binary};
//!
//! let settings = Settings::new("/tmp/ring", find_binary("dynamo-node", None)?);
//! let mut ring = LocalRing::start(settings).await?;
//! println!("endpoints: {}", ring.endpoints().join(","));
//! ring.kill("zone-a").await?;
//! ring.start_nodes("zone-a").await?;
//! ring.stop("all").await?;
//! # Ok(()) }
//! ```
//!
//! Modules in reading order:
//!
//! - `layout`, `ports`, `directory`: node and zone counts, port allocation, and the ring's persistent state.
//! - `process`, `watchdog`: a child process, and cleanup of children if the parent is killed.
//! - `admin`: calls to a node's admin API.
//! - [`certificates`], `tls`: TLS setup.
//! - `settings`, `node`, `ring`: [`LocalRing`] and its parts.
//! - `forwarder`, [`regions`]: several rings as linked regions.

mod layout;

mod ports;

mod directory;

mod process;

mod watchdog;

mod admin;

pub mod certificates;

mod tls;

mod settings;

mod node;

mod ring;

mod forwarder;

pub mod regions;

mod error;

pub use error::Error;
pub use layout::{Layout, LayoutError, PlannedMember, RequestedLayout};
pub use node::{Node, ProcessState};
pub use ports::{Addresses, PortError};
pub use process::wait_until_paused;
pub use ring::LocalRing;
pub use settings::{NetworkLocation, Settings, find_binary};
