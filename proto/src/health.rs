//! Reads a member's conditions from its status. The names are those of `dynamo_core::health::Condition`.
//!
//! Release 32d10815 reports no conditions, so they are derived from its other fields. That is the only code
//! that interprets the text of a status.

use std::borrow::Cow;

use crate::admin::{MemberCondition, StatusResponse};

/// The phrases by which release 32d10815 reports conditions, and recognizes those of its peers. Nodes must keep
/// using them while that release can run in the same cluster.
pub mod phrases {
    /// The start of `not_ready_reason` during a restore.
    pub const RESTORING: &str = "restoring:";
    /// The value of `refuses_writes` with a stalled disk.
    pub const DISK_STALLED: &str = "its disk is stalled: check or replace the volume";
    /// A part of `warning` with unreadable blocks.
    pub const UNREADABLE_BLOCKS: &str = "unreadable blocks";
    /// A part of `warning` with an unconfirmed clock.
    pub const CLOCK_UNCONFIRMED: &str = "too few members have confirmed its clock since it started, so it \
        rejects values with a TTL and last-write-wins writes (start the missing members, or check NTP)";
    /// A part of `warning`, and of the availability summary, if keys may exist only in quarantine.
    pub const SALVAGE_COMMAND: &str = "dynamoctl salvage";
}

/// Returns the member's conditions.
pub fn conditions(status: &StatusResponse) -> Cow<'_, [MemberCondition]> {
    match &status.health {
        Some(health) => Cow::Borrowed(&health.conditions),
        None => Cow::Owned(conditions_of_previous_release(status)),
    }
}

/// Returns the names of the member's conditions.
pub fn names(status: &StatusResponse) -> Vec<String> {
    let conditions = conditions(status);
    conditions
        .iter()
        .map(|condition| condition.name.clone())
        .collect()
}

/// Returns true if the status's availability summary reports a member whose quarantined store needs a salvage.
pub fn is_salvage_in_summary(status: &StatusResponse) -> bool {
    status.availability.as_ref().is_some_and(|availability| {
        availability.needs_salvage
            || (status.health.is_none() && availability.sentence.contains(phrases::SALVAGE_COMMAND))
    })
}

/// Derives the conditions on which peers, `dynamoctl` and the operator base decisions.
fn conditions_of_previous_release(status: &StatusResponse) -> Vec<MemberCondition> {
    let (reason, warning) = (status.not_ready_reason.as_str(), status.warning.as_str());
    let data = status.data.as_ref();
    let rejection = data.map_or("", |data| data.refuses_writes.as_str());
    let is_stalled = rejection == phrases::DISK_STALLED;
    let is_restoring =
        data.is_some_and(|data| data.restore_id.is_some()) || reason.starts_with(phrases::RESTORING);
    let candidates = [
        ("NoRing", status.ring_epoch == 0, reason),
        ("Confirming", status.confirming, reason),
        ("Restoring", is_restoring, reason),
        ("Recovering", status.partitions_suspect > 0, reason),
        ("DiskStalled", is_stalled, rejection),
        ("DiskFull", !is_stalled && !rejection.is_empty(), rejection),
        (
            "DiskUnreadable",
            warning.contains(phrases::UNREADABLE_BLOCKS),
            warning,
        ),
        (
            "ClockUnconfirmed",
            warning.contains(phrases::CLOCK_UNCONFIRMED),
            warning,
        ),
        ("ClockWrong", status.clock_ahead_ms != 0, "its clock is wrong"),
        (
            "NeedsSalvage",
            warning.contains(phrases::SALVAGE_COMMAND),
            warning,
        ),
    ];
    let present = candidates.into_iter().filter(|(_, is_present, _)| *is_present);
    let condition = |(name, _, message): (&str, bool, &str)| MemberCondition {
        name: name.to_owned(),
        message: message.to_owned(),
    };
    present.map(condition).collect()
}
