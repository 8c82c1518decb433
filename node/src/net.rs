//! Connections, with a bound on their number and on the time that they may stay silent.

mod handshake;

mod info;

mod pace;

mod reset;

use std::{
    future::{Future as _, ready},
    io,
    net::{IpAddr, SocketAddr},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use axum::serve::Listener;
use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream::unfold};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf},
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Sleep, sleep},
};
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Connected;

use crate::{
    limit::Limit,
    security::{Port, RemoteEnd, Security},
};

use handshake::{Handshaker, Transport};
pub(crate) use info::ConnectionInfo;

/// The least that a client says first, in bytes: as many as begin every HTTP/2 connection.
const FIRST_BYTES: usize = 24;
/// How long it may take to say that: pings find dead connections only after it. A node that stops waits as
/// long for the answer to its farewell, which is GOAWAY with a ping: dead clients must not hold it up.
const WORD_WAIT: Duration = Duration::from_secs(5);
/// How long the other end may take nothing of what is written. HTTP/1 has no pings that would find that out.
const STUCK_MAX: Duration = Duration::from_secs(30);

/// A port with a bound on its connections. Beyond it a new one is closed at once: its client sees a reset and goes
/// elsewhere, where waiting in the backlog would look like a slow node.
pub(crate) struct BoundedListener<L> {
    listener: L,
    permits: Arc<Semaphore>,
    connections_max: usize,
    port_name: &'static str,
    stops: CancellationToken,
}

/// A connection that holds its place under the bound while it lives.
pub(crate) struct Connection<S> {
    stream: S,
    /// Bytes that the client has to say, and until when; none once it has.
    due: Option<(usize, Pin<Box<Sleep>>)>,
    /// Cancelled when the node says farewell; none once the answer to that is waited for.
    stops: Option<CancellationToken>,
    /// What has been looked at and is still to be read.
    seen: Bytes,
    /// The address of the other end.
    from: IpAddr,
    line: ConnectionInfo,
    /// While a write waits: until when.
    stuck: Option<Pin<Box<Sleep>>>,
    /// None if what it goes over has one.
    permit: Option<OwnedSemaphorePermit>,
    /// True while closing the socket sends a TCP reset; see [`reset`].
    resets_on_close: bool,
}

impl<L> BoundedListener<L> {
    /// `stops` is cancelled when the node says farewell.
    pub(crate) fn new(
        listener: L,
        port_name: &'static str,
        connections_max: usize,
        stops: CancellationToken,
    ) -> Self {
        Self {
            listener,
            permits: Arc::new(Semaphore::new(connections_max)),
            connections_max,
            port_name,
            stops,
        }
    }
}

impl<L: Listener<Addr = SocketAddr>> BoundedListener<L> {
    /// As tonic wants it: connections that have begun, with TLS or without.
    pub(crate) fn incoming(
        self,
        security: Arc<Security>,
        port: Port,
    ) -> impl Stream<Item = io::Result<Connection<Transport<L::Io>>>> {
        let door = Arc::new(Handshaker::new(security, port, self.connections_max));
        let accepted = unfold(self, |mut bounded| async move {
            let (connection, _) = bounded.accept().await;
            Some((connection, bounded))
        });
        let begun = accepted.map(move |connection| {
            let door = Arc::clone(&door);
            async move { door.pass(connection).await.map(Ok) }
        });
        // No more than there may be connections.
        begun.buffer_unordered(usize::MAX).filter_map(ready)
    }

    /// The same without connections that begin with `preface`: `take` gets these.
    pub(crate) fn incoming_but(
        self,
        security: Arc<Security>,
        port: Port,
        preface: &'static [u8; FIRST_BYTES],
        take: impl Fn(Connection<Transport<L::Io>>) + Send + Sync + 'static,
    ) -> impl Stream<Item = io::Result<Connection<Transport<L::Io>>>> {
        let take = Arc::new(take);
        let begun = self.incoming(security, port).map(move |connection| {
            let take = Arc::clone(&take);
            async move {
                let mut connection = connection.ok()?;
                // One that ends before is nobody's business.
                if connection.begins_with(preface).await.ok()? {
                    take(connection);
                    return None;
                }
                Some(Ok(connection))
            }
        });
        begun.buffer_unordered(usize::MAX).filter_map(ready)
    }
}

impl<L: Listener<Addr = SocketAddr>> Listener for BoundedListener<L> {
    type Io = Connection<L::Io>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, SocketAddr) {
        loop {
            let (stream, peer) = self.listener.accept().await;
            // Without the prefix that IPv4 has on a socket of IPv6.
            let from = peer.ip().to_canonical();
            if let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() {
                let connection = Connection {
                    stream,
                    due: Some((FIRST_BYTES, Box::pin(sleep(WORD_WAIT)))),
                    // One of its own, as every look at it takes a lock.
                    stops: Some(self.stops.child_token()),
                    seen: Bytes::new(),
                    from,
                    line: ConnectionInfo::default(),
                    stuck: None,
                    permit: Some(permit),
                    resets_on_close: false,
                };
                return (connection, peer);
            }
            Limit::Connections.record();
            let peer = SocketAddr::new(from, peer.port());
            tracing::warn!(port = self.port_name, %peer, "refused a connection beyond the bound");
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

impl<S: AsyncRead + Unpin> Connection<S> {
    /// Whether these are its first bytes; if not, they are read again.
    async fn begins_with(&mut self, preface: &[u8; FIRST_BYTES]) -> io::Result<bool> {
        let mut first = [0; FIRST_BYTES];
        self.read_exact(&mut first).await?;
        let begins = first == *preface;
        if !begins {
            self.seen = Bytes::copy_from_slice(&first);
        }
        Ok(begins)
    }
}

impl<S> Connection<S> {
    /// The other end; none without a security folder.
    pub(crate) fn other(&self) -> Option<Arc<RemoteEnd>> {
        self.line.other.clone()
    }

    /// Ends a write that has waited for too long, or on a connection that was cut.
    fn unless_stuck<T>(&mut self, cx: &mut Context<'_>, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if written.is_ready() {
            self.stuck = None;
            return written;
        }
        let stuck = self.stuck.get_or_insert_with(|| Box::pin(sleep(STUCK_MAX)));
        let timed_out = stuck.as_mut().poll(cx).is_ready();
        if timed_out {
            Limit::StalledConnection.record();
        }
        if timed_out || self.line.is_cut(cx) {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        Poll::Pending
    }

    fn map<T>(self, wrap: impl FnOnce(S) -> T) -> Connection<T> {
        Connection {
            stream: wrap(self.stream),
            due: self.due,
            stops: self.stops,
            seen: self.seen,
            from: self.from,
            line: self.line,
            stuck: self.stuck,
            permit: self.permit,
            resets_on_close: self.resets_on_close,
        }
    }
}

impl<S> Connected for Connection<S> {
    type ConnectInfo = ConnectionInfo;

    fn connect_info(&self) -> ConnectionInfo {
        self.line.clone()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Connection<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.seen.is_empty() {
            let bytes = self.seen.len().min(buf.remaining());
            buf.put_slice(&self.seen.split_to(bytes));
            return Poll::Ready(Ok(()));
        }
        let filled = buf.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buf);
        if read.is_pending() && self.line.is_cut(cx) {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        let stops = || self.stops.as_ref().is_some_and(CancellationToken::is_cancelled);
        if read.is_pending() && self.due.is_none() && stops() {
            self.stops = None;
            self.due = Some((1, Box::pin(sleep(WORD_WAIT))));
        }
        if let Some((to_come, until)) = &mut self.due {
            *to_come = to_come.saturating_sub(buf.filled().len() - filled);
            if *to_come == 0 {
                self.due = None;
            } else if read.is_pending() && until.as_mut().poll(cx).is_ready() {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
        }
        read
    }
}

impl<S: AsyncWrite + Unpin + 'static> AsyncWrite for Connection<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.arm_reset()?;
        let written = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.unless_stuck(cx, written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        self.unless_stuck(cx, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.disarm_reset()?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.arm_reset()?;
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.unless_stuck(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
