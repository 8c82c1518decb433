//! Checks of the repository, which need no Kubernetes cluster. Only `reference::metrics` depends on timing,
//! because it starts nodes.

#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used, reason = "tests")]

mod layers;
mod reference;
mod tidy;
