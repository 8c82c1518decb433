//! This node's copy of the members' [locations](dynamo_core::membership::locations), and the state of its DNS.

use std::net::IpAddr;

use dynamo_core::{
    health::Condition,
    membership::{
        MemberEntry,
        locations::{DialOrder, Location, Locations},
    },
    types::MemberId,
};
use dynamo_proto::peer;
use parking_lot::Mutex;

use super::Peers;

#[derive(Default)]
pub(crate) struct LocationCache(Mutex<CacheState>);

#[derive(Default)]
struct CacheState {
    own: Option<Location>,
    others: Locations,
    has_checked_dns: bool,
    dns_error: Option<String>,
}

impl LocationCache {
    /// See [`Locations::get`]. Also returns this node's own address.
    pub(crate) fn get(
        &self,
        member: &MemberId,
        address: &str,
        generation: u32,
    ) -> Option<(IpAddr, DialOrder)> {
        let state = self.0.lock();
        let own = state.own.as_ref().filter(|own| own.member == *member);
        own.map(|own| (own.ip, DialOrder::IpFirst))
            .or_else(|| state.others.get(member, address, generation))
    }

    pub(super) fn own(&self) -> Option<peer::Location> {
        self.0.lock().own.as_ref().map(to_proto)
    }

    /// Returns all known locations, including this node's.
    pub(crate) fn all(&self) -> Vec<peer::Location> {
        let state = self.0.lock();
        state
            .own
            .iter()
            .chain(state.others.iter())
            .map(to_proto)
            .collect()
    }

    pub(super) fn on_probe_failed(&self, member: &MemberId) {
        self.0.lock().others.on_probe_failed(member);
    }

    /// Drops the locations of members for which `keep` returns false.
    pub(crate) fn retain(&self, keep: impl Fn(&MemberId) -> bool) {
        self.0.lock().others.retain(keep);
    }

    /// Records a DNS check, with its error if none of the peers' names resolves.
    pub(crate) fn on_dns_checked(&self, dns_error: Option<String>) {
        let mut state = self.0.lock();
        (state.has_checked_dns, state.dns_error) = (true, dns_error);
    }

    pub(crate) fn dns_error(&self) -> Option<String> {
        self.0.lock().dns_error.clone()
    }

    /// Returns [`Condition::CheckingDns`] or [`Condition::DnsFailing`], if one applies.
    pub(crate) fn condition(&self) -> Option<Condition> {
        let state = self.0.lock();
        let failing = state.dns_error.as_ref().map(|_| Condition::DnsFailing);
        failing.or((!state.has_checked_dns).then_some(Condition::CheckingDns))
    }
}

impl Peers {
    /// Updates this node's location from its gossip entry. Returns true if the location has changed.
    pub(crate) fn update_own_location(&self, me: MemberEntry) -> bool {
        let own = self.dialer.own_ip().map(|ip| Location {
            member: me.member,
            peer_address: me.peer_address,
            ip,
            generation: me.incarnation.generation,
            starts: me.starts,
        });
        let mut state = self.locations.0.lock();
        let has_changed = state.own != own;
        state.own = own;
        has_changed
    }

    /// Records locations from a peer. Reconnects to each member that has moved, because a connection to its
    /// previous address may hang instead of failing.
    pub(crate) fn learn_locations(&self, locations: impl IntoIterator<Item = peer::Location>) {
        for location in locations.into_iter().filter_map(from_proto) {
            let (member, ip) = (location.member.clone(), location.ip);
            let previous = self.locations.get(&member, &location.peer_address, 0);
            let is_own = self
                .locations
                .own()
                .is_some_and(|own| own.member_id == member.as_str());
            if !is_own && self.locations.0.lock().others.insert(location) {
                if previous.is_some_and(|(previous, _)| previous != ip) {
                    self.channels.lock().remove(&member);
                }
                self.on_peer_activity([&member]);
            }
        }
    }
}

fn to_proto(location: &Location) -> peer::Location {
    peer::Location {
        member_id: location.member.to_string(),
        peer_address: location.peer_address.clone(),
        ip_address: location.ip.to_string(),
        generation: location.generation,
        starts: location.starts,
    }
}

fn from_proto(location: peer::Location) -> Option<Location> {
    Some(Location {
        member: MemberId::new(location.member_id).ok()?,
        peer_address: location.peer_address,
        ip: location.ip_address.parse().ok()?,
        generation: location.generation,
        starts: location.starts,
    })
}
