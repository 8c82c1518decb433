//! What the page asks and what it is told. Every name here is one of the contract, `node/page/README.md`.

use serde::{Deserialize, Serialize, Serializer};

use crate::config::UiMode;

/// JavaScript tells larger numbers from their neighbours no more.
const EXACT_MAX: u64 = 1 << 53;

/// A number that may be large: beyond 2^53 it is sent as a string.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Number(pub(super) u64);

impl Serialize for Number {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.0 > EXACT_MAX {
            serializer.collect_str(&self.0)
        } else {
            serializer.serialize_u64(self.0)
        }
    }
}

/// The answer to `ui/v1/cluster`. Members are named by their place in `members`.
#[derive(Debug, Serialize)]
pub(super) struct ClusterJson {
    pub(super) mode: UiMode,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) cluster: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) seen_by: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) waits_for: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) availability: Option<AvailabilityJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) ring: Option<RingJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) change: Option<RingChange>,
    pub(super) members: Vec<MemberJson>,
    pub(super) answers: Vec<MemberStatusJson>,
}

#[derive(Debug, Serialize)]
pub(super) struct RingJson {
    pub(super) epoch: u64,
    pub(super) factor: u32,
    pub(super) read: u32,
    pub(super) write: u32,
    pub(super) primaries: Vec<usize>,
}

#[derive(Debug, Serialize)]
pub(super) struct RingChange {
    pub(super) epoch: u64,
    pub(super) step: String,
    pub(super) waits_for: Vec<usize>,
    pub(super) joins: Vec<usize>,
    pub(super) leaves: Vec<usize>,
    pub(super) primaries: Vec<usize>,
}

#[derive(Debug, Serialize)]
pub(super) struct MemberJson {
    pub(super) id: String,
    pub(super) zone: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) release: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) http: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) error: Option<String>,
}

/// What a member says of itself.
#[derive(Debug, Serialize)]
pub(super) struct MemberStatusJson {
    pub(super) seen_by: usize,
    pub(super) state: &'static str,
    pub(super) ring_epoch: u64,
    pub(super) uptime_s: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) not_ready_reason: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) warning: String,
    pub(super) partitions_suspect: u32,
    /// Whom it does not reach, and why.
    pub(super) unreached: Vec<(usize, String)>,
    /// For whom it keeps hints, how many, and their bytes.
    pub(super) hints: Vec<(usize, Number, Number)>,
    pub(super) keys_estimate: Number,
    pub(super) data_bytes: Number,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) disk_free_bytes: Option<Number>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) disk_bytes: Option<Number>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) get_p99_us: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) put_p99_us: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) exchanges: Option<ExchangesJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) transition: Option<TransitionJson>,
}

#[derive(Debug, Serialize)]
pub(super) struct ExchangesJson {
    pub(super) overdue: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) oldest_ms: Option<u64>,
}

/// What all members together say about the keys.
#[derive(Debug, Serialize)]
pub(super) struct AvailabilityJson {
    pub(super) unreadable: u32,
    pub(super) unwritable: u32,
    pub(super) sentence: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) command: String,
}

#[derive(Debug, Serialize)]
pub(super) struct TransitionJson {
    pub(super) pulls: u32,
    pub(super) pulled: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) remaining_ms: Option<u64>,
}

/// The question `ui/v1/key`.
#[derive(Debug, Deserialize)]
pub(super) struct KeyQuery {
    #[serde(default)]
    pub(super) bucket: String,
    pub(super) key: Option<String>,
    pub(super) key_hex: Option<String>,
    #[serde(default)]
    pub(super) everywhere: bool,
}

/// The answer to it.
#[derive(Debug, Serialize)]
pub(super) struct KeyJson {
    pub(super) partition: u32,
    pub(super) copies: Vec<ReplicaJson>,
}

/// What a member holds, or why it does not say.
#[derive(Debug, Serialize)]
pub(super) struct ReplicaJson {
    pub(super) member: String,
    pub(super) zone: String,
    pub(super) role: &'static str,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) hint_for: String,
    /// Left out only with `error`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) versions: Option<Vec<VersionJson>>,
    pub(super) replaced: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) error: Option<String>,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct VersionJson {
    pub(super) dot: String,
    pub(super) bytes: Number,
    pub(super) age_ms: u64,
    pub(super) deleted: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) text: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) hex: Option<String>,
}
