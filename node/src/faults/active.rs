//! The currently injected faults, and the hooks that apply them.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use dynamo_core::types::MemberId;
use dynamo_proto::fault::{PeerFault, SetRequest};
use dynamo_storage::Store;
use parking_lot::RwLock;

use super::{store::FaultyStore, unsynced::WalTracker};

/// The injected faults of one node. Clones share their state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Faults {
    is_enabled: bool,
    settings: Arc<RwLock<SetRequest>>,
    logs: Arc<WalTracker>,
}

impl Faults {
    /// Returns hooks without faults. Unless `is_enabled`, they take no lock and leave the store unwrapped.
    pub(crate) fn new(is_enabled: bool) -> Self {
        Self {
            is_enabled,
            ..Self::default()
        }
    }

    /// Returns true if the node may serve the fault service.
    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Replaces the current fault settings.
    pub(crate) fn set(&self, settings: SetRequest) -> io::Result<()> {
        if settings.lose_unsynced {
            self.logs.mark_all_synced()?;
        }
        dynamo_clock::set_skew(settings.clock_skew_ms);
        *self.settings.write() = settings;
        Ok(())
    }

    /// Records the synced length of the write-ahead logs in the directory `store`, so that a simulated crash
    /// discards only later writes. Does nothing unless the `lose_unsynced` fault is set.
    pub(super) fn on_synced(&self, store: &Path) -> io::Result<()> {
        if self.settings.read().lose_unsynced {
            self.logs.synced(store)?;
        }
        Ok(())
    }

    /// Discards unsynced writes before a simulated crash, if `lose_unsynced` is set.
    pub(crate) fn crash(&self) -> io::Result<()> {
        if self.settings.read().lose_unsynced {
            self.logs.truncate_unsynced()?;
        }
        Ok(())
    }

    /// Returns the current fault settings.
    pub(super) fn settings(&self) -> SetRequest {
        self.settings.read().clone()
    }

    /// Called before a request is sent to a peer. Waits for the injected delay, or forever if the request is
    /// dropped.
    pub(crate) async fn before_request(&self, to: &MemberId) {
        for fault in self.faults_for(to.as_str()) {
            // Boxed, so that the timer does not enlarge the future of every request.
            Box::pin(tokio::time::sleep(Duration::from_millis(fault.delay_ms.into()))).await;
            hang_if(fault.drop_requests).await;
        }
    }

    /// Returns true if requests from this peer are dropped on arrival.
    pub(crate) fn should_drop_request(&self, from: &str) -> bool {
        self.faults_for(from).iter().any(|fault| fault.drop_arrivals)
    }

    /// Returns true if responses to this peer are dropped.
    pub(crate) fn should_drop_reply(&self, to: &str) -> bool {
        self.faults_for(to).iter().any(|fault| fault.drop_replies)
    }

    /// Called when a request from a peer arrives. Never completes if the request is dropped.
    pub(crate) async fn on_arrival(&self, from: &str) {
        hang_if(self.should_drop_request(from)).await;
    }

    /// Called before a response is sent to a peer. Never completes if the response is dropped.
    pub(crate) async fn before_reply(&self, to: &str) {
        hang_if(self.should_drop_reply(to)).await;
    }

    /// Wraps `store`, whose files are in `path`, so that it fails according to the fault settings.
    pub(crate) fn wrap(&self, store: Arc<dyn Store>, path: PathBuf) -> Arc<dyn Store> {
        if !self.is_enabled {
            return store;
        }
        self.logs.add(path.clone());
        Arc::new(FaultyStore::new(store, path, self.clone()))
    }

    fn faults_for(&self, peer: &str) -> Vec<PeerFault> {
        if !self.is_enabled {
            return Vec::new();
        }
        let mut faults = self.settings().peers;
        faults.retain(|fault| fault.member_id.is_empty() || fault.member_id == peer);
        faults
    }
}

async fn hang_if(is_dropped: bool) {
    if is_dropped {
        std::future::pending::<()>().await;
    }
}
