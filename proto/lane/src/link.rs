//! The same without gRPC, between nodes: a TCP connection on which each message follows its length. A message that nobody shares costs
//! either end a third of what HTTP/2 takes for it.
//!
//! A connection begins with [`PREFACE`], by which a port that also serves gRPC knows it, and each message with its length in four bytes,
//! the highest first. There are no pings: a link on which no answer comes is given up, and so is one that nobody needs.

use std::{
    future::Future as _,
    io,
    marker::PhantomData,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf as _, BufMut as _, BytesMut};
use futures::{
    FutureExt as _, Sink as _, Stream, StreamExt as _,
    future::{select, try_join},
};
use prost::Message;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::{Instant, Sleep, sleep},
};
use tokio_util::{
    codec::{Decoder, Encoder, Framed, FramedRead, FramedWrite},
    sync::CancellationToken,
};
use tonic::Status;

use crate::{Bounds, OutgoingRequests, Protocol, Serves, Traffic, serve::work};

/// How a link begins: with as many bytes as HTTP/2 does.
pub const PREFACE: [u8; 24] = *b"dynamo replica stream 1\n";
/// The requesting end closes a link that was unused for this long.
const UNUSED: Duration = Duration::from_secs(10);
/// The serving end closes one on which nothing has come for this long: the other end is gone.
const ABANDONED: Duration = Duration::from_secs(30);
/// Read at once.
const BUFFER_BYTES: usize = 16 << 10;
const LENGTH_BYTES: usize = 4;
/// Of what one asker has under way.
const BOUNDS: Bounds = Bounds {
    requests: 1024,
    bytes: 4 << 20,
};

/// What both ends agree on.
#[derive(Debug, Clone, Copy)]
pub struct Terms {
    /// Of a message; a larger one ends the link.
    pub message_bytes_max: usize,
    /// A link that gives no answer for this long counts as dead, after twice that at the latest.
    pub silence_max: Duration,
}

/// The answers to what a [`Lane`](crate::Lane) sends, which leaves while they are waited for.
pub struct Link<P: Protocol, C> {
    connection: Framed<C, Frames<P::Responses, P::Requests>>,
    leaving: OutgoingRequests<P>,
    silence_max: Duration,
    /// Something was asked since the last answer.
    asked: bool,
    /// When it was, or else when that answer came.
    since: Instant,
    /// To the next look at these two: a timer that moved with every message would cost more than the message's length.
    look: Pin<Box<Sleep>>,
}

impl<P: Protocol, C: AsyncRead + AsyncWrite + Unpin> Link<P, C> {
    /// On a new connection.
    pub fn new(connection: C, leaving: OutgoingRequests<P>, terms: Terms) -> Self {
        let mut connection = Framed::with_capacity(connection, Frames::new(terms), BUFFER_BYTES);
        connection.write_buffer_mut().put_slice(&PREFACE);
        Self {
            connection,
            leaving,
            silence_max: terms.silence_max,
            asked: false,
            since: Instant::now(),
            look: Box::pin(sleep(terms.silence_max)),
        }
    }

    /// Sends what leaves. Ready when nothing more will.
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while Pin::new(&mut self.connection).poll_ready(context)?.is_ready() {
            match self.leaving.poll_next_unpin(context) {
                Poll::Ready(Some(message)) => {
                    Pin::new(&mut self.connection).start_send(message)?;
                    if !std::mem::replace(&mut self.asked, true) {
                        self.since = Instant::now();
                    }
                }
                Poll::Ready(None) => return Poll::Ready(Ok(())),
                Poll::Pending => {
                    let _ = Pin::new(&mut self.connection).poll_flush(context)?;
                    break;
                }
            }
        }
        Poll::Pending
    }

    fn poll_answer(&mut self, context: &mut Context<'_>) -> Poll<Option<io::Result<P::Responses>>> {
        let answer = ready!(self.connection.poll_next_unpin(context));
        self.asked = false;
        self.since = Instant::now();
        Poll::Ready(answer)
    }

    /// Ready once it is to end: without an error if nobody needs it.
    fn poll_end(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Status>> {
        loop {
            ready!(self.look.as_mut().poll(context));
            let quiet = self.since.elapsed();
            if self.asked && quiet >= self.silence_max {
                let message = format!("no answer for {} ms", quiet.as_millis());
                return Poll::Ready(Err(Status::unavailable(message)));
            }
            if !self.asked && quiet >= UNUSED && self.leaving.retire() {
                return Poll::Ready(Ok(()));
            }
            self.look.as_mut().reset(Instant::now() + self.silence_max);
        }
    }
}

impl<P: Protocol, C: AsyncRead + AsyncWrite + Unpin> Stream for Link<P, C> {
    type Item = Result<P::Responses, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.poll_send(context).map_err(|error| broke(&error))?.is_ready() {
            return Poll::Ready(None);
        }
        if let Poll::Ready(answer) = self.poll_answer(context) {
            return Poll::Ready(answer.map(|answer| answer.map_err(|error| broke(&error))));
        }
        self.poll_end(context).map(|end| end.err().map(Err))
    }
}

/// Carries out what arrives on a connection after its preface, until it ends or `stops` is ready: see [`serve`](crate::serve()).
pub async fn serve<S: Serves>(
    service: S,
    connection: impl AsyncRead + AsyncWrite + Send + 'static,
    stops: impl Future<Output = ()> + Send + 'static,
    terms: Terms,
    traffic: Arc<Traffic>,
) {
    let (read, write) = tokio::io::split(connection);
    let mut frames = FramedRead::with_capacity(read, ServerFrames::<S::Protocol>::new(terms), BUFFER_BYTES);
    let mut abandoned = Box::pin(sleep(ABANDONED));
    let gone = CancellationToken::new();
    let ended = gone.clone();
    let arriving = futures::stream::poll_fn(move |context| {
        let arrived = match frames.poll_next_unpin(context) {
            Poll::Pending => ready!(abandoned.as_mut().poll(context).map(|()| None)),
            Poll::Ready(message) => message.map(|message| message.map_err(|error| broke(&error))),
        };
        if let Some(Ok(_)) = arrived {
            abandoned.as_mut().reset(Instant::now() + ABANDONED);
        } else {
            ended.cancel();
        }
        Poll::Ready(arrived)
    });
    let (work, answers) = work(service, arriving, stops, BOUNDS, traffic);
    let sending = answers
        .map(Ok)
        .forward(FramedWrite::new(write, ServerFrames::<S::Protocol>::new(terms)));
    // Stop working for a caller that has disconnected or reads no more answers.
    select(pin!(gone.cancelled()), pin!(try_join(work.map(Ok), sending))).await;
}

fn broke(error: &io::Error) -> Status {
    Status::unavailable(format!("the connection broke: {error}"))
}

/// At the end that serves.
type ServerFrames<P> = Frames<<P as Protocol>::Requests, <P as Protocol>::Responses>;

/// Messages on a connection: `I` come in, `O` go out.
struct Frames<I, O> {
    message_bytes_max: usize,
    messages: PhantomData<fn(O) -> I>,
}

impl<I, O> Frames<I, O> {
    fn new(terms: Terms) -> Self {
        Self {
            message_bytes_max: terms.message_bytes_max,
            messages: PhantomData,
        }
    }
}

impl<I: Message + Default, O> Decoder for Frames<I, O> {
    type Item = I;
    type Error = io::Error;

    fn decode(&mut self, buffer: &mut BytesMut) -> io::Result<Option<I>> {
        let Some(length) = buffer.first_chunk::<LENGTH_BYTES>() else {
            return Ok(None);
        };
        let bytes = u32::from_be_bytes(*length) as usize;
        if bytes > self.message_bytes_max {
            let message = format!(
                "a message of {bytes} bytes, more than the {} that are allowed",
                self.message_bytes_max
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        let missing = (LENGTH_BYTES + bytes).saturating_sub(buffer.len());
        if missing > 0 {
            // Room for what really comes, whatever the length says.
            buffer.reserve(missing.min(BUFFER_BYTES));
            return Ok(None);
        }
        buffer.advance(LENGTH_BYTES);
        Ok(Some(I::decode(buffer.split_to(bytes).freeze())?))
    }
}

impl<I, O: Message> Encoder<O> for Frames<I, O> {
    type Error = io::Error;

    fn encode(&mut self, message: O, buffer: &mut BytesMut) -> io::Result<()> {
        let bytes = message.encoded_len();
        let length = u32::try_from(bytes)
            .ok()
            .filter(|_| bytes <= self.message_bytes_max)
            .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "a message is too large to be sent"))?;
        buffer.reserve(LENGTH_BYTES + bytes);
        buffer.put_u32(length);
        message.encode(buffer)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
