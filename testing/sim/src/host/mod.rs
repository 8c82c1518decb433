//! The simulated host: computers with a network, disks and clocks, on which the production node runs.
//!
//! A run is single-threaded. Each process has its own tokio runtime with a paused clock. The scheduler takes
//! the next event (a segment arrives, a disk write completes, a script wakes), advances that process's clock
//! to the current time, and runs the process until it is idle. Dropping a runtime ends all of its process's
//! tasks at once.
//!
//! Tokio does not expose a runtime's next timer deadline, so a periodic sweep advances all processes every
//! few milliseconds. A timer fires at the exact time on its process's clock, but messages that it triggers
//! are sent at the time of the sweep.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Once;
use std::task::Waker;
use std::time::Duration;

use dynamo_node::SimulatedClock;
use tokio::runtime::{Builder, Runtime};
use tokio::task::LocalSet;
use tokio::time::{Instant, sleep_until};

use crate::rng::Rng;

pub mod disk;
pub mod dns;
pub mod net;
pub mod node;
pub mod rare;

/// The index of a computer, in the order of the calls to [`add_computer`].
pub type ComputerIx = usize;

/// The computer named `client`, on which the script of a run executes.
pub const CLIENT: ComputerIx = 0;
/// The wall-clock start of every run, in Unix milliseconds (2023-11-14).
pub const EPOCH_MS: u64 = 1_700_000_000_000;
/// The rate of an accurate clock, in millionths.
const NOMINAL_RATE: u64 = 1_000_000;
const MS: Duration = Duration::from_millis(1);

type ProcessFuture = Pin<Box<dyn Future<Output = ()>>>;

#[derive(Default)]
struct Computer {
    name: String,
    is_running: bool,
    /// The computer is powered off, so it does not even refuse connections.
    is_powered_off: bool,
    paused_until_ms: Option<u64>,
    skew_ms: i64,
    /// Clock rate for the computer's next process, in millionths.
    rate: Option<u64>,
    /// Wakers of tasks with pending network input.
    wakers: Vec<Waker>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum HostEvent {
    /// A segment arrives at the socket with this index.
    Arrival(usize),
    Wake(ComputerIx),
}

/// A process start or teardown, deferred until the main loop is outside every runtime.
enum ProcessCommand {
    Start(ComputerIx, ProcessFuture),
    Drop(ComputerIx),
}

struct Scheduler {
    now_ms: u64,
    sweep_ms: u64,
    events: BinaryHeap<Reverse<(u64, HostEvent)>>,
    computers: Vec<Computer>,
    commands: Vec<ProcessCommand>,
    network: net::Network,
    rare: rare::RarePaths,
    /// The nodes' random number generator.
    random: Rng,
    /// The currently executing process: its computer, and its start time on its own clock and on the
    /// scheduler's clock.
    current: Option<(ComputerIx, Instant, u64)>,
    panic: Option<String>,
}

thread_local! {
    static SCHEDULER: RefCell<Scheduler> = RefCell::new(Scheduler::new(0, 1));
}

fn with_scheduler<T>(work: impl FnOnce(&mut Scheduler) -> T) -> T {
    SCHEDULER.with_borrow_mut(work)
}

/// Runs `script` on the computer [`CLIENT`] to completion, then ends all other processes.
///
/// # Errors
/// The message of the first panic in any process.
pub fn run<T: 'static>(
    seed: u64,
    sweep_ms: u64,
    script: impl Future<Output = T> + 'static,
) -> Result<T, String> {
    install_hooks();
    SCHEDULER.set(Scheduler::new(seed, sweep_ms));
    let result = Rc::new(Cell::new(None));
    let slot = Rc::clone(&result);
    start(
        add_computer("client"),
        async move { slot.set(Some(script.await)) },
    );
    let mut processes: Vec<Option<SimulatedProcess>> = Vec::new();
    let mut due = Vec::new();
    loop {
        for command in with_scheduler(|scheduler| std::mem::take(&mut scheduler.commands)) {
            match command {
                ProcessCommand::Drop(computer) => processes[computer] = None,
                ProcessCommand::Start(computer, future) => {
                    processes.resize_with(processes.len().max(computer + 1), || None);
                    let process = SimulatedProcess::new(computer, future);
                    processes[computer] = Some(process.map_err(|error| error.to_string())?);
                }
            }
        }
        if let Some(panic) = with_scheduler(|scheduler| scheduler.panic.take()) {
            return Err(panic);
        }
        if let Some(result) = result.take() {
            return Ok(result);
        }
        match due.pop() {
            None => with_scheduler(|scheduler| scheduler.advance(&mut due)),
            Some(computer) => {
                if let Some(Some(process)) = processes.get(computer) {
                    process.step();
                }
            }
        }
    }
}

/// Makes nodes use the clocks and random numbers of the simulation on their thread.
fn install_hooks() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        dynamo_node::simulate(SimulatedClock {
            monotonic: || with_scheduler(|scheduler| scheduler.uptime()),
            wall: || Duration::from_millis(wall_ms()),
            random: || with_scheduler(|scheduler| scheduler.random.bits()),
        });
        // Record panics, because tokio catches a task's panic and the other tasks would keep running.
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            let _ = SCHEDULER.try_with(|scheduler| {
                if let Ok(mut scheduler) = scheduler.try_borrow_mut() {
                    scheduler.panic.get_or_insert_with(|| panic.to_string());
                }
            });
            previous_hook(panic);
        }));
    });
}

/// Adds a computer with the host name `name`.
pub fn add_computer(name: &str) -> ComputerIx {
    with_scheduler(|scheduler| {
        let computer = scheduler.computers.len();
        scheduler.computers.push(Computer {
            name: name.to_owned(),
            ..Computer::default()
        });
        scheduler.network.names.insert(name.to_owned(), computer);
        computer
    })
}

/// Starts a computer's only process. The process exits when the future completes.
pub fn start(computer: ComputerIx, future: impl Future<Output = ()> + 'static) {
    let future = Box::pin(async move {
        future.await;
        kill(computer);
    });
    with_scheduler(|scheduler| {
        let state = &mut scheduler.computers[computer];
        assert!(!state.is_running, "{} is already running", state.name);
        state.is_running = true;
        if std::mem::take(&mut state.is_powered_off) {
            scheduler.retransmit();
        }
        scheduler.commands.push(ProcessCommand::Start(computer, future));
        scheduler.schedule(0, HostEvent::Wake(computer));
    });
}

/// Kills a process like SIGKILL, which closes its connections.
pub fn kill(computer: ComputerIx) {
    terminate(computer, false);
}

/// Ends a process without closing its connections. The computer does not respond until its next start.
pub fn power_off(computer: ComputerIx) {
    terminate(computer, true);
}

fn terminate(computer: ComputerIx, is_powered_off: bool) {
    let _wakers = with_scheduler(|scheduler| {
        let state = &mut scheduler.computers[computer];
        state.is_powered_off |= is_powered_off;
        state.paused_until_ms = None;
        let wakers = std::mem::take(&mut state.wakers);
        if std::mem::take(&mut state.is_running) {
            scheduler.close_all(computer, is_powered_off);
            scheduler.commands.push(ProcessCommand::Drop(computer));
        }
        wakers
    });
}

pub fn is_running(computer: ComputerIx) -> bool {
    with_scheduler(|scheduler| scheduler.computers[computer].is_running)
}

/// Pauses a process for `ms`, like SIGSTOP. Its clock keeps running.
pub fn pause(computer: ComputerIx, ms: u64) {
    with_scheduler(|scheduler| {
        let until_ms = scheduler.now_ms + ms;
        scheduler.computers[computer].paused_until_ms = Some(until_ms);
        scheduler.schedule(until_ms, HostEvent::Wake(computer));
    });
}

/// Steps a computer's wall clock by `by_ms`.
pub fn step_clock(computer: ComputerIx, by_ms: i64) {
    /// About twelve years.
    const SKEW_MS_MAX: i64 = 400_000_000_000;
    with_scheduler(|scheduler| {
        let skew_ms = &mut scheduler.computers[computer].skew_ms;
        *skew_ms = skew_ms.saturating_add(by_ms).clamp(-SKEW_MS_MAX, SKEW_MS_MAX);
    });
}

/// Returns the sum of the steps of a computer's wall clock.
pub fn clock_skew_ms(computer: ComputerIx) -> i64 {
    with_scheduler(|scheduler| scheduler.computers[computer].skew_ms)
}

/// Returns true if a computer's clocks have been neither stepped nor given a rate.
pub fn has_exact_clock(computer: ComputerIx) -> bool {
    with_scheduler(|scheduler| {
        let state = &scheduler.computers[computer];
        state.skew_ms == 0 && state.rate.is_none()
    })
}

/// Sets the rate of a computer's clocks, in millionths, from its next start.
pub fn set_clock_rate(computer: ComputerIx, rate: u64) {
    with_scheduler(|scheduler| scheduler.computers[computer].rate = Some(rate));
}

/// Returns the true simulated time since the start of the run.
pub fn now_ms() -> u64 {
    with_scheduler(|scheduler| scheduler.now_ms)
}

/// Returns the calling process's wall clock, in Unix milliseconds.
pub fn wall_ms() -> u64 {
    with_scheduler(|scheduler| {
        let Some((computer, _, started_ms)) = scheduler.current else {
            return EPOCH_MS;
        };
        let true_time_ms = EPOCH_MS + started_ms + scheduler.uptime().as_millis() as u64;
        true_time_ms.saturating_add_signed(scheduler.computers[computer].skew_ms)
    })
}

/// Returns the name of the calling process's computer.
pub fn computer_name() -> String {
    with_scheduler(|scheduler| scheduler.computers[scheduler.computer()].name.clone())
}

/// Like tokio's `sleep`, but wakes on time instead of at the next sweep.
pub async fn sleep(ms: u64) {
    with_scheduler(|scheduler| scheduler.wake_after(ms));
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

impl Scheduler {
    fn new(seed: u64, sweep_ms: u64) -> Self {
        Self {
            now_ms: 0,
            sweep_ms,
            events: BinaryHeap::new(),
            computers: Vec::new(),
            commands: Vec::new(),
            network: net::Network::new(seed),
            rare: rare::RarePaths::new(seed),
            random: Rng::new(seed, "nodes"),
            current: None,
            panic: None,
        }
    }

    fn computer(&self) -> ComputerIx {
        self.current.map_or(CLIENT, |(computer, ..)| computer)
    }

    fn uptime(&self) -> Duration {
        self.current
            .map_or(Duration::ZERO, |(_, started, _)| started.elapsed())
    }

    /// Schedules an event, no earlier than the next millisecond, because a process runs at most once per
    /// millisecond.
    fn schedule(&mut self, at_ms: u64, event: HostEvent) {
        self.events.push(Reverse((at_ms.max(self.now_ms + 1), event)));
    }

    fn wake_after(&mut self, ms: u64) {
        self.schedule(self.now_ms + ms, HostEvent::Wake(self.computer()));
    }

    /// Advances time to the next event or sweep, and adds the computers that must run to `due`.
    fn advance(&mut self, due: &mut Vec<ComputerIx>) {
        let sweep_ms = (self.now_ms / self.sweep_ms + 1) * self.sweep_ms;
        let next = self.events.peek();
        self.now_ms = next.map_or(sweep_ms, |Reverse((at_ms, _))| sweep_ms.min(*at_ms));
        dynamo_seeded::set_monotonic_ms(self.now_ms);
        while let Some(Reverse((at_ms, event))) = self.events.peek().copied()
            && at_ms == self.now_ms
        {
            self.events.pop();
            match event {
                HostEvent::Wake(computer) => due.push(computer),
                HostEvent::Arrival(socket) => due.extend(self.deliver(socket)),
            }
        }
        if self.now_ms == sweep_ms {
            due.extend(0..self.computers.len());
        }
        due.sort_unstable();
        due.dedup();
    }
}

struct SimulatedProcess {
    computer: ComputerIx,
    tasks: LocalSet,
    runtime: Runtime,
    started: Instant,
    started_ms: u64,
    rate: u64,
}

impl SimulatedProcess {
    fn new(computer: ComputerIx, future: ProcessFuture) -> std::io::Result<Self> {
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .on_thread_start(|| {
                eprintln!("I14: a node started a thread, which makes the run non-deterministic");
                std::process::exit(1);
            })
            .build()?;
        let tasks = LocalSet::new();
        tasks.spawn_local(future);
        Ok(Self {
            computer,
            tasks,
            started: runtime.block_on(async { Instant::now() }),
            runtime,
            started_ms: now_ms(),
            rate: with_scheduler(|scheduler| scheduler.computers[computer].rate.unwrap_or(NOMINAL_RATE)),
        })
    }

    /// Runs the process up to the current time, then lets it handle its pending input.
    fn step(&self) {
        let Some((now_ms, is_resuming, wakers)) = with_scheduler(|scheduler| {
            let (now_ms, state) = (scheduler.now_ms, &mut scheduler.computers[self.computer]);
            if state.paused_until_ms.is_some_and(|until_ms| until_ms > now_ms) {
                return None;
            }
            scheduler.current = Some((self.computer, self.started, self.started_ms));
            let is_resuming = state.paused_until_ms.take().is_some();
            Some((now_ms, is_resuming, std::mem::take(&mut state.wakers)))
        }) else {
            return;
        };
        let now = self.started + Duration::from_millis((now_ms - self.started_ms) * self.rate / NOMINAL_RATE);
        self.runtime.block_on(self.tasks.run_until(async {
            let lag = now.saturating_duration_since(Instant::now());
            if is_resuming {
                tokio::time::advance(lag).await;
            } else if !wakers.is_empty() && !lag.is_zero() {
                sleep_until(now).await;
            }
            wakers.into_iter().for_each(Waker::wake);
            // A paused clock advances only when all tasks are idle, so this sleep runs them until they are.
            sleep_until(now.max(Instant::now()) + MS).await;
        }));
    }
}

impl Drop for SimulatedProcess {
    /// Drops the tasks inside the runtime, because some of the node's destructors spawn tasks.
    fn drop(&mut self) {
        let _entered = self.runtime.enter();
        drop(std::mem::take(&mut self.tasks));
    }
}
