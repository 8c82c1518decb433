//! Keeps the values that a watch delivers monotonic across successive reads of a key.
//!
//! Replicas receive a write at different times. If a node delivered the result of its latest read, watchers
//! could see a key alternate between an old and a new value. The node therefore merges each read into its
//! cached state.

mod quota;

pub use quota::{TopicQuota, TopicSize, eviction_victim};

use crate::crdt::ValueView;
use crate::types::digest_u64;
use crate::version::{KeyState, Sibling};
use crate::{mutant, visibility::VisibleRecord};

/// Returns the new cached state of a watched key, given the cached state `cached` and the latest `read`. The
/// result is never older than `cached`.
///
/// Replicas garbage-collect tombstones and truncate vector clocks. A plain merge would keep that metadata
/// forever, and would show an old delete next to the value of a recreated key.
///
/// `quorum_read` is `read` itself if that came from a quorum, or else a quorum read that preceded it. Only a
/// quorum shows that a delete was collected: a hint or a lagging replica may never have received the delete.
pub fn advance(cached: &KeyState, read: &KeyState, quorum_read: Option<&KeyState>, wall_ms: u64) -> KeyState {
    // A key that is recreated after garbage collection shares no history with the delete, and is newer. Any
    // other write is concurrent with the delete, which may still hide all or part of its value.
    let last_stamp = |state: &KeyState| state.siblings().values().map(|sibling| sibling.stamp).max();
    let lacks_history = |state: &KeyState| state.seen().without(cached.seen()).descends(state.seen());
    mutant!("WatchTrustsOneReplica", let quorum_read = Some(read));
    let was_recreated = cached.is_deleted(wall_ms)
        && !read.is_deleted(wall_ms)
        && lacks_history(read)
        && quorum_read.is_some_and(lacks_history)
        && last_stamp(read) > last_stamp(cached);
    mutant!("WatchShowsLastRead", return read.clone());
    let mut merged = cached.clone();
    merged.merge(read);
    if was_recreated || merged.siblings() == read.siblings() {
        read.clone()
    } else {
        merged
    }
}

/// Returns a digest of the client-visible view of a record, which is the same on every node. Returns 0 if
/// there is no value.
pub fn digest(state: &KeyState, visible: Option<&VisibleRecord<'_>>, wall_ms: u64) -> u64 {
    let Some(visible) = visible else { return 0 };
    // The number and the type of the visible values depend on the bucket's policy, so they are part of the digest.
    let mut bytes = visible.plain.len().to_string().into_bytes();
    bytes.push(match visible.typed {
        None => 0,
        Some(ValueView::Counter(_)) => 1,
        Some(ValueView::Set(_)) => 2,
        Some(ValueView::Flag(_)) => 3,
        Some(ValueView::Register(_)) => 4,
        Some(ValueView::Map(_)) => 5,
    });
    for (dot, sibling) in state.siblings() {
        for number in [dot.actor.incarnation, dot.actor.epoch, dot.counter] {
            bytes.extend(number.to_be_bytes());
        }
        bytes.push(u8::from(state.is_live(sibling, wall_ms)));
    }
    digest_u64(&bytes).max(1)
}

/// Returns the earliest expiry among a record's live values, in Unix milliseconds. Expiry causes no write on
/// any replica, so the watching node must re-evaluate the key at that time.
pub fn next_expiry(state: &KeyState, wall_ms: u64) -> Option<u64> {
    let live = state
        .siblings()
        .values()
        .filter(|sibling| sibling.is_live(wall_ms));
    live.filter_map(Sibling::finite_expiry_ms).min()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::bucket::Conflict;
    use crate::version::{Actor, Content, Dot, Hlc};
    use crate::visibility::visible_record;

    /// Returns a write by the actor `writer` that supersedes `before`. An empty value is a delete.
    fn write(before: &KeyState, writer: u64, value: &'static str, expires_at_ms: Option<u64>) -> KeyState {
        let actor = Actor {
            incarnation: writer,
            epoch: 1,
        };
        let sibling = Sibling {
            stamp: Hlc::default().tick(writer),
            expires_at_ms,
            op_id: None,
            content: match value {
                "" => Content::Tombstone,
                value => Content::Value(Bytes::from_static(value.as_bytes())),
            },
            has_own_expiry: false,
        };
        KeyState::from_write(before.seen(), Dot { actor, counter: 1 }, sibling)
    }

    fn after_quorum_read(cached: &KeyState, read: &KeyState) -> KeyState {
        advance(cached, read, Some(read), 0)
    }

    #[test]
    fn lagging_replica_does_not_regress_watched_state() {
        let none = KeyState::new();
        let first = write(&none, 1, "first", None);
        let second = write(&first, 2, "second", None);
        let deleted = write(&second, 3, "", None);
        let history = [none, first, second, deleted];
        for (cached_at, cached) in history.iter().enumerate() {
            for (read_at, read) in history.iter().enumerate() {
                assert_eq!(after_quorum_read(cached, read), history[cached_at.max(read_at)]);
            }
        }
        let concurrent = write(&history[1], 4, "concurrent", None);
        assert_eq!(after_quorum_read(&history[2], &concurrent).live(0).len(), 2);
    }

    #[test]
    fn concurrent_write_does_not_drop_a_cached_delete() {
        let none = KeyState::new();
        let first = write(&none, 1, "first", None);
        let deleted = write(&first, 3, "", None);
        for (before, writer, is_visible) in [(&first, 2, false), (&none, 2, false), (&first, 4, true)] {
            let state = after_quorum_read(&deleted, &write(before, writer, "concurrent", None));
            assert!(state.has_tombstone());
            assert_eq!(visible_record(Conflict::Lww, &state, 0).is_some(), is_visible);
        }
    }

    #[test]
    fn key_recreated_after_tombstone_gc_shows_no_tombstone() {
        let deleted = write(&write(&KeyState::new(), 1, "old", None), 2, "", None);
        let recreated = write(&KeyState::new(), 3, "new", None);
        assert_eq!(after_quorum_read(&deleted, &recreated), recreated);
        assert_eq!(
            advance(&deleted, &recreated, Some(&KeyState::new()), 0),
            recreated
        );
        let mut with_tombstone = deleted.clone();
        with_tombstone.merge(&recreated);
        assert!(after_quorum_read(&recreated, &with_tombstone).has_tombstone());
    }

    #[test]
    fn blind_write_at_one_replica_does_not_revive_a_deleted_value() {
        let old = write(&KeyState::new(), 1, "old", None);
        let deleted = write(&old, 2, "", None);
        let blind = write(&KeyState::new(), 3, "blind", None);
        let mut expected = deleted.clone();
        expected.merge(&blind);
        for quorum_read in [Some(&deleted), Some(&old), None] {
            let cached = advance(&deleted, &blind, quorum_read, 0);
            assert_eq!(advance(&cached, &old, None, 0), expected);
        }
    }

    #[test]
    fn the_digest_changes_with_each_expiry_and_with_the_policy() {
        let mut state = write(&KeyState::new(), 1, "short", Some(10));
        state.merge(&write(&KeyState::new(), 2, "long", Some(20)));
        let at = |conflict, ms| digest(&state, visible_record(conflict, &state, ms).as_ref(), ms);
        assert_eq!(at(Conflict::Siblings, 0), at(Conflict::Siblings, 9));
        assert_ne!(at(Conflict::Siblings, 9), at(Conflict::Siblings, 10));
        assert_ne!(at(Conflict::Siblings, 9), at(Conflict::Lww, 9));
        assert_eq!(at(Conflict::Siblings, 20), 0);
        let [counter, set] = [ValueView::Counter(5), ValueView::Set(Vec::new())].map(|typed| {
            let mut visible = visible_record(Conflict::Siblings, &state, 0).unwrap();
            visible.typed = Some(typed);
            digest(&state, Some(&visible), 0)
        });
        assert_ne!(counter, set);
        assert_eq!(
            [9, 10, 20].map(|ms| next_expiry(&state, ms)),
            [Some(10), Some(20), None]
        );
    }
}
