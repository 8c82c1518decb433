//! Persistent node metadata: the node's identity, its incarnation, and its gossip view of the members.
//!
//! ```text
//!   start   valid clean-stop marker, and peer address unchanged?
//!             yes ─▶ keep the incarnation, and continue at the marker's epoch
//!             no ──▶ new incarnation: generation + 1, random id
//!           starts + 1 and marker deleted, in one synced batch; only then may the node serve
//!   stop    writer drained and synced ─▶ marker{incarnation, starts, next epoch}, synced
//! ```
//!
//! A dot may be sent to peers before it is synced locally, and then be lost in a power failure. It is never
//! reissued, because any stop that can lose a dot leads to a new incarnation. The node also starts a new
//! incarnation if its peer address differs from the last announced one (its
//! [home](dynamo_core::membership::copy_check)), because another copy of its data may exist.
//!
//! A rolled-back volume can contain a valid clean-stop marker too. Peers detect the rollback because they
//! remember the member's start count and generation, and [`supersede`] then creates a new incarnation. Paper:
//! §4.4, §4.8.1.
//!
//! If all volumes are rolled back, no peer remembers, but another region still has the later dots. A node of
//! a region therefore starts a new incarnation every time.
//!
//! ```text
//!   identity     cluster id, 16 bytes ‖ member id ‖ zone ‖ weight
//!   incarnation  generation ‖ id, 8 bytes big-endian
//!   starts       number
//!   clean-stop   incarnation ‖ starts ‖ next epoch
//!   past         incarnation ‖ sequence number ‖ later incarnations
//!   confirmed    empty
//!   listed       starts ‖ 1, or 0 ‖ the last data key covered by the listing index
//!   view, excess-policies, seeds, suspect, copy, moved: opaque
//! ```
//!
//! Each record is wrapped in the envelope of [`format`](crate::format). Numbers without a width are
//! varints. Names are length-prefixed.

use bytes::Bytes;
use dynamo_core::{
    membership::{SelfHistory, View},
    mutant,
    replica::EpochAllocator,
    trust::{self, EPOCH_FIRST, StartupIncarnation},
    types::{ClusterId, Incarnation, MemberId, Zone},
    wire::{DecodeError, Reader, put_bytes, put_varint},
};

use crate::{Batch, KeySpace, Store, StoreError, format, keys::meta};

mod rollback;

pub use dynamo_core::trust::IncarnationOrigin;
pub use rollback::{
    SnapshotTime, clear_previous_incarnation_batch, partly_confirmed_batch, read_snapshot_time,
    snapshot_time_batch,
};

/// Format version of all records that this module writes.
const RECORD_FORMAT: u8 = 1;

/// This node's identity. It is assigned once, at bootstrap or join, and does not depend on the address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The cluster that the node belongs to.
    pub cluster: ClusterId,
    /// The node's member id within the cluster.
    pub member: MemberId,
    pub zone: Zone,
    /// The node's share of the ring's partitions relative to other members, 1..=100.
    pub weight: u32,
}

/// The metadata that [`start`] loaded, and the incarnation that it chose and has already persisted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StartupState {
    /// `None` if the node has not bootstrapped or joined a cluster yet.
    pub identity: Option<Identity>,
    /// The incarnation (a period without lost writes) that this process runs in: the previous one, or a new
    /// one.
    pub incarnation: Incarnation,
    /// The next unused epoch of the incarnation. Each record gets a new epoch when this node first
    /// coordinates a write to it, which keeps version ids unique.
    pub next_epoch: u64,
    /// Number of process starts on this store, including this one.
    pub starts: u64,
    /// Whether the incarnation was kept or is new, and why.
    pub origin: IncarnationOrigin,
    /// The earlier incarnation that peers have yet to check for lost writes, if it is not the current one.
    pub previous: Option<Incarnation>,
    /// The node's incarnations after `previous` that peers have not confirmed yet, oldest first. See
    /// [`SelfHistory::since`](dynamo_core::membership::SelfHistory::since).
    pub later_incarnations: Vec<Incarnation>,
    /// [`Store::sequence`] at the first start after `previous` ended. If peers remember a higher synced
    /// sequence number for `previous`, this disk has lost writes.
    pub recovered_sequence: u64,
    /// [`Store::sequence`] at this start. It exceeds `recovered_sequence` if the node has written more
    /// while the peers' check of `previous` was still pending.
    pub start_sequence: u64,
    /// True if no peer has ever confirmed this store. It started empty, and may replace a wiped disk.
    pub is_fresh: bool,
    /// The encoded recovery progress, present if the store is suspect (it may lack acknowledged writes).
    /// Empty right after a store was quarantined.
    pub suspect: Option<Bytes>,
    /// The encoded gossip view, if one was persisted.
    pub view: Option<Bytes>,
    /// The encoded bucket policies that did not fit into the persisted gossip view, if there ever were any.
    pub excess_policies: Option<Bytes>,
    /// The peer address that the member last announced, if it differs from the current address.
    pub home: Option<String>,
    /// The address of the original node, if this store was found to duplicate the store of a running member.
    pub copy: Option<Bytes>,
    /// The member's previous address, present if the member has moved.
    pub moved: Option<Bytes>,
    /// Comma-separated seed addresses that an administrator supplied, if any.
    pub seeds: Option<Bytes>,
    /// Build progress of the listing index.
    pub index_coverage: IndexCoverage,
}

/// A switch to a new incarnation, to be passed to [`Writer::renew`](crate::Writer::renew).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Renewal {
    /// The incarnation that replaces the node's current one after a detected rollback.
    pub incarnation: Incarnation,
}

/// An error while reading or writing the node's persistent metadata.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MetadataError {
    /// The store failed, or the record is corrupt or was written by a newer release.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The record's checksum is valid, but this release cannot decode its payload.
    #[error("reading the {record} record: {source}")]
    Invalid {
        record: &'static str,
        /// The decoding error.
        source: DecodeError,
    },
    /// The node's metadata records contradict each other or the running process. The text describes how.
    #[error("{0}; the data directory was modified externally: restore it, or empty it to start without data")]
    Inconsistent(&'static str),
}

/// Decodes a stored identity record.
///
/// # Errors
/// Fails if the record is corrupt or was written by a newer release.
pub fn decode_identity(record: &Bytes) -> Result<Identity, MetadataError> {
    decode_record(record, "identity", meta::IDENTITY, read_identity)
}

/// Returns the stored gossip view without changing the store. Returns `None` if there is no readable view;
/// [`start`] reports the cause.
pub fn peek_view(store: &dyn Store) -> Option<View> {
    let bytes = read_opaque(store, meta::VIEW, "reading the gossip view").ok()??;
    View::decode(bytes).ok()
}

/// Loads the metadata of an open store, chooses the incarnation and persists the start, as the module
/// documentation describes. `random_id` is the id for a new incarnation, if one is needed. `peer_address`
/// is the node's current address.
///
/// # Errors
/// Fails if a record cannot be read or written, or if records contradict each other. The node must not serve
/// requests in that case.
pub fn start(store: &dyn Store, random_id: u64, peer_address: &str) -> Result<StartupState, MetadataError> {
    start_with(store, random_id, peer_address, false)
}

/// Like [`start`]. `has_region_port` is true if the node is configured as part of a region.
///
/// # Errors
/// As [`start`].
pub fn start_with(
    store: &dyn Store,
    random_id: u64,
    peer_address: &str,
    has_region_port: bool,
) -> Result<StartupState, MetadataError> {
    let recovered = store.sequence();
    mutant!("SameIncarnationAfterLoss", let random_id = match recovered {
        0 => dynamo_core::types::digest_u64(peer_address.as_bytes()),
        _ => random_id,
    });
    let view = read_opaque(store, meta::VIEW, "reading the gossip view")?;
    let decoded = view.clone().and_then(|view| View::decode(view).ok());
    let identity = read(store, "identity", meta::IDENTITY, read_identity)?;
    let has_no_ring = identity.is_none() || decoded.as_ref().is_some_and(|view| view.ring().is_none());
    let is_region = has_region_port || decoded.as_ref().is_some_and(|view| view.roster().is_linked());
    mutant!("RegionKeepsIncarnation", let is_region = false);
    let home = decoded.map(|view| view.me().peer_address.clone());
    let home = home.filter(|home| !home.is_empty() && home != peer_address);
    let last = read_previous_run(store)?;
    let is_confirmed = read_opaque(store, meta::CONFIRMED, "reading the peer confirmation record")?.is_some();
    let suspect = read_opaque(store, meta::SUSPECT, "reading the suspect record")?;
    let last_run = match last {
        None => None,
        Some(last) if is_region && !has_no_ring => Some(trust::LastRun {
            incarnation: last.incarnation,
            shutdown: Err("a region's volumes may all have been restored from snapshots"),
        }),
        Some(last) => {
            let (incarnation, shutdown) = (last.incarnation, read_clean_stop(store, last)?);
            mutant!("UncleanStopKeepsIncarnation", let shutdown = shutdown.or(Ok(EPOCH_FIRST)));
            Some(trust::LastRun {
                incarnation,
                shutdown,
            })
        }
    };
    // A store that started empty and never received a ring has never served, so it restarts at the first
    // generation. With a later generation it would look like the legitimate successor of the incarnation
    // whose disk it replaced, and would never be marked suspect.
    let never_served = has_no_ring && !is_confirmed && suspect.is_none() && home.is_none();
    mutant!("RestartHidesEmptiedDisk", let never_served = false);
    let last_run = last_run.filter(|last_run| last_run.shutdown.is_ok() || !never_served);
    let StartupIncarnation {
        incarnation,
        next_epoch,
        origin,
    } = StartupIncarnation::choose(last_run, home.is_none(), random_id);
    let starts = last.map_or(0, |last| last.starts) + 1;
    let past = read(store, "past", meta::PREVIOUS_INCARNATION, |reader| {
        let (previous, recovered) = (read_incarnation(reader)?, reader.varint()?);
        let mut since = Vec::new();
        while reader.remaining() > 0 {
            since.push(read_incarnation(reader)?);
        }
        Ok(SelfHistory {
            previous: Some(previous),
            unconfirmed: since,
            recovered,
        })
    })?;
    let history = SelfHistory::at_start(
        past,
        last.map(|last| last.incarnation),
        incarnation,
        // At the same address, the start count reveals a stale store even if no peer has confirmed it yet.
        // After a move, only the previous incarnation can reveal that.
        is_confirmed || origin == IncarnationOrigin::Moved,
        recovered,
    );
    let is_fresh = !is_confirmed;
    mutant!("EmptiedStoreAgesAtStop", let is_fresh = last.is_none());
    let startup = StartupState {
        identity,
        incarnation,
        next_epoch,
        starts,
        origin,
        previous: history.previous,
        later_incarnations: history.unconfirmed,
        recovered_sequence: history.recovered,
        start_sequence: recovered,
        is_fresh,
        suspect,
        view,
        excess_policies: read_opaque(store, meta::EXCESS_POLICIES, "reading bucket policies")?,
        seeds: read_opaque(store, meta::SEEDS, "reading the seeds")?,
        moved: read_opaque(store, meta::MOVED, "reading the member's previous address")?,
        copy: read_opaque(store, meta::COPY, "reading the address of the original store")?
            .filter(|_| home.is_some()),
        home,
        index_coverage: read_index_coverage(store, last)?,
    };
    let mut batch = Batch::new();
    put(&mut batch, meta::INCARNATION, &incarnation_bytes(incarnation));
    put(&mut batch, meta::STARTS, &varint(starts));
    batch.append(index_coverage_batch(starts, &startup.index_coverage));
    batch.delete(KeySpace::Meta, meta::CLEAN_STOP);
    if startup.copy.is_none() {
        batch.delete(KeySpace::Meta, meta::COPY);
    }
    if let Some(previous) = startup.previous {
        let mut past = incarnation_bytes(previous);
        put_varint(&mut past, startup.recovered_sequence);
        for life in &startup.later_incarnations {
            past.extend(incarnation_bytes(*life));
        }
        put(&mut batch, meta::PREVIOUS_INCARNATION, &past);
    }
    store.write(batch, true)?;
    Ok(startup)
}

/// Records that the node stopped cleanly, with the next unused epoch of `epochs`, so that the next start can
/// keep the incarnation. Call this only after the writer has stopped without an error and the node no longer
/// serves requests.
///
/// # Errors
/// Fails if `epochs` does not belong to the stored incarnation, or if the store fails. The next start then
/// uses a new incarnation.
pub fn stop(store: &dyn Store, epochs: &EpochAllocator) -> Result<(), MetadataError> {
    let Some(last_run) = read_previous_run(store)? else {
        return Err(MetadataError::Inconsistent(
            "cannot record a clean stop: no start is recorded",
        ));
    };
    if last_run.incarnation != epochs.incarnation() {
        return Err(MetadataError::Inconsistent(
            "cannot record a clean stop: the process runs in another incarnation than the stored one",
        ));
    }
    let mut marker = incarnation_bytes(last_run.incarnation);
    put_varint(&mut marker, last_run.starts);
    put_varint(&mut marker, epochs.next_epoch());
    let mut batch = Batch::new();
    put(&mut batch, meta::CLEAN_STOP, &marker);
    Ok(store.write(batch, true)?)
}

/// Returns the incarnation that replaces `current` after a detected rollback: peers remember generation
/// `peer_generation` of this member, or a higher start count than the store has. The next epochs of `current`
/// may already have been issued.
pub fn supersede(current: Incarnation, peer_generation: u32, random_id: u64) -> Renewal {
    Renewal {
        incarnation: current.next(peer_generation, random_id),
    }
}

/// Returns a batch that stores the node's identity.
pub fn identity_batch(node_identity: &Identity) -> Batch {
    let mut bytes = node_identity.cluster.0.to_vec();
    put_bytes(&mut bytes, node_identity.member.as_str().as_bytes());
    put_bytes(&mut bytes, node_identity.zone.as_str().as_bytes());
    put_varint(&mut bytes, u64::from(node_identity.weight));
    meta_batch(meta::IDENTITY, &bytes)
}

/// Returns a batch that stores an encoded gossip view.
pub fn encoded_view_batch(bytes: &[u8]) -> Batch {
    meta_batch(meta::VIEW, bytes)
}

/// Returns a batch that stores the gossip view.
pub fn view_batch(view: &View) -> Batch {
    encoded_view_batch(&view.encode())
}

/// Returns a batch that stores the comma-separated seed addresses.
pub fn seeds_batch(bytes: &[u8]) -> Batch {
    meta_batch(meta::SEEDS, bytes)
}

/// Returns a batch that marks the store as suspect (it may lack acknowledged writes) and records its encoded
/// recovery progress. The mark survives restarts until the [`clear_suspect_batch`] is written.
pub fn suspect_batch(progress: &[u8]) -> Batch {
    meta_batch(meta::SUSPECT, progress)
}

/// Returns a batch that marks the store as a copy of the node at address `home`. The mark survives restarts
/// until the [`clear_copy_batch`] is written.
pub fn copy_batch(home: &str) -> Batch {
    meta_batch(meta::COPY, home.as_bytes())
}

/// Returns a batch that deletes the record that marks this store as a duplicate of another node's store.
/// `moved` is the member's previous address if the member has moved here, or `None` if the store now belongs
/// to a different member than the original.
pub fn clear_copy_batch(moved: Option<&str>) -> Batch {
    let mut batch = Batch::new();
    batch.delete(KeySpace::Meta, meta::COPY);
    match moved {
        Some(home) => put(&mut batch, meta::MOVED, home.as_bytes()),
        None => batch.delete(KeySpace::Meta, meta::MOVED),
    }
    batch
}

/// Returns a batch that records that a peer has checked this store against the member's history and found no
/// rollback.
pub fn confirmed_batch() -> Batch {
    let mut batch = meta_batch(meta::CONFIRMED, &[]);
    batch.delete(KeySpace::Meta, meta::PREVIOUS_INCARNATION);
    batch
}

/// Returns a batch that stores the listing index's build progress, tagged with the current start count.
pub fn index_coverage_batch(starts: u64, coverage: &IndexCoverage) -> Batch {
    let mut bytes = varint(starts);
    match coverage {
        IndexCoverage::UpTo(last) => {
            bytes.push(0);
            bytes.extend_from_slice(last);
        }
        IndexCoverage::Complete => bytes.push(1),
    }
    meta_batch(meta::INDEX_COVERAGE, &bytes)
}

/// Reads the listing index's build progress. Reports that nothing is indexed if a release that does not
/// maintain the index has run since the progress was written, which the start count in `last` reveals.
fn read_index_coverage(store: &dyn Store, last: Option<PreviousRun>) -> Result<IndexCoverage, MetadataError> {
    let stored = read(store, "listed", meta::INDEX_COVERAGE, |reader| {
        let starts = reader.varint()?;
        let coverage = match reader.byte()? {
            1 => IndexCoverage::Complete,
            _ => IndexCoverage::UpTo(reader.take(reader.remaining())?),
        };
        Ok((starts, coverage))
    })?;
    let stored = stored.filter(|(starts, _)| last.is_some_and(|last| last.starts == *starts));
    Ok(stored.map_or_else(|| IndexCoverage::UpTo(Bytes::new()), |(_, coverage)| coverage))
}

/// Returns a batch that clears the suspect mark, once the store has recovered all acknowledged writes.
pub fn clear_suspect_batch() -> Batch {
    let mut batch = Batch::new();
    batch.delete(KeySpace::Meta, meta::SUSPECT);
    batch
}

impl StartupState {
    /// Returns the allocator of this incarnation's epochs, which make the version ids of writes unique.
    pub fn epochs(&self) -> EpochAllocator {
        EpochAllocator::new(self.incarnation, self.next_epoch)
    }
}

impl Renewal {
    /// Returns the allocator of the new incarnation's epochs, which make the version ids of writes unique.
    pub fn epochs(&self) -> EpochAllocator {
        EpochAllocator::new(self.incarnation, EPOCH_FIRST)
    }

    /// Returns a batch that stores the new incarnation.
    pub fn batch(&self) -> Batch {
        meta_batch(meta::INCARNATION, &incarnation_bytes(self.incarnation))
    }
}

/// The incarnation and start count that the previous process persisted.
#[derive(Clone, Copy)]
struct PreviousRun {
    incarnation: Incarnation,
    starts: u64,
}

fn read_previous_run(store: &dyn Store) -> Result<Option<PreviousRun>, MetadataError> {
    let incarnation = read(store, "incarnation", meta::INCARNATION, read_incarnation)?;
    let starts = read(store, "starts", meta::STARTS, Reader::varint)?;
    match (incarnation, starts) {
        (Some(incarnation), Some(starts)) => Ok(Some(PreviousRun { incarnation, starts })),
        (None, None) => Ok(None),
        _ => Err(MetadataError::Inconsistent(
            "the node's metadata is incomplete: only one of the incarnation and starts records exists",
        )),
    }
}

/// Reads the clean-stop marker of the previous process, `last`. The inner result is the next unused epoch if
/// that process stopped cleanly, and otherwise the reason for the log. The outer error is a read failure.
fn read_clean_stop(store: &dyn Store, last: PreviousRun) -> Result<Result<u64, &'static str>, MetadataError> {
    let marker = read(store, "clean-stop", meta::CLEAN_STOP, |reader| {
        Ok((read_incarnation(reader)?, reader.varint()?, reader.varint()?))
    });
    Ok(match marker {
        Ok(Some((incarnation, starts, next_epoch))) => {
            if (incarnation, starts) == (last.incarnation, last.starts) {
                Ok(next_epoch)
            } else {
                Err("the clean-stop marker was not written by the previous process")
            }
        }
        Ok(None) => Err("the last stop was not clean"),
        // Only the marker was lost, and starting a new incarnation is always safe.
        Err(MetadataError::Store(StoreError::Damaged { .. } | StoreError::NewerFormat { .. })) => {
            Err("the clean-stop marker is unreadable")
        }
        Err(MetadataError::Invalid { .. }) => Err("the clean-stop marker is malformed"),
        Err(error) => return Err(error),
    })
}

fn read<T>(
    store: &dyn Store,
    record: &'static str,
    key: &[u8],
    decode: impl FnOnce(&mut Reader) -> Result<T, DecodeError>,
) -> Result<Option<T>, MetadataError> {
    let Some(value) = store.get(KeySpace::Meta, key)? else {
        return Ok(None);
    };
    decode_record(&value, record, key, decode).map(Some)
}

fn decode_record<T>(
    value: &Bytes,
    record: &'static str,
    key: &[u8],
    decode: impl FnOnce(&mut Reader) -> Result<T, DecodeError>,
) -> Result<T, MetadataError> {
    let payload = format::open(RECORD_FORMAT, key, value, || {
        format!("reading the {record} record")
    })?
    .payload;
    let mut reader = Reader::new(payload);
    let value = decode(&mut reader).and_then(|value| reader.finish().map(|()| value));
    value.map_err(|source| MetadataError::Invalid { record, source })
}

fn read_opaque(store: &dyn Store, key: &[u8], operation: &str) -> Result<Option<Bytes>, MetadataError> {
    let Some(value) = store.get(KeySpace::Meta, key)? else {
        return Ok(None);
    };
    Ok(Some(
        format::open(RECORD_FORMAT, key, &value, || operation.to_owned())?.payload,
    ))
}

fn read_identity(reader: &mut Reader) -> Result<Identity, DecodeError> {
    let cluster = ClusterId(reader.array()?);
    let member = MemberId::new(read_text(reader)?).map_err(|_| DecodeError::Invalid("member id"))?;
    let zone = Zone::new(read_text(reader)?).map_err(|_| DecodeError::Invalid("zone"))?;
    let weight = u32::try_from(reader.varint()?).map_err(|_| DecodeError::Invalid("weight"))?;
    Ok(Identity {
        cluster,
        member,
        zone,
        weight,
    })
}

fn read_text(reader: &mut Reader) -> Result<String, DecodeError> {
    String::from_utf8(reader.bytes()?.into()).map_err(|_| DecodeError::Invalid("text"))
}

fn read_incarnation(reader: &mut Reader) -> Result<Incarnation, DecodeError> {
    let generation = u32::try_from(reader.varint()?).map_err(|_| DecodeError::Invalid("generation"))?;
    Ok(Incarnation {
        generation,
        id: reader.fixed_u64()?,
    })
}

fn incarnation_bytes(incarnation: Incarnation) -> Vec<u8> {
    let mut bytes = varint(u64::from(incarnation.generation));
    bytes.extend_from_slice(&incarnation.id.to_be_bytes());
    bytes
}

fn varint(number: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    put_varint(&mut bytes, number);
    bytes
}

fn meta_batch(key: &'static [u8], payload: &[u8]) -> Batch {
    Batch::of_sealed(RECORD_FORMAT, key, payload)
}

fn put(batch: &mut Batch, key: &'static [u8], payload: &[u8]) {
    batch.put_sealed(RECORD_FORMAT, key, payload);
}

/// The records that the listing index covers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IndexCoverage {
    /// The listing index is still being built. It covers the records up to this data key, and all records
    /// created since the build started.
    UpTo(Bytes),
    /// The listing index covers all records, so listings may use it.
    Complete,
}

#[cfg(test)]
mod tests;
