//! The simulated host: computers with a network, disks and clocks, on which the shipped node runs.
//!
//! A run is one thread. Each process has a tokio runtime of its own whose clock is paused. The scheduler takes the
//! next event (a segment arrives, a disk is done, a script wakes), brings that process's clock to the present, and
//! lets it work until it is idle. Dropping a runtime ends all tasks of its process at once.
//!
//! Tokio does not say when a runtime's next timer is due. So a sweep brings all processes to the present every few
//! milliseconds. A timer fires at its exact time by the process's clock; what it sends leaves with the sweep.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Once;
use std::task::Waker;
use std::time::Duration;

use dynamo_node::Simulated;
use tokio::runtime::{Builder, Runtime};
use tokio::task::LocalSet;
use tokio::time::{Instant, sleep_until};

use crate::rng::Rng;

pub mod disk;
pub mod net;
pub mod node;
pub mod rare;

/// Index of a computer, in the order of [`add`].
pub type ComputerIx = usize;

/// The computer named `client`, on which the script of a run executes.
pub const CLIENT: ComputerIx = 0;
/// When every run begins, in milliseconds since 1970: 2023-11-14.
pub const EPOCH_MS: u64 = 1_700_000_000_000;
/// The rate of a clock that is right, in millionths.
const RATE: u64 = 1_000_000;
const MS: Duration = Duration::from_millis(1);

type Program = Pin<Box<dyn Future<Output = ()>>>;

#[derive(Default)]
struct Computer {
    name: String,
    runs: bool,
    /// It has no power, and so does not even refuse connections.
    dark: bool,
    paused_until_ms: Option<u64>,
    skew_ms: i64,
    /// Of the clock of its next process.
    rate: Option<u64>,
    /// Tasks for which something has arrived.
    wakers: Vec<Waker>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum HostEvent {
    /// At the socket of this index.
    Arrival(usize),
    Wake(ComputerIx),
}

/// What the run's loop does as soon as no runtime is entered.
enum ProcessOrder {
    Start(ComputerIx, Program),
    Drop(ComputerIx),
}

struct Scheduler {
    now_ms: u64,
    sweep_ms: u64,
    events: BinaryHeap<Reverse<(u64, HostEvent)>>,
    computers: Vec<Computer>,
    orders: Vec<ProcessOrder>,
    network: net::Network,
    rare: rare::RarePaths,
    /// What nodes draw.
    random: Rng,
    /// The process that works now: its computer, and when it started by its own clock and by the scheduler's.
    current: Option<(ComputerIx, Instant, u64)>,
    panic: Option<String>,
}

thread_local! {
    static SCHEDULER: RefCell<Scheduler> = RefCell::new(Scheduler::new(0, 1));
}

fn with<T>(work: impl FnOnce(&mut Scheduler) -> T) -> T {
    SCHEDULER.with_borrow_mut(work)
}

/// Runs `script` on the computer [`CLIENT`] until it ends. All other processes end with it.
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
    start(add("client"), async move { slot.set(Some(script.await)) });
    let mut processes: Vec<Option<SimulatedProcess>> = Vec::new();
    let mut due = Vec::new();
    loop {
        for order in with(|scheduler| std::mem::take(&mut scheduler.orders)) {
            match order {
                ProcessOrder::Drop(computer) => processes[computer] = None,
                ProcessOrder::Start(computer, program) => {
                    processes.resize_with(processes.len().max(computer + 1), || None);
                    let process = SimulatedProcess::new(computer, program);
                    processes[computer] = Some(process.map_err(|error| error.to_string())?);
                }
            }
        }
        if let Some(panic) = with(|scheduler| scheduler.panic.take()) {
            return Err(panic);
        }
        if let Some(result) = result.take() {
            return Ok(result);
        }
        match due.pop() {
            None => with(|scheduler| scheduler.advance(&mut due)),
            Some(computer) => {
                if let Some(Some(process)) = processes.get(computer) {
                    process.step();
                }
            }
        }
    }
}

/// Gives nodes the clocks and the random numbers of the run on their thread.
fn install_hooks() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        dynamo_node::simulate(Simulated {
            monotonic: || with(|scheduler| scheduler.uptime()),
            wall: || Duration::from_millis(wall_ms()),
            random: || with(|scheduler| scheduler.random.bits()),
        });
        // Tokio catches the panic of a task, and the others would go on without it.
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            let _ = SCHEDULER.try_with(|scheduler| {
                if let Ok(mut scheduler) = scheduler.try_borrow_mut() {
                    scheduler.panic.get_or_insert_with(|| panic.to_string());
                }
            });
            report(panic);
        }));
    });
}

/// Adds a computer that others reach under `name`.
pub fn add(name: &str) -> ComputerIx {
    with(|scheduler| {
        let computer = scheduler.computers.len();
        scheduler.computers.push(Computer {
            name: name.to_owned(),
            ..Computer::default()
        });
        scheduler.network.names.insert(name.to_owned(), computer);
        computer
    })
}

/// Starts the one process of a computer. It ends when `program` does.
pub fn start(computer: ComputerIx, program: impl Future<Output = ()> + 'static) {
    let program = Box::pin(async move {
        program.await;
        kill(computer);
    });
    with(|scheduler| {
        let state = &mut scheduler.computers[computer];
        assert!(!state.runs, "{} runs already", state.name);
        state.runs = true;
        if std::mem::take(&mut state.dark) {
            scheduler.retransmit();
        }
        scheduler.orders.push(ProcessOrder::Start(computer, program));
        scheduler.schedule(0, HostEvent::Wake(computer));
    });
}

/// Ends a process as SIGKILL does: its connections are closed.
pub fn kill(computer: ComputerIx) {
    end(computer, false);
}

/// Ends a process without a word to anybody. The computer is silent until its next start.
pub fn power_off(computer: ComputerIx) {
    end(computer, true);
}

fn end(computer: ComputerIx, dark: bool) {
    let _wakers = with(|scheduler| {
        let state = &mut scheduler.computers[computer];
        state.dark |= dark;
        state.paused_until_ms = None;
        let wakers = std::mem::take(&mut state.wakers);
        if std::mem::take(&mut state.runs) {
            scheduler.close_all(computer, dark);
            scheduler.orders.push(ProcessOrder::Drop(computer));
        }
        wakers
    });
}

pub fn runs(computer: ComputerIx) -> bool {
    with(|scheduler| scheduler.computers[computer].runs)
}

/// Has a process stand still from now on for so long, as SIGSTOP does. Its clock goes on.
pub fn pause(computer: ComputerIx, ms: u64) {
    with(|scheduler| {
        let until_ms = scheduler.now_ms + ms;
        scheduler.computers[computer].paused_until_ms = Some(until_ms);
        scheduler.schedule(until_ms, HostEvent::Wake(computer));
    });
}

/// Moves a computer's wall clock.
pub fn step_clock(computer: ComputerIx, by_ms: i64) {
    /// About twelve years.
    const SKEW_MS_MAX: i64 = 400_000_000_000;
    with(|scheduler| {
        let skew_ms = &mut scheduler.computers[computer].skew_ms;
        *skew_ms = skew_ms.saturating_add(by_ms).clamp(-SKEW_MS_MAX, SKEW_MS_MAX);
    });
}

/// Sets how fast a computer's clocks run from its next start on, in millionths.
pub fn set_clock_rate(computer: ComputerIx, rate: u64) {
    with(|scheduler| scheduler.computers[computer].rate = Some(rate));
}

/// The true time since the run began.
pub fn now_ms() -> u64 {
    with(|scheduler| scheduler.now_ms)
}

/// The wall clock of the process that asks.
pub fn wall_ms() -> u64 {
    with(|scheduler| {
        let Some((computer, _, started_ms)) = scheduler.current else {
            return EPOCH_MS;
        };
        let right_ms = EPOCH_MS + started_ms + scheduler.uptime().as_millis() as u64;
        right_ms.saturating_add_signed(scheduler.computers[computer].skew_ms)
    })
}

/// The name of the computer whose process asks.
pub fn name() -> String {
    with(|scheduler| scheduler.computers[scheduler.computer()].name.clone())
}

/// Like tokio's `sleep`, but it does not wait for a sweep.
pub async fn sleep(ms: u64) {
    with(|scheduler| scheduler.wake_after(ms));
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

impl Scheduler {
    fn new(seed: u64, sweep_ms: u64) -> Self {
        Self {
            now_ms: 0,
            sweep_ms,
            events: BinaryHeap::new(),
            computers: Vec::new(),
            orders: Vec::new(),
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

    /// Not before the next millisecond: a process works once in each.
    fn schedule(&mut self, at_ms: u64, event: HostEvent) {
        self.events.push(Reverse((at_ms.max(self.now_ms + 1), event)));
    }

    fn wake_after(&mut self, ms: u64) {
        self.schedule(self.now_ms + ms, HostEvent::Wake(self.computer()));
    }

    /// Goes to the next event or sweep, and names the computers that have to work then.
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
                HostEvent::Arrival(socket) => due.extend(self.arrive(socket)),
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
    fn new(computer: ComputerIx, program: Program) -> std::io::Result<Self> {
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .on_thread_start(|| {
                eprintln!("I14: a node gives work to another thread, so its seed is not the same run twice");
                std::process::exit(1);
            })
            .build()?;
        let tasks = LocalSet::new();
        tasks.spawn_local(program);
        Ok(Self {
            computer,
            tasks,
            started: runtime.block_on(async { Instant::now() }),
            runtime,
            started_ms: now_ms(),
            rate: with(|scheduler| scheduler.computers[computer].rate.unwrap_or(RATE)),
        })
    }

    /// Lets the process work up to the present, and then on what has arrived.
    fn step(&self) {
        let Some((now_ms, resumes, wakers)) = with(|scheduler| {
            let (now_ms, state) = (scheduler.now_ms, &mut scheduler.computers[self.computer]);
            if state.paused_until_ms.is_some_and(|until_ms| until_ms > now_ms) {
                return None;
            }
            scheduler.current = Some((self.computer, self.started, self.started_ms));
            let resumes = state.paused_until_ms.take().is_some();
            Some((now_ms, resumes, std::mem::take(&mut state.wakers)))
        }) else {
            return;
        };
        let now = self.started + Duration::from_millis((now_ms - self.started_ms) * self.rate / RATE);
        self.runtime.block_on(self.tasks.run_until(async {
            let behind = now.saturating_duration_since(Instant::now());
            if resumes {
                tokio::time::advance(behind).await;
            } else if !wakers.is_empty() && !behind.is_zero() {
                sleep_until(now).await;
            }
            wakers.into_iter().for_each(Waker::wake);
            // A paused clock goes on only when no task can work.
            sleep_until(now.max(Instant::now()) + MS).await;
        }));
    }
}

impl Drop for SimulatedProcess {
    /// Some of the node's values spawn a task when they are dropped.
    fn drop(&mut self) {
        let _entered = self.runtime.enter();
        drop(std::mem::take(&mut self.tasks));
    }
}
