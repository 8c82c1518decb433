//! Errors in starting or controlling a ring.

use std::{io, path::PathBuf};

use crate::{layout::LayoutError, ports::PortError};

/// An error in starting or controlling a ring. Messages include a remedy where there is one.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The requested layout is invalid.
    #[error(transparent)]
    Layout(#[from] LayoutError),
    /// The ports for the ring's nodes could not be reserved.
    #[error(transparent)]
    Ports(#[from] PortError),
    /// A file operation failed.
    #[error("cannot {what} {}: {source}", path.display())]
    File {
        /// The operation, as a verb phrase.
        what: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// `ring.json` is corrupt or has an unsupported format version.
    #[error(
        "cannot use the ring stored in {dir}: {reason}; pass another directory with --data \
         (make run: DATA=...)",
        dir = dir.display()
    )]
    InvalidRingFile {
        /// The ring's directory.
        dir: PathBuf,
        /// The problem with the file.
        reason: String,
    },
    /// The stored ring's layout differs from the requested layout.
    #[error(
        "{dir} holds a ring of {stored}, which cannot be changed, but the flags request {differences}; omit \
         those flags, pass another directory with --data (make run: DATA=...), or delete this one with \
         `rm -r {dir}`",
        dir = dir.display()
    )]
    LayoutMismatch {
        /// The ring's directory.
        dir: PathBuf,
        /// The stored layout.
        stored: String,
        /// The requested settings that differ from the stored layout.
        differences: String,
    },
    /// Another process is already running this ring.
    #[error(
        "a ring is already running in {dir}; use it (type `help` at its prompt), stop it, or pass another \
         directory with --data (make run: DATA=...)",
        dir = dir.display()
    )]
    AlreadyRunning {
        /// The ring's directory.
        dir: PathBuf,
    },
    /// The number of regions is invalid, or does not fit the directory's contents.
    #[error("cannot start {count} regions in {}: {reason}", dir.display())]
    Regions {
        /// The requested number of regions.
        count: usize,
        /// The directory of all regions.
        dir: PathBuf,
        /// The cause and the remedy.
        reason: String,
    },
    /// A region did not link to the others in time.
    #[error("region {region} is not linked after {waited_s} s: {reason}")]
    NotLinked {
        /// The region's name.
        region: &'static str,
        /// The time waited, in seconds.
        waited_s: u64,
        /// The most recent reason why the region was not linked.
        reason: String,
    },
    /// The TLS certificates could not be created.
    #[error("cannot create certificates for the ring: {0}")]
    Security(String),
    /// A required binary was not found.
    #[error(
        "cannot find the binary {name} in {directories}; install it in the same way as dynamo-local, or run `make build` in a checkout"
    )]
    BinaryNotFound {
        /// The name of the binary.
        name: String,
        /// The directories that were searched.
        directories: String,
    },
    /// Starting, signalling or waiting for a process failed.
    #[error("cannot {what} {who}: {source}")]
    Process {
        /// The operation, as a verb phrase.
        what: &'static str,
        /// The name of the process that could not be started, signalled or waited for.
        who: String,
        /// The underlying error.
        source: io::Error,
    },
    /// A node exited unexpectedly.
    #[error("{member} exited unexpectedly with {status}; last lines of its log {}:\n{tail}", log.display())]
    Exited {
        /// The node's member id.
        member: String,
        /// The exit status of the node's process, as text.
        status: String,
        /// The node's log file.
        log: PathBuf,
        /// The last lines of the log.
        tail: String,
    },
    /// A node did not become ready in time.
    #[error("{member} is not ready after {waited_s} s: {reason}; last lines of its log {}:\n{tail}", log.display())]
    NotReady {
        /// The node's member id.
        member: String,
        /// The time waited, in seconds.
        waited_s: u64,
        /// The most recent reason why the node was not ready.
        reason: String,
        /// The node's log file.
        log: PathBuf,
        /// The last lines of the log.
        tail: String,
    },
    /// A node did not shut down cleanly.
    #[error("{member} did not stop cleanly: {how}; see its log {}", log.display())]
    UncleanShutdown {
        /// The node's member id.
        member: String,
        /// The exit status, or a note that the node had to be killed.
        how: String,
        /// The node's log file.
        log: PathBuf,
    },
    /// The target of a command such as `kill` or `start` names no node or zone of the ring.
    #[error("there is no node or zone '{name}'; valid targets are {known}, and 'all'")]
    UnknownTarget {
        /// The requested target.
        name: String,
        /// The valid node and zone names.
        known: String,
    },
    /// An admin request to a node failed.
    #[error("{member} rejected the {what} request: {reason}")]
    Rejected {
        /// The node's member id.
        member: String,
        /// The name of the RPC.
        what: &'static str,
        /// The error that the call returned.
        reason: String,
    },
}

impl Error {
    /// Returns a `map_err` adapter that wraps an I/O error in `Error::File`.
    pub(crate) fn file(what: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { what, path, source }
    }

    /// Returns a `map_err` adapter that wraps an I/O error in `Error::Process`.
    pub(crate) fn process(what: &'static str, who: &str) -> impl FnOnce(io::Error) -> Self {
        let who = who.to_owned();
        move |source| Self::Process { what, who, source }
    }
}
