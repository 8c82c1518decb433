//! The members' current IP addresses, which reach a member while DNS is stale or down.
//!
//! A member that advertises a host name announces its IP address in every handshake, and each handshake response
//! relays all known locations. A location is only a hint: the handshake verifies the member's ID, and a connection
//! falls back to the name.

use std::{collections::BTreeMap, net::IpAddr};

use crate::types::MemberId;

/// The IP address of one process of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Location {
    pub member: MemberId,
    /// The member's advertised `host:port`.
    pub peer_address: String,
    pub ip: IpAddr,
    /// The generation of the member's incarnation.
    pub generation: u32,
    /// The number of process starts on the member's volume.
    pub starts: u64,
}

/// The order in which a connection attempt tries a member's IP address and its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DialOrder {
    IpFirst,
    NameFirst,
}

/// The newest known location of each member.
#[derive(Clone, Debug, Default)]
pub struct Locations(BTreeMap<MemberId, (Location, DialOrder)>);

impl Locations {
    /// Records a location, unless that of a newer process is known. Returns true if the location is new.
    pub fn insert(&mut self, location: Location) -> bool {
        let version = |location: &Location| (location.generation, location.starts);
        let known = self.0.get(&location.member);
        let is_new = known.is_none_or(|(known, _)| version(known) < version(&location));
        if is_new {
            let member = location.member.clone();
            self.0.insert(member, (location, DialOrder::IpFirst));
        }
        is_new
    }

    /// Returns the IP address of the member at `peer_address`. Ignores the location of an incarnation before
    /// `generation`, whose process may still run although it was replaced.
    pub fn get(&self, member: &MemberId, peer_address: &str, generation: u32) -> Option<(IpAddr, DialOrder)> {
        let (location, order) = self.0.get(member)?;
        let is_current = location.peer_address == peer_address && location.generation >= generation;
        is_current.then_some((location.ip, *order))
    }

    /// Reverses the dial order after a failed probe, because either address may lead to another node.
    pub fn on_probe_failed(&mut self, member: &MemberId) {
        if let Some((_, order)) = self.0.get_mut(member) {
            *order = match order {
                DialOrder::IpFirst => DialOrder::NameFirst,
                DialOrder::NameFirst => DialOrder::IpFirst,
            };
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = &Location> {
        self.0.values().map(|(location, _)| location)
    }

    /// Drops the locations of members for which `keep` returns false.
    pub fn retain(&mut self, keep: impl Fn(&MemberId) -> bool) {
        self.0.retain(|member, _| keep(member));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_process_of_a_member_at_its_current_name_is_dialed() {
        let member = MemberId::new("a").unwrap();
        let ip = |host: u8| IpAddr::from([192, 0, 2, host]);
        let location = |host, generation, starts| Location {
            member: member.clone(),
            peer_address: "a:7701".into(),
            ip: ip(host),
            generation,
            starts,
        };
        let mut locations = Locations::default();
        assert!(locations.insert(location(1, 1, 5)));
        assert!(!locations.insert(location(2, 1, 4)));
        locations.on_probe_failed(&member);
        let found = locations.get(&member, "a:7701", 1);
        assert_eq!(found, Some((ip(1), DialOrder::NameFirst)));
        assert_eq!(locations.get(&member, "a:7701", 2), None);
        assert_eq!(locations.get(&member, "moved:7701", 1), None);
        // An empty volume starts a new generation, and counts its starts from the beginning.
        assert!(locations.insert(location(3, 2, 1)));
        let found = locations.get(&member, "a:7701", 2);
        assert_eq!(found, Some((ip(3), DialOrder::IpFirst)));
    }
}
