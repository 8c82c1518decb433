//! The state of one run, and the management of its node processes. `phases.rs` drives the run.

use std::{
    cell::{Cell, RefCell, RefMut},
    rc::Rc,
    time::Duration,
};

use anyhow::Context as _;
use dynamo_node::{ExitReason, Host as _};
use dynamo_storage::{memory::MemoryStore, quarantine::Disposal};
use tokio::{sync::Notify, task::spawn_local};
use tokio_util::sync::CancellationToken;

use crate::{
    Knobs, NodeIx, RegionIx, Report,
    clients::streams::NodeStreams,
    host::{self, disk, net, node::Volume, rare},
    invariants::conditional,
    nemesis::FaultPlan,
    oracle::{ObservedNode, Oracle, computer, member, members_of},
    regions::REGIONS_MAX,
    report::{Stats, percentile},
};

mod admin;
mod backups;
mod bucket_restore;
mod disaster_recovery;
mod faults;
mod limits;
mod lost_regions;
mod members;
mod phases;
mod quiet;
mod region_settings;
mod regions;
mod releases;
mod restarts;
pub mod restores;
mod status;
mod volumes;

/// Time for nodes to reconnect and detect failures before operations must succeed.
pub const LIVENESS_GRACE_MS: u64 = 1500;
/// Interval between sweeps, and thus the maximum delay of a message that a node's timer triggers.
pub const SWEEP_MS: u64 = 10;
/// Interval between volume snapshots.
const SNAPSHOT_MS: u64 = 1000;
/// Interval between checks of the histories of conditionally written keys.
const HISTORY_CHECK_MS: u64 = 1000;
/// I12: the maximum number of tasks and connections of a node, per node and client in the run, under any
/// fault.
const TASKS_PER_PEER_MAX: usize = 60;
const CONNECTIONS_PER_PEER_MAX: usize = 20;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RunPhase {
    Safety,
    /// The period between the safety and liveness phases. It also replaces the liveness phase if the cluster
    /// is too degraded to guarantee responses.
    Settling,
    Liveness,
    Quiet,
}

/// The state of a node's process.
#[derive(Default)]
struct NodeProcess {
    /// A fault prevents the process from being restarted.
    held_down: bool,
    /// The time since which the process has run without a pause. `None` if it is down or stopping.
    stable_since_ms: Option<u64>,
    /// The process runs the previous release.
    runs_previous_release: bool,
    stop: Rc<Notify>,
    runtime: Option<tokio::runtime::Handle>,
    /// Volume snapshots, each with the time when it was taken.
    snapshots: Vec<(u64, [MemoryStore; 2])>,
}

pub struct World {
    pub knobs: Knobs,
    pub phase: Cell<RunPhase>,
    pub streams: NodeStreams,
    /// The minority that stays broken in the liveness phase.
    pub broken: RefCell<Vec<NodeIx>>,
    pub put_latencies_ms: RefCell<Vec<u64>>,
    oracle: Rc<RefCell<Oracle>>,
    processes: RefCell<Vec<NodeProcess>>,
    /// Cancelled to end all active faults.
    healed: RefCell<CancellationToken>,
    /// A wall clock was stepped. Never combined with `disk_rolled_back`, because both together
    /// can resurrect deleted keys (ADR 6).
    clock_stepped: Cell<bool>,
    disk_rolled_back: Cell<bool>,
    restores: RefCell<restores::Restores>,
    /// Held while the administrator changes the bucket policies, and while a fault could undo such a change.
    policy_lock: tokio::sync::Mutex<()>,
    /// For each region, whether its list currently omits the other region.
    is_unlisting: [Cell<bool>; REGIONS_MAX],
    /// The end of the latest fault that a client has aimed at a proposal.
    pub(crate) aimed_until_ms: Cell<u64>,
    link_states: RefCell<Vec<(RegionIx, String)>>,
    timeline: RefCell<Vec<Stats>>,
    quiet_after_ms: Cell<u64>,
}

/// Runs a simulation until it ends or an invariant is violated.
pub fn run(knobs: Knobs, plan: FaultPlan) -> Report {
    let world = Rc::new(World {
        oracle: Rc::new(RefCell::new(Oracle::new(knobs.clone()))),
        streams: NodeStreams::new(knobs.hedges),
        knobs,
        phase: Cell::new(RunPhase::Safety),
        broken: RefCell::default(),
        put_latencies_ms: RefCell::default(),
        processes: RefCell::default(),
        healed: RefCell::default(),
        clock_stepped: Cell::new(false),
        disk_rolled_back: Cell::new(false),
        restores: RefCell::default(),
        policy_lock: tokio::sync::Mutex::default(),
        is_unlisting: Default::default(),
        aimed_until_ms: Cell::default(),
        link_states: RefCell::default(),
        timeline: RefCell::default(),
        quiet_after_ms: Cell::new(0),
    });
    disk::set_observer(Some(Rc::<RefCell<Oracle>>::clone(&world.oracle)));
    let running = Rc::clone(&world);
    let result = host::run(world.knobs.seed, SWEEP_MS, async move {
        Box::pin(running.start_cluster()).await?;
        tokio::select! {
            biased;
            () = running.supervise() => Ok(()),
            result = Box::pin(running.run_plan(plan)) => result,
        }
    });
    match result {
        Ok(Ok(())) => {}
        Ok(Err(error)) => world.oracle().report_violation("start", format!("{error:#}")),
        Err(panic) => world.oracle().report_violation("panic", panic),
    }
    world.report()
}

impl World {
    pub fn oracle(&self) -> RefMut<'_, Oracle> {
        self.oracle.borrow_mut()
    }

    /// Returns true if the node's process has run since `since_ms` without being paused or asked to stop.
    pub fn has_run_since(&self, node: NodeIx, since_ms: u64) -> bool {
        let stable_ms = self.process(node).stable_since_ms;
        host::is_running(computer(node)) && stable_ms.is_some_and(|stable_ms| stable_ms < since_ms)
    }

    pub fn is_awaiting_restore(&self) -> bool {
        self.restores.borrow().is_awaited
    }

    fn process(&self, node: NodeIx) -> RefMut<'_, NodeProcess> {
        RefMut::map(self.processes.borrow_mut(), |processes| &mut processes[node])
    }

    fn volume(&self, node: NodeIx) -> Volume {
        self.oracle().nodes[node].volume.clone()
    }

    /// Adds a computer with an empty volume.
    fn add_node(&self, name: &str) -> anyhow::Result<NodeIx> {
        let volume = Volume::new(host::add_computer(name)).context("failed to create a data directory")?;
        volume.install_release(self.release());
        for store in volume.stores() {
            store.faults().write_ms = self.knobs.write_ms;
        }
        self.processes.borrow_mut().push(NodeProcess::default());
        let nodes = &mut self.oracle().nodes;
        nodes.push(ObservedNode::new(volume));
        Ok(nodes.len() - 1)
    }

    /// Starts the node's process, unless it is running.
    fn start(self: &Rc<Self>, node: NodeIx) {
        if host::is_running(computer(node)) {
            return;
        }
        let (world, volume, stop) = (Rc::clone(self), self.volume(node), Rc::new(Notify::new()));
        self.process(node).stop = Rc::clone(&stop);
        self.process(node).stable_since_ms = Some(host::now_ms());
        self.process(node).runs_previous_release = volume.formats().newest < self.release().newest;
        {
            let mut oracle = self.oracle();
            oracle.stats.starts += 1;
            let node_state = &mut oracle.nodes[node];
            node_state.reload_view();
            node_state.undetected_since_ms = node_state
                .undetected_since_ms
                .map(|since_ms| since_ms.min(host::now_ms()));
        }
        host::start(computer(node), async move {
            world.process(node).runtime = Some(tokio::runtime::Handle::current());
            let config = world
                .knobs
                .config(&host::computer_name(), world.knobs.region_of(node));
            let end = volume.serve(config, &stop).await;
            tracing::info!("EXITED: {end:?}");
            let oracle = &mut world.oracle();
            match end {
                Ok(ExitReason::Stopped | ExitReason::StorageFailed(_) | ExitReason::RestartRequested(_)) => {}
                Err(error) if error.is::<dynamo_node::ReleaseTooOld>() => {
                    oracle.stats.downgrades_rejected += 1;
                }
                Err(error) if error.is::<dynamo_node::OutdatedMembers>() => {
                    oracle.stats.upgrades_rejected += 1;
                }
                Err(error) if format!("{error:#}").contains("simulated") => {}
                Err(error) => oracle.report_violation("start", format!("n{node}: {error:#}")),
            }
        });
        spawn_local(Rc::clone(self).join_and_configure(node));
    }

    /// Bootstraps the cluster, or the clusters of all regions, and waits until they serve requests.
    async fn start_cluster(self: &Rc<Self>) -> anyhow::Result<()> {
        for node in 0..self.knobs.nodes {
            self.add_node(&member(node))?;
        }
        match self.knobs.regions {
            None => self.bootstrap(0).await,
            Some(regions) => self.bootstrap_regions(regions).await,
        }
    }

    /// Restarts nodes that have exited, as Kubernetes does, and samples statistics and volume snapshots.
    /// Returns at the first violation.
    async fn supervise(self: &Rc<Self>) {
        for tick in 0.. {
            let stats = self.oracle().stats;
            self.timeline.borrow_mut().push(stats);
            for node in 0..self.knobs.nodes {
                if tick % (SNAPSHOT_MS / Report::TIMELINE_MS) == 0 && self.phase.get() == RunPhase::Safety {
                    let snapshot = (host::now_ms(), self.volume(node).snapshot());
                    self.process(node).snapshots.push(snapshot);
                }
                if host::is_running(computer(node)) {
                    self.check_bounds(node);
                    self.check_release(node);
                } else if !self.process(node).held_down {
                    self.start(node);
                }
            }
            if tick % (HISTORY_CHECK_MS / Report::TIMELINE_MS) == 0 {
                conditional::check_histories(&mut self.oracle());
            }
            if !self.oracle().violations.is_empty() {
                return;
            }
            host::sleep(Report::TIMELINE_MS).await;
        }
    }

    /// I12: a node's tasks, connections and hints stay bounded. Paper: §6.5; accumulated hints have brought
    /// down clusters of other systems.
    fn check_bounds(&self, node: NodeIx) {
        let peer_count =
            self.knobs.nodes + self.knobs.clients + self.knobs.other_clients + self.knobs.conditional_clients;
        let tasks = self
            .process(node)
            .runtime
            .as_ref()
            .map(|runtime| runtime.metrics().num_alive_tasks());
        let hints = dynamo_storage::Store::estimate(&self.volume(node).hints).unwrap_or_default();
        // The kernel queues the connections of a paused process, including those that its peers have closed.
        let is_accepting = self.has_run_since(node, host::now_ms().saturating_sub(1000));
        let amounts = [
            (
                "tasks",
                tasks.unwrap_or_default(),
                peer_count * TASKS_PER_PEER_MAX,
            ),
            (
                "connections",
                net::connection_count(computer(node)) * usize::from(is_accepting),
                peer_count * CONNECTIONS_PER_PEER_MAX,
            ),
            // Allow for overhead: the hint budget is checked against the size of a write's values, without
            // their metadata.
            (
                "bytes of hints",
                hints.bytes as usize,
                2 * self.knobs.hint_bytes_max as usize + 2048,
            ),
        ];
        for (resource, amount, limit) in amounts {
            if amount > limit {
                self.oracle().report_violation(
                    "I12",
                    format!("n{node} has {amount} {resource}, more than {limit}"),
                );
            }
        }
    }

    /// Waits for `ms`, or until all faults are healed.
    async fn wait_unless_healed(&self, ms: u64) {
        let healed = self.healed.borrow().clone();
        if ms > Duration::from_hours(1).as_millis() as u64 {
            healed.cancelled().await;
        } else {
            healed.run_until_cancelled(host::sleep(ms)).await;
        }
    }

    fn report(&self) -> Report {
        let mut oracle = self.oracle();
        let disposals: Vec<Disposal> = oracle
            .nodes
            .iter()
            .flat_map(|node| node.volume.disposals.lock().clone())
            .collect();
        oracle.stats.erased = disposals
            .iter()
            .filter(|entry| **entry == Disposal::Erase)
            .count() as u64;
        oracle.stats.quarantined = disposals.len() as u64 - oracle.stats.erased;
        let mut put_latencies_ms = self.put_latencies_ms.take();
        put_latencies_ms.sort_unstable();
        Report {
            violations: oracle.violations.clone(),
            trace_hash: net::trace_hash(),
            stats: oracle.stats,
            timeline: self.timeline.take(),
            simulated_ms: host::now_ms(),
            convergence_ms: self.quiet_after_ms.get(),
            members: (0..self.knobs.region_count())
                .filter_map(|region| oracle.serving(region))
                .flat_map(|serving| members_of(serving.ring()))
                .collect(),
            rare: rare::counts(),
            put_p99_ms: percentile(&put_latencies_ms, 99),
            regions: self.knobs.regions.map(|_| self.region_results(&oracle)),
        }
    }
}
