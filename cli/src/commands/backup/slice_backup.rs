//! Backs up one slice. First all members deliver their hints to one primary; then the records that changed
//! since the previous backup are fetched from that primary.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use dynamo_backup::{
    Destination, Encrypter, Error, FileWriter, Fingerprint, Kind, Record, Slice,
    encryption::index::{Index, IndexDiff},
    restore::{CallError, Members as _},
    slice::{fingerprints, verified_fingerprints},
};
use dynamo_proto::admin::{
    ChangesRequest, GatherRequest, HandHintsRequest, Holder, HoldersResponse, StoredRecord,
};
use futures::future::join_all;
use tokio::time::{Instant, sleep};

use super::{
    cluster::Cluster,
    diff::{Span, change_queries, index_range, spans},
    sources::Sources,
    to_failure,
};
use crate::{
    failure::{Failure, mentions_region_link},
    output::Output,
};

/// Size in bytes at which a backup file is uploaded and a new file is started.
const FILE_BYTES: usize = 32 << 20;
/// Lowest number of incremental files at which a backup slice is rewritten from scratch, because reading it
/// would be too slow. The threshold varies by slice, so that no single backup rewrites all slices.
const REWRITE_FILES_MIN: usize = 16;
/// Delay before retrying the backup of a slice after all primaries of one of its partitions have failed.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Backs up individual slices (hash ranges), and holds the state that all slices of one backup share.
pub(super) struct SliceWorker<'a> {
    pub(super) cluster: &'a Cluster<'a>,
    pub(super) destination: &'a Destination,
    /// Present if the backup is encrypted. Every [`BaseSlice`] must then have the same recipients.
    pub(super) encrypter: Option<&'a Encrypter>,
    /// The id of the backup being created.
    pub(super) id: &'a str,
    /// How long to keep retrying a slice while no primary responds.
    pub(super) retry_timeout: Duration,
    pub(super) output: Output,
    pub(super) sources: Sources,
    /// True once all primaries of a partition have failed. A primary that reaches no other is then used too.
    pub(super) accepts_isolated: AtomicBool,
}

/// A slice (hash range) of an earlier backup, whose files an incremental backup reuses.
#[derive(Debug, Clone, Default)]
pub(super) struct BaseSlice {
    pub(super) slice: Slice,
    /// Whether to read and verify the earlier backup's files for this slice in full before reusing them.
    pub(super) verify: bool,
}

/// The contents of a [`BaseSlice`]. Only one of the fields is filled.
#[derive(Default)]
struct BaseContents {
    /// The sorted fingerprints of an unencrypted slice.
    fingerprints: Vec<Fingerprint>,
    /// The index of an encrypted slice.
    index: Index,
}

/// The reason why an attempt to back up a slice failed.
enum SliceError {
    Destination(Error),
    /// The primary failed the request. Another primary, or a later retry, may succeed.
    Primary(String),
    /// All primaries of a partition have failed.
    NoPrimaryLeft,
}

impl From<Error> for SliceError {
    fn from(error: Error) -> Self {
        Self::Destination(error)
    }
}

impl From<CallError> for SliceError {
    fn from(error: CallError) -> Self {
        Self::Primary(error.reason)
    }
}

impl SliceWorker<'_> {
    /// Backs up the current contents of a slice. Reuses the files of `base`, unless one of them is damaged
    /// or the slice is due for a rewrite.
    pub(super) async fn back_up(&self, number: u32, base: &BaseSlice) -> Result<Slice, Failure> {
        let attempted = format!("cannot back up part {number} of the data");
        let empty = Slice::default();
        let BaseSlice { slice, verify } = base;
        let base = if needs_rewrite(number, slice) {
            &empty
        } else {
            slice
        };
        let (base, known) = match self.read_base(base, *verify).await {
            Ok(known) => (base, known),
            Err(error)
                if matches!(
                    error.kind,
                    Kind::Damaged | Kind::Missing | Kind::Newer | Kind::Archived
                ) =>
            {
                self.output.note(&format!(
                    "{error}; its records will be written again, from the cluster into the new backup"
                ));
                (&empty, BaseContents::default())
            }
            Err(error) => return Err(to_failure(attempted, &error)),
        };
        let started_at = Instant::now();
        let mut failed_members = BTreeSet::new();
        let mut last_error = "all primaries of the partition are permanently lost".to_owned();
        loop {
            match self.attempt(number, base, &known, &mut failed_members).await {
                Ok(slice) => return Ok(slice),
                Err(SliceError::Destination(error)) => return Err(to_failure(attempted, &error)),
                Err(SliceError::Primary(reason)) if mentions_region_link(&reason) => {
                    return Err(Failure::new(attempted, reason));
                }
                Err(SliceError::Primary(reason)) => last_error = reason,
                Err(SliceError::NoPrimaryLeft) => {
                    failed_members.clear();
                    self.accepts_isolated.store(true, Relaxed);
                    sleep(RETRY_INTERVAL).await;
                    // If the refresh fails, keep using the old addresses.
                    let _ = self.cluster.refresh_layout().await;
                }
            }
            if started_at.elapsed() > self.retry_timeout {
                return Err(
                    Failure::new(attempted, format!("no replica could provide it: {last_error}"))
                        .hint("`dynamoctl status --all` shows the state of each member"),
                );
            }
        }
    }

    async fn read_base(&self, base: &Slice, verify: bool) -> Result<BaseContents, Error> {
        let mut contents = BaseContents::default();
        if self.encrypter.is_some() {
            contents.index = Index::read(self.destination, base, verify).await?;
        } else if verify {
            contents.fingerprints = verified_fingerprints(self.destination, base).await?;
        } else {
            contents.fingerprints = fingerprints(self.destination, base).await?;
        }
        Ok(contents)
    }

    /// Makes one attempt to back up slice `number` incrementally. `base` is the slice in the previous backup,
    /// and `contents` its contents. A primary that fails is added to `failed_members`.
    async fn attempt(
        &self,
        number: u32,
        base: &Slice,
        contents: &BaseContents,
        failed_members: &mut BTreeSet<String>,
    ) -> Result<Slice, SliceError> {
        let layout = self.cluster.layout();
        let known = &contents.fingerprints;
        let mut files = SliceFiles {
            destination: self.destination,
            prefix: format!("files/{}/{number:02x}", self.id),
            encrypter: self.encrypter,
            diff: self
                .encrypter
                .map(|encrypter| IndexDiff::new(&contents.index, encrypter)),
            writer: FileWriter::new(self.encrypter),
            slice: Slice {
                records: known.len() as u64,
                sum: known
                    .iter()
                    .fold(0, |sum, fingerprint| sum.wrapping_add(fingerprint.record)),
                files: base.files.clone(),
                ..Slice::default()
            },
        };
        for span in spans(number, layout.partitions.len() as u32) {
            let primaries = span.primaries(&layout);
            let primary = self.sources.pick(span.partition, &primaries, failed_members);
            let primary = primary.ok_or(SliceError::NoPrimaryLeft)?;
            self.flush_hints(&layout, &span, primary, &mut files.slice.lacks)
                .await;
            let known = &known[index_range(known, &span.hashes)];
            let result = self
                .fetch_changes(&span, (primary, primaries.len()), known, &mut files)
                .await;
            if result.is_err() {
                failed_members.insert(primary.member_id.clone());
            }
            result?;
        }
        Ok(files.finish().await?)
    }

    /// Makes all members deliver their hinted writes for the hash range `span` to `primary`, from which the
    /// range is backed up. Members that fail are recorded in `lacks` with the cause.
    async fn flush_hints(
        &self,
        layout: &HoldersResponse,
        span: &Span,
        primary: &Holder,
        lacks: &mut BTreeMap<String, String>,
    ) {
        let request = HandHintsRequest {
            hash_first: *span.hashes.start(),
            hash_last: *span.hashes.end(),
            member_id: primary.member_id.clone(),
        };
        let calls = layout.holders.iter().map(|holder| {
            let request = request.clone();
            async move {
                let send = |mut stub: super::cluster::Stub| async move { stub.hand_hints(request).await };
                (holder, self.cluster.call(holder, send).await)
            }
        });
        for (holder, response) in join_all(calls).await {
            if let Err(error) = response {
                lacks.insert(holder.member_id.clone(), error.reason);
            }
        }
    }

    async fn fetch_changes(
        &self,
        span: &Span,
        (primary, primary_count): (&Holder, usize),
        known: &[Fingerprint],
        files: &mut SliceFiles<'_>,
    ) -> Result<(), SliceError> {
        let request = GatherRequest {
            partition: span.partition,
            hash_first: *span.hashes.start(),
            hash_last: *span.hashes.end(),
        };
        let send = |mut stub: super::cluster::Stub| async move { stub.gather(request).await };
        let gathered = self.cluster.call(primary, send).await?;
        let is_isolated = gathered.silent.len() >= (primary_count - 1).max(2);
        if is_isolated && !self.accepts_isolated.load(Relaxed) {
            let reason = format!("{} cannot read from the other primaries", primary.member_id);
            return Err(SliceError::Primary(reason));
        }
        let unreachable = gathered.silent.into_iter();
        files
            .slice
            .lacks
            .extend(unreachable.map(|unreachable| (unreachable.member_id, unreachable.why)));
        // An encrypted backup has no fingerprints to send, so the node returns all records of each changed
        // range. One fingerprint with the range's checksum excludes an unchanged range from the requests.
        let unchanged = files
            .diff
            .as_mut()
            .map(|diff| diff.keep_unchanged(&span.hashes, &gathered.sums));
        for query in change_queries(span, &gathered.sums, unchanged.as_deref().unwrap_or(known)) {
            let request = ChangesRequest {
                moment: gathered.moment,
                ranges: query.ranges,
                known: Some(query.known),
            };
            let send = |mut stub: super::cluster::Stub| async move { stub.changes(request).await };
            let mut responses = self.cluster.call(primary, send).await?;
            loop {
                let response = responses
                    .message()
                    .await
                    .map_err(|status| CallError::from_status(&status))?;
                let response =
                    response.ok_or_else(|| SliceError::Primary("its response ended early".to_owned()))?;
                for StoredRecord { position, state } in response.records {
                    files.add(Record { position, state }).await?;
                }
                if response.done {
                    let superseded = response.gone.unwrap_or_default();
                    for (key, record) in superseded.keys.into_iter().zip(superseded.records) {
                        files.writer.mark_superseded(Fingerprint { key, record });
                        files.slice.records -= 1;
                        files.slice.sum = files.slice.sum.wrapping_sub(record);
                    }
                    break;
                }
            }
        }
        Ok(())
    }
}

/// Returns true if the slice should be rewritten: it has too many files, or its obsolete records exceed half
/// the number of live records.
fn needs_rewrite(number: u32, slice: &Slice) -> bool {
    let stored: u64 = slice.files.iter().map(|file| file.records).sum();
    slice.files.len() >= REWRITE_FILES_MIN + number as usize % REWRITE_FILES_MIN
        || stored > slice.records + slice.records / 2 + 1
}

/// The files of a slice that is being backed up.
struct SliceFiles<'a> {
    destination: &'a Destination,
    prefix: String,
    encrypter: Option<&'a Encrypter>,
    /// Present if the backup is encrypted. Drops the records that the previous backup has, and computes the
    /// slice's totals.
    diff: Option<IndexDiff<'a>>,
    writer: FileWriter,
    /// The slice so far.
    slice: Slice,
}

impl SliceFiles<'_> {
    async fn add(&mut self, record: Record) -> Result<(), Error> {
        if self.writer.bytes() >= FILE_BYTES {
            self.write().await?;
        }
        if let Some(diff) = &mut self.diff {
            return diff.add(record, &mut self.writer);
        }
        let fingerprint = self.writer.add(&record)?;
        self.slice.records += 1;
        self.slice.sum = self.slice.sum.wrapping_add(fingerprint.record);
        Ok(())
    }

    /// Writes the buffered records as a new file. A failed attempt leaves its files behind; the random suffix
    /// keeps other attempts from reusing their names.
    async fn write(&mut self) -> Result<(), Error> {
        let writer = std::mem::replace(&mut self.writer, FileWriter::new(self.encrypter));
        let name = format!("{}-{:08x}", self.prefix, rand::random::<u32>());
        let (entry, bytes) = writer.finish(name)?;
        self.destination.put_new(&entry.name, bytes).await?;
        self.slice.files.push(entry);
        Ok(())
    }

    async fn finish(mut self) -> Result<Slice, Error> {
        if let Some(diff) = self.diff.take() {
            (self.slice.records, self.slice.sum) = diff.finish(&mut self.writer)?;
        }
        if !self.writer.is_empty() {
            self.write().await?;
        }
        Ok(self.slice)
    }
}

#[cfg(test)]
mod tests {
    use dynamo_backup::FileEntry;

    use super::*;

    #[test]
    fn slice_is_rewritten_when_it_has_too_many_stale_records_or_files() {
        let slice = |records, files: &[u64]| Slice {
            records,
            files: files
                .iter()
                .map(|records| FileEntry {
                    name: String::new(),
                    bytes: 0,
                    records: *records,
                    gone: 0,
                    summaries: 0,
                    sha256: String::new(),
                    buckets: None,
                    compacted: false,
                })
                .collect(),
            ..Slice::default()
        };
        assert!(!needs_rewrite(0, &slice(0, &[])));
        assert!(!needs_rewrite(0, &slice(100, &[100, 50])));
        assert!(needs_rewrite(0, &slice(100, &[100, 50, 2])));
        assert!(needs_rewrite(0, &slice(100, &[0; 16])) && !needs_rewrite(1, &slice(100, &[0; 16])));
    }
}
