//! Runs the production node as a process on the simulated host.

use std::{io, net::SocketAddr, sync::Arc};

use dynamo_core::formats::FormatRange;
use dynamo_node::{Config, ExitReason, Host, RegionList, Stores};
use dynamo_storage::{
    Store as _,
    memory::MemoryStore,
    quarantine::{self, Disposal, StoreKind},
};
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::sync::Notify;

use super::{
    ComputerIx,
    disk::SimulatedStore,
    dns,
    net::{self, SimulatedListener, SimulatedSocket},
};

/// A node's persistent state, which survives restarts. Clones are handles to the same volume.
#[derive(Clone)]
pub struct Volume {
    pub data: SimulatedStore,
    pub hints: SimulatedStore,
    /// How the node disposed of each data store that it abandoned, oldest first.
    pub disposals: Arc<Mutex<Vec<Disposal>>>,
    /// The release of the next started process.
    formats: Arc<Mutex<FormatRange>>,
    regions: Arc<Mutex<Option<RegionList>>>,
    /// A directory for the few files outside the stores.
    dir: Arc<TempDir>,
}

impl Volume {
    pub fn new(computer: ComputerIx) -> io::Result<Self> {
        Ok(Self {
            data: SimulatedStore::new(computer, StoreKind::Data),
            hints: SimulatedStore::new(computer, StoreKind::Hints),
            disposals: Arc::default(),
            formats: Arc::new(Mutex::new(FormatRange::CURRENT)),
            regions: Arc::default(),
            dir: Arc::new(tempfile::tempdir()?),
        })
    }

    pub fn stores(&self) -> [&SimulatedStore; 2] {
        [&self.data, &self.hints]
    }

    /// From its next start, the node emulates the release with these format generations.
    pub fn install_release(&self, formats: FormatRange) {
        *self.formats.lock() = formats;
    }

    /// Replaces the node's region list. A running node reloads the list.
    pub fn set_regions(&self, list: impl Into<Option<RegionList>>) {
        *self.regions.lock() = list.into();
    }

    /// Returns a snapshot of the synced contents of both stores.
    pub fn snapshot(&self) -> [MemoryStore; 2] {
        self.stores().map(|store| store.memory().snapshot())
    }

    /// Replaces the contents of both stores with a snapshot, which may be empty.
    pub fn restore(&self, snapshot: &[MemoryStore; 2]) {
        for (store, memory) in self.stores().into_iter().zip(snapshot) {
            store.replace(memory.snapshot());
        }
        let _ = std::fs::remove_file(self.dir.path().join(quarantine::REQUEST_FILE));
    }

    /// Runs a node on this volume until `stop` is notified, which simulates SIGTERM, or the node exits on its
    /// own.
    pub async fn serve(&self, mut config: Config, stop: &Notify) -> anyhow::Result<ExitReason> {
        config.data_dir = self.dir.path().to_owned();
        // A real volume has this marker beside its stores, but a simulated snapshot has only the stores.
        std::fs::write(config.data_dir.join("allows-plaintext"), "")?;
        // The default depends on the machine that runs the simulator.
        config.limits.threads.get_or_insert(1);
        config.validate()?;
        let running = Box::pin(dynamo_node::start_on(self.clone(), config)).await?;
        running.run_until(stop.notified()).await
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

    fn resolve(&self, address: &str) -> impl Future<Output = io::Result<()>> + Send + 'static {
        let name = address.rsplit_once(':').map_or(address, |(name, _)| name);
        std::future::ready(dns::route(name).map(drop))
    }

    fn formats(&self) -> FormatRange {
        *self.formats.lock()
    }

    fn regions(&self) -> Option<RegionList> {
        self.regions.lock().clone()
    }

    async fn open(&self, config: &Config) -> anyhow::Result<Stores> {
        // Everything in a store is durable once the store has been opened.
        self.data.make_durable();
        self.hints.make_durable();
        if let Some((disposal, initial_batch)) = quarantine::take_request(&config.data_dir, &self.data)? {
            self.data.replace(MemoryStore::new());
            self.disposals.lock().push(disposal);
            self.data.write(initial_batch, true)?;
        }
        Ok(Stores {
            data: Arc::new(self.data.clone()),
            hints: Arc::new(self.hints.clone()),
        })
    }
}
