//! Generates the pages of `docs/reference/`, and checks that the committed pages match. `make reference`
//! rewrites them. The tests need the workspace's binaries, but no Kubernetes cluster.

mod cli;
mod crds;
mod errors;
mod markdown;
mod metrics;
mod source;
