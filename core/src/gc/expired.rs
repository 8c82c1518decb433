//! Frees the bytes of expired values while garbage collection waits for an absent member or region. Each
//! replica decides alone, and all reach the same record.

use crate::crdt;
use crate::version::{Content, KeyState, Seen, Sibling};

/// The longest time for which a record must be quiet, whatever its TTL.
const QUIET_MS_MAX: u64 = 24 * 3_600_000;

/// Returns a state whose merge removes the values of `record`, or `None` unless all have been expired for
/// `grace_ms`. The record keeps its vector clock, so an absent replica cannot bring back an older value.
/// A CRDT value is kept, because its next update would otherwise remove its contents from a renewed copy.
///
/// The absent replicas cannot veto a wrong `wall_ms`. So the record must also have been quiet for its TTL, or
/// for a day, by the monotonic clock.
///
/// With `is_lww`, a value becomes a tombstone with the same dot and timestamp, which still hides an older
/// write that arrives later. A conditional write has already superseded such writes.
pub fn drop_expired_values(
    record: &KeyState,
    is_lww: bool,
    wall_ms: u64,
    quiet_ms: u64,
    grace_ms: u64,
) -> Option<KeyState> {
    if !record.is_deleted(wall_ms.saturating_sub(grace_ms)) || crdt::may_be_typed(record) {
        return None;
    }
    let mut change = KeyState::new();
    for (dot, sibling) in record.siblings() {
        let (Some(_), Some(expires_at_ms)) = (sibling.value(), sibling.expires_at_ms) else {
            continue;
        };
        let ttl_ms = expires_at_ms.saturating_sub(sibling.stamp.ms());
        if quiet_ms < ttl_ms.min(QUIET_MS_MAX) {
            return None;
        }
        let is_conditional = record
            .heads()
            .iter()
            .any(|head| head.write.siblings().contains_key(dot));
        let tombstone = Sibling {
            content: Content::Tombstone,
            // The greater sibling of a dot wins a merge, in every release.
            expires_at_ms: Some(expires_at_ms + 1),
            ..sibling.clone()
        };
        change.merge(&if is_lww && !is_conditional {
            KeyState::from_write(&Seen::new(), *dot, tombstone)
        } else {
            KeyState::superseding(std::iter::once(*dot).collect())
        });
    }
    (change != KeyState::new()).then_some(change)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::version::{Actor, Dot, Stamp};

    const GRACE_MS: u64 = 100;

    fn write(incarnation: u64, at_ms: u64, expires_at_ms: Option<u64>) -> KeyState {
        let actor = Actor {
            incarnation,
            epoch: 1,
        };
        let sibling = Sibling {
            stamp: Stamp::from_ms(at_ms),
            expires_at_ms,
            op_id: None,
            content: Content::Value("value".into()),
            has_own_expiry: false,
        };
        KeyState::from_write(&Seen::new(), Dot { actor, counter: 1 }, sibling)
    }

    fn merged(first: &KeyState, second: &KeyState) -> KeyState {
        let mut state = first.clone();
        state.merge(second);
        KeyState::decode(state.encode()).unwrap()
    }

    #[test]
    fn value_is_kept_until_both_clocks_agree_that_it_has_expired() {
        let record = write(1, 1000, Some(3000));
        let is_dropped = |record, wall_ms, quiet_ms| {
            drop_expired_values(record, false, wall_ms, quiet_ms, GRACE_MS).is_some()
        };
        assert!(is_dropped(&record, 3100, 2000));
        assert!(!is_dropped(&record, 3099, 2000));
        assert!(!is_dropped(&record, u64::MAX, 1999));
        let with_live_sibling = merged(&record, &write(2, 1000, None));
        assert!(!is_dropped(&with_live_sibling, 3100, 2000));
    }

    #[test]
    fn absent_replica_brings_back_neither_the_value_nor_an_older_lww_write() {
        let (record, older) = (write(1, 1000, Some(3000)), write(2, 500, None));
        for is_lww in [false, true] {
            let change = drop_expired_values(&record, is_lww, 4000, 4000, GRACE_MS).unwrap();
            let shrunk = merged(&record, &change);
            assert_eq!((shrunk.value_bytes(), shrunk.seen()), (0, record.seen()));
            assert_eq!(
                [merged(&shrunk, &record), merged(&record, &shrunk)],
                [shrunk.clone(), shrunk.clone()]
            );
            assert!(shrunk.is_collectable(4000));
            assert_eq!(drop_expired_values(&shrunk, is_lww, 9000, 9000, GRACE_MS), None);
            let late = merged(&shrunk, &older);
            assert_eq!(
                (late.live(4000).len(), late.lww_winner(4000).is_none()),
                (1, is_lww)
            );
        }
    }
}
