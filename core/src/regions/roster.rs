//! A cluster's persistent knowledge of the database that it belongs to, and of that database's regions.
//!
//! ```text
//!                  no data                 another region has a database               all data copied
//!   Undecided ───────────────▶ New ─────────────────────────────────────▶ Copying ─────────────────▶ Complete
//!       │                       │ all regions are new, and this one sorts first; or a restore starts    ▲
//!       └───────────────────────┴───────────────────────────────────────────────────────────────────────┘
//!         has data
//! ```

use std::collections::BTreeMap;

use super::{RegionName, RegionNames, RegionProfile};
use crate::types::{ClusterId, digest_u64};
use crate::wire::put_bytes;

/// Maximum number of region names that a database can ever use, including those of unlinked regions.
pub const REGISTRATIONS_MAX: usize = 64;

/// A cluster's progress in becoming a region. The module documentation has the state diagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RegionStage {
    /// No other region has been listed, or the cluster has not yet determined whether it has data.
    #[default]
    Undecided,
    /// The cluster was empty when it became a region, and has not joined a database.
    New,
    /// The cluster has joined the database with this ID, and is copying its data.
    Copying(ClusterId),
    /// The cluster has all data of the database with this ID.
    Complete(ClusterId),
}

/// The cluster that holds, or last held, a region name. Of two registrations of a name, the greater is newer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Registration {
    /// Increases each time that another cluster takes the name.
    pub generation: u32,
    /// True if the cluster is permanently excluded, because tombstones may have been collected without it.
    pub is_unlinked: bool,
    pub cluster: ClusterId,
    /// The highest known value of the region's [heartbeat counter](super::HeartbeatLog).
    pub heartbeat: u64,
}

/// The region state that the members of a cluster gossip and persist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Roster {
    /// The ID of this cluster.
    pub cluster: ClusterId,
    pub stage: RegionStage,
    pub registrations: BTreeMap<RegionName, Registration>,
    /// For each linked region that the list no longer has, the time since its removal.
    pub removed_ms: BTreeMap<RegionName, u64>,
}

impl RegionStage {
    /// Returns the ID of the database, which is the ID of its first cluster.
    pub fn database(self) -> Option<ClusterId> {
        match self {
            Self::Undecided | Self::New => None,
            Self::Copying(database) | Self::Complete(database) => Some(database),
        }
    }

    /// Returns true if the cluster may lack data that other regions have had for a long time.
    pub fn is_incomplete(self) -> bool {
        matches!(self, Self::New | Self::Copying(_))
    }
}

impl Registration {
    /// Returns true if `cluster` currently holds the name.
    pub fn is_held_by(&self, cluster: ClusterId) -> bool {
        self.cluster == cluster && !self.is_unlinked
    }
}

impl Roster {
    /// Creates the roster of a cluster that is not a region.
    pub fn new(cluster: ClusterId) -> Self {
        Self {
            cluster,
            stage: RegionStage::Undecided,
            registrations: BTreeMap::new(),
            removed_ms: BTreeMap::new(),
        }
    }

    /// Returns the other regions that may hold data of the database, and must therefore consent to tombstone
    /// garbage collection. Includes regions that were removed from the list but are not unlinked yet.
    pub fn linked(&self) -> impl Iterator<Item = (&RegionName, &Registration)> {
        let all = self.registrations.iter();
        all.filter(|(_, registration)| !registration.is_unlinked && registration.cluster != self.cluster)
    }

    /// Returns true if any other region may hold data of the database.
    pub fn is_linked(&self) -> bool {
        self.linked().next().is_some()
    }

    /// Returns a digest of this region and the [linked](Self::linked) ones, or 0 if there are none. All
    /// participants of a garbage collection round must have the same digest.
    pub fn digest(&self) -> u64 {
        if !self.is_linked() {
            return 0;
        }
        let mut bytes = Vec::new();
        for (name, registration) in &self.registrations {
            if !registration.is_unlinked {
                put_bytes(&mut bytes, name.as_str().as_bytes());
                bytes.extend_from_slice(&registration.cluster.0);
            }
        }
        digest_u64(&bytes).max(1)
    }

    /// Returns the number that distinguishes this cluster's conditional writes from those of other regions. It
    /// is 0 for the database's first cluster, whose records may predate the link.
    pub fn head_region(&self) -> u64 {
        match self.stage.database() {
            // The number becomes an actor's epoch, which may still be incremented.
            Some(database) if database != self.cluster => (digest_u64(&self.cluster.0) >> 17) | 1 << 47,
            _ => 0,
        }
    }

    /// Returns this cluster's heartbeat counter, or `None` if the cluster is not registered as `own`.
    pub fn heartbeat(&self, own: &RegionName) -> Option<u64> {
        let registration = self.registrations.get(own)?;
        registration
            .is_held_by(self.cluster)
            .then_some(registration.heartbeat)
    }

    /// Records whether a cluster that has just become a region has data.
    pub fn decide(&mut self, has_data: bool) {
        if has_data {
            self.found_database();
        } else if self.stage == RegionStage::Undecided {
            self.stage = RegionStage::New;
        }
    }

    /// Makes this cluster the first of its own database, unless it already has a database.
    pub fn found_database(&mut self) {
        if self.stage.database().is_none() {
            self.stage = RegionStage::Complete(self.cluster);
        }
    }

    /// Records that this cluster has copied all data of its database.
    pub fn on_copied(&mut self) {
        if let RegionStage::Copying(database) = self.stage {
            self.stage = RegionStage::Complete(database);
        }
    }

    /// Adapts the roster to the current list, or to its absence. Linked regions that the list lacks have been
    /// missing for another `elapsed_ms`, and are unlinked once that time adds up to `removal_ms`.
    pub fn apply_list(&mut self, names: Option<&RegionNames>, elapsed_ms: u64, removal_ms: u64) {
        let is_listed =
            |name: &RegionName| names.is_some_and(|names| names.others().any(|other| other == name));
        let removed = self.linked().filter(|(name, _)| !is_listed(name));
        // The time of a region that has just been removed starts at 0.
        let time_of = |name| {
            self.removed_ms
                .get(name)
                .map_or(0, |ms| removal_ms.min(ms + elapsed_ms))
        };
        self.removed_ms = removed.map(|(name, _)| (name.clone(), time_of(name))).collect();
        if names.and_then(|names| self.first_unregistered(names)).is_none() {
            let expired = self.removed_ms.iter().filter(|(_, ms)| **ms >= removal_ms);
            for name in expired.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
                self.unlink(&name);
            }
        }
        if self.is_linked() {
            return;
        }
        // No source is left to copy from.
        self.on_copied();
        match (names, self.stage) {
            // The cluster now serves reads, and may have data by the time that other regions are listed again.
            (_, RegionStage::New) if names.is_none_or(RegionNames::is_alone) => {
                self.stage = RegionStage::Undecided;
            }
            (Some(names), RegionStage::Complete(_)) if self.heartbeat(names.own()).is_none() => {
                // Releases a previous name.
                for registration in self.registrations.values_mut() {
                    registration.is_unlinked = true;
                }
                self.register(names.own(), self.cluster);
            }
            _ => {}
        }
    }

    /// Returns a listed region that has never been registered here. It may have joined through a region that
    /// was lost since. No region may be unlinked then, because garbage collection would resume without the
    /// newcomer.
    pub fn first_unregistered<'a>(&self, names: &'a RegionNames) -> Option<&'a RegionName> {
        names
            .others()
            .find(|name| !self.registrations.contains_key(*name))
    }

    /// Permanently excludes the cluster that holds `name`, unless it is this one.
    pub fn unlink(&mut self, name: &RegionName) {
        self.removed_ms.remove(name);
        if let Some(registration) = self.registrations.get_mut(name) {
            registration.is_unlinked |= registration.cluster != self.cluster;
        }
    }

    /// Registers a new cluster under its region's name. A cluster that holds the name is replaced only if
    /// `is_holder_silent`, so that a second cluster with the same manifest cannot displace a running region.
    /// Replacing a cluster unlinks it, and so waits for [unregistered regions](Self::first_unregistered).
    pub fn admit(&mut self, newcomer: &RegionProfile, is_holder_silent: bool) {
        let name = newcomer.names.own();
        let can_replace = is_holder_silent && self.first_unregistered(&newcomer.names).is_none();
        let is_available = self
            .registrations
            .get(name)
            .is_none_or(|holder| holder.is_unlinked || (holder.cluster != newcomer.cluster && can_replace));
        if is_available && newcomer.stage == RegionStage::New && self.stage.database().is_some() {
            self.register(name, newcomer.cluster);
        }
    }

    fn register(&mut self, name: &RegionName, cluster: ClusterId) {
        let previous = self.registrations.get(name);
        if previous.is_none() && self.registrations.len() >= REGISTRATIONS_MAX {
            return;
        }
        let registration = Registration {
            generation: previous.map_or(1, |previous| previous.generation + 1),
            is_unlinked: false,
            cluster,
            heartbeat: 0,
        };
        self.registrations.insert(name.clone(), registration);
    }

    /// Joins the database of `sponsor`, if that region has registered this cluster as `own`. Returns true if
    /// the cluster has joined.
    pub fn join(&mut self, own: &RegionName, sponsor: &RegionProfile) -> bool {
        let registration = sponsor.registrations.get(own);
        let is_registered = registration.is_some_and(|registration| registration.is_held_by(self.cluster));
        match (self.stage, sponsor.stage.database()) {
            (RegionStage::New, Some(database)) if is_registered => {
                self.stage = RegionStage::Copying(database);
                self.registrations.clone_from(&sponsor.registrations);
                true
            }
            _ => false,
        }
    }

    /// Merges the registrations of a region that has passed [`check_link`](super::check_link). This cluster's
    /// own heartbeat is never taken from another region.
    pub fn merge(&mut self, remote: &RegionProfile) {
        let others = remote.registrations.iter();
        for (name, registration) in others.filter(|(_, registration)| registration.cluster != self.cluster) {
            let known = self.registrations.entry(name.clone()).or_insert(*registration);
            *known = (*known).max(*registration);
        }
    }

    /// Increments this cluster's heartbeat counter if every linked region has stored its current value.
    /// `remotes` are the latest profiles of the regions whose links are up.
    ///
    /// A region that was rolled back is rejected, so its counter can never catch up.
    pub fn beat(&mut self, own: &RegionName, remotes: &[&RegionProfile]) {
        let Some(heartbeat) = self.heartbeat(own) else {
            return;
        };
        let has_stored = |name: &RegionName| {
            let remote = remotes.iter().find(|remote| remote.names.own() == name);
            let stored = remote.and_then(|remote| remote.registrations.get(own));
            stored.is_some_and(|stored| stored.heartbeat >= heartbeat)
        };
        if self.is_linked() && self.linked().all(|(name, _)| has_stored(name)) {
            self.registrations
                .entry(own.clone())
                .and_modify(|registration| registration.heartbeat += 1);
        }
    }
}
