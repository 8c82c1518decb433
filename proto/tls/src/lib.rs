//! How the programs of a cluster prove who they are to each other: certificates, tokens and grants, as files.
//!
//! Modules in reading order: [`files`] reads a folder whole; [`nodes`] is the folder that tells the nodes, on
//! Kubernetes a Secret that the operator writes, and [`Loaded`] what a node makes of it; [`Credentials`] is
//! the folder of a client. All speak TLS 1.3, and nothing older.
#![warn(missing_docs)]

pub mod files;

pub mod nodes;

mod config;

mod credentials;

mod loaded;

pub use config::{Refusal, connect, connect_judged, refusal};
pub use credentials::{Credentials, FOLDER};
pub use loaded::{Loaded, Signer};
pub use rustls;
pub use tokio_rustls;

/// Why a folder cannot be used. Nothing secret stands in it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{file}: {why}")]
pub struct Unusable {
    /// A file, or the folder.
    pub file: String,
    /// What is wrong with it.
    pub why: String,
}

impl Unusable {
    #[expect(clippy::needless_pass_by_value, reason = "errors are at hand as values")]
    fn new(file: impl Into<String>, why: impl ToString) -> Self {
        Self {
            file: file.into(),
            why: why.to_string(),
        }
    }
}
