//! A TCP load balancer in front of a region's nodes, which a test can cut.

use std::{net::SocketAddr, sync::Arc};

use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

pub(super) struct Balancer {
    pub(super) address: SocketAddr,
    routes: Arc<Mutex<Routes>>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Default)]
struct Routes {
    backends: Vec<SocketAddr>,
    /// Cancelled while the balancer is cut.
    cut: CancellationToken,
}

impl Balancer {
    pub(super) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, routes) = (listener.local_addr().unwrap(), Arc::<Mutex<Routes>>::default());
        let shared = Arc::clone(&routes);
        let task = tokio::spawn(async move {
            for number in 0_usize.. {
                let (client, _) = listener.accept().await.unwrap();
                let routes = shared.lock();
                if let Some(index) = number.checked_rem(routes.backends.len()) {
                    let forwarding = forward(client, routes.backends[index]);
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

    pub(super) fn heal(&self) {
        self.routes.lock().cut = CancellationToken::new();
    }
}

async fn forward(mut client: TcpStream, backend: SocketAddr) -> std::io::Result<()> {
    let mut server = TcpStream::connect(backend).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    tokio::io::copy_bidirectional(&mut client, &mut server)
        .await
        .map(drop)
}
