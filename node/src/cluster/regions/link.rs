//! This node's link to one other region: the result of the last handshake, the queued notifications, and the
//! progress of anti-entropy.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use dynamo_clock as clock;
use dynamo_core::{
    regions::{LinkProblem, LinkState, NotificationQueue, RegionName, RegionProfile},
    types::PartitionId,
};
use dynamo_storage::DataKey;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::client::{RegionConnection, RegionDialer};

/// Another listed region.
pub(crate) struct RemoteRegion {
    pub(crate) name: RegionName,
    pub(crate) client: RegionConnection,
    pub(crate) progress: Mutex<LinkProgress>,
    pub(crate) queue: Mutex<NotificationQueue>,
    /// Notified when a key is queued, and when the link comes up.
    pub(crate) notification_due: Notify,
    /// Notified to run a handshake early.
    pub(crate) handshake_due: Notify,
    /// Cancelled when the region is removed from the list.
    pub(crate) removed: CancellationToken,
    /// Set once the link's tasks have been spawned.
    pub(crate) has_tasks: AtomicBool,
    pub(crate) pulled_records: AtomicU64,
    pub(crate) pulled_bytes: AtomicU64,
    /// The number of keys that did not fit into the queue.
    pub(crate) dropped_notifications: AtomicU64,
}

/// The results of this node's handshakes and anti-entropy exchanges with a region. Times are monotonic.
pub(crate) struct LinkProgress {
    /// The region's profile, if it responded to the last handshake.
    pub(crate) remote: Option<Arc<RegionProfile>>,
    /// The time since which the regions may exchange data, or the reason why they may not.
    pub(crate) up_since_ms: Result<u64, LinkProblem>,
    /// The incarnation IDs of the region's members.
    pub(crate) incarnations: Vec<u64>,
    /// The total number of process starts in the region.
    pub(crate) starts: u64,
    /// A lower bound on the difference between the two wall clocks.
    pub(crate) skew_ms: u64,
    /// The last time at which notifications from the region may have been lost.
    pub(crate) missed_ms: u64,
    /// The start time of each partition's last complete exchange.
    pub(crate) exchanged_ms: BTreeMap<PartitionId, u64>,
}

impl RemoteRegion {
    pub(super) fn new(name: RegionName, dialer: RegionDialer) -> Self {
        let connecting = LinkProblem::new(LinkState::CatchingUp, format!("connecting to region {name}"));
        Self {
            name,
            client: RegionConnection::new(dialer),
            progress: Mutex::new(LinkProgress {
                remote: None,
                up_since_ms: Err(connecting),
                incarnations: Vec::new(),
                starts: 0,
                skew_ms: 0,
                missed_ms: 0,
                exchanged_ms: BTreeMap::new(),
            }),
            queue: Mutex::default(),
            notification_due: Notify::new(),
            handshake_due: Notify::new(),
            removed: CancellationToken::new(),
            has_tasks: AtomicBool::new(false),
            pulled_records: AtomicU64::new(0),
            pulled_bytes: AtomicU64::new(0),
            dropped_notifications: AtomicU64::new(0),
        }
    }

    pub(super) fn enqueue(&self, key: &DataKey) {
        if self.queue.lock().push(key.as_bytes(), clock::monotonic_ms()) {
            self.notification_due.notify_one();
        } else {
            self.dropped_notifications.fetch_add(1, Relaxed);
        }
    }

    /// Returns the region's profile if the last handshake has shown that the regions may exchange data.
    pub(crate) fn profile_if_up(&self) -> Option<Arc<RegionProfile>> {
        let progress = self.progress.lock();
        progress.remote.clone().filter(|_| progress.up_since_ms.is_ok())
    }
}

impl LinkProgress {
    /// Returns true if a complete exchange of `partition` has started at `since_ms` or later.
    pub(crate) fn has_exchanged_since(&self, partition: PartitionId, since_ms: u64) -> bool {
        self.exchanged_ms
            .get(&partition)
            .is_some_and(|started_ms| *started_ms >= since_ms)
    }
}
