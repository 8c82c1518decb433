//! What a request knows of the connection that it came on.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    task::Context,
};

use futures::task::AtomicWaker;
use tonic::codegen::http::Extensions;

use crate::security::RemoteEnd;

/// A connection, as its requests see it.
#[derive(Clone, Default)]
pub(crate) struct ConnectionInfo {
    /// The other end; none if callers are not identified.
    pub(crate) other: Option<Arc<RemoteEnd>>,
    cut: Arc<(AtomicBool, AtomicWaker)>,
}

impl ConnectionInfo {
    pub(super) fn to(other: Arc<RemoteEnd>) -> Self {
        Self {
            other: Some(other),
            cut: Arc::default(),
        }
    }

    pub(crate) fn of(extensions: &Extensions) -> Self {
        extensions.get().cloned().unwrap_or_default()
    }

    /// Closes the connection. Nothing else ends a stream whose client reads no more.
    pub(crate) fn cut(&self) {
        self.cut.0.store(true, SeqCst);
        self.cut.1.wake();
    }

    /// If not, the task is woken when it is.
    pub(super) fn is_cut(&self, context: &Context<'_>) -> bool {
        self.cut.1.register(context.waker());
        self.cut.0.load(SeqCst)
    }
}
