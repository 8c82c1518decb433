//! A bounded queue of log lines, and the thread that writes them.
//!
//! `tracing-appender` has a similar queue, but bounds lines instead of bytes, does not count failed writes,
//! and prints to the standard streams when its flush times out.

use std::{
    collections::VecDeque,
    io::{self, Write},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex, MutexGuard};

/// A queue in front of a writer that may block or fail. Each write to the queue is one line, and succeeds
/// immediately.
#[derive(Debug)]
pub struct LineQueue {
    bytes_max: usize,
    state: Mutex<QueueState>,
    line_queued: Condvar,
    drained: Condvar,
}

#[derive(Debug, Default)]
struct QueueState {
    lines: VecDeque<Vec<u8>>,
    /// The size of `lines`, plus the line that is being written.
    bytes: usize,
    overflowed: u64,
    failed: u64,
}

impl LineQueue {
    /// Starts a thread that writes the queued lines to `output` until the process exits.
    ///
    /// # Errors
    /// If the thread cannot be started.
    pub fn start(output: impl Write + Send + 'static, bytes_max: usize) -> io::Result<Arc<Self>> {
        let queue = Arc::new(Self {
            bytes_max,
            state: Mutex::default(),
            line_queued: Condvar::new(),
            drained: Condvar::new(),
        });
        let shared = Arc::clone(&queue);
        thread::Builder::new()
            .name("dynamo-log".to_owned())
            .spawn(move || shared.write_lines(output))?;
        Ok(queue)
    }

    /// Waits until the queue is empty. Returns false if `timeout` expires first.
    pub fn wait_until_empty(&self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        let mut state = self.state.lock();
        self.drained
            .wait_while_until(&mut state, |state| state.bytes > 0, deadline);
        state.bytes == 0
    }

    /// Returns the number of lines that were dropped because the queue was full.
    pub fn overflowed(&self) -> u64 {
        self.state.lock().overflowed
    }

    /// Returns the number of lines that were dropped because the output returned an error.
    pub fn failed(&self) -> u64 {
        self.state.lock().failed
    }

    fn write_lines(&self, mut output: impl Write) {
        let mut state = self.state.lock();
        loop {
            let Some(line) = state.lines.pop_front() else {
                self.drained.notify_all();
                self.line_queued.wait(&mut state);
                continue;
            };
            let result = MutexGuard::unlocked(&mut state, || output.write_all(&line));
            state.bytes -= line.len();
            state.failed += u64::from(result.is_err());
        }
    }
}

impl Write for &LineQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut state = self.state.lock();
        if state.bytes + line.len() > self.bytes_max {
            state.overflowed += 1;
        } else {
            state.bytes += line.len();
            state.lines.push_back(line.to_vec());
            self.line_queued.notify_one();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
