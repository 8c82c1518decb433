//! An in-memory log of the keys that recently changed on this node, kept only for buckets that some node's
//! feed is polling. A feed that detects a gap in the journal re-reads its keys.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    time::Duration,
};

use bytes::Bytes;
use dynamo_clock as clock;
use dynamo_core::anti_entropy::record_hash;
use dynamo_proto::peer::{ChangedKey, ChangesRequest, ChangesResponse};
use dynamo_storage::writer::{ChangeObserver, RecordChange};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout_at},
};

/// The maximum size of the changed keys in one response to a journal poll. Beyond it, the response reports
/// missed changes instead.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// The estimated memory of one entry of the change journal, excluding its key.
const CHANGE_BYTES: usize = 64;
/// A bucket's in-memory log of changed keys is dropped if no node has polled it for this long.
const LEASE_MS: u64 = 30_000;
/// The maximum duration of a long poll, regardless of the request's `wait_ms`.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// The pause in a long poll after it has skipped changes that match none of its prefixes.
const RESCAN_PAUSE: Duration = Duration::from_millis(5);

pub(crate) struct Journal {
    /// The memory limit of the change journal, for all buckets together. Beyond it, old changes are evicted.
    bytes_max: usize,
    /// True if any bucket has a log. While there are no watches, a write checks only this flag.
    is_active: AtomicBool,
    state: Mutex<JournalState>,
}

#[derive(Default)]
struct JournalState {
    buckets: BTreeMap<String, BucketLog>,
    bytes: usize,
    /// The monotonic time of the next check for bucket logs that are no longer polled and can be dropped.
    next_lease_check_ms: u64,
}

/// The in-memory log of one watched bucket's recently changed keys, numbered from 0.
struct BucketLog {
    /// A random id, so that cursors from another log or process are not accepted.
    id: u64,
    /// The sequence number of the oldest retained change.
    first: u64,
    changes: VecDeque<ChangedKey>,
    bytes: usize,
    polled_ms: u64,
    /// Wakes the long polls of this bucket's log. The value counts the polls with `wait_ms` 0, each of which
    /// makes the pending long polls return.
    wakeup: watch::Sender<u64>,
}

impl Journal {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            is_active: AtomicBool::new(false),
            state: Mutex::default(),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.state.lock().bytes
    }

    /// Returns the changes after the request's cursor. Waits until there is a change or the request's wait
    /// time has elapsed.
    ///
    /// A non-waiting request ends all pending long polls of its bucket. A feed can therefore change its
    /// prefixes without cancelling a call, which matters because HTTP/2 servers close connections with many
    /// cancelled calls.
    pub(super) async fn changes(&self, mut request: ChangesRequest) -> ChangesResponse {
        let deadline = Instant::now() + WAIT_MAX.min(Duration::from_millis(request.wait_ms.into()));
        let mut initial_count = None;
        loop {
            let (response, mut wakeup) = self.poll(&request);
            let current_count = *wakeup.borrow();
            let is_ended =
                *initial_count.get_or_insert(current_count) != current_count || Instant::now() >= deadline;
            if is_ended || response.missed || !response.changes.is_empty() {
                return response;
            }
            if request.cursor != response.cursor {
                request.cursor = response.cursor;
                sleep(RESCAN_PAUSE).await;
            }
            let _ = timeout_at(deadline, wakeup.changed()).await;
        }
    }

    fn poll(&self, request: &ChangesRequest) -> (ChangesResponse, watch::Receiver<u64>) {
        let mut state = self.state.lock();
        self.is_active.store(true, SeqCst);
        let log = state
            .buckets
            .entry(request.bucket.clone())
            .or_insert_with(BucketLog::new);
        log.polled_ms = clock::monotonic_ms();
        if request.wait_ms == 0 {
            log.wakeup.send_modify(|count| *count += 1);
        }
        let changes = log.changes_after(&request.cursor, &request.prefixes);
        let end = log.first + log.changes.len() as u64;
        let response = ChangesResponse {
            cursor: [log.id.to_be_bytes(), end.to_be_bytes()].concat().into(),
            missed: changes.is_none(),
            changes: changes.unwrap_or_default(),
        };
        (response, log.wakeup.subscribe())
    }
}

impl ChangeObserver for Journal {
    fn on_committed(&self, changes: &[RecordChange]) {
        if !self.is_active.load(SeqCst) {
            return;
        }
        let state = &mut *self.state.lock();
        for RecordChange {
            storage_key, after, ..
        } in changes
        {
            let key = storage_key.data_key();
            // Ignore removed records: they either had no value or have moved to other nodes.
            let (Some(log), Some(after)) = (state.buckets.get_mut(key.bucket()), after) else {
                continue;
            };
            let change = ChangedKey {
                // Copy the key, because a slice would keep the whole buffer alive.
                key: Bytes::copy_from_slice(&key.key()),
                digest: record_hash(&[], after),
            };
            state.bytes += change_bytes(&change);
            log.bytes += change_bytes(&change);
            log.changes.push_back(change);
            log.wakeup.send_modify(|_| ());
        }
        state.evict(clock::monotonic_ms(), self.bytes_max);
        self.is_active.store(!state.buckets.is_empty(), SeqCst);
    }
}

impl JournalState {
    fn evict(&mut self, now_ms: u64, bytes_max: usize) {
        if now_ms >= self.next_lease_check_ms {
            self.next_lease_check_ms = now_ms + 1000;
            self.buckets.retain(|_, log| now_ms < log.polled_ms + LEASE_MS);
            self.bytes = self.buckets.values().map(|log| log.bytes).sum();
        }
        // Trim the largest log first, so that a busy bucket cannot evict the changes of a quiet bucket.
        while self.bytes > bytes_max
            && let Some(log) = self.buckets.values_mut().max_by_key(|log| log.bytes)
        {
            let count = log.changes.len().div_ceil(16);
            let freed: usize = log
                .changes
                .drain(..count)
                .map(|change| change_bytes(&change))
                .sum();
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
            polled_ms: 0,
            wakeup: watch::Sender::new(0),
        }
    }

    /// Returns the changes after `cursor` that match a prefix. Returns `None` if the cursor is invalid, some
    /// changes were evicted, or the result exceeds `RESPONSE_BYTES_MAX`.
    fn changes_after(&self, cursor: &[u8], prefixes: &[Bytes]) -> Option<Vec<ChangedKey>> {
        let number = cursor.strip_prefix(&self.id.to_be_bytes())?.try_into().ok()?;
        let from = usize::try_from(u64::from_be_bytes(number).checked_sub(self.first)?).ok()?;
        let newer = (from <= self.changes.len()).then(|| self.changes.range(from..))?;
        let mut remaining_bytes = RESPONSE_BYTES_MAX;
        newer
            .filter(|change| prefixes.iter().any(|prefix| change.key.starts_with(prefix)))
            .map(|change| {
                remaining_bytes = remaining_bytes.checked_sub(change_bytes(change))?;
                Some(change.clone())
            })
            .collect()
    }
}

fn change_bytes(change: &ChangedKey) -> usize {
    change.key.len() + CHANGE_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;
    use dynamo_storage::{DataKey, writer::PreviousRecord};

    const BYTES_MAX: usize = 8 << 20;

    fn write(journal: &Journal, bucket: &str, key: &[u8]) {
        journal.on_committed(&[RecordChange {
            storage_key: DataKey::new(bucket, key).unwrap().into(),
            before: PreviousRecord::Known(None),
            after: Some(Bytes::from_static(b"state")),
            state: None,
        }]);
    }

    /// Returns the keys with prefix "a" that changed after `cursor`, and advances the cursor. Returns `None`
    /// on a gap.
    fn poll_keys(journal: &Journal, bucket: &str, cursor: &mut Bytes) -> Option<Vec<Bytes>> {
        let (response, _) = journal.poll(&ChangesRequest {
            bucket: bucket.to_owned(),
            prefixes: vec![Bytes::from_static(b"a")],
            cursor: cursor.clone(),
            ..ChangesRequest::default()
        });
        *cursor = response.cursor;
        (!response.missed).then(|| response.changes.into_iter().map(|change| change.key).collect())
    }

    #[test]
    fn busy_bucket_reports_journal_gaps_without_affecting_a_quiet_bucket() {
        let journal = Journal::new(BYTES_MAX);
        let (mut busy, mut quiet) = (Bytes::new(), Bytes::new());
        assert_eq!(poll_keys(&journal, "busy", &mut busy), None);
        assert_eq!(poll_keys(&journal, "quiet", &mut quiet), None);
        for (bucket, key) in [("quiet", "a1"), ("quiet", "b"), ("other", "a2"), ("busy", "a3")] {
            write(&journal, bucket, key.as_bytes());
        }
        for _ in 0..BYTES_MAX / 4000 {
            write(&journal, "busy", &[b'b'; 4000]);
        }
        assert!(journal.state.lock().bytes <= BYTES_MAX);
        assert_eq!(
            poll_keys(&journal, "quiet", &mut busy.clone()),
            None,
            "foreign cursor"
        );
        assert_eq!(poll_keys(&journal, "busy", &mut busy), None);
        assert_eq!(poll_keys(&journal, "busy", &mut busy), Some(vec![]));
        assert_eq!(poll_keys(&journal, "quiet", &mut quiet).unwrap(), ["a1"]);
        for _ in 0..RESPONSE_BYTES_MAX / 4000 {
            write(&journal, "busy", &[b'a'; 4000]);
        }
        assert_eq!(poll_keys(&journal, "busy", &mut busy), None, "response too large");
    }

    #[tokio::test(start_paused = true)]
    async fn journaling_stops_when_the_lease_expires() {
        let journal = Journal::new(BYTES_MAX);
        let mut cursor = Bytes::new();
        poll_keys(&journal, "flags", &mut cursor);
        tokio::time::advance(Duration::from_millis(2 * LEASE_MS)).await;
        write(&journal, "other", b"a");
        assert!(!journal.is_active.load(SeqCst));
        assert_eq!(poll_keys(&journal, "flags", &mut cursor), None);
    }
}
