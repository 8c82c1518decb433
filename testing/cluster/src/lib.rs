//! Starts clusters of real nodes for tests. The wait helpers are in `dynamo-test-support`.
//!
//! - [`in_process`]: nodes in the test's process, for tests that configure a node's internals.
//! - [`ProcessCluster`]: `dynamo-node` processes, which can be killed and paused.
//! - [`writers`]: a write load whose history is checked afterwards.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a panic fails the test")]

pub mod in_process;

mod processes;

pub mod writers;

use dynamo_local::Addresses;
use dynamo_test_support::free_address;

pub use processes::{
    ProcessCluster, StandaloneNode, binary, client, http_get, lock_exclusive, peak_kib, reserve_ring_ports,
    ring_settings, set_node_config, temp_dir, wait_for_hint_delivery,
};

/// Returns new loopback addresses for one node, which are reserved until this process exits.
pub fn free_addresses() -> Addresses {
    Addresses {
        client: free_address(),
        peer: free_address(),
        admin: free_address(),
        http: free_address(),
    }
}
