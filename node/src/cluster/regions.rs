//! The other regions as this node knows them: the current list, and a link to each.
//! `maintenance::regions` runs the protocol.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::AtomicBool},
};

use arc_swap::{ArcSwap, ArcSwapOption};
use bytes::Bytes;
use dynamo_clock as clock;
use dynamo_core::regions::{HeartbeatLog, RegionName};
use dynamo_tls::regions::RegionList;
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::client::RegionDialer;
use super::patch_bases::PatchBases;
use crate::{
    failure::{Failure, not_ready},
    host::Host,
    security::{RegionSettings, Security},
};

mod client;
mod fetches;
mod link;
mod writes;

pub(crate) use client::CallKind;
pub(crate) use fetches::FetchSlot;
pub(crate) use link::{LinkProgress, LocalRepair, RemoteRegion};
pub(crate) use writes::PendingNotification;

/// Identifies a record that may become the base of a patch between regions.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RegionBaseKey {
    /// A record that this node has sent, by its digest. Concurrent fetches of a key name different versions.
    Sent(u64),
    /// The last record that this node has received, by the ID of the link and the storage key.
    Received(u64, Bytes),
}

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
    /// Set once a watermark that this process tracks proves that the cluster has the whole database.
    pub(crate) has_copied: AtomicBool,
    /// Set once this process knows that the cluster stores data.
    pub(crate) has_data: AtomicBool,
    /// The heartbeat counter that a majority of the members had not exceeded, although another region knew
    /// more.
    pub(crate) rolled_back_heartbeat: Mutex<Option<u64>>,
    /// Notified to start anti-entropy early.
    pub(crate) exchange_due: Notify,
    pub(crate) patch_bases: Mutex<PatchBases<RegionBaseKey>>,
    /// The members whose writes count as gaps.
    absent_members: Mutex<BTreeSet<String>>,
    /// False if `absent_members` is empty, so that replica writes take no lock.
    has_absent_members: AtomicBool,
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
            has_copied: AtomicBool::new(false),
            has_data: AtomicBool::new(false),
            rolled_back_heartbeat: Mutex::default(),
            exchange_due: Notify::new(),
            patch_bases: Mutex::default(),
            absent_members: Mutex::default(),
            has_absent_members: AtomicBool::new(false),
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
            if !links.iter().any(|current| current.name == link.name) {
                link.removed.cancel();
                self.add_gap();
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

    /// Returns the links to the listed regions other than `source`.
    pub(crate) fn links_except(&self, source: &RemoteRegion) -> Vec<Arc<RemoteRegion>> {
        let links = self.links.load();
        links
            .iter()
            .filter(|link| link.name != source.name)
            .cloned()
            .collect()
    }

    pub(crate) fn link(&self, name: &RegionName) -> Option<Arc<RemoteRegion>> {
        self.links.load().iter().find(|link| link.name == *name).cloned()
    }

    /// Like [`link`](Self::link), for a name in a request.
    ///
    /// # Errors
    /// UNAVAILABLE if this node does not list the region.
    pub(crate) fn find_link(&self, name: &str) -> Result<Arc<RemoteRegion>, Failure> {
        let link = self
            .links
            .load()
            .iter()
            .find(|link| link.name.as_str() == name)
            .cloned();
        link.ok_or_else(|| not_ready("its region list has changed"))
    }

    /// Returns true if any other region is listed.
    pub(crate) fn has_links(&self) -> bool {
        !self.links.load().is_empty()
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
