//! Lets a write supersede the retry of a value that a get with a sloppy quorum has returned. That get may have
//! reached only the first attempt, which the majority has never seen and cannot match to the retry by its dot.

use crate::crdt::{marked_updates, recent_updates};
use crate::version::{KeyState, Seen, WriteMarkers};

/// The number of markers in one context. Each takes up to eight bytes.
const MARKERS_MAX: usize = 128;

/// Returns the markers of the latest writes of `record` that `context` covers.
pub fn mark_writes(record: &KeyState, context: &Seen) -> WriteMarkers {
    let siblings = record.siblings().iter();
    let plain = siblings.filter_map(|(dot, sibling)| Some((*dot, sibling.write_id()?.0)));
    let mut writes: Vec<_> = plain.chain(recent_updates(record)).collect();
    writes.retain(|(dot, _)| context.contains(dot));
    writes.sort_by_key(|(dot, _)| context.counter_max(dot.actor) - dot.counter);
    let mut markers = WriteMarkers::default();
    for (_, hash) in writes.into_iter().take(MARKERS_MAX) {
        markers.insert(hash);
    }
    markers
}

/// Extends `context` to the attempts of the marked writes in `record`.
pub fn cover_marked_writes(record: &KeyState, markers: &WriteMarkers, context: &mut Seen) {
    context.union(&marked_updates(record, context, markers));
    for (dot, sibling) in record.siblings() {
        if sibling.write_id().is_some_and(|id| markers.contains(id.0)) {
            context.insert(*dot);
        }
    }
}
