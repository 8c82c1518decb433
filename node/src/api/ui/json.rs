//! Request and response bodies of the page's API. `node/ui/README.md` documents every field.

use serde::{Deserialize, Serialize, Serializer};

use crate::config::UiMode;

/// JavaScript cannot represent all integers above this value.
const EXACT_MAX: u64 = 1 << 53;

/// An integer that is serialized as a string if it exceeds 2^53.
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

/// The response of `ui/v1/cluster`. Members are identified by their index in `members`.
#[derive(Debug, Serialize)]
pub(super) struct ClusterJson {
    pub(super) mode: UiMode,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) tls: bool,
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
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) regions: Option<RegionsJson>,
    /// The number of buckets that have reached their quota on any member. `None` instead of 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) full_buckets: Option<usize>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) backups: Vec<BackupProgressJson>,
    pub(super) members: Vec<MemberJson>,
    pub(super) answers: Vec<MemberStatusJson>,
}

#[derive(Debug, Serialize)]
pub(super) struct BackupProgressJson {
    pub(super) activity: String,
    pub(super) percent: u32,
    pub(super) bytes: Number,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) bytes_per_s: Option<Number>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) remaining_ms: Option<u64>,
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

/// The replication with other regions, combined from all members' statuses.
#[derive(Debug, Serialize)]
pub(super) struct RegionsJson {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) region: String,
    pub(super) rejects_reads: bool,
    pub(super) links: Vec<RegionLinkJson>,
    pub(super) removed: Vec<RemovedRegionJson>,
}

#[derive(Debug, Serialize)]
pub(super) struct RegionLinkJson {
    pub(super) region: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) address: String,
    pub(super) state: &'static str,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) lag_ms: Option<u64>,
    pub(super) queued_keys: u64,
    pub(super) partitions_left: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) exchange_age_ms: Option<u64>,
}

#[derive(Debug, Serialize)]
pub(super) struct RemovedRegionJson {
    pub(super) region: String,
    pub(super) remaining_ms: u64,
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

/// A member's self-reported status.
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
    /// True if the member responds, but a fault keeps it from being ready.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_down: bool,
    pub(super) partitions_suspect: u32,
    /// The peers that this member cannot reach: each peer's index in the member list, and the last error.
    pub(super) unreached: Vec<(usize, String)>,
    /// The hints that this member stores for other members: the recipient's index in the member list, the
    /// number of hints, and their size in bytes.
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
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) requests: Option<RequestsJson>,
}

/// A member's request totals since it started.
#[derive(Debug, Serialize)]
pub(super) struct RequestsJson {
    pub(super) uptime_ms: u64,
    pub(super) total: Number,
    /// The number of client requests that failed with a server error, by error reason.
    pub(super) errors: Vec<(String, Number)>,
    /// A histogram of request latencies: each bucket's upper bound in microseconds, and its count. The
    /// slowest bucket has no bound.
    pub(super) latency: Vec<(Option<u64>, Number)>,
}

#[derive(Debug, Serialize)]
pub(super) struct ExchangesJson {
    pub(super) overdue: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) oldest_ms: Option<u64>,
}

/// Key availability, computed from all members' statuses.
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
    pub(super) pulled_bytes: Number,
    pub(super) pulled_bytes_per_s: Number,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) remaining_ms: Option<u64>,
}

/// The response of `ui/v1/buckets`: the buckets with their policies and key counts, and the progress of
/// counting.
#[derive(Debug, Serialize)]
pub(super) struct BucketsJson {
    pub(super) buckets: Vec<BucketJson>,
    pub(super) omitted: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) count: Option<CountJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) counting_percent: Option<u32>,
    pub(super) pause_ms: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) error: Option<String>,
}

#[derive(Debug, Serialize)]
pub(super) struct CountJson {
    pub(super) age_ms: u64,
    pub(super) partitions_missing: u32,
}

#[derive(Debug, Serialize)]
pub(super) struct BucketJson {
    pub(super) name: String,
    pub(super) has_policy: bool,
    pub(super) conflict: String,
    pub(super) read_repair: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) ttl_ms: Option<Number>,
    /// The bucket's replication factor, read quorum and write quorum (N, R, W). Omitted if the bucket's
    /// policy is not valid for the ring's replication factor.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) quorum: Option<[u32; 3]>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) keys: Option<Number>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) deleted: Option<Number>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) bytes: Option<Number>,
    /// Requests per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) rate_limit: Option<Number>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) quota: Option<QuotaJson>,
}

#[derive(Debug, Serialize)]
pub(super) struct QuotaJson {
    pub(super) bytes: Number,
    /// The estimate by which this node enforces the quota.
    pub(super) used_bytes: Number,
}

/// The request body of `ui/v1/key`: the key whose replicas the web UI looks up.
#[derive(Debug, Deserialize)]
pub(super) struct KeyQuery {
    #[serde(default)]
    pub(super) bucket: String,
    pub(super) key: Option<String>,
    pub(super) key_hex: Option<String>,
    #[serde(default)]
    pub(super) everywhere: bool,
}

/// The response of `ui/v1/key`: a key's partition, and its versions on each member that was read.
#[derive(Debug, Serialize)]
pub(super) struct KeyJson {
    pub(super) partition: u32,
    pub(super) copies: Vec<ReplicaJson>,
}

/// A member's versions of a key, or the error that prevented reading them.
#[derive(Debug, Serialize)]
pub(super) struct ReplicaJson {
    pub(super) member: String,
    pub(super) zone: String,
    pub(super) role: &'static str,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) hint_for: String,
    /// The member's versions of the key. `None` if the member could not be read; `error` then has the cause.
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

/// The response of `ui/v1/top`. With TLS, `buckets` and `clients` are omitted, and no key is listed.
#[derive(Debug, Serialize)]
pub(super) struct TopJson {
    pub(super) nodes: Vec<TopNodeJson>,
    pub(super) missing: Vec<TopMissingJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) buckets: Option<Vec<TopBucketJson>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) clients: Option<Vec<TopClientJson>>,
    pub(super) hot_keys: Vec<TopKeyJson>,
    pub(super) large_keys: Vec<TopKeyJson>,
    pub(super) sibling_keys: Vec<TopKeyJson>,
    pub(super) rejected: Vec<RejectedJson>,
}

/// The requests that failed for one reason: those of one bucket, or with TLS those of all buckets.
#[derive(Debug, Serialize)]
pub(super) struct RejectedJson {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) bucket: Option<String>,
    pub(super) reason: String,
    pub(super) requests_per_second: f64,
}

#[derive(Debug, Serialize)]
pub(super) struct TopNodeJson {
    pub(super) member: String,
    pub(super) requests_per_second: f64,
    pub(super) disk_write_mean_us: u64,
    pub(super) disk_write_max_us: u64,
}

#[derive(Debug, Serialize)]
pub(super) struct TopMissingJson {
    pub(super) member: String,
    pub(super) error: String,
}

#[derive(Debug, Serialize)]
pub(super) struct TopBucketJson {
    pub(super) bucket: String,
    pub(super) requests_per_second: f64,
    pub(super) writes_per_second: f64,
    pub(super) errors_per_second: f64,
    pub(super) bytes_per_second: f64,
    pub(super) latency_mean_us: u64,
    pub(super) queue_mean_us: u64,
}

#[derive(Debug, Serialize)]
pub(super) struct TopClientJson {
    pub(super) client: String,
    pub(super) requests_per_second: f64,
}

/// A key, with the one figure by which its list is sorted.
#[derive(Debug, Serialize)]
pub(super) struct TopKeyJson {
    pub(super) bucket: String,
    pub(super) hash: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) key_hex: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) truncated: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) requests_per_second: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) value_bytes: Option<Number>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) siblings: Option<u32>,
}
