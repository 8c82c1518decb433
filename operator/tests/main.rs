//! The operator's deterministic tests. `api_server` is a separate executable, because it needs a real API
//! server.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::large_futures,
    reason = "tests fail by panicking, and future sizes do not matter"
)]

mod chart;
mod crd;
mod simulated;
