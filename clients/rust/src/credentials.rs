//! The client's credentials. Their files may change at any time, for example when Kubernetes rotates a pod's
//! token.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use arc_swap::ArcSwap;
use dynamo_tls::Credentials as Identity;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::error::Error;

/// The minimum interval between the reconnects that denials cause, unless the credentials have changed.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(10);

/// The credentials in use, and their directory. Without a directory they never change.
#[derive(Debug, Clone)]
pub(crate) struct Credentials {
    dir: Option<Arc<Path>>,
    in_use: Arc<ArcSwap<Identity>>,
    /// When a denial last caused new connections.
    reconnected_at: Arc<Mutex<Option<Instant>>>,
}

impl Credentials {
    pub(crate) fn open(dir: PathBuf) -> Result<Self, Error> {
        let identity = Identity::read(&dir).map_err(|error| {
            Error::Configuration(format!(
                "cannot load the credentials in {}: {error}",
                dir.display()
            ))
        })?;
        Ok(Self {
            dir: Some(dir.into()),
            reconnected_at: Arc::default(),
            in_use: Arc::new(ArcSwap::from_pointee(identity)),
        })
    }

    pub(crate) fn fixed(identity: Identity) -> Self {
        Self {
            dir: None,
            reconnected_at: Arc::default(),
            in_use: Arc::new(ArcSwap::from_pointee(identity)),
        }
    }

    pub(crate) fn is_fixed(&self) -> bool {
        self.dir.is_none()
    }

    /// Calls `reconnect` after a denial, unless an earlier denial has caused that recently.
    pub(crate) fn reconnect_if_due(&self, reconnect: impl FnOnce()) {
        let mut reconnected_at = self.reconnected_at.lock();
        if reconnected_at.is_none_or(|at| at.elapsed() >= RECONNECT_INTERVAL) {
            *reconnected_at = Some(Instant::now());
            reconnect();
        }
    }

    pub(crate) fn current(&self) -> Arc<Identity> {
        self.in_use.load_full()
    }

    /// Rereads the credentials directory. Returns `None` if the credentials are unchanged, unreadable or
    /// fixed.
    pub(crate) fn read_if_changed(&self) -> Option<Arc<Identity>> {
        match Identity::read(self.dir.as_ref()?) {
            Ok(loaded) => (loaded != **self.in_use.load()).then(|| Arc::new(loaded)),
            Err(error) => {
                tracing::debug!(
                    %error,
                    "cannot reload the client's credentials directory; keeping the previous credentials"
                );
                None
            }
        }
    }

    pub(crate) fn replace(&self, identity: Arc<Identity>) {
        self.in_use.store(identity);
    }
}
