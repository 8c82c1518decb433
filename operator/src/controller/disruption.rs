//! Decides whether members can be stopped, from the members' view of each other. Restarts, resizes and the
//! disruption budget all use this definition. Performs no I/O.
//!
//! Stopping a set of members is safe if the remaining ring members form a healthy cluster: each serves, has no
//! condition that rules out [`Use::Cover`], and reaches all the others. While one member is impaired, or the link
//! between two, only a member that is involved can therefore be stopped.

use std::fmt;

use dynamo_core::{
    health::{Condition, Use},
    mutant,
};
use jiff::Timestamp;

use super::model::members::{MemberState, MemberView};

/// The time after a pod becomes ready in which its peers may not have tried to reach it yet.
const SETTLE_S: i64 = 5;

/// A reason why a member cannot be relied on while others are stopped.
#[derive(Clone, Copy, Debug)]
pub enum Obstacle<'a> {
    NotServing(&'a MemberView<'a>),
    Condition(&'a MemberView<'a>, Condition),
    /// The first member cannot reach the second.
    BrokenLink(&'a MemberView<'a>, &'a MemberView<'a>),
    JustStarted(&'a MemberView<'a>),
}

impl Obstacle<'_> {
    /// Returns true if stopping `member` would remove the obstacle.
    pub fn involves(self, member: &MemberView<'_>) -> bool {
        match self {
            Self::NotServing(own) | Self::Condition(own, _) | Self::JustStarted(own) => own.id == member.id,
            Self::BrokenLink(from, to) => from.id == member.id || to.id == member.id,
        }
    }

    /// Returns true unless the obstacle is a normal phase of a start, a recovery, a restore or a ring change.
    pub fn is_fault(self) -> bool {
        match self {
            Self::NotServing(member) => !member.is_receiving_data(),
            Self::Condition(_, condition) => condition.needs_attention(),
            Self::BrokenLink(..) => true,
            Self::JustStarted(_) => false,
        }
    }
}

impl fmt::Display for Obstacle<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotServing(member) => write!(formatter, "{}: {}", member.label(), member.message),
            Self::Condition(member, condition) => {
                write!(formatter, "{} reports {}", member.label(), condition.name())
            }
            Self::BrokenLink(from, to) => write!(formatter, "{} cannot reach {}", from.label(), to.label()),
            Self::JustStarted(member) => write!(formatter, "{} has just started", member.label()),
        }
    }
}

/// Returns the obstacles among `members`, those of single members first. Stopping all other members is safe if
/// there are none.
pub fn obstacles<'a>(
    members: impl IntoIterator<Item = &'a MemberView<'a>>,
    now: Timestamp,
) -> Vec<Obstacle<'a>> {
    let members: Vec<&MemberView> = members.into_iter().collect();
    let mut obstacles: Vec<Obstacle> = members
        .iter()
        .filter_map(|member| of_member(member, now))
        .collect();
    mutant!("DisruptionIgnoresLinks", return obstacles);
    for from in &members {
        for id in from.report.iter().flat_map(|report| &report.unreached) {
            let to = members.iter().find(|to| to.id == *id);
            obstacles.extend(to.map(|to| Obstacle::BrokenLink(from, to)));
        }
    }
    obstacles
}

/// Returns the obstacles among the members of the serving ring.
pub fn in_ring<'a>(members: &'a [MemberView<'a>], now: Timestamp) -> Vec<Obstacle<'a>> {
    obstacles(members.iter().filter(|member| member.in_ring), now)
}

/// Returns true if stopping all of `stopping` leaves none of `obstacles`.
pub fn can_stop(obstacles: &[Obstacle<'_>], stopping: &[&MemberView<'_>]) -> bool {
    let is_removed = |obstacle: &Obstacle| stopping.iter().any(|member| obstacle.involves(member));
    obstacles.iter().all(is_removed)
}

/// Returns the members that `obstacles` involve, starting with the one whose loss costs least: an unready pod, then
/// an impaired member, then the one with the most broken links.
pub fn suspects<'a>(members: &'a [MemberView<'a>], obstacles: &[Obstacle<'_>]) -> Vec<&'a MemberView<'a>> {
    let involving =
        |member: &'a MemberView| obstacles.iter().filter(move |obstacle| obstacle.involves(member));
    let mut suspects: Vec<&MemberView> = members
        .iter()
        .filter(|member| involving(member).count() > 0)
        .collect();
    suspects.sort_by_cached_key(|member| {
        let links = involving(member).filter(|obstacle| matches!(obstacle, Obstacle::BrokenLink(..)));
        let is_impaired = involving(member).count() > links.clone().count();
        (member.has_ready_pod(), !is_impaired, usize::MAX - links.count())
    });
    suspects
}

fn of_member<'a>(member: &'a MemberView<'a>, now: Timestamp) -> Option<Obstacle<'a>> {
    let Some(report) = member.report.filter(|_| member.state == MemberState::Valid) else {
        return Some(Obstacle::NotServing(member));
    };
    let conditions = report.conditions;
    let blocker = conditions
        .faults()
        .blocker(Use::Cover)
        .or(conditions.blocker(Use::Cover));
    if let Some(condition) = blocker {
        return Some(Obstacle::Condition(member, condition));
    }
    // A time in the future comes from a wrong clock, and must not block restarts.
    let ready_s = now.duration_since(member.pod?.ready_since?).as_secs();
    (0..SETTLE_S)
        .contains(&ready_s)
        .then_some(Obstacle::JustStarted(member))
}
