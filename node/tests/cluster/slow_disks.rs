//! A node whose disk takes its time for reads.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use dynamo_node::{
    Config, Host, Machine, Stores,
    storage::{Batch, Cached, Estimate, Health, KeyRange, Page, ScanLimit, Space, Store, StoreError},
};
use futures::FutureExt as _;
use parking_lot::{Condvar, Mutex};
use tokio::net::TcpStream;

use crate::harness::{Cluster, Shape, deadline, get, put, until, values};

/// The key whose record is on the disk alone.
const COLD: &str = "cold";

static STALLED: Mutex<bool> = Mutex::new(false);
static RESUMED: Condvar = Condvar::new();
static WAITING: AtomicUsize = AtomicUsize::new(0);

/// The test has one thread, as a node with one processor has.
#[tokio::test]
async fn gets_that_wait_for_the_disk_hold_up_no_other_request() {
    const READERS: usize = 20;
    let cluster = Cluster::start(Shape {
        configure: |config| config.limits.request_timeout_ms = 30_000,
        start: |config| dynamo_node::start_on(SlowHost, config).boxed(),
        ..Shape::new(1, 1).with_factor(1)
    })
    .await;
    cluster.accepted(0, put(COLD, "old", &Bytes::new())).await;

    *STALLED.lock() = true;
    let read = |_| {
        let mut kv = cluster.kv(0);
        tokio::spawn(async move { kv.get(get(COLD)).await })
    };
    let readers: Vec<_> = (0..READERS).map(read).collect();
    until("all gets wait for the disk", || async {
        WAITING.load(Relaxed) == READERS
    })
    .await;
    cluster.accepted(0, put("warm", "new", &Bytes::new())).await;
    assert_eq!(cluster.read(0, "warm").await.unwrap(), ["new"]);
    assert_eq!(WAITING.load(Relaxed), READERS);

    *STALLED.lock() = false;
    RESUMED.notify_all();
    for reader in readers {
        assert_eq!(values(&reader.await.unwrap().unwrap().into_inner()), ["old"]);
    }
}

struct SlowHost;

impl Host for SlowHost {
    type Listener = <Machine as Host>::Listener;

    async fn listen(&self, address: SocketAddr) -> io::Result<Self::Listener> {
        Machine.listen(address).await
    }

    fn connect(&self, address: &str) -> impl Future<Output = io::Result<TcpStream>> + Send + 'static {
        Machine.connect(address)
    }

    async fn open(&self, config: &Config) -> anyhow::Result<Stores> {
        let Stores { data, hints } = Machine.open(config).await?;
        let data = Arc::new(SlowStore(data));
        Ok(Stores { data, hints })
    }
}

struct SlowStore(Arc<dyn Store>);

impl Store for SlowStore {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        if key.ends_with(COLD.as_bytes()) {
            WAITING.fetch_add(1, Relaxed);
            RESUMED.wait_while_for(&mut STALLED.lock(), |stalled| *stalled, deadline());
            WAITING.fetch_sub(1, Relaxed);
        }
        self.0.get(space, key)
    }

    fn get_cached(&self, space: Space, key: &[u8]) -> Result<Cached, StoreError> {
        if key.ends_with(COLD.as_bytes()) {
            return Ok(Cached::OnDisk);
        }
        self.0.get_cached(space, key)
    }

    fn write(&self, batch: Batch, sync: bool) -> Result<(), StoreError> {
        self.0.write(batch, sync)
    }

    fn sync(&self) -> Result<(), StoreError> {
        self.0.sync()
    }

    fn scan(&self, space: Space, range: KeyRange<'_>, limit: ScanLimit) -> Result<Page, StoreError> {
        self.0.scan(space, range, limit)
    }

    fn get_sorted(
        &self,
        space: Space,
        keys: &[Bytes],
        bytes: usize,
    ) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.0.get_sorted(space, keys, bytes)
    }

    fn estimate(&self) -> Result<Estimate, StoreError> {
        self.0.estimate()
    }

    fn health(&self) -> Result<Health, StoreError> {
        self.0.health()
    }

    fn sequence(&self) -> u64 {
        self.0.sequence()
    }
}
