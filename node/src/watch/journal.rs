//! The keys that have changed on this node lately, of the buckets that some node follows. It lives in memory:
//! a follower that finds a gap in it reads its keys again.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    time::Duration,
};

use bytes::Bytes;
use dynamo_core::entropy::record_hash;
use dynamo_proto::peer::{ChangedKey, ChangesRequest, ChangesResponse};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout_at},
};

use crate::{
    clock,
    storage::writer::{Follower, RecordChange},
};

/// Of one answer.
const ANSWER_BYTES_MAX: usize = 1 << 20;
/// What a change takes beside its key.
const CHANGE_BYTES: usize = 64;
/// A bucket that nobody has asked for for this long is followed no more.
const LEASE_MS: u64 = 30_000;
/// An answer waits no longer, whatever the request says.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// Between two looks at changes of keys that the follower does not want.
const LOOK_PAUSE: Duration = Duration::from_millis(5);

pub(super) struct Journal {
    /// The limit for all buckets together.
    bytes_max: usize,
    /// Whether there is a bucket: all that a write looks at while nobody watches.
    followed: AtomicBool,
    state: Mutex<JournalState>,
}

#[derive(Default)]
struct JournalState {
    buckets: BTreeMap<String, BucketLog>,
    bytes: usize,
    /// When leases are looked at next.
    leases_at_ms: u64,
}

/// The changes of one bucket, numbered from 0.
struct BucketLog {
    /// Random, so that no cursor of another log or another process fits.
    id: u64,
    /// The number of the oldest change that is kept.
    first: u64,
    changes: VecDeque<ChangedKey>,
    bytes: usize,
    asked_ms: u64,
    /// Wakes those who wait. Counts the requests that did not wait.
    grown: watch::Sender<u64>,
}

impl Journal {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            followed: AtomicBool::new(false),
            state: Mutex::default(),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.state.lock().bytes
    }

    /// The changes after a cursor, once there is one or the request's time is over.
    ///
    /// A request that does not wait ends those that do. So a follower that wants other keys need not cancel its
    /// call: HTTP/2 servers close connections on which many calls are cancelled.
    pub(super) async fn changes(&self, mut request: ChangesRequest) -> ChangesResponse {
        let until = Instant::now() + WAIT_MAX.min(Duration::from_millis(request.wait_ms.into()));
        let mut count = None;
        loop {
            let (answer, mut grown) = self.look(&request);
            let now = *grown.borrow();
            let is_ended = *count.get_or_insert(now) != now || Instant::now() >= until;
            if is_ended || answer.missed || !answer.changes.is_empty() {
                return answer;
            }
            if request.cursor != answer.cursor {
                request.cursor = answer.cursor;
                sleep(LOOK_PAUSE).await;
            }
            let _ = timeout_at(until, grown.changed()).await;
        }
    }

    fn look(&self, request: &ChangesRequest) -> (ChangesResponse, watch::Receiver<u64>) {
        let mut state = self.state.lock();
        self.followed.store(true, SeqCst);
        let log = state
            .buckets
            .entry(request.bucket.clone())
            .or_insert_with(BucketLog::new);
        log.asked_ms = clock::monotonic_ms();
        if request.wait_ms == 0 {
            log.grown.send_modify(|count| *count += 1);
        }
        let changes = log.after(&request.cursor, &request.prefixes);
        let end = log.first + log.changes.len() as u64;
        let answer = ChangesResponse {
            cursor: [log.id.to_be_bytes(), end.to_be_bytes()].concat().into(),
            missed: changes.is_none(),
            changes: changes.unwrap_or_default(),
        };
        (answer, log.grown.subscribe())
    }
}

impl Follower for Journal {
    fn committed(&self, changes: &[RecordChange]) {
        if !self.followed.load(SeqCst) {
            return;
        }
        let state = &mut *self.state.lock();
        for RecordChange { place, after, .. } in changes {
            let key = place.data_key();
            // A record that goes had no value any more, or has moved to other nodes.
            let (Some(log), Some(after)) = (state.buckets.get_mut(key.bucket()), after) else {
                continue;
            };
            let change = ChangedKey {
                // A part of a larger buffer would keep all of that.
                key: Bytes::copy_from_slice(&key.key()),
                digest: record_hash(&[], after),
            };
            state.bytes += bytes_of(&change);
            log.bytes += bytes_of(&change);
            log.changes.push_back(change);
            log.grown.send_modify(|_| ());
        }
        state.forget(clock::monotonic_ms(), self.bytes_max);
        self.followed.store(!state.buckets.is_empty(), SeqCst);
    }
}

impl JournalState {
    fn forget(&mut self, now_ms: u64, bytes_max: usize) {
        if now_ms >= self.leases_at_ms {
            self.leases_at_ms = now_ms + 1000;
            self.buckets.retain(|_, log| now_ms < log.asked_ms + LEASE_MS);
            self.bytes = self.buckets.values().map(|log| log.bytes).sum();
        }
        // From the largest, so that a busy bucket takes nothing from a quiet one.
        while self.bytes > bytes_max
            && let Some(log) = self.buckets.values_mut().max_by_key(|log| log.bytes)
        {
            let count = log.changes.len().div_ceil(16);
            let freed: usize = log.changes.drain(..count).map(|change| bytes_of(&change)).sum();
            log.first += count as u64;
            log.bytes -= freed;
            self.bytes -= freed;
        }
    }
}

impl BucketLog {
    fn new() -> Self {
        Self {
            id: clock::random_u64(),
            first: 0,
            changes: VecDeque::new(),
            bytes: 0,
            asked_ms: 0,
            grown: watch::Sender::new(0),
        }
    }

    /// None if some are not known, or they are too many.
    fn after(&self, cursor: &[u8], prefixes: &[Bytes]) -> Option<Vec<ChangedKey>> {
        let number = cursor.strip_prefix(&self.id.to_be_bytes())?.try_into().ok()?;
        let from = usize::try_from(u64::from_be_bytes(number).checked_sub(self.first)?).ok()?;
        let all = (from <= self.changes.len()).then(|| self.changes.range(from..))?;
        let mut room = ANSWER_BYTES_MAX;
        all.filter(|change| prefixes.iter().any(|prefix| change.key.starts_with(prefix)))
            .map(|change| {
                room = room.checked_sub(bytes_of(change))?;
                Some(change.clone())
            })
            .collect()
    }
}

fn bytes_of(change: &ChangedKey) -> usize {
    change.key.len() + CHANGE_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::{DataKey, writer::PreviousRecord};

    const BYTES_MAX: usize = 8 << 20;

    fn write(journal: &Journal, bucket: &str, key: &[u8]) {
        journal.committed(&[RecordChange {
            place: DataKey::new(bucket, key).unwrap().into(),
            before: PreviousRecord::Known(None),
            after: Some(Bytes::from_static(b"state")),
        }]);
    }

    /// The keys with the prefix "a" since the cursor, which moves on; none if some were missed.
    fn ask(journal: &Journal, bucket: &str, cursor: &mut Bytes) -> Option<Vec<Bytes>> {
        let (answer, _) = journal.look(&ChangesRequest {
            bucket: bucket.to_owned(),
            prefixes: vec![Bytes::from_static(b"a")],
            cursor: cursor.clone(),
            ..ChangesRequest::default()
        });
        *cursor = answer.cursor;
        (!answer.missed).then(|| answer.changes.into_iter().map(|change| change.key).collect())
    }

    #[test]
    fn a_busy_bucket_has_gaps_that_are_told_and_a_quiet_one_has_none() {
        let journal = Journal::new(BYTES_MAX);
        let (mut busy, mut quiet) = (Bytes::new(), Bytes::new());
        assert_eq!(ask(&journal, "busy", &mut busy), None);
        assert_eq!(ask(&journal, "quiet", &mut quiet), None);
        for (bucket, key) in [("quiet", "a1"), ("quiet", "b"), ("other", "a2"), ("busy", "a3")] {
            write(&journal, bucket, key.as_bytes());
        }
        for _ in 0..BYTES_MAX / 4000 {
            write(&journal, "busy", &[b'b'; 4000]);
        }
        assert!(journal.state.lock().bytes <= BYTES_MAX);
        assert_eq!(ask(&journal, "quiet", &mut busy.clone()), None, "of another log");
        assert_eq!(ask(&journal, "busy", &mut busy), None);
        assert_eq!(ask(&journal, "busy", &mut busy), Some(vec![]));
        assert_eq!(ask(&journal, "quiet", &mut quiet).unwrap(), ["a1"]);
        for _ in 0..ANSWER_BYTES_MAX / 4000 {
            write(&journal, "busy", &[b'a'; 4000]);
        }
        assert_eq!(ask(&journal, "busy", &mut busy), None, "too many for an answer");
    }

    #[tokio::test(start_paused = true)]
    async fn writes_are_noted_no_more_once_nobody_asks() {
        let journal = Journal::new(BYTES_MAX);
        let mut cursor = Bytes::new();
        ask(&journal, "flags", &mut cursor);
        tokio::time::advance(Duration::from_millis(2 * LEASE_MS)).await;
        write(&journal, "other", b"a");
        assert!(!journal.followed.load(SeqCst));
        assert_eq!(ask(&journal, "flags", &mut cursor), None);
    }
}
