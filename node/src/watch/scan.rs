//! Compares the prefix topics of one bucket with the store.
//!
//! Keys are stored in hash order, so finding a prefix takes a pass over the bucket's whole index. All topics
//! that are waiting when a pass starts share that pass.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::Arc,
};

use bytes::Bytes;
use dynamo_core::listing::PrefixSet;
use futures::StreamExt as _;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::{feed::prefixes_of, quota::too_large, topic::Topic, watch_again};
use crate::{
    config::PAGE_KEYS_MAX,
    coordinator::list,
    failure::{Failure, Reason},
    memory::{ByteCharge, metrics::WatchLimit},
    watch::Watches,
};

/// The maximum total length of the watched prefixes that share one key listing. Every scan request carries
/// them, and requests of less than 64 KiB never wait for the peer's request budget.
const PREFIX_BYTES_MAX: usize = 48 << 10;
/// The memory of a listed key besides its bytes.
const KEY_OVERHEAD_BYTES: usize = 64;

/// The watched prefixes of one bucket that are waiting for a key listing, so that one pass over the bucket's
/// index can serve them together.
#[derive(Default)]
pub(super) struct ScanQueue {
    waiting: Mutex<Vec<WaitingScan>>,
    wake: Notify,
}

struct WaitingScan {
    prefix: Bytes,
    topic: Arc<Topic>,
    reply: oneshot::Sender<Result<StaleKeys, Failure>>,
}

/// The keys under a watched prefix whose stored versions differ from the watch's cached copy, and which must
/// be read again.
pub(super) struct StaleKeys {
    pub(super) keys: Vec<Bytes>,
    pub(super) charge: ByteCharge,
}

struct RunningScan {
    request: WaitingScan,
    stale: StaleKeys,
    /// Keys that have a value in the watch's cache but that the listing has not returned yet. Those left at
    /// the end may have been deleted, and are read again.
    unlisted: BTreeSet<Bytes>,
}

impl ScanQueue {
    /// Returns the keys under `prefix` whose stored versions differ from the cached copy in `topic`, based on
    /// a key listing that starts after this call.
    pub(super) async fn stale_keys(&self, prefix: &Bytes, topic: &Arc<Topic>) -> Result<StaleKeys, Failure> {
        let (reply, result) = oneshot::channel();
        self.waiting.lock().push(WaitingScan {
            prefix: prefix.clone(),
            topic: Arc::clone(topic),
            reply,
        });
        self.wake.notify_one();
        result
            .await
            .unwrap_or_else(|_| Err(watch_again("this watch has ended")))
    }

    /// Runs key listings for the bucket's queued prefix watches, one batch at a time, until the future is
    /// dropped.
    pub(super) async fn run(&self, watches: &Watches, bucket: &str) {
        loop {
            self.wake.notified().await;
            let _permit = watches.listings.acquire().await;
            let mut scans = self.next_batch(watches);
            let result = compare(watches, bucket, &mut scans).await;
            for mut scan in scans.into_values() {
                scan.stale.keys.extend(scan.unlisted);
                let _ = scan.request.reply.send(result.clone().map(|()| scan.stale));
            }
        }
    }

    fn next_batch(&self, watches: &Watches) -> BTreeMap<Bytes, RunningScan> {
        let batch: Vec<_> = {
            let mut waiting = self.waiting.lock();
            waiting.retain(|request| !request.topic.has_ended());
            let mut bytes = 0;
            let fitting = waiting.iter().take_while(|request| {
                // Includes the tag and the length in the message.
                bytes += request.prefix.len() + 3;
                bytes <= PREFIX_BYTES_MAX
            });
            let count = fitting.count();
            if count < waiting.len() {
                self.wake.notify_one();
            }
            waiting.drain(..count).collect()
        };
        let start = |request: WaitingScan| {
            let unlisted = request.topic.snapshot.lock().keys_with_values();
            let stale = StaleKeys {
                keys: Vec::new(),
                charge: watches.values.charge(0),
            };
            (
                request.prefix.clone(),
                RunningScan {
                    request,
                    stale,
                    unlisted,
                },
            )
        };
        batch.into_iter().map(start).collect()
    }
}

/// Lists the keys under each prefix in `scans`, and collects the keys that are missing from the topic's
/// snapshot or have a different causal context there. Removes scans whose caller has stopped waiting. While
/// the watch memory budget is exceeded, fails the largest scans that have more than one page of stale keys.
async fn compare(
    watches: &Watches,
    bucket: &str,
    scans: &mut BTreeMap<Bytes, RunningScan>,
) -> Result<(), Failure> {
    if scans.is_empty() {
        return Ok(());
    }
    let listing = list::Listing {
        bucket: bucket.to_owned(),
        prefixes: PrefixSet::new(scans.keys().cloned()),
        page_token: Bytes::new(),
        page_size: PAGE_KEYS_MAX,
        limit: u64::MAX,
        with_contexts: true,
        is_background: false,
        connection: None,
    };
    let permit = watches.coordinator.admit()?.untimed();
    let mut pages = pin!(list::stream(
        Arc::clone(&watches.coordinator),
        watches.replica.rings_for_read()?,
        listing,
        permit
    )?);
    let prefixes: BTreeMap<Bytes, Bytes> = scans
        .keys()
        .map(|prefix| (prefix.clone(), prefix.clone()))
        .collect();
    while !scans.is_empty()
        && let Some(page) = pages.next().await
    {
        let page = page.map_err(|_| {
            let message = "cannot list the keys with this prefix: too few replicas are available; watch at \
                           another node";
            Failure::new(Reason::QuorumNotMet, message)
        })?;
        for (key, context) in page.keys.into_iter().zip(page.contexts) {
            // A slice would keep the replica's whole response alive.
            let key = Bytes::copy_from_slice(&key);
            for prefix in prefixes_of(&prefixes, &key) {
                if let Some(scan) = scans.get_mut(prefix) {
                    scan.add(&key, &context);
                }
            }
        }
        scans.retain(|_, scan| !scan.request.reply.is_closed());
        reject_oversized(watches, scans);
    }
    Ok(())
}

impl RunningScan {
    fn add(&mut self, key: &Bytes, context: &Bytes) {
        self.unlisted.remove(key);
        let entry = self.request.topic.snapshot.lock().get(key);
        if entry.is_none_or(|entry| entry.response.context != context) {
            let StaleKeys { keys, charge } = &mut self.stale;
            keys.push(key.clone());
            charge.resize(charge.bytes() + key.len() + KEY_OVERHEAD_BYTES);
        }
    }
}

/// While the memory budget for new watches is exceeded, fails the prefix scan whose list of keys to read
/// again is largest. Scans with at most one page of such keys are exempt, so that a running watch with few
/// changes can always catch up.
fn reject_oversized(watches: &Watches, scans: &mut BTreeMap<Bytes, RunningScan>) {
    while watches.values.get() > watches.quota.admission_limit(0) {
        let large = scans
            .values()
            .filter(|scan| scan.stale.keys.len() > PAGE_KEYS_MAX as usize);
        let largest = large.max_by_key(|scan| scan.stale.charge.bytes());
        let prefix = largest.map(|scan| scan.request.prefix.clone());
        let Some(scan) = prefix.and_then(|prefix| scans.remove(&prefix)) else {
            return;
        };
        watches
            .coordinator
            .memory
            .metrics
            .on_watch_limit(WatchLimit::Memory);
        let failure = too_large(watches.quota, scan.stale.charge.bytes());
        let _ = scan.request.reply.send(Err(failure));
    }
}
