//! What goes over streams, counted where it leaves and where it arrives.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Streams of one kind: those on which requests leave, and those on which they arrive.
#[derive(Debug, Default)]
pub struct Traffic {
    /// Counted by the requesting end.
    pub requests_sent: Flow,
    /// Counted by the serving end.
    pub requests_received: Flow,
    /// Counted by the serving end.
    pub answers_sent: Flow,
    /// Counted by the requesting end.
    pub answers_received: Flow,
}

/// One kind of message in one direction.
#[derive(Debug, Default)]
pub struct Flow {
    messages: AtomicU64,
    entries: AtomicU64,
    bytes: AtomicU64,
}

impl Flow {
    /// Counts a message with the given number of requests or answers.
    pub(crate) fn message(&self, entries: usize) {
        self.messages.fetch_add(1, Relaxed);
        self.entries.fetch_add(entries as u64, Relaxed);
    }

    /// The same, with its encoded size: the sender counts the bytes, the receiver would only count the same
    /// again.
    pub(crate) fn message_of(&self, entries: usize, bytes: usize) {
        self.message(entries);
        self.bytes.fetch_add(bytes as u64, Relaxed);
    }

    /// Messages.
    pub fn messages(&self) -> u64 {
        self.messages.load(Relaxed)
    }

    /// Requests or answers in them.
    pub fn entries(&self) -> u64 {
        self.entries.load(Relaxed)
    }

    /// Their encoded bytes; of what was sent only.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }
}
