//! A host that wraps the real stores to simulate different disk behavior. Everything else is as in
//! production.

use std::{future::Future, io, net::SocketAddr, sync::Arc};

use bytes::Bytes;
use dynamo_node::{Config, Host, Machine, Stores};
use dynamo_storage::{
    Batch, CacheLookup, KeyRange, KeySpace, Page, ScanLimit, SizeEstimate, SortedRun, Store, StoreCounters,
    StoreError, StoreHealth,
};
use tokio::net::TcpStream;

#[derive(Clone, Copy)]
pub(crate) struct Disk {
    /// See [`Store::is_blocking`].
    pub(crate) blocks: bool,
    /// Returns true if the record with this key is not cached.
    pub(crate) is_cold: fn(&[u8]) -> bool,
    /// Called to block a read of an uncached record.
    pub(crate) wait: fn(),
}

impl Host for Disk {
    type Listener = <Machine as Host>::Listener;

    async fn listen(&self, address: SocketAddr) -> io::Result<Self::Listener> {
        Machine.listen(address).await
    }

    fn connect(&self, address: &str) -> impl Future<Output = io::Result<TcpStream>> + Send + 'static {
        Machine.connect(address)
    }

    async fn open(&self, config: &Config) -> anyhow::Result<Stores> {
        let Stores { data, hints } = Machine.open(config).await?;
        Ok(Stores {
            data: Arc::new(Wrapped(data, *self)),
            hints: Arc::new(Wrapped(hints, *self)),
        })
    }
}

struct Wrapped(Arc<dyn Store>, Disk);

impl Store for Wrapped {
    fn is_blocking(&self) -> bool {
        self.1.blocks
    }

    fn get(&self, space: KeySpace, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        if (self.1.is_cold)(key) {
            (self.1.wait)();
        }
        self.0.get(space, key)
    }

    fn get_cached(&self, space: KeySpace, key: &[u8]) -> Result<CacheLookup, StoreError> {
        if (self.1.is_cold)(key) {
            return Ok(CacheLookup::Miss);
        }
        if !self.1.blocks {
            return self.0.get(space, key).map(CacheLookup::Hit);
        }
        self.0.get_cached(space, key)
    }

    fn write(&self, batch: Batch, sync: bool) -> Result<(), StoreError> {
        self.0.write(batch, sync)
    }

    fn sync(&self) -> Result<(), StoreError> {
        self.0.sync()
    }

    fn scan(&self, space: KeySpace, range: KeyRange<'_>, limit: ScanLimit) -> Result<Page, StoreError> {
        self.0.scan(space, range, limit)
    }

    fn get_sorted(
        &self,
        space: KeySpace,
        keys: &[Bytes],
        bytes: usize,
    ) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.0.get_sorted(space, keys, bytes)
    }

    fn write_run(
        &self,
        records: &mut dyn Iterator<Item = (Bytes, Bytes)>,
    ) -> Result<Option<SortedRun>, StoreError> {
        self.0.write_run(records)
    }

    fn ingest_run(&self, run: &SortedRun) -> Result<Option<Vec<Bytes>>, StoreError> {
        self.0.ingest_run(run)
    }

    fn estimate(&self) -> Result<SizeEstimate, StoreError> {
        self.0.estimate()
    }

    fn counters(&self) -> StoreCounters {
        self.0.counters()
    }

    fn health(&self) -> Result<StoreHealth, StoreError> {
        self.0.health()
    }

    fn sequence(&self) -> u64 {
        self.0.sequence()
    }
}
