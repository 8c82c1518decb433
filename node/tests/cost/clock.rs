//! Deterministic clocks and random numbers for the servers, so that only client requests trigger work, and
//! numbers in messages and records have the same encoded length in every run.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
        mpsc,
    },
    time::Duration,
};

use dynamo_node::SimulatedClock;
use tokio::time::Instant;

/// The simulated wall clock's start time, 2023-11-14.
const EPOCH: Duration = Duration::from_secs(1_700_000_000);

static WALL_READS: AtomicU64 = AtomicU64::new(0);

/// Drives both clocks. If they drifted apart, the nodes would detect a clock jump and query their peers.
fn elapsed() -> Duration {
    static START: OnceLock<Instant> = OnceLock::new();
    START.get_or_init(Instant::now).elapsed() + Duration::from_millis(WALL_READS.load(Relaxed))
}

/// Installs the simulated clocks and random number generator for all nodes in this process.
pub(crate) fn simulate() {
    dynamo_node::simulate(SimulatedClock {
        monotonic: elapsed,
        // Advances by 1 ms on every read, so that each timestamp falls in its own millisecond.
        wall: || {
            WALL_READS.fetch_add(1, Relaxed);
            EPOCH + elapsed()
        },
        // The top bit is set, so that the number has its maximum length in any encoding.
        random: || {
            static COUNTER: AtomicU64 = AtomicU64::new(0);
            let count = COUNTER.fetch_add(1, Relaxed);
            count.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1 << 63
        },
    });
}

/// A guard that pauses the clock of the runtime it was created on. No timer fires until it is dropped, so
/// awaited work must not depend on the clock.
pub(crate) struct PausedClock {
    _release: mpsc::Sender<()>,
}

impl PausedClock {
    /// Pauses the clock. Must be called on a current-thread runtime.
    pub(crate) fn new() -> Self {
        tokio::time::pause();
        // Tokio auto-advances a paused clock when idle, but not while a blocking task is running.
        let (release, released) = mpsc::channel::<()>();
        tokio::task::spawn_blocking(move || released.recv());
        // A new earliest timer costs a system call (`reregister` in tokio's time driver). Whether a get's timer is
        // the earliest would otherwise depend on the moment of the pause.
        tokio::spawn(tokio::time::sleep(Duration::from_millis(1)));
        Self { _release: release }
    }
}

impl Drop for PausedClock {
    fn drop(&mut self) {
        tokio::time::resume();
    }
}
