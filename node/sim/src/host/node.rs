//! The shipped node as a process of the simulated host.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use dynamo_core::formats::FORMATS;
use dynamo_node::storage::Store as _;
use dynamo_node::storage::memory::MemoryStore;
use dynamo_node::storage::set_aside::{self, Disposal, StoreKind};
use dynamo_node::{Config, End, Host, Stores};
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::sync::Notify;

use super::ComputerIx;
use super::disk::SimulatedStore;
use super::net::{self, SimulatedListener, SimulatedSocket};

/// What a node keeps between its processes. A clone is another handle to the same volume.
#[derive(Clone)]
pub struct Volume {
    pub data: SimulatedStore,
    pub hints: SimulatedStore,
    /// What became of the stores of data that the node has given up, oldest first.
    pub given_up: Arc<Mutex<Vec<Disposal>>>,
    /// What the release reads that is started next.
    formats: Arc<AtomicU32>,
    /// For the few files beside the stores.
    dir: Arc<TempDir>,
}

impl Volume {
    pub fn new(computer: ComputerIx) -> io::Result<Self> {
        Ok(Self {
            data: SimulatedStore::new(computer, StoreKind::Data),
            hints: SimulatedStore::new(computer, StoreKind::Hints),
            given_up: Arc::default(),
            formats: Arc::new(FORMATS.into()),
            dir: Arc::new(tempfile::tempdir()?),
        })
    }

    pub fn stores(&self) -> [&SimulatedStore; 2] {
        [&self.data, &self.hints]
    }

    /// From the next start on the node poses as the release that reads this generation of formats.
    pub fn installs(&self, formats: u32) {
        self.formats.store(formats, Relaxed);
    }

    /// What is synced now.
    pub fn snapshot(&self) -> [MemoryStore; 2] {
        self.stores().map(|store| store.memory().snapshot())
    }

    /// Has it hold what a snapshot does, or nothing.
    pub fn restore(&self, snapshot: &[MemoryStore; 2]) {
        for (store, memory) in self.stores().into_iter().zip(snapshot) {
            store.replace(memory.snapshot());
        }
        let _ = std::fs::remove_file(self.dir.path().join(set_aside::REQUEST));
    }

    /// Runs a node on this volume until `stop` is notified, as by SIGTERM, or the node ends by itself.
    pub async fn serve(&self, mut config: Config, stop: &Notify) -> anyhow::Result<End> {
        config.data_dir = self.dir.path().to_owned();
        config.validate()?;
        let running = Box::pin(dynamo_node::start_on(self.clone(), config)).await?;
        running.until(stop.notified()).await
    }
}

impl Host for Volume {
    type Listener = SimulatedListener;

    async fn listen(&self, address: SocketAddr) -> io::Result<SimulatedListener> {
        Ok(SimulatedListener::bind(address.port()))
    }

    fn connect(&self, address: &str) -> impl Future<Output = io::Result<SimulatedSocket>> + Send + 'static {
        net::connect(address.to_owned())
    }

    fn formats(&self) -> u32 {
        self.formats.load(Relaxed)
    }

    async fn open(&self, config: &Config) -> anyhow::Result<Stores> {
        // What a store holds when it has been opened is durable.
        self.data.settle();
        self.hints.settle();
        if let Some((disposal, first)) = set_aside::grant(&config.data_dir, &self.data)? {
            self.data.replace(MemoryStore::new());
            self.given_up.lock().push(disposal);
            self.data.write(first, true)?;
        }
        Ok(Stores {
            data: Arc::new(self.data.clone()),
            hints: Arc::new(self.hints.clone()),
        })
    }
}
