//! The one source of epochs in a life of the data. All writers of a node share it.

use std::sync::Arc;

use dynamo_core::replica::Minter;
use parking_lot::Mutex;

/// A [`Minter`] that the writers of all of a node's stores share, so that no epoch is given twice. Clones are the same
/// one.
///
/// The clean stop takes the minter out, and from then on nobody can coordinate: the next epoch that the stop persists
/// is certainly the next.
#[derive(Debug, Clone)]
pub struct Mint {
    minter: Arc<Mutex<Option<Minter>>>,
}

impl Mint {
    pub fn new(minter: Minter) -> Self {
        Self {
            minter: Arc::new(Mutex::new(Some(minter))),
        }
    }

    /// Runs `give` with the minter; none once it was taken out.
    pub(super) fn with<T>(&self, give: impl FnOnce(&mut Minter) -> T) -> Option<T> {
        self.minter.lock().as_mut().map(give)
    }

    /// Reserves one epoch, and returns a minter that starts at it.
    pub(super) fn reserve(&self) -> Option<Minter> {
        self.with(|minter| {
            let next = Minter::new(minter.incarnation(), minter.next_epoch() + 1);
            std::mem::replace(minter, next)
        })
    }

    /// Goes on with the epochs of another life.
    pub(super) fn renew(&self, minter: Minter) {
        self.with(|current| *current = minter);
    }

    /// Takes the minter out, to persist where it stands.
    pub(super) fn end(&self) -> Option<Minter> {
        self.minter.lock().take()
    }
}
