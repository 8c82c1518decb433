//! What survives a restart besides user data: the identity of this node, the life of its data, and the
//! members that it knew.
//!
//! ```text
//!   start   marker of a clean stop, consistent, at home?
//!             yes ─▶ the same incarnation goes on, at the epoch in the marker
//!             no ──▶ a new incarnation: one generation more, a random id
//!           starts + 1, marker removed, all in one batch, synced; only then may anything be served
//!   stop    writer drained and synced ─▶ marker{incarnation, starts, next epoch}, synced
//! ```
//!
//! A dot may leave the node before its own sync and then be lost with the power. It is never given again,
//! because a node that loses a dot goes on as another incarnation. A life also ends if the node starts
//! elsewhere than at [home](dynamo_core::membership::copy_check), because another copy of its data may exist.
//!
//! A volume that was put back to an older state can have the marker of a clean stop, too. Peers notice it,
//! because they remember the starts and the generation. Then [`supersede`] begins another life. Paper: §4.4,
//! §4.8.1.
//!
//! ```text
//!   identity     cluster id, 16 bytes ‖ member id ‖ zone ‖ weight
//!   incarnation  generation ‖ id, 8 bytes big-endian
//!   starts       number
//!   clean-stop   incarnation ‖ starts ‖ next epoch
//!   past         incarnation ‖ sequence number ‖ incarnations since
//!   confirmed    empty
//!   listed       starts ‖ 1, or 0 ‖ the last data key whose entry is in the index of listings
//!   restored     number of the restore
//!   view, excess-policies, seeds, suspect, copy, moved: opaque
//! ```
//! Each record is in the envelope of [`format`](crate::storage::format). Numbers without a width are varints.
//! A name is preceded by its length.

use bytes::Bytes;
use dynamo_core::{
    membership::{SelfHistory, View},
    replica::Minter,
    trust::{self, EPOCH_FIRST, Start},
    types::{ClusterId, Incarnation, MemberId, Zone},
    wire::{DecodeError, Reader, put_bytes, put_varint},
};

pub use dynamo_core::trust::LifeOrigin;

use crate::storage::{Batch, Space, Store, StoreError, format, keys::meta, listed::IndexCoverage};

/// Version of every record's layout.
const RECORD_FORMAT: u8 = 1;

/// This node's identity: given once, at bootstrap or join, kept whatever its address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The cluster it belongs to.
    pub cluster: ClusterId,
    /// Its name in it.
    pub member: MemberId,
    pub zone: Zone,
    /// Its share of the ring, 1..=100.
    pub weight: u32,
}

/// What a start found and decided; it is on disk already.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Started {
    /// None: the node is unassigned.
    pub identity: Option<Identity>,
    /// The life of the data from now on.
    pub incarnation: Incarnation,
    /// The first epoch that it may give.
    pub next_epoch: u64,
    /// Starts on this data, this one included.
    pub starts: u64,
    /// Whether the life is another one.
    pub life: LifeOrigin,
    /// The last life that no peer has yet compared with what it remembers, if it is not the present one.
    pub previous: Option<Incarnation>,
    /// Lives that began since then, oldest first: see [`SelfHistory::since`](dynamo_core::membership::SelfHistory::since).
    pub since: Vec<Incarnation>,
    /// [`Store::sequence`] as the start after that life found it: peers who remember that `previous` had more synced know
    /// that this disk lost some of it.
    pub recovered: u64,
    /// [`Store::sequence`] as this start found it. That is more if a life went on which not all peers had compared yet.
    pub found: u64,
    /// No peer has ever confirmed this store: it began empty, and may have been emptied.
    pub fresh: bool,
    /// There if the store is suspect, that is may lack what it once acknowledged: how far it has been filled again.
    /// Empty right after a store was set aside.
    pub suspect: Option<Bytes>,
    /// The gossip view, if one was kept.
    pub view: Option<Bytes>,
    /// The bucket policies that are stored outside the view, if there ever were any.
    pub excess_policies: Option<Bytes>,
    /// The peer address that the member announced last, if that is another one than it has now.
    pub home: Option<String>,
    /// There if the store was found to be a copy: where its member lives.
    pub copy: Option<Bytes>,
    /// There if the member has moved: where it lived before.
    pub moved: Option<Bytes>,
    /// Seeds that an administrator named, if any, joined by commas.
    pub seeds: Option<Bytes>,
    /// How far the index of listings has been made.
    pub listed: IndexCoverage,
}

/// Another life of the data, to be given to [`Writer::renew`](crate::storage::Writer::renew).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Renewal {
    /// The new incarnation.
    pub incarnation: Incarnation,
}

/// Why a start or a stop failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DurableError {
    /// The store failed, or the record is damaged or of a newer release.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The record is whole but not what this release writes.
    #[error("reading the {record} record: {source}")]
    Invalid {
        record: &'static str,
        /// What is wrong with it.
        source: DecodeError,
    },
    /// Records that are only ever written together disagree.
    #[error(
        "{0}; the data directory was altered from outside: restore it, or empty it to start with nothing"
    )]
    Inconsistent(&'static str),
}

/// Whose data are in a store, by its identity record.
///
/// # Errors
/// If the record is damaged or of a newer release.
pub fn identity_in(record: &Bytes) -> Result<Identity, DurableError> {
    open(record, "identity", meta::IDENTITY, read_identity)
}

/// Begins to use an open store; see the module. `random_id` names the incarnation if there is to be a new
/// one. `here`: the peer address that the member is to have now.
///
/// # Errors
/// If a record cannot be read or written, or records contradict each other. Then nothing may be served.
pub fn start(store: &dyn Store, random_id: u64, here: &str) -> Result<Started, DurableError> {
    let recovered = store.sequence();
    let view = opaque(store, meta::VIEW, "reading the gossip view")?;
    let decoded = view.clone().and_then(|view| View::decode(view).ok());
    let identity = read(store, "identity", meta::IDENTITY, read_identity)?;
    let has_no_ring = identity.is_none() || decoded.as_ref().is_some_and(|view| view.ring().is_none());
    let home = decoded.map(|view| view.me().peer_address.clone());
    let home = home.filter(|home| !home.is_empty() && home != here);
    let last = last_life(store)?;
    let confirmed = opaque(store, meta::CONFIRMED, "reading whether peers know this store")?.is_some();
    let suspect = opaque(store, meta::SUSPECT, "reading the suspect record")?;
    let left = match last {
        None => None,
        Some(last) => Some(trust::LastRun {
            incarnation: last.incarnation,
            stopped: clean_stop(store, last)?,
        }),
    };
    // A store that began empty and has not heard of a ring has never served, and begins again in the first generation.
    // In a later one it would pass for the successor of a life whose disk it has replaced, and never be found suspect.
    let never_served = has_no_ring && !confirmed && suspect.is_none() && home.is_none();
    let left = left.filter(|left| left.stopped.is_ok() || !never_served);
    let Start {
        incarnation,
        next_epoch,
        life,
    } = Start::after(left, home.is_none(), random_id);
    let starts = last.map_or(0, |last| last.starts) + 1;
    let past = read(store, "past", meta::PAST, |reader| {
        let (previous, recovered) = (read_incarnation(reader)?, reader.varint()?);
        let mut since = Vec::new();
        while reader.remaining() > 0 {
            since.push(read_incarnation(reader)?);
        }
        Ok(SelfHistory {
            previous: Some(previous),
            since,
            recovered,
        })
    })?;
    let history = SelfHistory::at_start(
        past,
        last.map(|last| last.incarnation),
        incarnation,
        // At home its starts would show that it is old, however young it is. Here only the life before can.
        confirmed || life == LifeOrigin::Moved,
        recovered,
    );
    let started = Started {
        identity,
        incarnation,
        next_epoch,
        starts,
        life,
        previous: history.previous,
        since: history.since,
        recovered: history.recovered,
        found: recovered,
        fresh: !confirmed,
        suspect,
        view,
        excess_policies: opaque(store, meta::EXCESS_POLICIES, "reading bucket policies")?,
        seeds: opaque(store, meta::SEEDS, "reading the seeds")?,
        moved: opaque(store, meta::MOVED, "reading where the member lived")?,
        copy: opaque(store, meta::COPY, "reading whose copy this is")?.filter(|_| home.is_some()),
        home,
        listed: read_listed(store, last)?,
    };
    let mut batch = Batch::new();
    put(&mut batch, meta::INCARNATION, &incarnation_bytes(incarnation));
    put(&mut batch, meta::STARTS, &varint(starts));
    batch.append(listed(starts, &started.listed));
    batch.delete(Space::Meta, meta::CLEAN_STOP);
    if started.copy.is_none() {
        batch.delete(Space::Meta, meta::COPY);
    }
    if let Some(previous) = started.previous {
        let mut past = incarnation_bytes(previous);
        put_varint(&mut past, started.recovered);
        for life in &started.since {
            past.extend(incarnation_bytes(*life));
        }
        put(&mut batch, meta::PAST, &past);
    }
    store.write(batch, true)?;
    Ok(started)
}

/// Marks a clean stop. Only after the writer has stopped without an error and nothing will be served any more.
///
/// # Errors
/// If the minter is not that of the stored incarnation, or the store fails: then the next start begins a new life.
pub fn stop(store: &dyn Store, minter: &Minter) -> Result<(), DurableError> {
    let Some(life) = last_life(store)? else {
        return Err(DurableError::Inconsistent("a node that never started is to stop"));
    };
    if life.incarnation != minter.incarnation() {
        return Err(DurableError::Inconsistent(
            "the minter belongs to another incarnation than the stored one",
        ));
    }
    let mut marker = incarnation_bytes(life.incarnation);
    put_varint(&mut marker, life.starts);
    put_varint(&mut marker, minter.next_epoch());
    let mut batch = Batch::new();
    put(&mut batch, meta::CLEAN_STOP, &marker);
    Ok(store.write(batch, true)?)
}

/// The life that follows `current` when peers remember generation `remembered` of this member, or more starts than the
/// node itself: its volume is older than what they have seen, so its epochs may have been given before.
pub fn supersede(current: Incarnation, remembered: u32, random_id: u64) -> Renewal {
    Renewal {
        incarnation: current.next(remembered, random_id),
    }
}

/// Stores who this node is.
pub fn identity(identity: &Identity) -> Batch {
    let mut bytes = identity.cluster.0.to_vec();
    put_bytes(&mut bytes, identity.member.as_str().as_bytes());
    put_bytes(&mut bytes, identity.zone.as_str().as_bytes());
    put_varint(&mut bytes, u64::from(identity.weight));
    meta_batch(meta::IDENTITY, &bytes)
}

/// Stores the gossip view.
pub fn view(bytes: &[u8]) -> Batch {
    meta_batch(meta::VIEW, bytes)
}

/// Stores the gossip view together with the policies that its encoding leaves out.
pub fn whole_view(view: &View) -> Batch {
    let mut batch = self::view(&view.encode());
    if let Some(excess) = view.encode_excess_policies() {
        batch.append(meta_batch(meta::EXCESS_POLICIES, &excess));
    }
    batch
}

/// Stores the addresses of seeds, joined by commas.
pub fn seeds(bytes: &[u8]) -> Batch {
    meta_batch(meta::SEEDS, bytes)
}

/// Stores that this store is suspect, and how far it has been filled again. It survives every restart until
/// [`trusted`] is stored.
pub fn suspect(progress: &[u8]) -> Batch {
    meta_batch(meta::SUSPECT, progress)
}

/// Stores that this store is a copy, whose member lives at that address. It survives every restart until
/// [`original`] is stored.
pub fn copy(home: &str) -> Batch {
    meta_batch(meta::COPY, home.as_bytes())
}

/// Stores that this store is its member's, which lived at that address before; or, without one, that it
/// belongs to another member than the one there.
pub fn original(moved: Option<&str>) -> Batch {
    let mut batch = Batch::new();
    batch.delete(Space::Meta, meta::COPY);
    match moved {
        Some(home) => put(&mut batch, meta::MOVED, home.as_bytes()),
        None => batch.delete(Space::Meta, meta::MOVED),
    }
    batch
}

/// Stores that a peer has compared what it remembers of this member with what this store holds, and found nothing amiss.
pub fn confirmed() -> Batch {
    let mut batch = meta_batch(meta::CONFIRMED, &[]);
    batch.delete(Space::Meta, meta::PAST);
    batch
}

/// Stores how far the index of listings has been made in this start.
pub fn listed(starts: u64, listed: &IndexCoverage) -> Batch {
    let mut bytes = varint(starts);
    match listed {
        IndexCoverage::UpTo(last) => {
            bytes.push(0);
            bytes.extend_from_slice(last);
        }
        IndexCoverage::Whole => bytes.push(1),
    }
    meta_batch(meta::LISTED, &bytes)
}

/// Stores which restore this store began with, once that is over.
pub fn restored(restore: u64) -> Batch {
    meta_batch(meta::RESTORED, &varint(restore))
}

/// Which restore the store began with, if any.
///
/// # Errors
/// If the record cannot be read.
pub fn restored_in(store: &dyn Store) -> Result<Option<u64>, DurableError> {
    read(store, "restored", meta::RESTORED, Reader::varint)
}

/// How far the index has been made; not at all, if another release that does not keep it has been started since.
fn read_listed(store: &dyn Store, last: Option<LastLife>) -> Result<IndexCoverage, DurableError> {
    let noted = read(store, "listed", meta::LISTED, |reader| {
        let starts = reader.varint()?;
        let listed = match reader.byte()? {
            1 => IndexCoverage::Whole,
            _ => IndexCoverage::UpTo(reader.take(reader.remaining())?),
        };
        Ok((starts, listed))
    })?;
    let noted = noted.filter(|(starts, _)| last.is_some_and(|last| last.starts == *starts));
    Ok(noted.map_or_else(|| IndexCoverage::UpTo(Bytes::new()), |(_, listed)| listed))
}

/// Stores that this store lacks nothing any more that it once acknowledged.
pub fn trusted() -> Batch {
    let mut batch = Batch::new();
    batch.delete(Space::Meta, meta::SUSPECT);
    batch
}

impl Started {
    /// Gives the epochs of this life.
    pub fn minter(&self) -> Minter {
        Minter::new(self.incarnation, self.next_epoch)
    }
}

impl Renewal {
    /// Gives the epochs of the new life.
    pub fn minter(&self) -> Minter {
        Minter::new(self.incarnation, EPOCH_FIRST)
    }

    /// Stores the new life.
    pub fn batch(&self) -> Batch {
        meta_batch(meta::INCARNATION, &incarnation_bytes(self.incarnation))
    }
}

/// What the last start wrote.
#[derive(Clone, Copy)]
struct LastLife {
    incarnation: Incarnation,
    starts: u64,
}

fn last_life(store: &dyn Store) -> Result<Option<LastLife>, DurableError> {
    let incarnation = read(store, "incarnation", meta::INCARNATION, read_incarnation)?;
    let starts = read(store, "starts", meta::STARTS, Reader::varint)?;
    match (incarnation, starts) {
        (Some(incarnation), Some(starts)) => Ok(Some(LastLife { incarnation, starts })),
        (None, None) => Ok(None),
        _ => Err(DurableError::Inconsistent(
            "of the records incarnation and starts one is missing",
        )),
    }
}

/// The next epoch, if the marker proves that nothing was coordinated after it; else why it does not.
fn clean_stop(store: &dyn Store, last: LastLife) -> Result<Result<u64, &'static str>, DurableError> {
    let marker = read(store, "clean-stop", meta::CLEAN_STOP, |reader| {
        Ok((read_incarnation(reader)?, reader.varint()?, reader.varint()?))
    });
    Ok(match marker {
        Ok(Some((incarnation, starts, next_epoch))) => {
            if (incarnation, starts) == (last.incarnation, last.starts) {
                Ok(next_epoch)
            } else {
                Err("the marker of the last stop belongs to another start")
            }
        }
        Ok(None) => Err("the last stop was not clean"),
        // A new life is always safe; only the marker itself was lost.
        Err(DurableError::Store(StoreError::Damaged { .. } | StoreError::NewerFormat { .. })) => {
            Err("the marker of the last stop cannot be read")
        }
        Err(DurableError::Invalid { .. }) => Err("the marker of the last stop is not one"),
        Err(error) => return Err(error),
    })
}

fn read<T>(
    store: &dyn Store,
    record: &'static str,
    key: &[u8],
    decode: impl FnOnce(&mut Reader) -> Result<T, DecodeError>,
) -> Result<Option<T>, DurableError> {
    let Some(value) = store.get(Space::Meta, key)? else {
        return Ok(None);
    };
    open(&value, record, key, decode).map(Some)
}

fn open<T>(
    value: &Bytes,
    record: &'static str,
    key: &[u8],
    decode: impl FnOnce(&mut Reader) -> Result<T, DecodeError>,
) -> Result<T, DurableError> {
    let payload = format::open(RECORD_FORMAT, key, value, || {
        format!("reading the {record} record")
    })?
    .payload;
    let mut reader = Reader::new(payload);
    let value = decode(&mut reader).and_then(|value| reader.finish().map(|()| value));
    value.map_err(|source| DurableError::Invalid { record, source })
}

fn opaque(store: &dyn Store, key: &[u8], attempted: &str) -> Result<Option<Bytes>, DurableError> {
    let Some(value) = store.get(Space::Meta, key)? else {
        return Ok(None);
    };
    Ok(Some(
        format::open(RECORD_FORMAT, key, &value, || attempted.to_owned())?.payload,
    ))
}

fn read_identity(reader: &mut Reader) -> Result<Identity, DecodeError> {
    let cluster = ClusterId(reader.array()?);
    let member = MemberId::new(text(reader)?).map_err(|_| DecodeError::Invalid("member id"))?;
    let zone = Zone::new(text(reader)?).map_err(|_| DecodeError::Invalid("zone"))?;
    let weight = u32::try_from(reader.varint()?).map_err(|_| DecodeError::Invalid("weight"))?;
    Ok(Identity {
        cluster,
        member,
        zone,
        weight,
    })
}

fn text(reader: &mut Reader) -> Result<String, DecodeError> {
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
    let mut batch = Batch::new();
    put(&mut batch, key, payload);
    batch
}

fn put(batch: &mut Batch, key: &'static [u8], payload: &[u8]) {
    batch.put(Space::Meta, key, format::seal(RECORD_FORMAT, key, payload));
}

#[cfg(test)]
mod tests;
