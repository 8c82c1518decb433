//! The other regions as this node knows them: the current list, and a link to each.
//! `maintenance::regions` runs the protocol.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use arc_swap::{ArcSwap, ArcSwapOption};
use dynamo_clock as clock;
use dynamo_core::{
    regions::{HeartbeatLog, RegionName},
    types::PartitionId,
};
use dynamo_storage::DataKey;
use dynamo_tls::regions::RegionList;
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::client::RegionDialer;
use crate::{
    host::Host,
    security::{RegionSettings, Security},
};

mod client;
mod link;

pub(crate) use link::{LinkProgress, RemoteRegion};

/// The region list and the links to the listed regions. Both are empty unless the cluster is a region.
pub(crate) struct Regions {
    /// Returns the current list, as the same `Arc` until it changes.
    source: Box<dyn Fn() -> Option<Arc<RegionSettings>> + Send + Sync>,
    dialer: RegionDialer,
    settings: ArcSwapOption<RegionSettings>,
    links: ArcSwap<Vec<Arc<RemoteRegion>>>,
    /// Serializes the updates of `settings` and `links`.
    refresh_lock: Mutex<()>,
    /// Notified when the list changes.
    pub(crate) changed: Notify,
    pub(crate) heartbeats: Mutex<HeartbeatLog>,
    /// For each registered region, the monotonic time of the last sign that its cluster is running.
    last_activity_ms: Mutex<BTreeMap<RegionName, u64>>,
    started_ms: u64,
    /// While the cluster copies the database: the partitions that this process has copied.
    pub(crate) copied: Mutex<BTreeSet<PartitionId>>,
}

impl Regions {
    /// Creates the links for the list in the security directory or, without that directory, for the host's.
    pub(crate) fn new(host: Arc<impl Host>, security: Arc<Security>) -> Self {
        let dialer = client::dial_on(Arc::clone(&host));
        let hosted: Mutex<Option<(RegionList, Arc<RegionSettings>)>> = Mutex::default();
        let source = move || {
            if security.is_enabled() {
                return security.regions();
            }
            let (list, mut hosted) = (host.regions()?, hosted.lock());
            if hosted.as_ref().is_none_or(|(known, _)| *known != list) {
                let settings = RegionSettings::new(&list, None).ok()?;
                *hosted = Some((list, Arc::new(settings)));
            }
            hosted.as_ref().map(|(_, settings)| Arc::clone(settings))
        };
        let regions = Self {
            source: Box::new(source),
            dialer,
            settings: ArcSwapOption::empty(),
            links: ArcSwap::default(),
            refresh_lock: Mutex::default(),
            changed: Notify::new(),
            heartbeats: Mutex::default(),
            last_activity_ms: Mutex::default(),
            started_ms: clock::monotonic_ms(),
            copied: Mutex::default(),
        };
        regions.refresh();
        regions
    }

    /// Applies any change of the list. A region that stays listed keeps its queue and its progress.
    pub(crate) fn refresh(&self) {
        let _guard = self.refresh_lock.lock();
        let settings = (self.source)();
        if settings.as_ref().map(Arc::as_ptr) == self.settings.load().as_ref().map(Arc::as_ptr) {
            return;
        }
        let mut links = Vec::new();
        for (name, endpoint) in settings.iter().flat_map(|settings| &settings.endpoints) {
            let create = || Arc::new(RemoteRegion::new(name.clone(), Arc::clone(&self.dialer)));
            let link = self.link(name).unwrap_or_else(create);
            link.client.set_endpoint(endpoint.clone());
            link.handshake_due.notify_one();
            links.push(link);
        }
        for link in self.links.load().iter() {
            if !links.iter().any(|kept| kept.name == link.name) {
                link.removed.cancel();
            }
        }
        self.settings.store(settings);
        self.links.store(Arc::new(links));
        self.changed.notify_one();
    }

    /// Returns the region list, or `None` if the cluster is not a region.
    pub(crate) fn settings(&self) -> Option<Arc<RegionSettings>> {
        self.settings.load_full()
    }

    /// Returns the links to the other listed regions, in ascending order of name.
    pub(crate) fn links(&self) -> Arc<Vec<Arc<RemoteRegion>>> {
        self.links.load_full()
    }

    pub(crate) fn link(&self, name: &RegionName) -> Option<Arc<RemoteRegion>> {
        self.links.load().iter().find(|link| link.name == *name).cloned()
    }

    /// Queues notifications of a client's write, which must be readable in the local store. Pulled records are
    /// never passed here, so nothing loops.
    pub(crate) fn on_write(&self, key: &DataKey) {
        for link in self.links.load().iter() {
            link.enqueue(key);
        }
    }

    /// Records a sign that the cluster that is registered as `region` is running.
    pub(crate) fn on_activity(&self, region: &RegionName) {
        self.last_activity_ms
            .lock()
            .insert(region.clone(), clock::monotonic_ms());
    }

    /// Returns the time since the last sign that `region` is running, or `None` if this process has had none.
    pub(crate) fn activity_age_ms(&self, region: &RegionName) -> Option<u64> {
        let last_ms = *self.last_activity_ms.lock().get(region)?;
        Some(clock::monotonic_ms().saturating_sub(last_ms))
    }

    /// Returns a lower bound on the time for which `region` has been silent.
    pub(crate) fn silence_ms(&self, region: &RegionName) -> u64 {
        let uptime_ms = || clock::monotonic_ms().saturating_sub(self.started_ms);
        self.activity_age_ms(region).unwrap_or_else(uptime_ms)
    }
}
