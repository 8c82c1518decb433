//! Repository checks that the compiler and lints cannot make. Only `reference::metrics` depends on timing,
//! because it starts nodes.

#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used, reason = "tests")]

mod cargo;
mod dependencies;
mod docs;
mod files;
mod layers;
mod reference;
mod sources;
mod test_suite;
