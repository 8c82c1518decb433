//! The parameters of a run: everything that the seed determines before the first event, as plain data.

use std::net::Ipv4Addr;

use dynamo_core::coordinator::ReadRepair;
use dynamo_node::Config;
use dynamo_node::config::DurabilityMode;
use serde::{Deserialize, Serialize};

use crate::host::net::NetworkQuality;
use crate::nemesis::FaultClass;
use crate::regions::{REGION_PORT, RegionKnobs};
use crate::rng::Rng;
use crate::{NodeIx, RegionIx};

/// Maximum time that a network segment is in flight. The nodes' delays are derived from this bound.
pub const SEGMENT_LIFETIME_MS: u64 = 1500;
/// The usual maximum delay before an HTTP client repeats a write.
pub const REPEAT_MS_MAX: u64 = 3000;
/// Length of the fault phase in runs with disk rollbacks. Nodes announce their synced position every ten
/// seconds, and a rollback within that interval is undetectable, so these runs are longer.
const ROLLBACK_SAFETY_MS: u64 = 18_000;

/// Relative weights of the client operations.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct OperationMix {
    /// A get followed by a put.
    pub read_modify_write: u64,
    /// A get followed by a delete. A later operation recreates the key.
    pub delete: u64,
    /// A put without a context.
    pub blind: u64,
    /// A get only.
    pub read: u64,
    /// A get followed by a put with a TTL of a few seconds.
    pub expiring: u64,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "ReadRepair")]
enum ReadRepairName {
    Off,
    Async,
    Blocking,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Knobs {
    pub seed: u64,
    /// The run stays within the [fault model](crate::fault_model), and is checked without exemptions.
    pub is_within_fault_model: bool,
    /// Number of nodes, 3..=12 without regions. Regions divide the nodes equally.
    pub nodes: usize,
    /// Number of nodes of each cluster, counted from the end, that have joined the cluster but are not in the
    /// initial ring.
    pub spare_nodes: usize,
    pub zones: usize,
    pub n: u32,
    pub r: u32,
    pub w: u32,
    /// Requests set `pr = r` and `pw = w`, which rules out sloppy quorums.
    pub strict: bool,
    pub partitions: u32,
    /// Sync interval for durability `interval`. `None` selects durability `every`.
    pub sync_interval_ms: Option<u64>,
    #[serde(with = "ReadRepairName")]
    pub read_repair: ReadRepair,
    /// Number of clients of the `siblings` bucket, which has `keys` keys.
    pub clients: usize,
    pub keys: usize,
    /// Number of clients of the other buckets, which have `other_keys` keys. The first of those keys is
    /// last-write-wins.
    pub other_clients: usize,
    pub other_keys: usize,
    /// Number of clients of the `conditional_keys` keys that are written only conditionally.
    pub conditional_clients: usize,
    pub conditional_keys: usize,
    /// Number of keys that HTTP clients write both conditionally and unconditionally, one key after the other.
    pub mixed_keys: usize,
    /// The HTTP clients give their writes a TTL that outlasts the run.
    pub long_ttls: bool,
    /// The policies of all buckets record a removed TTL.
    pub removed_ttls: bool,
    /// The HTTP clients make their sets large enough to be replicated as patches.
    pub large_sets: bool,
    /// At the end of the run, a client repeats a write after its receipt has expired.
    pub outlasts_receipts: bool,
    /// The cluster idles until its data types are compacted, before the final reads and before a restore.
    pub compacts: bool,
    /// The maximum time from the start of an HTTP write to its repetition, if the write has a wildcard
    /// condition.
    pub repeat_ms_max: u64,
    /// The HTTP clients cut coordinators off while they propose.
    pub aims_faults: bool,
    /// Clients hedge the first attempts of their puts, overwrites and conditional writes.
    pub hedges: bool,
    /// Some mixed keys have a short TTL, and HTTP clients also compete for them as leases.
    pub leases: bool,
    /// Clients mark their retries, as the client libraries do. Older libraries do not.
    pub reports_attempts: bool,
    /// Maximum number of actors in a record's history before the history is pruned.
    pub actors_max: usize,
    /// Per-mille share of operations that go to the first key.
    pub hot_key_per_mille: u64,
    pub mix: OperationMix,
    /// Mean time between two operations of a client.
    pub think_ms: u64,
    /// A node that clients avoid in favour of other primaries, as the client library does with a slow node.
    pub avoid: Option<NodeIx>,
    /// Timeout of a client request.
    pub timeout_ms: u64,
    /// Timeout of a call between nodes.
    pub call_timeout_ms: u64,
    /// Network quality during the fault phase.
    pub quality: NetworkQuality,
    /// Duration of the fault (safety) phase.
    pub safety_ms: u64,
    /// Duration of the liveness phase, in which a minority of nodes stays broken. 0 skips the phase.
    pub liveness_ms: u64,
    /// Mean time between faults.
    pub fault_gap_ms: u64,
    pub classes: Vec<FaultClass>,
    pub hint_bytes_max: u64,
    pub exchange_interval_ms: u64,
    /// Grace period after which tombstones may be garbage collected.
    pub grace_ms: u64,
    /// Latency of a disk write.
    pub write_ms: u64,
    pub rare_paths: bool,
    /// Rate limit for background work in operations per second; `None` is unlimited. Each round of tombstone
    /// garbage collection counts as hundreds of operations per partition.
    pub background_per_s: Option<u64>,
    /// Number of membership changes that the administrator requests.
    pub ring_changes: usize,
    /// Number of members that fail permanently and are declared dead.
    pub dead: usize,
    /// The administrator ends the wait for a dead member at once, instead of after its return.
    pub forgets_dead: bool,
    /// Around membership changes, delays gossip to some nodes while their data traffic continues, and delays
    /// some replica writes.
    pub delayed_gossip: bool,
    /// Enables anti-entropy throughout the run. Otherwise it is paused until the quiet phase.
    pub anti_entropy: bool,
    /// Adds backups and changes of a bucket's conflict rule to the plan.
    pub maintenance: bool,
    /// Starts the cluster with its upgrade unfinished, and adds downgrades and further upgrades to the plan.
    pub upgrade: bool,
    /// Adds changes of all buckets' N to the plan.
    pub changes_replicas: bool,
    /// Adds periods with request rate limits and storage quotas to the plan.
    pub limits_buckets: bool,
    /// The time in the plan at which the cluster is backed up and destroyed. The backup is restored into a new
    /// cluster, where the plan and all histories continue.
    pub restore_after_ms: Option<u64>,
    /// An administrator restores single buckets while the clients run.
    pub restores_buckets: bool,
    /// The only node whose clock is stepped. `None` allows all.
    pub wrong_clock: Option<NodeIx>,
    /// Number of shards of each node's storage writer.
    pub writer_shards: usize,
    /// How long a leaving member keeps serving its clients.
    pub leave_s: u64,
    /// Additional clients list and watch the buckets.
    pub observers: bool,
    /// The plan causes one of the stale reads that `docs/operations.md` lists as limits of rollback
    /// detection.
    pub expects_stale_reads: bool,
    /// `None` runs a single cluster that is not a region.
    pub regions: Option<RegionKnobs>,
}

impl Knobs {
    /// Adds clients of conditionally written keys. Few keys cause contention, and many keys stay deleted for
    /// long enough to be garbage collected.
    #[must_use]
    pub fn with_conditional_clients(self) -> Self {
        let mut rng = Rng::new(self.seed, "conditional");
        Self {
            conditional_clients: rng.between(3, 6) as usize,
            conditional_keys: [1, 2, 4, 8, 40][rng.index(5)],
            ..self
        }
    }

    /// Adds clients of buckets with other conflict rules than `siblings`.
    #[must_use]
    pub fn with_other_buckets(self) -> Self {
        let mut rng = Rng::new(self.seed, "buckets");
        Self {
            other_keys: rng.between(1, 8) as usize,
            other_clients: rng.between(1, 5) as usize,
            actors_max: if rng.coin() {
                rng.between(4, 6) as usize
            } else {
                50
            },
            ..self
        }
    }

    /// Adds membership churn. Half of the seeds also disable all repair.
    #[must_use]
    pub fn with_churn(self) -> Self {
        let mut rng = Rng::new(self.seed, "walk");
        if rng.coin() {
            return self.without_repair();
        }
        let nodes = (self.nodes + rng.index(4)).min(12);
        Self {
            nodes,
            spare_nodes: nodes - self.nodes,
            ring_changes: rng.between(2, 8) as usize,
            partitions: self.partitions.max(if nodes > 8 { 16 } else { 8 }),
            strict: self.strict || rng.coin(),
            safety_ms: rng.between(15, 30) * 1000,
            fault_gap_ms: rng.between(300, 4000),
            ..self
        }
    }

    /// Returns a membership churn run in which no repair can mask a bug: anti-entropy is paused until the
    /// end, read repair is off, and only primaries count. Messages stay in flight for a long time.
    #[must_use]
    pub fn without_repair(self) -> Self {
        use FaultClass::{Clog, Kill, OneWay, RollBackDisk, SlowDisk, SlowLink, Stop, WipeDisk};
        let mut rng = Rng::new(self.seed, "bare");
        let classes = [Kill, Stop, Clog, OneWay, SlowDisk, WipeDisk, RollBackDisk];
        // Prefer R = 1, where a single stale replica is visible to clients.
        let (r, w) = [(1, 3), (1, 3), (1, 3), (2, 2), (3, 1)][rng.index(5)];
        let call_timeout_ms = [300, 500, 1500][rng.index(3)];
        Self {
            classes: classes
                .into_iter()
                .filter(|_| rng.coin())
                .chain([SlowLink])
                .collect(),
            nodes: rng.between(6, 8) as usize,
            spare_nodes: 3,
            n: 3,
            r,
            w,
            strict: true,
            partitions: 8,
            sync_interval_ms: None,
            read_repair: ReadRepair::Off,
            anti_entropy: false,
            clients: 8,
            keys: rng.between(4, 24) as usize,
            mix: OperationMix {
                read_modify_write: 1,
                blind: 3,
                read: 6,
                ..OperationMix::default()
            },
            think_ms: rng.between(30, 80),
            timeout_ms: call_timeout_ms * 2,
            call_timeout_ms,
            delayed_gossip: true,
            quality: NetworkQuality {
                loss: if rng.coin() { rng.below(10) } else { 0 },
                delay_mean_us: [2000, 10_000, 30_000][rng.index(3)],
                ..self.quality
            },
            ring_changes: rng.between(4, 12) as usize,
            safety_ms: rng.between(15, 30) * 1000,
            fault_gap_ms: rng.between(500, 5000),
            hint_bytes_max: 1 << 20,
            grace_ms: 8000,
            background_per_s: None,
            ..self
        }
    }

    /// Returns a run with only the `siblings` bucket, no rare paths and no membership changes.
    pub fn basic(seed: u64) -> Self {
        let mut rng = Rng::new(seed, "knobs");
        let n = [1, 2, 3, 3, 3, 3, 4, 5][rng.index(8)];
        let nodes = rng.between(u64::from(n).max(3), 9.min(u64::from(n) + 4)) as usize;
        let majority = n / 2 + 1;
        let (r, w) = match rng.index(5) {
            0 => (1, 1),
            1 => (1, n),
            2 => (n, 1),
            _ => (majority, majority),
        };
        let mut classes: Vec<FaultClass> = FaultClass::ALL.into_iter().filter(|_| rng.coin()).collect();
        if classes.is_empty() {
            classes.push(FaultClass::Kill);
        }
        let mut weight = || if rng.coin() { rng.between(1, 4) } else { 0 };
        let mix = OperationMix {
            read_modify_write: 1 + weight(),
            delete: weight(),
            blind: weight() / 2,
            read: 1,
            expiring: weight() / 2,
        };
        let call_timeout_ms = [150, 300, 500][rng.index(3)];
        let has_rollbacks = classes.contains(&FaultClass::RollBackDisk) && rng.coin();
        Self {
            seed,
            is_within_fault_model: false,
            nodes,
            spare_nodes: 0,
            zones: rng.between(1, 3) as usize,
            n,
            r,
            w,
            strict: rng.coin(),
            partitions: [8, 8, 16][rng.index(3)].max(if nodes > 8 { 16 } else { 8 }),
            sync_interval_ms: rng.per_mille(150).then(|| rng.between(50, 1000)),
            read_repair: [
                ReadRepair::Off,
                ReadRepair::Async,
                ReadRepair::Async,
                ReadRepair::Blocking,
            ][rng.index(4)],
            clients: rng.between(2, 10) as usize,
            keys: rng.between(1, 30) as usize,
            other_clients: 0,
            other_keys: 0,
            conditional_clients: 0,
            conditional_keys: 0,
            mixed_keys: 0,
            long_ttls: false,
            removed_ttls: false,
            large_sets: false,
            outlasts_receipts: false,
            compacts: false,
            repeat_ms_max: REPEAT_MS_MAX,
            aims_faults: false,
            hedges: false,
            leases: false,
            reports_attempts: Rng::new(seed, "attempts").per_mille(800),
            actors_max: 50,
            hot_key_per_mille: if rng.coin() { rng.below(700) } else { 0 },
            mix,
            think_ms: rng.between(20, 120),
            avoid: None,
            timeout_ms: [500, 1000, 2000][rng.index(3)].max(call_timeout_ms * 2),
            call_timeout_ms,
            quality: NetworkQuality {
                loss: if rng.coin() { rng.below(40) } else { 0 },
                delay_mean_us: rng.between(200, 15_000),
                segment_lifetime_ms: SEGMENT_LIFETIME_MS,
            },
            safety_ms: if has_rollbacks {
                ROLLBACK_SAFETY_MS
            } else {
                rng.between(6, 14) * 1000
            },
            liveness_ms: 5000,
            fault_gap_ms: rng.between(150, 1500),
            classes,
            hint_bytes_max: if rng.per_mille(200) {
                rng.below(1500)
            } else {
                1 << 20
            },
            exchange_interval_ms: rng.between(1000, 4000),
            grace_ms: [2500, 4000, 8000][rng.index(3)],
            write_ms: [0, 1, 2, 10][rng.index(4)],
            rare_paths: false,
            background_per_s: None,
            ring_changes: 0,
            dead: 0,
            forgets_dead: false,
            delayed_gossip: false,
            anti_entropy: true,
            maintenance: false,
            upgrade: false,
            changes_replicas: false,
            limits_buckets: false,
            restore_after_ms: None,
            restores_buckets: false,
            wrong_clock: None,
            writer_shards: 1,
            leave_s: 0,
            observers: false,
            expects_stale_reads: false,
            regions: None,
        }
    }

    /// Returns true if acknowledged writes are durable and any R primaries include one that has each of them.
    pub fn has_overlapping_quorums(&self) -> bool {
        self.r + self.w > self.n && self.sync_interval_ms.is_none() && !self.expects_stale_reads
    }

    pub fn has_conditional_writes(&self) -> bool {
        self.conditional_keys + self.mixed_keys > 0
    }

    /// Returns the maximum time that an operation's messages can be in flight: the request timeout, plus a
    /// call started at the deadline, plus the longest network delay.
    pub fn message_lifetime_ms(&self) -> u64 {
        self.timeout_ms + self.call_timeout_ms + SEGMENT_LIFETIME_MS
    }

    /// Returns true if a round trip can take a quarter of the peer timeout. Nodes then fail over from healthy
    /// coordinators of conditional writes, whose ballots preempt each other.
    pub fn has_slow_network(&self) -> bool {
        8 * self.quality.delay_mean_us > 1000 * self.call_timeout_ms / 4
    }

    pub fn zone(&self, node: NodeIx) -> String {
        format!("z{}", node % self.zones)
    }

    /// Returns the configuration of the node on the computer `name`. Its seeds are the computers of `region`
    /// whose names have the same first letter.
    pub fn config(&self, name: &str, region: RegionIx) -> Config {
        let mut config = Config {
            advertise_host: name.to_owned(),
            seeds: self
                .nodes_of(region)
                .map(|node| format!("{}{node}:7701", &name[..1]))
                .collect(),
            shutdown_grace_s: 2,
            leave_s: self.leave_s,
            ..Config::default()
        };
        if let Some(interval_ms) = self.sync_interval_ms {
            config.durability.mode = DurabilityMode::Interval;
            config.durability.interval_ms = interval_ms;
        }
        // With different defaults, setting the buckets' quorums would count as a quorum change, after which
        // each replica queries the other replicas on reads.
        config.replication.read_quorum = Some(self.r);
        config.replication.write_quorum = Some(self.w);
        if let Some(regions) = self.regions {
            config.regions.listen = Some((Ipv4Addr::UNSPECIFIED, REGION_PORT).into());
            config.regions.removal_ms = regions.removal_ms;
        }
        config.hints.bytes_max = self.hint_bytes_max;
        // A node starts one writer shard for every four threads.
        config.limits.threads = Some(4 * self.writer_shards);
        config.limits.peer_timeout_ms = self.call_timeout_ms;
        let background = &mut config.background;
        background.hints_interval_ms = 500;
        background.exchange_interval_ms = self.exchange_interval_ms;
        background.gc_interval_ms = 1000;
        background.gc_grace_ms = self.grace_ms;
        background.actors_max = self.actors_max;
        background.recovery_delay_ms = self.message_lifetime_ms();
        if self.seed % 2 == 1 {
            background.checkpoint_bytes = 1 << 10;
        }
        if let Some(per_s) = self.background_per_s {
            background.operations_per_s_max = Some(per_s);
            background.operations_per_s_min = Some(per_s / 2);
        } else {
            background.operations_per_s_max = Some(1_000_000);
            background.p99_target_ms = Some(30_000);
        }
        config
    }
}
