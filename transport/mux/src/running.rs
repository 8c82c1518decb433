//! The running requests of one stream.

use std::task::{Context, Poll};

use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};

/// A set of futures that is cheap while it has only one.
///
/// `FuturesUnordered` wakes its own task whenever it has polled all of its futures (`poll_next` in
/// futures-util 0.3). With a single future, that happens on every poll, and also wakes an idle worker thread.
pub(crate) struct RequestFutures<F> {
    /// The only future, which is polled on every wakeup. `None` unless `several` is empty.
    single: Option<F>,
    several: FuturesUnordered<F>,
}

impl<F: Future + Unpin> RequestFutures<F> {
    pub(crate) fn new() -> Self {
        Self {
            single: None,
            several: FuturesUnordered::new(),
        }
    }

    pub(crate) fn count(&self) -> usize {
        usize::from(self.single.is_some()) + self.several.len()
    }

    /// Adds a future. Futures get their first poll in the order in which they were added.
    pub(crate) fn push(&mut self, future: F) {
        if self.count() == 0 {
            self.single = Some(future);
        } else {
            self.several.extend(self.single.take());
            self.several.push(future);
        }
    }

    /// Returns the output of a completed future, if there is one. Otherwise registers for a wakeup.
    pub(crate) fn poll_completed(&mut self, context: &mut Context<'_>) -> Option<F::Output> {
        let poll = match &mut self.single {
            Some(future) => future.poll_unpin(context).map(Some),
            None if self.several.is_empty() => return None,
            None => self.several.poll_next_unpin(context),
        };
        let Poll::Ready(output) = poll else { return None };
        self.single = None;
        output
    }
}
