//! A topic's in-memory snapshot ([`TopicSnapshot`]): its keys and values, ordered by their last change.
//!
//! A watcher holds only a [`Cursor`] into the snapshot. A slow watcher therefore needs no queue: it skips to
//! the latest value of each changed key.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::{Excluded, Unbounded},
    sync::{Arc, Weak},
};

use bytes::Bytes;
use dynamo_core::{
    anti_entropy::record_hash,
    bucket::Conflict,
    types::KeyHash,
    version::{Context, ContextScope, KeyState},
    visibility::{self, VisibleRecord},
    watch,
};
use dynamo_proto::v1::{self, typed_value::Value};
use parking_lot::Mutex;
use prost::Message as _;

use crate::{coordinator::read, memory::SendBuffer};

/// The estimated memory of one cached key of a watch, excluding the key's bytes and its record.
const ENTRY_BYTES: usize = 750;

/// The parameters for converting a record into a client response.
#[derive(Clone)]
pub(super) struct DisplayRules {
    pub(super) scope: ContextScope,
    pub(super) bucket: String,
    pub(super) conflict: Conflict,
}

/// The cached state of one watched key: its record and the client response derived from it. A change replaces
/// the whole entry.
pub(super) struct Entry {
    key: Bytes,
    /// The encoded record. The values in `response` are slices of this buffer.
    encoded: Bytes,
    /// The digest of the cached record. Members report the same digest with each change, so a record that is
    /// already cached is not read again.
    pub(super) record_digest: u64,
    /// The digest of the client-visible value, or 0 if the key has no value.
    digest: u64,
    pub(super) response: v1::GetResponse,
    /// The encoded length of `response`.
    response_bytes: usize,
    expires_at_ms: Option<u64>,
    /// The encoded events of this entry that are still being sent to a watcher.
    events: Mutex<Vec<(EventVariant, Weak<SendBuffer>)>>,
}

/// The cache key of an encoded watch event: the name of the encoding, and the event's size. Watchers with the
/// same variant share the same bytes.
type EventVariant = (&'static str, usize);

pub(super) struct TopicSnapshot {
    pub(super) rules: DisplayRules,
    /// The entry of each key, with the sequence number of its last change.
    entries: BTreeMap<Bytes, (u64, Arc<Entry>)>,
    changes: BTreeMap<u64, Bytes>,
    /// The change sequence numbers of the keys that are deleted or expired. Their entries are kept for a
    /// while, so that lagging watchers receive the delete.
    deleted: BTreeSet<u64>,
    expiries: BTreeSet<(u64, Bytes)>,
    /// The sequence number of the latest change.
    pub(super) last_sequence: u64,
    /// The sequence number of the latest delete that has been purged from the snapshot. A watcher that has
    /// not reached it has missed a delete, and its watch ends.
    purged_sequence: u64,
    pub(super) bytes: usize,
}

/// One client's position in a watch: its progress through the initial values, and the last change sent to it.
#[derive(Clone)]
pub(super) struct Cursor {
    /// The last key sent while a new watcher receives the initial values. Starts empty, which sorts before
    /// every key. `None` once all initial values have been sent.
    listed_key: Option<Bytes>,
    sent_sequence: u64,
}

pub(super) enum NextEvent {
    Changed(Arc<Entry>),
    Ready,
    UpToDate,
    /// A delete was purged from the snapshot before the watcher received it.
    TooSlow,
}

impl DisplayRules {
    fn entry(&self, key: Bytes, encoded: Bytes, wall_ms: u64) -> Entry {
        let state = decode(&encoded);
        let visible = visibility::visible_record(self.conflict, &state, wall_ms);
        let digest = watch::digest(&state, visible.as_ref(), wall_ms);
        let response = self.to_response(&key, &state, visible, usize::MAX);
        Entry {
            record_digest: record_hash(&[], &encoded),
            digest,
            response_bytes: response.encoded_len(),
            response,
            events: Mutex::default(),
            expires_at_ms: watch::next_expiry(&state, wall_ms),
            key,
            encoded,
        }
    }

    fn to_response(
        &self,
        key: &[u8],
        state: &KeyState,
        visible: Option<VisibleRecord<'_>>,
        bytes_max: usize,
    ) -> v1::GetResponse {
        let hash = KeyHash::of(&self.bucket, key);
        let Some(visible) = visible else {
            let seen = state.context_seen();
            return v1::GetResponse {
                context: Context { seen }.encode_absent(self.scope, hash),
                ..v1::GetResponse::default()
            };
        };
        let omitted_count = visible.plain.len() as u32 + u32::from(visible.typed.is_some());
        // Omit an oversized value instead of failing, so that it cannot end the watch for all other keys.
        read::found_response(self.scope, hash, state, visible, bytes_max).unwrap_or_else(|_| {
            v1::GetResponse {
                left_out: omitted_count,
                ..v1::GetResponse::default()
            }
        })
    }
}

impl Entry {
    pub(super) fn has_value(&self) -> bool {
        self.digest != 0
    }

    pub(super) fn state(&self) -> KeyState {
        decode(&self.encoded)
    }

    /// Builds the `Changed` event for a client that accepts `bytes_max` bytes of values.
    pub(super) fn to_event(
        &self,
        rules: impl FnOnce() -> DisplayRules,
        bytes_max: usize,
        wall_ms: u64,
    ) -> v1::Changed {
        let response = if self.response_bytes <= bytes_max {
            self.response.clone()
        } else {
            let (rules, state) = (rules(), self.state());
            rules.to_response(
                &self.key,
                &state,
                visibility::visible_record(rules.conflict, &state, wall_ms),
                bytes_max,
            )
        };
        v1::Changed {
            key: self.key.clone(),
            found: Some(response),
            digest: self.digest,
        }
    }

    /// Returns the approximate size of the event for a client that accepts `bytes_max` bytes of values.
    pub(super) fn event_bytes(&self, bytes_max: usize) -> usize {
        self.key.len() + self.response_bytes.min(bytes_max)
    }

    /// Returns this key's encoded watch event, reusing the buffer if another watcher is still being sent the
    /// same variant. Otherwise returns the result of `encode`, which is `None` if memory is short.
    pub(super) fn shared_event(
        &self,
        variant: EventVariant,
        encode: impl FnOnce() -> Option<Arc<SendBuffer>>,
    ) -> Option<Arc<SendBuffer>> {
        let mut events = self.events.lock();
        events.retain(|(_, event)| event.strong_count() > 0);
        let mut matching = events.iter().filter(|(other, _)| *other == variant);
        matching.find_map(|(_, event)| event.upgrade()).or_else(|| {
            let event = encode()?;
            events.push((variant, Arc::downgrade(&event)));
            Some(event)
        })
    }

    fn bytes(&self) -> usize {
        let typed = self.response.typed.as_ref();
        let typed = typed.map_or(0, |typed| typed.encoded_len() + element_bytes(typed));
        ENTRY_BYTES + self.key.len() + self.encoded.len() + typed
    }
}

impl TopicSnapshot {
    pub(super) fn new(rules: DisplayRules) -> Self {
        Self {
            rules,
            entries: BTreeMap::new(),
            changes: BTreeMap::new(),
            deleted: BTreeSet::new(),
            expiries: BTreeSet::new(),
            last_sequence: 0,
            purged_sequence: 0,
            bytes: 0,
        }
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<Arc<Entry>> {
        self.entries.get(key).map(|(_, entry)| Arc::clone(entry))
    }

    pub(super) fn keys_with_values(&self) -> BTreeSet<Bytes> {
        let entries = self.entries.values().filter(|(_, entry)| entry.has_value());
        entries.map(|(_, entry)| entry.key.clone()).collect()
    }

    /// Merges `read`, the key's record as read from replicas, into the watch's snapshot. Returns false if the
    /// snapshot is ahead of `read`. `wall_ms` is the current time, and determines which values have expired.
    /// See [`watch::advance`] for `quorum_read`.
    pub(super) fn advance(
        &mut self,
        key: &[u8],
        read: &KeyState,
        quorum_read: Option<&KeyState>,
        wall_ms: u64,
    ) -> bool {
        let current = self.get(key).map_or_default(|entry| entry.state());
        let state = watch::advance(&current, read, quorum_read, wall_ms);
        if state != current {
            self.replace(key, &state, wall_ms);
        }
        state == *read
    }

    /// Undoes a lost write by resetting the key to `stored`, the record of its primaries. The key may have no
    /// entry, because a lost delete or an expired value can be purged before the loss is confirmed.
    pub(super) fn retract(&mut self, key: &[u8], stored: &KeyState, wall_ms: u64) {
        if self.entries.contains_key(key) || !stored.is_deleted(wall_ms) {
            self.replace(key, stored, wall_ms);
        }
    }

    /// Replaces the key's record in the snapshot with `state`, without merging. `wall_ms` is the current time
    /// in Unix milliseconds, and determines which values have expired.
    fn replace(&mut self, key: &[u8], state: &KeyState, wall_ms: u64) {
        // Copy the record and the key, because slices would keep larger buffers alive.
        let encoded = Bytes::copy_from_slice(&state.encode());
        let key = self
            .get(key)
            .map_or_else(|| Bytes::copy_from_slice(key), |entry| entry.key.clone());
        self.put(self.rules.entry(key, encoded, wall_ms));
    }

    /// Recomputes the cached responses of watched keys whose values have expired by `wall_ms`, the current
    /// time. Recomputes all of them if the bucket's conflict rule has changed to `conflict`.
    pub(super) fn refresh(&mut self, conflict: Conflict, wall_ms: u64) {
        let due: Vec<Bytes> = if std::mem::replace(&mut self.rules.conflict, conflict) == conflict {
            let expired = self.expiries.iter().take_while(|(at_ms, _)| *at_ms <= wall_ms);
            expired.map(|(_, key)| key.clone()).collect()
        } else {
            self.entries.keys().cloned().collect()
        };
        for key in due {
            if let Some(entry) = self.get(&key) {
                self.put(self.rules.entry(key, entry.encoded.clone(), wall_ms));
            }
        }
    }

    pub(super) fn next_expiry(&self) -> Option<u64> {
        self.expiries.first().map(|(at_ms, _)| *at_ms)
    }

    /// Returns the cursor for a new watcher, which starts with a listing of the current values.
    pub(super) fn cursor(&self) -> Cursor {
        Cursor {
            listed_key: Some(Bytes::new()),
            sent_sequence: self.last_sequence,
        }
    }

    /// Returns a watcher's next event and advances its cursor.
    pub(super) fn next(&self, cursor: &mut Cursor) -> NextEvent {
        if cursor.sent_sequence < self.purged_sequence {
            return NextEvent::TooSlow;
        }
        if let Some(listed_key) = cursor.listed_key.take() {
            let mut rest = self.entries.range((Excluded(listed_key), Unbounded));
            let Some((key, (_, entry))) = rest.find(|(_, (_, entry))| entry.has_value()) else {
                return NextEvent::Ready;
            };
            cursor.listed_key = Some(key.clone());
            return NextEvent::Changed(Arc::clone(entry));
        }
        for (sequence, key) in self.changes.range(cursor.sent_sequence + 1..) {
            cursor.sent_sequence = *sequence;
            if let Some(entry) = self.get(key) {
                return NextEvent::Changed(entry);
            }
        }
        NextEvent::UpToDate
    }

    fn put(&mut self, entry: Entry) {
        let before = self.remove(&entry.key);
        let sequence = match before {
            Some((sequence, before)) if before.digest == entry.digest => sequence,
            _ => {
                self.last_sequence += 1;
                self.last_sequence
            }
        };
        self.bytes += entry.bytes();
        self.changes.insert(sequence, entry.key.clone());
        self.deleted.extend((!entry.has_value()).then_some(sequence));
        self.expiries
            .extend(entry.expires_at_ms.map(|at_ms| (at_ms, entry.key.clone())));
        self.entries
            .insert(entry.key.clone(), (sequence, Arc::new(entry)));
    }

    /// Removes the deleted and expired keys whose change sequence number is at most `up_to` from the watch's
    /// snapshot.
    pub(super) fn purge_deleted(&mut self, up_to: u64) {
        while let Some(sequence) = self
            .deleted
            .first()
            .copied()
            .filter(|sequence| *sequence <= up_to)
            && let Some(key) = self.changes.get(&sequence).cloned()
        {
            self.remove(&key);
            self.purged_sequence = sequence;
        }
    }

    fn remove(&mut self, key: &Bytes) -> Option<(u64, Arc<Entry>)> {
        let (sequence, entry) = self.entries.remove(key)?;
        self.bytes -= entry.bytes();
        self.changes.remove(&sequence);
        self.deleted.remove(&sequence);
        if let Some(at_ms) = entry.expires_at_ms {
            self.expiries.remove(&(at_ms, key.clone()));
        }
        Some((sequence, entry))
    }
}

/// Returns the memory that the members of a set or the fields of a map take besides their contents.
fn element_bytes(typed: &v1::TypedValue) -> usize {
    match &typed.value {
        Some(Value::Set(set)) => size_of_val(set.members.as_slice()),
        Some(Value::Map(map)) => {
            let values = map.fields.iter().filter_map(|field| field.value.as_ref());
            size_of_val(map.fields.as_slice()) + values.map(element_bytes).sum::<usize>()
        }
        _ => 0,
    }
}

/// Decodes a record that this module has encoded.
fn decode(encoded: &Bytes) -> KeyState {
    KeyState::decode(encoded.clone()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use dynamo_core::version::{Actor, Content, Dot, Sibling, Stamp};

    use super::*;

    /// Supersedes the key's value in the snapshot. An empty value is a delete.
    fn write(snapshot: &mut TopicSnapshot, key: &str, value: &'static str) {
        let current = snapshot.get(key.as_bytes()).map_or_default(|entry| entry.state());
        let dot = Dot {
            actor: Actor {
                incarnation: 1,
                epoch: 1,
            },
            counter: snapshot.last_sequence + 1,
        };
        let sibling = Sibling {
            stamp: Stamp::from_ms(1),
            expires_at_ms: None,
            op_id: None,
            content: if value.is_empty() {
                Content::Tombstone
            } else {
                Content::Value(value.into())
            },
            has_own_expiry: false,
        };
        snapshot.advance(
            key.as_bytes(),
            &KeyState::from_write(current.seen(), dot, sibling),
            None,
            0,
        );
    }

    fn next_events(snapshot: &TopicSnapshot, cursor: &mut Cursor, events: usize) -> String {
        let descriptions = (0..events).map(|_| match snapshot.next(cursor) {
            NextEvent::Changed(entry) => {
                let value = entry
                    .response
                    .versions
                    .first()
                    .map_or(&[][..], |version| &version.value);
                format!("{}={}", entry.key.escape_ascii(), value.escape_ascii())
            }
            NextEvent::Ready => "ready".to_owned(),
            NextEvent::UpToDate => "nothing".to_owned(),
            NextEvent::TooSlow => "slow".to_owned(),
        });
        descriptions.collect::<Vec<_>>().join(" ")
    }

    fn empty_snapshot() -> TopicSnapshot {
        TopicSnapshot::new(DisplayRules {
            scope: dynamo_core::types::ClusterId([7; 16]).into(),
            bucket: "flags".to_owned(),
            conflict: Conflict::Siblings,
        })
    }

    #[test]
    fn lost_delete_is_retracted_after_its_tombstone_was_purged() {
        let mut snapshot = empty_snapshot();
        write(&mut snapshot, "a", "1");
        let stored = snapshot.get(b"a").unwrap().state();
        write(&mut snapshot, "a", "");
        snapshot.purge_deleted(snapshot.last_sequence);
        let mut cursor = snapshot.cursor();
        assert_eq!(next_events(&snapshot, &mut cursor, 1), "ready");
        snapshot.retract(b"a", &stored, 0);
        snapshot.retract(b"absent", &KeyState::default(), 0);
        assert_eq!(next_events(&snapshot, &mut cursor, 2), "a=1 nothing");
    }

    #[test]
    fn a_watcher_that_lags_gets_the_latest_values_and_never_misses_a_delete() {
        let mut snapshot = empty_snapshot();
        for (key, value) in [("a", "1"), ("b", ""), ("c", "1")] {
            write(&mut snapshot, key, value);
        }
        let (mut quick, mut slow) = (snapshot.cursor(), snapshot.cursor());
        assert_eq!(next_events(&snapshot, &mut quick, 1), "a=1");
        assert_eq!(next_events(&snapshot, &mut slow, 4), "a=1 c=1 ready nothing");
        for (key, value) in [("c", "2"), ("a", ""), ("c", "3")] {
            write(&mut snapshot, key, value);
        }
        assert_eq!(next_events(&snapshot, &mut quick, 5), "c=3 ready a= c=3 nothing");
        snapshot.purge_deleted(snapshot.last_sequence);
        assert_eq!(next_events(&snapshot, &mut quick, 1), "nothing");
        assert_eq!(next_events(&snapshot, &mut slow, 1), "slow");
        assert_eq!(snapshot.bytes, snapshot.get(b"c").unwrap().bytes());
    }
}
