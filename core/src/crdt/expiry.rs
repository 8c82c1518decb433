//! Expiry of CRDT values. Expiry only hides a value, because another replica or region may have renewed it.
//!
//! # Concurrent siblings expire together
//! An update that is written before a sibling expires renews that sibling, as if its coordinator had received
//! the sibling in time. So does a later update that still has some of the sibling's contents. Any other
//! update does not, so a rate limiter's new window starts empty. Neither does an update without an expiry,
//! whose coordinator may have missed the write that set the TTL.
//!
//! A renewal ends with the last unexpired sibling, so it never changes whether the key exists.
//!
//! # Updates of an expired value
//! Such an update starts from an empty value. If it superseded the expired siblings, it would also remove
//! their contents from a renewed copy. It therefore does so only if every replica has confirmed the expiry.
//! Otherwise it continues as a new actor, beside the [retained](retained_expired) siblings.

use super::operation::DataType;
use super::value::Value;
use crate::mutant;
use crate::version::{KeyState, Seen, Sibling};

/// The number of expired siblings that an update retains. The oldest are retained: later ones were written
/// while the replica was already unreachable, so it cannot have renewed them.
const RETAINED_MAX: usize = 8;
/// The same while all replicas and regions are reachable. The difference is reserved for the next outage.
const RETAINED_MAX_IN_CONTACT: usize = 3;
/// While all replicas and regions are reachable, a coordinator adds at most this many actors to a record for
/// its expiries. A key that expires every second is never quiet enough to have its clock truncated.
const ACTORS_MAX_IN_CONTACT: usize = 8;

/// A coordinator's knowledge of the renewals of an expired value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Renewals {
    /// The record contains all renewals: every primary has been read since the expiry, and no region is
    /// linked.
    Known,
    /// A renewal may be on its way from another primary or region.
    #[default]
    InTransit,
    /// A primary or a region is unreachable, and may have renewed the value at any time.
    Unreachable,
}

/// Returns true if `expired` is a CRDT value that a renewal in `record` keeps live at `wall_ms`.
pub(crate) fn is_renewed(record: &KeyState, expired: &Sibling, wall_ms: u64) -> bool {
    is_renewed_in_time(record, expired, wall_ms) || shares_live_contents(record, expired, wall_ms)
}

fn is_renewed_in_time(record: &KeyState, expired: &Sibling, wall_ms: u64) -> bool {
    let data_type = |sibling: &Sibling| Value::header_of(sibling).map(|header| header.data_type());
    // The value has existed without interruption from this time until `wall_ms`.
    let mut since_ms = wall_ms;
    while expired.is_expired(since_ms) {
        let renewal = record.siblings().values().find(|other| {
            other.stamp.ms() < since_ms
                && other.expires_at_ms.is_some()
                && other.is_live(since_ms)
                && data_type(other).is_some_and(|other| Some(other) == data_type(expired))
        });
        let Some(renewal) = renewal else {
            return false;
        };
        since_ms = renewal.stamp.ms();
    }
    true
}

/// Recognizes a renewal that later updates have superseded, so that its timestamp is gone.
fn shares_live_contents(record: &KeyState, expired: &Sibling, wall_ms: u64) -> bool {
    let shares = |other: &Sibling, dots_of: fn(&Sibling) -> Option<Seen>| {
        let dots = dots_of(other).zip(dots_of(expired));
        dots.is_some_and(|(live, expired)| live.overlaps(&expired))
    };
    record.siblings().values().any(|other| {
        other.expires_at_ms.is_some()
            && other.is_live(wall_ms)
            && shares(other, Value::seen_of)
            && shares(other, |sibling| {
                Some(Value::from_sibling(sibling)?.content_dots())
            })
    })
}

/// Returns the dots of the expired siblings that an update must not supersede, and of the writes in them.
/// `incarnation` is that of the update's coordinator.
pub(super) fn retained_expired(
    data_type: DataType,
    record: &KeyState,
    wall_ms: u64,
    renewals: Renewals,
    incarnation: u64,
) -> Seen {
    mutant!("UpdateErasesRenewal", return Seen::new());
    let mut expired: Vec<_> = (record.siblings().iter())
        .filter(|(_, sibling)| sibling.is_expired(wall_ms) && !record.is_live(sibling, wall_ms))
        .filter_map(|(dot, sibling)| Some((sibling.expires_at_ms, *dot, Value::header_of(sibling)?)))
        .filter(|(.., value)| value.data_type() == data_type)
        .collect();
    expired.sort_unstable_by_key(|(expires_at_ms, dot, _)| (*expires_at_ms, *dot));
    let own_actors = || (record.seen().actors()).filter(|actor| actor.incarnation == incarnation);
    let count = match renewals {
        Renewals::Known => 0,
        // The update that started the live value has decided which siblings to retain.
        Renewals::InTransit if record.is_deleted(wall_ms) => {
            RETAINED_MAX_IN_CONTACT * usize::from(own_actors().count() < ACTORS_MAX_IN_CONTACT)
        }
        Renewals::InTransit | Renewals::Unreachable => RETAINED_MAX,
    };
    let mut dots = Seen::new();
    for (_, dot, value) in expired.into_iter().take(count) {
        dots.insert(dot);
        dots.union(value.seen());
    }
    dots
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bucket::Conflict;
    use crate::crdt::{self, LeafOperation, TypedOperation, TypedUpdate, ValueView};
    use crate::replica::EpochAllocator;
    use crate::types::Incarnation;
    use crate::version::Stamp;
    use crate::visibility::visible_record;
    use crate::{conditional, splitmix, watch};

    /// Adds `item` at a new coordinator, with a backdated timestamp. In a counter, each item is one bit.
    fn add(conflict: Conflict, record: &KeyState, item: u8, (wall_ms, end_ms): (u64, u64)) -> KeyState {
        let update = TypedUpdate {
            operation: TypedOperation::Leaf(match conflict {
                Conflict::Set => LeafOperation::Add(vec![vec![item].into()]),
                _ => LeafOperation::Increment(1 << item),
            }),
            context: None,
            op_id: None,
            stamp: conditional::stamp(conflict, Stamp::from_ms(wall_ms)),
            expires_at_ms: Some(end_ms),
            keeps_expiry: false,
            wall_ms,
            renewals: Renewals::Known,
            value_bytes_max: 1 << 20,
            heads: None,
            has_own_expiry: false,
        };
        let mut epochs = EpochAllocator::new(Incarnation::first(u64::from(item) + 1), 1);
        let write = crdt::create_version(
            conflict.data_type().unwrap(),
            Some(record),
            None,
            &mut epochs,
            update,
        );
        write.unwrap().state
    }

    /// Returns the items as bits, and the digest of a watch.
    fn read(conflict: Conflict, record: &KeyState, wall_ms: u64) -> (i64, u64) {
        let visible = visible_record(conflict, record, wall_ms);
        let digest = watch::digest(record, visible.as_ref(), wall_ms);
        match visible.and_then(|visible| visible.typed) {
            Some(ValueView::Counter(items)) => (items, digest),
            Some(ValueView::Set(items)) => (items.iter().map(|item| 1 << item[0]).sum(), digest),
            _ => (0, digest),
        }
    }

    #[test]
    fn concurrent_updates_expire_like_one_value() {
        for seed in 0..100 {
            let conflict = [Conflict::Counter, Conflict::Set][usize::from(seed % 2 == 0)];
            let (mut record, mut items, mut end_ms, mut digest) = (KeyState::new(), 0, 0, 0);
            for item in 0..40 {
                let now_ms = u64::from(item);
                let random = splitmix::mix(seed * 100 + now_ms);
                if now_ms >= end_ms {
                    (items, digest) = (0, 0);
                }
                assert_eq!(read(conflict, &record, now_ms), (items, digest), "seed {seed}");
                assert_eq!(record.is_deleted(now_ms), items == 0, "seed {seed}");
                if let Some(compacted) = crdt::compacted(&record, now_ms) {
                    assert_eq!(read(conflict, &compacted, now_ms).0, items, "seed {seed}");
                }
                let lifetime = (now_ms, now_ms + 1 + (random >> 8) % 8);
                match random % 16 {
                    0 => (record, end_ms) = (add(conflict, &record, item, lifetime), lifetime.1),
                    1..8 => {
                        record.merge(&add(conflict, &KeyState::new(), item, lifetime));
                        end_ms = end_ms.max(lifetime.1);
                    }
                    _ => continue,
                }
                items += 1 << item;
                digest = read(conflict, &record, now_ms).1;
            }
        }
    }
}
