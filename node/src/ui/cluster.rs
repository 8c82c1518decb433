//! How the cluster is: asks all members at the same time, and puts together what they say.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use dynamo_core::{
    ring::Placement,
    types::{MemberId, PartitionId},
};
use dynamo_proto::admin::{StatusResponse, status_response::State};

use super::{
    json::{
        AvailabilityJson, ClusterJson, ExchangesJson, MemberJson, MemberStatusJson, Number, RingChange,
        RingJson, TransitionJson,
    },
    members,
};
use crate::{
    admin::change,
    node::{Node, RingsInUse},
};

/// How long a member may take to answer.
const PATIENCE: Duration = Duration::from_secs(1);

/// Places in the list of members, by name.
struct MemberIndexes(BTreeMap<String, usize>);

impl MemberIndexes {
    fn of(&self, member: &str) -> Option<usize> {
        self.0.get(member).copied()
    }

    fn all<'a>(&self, members: impl IntoIterator<Item = &'a String>) -> Vec<usize> {
        members.into_iter().filter_map(|member| self.of(member)).collect()
    }
}

/// Asks everybody, and tells what they say.
pub(super) async fn look(node: &Arc<Node>) -> ClusterJson {
    let in_use = node.rings.in_use();
    let mut members = known(node, in_use.as_deref());
    let mut said = members::ask(node, members.keys().cloned(), PATIENCE).await;
    for (member, said) in members.values_mut().zip(said.values()) {
        match said {
            Ok(Some(status)) => {
                member.release.clone_from(&status.release);
                member.http.clone_from(&status.http_address);
            }
            Ok(None) => {}
            Err(error) => member.error = Some(in_short(error)),
        }
    }
    let availability = in_use.as_ref().map(|in_use| node.availability(in_use, &said));
    // Gossip remembers forever the members that have left.
    let layouts = in_use.as_deref().map(RingsInUse::layouts);
    let listed = |member: &MemberId| layouts.is_some_and(|layouts| layouts.lists(member));
    members.retain(|id, member| listed(id) || member.error.is_none());
    said.retain(|member, _| members.contains_key(member));

    let places = MemberIndexes(members.keys().map(ToString::to_string).zip(0..).collect());
    let me = node.membership.me();
    let answers = said.into_values().enumerate();
    ClusterJson {
        mode: super::mode(node),
        cluster: node.membership.cluster_id().map(|id| id.to_string()),
        seen_by: me.and_then(|me| places.of(me.member.as_str())),
        waits_for: in_use.is_none().then(|| node.not_ready_reason()).flatten(),
        availability: availability.map(|known| AvailabilityJson {
            unreadable: known.unreadable,
            unwritable: known.unwritable,
            sentence: known.sentence,
            command: known.command,
        }),
        ring: in_use.as_ref().and_then(|in_use| serving(node, in_use, &places)),
        change: in_use
            .as_ref()
            .and_then(|in_use| under_way(node, in_use, &places)),
        answers: answers
            .filter_map(|(place, said)| Some(answer(place, said.ok()??, &places)))
            .collect(),
        members: members.into_values().collect(),
    }
}

/// The members of all rings, and everybody else whom gossip knows.
fn known(node: &Node, in_use: Option<&RingsInUse>) -> BTreeMap<MemberId, MemberJson> {
    let member = |id: &MemberId, zone: &str, release: String| MemberJson {
        id: id.to_string(),
        zone: zone.to_owned(),
        release,
        http: String::new(),
        error: None,
    };
    let mut members = BTreeMap::new();
    for entry in node.membership.entries() {
        let told = member(&entry.member, entry.zone.as_str(), entry.release);
        members.insert(entry.member, told);
    }
    let layouts = in_use.map(RingsInUse::layouts);
    let rings = layouts
        .into_iter()
        .flat_map(|layouts| [Some(layouts.base()), layouts.next()]);
    for listed in rings.flatten().flat_map(|placement| placement.ring().members()) {
        members
            .entry(listed.id.clone())
            .or_insert_with(|| member(&listed.id, listed.zone.as_str(), String::new()));
    }
    members
}

/// The ring that serves until all read from the next one.
fn serving(node: &Node, in_use: &RingsInUse, places: &MemberIndexes) -> Option<RingJson> {
    let placement = in_use.placement();
    let quorum = in_use.quorum_of(&node.bucket("")).ok()?;
    Some(RingJson {
        epoch: placement.ring().epoch(),
        factor: placement.ring().factor(),
        read: quorum.r,
        write: quorum.w,
        primaries: primaries(placement, places),
    })
}

/// The change of the ring, if there is one.
fn under_way(node: &Node, in_use: &RingsInUse, places: &MemberIndexes) -> Option<RingChange> {
    let next = in_use.layouts().next()?;
    let told = change::transition(node).ok()?;
    let missing_in = |others: &[String], members: &[String]| {
        let missing = members.iter().filter(|member| !others.contains(member));
        places.all(missing)
    };
    Some(RingChange {
        epoch: next.ring().epoch(),
        waits_for: places.all(&told.waits_for),
        joins: missing_in(&told.base_members, &told.next_members),
        leaves: missing_in(&told.next_members, &told.base_members),
        primaries: primaries(next, places),
        step: told.step,
    })
}

/// N members for each partition.
fn primaries(placement: &Placement, places: &MemberIndexes) -> Vec<usize> {
    let members = placement.ring().members().iter();
    let members: Vec<usize> = members
        .map(|member| places.of(member.id.as_str()).unwrap_or_default())
        .collect();
    (0..placement.ring().partitions())
        .flat_map(|partition| placement.primaries(PartitionId(partition)))
        .map(|primary| members[usize::from(*primary)])
        .collect()
}

fn answer(place: usize, status: StatusResponse, places: &MemberIndexes) -> MemberStatusJson {
    let state = match status.state() {
        State::Valid => "valid",
        State::Joining => "joining",
        State::Draining => "draining",
        State::Unassigned | State::Unspecified => "unassigned",
    };
    let unreached = status.unreached.iter();
    let hints = status.hint_owners.iter();
    MemberStatusJson {
        seen_by: place,
        state,
        ring_epoch: status.ring_epoch,
        uptime_s: status.uptime_s,
        partitions_suspect: status.partitions_suspect,
        unreached: unreached
            .filter_map(|peer| Some((places.of(&peer.member_id)?, in_short(&peer.error))))
            .collect(),
        hints: hints
            .filter_map(|owner| {
                let place = places.of(&owner.member_id)?;
                Some((place, Number(owner.hints), Number(owner.bytes)))
            })
            .collect(),
        keys_estimate: Number(status.keys_estimate),
        data_bytes: Number(status.data_bytes),
        disk_free_bytes: status.disk_free_bytes.map(Number),
        disk_bytes: status.disk_bytes.map(Number),
        get_p99_us: status.get_p99_us,
        put_p99_us: status.put_p99_us,
        exchanges: status.exchanges.map(|exchanges| ExchangesJson {
            overdue: exchanges.overdue,
            oldest_ms: exchanges.oldest_ms,
        }),
        transition: status.transition.map(|part| TransitionJson {
            pulls: part.pulls,
            pulled: part.pulled,
            remaining_ms: part.remaining_ms,
        }),
        not_ready_reason: status.not_ready_reason,
        warning: status.warning,
    }
}

/// An error as a part of a sentence: without the number that the operating system has for it.
fn in_short(error: &str) -> String {
    let words = error.split(" (os error").next().unwrap_or_default();
    words.replacen("Connection", "connection", 1)
}
