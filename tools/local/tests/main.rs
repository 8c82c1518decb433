//! Tests with node processes on loopback. All depend on timing.

#![allow(clippy::panic, clippy::unwrap_used, reason = "a panic fails the test")]

mod floods;
mod kills;
mod overload;
mod quick_start;
mod released;
mod rings;
