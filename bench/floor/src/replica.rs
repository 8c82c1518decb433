//! Values in memory, and an append-only log with group commit.

use std::{
    collections::HashMap,
    fs::{self, File},
    io::{self, Write as _},
    mem,
    path::Path,
    process,
    sync::{Condvar, Mutex, PoisonError},
};

use crate::{lock, wire::Frame};

/// Gives a log record the size in `node/tests/cost/main.rs`.
const RECORD_PADDING: [u8; 86] = [0; 86];

pub(crate) struct Replica {
    values: Mutex<HashMap<Vec<u8>, Vec<u8>>>,
    log: File,
    groups: Mutex<Groups>,
    group_synced: Condvar,
}

#[derive(Default)]
struct Groups {
    /// The records of the group that starts next.
    records: Vec<u8>,
    started: u64,
    synced: u64,
    /// The number of waiting threads. A notification is a system call even if there are none.
    waiters: usize,
}

impl Replica {
    pub(crate) fn create(directory: &Path) -> io::Result<Self> {
        fs::create_dir_all(directory)?;
        Ok(Self {
            values: Mutex::default(),
            log: File::create_new(directory.join("log"))?,
            groups: Mutex::default(),
            group_synced: Condvar::new(),
        })
    }

    /// Calls `consume` with the key's value, which is empty if the key is absent.
    pub(crate) fn read<T>(&self, key: &[u8], consume: impl FnOnce(&[u8]) -> T) -> T {
        consume(lock(&self.values).get(key).map_or(&[], Vec::as_slice))
    }

    /// Stores the writes, and returns once they are synced. Concurrent callers share an append and a sync.
    /// Exits the process if the disk fails.
    pub(crate) fn commit<'a>(&self, writes: impl Iterator<Item = Frame<'a>>) {
        let mut writes = writes.peekable();
        if writes.peek().is_none() {
            return;
        }
        let mut groups = lock(&self.groups);
        for write in writes {
            write
                .value()
                .clone_into(lock(&self.values).entry(write.key().to_vec()).or_default());
            groups.records.extend(write.body);
            groups.records.extend(RECORD_PADDING);
        }
        let group = groups.started + 1;
        groups.waiters += 1;
        groups = self
            .group_synced
            .wait_while(groups, |groups| groups.synced < groups.started.min(group))
            .unwrap_or_else(PoisonError::into_inner);
        groups.waiters -= 1;
        if groups.synced >= group {
            return;
        }
        groups.started = group;
        let records = mem::take(&mut groups.records);
        drop(groups);
        if let Err(error) = (&self.log)
            .write_all(&records)
            .and_then(|()| self.log.sync_data())
        {
            eprintln!("dynamo-floor: cannot append to the log: {error}");
            process::exit(1);
        }
        let mut groups = lock(&self.groups);
        groups.synced = group;
        if groups.waiters > 0 {
            drop(groups);
            self.group_synced.notify_all();
        }
    }
}
