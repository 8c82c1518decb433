//! Which nodes have accepted one write, and whether that meets the quorum.
//!
//! Every primary has a *place*. The primary itself fills it, or a fallback that stands in for the primary. A
//! place counts once, whichever node fills it.
//!
//! While the ring changes, the primaries of the next ring have places too. A primary of the base ring and the
//! primaries that it is paired with form one *slot*. A slot counts once all its places are filled. So W
//! acknowledgements come from W different nodes for W different primaries of every ring, and never more than
//! N.

use std::collections::{BTreeMap, BTreeSet};

use super::candidates::{Candidates, StandIns};
use super::{FailedReplica, FailureKind, ReplicaFailure};
use crate::types::{MemberId, Zone};

/// Where the write to one node stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteProgress {
    /// To be asked.
    Idle,
    /// Asked; may or may not have the write.
    Waiting,
    Accepted {
        durable: bool,
    },
    Failed(ReplicaFailure),
}

/// All nodes that one write concerns.
#[derive(Debug, Clone)]
pub(super) struct WriteTargets {
    nodes: BTreeMap<MemberId, WriteTarget>,
    /// The primaries in preference order, then those of other rings.
    places: Vec<MemberId>,
    /// Slots with their places, as pairs of indexes: rings that supersede each other may pair one node with several primaries.
    slots: Vec<(usize, usize)>,
    /// The number of places that belong to the base ring's primaries. They come first.
    base: usize,
    stand_ins: StandIns,
    /// Stand-ins are looked for in zones that the write does not reach yet.
    spread: bool,
}

#[derive(Debug, Clone)]
struct WriteTarget {
    zone: Zone,
    /// Index of the primary that this node is or stands in for.
    place: usize,
    progress: WriteProgress,
    /// The inconclusive failure after which this primary was rechecked, if it was.
    rechecked_after: Option<ReplicaFailure>,
}

/// What nodes have done, or could have done in the best case.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct WriteTally {
    /// Slots in which the write is accepted.
    pub(super) acks: u32,
    /// Of these, those where the primaries themselves have it.
    pub(super) primaries: u32,
    /// Of these, those where it is synced to disk.
    pub(super) durable: u32,
    /// Distinct zones of the nodes that have it.
    pub(super) zones: u32,
}

/// What is known of one place.
#[derive(Debug, Clone, Copy, Default)]
struct ReplicaPlace {
    /// A node has it, for this place.
    accepted: bool,
    /// On its disk.
    durable: bool,
    /// The primary has it.
    own: bool,
    /// A node may yet have it.
    open: bool,
    /// The primary may.
    own_open: bool,
    /// The primary's failure was inconclusive, and it has not been rechecked.
    own_unconfirmed: bool,
}

impl WriteTargets {
    /// `me` counts as reachable, whatever is said about it. As a fallback it takes the place of an unreachable
    /// primary; with none, it shares the place of the first. `spread`: see [`super::Quorum::zones`].
    pub(super) fn new(candidates: Candidates, me: &MemberId, spread: bool) -> Self {
        let Candidates {
            primaries,
            partners,
            fallbacks,
        } = candidates;
        let mut nodes = BTreeMap::new();
        let (mut places, mut slots) = (Vec::new(), Vec::new());
        let base = primaries.len();
        for (slot, primary) in primaries.into_iter().enumerate().chain(partners) {
            let unreachable = WriteProgress::Failed(ReplicaFailure {
                sent: false,
                kind: FailureKind::Unreachable,
            });
            if let Some(node) = nodes.get(&primary.member) {
                let node: &WriteTarget = node;
                slots.push((slot, node.place));
                continue;
            }
            let node = WriteTarget {
                zone: primary.zone,
                place: places.len(),
                progress: if primary.reachable || primary.member == *me {
                    WriteProgress::Idle
                } else {
                    unreachable
                },
                rechecked_after: None,
            };
            slots.push((slot, places.len()));
            nodes.insert(primary.member.clone(), node);
            places.push(primary.member);
        }
        let my_zone = fallbacks
            .iter()
            .find(|fallback| fallback.member == *me)
            .map(|fallback| fallback.zone.clone());
        let stand_ins = StandIns::new(fallbacks, |member| member == me || nodes.contains_key(member));
        let mut copies = Self {
            nodes,
            places,
            slots,
            base,
            stand_ins,
            spread,
        };
        if !copies.nodes.contains_key(me) {
            copies.place_me(me.clone(), my_zone.unwrap_or_default());
        }
        copies.fill_places();
        copies
    }

    /// Where the write to a node stands; `None`: it is not concerned.
    pub(super) fn progress(&self, member: &MemberId) -> Option<WriteProgress> {
        self.nodes.get(member).map(|node| node.progress)
    }

    /// Takes down what a node has done. A place that is left without a copy under way gets its next stand-in.
    pub(super) fn set(&mut self, member: &MemberId, progress: WriteProgress) {
        if let Some(node) = self.nodes.get_mut(member) {
            node.progress = progress;
            if matches!(progress, WriteProgress::Failed(_)) {
                self.fill_places();
            }
        }
    }

    /// Schedules one final attempt for each primary whose failure was inconclusive, if `needed` slots could then
    /// be filled by primaries alone.
    pub(super) fn recheck(&mut self, needed: u32) {
        let is_possible = |place: &ReplicaPlace| place.own || place.own_open || place.own_unconfirmed;
        if self.slots_where(&self.summary(), is_possible) < needed {
            return;
        }
        for member in &self.places {
            if let Some(node) = self.nodes.get_mut(member)
                && let Some(failure) = node.unconfirmed_failure()
            {
                (node.progress, node.rechecked_after) = (WriteProgress::Idle, Some(failure));
            }
        }
    }

    /// Returns true if the write to `member` is a [recheck](Self::recheck).
    pub(super) fn is_rechecked(&self, member: &MemberId) -> bool {
        self.nodes
            .get(member)
            .is_some_and(|node| node.rechecked_after.is_some())
    }

    /// Marks the primaries that have not responded to their recheck as failed.
    pub(super) fn abandon_rechecks(&mut self) {
        for node in self.nodes.values_mut() {
            if let Some(failure) = node.rechecked_after.filter(|_| is_open(node.progress)) {
                let sent = failure.sent || node.progress == WriteProgress::Waiting;
                node.progress = WriteProgress::Failed(ReplicaFailure { sent, ..failure });
            }
        }
    }

    /// The primary that a node stands in for; `None`: it is the primary itself.
    pub(super) fn hint_for(&self, member: &MemberId) -> Option<MemberId> {
        let node = self.nodes.get(member)?;
        let primary = self.places.get(node.place)?;
        (primary != member).then(|| primary.clone())
    }

    /// The nodes still to be asked, in preference order.
    pub(super) fn idle(&self) -> Vec<MemberId> {
        let mut idle: Vec<_> = self
            .nodes
            .iter()
            .filter(|(_, node)| node.progress == WriteProgress::Idle)
            .map(|(member, node)| (node.place, member.clone()))
            .collect();
        idle.sort();
        idle.into_iter().map(|(_, member)| member).collect()
    }

    /// True while an answer is outstanding.
    pub(super) fn waiting(&self) -> bool {
        self.nodes
            .values()
            .any(|node| node.progress == WriteProgress::Waiting)
    }

    /// True if some node holds the write, or may come to hold it though nothing more is sent.
    pub(super) fn traces(&self) -> bool {
        self.nodes.values().any(|node| match node.progress {
            _ if node.rechecked_after.is_some_and(|failure| failure.sent) => true,
            WriteProgress::Idle => false,
            WriteProgress::Waiting | WriteProgress::Accepted { .. } => true,
            WriteProgress::Failed(failure) => failure.sent,
        })
    }

    pub(super) fn has_failures(&self) -> bool {
        let mut nodes = self.nodes.values();
        nodes.any(|node| matches!(node.progress, WriteProgress::Failed(_)))
    }

    pub(super) fn failed(&self) -> Vec<FailedReplica> {
        let mut failed = Vec::new();
        for (member, node) in &self.nodes {
            if let WriteProgress::Failed(failure) = node.progress {
                failed.push(FailedReplica {
                    member: member.clone(),
                    kind: failure.kind,
                });
            }
        }
        failed
    }

    /// What has been accepted.
    pub(super) fn tally(&self) -> WriteTally {
        let places = self.summary();
        WriteTally {
            acks: self.slots_where(&places, |place| place.accepted),
            primaries: self.slots_where(&places, |place| place.own),
            durable: self.slots_where(&places, |place| place.durable),
            zones: self.zones_where(is_accepted).len() as u32,
        }
    }

    /// Returns the tally without any fallback.
    pub(super) fn tally_of_primaries(&self) -> WriteTally {
        let mut primaries = self.clone();
        primaries.nodes.retain(|member, _| self.places.contains(member));
        primaries.tally()
    }

    /// What will have been accepted if all that have not failed accept and sync: the one definition of "can still
    /// succeed".
    pub(super) fn best_case(&self) -> WriteTally {
        let places = self.summary();
        // Any copy under way may still fail and be replaced by a stand-in in another zone: each copy that is not
        // there yet adds a zone at most, out of those that are left.
        let accepted = self.zones_where(is_accepted);
        let mut zones_left = self.zones_where(is_open);
        let copies_left = places.iter().filter(|place| place.open).count();
        if places.iter().any(|place| place.open && !place.accepted) {
            zones_left.extend(self.stand_ins.zones());
        }
        let new = zones_left.difference(&accepted).count();
        WriteTally {
            acks: self.slots_where(&places, |place| place.accepted || place.open),
            primaries: self.slots_where(&places, |place| place.own || place.own_open),
            durable: self.slots_where(&places, |place| place.durable || place.open),
            zones: (accepted.len() + new.min(copies_left)) as u32,
        }
    }

    fn place_me(&mut self, me: MemberId, zone: Zone) {
        let failed = |node: &&WriteTarget| matches!(node.progress, WriteProgress::Failed(_));
        let unreachable = || self.nodes.values().filter(failed);
        let in_my_zone = unreachable().filter(|node| node.zone == zone);
        let place = in_my_zone.map(|node| node.place).min();
        let place = place.or_else(|| unreachable().map(|node| node.place).min());
        if self.places.is_empty() {
            self.places.push(me.clone());
            self.slots.push((0, 0));
            self.base = 1;
        }
        let node = WriteTarget {
            zone,
            place: place.unwrap_or(0),
            progress: WriteProgress::Idle,
            rechecked_after: None,
        };
        self.nodes.insert(me, node);
    }

    /// Gives every place without a copy its next stand-in; first those that find one in the primary's own zone.
    fn fill_places(&mut self) {
        let summary = self.summary();
        let empty = |place: &usize| !summary[*place].accepted && !summary[*place].open;
        let mut empty: Vec<usize> = (0..summary.len()).filter(empty).collect();
        for own_zone in [true, false] {
            empty.retain(|place| !self.fill(*place, own_zone));
        }
    }

    fn fill(&mut self, place: usize, own_zone: bool) -> bool {
        let Some(primary) = self.places.get(place).and_then(|member| self.nodes.get(member)) else {
            return false;
        };
        let zone = primary.zone.clone();
        let stand_in = if own_zone {
            self.stand_ins.next_in(&zone)
        } else {
            let nodes = self.nodes.values();
            let reached: BTreeSet<Zone> = nodes
                .filter(|node| is_accepted(node.progress) || is_open(node.progress))
                .map(|node| node.zone.clone())
                .collect();
            let spread = self.spread;
            self.stand_ins
                .next(&zone, |zone| spread && !reached.contains(zone))
        };
        let Some(stand_in) = stand_in else {
            return false;
        };
        let node = WriteTarget {
            zone: stand_in.zone,
            place,
            progress: WriteProgress::Idle,
            rechecked_after: None,
        };
        self.nodes.insert(stand_in.member, node);
        true
    }

    fn summary(&self) -> Vec<ReplicaPlace> {
        let mut places = vec![ReplicaPlace::default(); self.places.len()];
        for (member, node) in &self.nodes {
            if let Some(place) = places.get_mut(node.place) {
                let own = self.places.get(node.place) == Some(member);
                let (accepted, open) = (is_accepted(node.progress), is_open(node.progress));
                place.accepted |= accepted;
                place.durable |= node.progress == WriteProgress::Accepted { durable: true };
                place.own |= own && accepted;
                place.open |= open;
                place.own_open |= own && open;
                place.own_unconfirmed |= own && node.unconfirmed_failure().is_some();
            }
        }
        places
    }

    /// How many slots have only places of which that is true.
    fn slots_where(&self, places: &[ReplicaPlace], fits: impl Fn(&ReplicaPlace) -> bool) -> u32 {
        let slots = self.slots.iter().max().map_or(0, |(last, _)| last + 1);
        let of = |slot: usize| {
            let own = self.slots.iter().filter(move |(of, _)| *of == slot);
            own.filter_map(|(_, place)| places.get(*place))
        };
        let whole = |slot: &usize| of(*slot).next().is_some() && of(*slot).all(&fits);
        (0..slots).filter(whole).count() as u32
    }

    /// Zones are counted where the base ring has the write: what follows it is spread by the same rule.
    fn zones_where(&self, fits: impl Fn(WriteProgress) -> bool) -> BTreeSet<&Zone> {
        let nodes = self.nodes.values();
        let nodes = nodes.filter(|node| node.place < self.base && fits(node.progress));
        nodes.map(|node| &node.zone).collect()
    }
}

impl WriteTarget {
    /// Returns the node's failure if it was inconclusive and the node has not been rechecked.
    fn unconfirmed_failure(&self) -> Option<ReplicaFailure> {
        let WriteProgress::Failed(failure) = self.progress else {
            return None;
        };
        (failure.kind.is_inconclusive() && self.rechecked_after.is_none()).then_some(failure)
    }
}

fn is_accepted(progress: WriteProgress) -> bool {
    matches!(progress, WriteProgress::Accepted { .. })
}

fn is_open(progress: WriteProgress) -> bool {
    matches!(progress, WriteProgress::Idle | WriteProgress::Waiting)
}
