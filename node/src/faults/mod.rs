//! Fault injection for tests: dropped and delayed messages, a failing or full disk, and clock skew.
//!
//! Requires the `fault-hooks` feature and [`Config::enable_faults`](crate::Config::enable_faults). Otherwise
//! the hooks are no-ops and the fault service does not exist.

#[cfg(feature = "fault-hooks")]
mod active;

#[cfg(feature = "fault-hooks")]
mod store;

#[cfg(feature = "fault-hooks")]
mod unsynced;

#[cfg(feature = "fault-hooks")]
pub(crate) use active::Faults;

#[cfg(not(feature = "fault-hooks"))]
pub(crate) use inactive::Faults;

/// No-op hooks for builds without the `fault-hooks` feature.
#[cfg(not(feature = "fault-hooks"))]
mod inactive {
    use std::{path::PathBuf, sync::Arc};

    use dynamo_core::types::MemberId;

    use dynamo_storage::Store;

    /// A fault injector that injects nothing.
    #[derive(Debug, Clone, Default)]
    pub(crate) struct Faults;

    #[expect(
        clippy::unused_async,
        clippy::unused_self,
        reason = "the same shape as with the feature"
    )]
    impl Faults {
        pub(crate) fn new(_is_enabled: bool) -> Self {
            Self
        }

        /// Called before a request is sent to a peer.
        pub(crate) async fn before_request(&self, _to: &MemberId) {}

        /// Called when a request from a peer arrives.
        pub(crate) async fn on_arrival(&self, _from: &str) {}

        /// Called before a response is sent to a peer.
        pub(crate) async fn before_reply(&self, _to: &str) {}

        /// Returns false: requests from peers are never dropped.
        pub(crate) fn should_drop_request(&self, _from: &str) -> bool {
            false
        }

        /// Returns false: responses to peers are never dropped.
        pub(crate) fn should_drop_reply(&self, _to: &str) -> bool {
            false
        }

        /// Returns the store unchanged.
        pub(crate) fn wrap(&self, store: Arc<dyn Store>, _path: PathBuf) -> Arc<dyn Store> {
            store
        }
    }
}
