//! Builds the complete target membership from the newest ring and the requested changes.

use std::collections::{BTreeMap, BTreeSet};

use dynamo_proto::{
    admin::{RingTarget, TargetMember, TransitionResponse},
    v1,
};

use crate::cli::change::{Addition, Differences, Replacement, WeightChange, ZoneChange};

/// The newest ring, on which a target is based: the proposed ring during a change, otherwise the serving
/// ring.
#[derive(Debug, Default)]
pub(super) struct NewestRing {
    pub(super) epoch: u64,
    pub(super) hash: u64,
    /// Member ids, in ring order.
    members: Vec<String>,
    /// Members of the serving (base) ring. A change in progress may be removing some of them.
    base: BTreeSet<String>,
    /// Members that the ring change in progress declares permanently lost.
    dead: Vec<String>,
    /// True if a change is in progress, which the next commit would supersede.
    pub(super) in_progress: bool,
}

impl NewestRing {
    pub(super) fn new(transition: &TransitionResponse) -> Self {
        let in_progress = transition.next_epoch != 0;
        let (epoch, hash, members) = if in_progress {
            (
                transition.next_epoch,
                transition.next_hash,
                &transition.next_members,
            )
        } else {
            (
                transition.base_epoch,
                transition.base_hash,
                &transition.base_members,
            )
        };
        Self {
            epoch,
            hash,
            members: members.clone(),
            base: transition.base_members.iter().cloned().collect(),
            dead: transition.dead.clone(),
            in_progress,
        }
    }

    /// Returns true if building the target requires the serving ring's weights, zones or partition count.
    pub(super) fn needs_ring(&self, differences: &Differences) -> bool {
        self.in_progress
            || differences.double_partitions
            || !differences.replace.is_empty()
            || !differences.evacuate.is_empty()
    }

    fn has(&self, id: &str) -> bool {
        self.members.iter().any(|member| member == id)
    }
}

/// Returns the complete member list of the new ring. Zones and weights that need not be specified are left
/// unset, for the node to fill in. `ring` is the serving ring, required if [`NewestRing::needs_ring`] returns
/// true.
///
/// # Errors
/// Returns a message if the options contradict each other or the newest ring.
pub(super) fn target(
    newest: &NewestRing,
    ring: Option<&v1::Ring>,
    differences: &Differences,
) -> Result<RingTarget, String> {
    check_conflicts(differences)?;
    let mut members: Vec<TargetMember> = if differences.members.is_empty() {
        newest.members.iter().map(|id| target_member(id)).collect()
    } else {
        differences.members.iter().map(|id| target_member(id)).collect()
    };
    for id in &differences.remove {
        remove_member(&mut members, id).ok_or_else(|| not_a_member_message(newest, id))?;
    }
    for zone in &differences.evacuate {
        let evacuees = members_in_zone(ring, zone)?;
        members.retain(|member| !evacuees.contains(&member.member_id));
    }
    for Replacement { old, new } in &differences.replace {
        // The change in progress may already contain this replacement.
        let is_leaving = newest.base.contains(old) && !newest.has(old);
        let is_repeated = is_leaving && newest.has(new) && !newest.base.contains(new);
        let listed = if is_repeated { new } else { old };
        remove_member(&mut members, listed).ok_or_else(|| not_a_member_message(newest, listed))?;
        if newest.has(new) && !is_repeated {
            return Err(format!(
                "{new} cannot take the tokens of {old}: it is a member of the newest ring already"
            ));
        }
        // Tokens transfer only between members of equal weight, so the new member inherits the old member's
        // weight.
        let weight = ring.and_then(|ring| ring.members.iter().find(|member| member.member_id == *old));
        members.push(TargetMember {
            weight: weight.map_or(0, |member| member.weight),
            replaces: old.clone(),
            ..target_member(new)
        });
    }
    for Addition { id, zone, weight } in &differences.add {
        // The change in progress may already contain this addition, as when the operator has proposed it.
        if !newest.base.contains(id) {
            remove_member(&mut members, id);
        } else if newest.has(id) {
            return Err(format!(
                "{id} is a member of the newest ring already; to change its weight, pass --weight {id}=WEIGHT"
            ));
        }
        members.push(TargetMember {
            zone: zone.clone(),
            weight: *weight,
            ..target_member(id)
        });
    }
    // The node validates these ids, because a change also waits for members of superseded and retained rings.
    for id in &differences.dead {
        if differences.members.contains(id) {
            return Err(format!("{id} cannot be both dead and among --members"));
        }
        remove_member(&mut members, id);
    }
    for WeightChange { id, weight } in &differences.weight {
        let listed = members.iter_mut().find(|member| member.member_id == *id);
        let listed = listed.ok_or_else(|| not_a_member_message(newest, id))?;
        listed.weight = *weight;
    }
    for ZoneChange { id, zone } in &differences.zone {
        let listed = members.iter_mut().find(|member| member.member_id == *id);
        let listed = listed.ok_or_else(|| not_a_member_message(newest, id))?;
        listed.zone.clone_from(zone);
    }
    if members.is_empty() {
        return Err("no member would be left".to_owned());
    }
    let dead = dead(newest, &members, differences);
    let partitions = match ring {
        Some(ring) if differences.double_partitions => ring.owners.len() as u32 * 2,
        // A count of 0 would keep a doubling in progress, which cannot be combined with a member change.
        Some(ring) if newest.in_progress => ring.owners.len() as u32,
        _ => 0,
    };
    Ok(RingTarget {
        members,
        dead,
        partitions,
    })
}

/// Returns the members that the serving ring places in `zone`. Fails if there are none.
fn members_in_zone(ring: Option<&v1::Ring>, zone: &str) -> Result<BTreeSet<String>, String> {
    let listed = || ring.into_iter().flat_map(|ring| &ring.members);
    let members = listed().filter(|member| member.zone == zone);
    let members: BTreeSet<String> = members.map(|member| member.member_id.clone()).collect();
    if members.is_empty() {
        let zones: BTreeSet<&str> = listed().map(|member| member.zone.as_str()).collect();
        let zones: Vec<&str> = zones.into_iter().collect();
        return Err(format!(
            "the ring has no member in zone {zone:?}; its zones: {}",
            zones.join(", ")
        ));
    }
    Ok(members)
}

/// Returns the members that the new ring declares permanently lost: those given with `--dead`, and those that
/// a superseded change declared dead, unless `members` includes them again.
fn dead(newest: &NewestRing, members: &[TargetMember], differences: &Differences) -> Vec<String> {
    let stays = |id: &&String| members.iter().any(|member| member.member_id == **id);
    let before = newest.dead.iter().filter(|id| !stays(id));
    let dead: BTreeSet<_> = differences.dead.iter().chain(before).cloned().collect();
    dead.into_iter().collect()
}

/// Checks that no member is named by conflicting options. A member that is removed or replaced may also be
/// declared dead.
fn check_conflicts(differences: &Differences) -> Result<(), String> {
    let mut options_by_member: BTreeMap<&str, &str> = BTreeMap::new();
    let removed = differences.remove.iter().map(|id| (id, "--remove"));
    let replaced = differences.replace.iter();
    let replaced = replaced.flat_map(|replaced| [(&replaced.old, "--replace"), (&replaced.new, "--replace")]);
    let added = differences.add.iter().map(|added| (&added.id, "--add"));
    let reweighted = differences
        .weight
        .iter()
        .map(|reweighted| (&reweighted.id, "--weight"));
    for (id, option) in removed.chain(replaced).chain(added).chain(reweighted) {
        if let Some(before) = options_by_member.insert(id, option) {
            return Err(format!(
                "{id} is named by {before} and by {option}: name each member once"
            ));
        }
    }
    let mut dead = BTreeSet::new();
    for id in &differences.dead {
        if !dead.insert(id) {
            return Err(format!("{id} is named twice by --dead: name each member once"));
        }
        let is_replacement = differences.replace.iter().any(|replaced| replaced.new == *id);
        match options_by_member.get(id.as_str()) {
            Some(option) if is_replacement || matches!(*option, "--add" | "--weight") => {
                return Err(format!(
                    "{id} cannot be both dead and a member: --dead contradicts {option}"
                ));
            }
            _ => {}
        }
    }
    let mut listed = BTreeSet::new();
    let duplicate = differences.members.iter().find(|id| !listed.insert(*id));
    duplicate.map_or(Ok(()), |id| Err(format!("{id} is named twice by --members")))
}

fn not_a_member_message(newest: &NewestRing, id: &str) -> String {
    let members = newest.members.join(", ");
    let reason = match (newest.has(id), newest.base.contains(id)) {
        (true, _) => return format!("{id} is not among --members"),
        (false, true) => format!("the change in progress already removes {id}"),
        (false, false) => format!("{id} is not a member"),
    };
    format!("{reason}; the newest ring (epoch {}) has {members}", newest.epoch)
}

fn remove_member(members: &mut Vec<TargetMember>, id: &str) -> Option<TargetMember> {
    let index = members.iter().position(|member| member.member_id == id)?;
    Some(members.remove(index))
}

fn target_member(id: &str) -> TargetMember {
    TargetMember {
        member_id: id.to_owned(),
        ..TargetMember::default()
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::cli::{
        Cli, Commands,
        change::{Change, ChangeAction},
    };

    fn differences(arguments: &str) -> Differences {
        let line = format!("dynamoctl change plan {arguments}");
        match Cli::try_parse_from(line.split_whitespace()).unwrap().command {
            Commands::Change(Change {
                action: ChangeAction::Plan(plan),
            }) => plan.differences,
            other => panic!("{other:?}"),
        }
    }

    fn names(ids: &[&str]) -> Vec<String> {
        ids.iter().map(ToString::to_string).collect()
    }

    /// Returns a ring with 8 partitions and three members, of which n2 has weight 2.
    fn ring() -> v1::Ring {
        let member = |id: &str, weight| v1::RingMember {
            member_id: id.to_owned(),
            weight,
            zone: if id == "n1" { "a" } else { "b" }.to_owned(),
            ..v1::RingMember::default()
        };
        v1::Ring {
            epoch: 3,
            members: vec![member("n1", 1), member("n2", 2), member("n3", 1)],
            owners: vec![0, 1, 2, 1, 0, 1, 2, 1],
            ..v1::Ring::default()
        }
    }

    fn stable() -> NewestRing {
        NewestRing::new(&TransitionResponse {
            base_epoch: 3,
            base_hash: 9,
            base_members: names(&["n1", "n2", "n3"]),
            ..TransitionResponse::default()
        })
    }

    /// Returns a change in progress that adds n4 and removes n3 as dead.
    fn in_progress() -> NewestRing {
        NewestRing::new(&TransitionResponse {
            base_epoch: 3,
            base_hash: 9,
            base_members: names(&["n1", "n2", "n3"]),
            next_epoch: 4,
            next_hash: 10,
            next_members: names(&["n1", "n2", "n4"]),
            dead: names(&["n3"]),
            ..TransitionResponse::default()
        })
    }

    /// Formats the target as `ID[:ZONE][*WEIGHT][<OLD]` for each member, followed by the dead members.
    fn render_target(newest: &NewestRing, arguments: &str) -> Result<String, String> {
        let target = target(newest, Some(&ring()), &differences(arguments))?;
        let mut words: Vec<String> = target
            .members
            .iter()
            .map(|member| {
                let rendered = |prefix: &str, value: &str| {
                    if value.is_empty() {
                        String::new()
                    } else {
                        prefix.to_owned() + value
                    }
                };
                let weight = member.weight.to_string();
                let weight = if member.weight == 0 { "" } else { &weight };
                member.member_id.clone()
                    + &rendered(":", &member.zone)
                    + &rendered("*", weight)
                    + &rendered("<", &member.replaces)
            })
            .collect();
        words.extend(target.dead.iter().map(|id| format!("+{id}")));
        if target.partitions != 0 {
            words.push(target.partitions.to_string());
        }
        Ok(words.join(" "))
    }

    #[test]
    fn target_is_the_newest_ring_with_the_requested_changes() {
        for (arguments, expected) in [
            ("--add n4", "n1 n2 n3 n4"),
            ("--add n4:b:2 --add n5::3", "n1 n2 n3 n4:b*2 n5*3"),
            ("--remove n2", "n1 n3"),
            ("--dead n2", "n1 n3 +n2"),
            ("--remove n2 --dead n2", "n1 n3 +n2"),
            ("--replace n1=n4", "n2 n3 n4*1<n1"),
            // The replacement inherits the weight of the member that it replaces.
            ("--replace n2=n4", "n1 n3 n4*2<n2"),
            ("--replace n2=n4 --dead n2", "n1 n3 n4*2<n2 +n2"),
            ("--weight n1=4 --weight n3=2", "n1*4 n2 n3*2"),
            ("--add n4 --remove n1 --weight n2=1", "n2*1 n3 n4"),
            ("--zone n2=c --weight n2=3", "n1 n2:c*3 n3"),
            ("--evacuate b", "n1"),
            ("--evacuate a --add n4:c", "n2 n3 n4:c"),
            ("--members n3,n4,n1", "n3 n4 n1"),
            ("--members n1,n3 --dead n2 --weight n3=2", "n1 n3*2 +n2"),
            ("--double-partitions", "n1 n2 n3 16"),
        ] {
            assert_eq!(
                render_target(&stable(), arguments).as_deref(),
                Ok(expected),
                "{arguments}"
            );
        }
    }

    #[test]
    fn target_builds_on_the_transition_in_progress() {
        for (arguments, expected) in [
            ("--add n5", "n1 n2 n4 n5 +n3 8"),
            ("--add n4 --dead n3", "n1 n2 n4 +n3 8"),
            ("--remove n4", "n1 n2 +n3 8"),
            ("--replace n3=n4 --dead n3", "n1 n2 n4*1<n3 +n3 8"),
            // A member that is added back is no longer dead.
            ("--add n3 --remove n4", "n1 n2 n3 8"),
            // A member that is already being removed can still be declared dead.
            ("--dead n3", "n1 n2 n4 +n3 8"),
            ("--members n1,n2,n3", "n1 n2 n3 8"),
        ] {
            assert_eq!(
                render_target(&in_progress(), arguments).as_deref(),
                Ok(expected),
                "{arguments}"
            );
        }
        assert_eq!(
            (in_progress().epoch, in_progress().hash, in_progress().in_progress),
            (4, 10, true)
        );
        assert_eq!(
            (stable().epoch, stable().hash, stable().in_progress),
            (3, 9, false)
        );
    }

    #[test]
    fn members_of_superseded_rings_can_be_declared_dead_and_stay_dead() {
        let newest = NewestRing {
            dead: names(&["n3", "n5"]),
            ..in_progress()
        };
        let target = target(&newest, Some(&ring()), &differences("--dead n6")).unwrap();
        assert_eq!(target.dead, ["n3", "n5", "n6"]);
    }

    #[test]
    fn invalid_change_is_rejected_with_the_reason() {
        for (arguments, reason) in [
            (
                "--remove n9",
                "n9 is not a member; the newest ring (epoch 3) has n1, n2, n3",
            ),
            ("--weight n9=2", "n9 is not a member"),
            ("--zone n9=a", "n9 is not a member"),
            (
                "--evacuate c",
                "the ring has no member in zone \"c\"; its zones: a, b",
            ),
            ("--evacuate a --evacuate b", "no member would be left"),
            ("--replace n9=n4", "n9 is not a member"),
            (
                "--replace n1=n2",
                "n2 cannot take the tokens of n1: it is a member",
            ),
            (
                "--add n2",
                "n2 is a member of the newest ring already; to change its weight, pass --weight n2=WEIGHT",
            ),
            ("--add n4 --add n4", "n4 is named by --add and by --add"),
            (
                "--remove n1 --remove n1",
                "n1 is named by --remove and by --remove",
            ),
            (
                "--remove n1 --weight n1=2",
                "n1 is named by --remove and by --weight",
            ),
            (
                "--replace n1=n4 --add n4",
                "n4 is named by --replace and by --add",
            ),
            (
                "--replace n1=n4 --replace n1=n5",
                "n1 is named by --replace and by --replace",
            ),
            ("--replace n1=n1", "n1 is named by --replace and by --replace"),
            ("--dead n1 --dead n1", "n1 is named twice by --dead"),
            (
                "--dead n1 --weight n1=2",
                "n1 cannot be both dead and a member: --dead contradicts --weight",
            ),
            (
                "--replace n1=n4 --dead n4",
                "n4 cannot be both dead and a member: --dead contradicts --replace",
            ),
            ("--members n1,n2,n1", "n1 is named twice by --members"),
            (
                "--members n1,n2 --dead n2",
                "n2 cannot be both dead and among --members",
            ),
            ("--members n1,n2 --weight n3=2", "n3 is not among --members"),
            ("--remove n1 --remove n2 --dead n3", "no member would be left"),
        ] {
            let rendered = render_target(&stable(), arguments).unwrap_err();
            assert!(rendered.contains(reason), "{arguments}: {rendered}");
        }
        let rendered = render_target(&in_progress(), "--remove n3").unwrap_err();
        assert!(
            rendered.starts_with("the change in progress already removes n3"),
            "{rendered}"
        );
    }

    #[test]
    fn ring_is_fetched_only_for_changes_that_need_it() {
        for (arguments, needed) in [
            ("--add n4", false),
            ("--members n1,n2", false),
            ("--replace n1=n4", true),
            ("--double-partitions", true),
        ] {
            assert!(in_progress().needs_ring(&differences(arguments)), "{arguments}");
            assert_eq!(
                stable().needs_ring(&differences(arguments)),
                needed,
                "{arguments}"
            );
        }
    }
}
