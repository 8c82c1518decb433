//! Frames over TCP. A frame has a kind (1 byte), a request id (4), the lengths of its body (4) and its padding
//! (1), the body and the padding. Integers are little-endian. A request's body is a key and, for a write, a value.

use std::{
    io::{self, Read as _, Write as _},
    net::TcpStream,
};

// Requests from a client.
pub(crate) const GET: u8 = 0;
pub(crate) const PUT: u8 = 1;
// Requests from a coordinator.
pub(crate) const READ: u8 = 2;
pub(crate) const WRITE: u8 = 3;
/// The response to any request.
pub(crate) const REPLY: u8 = 4;

// Padding replaces Dynamo's metadata, so that frames have the sizes in `node/tests/cost/main.rs`.
pub(crate) const GET_REPLY_PADDING: u8 = 87;
pub(crate) const PUT_REPLY_PADDING: u8 = 76;
pub(crate) const READ_PADDING: u8 = 90;
pub(crate) const WRITE_PADDING: u8 = 142;

const HEADER_BYTES: usize = 10;
const KEY_BYTES: usize = 24;

pub(crate) struct Frame<'a> {
    pub(crate) kind: u8,
    pub(crate) id: u32,
    pub(crate) body: &'a [u8],
}

impl Frame<'_> {
    pub(crate) fn key(&self) -> &[u8] {
        &self.body[..KEY_BYTES]
    }

    pub(crate) fn value(&self) -> &[u8] {
        &self.body[KEY_BYTES..]
    }
}

/// An iterator over the complete frames at the start of a buffer.
#[derive(Clone)]
pub(crate) struct Batch<'a>(&'a [u8]);

impl<'a> Batch<'a> {
    pub(crate) fn of_kind(&self, kind: u8) -> impl Iterator<Item = Frame<'a>> {
        self.clone().filter(move |frame| frame.kind == kind)
    }
}

impl<'a> Iterator for Batch<'a> {
    type Item = Frame<'a>;

    fn next(&mut self) -> Option<Frame<'a>> {
        let (header, rest) = self.0.split_first_chunk::<HEADER_BYTES>()?;
        let id = u32::from_le_bytes(*header[1..].first_chunk()?);
        let length = u32::from_le_bytes(*header[5..].first_chunk()?);
        let (body, rest) = rest.split_at_checked(length as usize)?;
        self.0 = rest.get(usize::from(header[9])..)?;
        Some(Frame {
            kind: header[0],
            id,
            body,
        })
    }
}

/// Returns the receiving and the sending half of a connection.
pub(crate) fn split(stream: &TcpStream) -> io::Result<(Inbox, Outbox)> {
    stream.set_nodelay(true)?;
    let inbox = Inbox {
        stream: stream.try_clone()?,
        buffer: vec![0; 256 << 10],
        consumed: 0,
        filled: 0,
    };
    let outbox = Outbox {
        stream: stream.try_clone()?,
        buffer: Vec::new(),
    };
    Ok((inbox, outbox))
}

pub(crate) struct Inbox {
    stream: TcpStream,
    buffer: Vec<u8>,
    consumed: usize,
    filled: usize,
}

impl Inbox {
    /// Blocks until a frame is complete, and returns all complete frames.
    pub(crate) fn receive(&mut self) -> io::Result<Batch<'_>> {
        self.buffer.copy_within(self.consumed..self.filled, 0);
        self.filled -= self.consumed;
        self.consumed = 0;
        while self.consumed == 0 {
            if self.filled == self.buffer.len() {
                self.buffer.resize(2 * self.filled, 0);
            }
            match self.stream.read(&mut self.buffer[self.filled..])? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                count => self.filled += count,
            }
            let mut rest = Batch(&self.buffer[..self.filled]);
            while rest.next().is_some() {}
            self.consumed = self.filled - rest.0.len();
        }
        Ok(Batch(&self.buffer[..self.consumed]))
    }
}

pub(crate) struct Outbox {
    stream: TcpStream,
    buffer: Vec<u8>,
}

impl Outbox {
    pub(crate) fn push(&mut self, kind: u8, id: u32, body: &[u8], padding: u8) {
        self.buffer.push(kind);
        self.buffer.extend(id.to_le_bytes());
        self.buffer.extend((body.len() as u32).to_le_bytes());
        self.buffer.push(padding);
        self.buffer.extend(body);
        self.buffer.resize(self.buffer.len() + usize::from(padding), 0);
    }

    /// Sends the queued frames as one message. Makes no system call if there are none.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        self.stream.write_all(&self.buffer)?;
        self.buffer.clear();
        Ok(())
    }
}
