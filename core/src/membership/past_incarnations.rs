//! Keeps the entries of members' earlier incarnations. They are the evidence that a volume was rolled back or
//! wiped.

use std::collections::BTreeMap;

use super::entry::MemberEntry;
use crate::{
    mutant,
    types::{Incarnation, MemberId},
};

/// Maximum number of earlier incarnations whose gossip entries are kept per member, as evidence of a
/// rolled-back or wiped volume.
pub(super) const PAST_INCARNATIONS_MAX: usize = 2;

/// For each other member, the last entry of its previous incarnation, and that of an earlier incarnation that
/// announced a higher synced storage sequence number. These gossip entries are the evidence that a volume was
/// rolled back or wiped.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct PastIncarnations {
    /// At most [`PAST_INCARNATIONS_MAX`] entries per member, in ascending order of incarnation.
    entries: BTreeMap<MemberId, Vec<MemberEntry>>,
}

impl PastIncarnations {
    pub(super) fn iter(&self) -> impl Iterator<Item = &MemberEntry> {
        self.entries.values().flatten()
    }

    pub(super) fn for_member(&self, member: &MemberId) -> impl Iterator<Item = &MemberEntry> {
        self.entries.get(member).into_iter().flatten()
    }

    pub(super) fn remove(&mut self, member: &MemberId) {
        self.entries.remove(member);
    }

    /// Appends the gossip entry of a member's past incarnation while decoding the stored view. Returns false
    /// if it does not sort after all existing entries or exceeds the limit per member.
    pub(super) fn push(&mut self, entry: MemberEntry) -> bool {
        let last = self
            .entries
            .last_key_value()
            .and_then(|(_, entries)| entries.last());
        if last.is_some_and(|last| (&last.member, last.incarnation) >= (&entry.member, entry.incarnation)) {
            return false;
        }
        let entries = self.entries.entry(entry.member.clone()).or_default();
        entries.push(entry);
        entries.len() <= PAST_INCARNATIONS_MAX
    }

    /// Keeps, as evidence of a rolled-back volume, the last gossip entry of an incarnation that has ended, or
    /// an entry with a higher `synced` than the member now announces.
    ///
    /// A short incarnation after a rollback announces a lower `synced` than its predecessor, and must not
    /// evict that evidence. But so does an incarnation that started empty after its member left or its volume
    /// was wiped, and then the predecessor's entry proves nothing. The two cases are indistinguishable, so
    /// both entries are kept.
    pub(super) fn insert(&mut self, entry: MemberEntry) {
        let entries = self.entries.entry(entry.member.clone()).or_default();
        let index = entries.partition_point(|known| known.incarnation < entry.incarnation);
        match entries
            .get_mut(index)
            .filter(|known| known.incarnation == entry.incarnation)
        {
            Some(known) if known.synced < entry.synced => *known = entry,
            Some(_) => {}
            None => entries.insert(index, entry),
        }
        mutant!(
            "ShortIncarnationEvictsOlder",
            if entries.len() > 1 {
                entries.remove(0);
            }
        );
        if entries.len() > PAST_INCARNATIONS_MAX {
            let (old, new) = (&entries[0], &entries[1]);
            let is_much_later = new.incarnation.generation > old.incarnation.generation + 1;
            let prefer_newer = is_much_later || new.synced >= old.synced;
            entries.remove(usize::from(!prefer_newer));
        }
    }
}

/// Returns true if `remote` is a different incarnation of the same or a later generation, meaning that
/// another process runs, or has since run, under this member ID.
pub(super) fn is_conflicting_incarnation(local: Incarnation, remote: Incarnation) -> bool {
    remote.id != local.id && remote.generation >= local.generation
}

/// Returns true for two different incarnations of the same generation, neither of which can be the other's
/// successor.
pub(super) fn are_rival_incarnations(first: Incarnation, second: Incarnation) -> bool {
    mutant!("LargerIdHidesLoss", return false);
    first.id != second.id && first.generation == second.generation
}
