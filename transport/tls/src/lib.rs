//! File-based TLS and authentication configuration for nodes and clients: certificates, tokens and grants.
//!
//! Modules in reading order:
//!
//! - [`files`] reads a consistent snapshot of a directory.
//! - [`nodes`] defines the nodes' security directory, which on Kubernetes is a Secret written by the
//!   operator.
//! - [`regions`] defines the files that multi-region replication adds to that directory.
//! - [`LoadedSecurity`] is the parsed and validated form of that directory.
//! - [`Credentials`] is a client's credentials directory.
//! - [`tcp`] opens the connections over which TLS runs.
//! - [`dns`] detects the domain of the names in a Kubernetes cluster.
//!
//! Only TLS 1.3 is supported.
#![warn(missing_docs)]

pub mod dns;

pub mod files;

pub mod nodes;

pub mod regions;

pub mod tcp;

mod config;

mod credentials;

mod loaded;

pub use config::{TlsRejection, connect, connect_and_await_acceptance, find_rejection, provider};
pub use credentials::{CREDENTIALS_DIR, Credentials};
pub use loaded::{CaKind, LoadedSecurity, RegionPort};
pub use rustls;
pub use tokio_rustls;

/// An error for an unreadable or invalid security or credentials directory. It never contains secrets.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{file}: {cause}")]
pub struct SecurityFileError {
    /// The name of the offending file, or the path of the directory.
    pub file: String,
    /// The description of the problem.
    pub cause: String,
}

impl SecurityFileError {
    #[expect(clippy::needless_pass_by_value, reason = "callers pass owned errors")]
    fn new(file: impl Into<String>, cause: impl ToString) -> Self {
        Self {
            file: file.into(),
            cause: cause.to_string(),
        }
    }
}
