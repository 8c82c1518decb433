//! Merges the incremental files of a slice. Files are read newest first, because each lists the records of
//! older files that it supersedes.

use std::collections::HashSet;

use dynamo_core::mutant;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::{
    destination::Destination,
    encryption::Decrypter,
    error::{Error, Kind},
    file::{File, Fingerprint, Record, Tail, salvage},
    manifest::{FileEntry, Slice},
};

/// Maximum number of file tails read concurrently.
const TAIL_CONCURRENCY: usize = 8;

/// Returns the sorted fingerprints of a slice's current records. Reads only the file tails, 16 bytes per
/// record.
///
/// # Errors
/// Fails if a file cannot be read, or if the merged result does not match the manifest.
pub async fn fingerprints(destination: &Destination, slice: &Slice) -> Result<Vec<Fingerprint>, Error> {
    let (mut all, _) = merge_tails(destination, slice, false).await?;
    all.sort_unstable();
    Ok(all)
}

/// Returns the tail entries of a slice's current records, and all range summaries, newest first. With
/// `verify`, reads the whole files, one at a time, and verifies their checksums.
pub(crate) async fn merge_tails(
    destination: &Destination,
    slice: &Slice,
    verify: bool,
) -> Result<(Vec<Fingerprint>, Vec<Fingerprint>), Error> {
    let tails = slice.files.iter().rev().map(|entry| async move {
        if verify {
            return Tail::verify_file(entry, &destination.get(&entry.name).await?);
        }
        let tail = destination
            .get_suffix(&entry.name, Tail::bytes(entry), entry.bytes)
            .await?;
        Tail::read(entry, &tail)
    });
    let concurrency = if verify { 1 } else { TAIL_CONCURRENCY };
    let mut tails = stream::iter(tails.collect::<Vec<_>>()).buffered(concurrency);
    let mut superseded = HashSet::new();
    let (mut all, mut summaries) = (Vec::new(), Vec::new());
    while let Some(tail) = tails.try_next().await? {
        all.extend(
            tail.records
                .into_iter()
                .filter(|record| !superseded.contains(record)),
        );
        superseded.extend(tail.superseded);
        summaries.extend(tail.summaries);
    }
    let sum = all
        .iter()
        .fold(0_u64, |sum, fingerprint| sum.wrapping_add(fingerprint.record));
    check(slice, all.len() as u64, sum)?;
    Ok((all, summaries))
}

/// Verifies the checksum of every file of a slice, and the slice's totals, without reading any record.
/// Returns the missing and damaged files, each with the number of all its records.
///
/// # Errors
/// Fails if the destination fails a request.
pub async fn check_without_decrypting(
    destination: &Destination,
    slice: &Slice,
) -> Result<Vec<Damage>, Error> {
    let to_damage = |entry: &FileEntry, error: Error| match error.kind {
        Kind::Missing | Kind::Damaged => Ok(Damage {
            file: entry.name.clone(),
            error,
            records: entry.records,
        }),
        _ => Err(error),
    };
    let mut damages = Vec::new();
    for entry in &slice.files {
        let bytes = destination.get(&entry.name).await;
        if let Err(error) = bytes.and_then(|bytes| Tail::verify_file(entry, &bytes)) {
            damages.push(to_damage(entry, error)?);
        }
    }
    if let Some(newest) = slice.files.last().filter(|_| damages.is_empty())
        && let Err(error) = merge_tails(destination, slice, false).await
    {
        damages.push(to_damage(newest, error)?);
    }
    Ok(damages)
}

fn check(slice: &Slice, records: u64, sum: u64) -> Result<(), Error> {
    if (records, sum) == (slice.records, slice.sum) {
        return Ok(());
    }
    let name = slice
        .files
        .last()
        .map_or("a slice without files", |file| file.name.as_str());
    let reason = format!(
        "merged with older backup files, its {records} records do not match the {} in the manifest (by \
         count or checksum)",
        slice.records
    );
    Err(Error::damaged(name, reason))
}

/// Like [`fingerprints`], but reads the records themselves, so it also detects corruption outside the tails.
///
/// # Errors
/// As [`fingerprints`].
pub async fn verified_fingerprints(
    destination: &Destination,
    slice: &Slice,
) -> Result<Vec<Fingerprint>, Error> {
    let mut reader = SliceReader::new(destination, slice);
    let mut all = Vec::new();
    while let Some(records) = reader.next().await? {
        all.extend(records.iter().map(Record::fingerprint));
    }
    all.sort_unstable();
    Ok(all)
}

/// A report of a backup file that was found to be missing or corrupt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// Name of the file.
    pub file: String,
    /// The error that reading the file caused.
    pub error: Error,
    /// Number of records that could not be read from a damaged backup file. A restore omits them, or restores
    /// their version from an older backup.
    pub records: u64,
}

impl Slice {
    /// Returns the total size of the slice's files.
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }

    /// Returns true if the file `name` may contain records of `bucket`, or supersede such records.
    pub fn can_affect_bucket(&self, name: &str, bucket: &str) -> bool {
        let Some(index) = self.files.iter().position(|file| file.name == name) else {
            return true;
        };
        let first = if self.files[index].gone > 0 { 0 } else { index };
        self.files[first..=index].iter().any(|file| {
            file.buckets
                .as_ref()
                .is_none_or(|buckets| buckets.contains(bucket))
        })
    }
}

/// Reads one slice (hash range) of a backup block by block, and skips records that newer files supersede.
pub struct SliceReader<'a> {
    destination: &'a Destination,
    slice: &'a Slice,
    decrypter: Option<&'a Decrypter>,
    /// The backup files of the slice that have not been read yet. They are read from the end, newest first.
    remaining: &'a [FileEntry],
    file: Option<File>,
    superseded: HashSet<Fingerprint>,
    records: u64,
    sum: u64,
    /// Whether to continue after a missing or damaged file.
    skips_damage: bool,
    damages: Vec<Damage>,
}

impl<'a> SliceReader<'a> {
    /// Creates a reader that fails at the first unreadable file.
    pub fn new(destination: &'a Destination, slice: &'a Slice) -> Self {
        Self {
            destination,
            slice,
            decrypter: None,
            remaining: &slice.files,
            file: None,
            superseded: HashSet::new(),
            records: 0,
            sum: 0,
            skips_damage: false,
            damages: Vec::new(),
        }
    }

    /// Creates a reader that returns all readable records, and reports missing or damaged files in
    /// [`damages`](Self::damages).
    pub fn lenient(destination: &'a Destination, slice: &'a Slice) -> Self {
        mutant!("CorruptFileAbortsRestore", return Self::new(destination, slice));
        Self {
            skips_damage: true,
            ..Self::new(destination, slice)
        }
    }

    /// Sets the decrypter, which the slice of an encrypted backup needs.
    #[must_use]
    pub fn with_decrypter(self, decrypter: Option<&'a Decrypter>) -> Self {
        Self { decrypter, ..self }
    }

    /// Returns the missing or damaged files found so far.
    pub fn damages(&self) -> &[Damage] {
        &self.damages
    }

    /// Returns the next batch of records, or `None` at the end, after verifying the slice's record count and
    /// hash sum.
    ///
    /// # Errors
    /// Fails if a file cannot be read or is corrupt.
    pub async fn next(&mut self) -> Result<Option<Vec<Record>>, Error> {
        loop {
            let Some(file) = &mut self.file else {
                let Some((entry, remaining)) = self.remaining.split_last() else {
                    return self.verify_totals().map(|()| None);
                };
                self.remaining = remaining;
                if let Some(records) = self.open(entry).await? {
                    return Ok(Some(records));
                }
                continue;
            };
            let Some(block) = file.next_block()? else {
                self.superseded.extend(file.superseded());
                self.file = None;
                continue;
            };
            return Ok(Some(self.retain_live(block)));
        }
    }

    /// Opens the backup file `entry` for reading, and returns `None`. If the file is damaged and the reader
    /// tolerates damage, records the damage and returns any records that can be salvaged.
    async fn open(&mut self, entry: &FileEntry) -> Result<Option<Vec<Record>>, Error> {
        let mut can_retry = self.skips_damage;
        let opened = loop {
            let read = self.destination.get(&entry.name).await;
            let opened = read.map(|bytes| (File::open_with(entry, &bytes, self.decrypter), bytes));
            match &opened {
                // A restore skips a damaged file permanently, so rule out a single bad response.
                Ok((Err(error), _)) | Err(error)
                    if can_retry && matches!(error.kind, Kind::Missing | Kind::Damaged) =>
                {
                    can_retry = false;
                }
                _ => break opened,
            }
        };
        let (error, bytes) = match opened {
            Ok((Ok(file), _)) => {
                self.file = Some(file);
                return Ok(None);
            }
            Ok((Err(error), bytes)) => (error, Some(bytes)),
            Err(error) => (error, None),
        };
        if !self.skips_damage || !matches!(error.kind, Kind::Missing | Kind::Damaged) {
            return Err(error);
        }
        if error.kind == Kind::Missing {
            // A failing store or proxy can respond with a spurious 404.
            let (dir, _) = entry.name.rsplit_once('/').unwrap_or_default();
            let existing = self.destination.list(dir).await?;
            if existing.iter().any(|file| file.name == entry.name) {
                let message = format!("cannot read a listed file: {error}");
                let hint = "if this error persists, delete the file to continue without its records";
                return Err(Error::new(Kind::Other, message).with_hint(hint));
            }
        }
        let salvaged = bytes.and_then(|bytes| salvage(entry, &bytes, self.decrypter).ok());
        let Some((recovered, tail)) = salvaged else {
            self.record_damage(&entry.name, error, entry.records);
            return Ok(None);
        };
        let intact: HashSet<Fingerprint> = recovered.iter().map(|(fingerprint, _)| *fingerprint).collect();
        let needed = |fingerprint: &&Fingerprint| {
            !intact.contains(fingerprint) && !self.superseded.contains(fingerprint)
        };
        let records = tail.records.iter().filter(needed).count() as u64;
        self.record_damage(&entry.name, error, records);
        let records = self.retain_live(recovered);
        self.superseded.extend(tail.superseded);
        Ok(Some(records))
    }

    /// Drops the records that newer files supersede, and adds the rest to the running count and sum.
    fn retain_live(&mut self, block: Vec<(Fingerprint, Record)>) -> Vec<Record> {
        let mut records = Vec::with_capacity(block.len());
        for (fingerprint, record) in block {
            if !self.superseded.contains(&fingerprint) {
                self.records += 1;
                self.sum = self.sum.wrapping_add(fingerprint.record);
                records.push(record);
            }
        }
        records
    }

    fn verify_totals(&mut self) -> Result<(), Error> {
        if !self.damages.is_empty() {
            return Ok(());
        }
        let checked = check(self.slice, self.records, self.sum);
        if self.skips_damage
            && let Err(error) = checked
        {
            let records = self.slice.records.saturating_sub(self.records);
            let last = self.slice.files.last();
            self.record_damage(last.map_or("", |file| &file.name), error, records);
            return Ok(());
        }
        checked
    }

    fn record_damage(&mut self, file: &str, error: Error, records: u64) {
        let file = file.to_owned();
        self.damages.push(Damage { file, error, records });
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::FileWriter;

    fn record(key: u8, version: u8) -> Record {
        Record {
            position: vec![key; 9].into(),
            state: vec![version].into(),
        }
    }

    /// Adds an incremental file with the differences between the slice and `now`.
    async fn add(destination: &Destination, slice: &mut Slice, now: &BTreeMap<u8, u8>) {
        let before = fingerprints(destination, slice).await.unwrap();
        let mut writer = FileWriter::default();
        let all: Vec<Record> = now.iter().map(|(key, version)| record(*key, *version)).collect();
        for record in all
            .iter()
            .filter(|record| !before.contains(&record.fingerprint()))
        {
            writer.add(record).unwrap();
        }
        for fingerprint in &before {
            if !all.iter().any(|record| record.fingerprint() == *fingerprint) {
                writer.mark_superseded(*fingerprint);
            }
        }
        if !writer.is_empty() {
            let (entry, bytes) = writer.finish(format!("files/{}", slice.files.len())).unwrap();
            destination.put(&entry.name, bytes).await.unwrap();
            slice.files.push(entry);
        }
        slice.records = all.len() as u64;
        slice.sum = all
            .iter()
            .fold(0, |sum, record| sum.wrapping_add(record.fingerprint().record));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        /// Keys are added, changed, deleted and re-added with earlier values.
        #[test]
        fn reader_returns_the_latest_state_after_any_incremental_changes(
            states in prop::collection::vec(prop::collection::btree_map(0..6_u8, 0..2_u8, 0..6), 1..6),
        ) {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            runtime.block_on(async {
                let dir = tempfile::tempdir().unwrap();
                let destination = Destination::unsynced(dir.path());
                let mut slice = Slice::default();
                for state in &states {
                    add(&destination, &mut slice, state).await;
                    let mut read = Vec::new();
                    let mut reader = SliceReader::new(&destination, &slice);
                    while let Some(records) = reader.next().await.unwrap() {
                        read.extend(records);
                    }
                    read.sort_by(|one, other| one.position.cmp(&other.position));
                    let expected: Vec<Record> =
                        state.iter().map(|(key, version)| record(*key, *version)).collect();
                    assert_eq!(read, expected);
                }
            });
        }
    }

    #[test]
    fn file_affects_the_buckets_of_the_records_that_it_supersedes() {
        let names = ["a", "b", "c", "d"];
        let mut slice = crate::manifest::tests::backup(1, "aa", &names).slices[&0].clone();
        for file in &mut slice.files {
            file.buckets = Some([file.name.clone()].into());
            file.gone = u64::from(file.name != "c");
        }
        assert_eq!(
            names.map(|name| slice.can_affect_bucket(name, "b")),
            [false, true, false, true]
        );
    }

    #[tokio::test]
    async fn missing_file_loses_only_its_own_records() {
        let dir = tempfile::tempdir().unwrap();
        let destination = Destination::unsynced(dir.path());
        let mut slice = Slice::default();
        for state in [
            vec![(1, 1), (2, 1)],
            vec![(1, 1), (2, 2), (3, 1)],
            vec![(1, 1), (2, 2), (3, 1), (4, 1)],
        ] {
            add(&destination, &mut slice, &state.into_iter().collect()).await;
        }
        destination.delete("files/1").await.unwrap();
        assert_eq!(
            SliceReader::new(&destination, &slice)
                .next()
                .await
                .unwrap()
                .map(|records| records.len()),
            Some(1),
            "that of the newest file"
        );
        let mut reader = SliceReader::lenient(&destination, &slice);
        let mut read = Vec::new();
        while let Some(records) = reader.next().await.unwrap() {
            read.extend(records);
        }
        // Key 2 reverts to its version in the first file, because the missing file recorded its replacement.
        assert_eq!(read, [record(4, 1), record(1, 1), record(2, 1)]);
        let damages = reader.damages();
        assert_eq!((damages.len(), damages[0].records), (1, 2), "{damages:?}");
        assert!(damages[0].error.to_string().contains("files/1"));
    }
}
