//! The limits that a node can reach, and the counters behind `dynamo_limit_reached_total`.
//!
//! Each limit has a row in `docs/limits.md`. The counters are process-wide, so that request validation can
//! record a limit without a reference to any component. Nodes that share a process, as in tests,
//! share the counters.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use dynamo_storage::writer::Rejection;

macro_rules! limits {
    ($($variant:ident = $label:literal,)*) => {
        /// A size or resource limit that a node can reach. Each is a value of the `limit` label of
        /// `dynamo_limit_reached_total`. Released labels must not change.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum Limit {
            $($variant,)*
        }

        /// Each limit with its label in `dynamo_limit_reached_total`, indexed by [`Limit`].
        const LABELS: &[(Limit, &str)] = &[$((Limit::$variant, $label),)*];
    };
}

limits! {
    KeyBytes = "key_bytes",
    BucketNameBytes = "bucket_name_bytes",
    ValueBytes = "value_bytes",
    RequestBytes = "request_bytes",
    ReplyBytes = "reply_bytes",
    ContextBytes = "context_bytes",
    Siblings = "siblings",
    BatchKeys = "batch_keys",
    PageKeys = "page_keys",
    EntityTags = "entity_tags",
    RequestTimeout = "request_timeout",
    UpdateSize = "update_size",
    WideMapUpdate = "wide_map_update",
    CounterRange = "counter_range",
    OpIds = "op_ids",
    UnverifiedRetries = "unverified_retries",
    Receipts = "conditional_results",
    BucketPolicies = "bucket_policies",
    BucketRate = "bucket_rate",
    BucketQuota = "bucket_quota",
    BackgroundWait = "background_wait",
    WaitingBytes = "waiting_bytes",
    CountedBuckets = "counted_buckets",
    Connections = "connections",
    StalledConnection = "stalled_connection",
    StalledUpload = "stalled_upload",
    StalledListing = "stalled_listing",
    RequestsInFlight = "requests_in_flight",
    HotKey = "hot_key",
    WriteQueue = "write_queue",
    PeerQueue = "peer_queue",
    DiskSpace = "disk_space",
    HintBytes = "hint_bytes",
    WatchBytes = "watch_bytes",
    Members = "members",
    AdminArgument = "admin_argument",
    RingChanges = "ring_changes",
    QuarantinedStores = "quarantined_stores",
    UnconfirmedRestarts = "unconfirmed_restarts",
    ReturnedKeys = "returned_keys",
}

static COUNTS: [AtomicU64; LABELS.len()] = [const { AtomicU64::new(0) }; LABELS.len()];

impl Limit {
    /// Counts one event in which the limit was reached.
    pub(crate) fn record(self) {
        COUNTS[self as usize].fetch_add(1, Relaxed);
    }

    /// Returns the label and the count of every limit.
    pub(crate) fn counts() -> impl Iterator<Item = (&'static str, u64)> {
        LABELS.iter().map(|&(limit, label)| {
            (
                label,
                COUNTS[limit as usize].load(Relaxed) + count_in_storage(limit),
            )
        })
    }
}

/// Returns how often the storage writers, which keep their own counters, have reached `limit`.
fn count_in_storage(limit: Limit) -> u64 {
    match limit {
        Limit::WriteQueue => Rejection::QueueFull.count(),
        Limit::HotKey => Rejection::KeyBusy.count(),
        _ => 0,
    }
}
