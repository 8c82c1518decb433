//! Runs within the fault model of `docs/guarantees.md`: the default quorums, one fault, and at most one routine
//! operation at the same time.
//!
//! The oracle excuses nothing in such a run, apart from replies that report a sloppy quorum. No write may be
//! forfeited, no history ends early, and no attempt acts after its call has succeeded. Clients retry at other
//! nodes like the client libraries, and every call must succeed.

use dynamo_core::{coordinator::ReadRepair, retry::RETRY_WINDOW_MS};
use dynamo_node::Config;

use crate::{
    Knobs, NodeIx,
    features::Feature,
    host::net::NetworkQuality,
    nemesis::{Fault, FaultPlan},
    rng::Rng,
};

const ZONES: usize = 3;
/// The time after which all peers know a synced position of a member, so that they detect its rollback.
const ANNOUNCED_MS: u64 = 13_000;
/// The time for which clients continue after the fault.
const AFTERMATH_MS: u64 = 3000;
/// The approximate number of operations of each client.
const OPERATIONS: u64 = 60;

/// A routine operation that runs during the fault.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Routine {
    None,
    RingChange,
    RollingRestart,
    Upgrade,
    Backup,
    BucketRestore,
    ConflictRule,
    Replicas,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FaultKind {
    Crashed,
    Frozen,
    Slow,
    CutOff,
    OneWay,
    Gone,
    /// The members are cut off and declared dead, and keep serving clients.
    PresumedDead,
    DiskFull,
    DiskHung,
    DiskUnreadable,
    DiskCorrupt,
    DiskEmpty,
    DiskRolledBack,
    WrongClock,
    DnsStale,
    DnsDown,
    PowerFailure,
}

/// The choices that both the settings and the plan depend on.
struct Scenario {
    members: usize,
    kind: FaultKind,
    routine: Routine,
    at_ms: u64,
    duration_ms: u64,
}

impl Scenario {
    fn new(seed: u64) -> Self {
        use FaultKind as F;
        use Routine as R;
        #[rustfmt::skip]
        const KINDS: [FaultKind; 21] = [
            F::Crashed, F::Crashed, F::Frozen, F::Frozen, F::Slow, F::CutOff, F::CutOff, F::OneWay, F::OneWay,
            F::Gone, F::PresumedDead, F::DiskFull, F::DiskHung, F::DiskUnreadable, F::DiskCorrupt, F::DiskEmpty,
            F::DiskRolledBack, F::WrongClock, F::DnsStale, F::DnsDown, F::PowerFailure,
        ];
        #[rustfmt::skip]
        const ROUTINES: [Routine; 11] = [
            R::None, R::None, R::RingChange, R::RingChange, R::RingChange, R::RollingRestart, R::Upgrade,
            R::Backup, R::BucketRestore, R::ConflictRule, R::Replicas,
        ];
        let mut rng = Rng::new(seed, "fault model");
        let (kind, routine) = (KINDS[rng.index(KINDS.len())], ROUTINES[rng.index(ROUTINES.len())]);
        // The replacement of lost members is the routine operation.
        let is_replaced = matches!(kind, F::Gone | F::PresumedDead);
        Self {
            members: [3, 3, 4, 6, 6][rng.index(5)],
            kind,
            routine: if is_replaced { R::None } else { routine },
            at_ms: rng.between(1000, 3000)
                + if kind == F::DiskRolledBack {
                    ANNOUNCED_MS
                } else {
                    0
                },
            duration_ms: match rng.index(16) {
                0 => RETRY_WINDOW_MS + rng.below(10_000),
                1..6 => rng.between(8000, 16_000),
                _ => rng.between(200, 5000),
            },
        }
    }
}

impl Knobs {
    /// Derives the parameters of a run within the fault model from a seed. Of the `forced` features, only those
    /// of the workload apply.
    pub fn within_fault_model(seed: u64, forced: &[Feature]) -> Self {
        let (scenario, random) = (Scenario::new(seed), Self::with_features(seed, forced));
        let is_replaced = matches!(scenario.kind, FaultKind::Gone | FaultKind::PresumedDead);
        let changes_ring = is_replaced || scenario.routine == Routine::RingChange;
        let spare_nodes = if changes_ring { 2 } else { 0 };
        let safety_ms = scenario.at_ms + scenario.duration_ms + AFTERMATH_MS;
        let restores_buckets = scenario.routine == Routine::BucketRestore;
        Self {
            is_within_fault_model: true,
            nodes: scenario.members + spare_nodes,
            spare_nodes,
            zones: ZONES,
            n: 3,
            r: 2,
            w: 2,
            strict: false,
            partitions: 16,
            sync_interval_ms: None,
            read_repair: ReadRepair::Async,
            mixed_keys: if restores_buckets { 60 } else { random.mixed_keys },
            repeat_ms_max: RETRY_WINDOW_MS / 2,
            aims_faults: false,
            actors_max: Config::default().background.actors_max,
            think_ms: safety_ms / OPERATIONS,
            timeout_ms: 1500,
            call_timeout_ms: Config::default().limits.peer_timeout_ms,
            quality: NetworkQuality {
                loss: 0,
                delay_mean_us: 200 + random.quality.delay_mean_us / 8,
                ..random.quality
            },
            safety_ms,
            liveness_ms: 0,
            classes: Vec::new(),
            hint_bytes_max: 16 << 20,
            grace_ms: RETRY_WINDOW_MS + 5000,
            compacts: false,
            rare_paths: false,
            background_per_s: None,
            ring_changes: usize::from(changes_ring),
            dead: usize::from(is_replaced),
            forgets_dead: scenario.kind == FaultKind::Gone && seed.is_multiple_of(2),
            delayed_gossip: false,
            anti_entropy: true,
            maintenance: matches!(scenario.routine, Routine::Backup | Routine::ConflictRule),
            upgrade: scenario.routine == Routine::Upgrade,
            changes_replicas: scenario.routine == Routine::Replicas,
            limits_buckets: false,
            restore_after_ms: None,
            restores_buckets,
            regions: None,
            ..random
        }
    }
}

/// Generates the fault and the routine operation of a run.
pub fn plan(knobs: &Knobs) -> FaultPlan {
    let (scenario, mut rng) = (Scenario::new(knobs.seed), Rng::new(knobs.seed, "single fault"));
    let faults = faults(&scenario, knobs, &mut rng).into_iter();
    let mut plan: FaultPlan = faults.map(|fault| (scenario.at_ms, fault)).collect();
    let at_ms = scenario.at_ms - 1000 + rng.below(1000 + scenario.duration_ms.min(2000));
    let later_ms = (at_ms + rng.below(4000)).min(knobs.safety_ms - 1);
    let node = rng.index(scenario.members);
    plan.extend(match scenario.routine {
        Routine::None | Routine::BucketRestore => vec![],
        Routine::RingChange => vec![(at_ms, Fault::Commit(node, rng.bits()))],
        Routine::RollingRestart => vec![(at_ms, Fault::RollingRestart(node, rng.between(100, 1000)))],
        Routine::Upgrade => vec![
            (at_ms, Fault::OlderRelease(node, later_ms - at_ms)),
            (knobs.safety_ms - 1000, Fault::FinishUpgrade(node)),
        ],
        Routine::Backup => vec![(at_ms, Fault::Backup(rng.below(300)))],
        Routine::ConflictRule => vec![(at_ms, Fault::Rule(1)), (later_ms, Fault::Rule(0))],
        Routine::Replicas => vec![(at_ms, Fault::Replicas(2)), (later_ms, Fault::Replicas(3))],
    });
    plan.sort_by_key(|(at_ms, _)| *at_ms);
    plan
}

/// Returns the scenario's fault, once for each affected node.
fn faults(scenario: &Scenario, knobs: &Knobs, rng: &mut Rng) -> Vec<Fault> {
    let (node, ms, random) = (rng.index(scenario.members), scenario.duration_ms, rng.bits());
    let (affects_zone, coin) = (rng.coin(), rng.coin());
    let is_affected = |other: &NodeIx| *other == node || (affects_zone && other % ZONES == node % ZONES);
    let victims: Vec<NodeIx> = (0..knobs.nodes).filter(is_affected).collect();
    let bits = victims.iter().fold(0, |bits, victim| bits | 1 << victim);
    let each = |fault: &dyn Fn(NodeIx) -> Fault| victims.iter().copied().map(fault).collect();
    match scenario.kind {
        FaultKind::Crashed if coin => each(&|victim| Fault::Kill(victim, ms)),
        FaultKind::Crashed => each(&|victim| Fault::PowerLoss(victim, ms)),
        FaultKind::Frozen => each(&|victim| Fault::Pause(victim, ms)),
        FaultKind::Slow if coin => each(&|victim| Fault::SlowLink(victim, 20 + random % 280, ms)),
        FaultKind::Slow => vec![Fault::SlowDisk(node, 5 + random % 300, ms)],
        FaultKind::CutOff => vec![Fault::Netsplit(bits, ms)],
        FaultKind::OneWay if random.is_multiple_of(2) => vec![Fault::Firewall(bits, coin, ms)],
        FaultKind::OneWay => each(&|victim| Fault::OneWay(victim, coin, ms)),
        FaultKind::Gone => vec![Fault::DeclareDead(node, random, u64::MAX)],
        FaultKind::PresumedDead => vec![Fault::CutOffAndDeclareDead(bits, random, ms)],
        FaultKind::DiskFull => vec![Fault::DiskFull(node, ms)],
        FaultKind::DiskHung => vec![Fault::DiskStall(node, ms)],
        FaultKind::DiskUnreadable => vec![Fault::ReadError(node, ms)],
        FaultKind::DiskCorrupt => vec![Fault::Corrupt(node, random)],
        FaultKind::DiskEmpty => vec![Fault::WipeDisk(node, ms)],
        FaultKind::DiskRolledBack => vec![Fault::RollBackDisk(node, 1000, ms)],
        FaultKind::WrongClock => {
            let step_ms = [10_000, 3_600_000, 315_576_000_000][rng.index(3)];
            vec![Fault::ClockStep(node, if coin { step_ms } else { -step_ms })]
        }
        FaultKind::DnsStale => vec![Fault::StaleDns(node, ms)],
        FaultKind::DnsDown => vec![Fault::DnsDown(ms)],
        FaultKind::PowerFailure => vec![Fault::PowerLossAll(ms.min(1000))],
    }
}
