//! Status condition types, and helpers that build a condition from its previous state.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};

/// The ring matches the spec, every member is serving, and every partition has a quorum.
pub const READY: &str = "Ready";
/// The operator is making changes or waiting for them to complete.
pub const RECONCILING: &str = "Reconciling";
/// The operator cannot proceed without manual intervention.
pub const STALLED: &str = "Stalled";
/// Every partition has enough serving members to reach a request's quorum.
pub const QUORUM_AVAILABLE: &str = "QuorumAvailable";
/// Every member owns its weighted share, and replicas are spread as evenly as the zones allow.
pub const RING_BALANCED: &str = "RingBalanced";
/// The ring has at least as many zones as a key has replicas. Does not affect [`READY`].
pub const ZONES_SUFFICIENT: &str = "ZonesSufficient";

/// TLS and grants match the spec, and no certificate expires soon. Set only on clusters that enable TLS.
pub const SECURED: &str = "Secured";

/// The cluster was restored from the backup in `spec.restore`. Set only on clusters that specify a restore.
pub const RESTORED: &str = "Restored";

/// Writes replicate to all other regions, and this region serves reads. Set only on clusters with regions.
pub const LINKED: &str = "Linked";

/// No member's clock differs from the cluster's time. Set only after a member has reported a wrong clock.
pub const CLOCKS_SYNCHRONIZED: &str = "ClocksSynchronized";
/// No member reports a condition that needs attention.
pub const MEMBERS_HEALTHY: &str = "MembersHealthy";

/// Every volume is below the threshold of `storage.autoExpand`, or is being expanded. Set only on clusters
/// with that setting. Does not affect [`READY`].
pub const DISK_SPACE_SUFFICIENT: &str = "DiskSpaceSufficient";

/// The `status` value of a condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConditionStatus {
    /// The condition is met.
    True,
    /// The condition is not met.
    False,
    /// The operator cannot determine the status.
    Unknown,
}

impl ConditionStatus {
    /// Returns the spelling used by the Kubernetes API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::True => "True",
            Self::False => "False",
            Self::Unknown => "Unknown",
        }
    }
}

/// A condition without its transition time and observed generation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConditionUpdate {
    /// The condition type, such as [`READY`].
    pub type_: &'static str,
    /// The condition's status.
    pub truth: ConditionStatus,
    /// Machine-readable reason in CamelCase.
    pub reason: &'static str,
    /// Human-readable message.
    pub message: String,
}

impl ConditionUpdate {
    /// Creates a finding from its fields.
    pub fn new(
        type_: &'static str,
        truth: ConditionStatus,
        reason: &'static str,
        message: impl Into<String>,
    ) -> Self {
        Self {
            type_,
            truth,
            reason,
            message: message.into(),
        }
    }
}

/// Maximum length of a condition message. Longer messages are truncated.
const MESSAGE_BYTES_MAX: usize = 1024;

/// Builds the condition for `finding`. Keeps the transition time from `old` if the status is unchanged.
pub fn condition(
    old: &[Condition],
    update: ConditionUpdate,
    generation: Option<i64>,
    now: Timestamp,
) -> Condition {
    let status = update.truth.as_str();
    let since = find(old, update.type_).filter(|condition| condition.status == status);
    Condition {
        type_: update.type_.into(),
        status: status.into(),
        reason: update.reason.into(),
        message: truncate(update.message, MESSAGE_BYTES_MAX),
        observed_generation: generation,
        last_transition_time: since.map_or_else(
            || Time(truncate_to_second(now)),
            |condition| condition.last_transition_time.clone(),
        ),
    }
}

/// Returns the condition of the given type.
pub fn find<'a>(conditions: &'a [Condition], type_: &str) -> Option<&'a Condition> {
    conditions.iter().find(|condition| condition.type_ == type_)
}

/// Returns true if the condition of the given type has status `True`.
pub fn is_true(conditions: &[Condition], type_: &str) -> bool {
    find(conditions, type_).is_some_and(|condition| condition.status == "True")
}

/// Truncates `text` to at most `bytes_max` bytes, ending in an ellipsis if it was too long.
pub fn truncate(mut text: String, bytes_max: usize) -> String {
    if text.len() > bytes_max {
        let mut end = bytes_max.saturating_sub(3);
        while !text.is_char_boundary(end) {
            end -= 1;
        }
        text.truncate(end);
        text.push_str("...");
    }
    text
}

/// Truncates a timestamp to whole seconds. The API server stores whole seconds, so a finer timestamp would
/// differ from the one read back.
pub fn truncate_to_second(now: Timestamp) -> Timestamp {
    Timestamp::from_second(now.as_second()).unwrap_or(now)
}
