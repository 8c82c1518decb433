//! A TCP load balancer in front of a region's nodes, which a test can cut or slow down.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpListener, TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    sync::mpsc,
    time::{Instant, sleep_until},
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

pub(super) struct Balancer {
    pub(super) address: SocketAddr,
    routes: Arc<Mutex<Routes>>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Default)]
struct Routes {
    backends: Vec<SocketAddr>,
    shape: LinkShape,
    /// Cancelled while the balancer is cut.
    cut: CancellationToken,
    response_bytes: Arc<AtomicUsize>,
}

/// The properties of new connections, in each direction.
#[derive(Clone, Copy, Default)]
pub(super) struct LinkShape {
    pub(super) delay: Duration,
    pub(super) bytes_per_s: Option<u32>,
}

impl Balancer {
    pub(super) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, routes) = (listener.local_addr().unwrap(), Arc::<Mutex<Routes>>::default());
        let shared = Arc::clone(&routes);
        let task = tokio::spawn(async move {
            for number in 0_usize..=usize::MAX {
                let (client, _) = listener.accept().await.unwrap();
                let routes = shared.lock();
                if let Some(index) = number.checked_rem(routes.backends.len()) {
                    let forwarding = forward(
                        client,
                        routes.backends[index],
                        routes.shape,
                        Arc::clone(&routes.response_bytes),
                    );
                    tokio::spawn(routes.cut.clone().run_until_cancelled_owned(forwarding));
                }
            }
        });
        Self {
            address,
            routes,
            _task: AbortOnDropHandle::new(task),
        }
    }

    pub(super) fn set_backends(&self, backends: Vec<SocketAddr>) {
        self.routes.lock().backends = backends;
    }

    /// Closes all connections, and closes new ones at once until [`Self::heal`] is called.
    pub(super) fn cut(&self) {
        self.routes.lock().cut.cancel();
    }

    /// Closes all connections, and slows down new ones.
    pub(super) fn set_shape(&self, shape: LinkShape) {
        let mut routes = self.routes.lock();
        routes.shape = shape;
        std::mem::take(&mut routes.cut).cancel();
    }

    /// Returns the number of bytes that the backends have sent.
    pub(super) fn response_bytes(&self) -> usize {
        self.routes.lock().response_bytes.load(Relaxed)
    }

    pub(super) fn heal(&self) {
        self.routes.lock().cut = CancellationToken::new();
    }
}

async fn forward(
    mut client: TcpStream,
    backend: SocketAddr,
    shape: LinkShape,
    response_bytes: Arc<AtomicUsize>,
) -> io::Result<()> {
    let mut server = TcpStream::connect(backend).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((from_client, to_client), (from_server, to_server)) = (client.split(), server.split());
    let request_bytes = AtomicUsize::new(0);
    tokio::try_join!(
        copy(from_client, to_server, shape, &request_bytes),
        copy(from_server, to_client, shape, &response_bytes)
    )
    .map(drop)
}

async fn copy(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    shape: LinkShape,
    bytes: &AtomicUsize,
) -> io::Result<()> {
    let (sender, mut chunks) = mpsc::unbounded_channel();
    let read = async move {
        let mut buffer = vec![0; 1 << 16];
        let mut sent = Instant::now();
        while let length @ 1.. = from.read(&mut buffer).await? {
            bytes.fetch_add(length, Relaxed);
            let transmission = shape
                .bytes_per_s
                .map(|rate| Duration::from_secs(length as u64) / rate);
            sent = sent.max(Instant::now()) + transmission.unwrap_or_default();
            let _ = sender.send((sent + shape.delay, buffer[..length].to_vec()));
        }
        Ok(())
    };
    let write = async move {
        while let Some((due, chunk)) = chunks.recv().await {
            if due > Instant::now() {
                // Simulates the latency and the bandwidth of the link.
                sleep_until(due).await;
            }
            to.write_all(&chunk).await?;
        }
        to.shutdown().await
    };
    tokio::try_join!(read, write).map(drop)
}
