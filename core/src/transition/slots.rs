//! Pairs the primaries of several rings into *slots*, each of which counts as one replica of a write.

use crate::{ring::Member, types::MemberId};

/// One of the N logical replicas of a key. While several rings receive writes, a slot has a node from each
/// ring, and it acknowledges a write once all of its nodes have the write, directly or as a hint on a
/// fallback node. With one ring, a slot is a single node.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Slot {
    /// One node per ring, without duplicates, starting with the base ring's node.
    pub members: Vec<MemberId>,
}

/// Pairs a key's preference lists in several rings into slots. The first list is the base ring's. A node that
/// is in both lists is paired with itself, and the remaining nodes are paired in order. Any W slots therefore
/// contain W nodes of every ring.
///
/// If a list is longer than the base ring's, each extra node gets its own slot.
pub fn slots(lists: &[Vec<MemberId>]) -> Vec<Slot> {
    let mut lists = lists.iter();
    let base = lists.next().map_or(&[][..], Vec::as_slice);
    let mut slots: Vec<Slot> = base.iter().map(|member| vec![member.clone()].into()).collect();
    for list in lists {
        add(&mut slots, base, list);
    }
    slots
}

/// Like [`slots`], but first pairs the nodes that are in the same zone. The outage of a zone then costs a write
/// one slot, even if several of the key's replicas move at once.
pub(super) fn slots_by_zone(lists: &[Vec<&Member>]) -> Vec<Slot> {
    let base = lists.first().map_or(&[][..], Vec::as_slice);
    let has = |list: &[&Member], member: &Member| list.iter().any(|listed| listed.id == member.id);
    let aligned = |list: &Vec<&Member>| {
        let (staying, mut new): (Vec<&Member>, Vec<_>) = list.iter().partition(|member| has(base, member));
        let in_same_zone = |leaver: &&Member| {
            let index = new.iter().position(|member| member.zone == leaver.zone)?;
            Some(new.remove(index))
        };
        let leavers = base.iter().filter(|member| !has(list, member));
        let mut successors: Vec<_> = leavers.map(in_same_zone).collect();
        let mut rest = new.into_iter();
        for successor in &mut successors {
            *successor = successor.or_else(|| rest.next());
        }
        let members = staying.into_iter().chain(successors.into_iter().flatten());
        members.chain(rest).map(|member| member.id.clone()).collect()
    };
    slots(&lists.iter().map(aligned).collect::<Vec<_>>())
}

fn add(slots: &mut Vec<Slot>, base: &[MemberId], list: &[MemberId]) {
    let mut others = list.iter().filter(|member| !base.contains(member));
    for (slot, member) in slots.iter_mut().zip(base) {
        if list.contains(member) {
            continue;
        }
        if let Some(other) = others.next()
            && !slot.members.contains(other)
        {
            slot.members.push(other.clone());
        }
    }
    slots.extend(others.map(|other| vec![other.clone()].into()));
}

impl From<Vec<MemberId>> for Slot {
    fn from(members: Vec<MemberId>) -> Self {
        Self { members }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(names: &str) -> Vec<MemberId> {
        names
            .split_whitespace()
            .map(|name| MemberId::new(name).unwrap())
            .collect()
    }

    fn paired(lists: &[&str]) -> Vec<String> {
        let lists: Vec<_> = lists.iter().map(|names| list(names)).collect();
        let text = |slot: Slot| slot.members.iter().map(MemberId::as_str).collect::<String>();
        slots(&lists).into_iter().map(text).collect()
    }

    /// The first letter of a name is its zone.
    fn paired_by_zone(lists: &[&str]) -> Vec<String> {
        let member = |id: MemberId| Member {
            zone: crate::types::Zone::new(&id.as_str()[..1]).unwrap(),
            id,
            weight: 1,
        };
        let members = |names: &&str| list(names).into_iter().map(member).collect();
        let lists: Vec<Vec<Member>> = lists.iter().map(members).collect();
        let lists: Vec<Vec<&Member>> = lists.iter().map(|list| list.iter().collect()).collect();
        let text = |slot: Slot| slot.members.iter().map(MemberId::as_str).collect::<String>();
        slots_by_zone(&lists).into_iter().map(text).collect()
    }

    #[test]
    fn nodes_of_one_zone_share_a_slot() {
        assert_eq!(paired_by_zone(&["a1 b1 c1"]), ["a1", "b1", "c1"]);
        assert_eq!(paired_by_zone(&["a1 b1 c1", "c2 b1 a2"]), ["a1a2", "b1", "c1c2"]);
        assert_eq!(
            paired_by_zone(&["a1 b1 c1", "b2 d1 c2"]),
            ["a1d1", "b1b2", "c1c2"]
        );
        assert_eq!(paired_by_zone(&["a1", "b1 a2"]), ["a1a2", "b1"]);
    }

    #[test]
    fn common_nodes_pair_with_themselves_and_the_others_in_order() {
        assert_eq!(paired(&["a b c"]), ["a", "b", "c"]);
        assert_eq!(paired(&["a b c", "c a b"]), ["a", "b", "c"]);
        assert_eq!(paired(&["a b c", "d b a"]), ["a", "b", "cd"]);
        assert_eq!(paired(&["a b c", "d e f"]), ["ad", "be", "cf"]);
        assert_eq!(paired(&["a b c", "d b a", "e b d"]), ["ae", "b", "cd"]);
        assert_eq!(paired(&["a b c", "d b a", "d b e"]), ["ad", "b", "cde"]);
        assert_eq!(paired(&["a", "b c"]), ["ab", "c"]);
        assert_eq!(paired(&["a b", "b"]), ["a", "b"]);
    }
}
