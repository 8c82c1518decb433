//! Identifiers of writers (actors) and of writes (dots).

use std::fmt;

/// The largest vector clock counter in a dot (the id of a write). Decoders reject larger counters, so client
/// input can never cause an overflow. A coordinator that reaches the limit continues as a new actor.
pub const COUNTER_MAX: u64 = (1 << 48) - 1;

/// A writer in a vector clock, which issues the ids (dots) of its writes: one epoch of one record on one
/// node.
///
/// An actor is never reused: incarnation ids are random, and an epoch is allocated only once per incarnation.
/// The paper's vector clocks use node ids instead (§4.4). With those, a node that lost its disk would count
/// from 1 again, and its new writes would look like old writes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Actor {
    /// [`Incarnation::id`](crate::types::Incarnation) of the coordinating node.
    pub incarnation: u64,
    /// Distinguishes the vector clock identities of one node incarnation. Allocated by a
    /// [`crate::replica::EpochAllocator`] when the node first coordinates a write to the record.
    pub epoch: u64,
}

/// The unique id of one write to a record, and thus of one version.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Dot {
    pub actor: Actor,
    /// The sequence number among the actor's writes to this record: 1..=[`COUNTER_MAX`].
    pub counter: u64,
}

impl fmt::Display for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}.{}", self.incarnation, self.epoch)
    }
}

impl fmt::Debug for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.actor, self.counter)
    }
}

impl fmt::Debug for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
