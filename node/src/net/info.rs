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

use super::reset::CloseDelimited;
use crate::security::RemoteEnd;

/// A connection, as its requests see it.
#[derive(Clone, Default)]
pub(crate) struct ConnectionInfo {
    /// The other end; none if callers are not identified.
    pub(crate) other: Option<Arc<RemoteEnd>>,
    shared: Arc<SharedState>,
}

/// The state through which requests control their connection.
#[derive(Default)]
struct SharedState {
    is_cut: AtomicBool,
    waker: AtomicWaker,
    close_delimited: CloseDelimited,
}

impl ConnectionInfo {
    pub(super) fn to(other: Arc<RemoteEnd>) -> Self {
        Self {
            other: Some(other),
            shared: Arc::default(),
        }
    }

    pub(crate) fn of(extensions: &Extensions) -> Self {
        extensions.get().cloned().unwrap_or_default()
    }

    /// Closes the connection. Nothing else ends a stream whose client reads no more.
    pub(crate) fn cut(&self) {
        self.shared.is_cut.store(true, SeqCst);
        self.shared.waker.wake();
    }

    pub(crate) fn close_delimited(&self) -> &CloseDelimited {
        &self.shared.close_delimited
    }

    /// If not, the task is woken when it is.
    pub(super) fn is_cut(&self, context: &Context<'_>) -> bool {
        self.shared.waker.register(context.waker());
        self.shared.is_cut.load(SeqCst)
    }
}
