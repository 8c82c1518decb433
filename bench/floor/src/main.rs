//! The floor: a server with only the messages, quorum waits and synced appends of a default get and a
//! replacing put (N=3, R=W=2). It is a reference for Dynamo's CPU cost; `bench/README.md` has the method.
//!
//! Each connection has a thread that blocks in `read`, and handles everything that has arrived as one batch.
//! No work is handed to another thread: the thread that completes a quorum replies to the client.

mod replica;
mod wire;

use std::{
    collections::HashMap,
    env, io,
    net::{TcpListener, TcpStream},
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
};

use replica::Replica;
use wire::{Batch, Inbox, Outbox};

const REPLICAS: u8 = 3;
const WRITE_QUORUM: u8 = 2;

fn main() -> io::Result<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let ["--data-dir", directory, address, first, second] = arguments[..] else {
        return Err(io::Error::other(
            "usage: dynamo-floor --data-dir DIRECTORY ADDRESS PEER PEER",
        ));
    };
    let replica = Arc::new(Replica::create(Path::new(directory))?);
    let listener = TcpListener::bind(address)?;
    println!("listening");
    loop {
        let (stream, _) = listener.accept()?;
        let (replica, peers) = (Arc::clone(&replica), [first, second].map(str::to_owned));
        spawn(move || serve(&stream, &replica, &peers));
    }
}

/// Runs a connection's thread, and prints its error unless the other side has disconnected.
fn spawn(work: impl FnOnce() -> io::Result<()> + Send + 'static) {
    thread::spawn(move || {
        if let Err(error) = work()
            && !matches!(
                error.kind(),
                io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset
            )
        {
            eprintln!("dynamo-floor: cannot serve a connection: {error}");
        }
    });
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Serves a client or a coordinator, depending on the first request.
fn serve(stream: &TcpStream, replica: &Replica, peers: &[String; 2]) -> io::Result<()> {
    let (mut inbox, mut outbox) = wire::split(stream)?;
    let mut batch = inbox.receive()?;
    if batch
        .clone()
        .any(|frame| matches!(frame.kind, wire::GET | wire::PUT))
    {
        let mut coordinator = Coordinator::connect(outbox, peers)?;
        loop {
            coordinator.read(replica, &batch)?;
            coordinator.write(replica, &batch)?;
            batch = inbox.receive()?;
        }
    }
    loop {
        replica.commit(batch.of_kind(wire::WRITE));
        for frame in batch {
            if frame.kind == wire::READ {
                // A replica whose record matches the coordinator's digest does not send the record.
                replica.read(frame.key(), |value| std::hint::black_box(value.len()));
            }
            outbox.push(wire::REPLY, frame.id, &[], 0);
        }
        outbox.flush()?;
        batch = inbox.receive()?;
    }
}

/// The connection to a client, and the number of acknowledgements of each unfinished put.
struct Replies {
    outbox: Outbox,
    acks: HashMap<u32, u8>,
}

impl Replies {
    /// Counts one replica's acknowledgements, and replies to the puts that reach their quorum.
    fn acknowledge(&mut self, ids: impl Iterator<Item = u32>) -> io::Result<()> {
        for id in ids {
            let acks = self.acks.entry(id).or_default();
            *acks += 1;
            if *acks == WRITE_QUORUM {
                self.outbox.push(wire::REPLY, id, &[], wire::PUT_REPLY_PADDING);
            } else if *acks == REPLICAS {
                self.acks.remove(&id);
            }
        }
        self.outbox.flush()
    }
}

/// The coordinator of one client connection. Reads have their own connection, to avoid a peer's syncs.
struct Coordinator {
    replies: Arc<Mutex<Replies>>,
    reads: Outbox,
    read_responses: Inbox,
    writes: Vec<Outbox>,
}

impl Coordinator {
    fn connect(outbox: Outbox, peers: &[String; 2]) -> io::Result<Self> {
        let replies = Arc::new(Mutex::new(Replies {
            outbox,
            acks: HashMap::new(),
        }));
        let (read_responses, reads) = wire::split(&TcpStream::connect(&peers[0])?)?;
        let mut writes = Vec::new();
        for peer in peers {
            let (mut acks, outbox) = wire::split(&TcpStream::connect(peer)?)?;
            writes.push(outbox);
            let replies = Arc::clone(&replies);
            spawn(move || {
                loop {
                    let batch = acks.receive()?;
                    lock(&replies).acknowledge(batch.map(|frame| frame.id))?;
                }
            });
        }
        Ok(Self {
            replies,
            reads,
            read_responses,
            writes,
        })
    }

    /// Reads the keys of all requests from this replica and one peer, and replies to the gets.
    fn read(&mut self, replica: &Replica, batch: &Batch) -> io::Result<()> {
        let mut outstanding = 0;
        for frame in batch.clone() {
            self.reads
                .push(wire::READ, frame.id, frame.key(), wire::READ_PADDING);
            outstanding += 1;
        }
        self.reads.flush()?;
        while outstanding > 0 {
            outstanding -= self.read_responses.receive()?.count();
        }
        let outbox = &mut lock(&self.replies).outbox;
        for get in batch.of_kind(wire::GET) {
            replica.read(get.key(), |value| {
                outbox.push(wire::REPLY, get.id, value, wire::GET_REPLY_PADDING);
            });
        }
        outbox.flush()
    }

    /// Sends the puts to both peers, and commits them locally while the peers do the same.
    fn write(&mut self, replica: &Replica, batch: &Batch) -> io::Result<()> {
        for peer in &mut self.writes {
            for put in batch.of_kind(wire::PUT) {
                peer.push(wire::WRITE, put.id, put.body, wire::WRITE_PADDING);
            }
            peer.flush()?;
        }
        replica.commit(batch.of_kind(wire::PUT));
        lock(&self.replies).acknowledge(batch.of_kind(wire::PUT).map(|put| put.id))
    }
}
