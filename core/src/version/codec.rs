//! The binary encoding of key states, used both on disk and between nodes.
//!
//! ```text
//!   frame   = format version (1 byte) ‖ CRC32C of version and body (4 bytes, big-endian) ‖ body
//!   state   = frame of: part                          format version 1
//!           | frame of: part (the base) ‖ head        format version 2: one head, of region 0
//!           | frame of: part ‖ number ‖ (region ‖ head)*   format version 3: other heads; regions ascending
//!   part    = seen ‖ number of siblings ‖ sibling*
//!   head    = revision ‖ part (its write) ‖ number ‖ pending receipt* ‖ number ‖ confirmed receipt*
//!   seen    = number of actors ‖ (actor ‖ number of runs ‖ run*)*                  actors ascending
//!   actor   = incarnation (8 bytes) ‖ epoch
//!   run     = gap before the run (minus 1, except for the first run) ‖ length of the run minus 1
//!   sibling = index of its actor in seen ‖ counter ‖ stamp (8 bytes) ‖ flags ‖ [expiry] ‖ [op id] ‖ [value]
//!   flags   = 1 tombstone (no value follows), 2 expiry, 4 op id, 8 own expiry
//! ```
//!
//! Numbers without a width are varints. The encoding is canonical: equal states have equal bytes, and
//! decoders reject every other encoding. The frame's checksum turns corruption into an error, so a corrupt
//! record is never served and never mistaken for an absent record.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::dot::{Actor, COUNTER_MAX, Dot};
use super::head::{Head, Revision};
use super::hlc::Stamp;
use super::receipt::Receipt;
use super::seen::{CounterRange, Seen};
use super::sibling::{Content, Sibling};
use super::state::KeyState;
use crate::wire::{DecodeError, Reader, put_bytes, put_varint};

/// The version of the encoding of records without a head, on disk and on the wire.
pub const STATE_FORMAT_VERSION: u8 = 1;
/// The version of the encoding of records whose only head is that of region 0.
const HEAD_FORMAT_VERSION: u8 = 2;
/// The version of the encoding of records with a head of another region.
const HEADS_FORMAT_VERSION: u8 = 3;

/// The format generation that adds [`Sibling::has_own_expiry`].
pub const OWN_EXPIRY: u32 = 6;

/// The size of the header of an encoded record or context: a format version byte and a 4-byte checksum.
pub(crate) const FRAME_BYTES: usize = 5;

const RUN_BYTES_MIN: usize = 2;
const HEAD_BYTES_MIN: usize = 6;
const ACTOR_BYTES_MIN: usize = 9;
const SIBLING_BYTES_MIN: usize = 11;

const FLAG_TOMBSTONE: u8 = 1;
const FLAG_EXPIRY: u8 = 2;
const FLAG_OP_ID: u8 = 4;
const FLAG_OWN_EXPIRY: u8 = 8;

impl KeyState {
    /// Encodes the record for storage or replication.
    pub fn encode(&self) -> Bytes {
        let values = self
            .siblings()
            .values()
            .filter_map(|sibling| sibling.content.bytes())
            .map(Bytes::len)
            .sum::<usize>();
        let mut out = Vec::with_capacity(
            FRAME_BYTES + values + 24 * self.seen().runs().len() + 48 * self.siblings().len(),
        );
        match self.heads() {
            [] => seal_frame(&mut out, STATE_FORMAT_VERSION, |out| put_part(out, self)),
            [head] if head.region == 0 => seal_frame(&mut out, HEAD_FORMAT_VERSION, |out| {
                out.reserve(self.base().value_bytes() + 32 * (head.pending.len() + head.confirmed.len()));
                put_part(out, self.base());
                put_head(out, head);
            }),
            heads => seal_frame(&mut out, HEADS_FORMAT_VERSION, |out| {
                put_part(out, self.base());
                put_varint(out, heads.len() as u64);
                for head in heads {
                    put_varint(out, head.region);
                    put_head(out, head);
                }
            }),
        }
        out.into()
    }

    /// Decodes a record. Its values share the memory of `bytes`.
    ///
    /// # Errors
    /// If the bytes are not exactly what [`encode`](Self::encode) writes.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let version = match bytes.first() {
            Some(version @ (&HEAD_FORMAT_VERSION | &HEADS_FORMAT_VERSION)) => *version,
            _ => STATE_FORMAT_VERSION,
        };
        let mut reader = Reader::new(open_frame(bytes, version)?);
        let mut state = read_part(&mut reader)?;
        if version != STATE_FORMAT_VERSION {
            let heads = if version == HEAD_FORMAT_VERSION {
                vec![read_head(&mut reader, 0)?]
            } else {
                read_heads(&mut reader)?
            };
            let count_versions = |heads: &[Head]| {
                heads
                    .iter()
                    .map(|head| head.write.siblings().len())
                    .sum::<usize>()
            };
            let versions = count_versions(&heads);
            state = state.with_heads(heads);
            if count_versions(state.heads()) < versions {
                return Err(DecodeError::Invalid("superseded version in a head"));
            }
        }
        reader.finish()?;
        Ok(state)
    }

    /// Returns true if any stored sibling [has its own expiry](Sibling::has_own_expiry), so that the encoding needs
    /// the format generation [`OWN_EXPIRY`].
    pub fn has_own_expiry(&self) -> bool {
        let is_marked = |part: &Self| part.siblings().values().any(|sibling| sibling.has_own_expiry);
        is_marked(self.base()) || self.heads().iter().any(|head| is_marked(&head.write))
    }

    /// Returns true if an encoded record claims to have a head. Verifies nothing else.
    pub fn has_encoded_head(bytes: &[u8]) -> bool {
        matches!(bytes.first(), Some(&(HEAD_FORMAT_VERSION | HEADS_FORMAT_VERSION)))
    }

    /// Like [`is_expired`](Self::is_expired), for the [base](Self::base) of an encoded record.
    /// Does not verify the checksum.
    pub fn is_encoded_expired(bytes: &Bytes, wall_ms: u64) -> bool {
        Self::peek_base(bytes).is_some_and(|base| base.is_expired(wall_ms))
    }

    /// Decodes the [base](Self::base) of a record without verifying its checksum. The result must never be
    /// served or stored.
    pub(crate) fn peek_base(bytes: &Bytes) -> Option<Self> {
        let mut reader = Reader::new(bytes.clone());
        reader.array::<FRAME_BYTES>().ok()?;
        read_part(&mut reader).ok()
    }
}

fn put_part(out: &mut Vec<u8>, part: &KeyState) {
    put_seen(out, part.seen());
    put_siblings(out, part);
}

fn read_part(reader: &mut Reader) -> Result<KeyState, DecodeError> {
    let seen = read_seen(reader)?;
    let siblings = read_siblings(reader, &seen)?;
    Ok(KeyState::from_parts(seen, siblings))
}

fn put_head(out: &mut Vec<u8>, head: &Head) {
    put_varint(out, head.revision.to_u64());
    put_part(out, &head.write);
    for receipts in [&head.pending, &head.confirmed] {
        put_varint(out, receipts.len() as u64);
        for receipt in receipts {
            receipt.put(out);
        }
    }
}

fn read_heads(reader: &mut Reader) -> Result<Vec<Head>, DecodeError> {
    let mut heads: Vec<Head> = Vec::new();
    for _ in 0..reader.count(HEAD_BYTES_MIN)? {
        let region = reader.varint()?;
        if heads.last().is_some_and(|last| last.region >= region) {
            return Err(DecodeError::Invalid("order of heads"));
        }
        heads.push(read_head(reader, region)?);
    }
    if heads.last().is_none_or(|last| last.region == 0) {
        return Err(DecodeError::Invalid("heads that have a shorter encoding"));
    }
    Ok(heads)
}

fn read_head(reader: &mut Reader, region: u64) -> Result<Head, DecodeError> {
    let read_receipts = |reader: &mut Reader| -> Result<Vec<Receipt>, DecodeError> {
        let count = reader.count(Receipt::BYTES_MIN)?;
        (0..count).map(|_| Receipt::read(reader)).collect()
    };
    Ok(Head {
        region,
        revision: Revision::from_u64(reader.varint()?).ok_or(DecodeError::Invalid("revision"))?,
        write: read_part(reader)?,
        pending: read_receipts(reader)?,
        confirmed: read_receipts(reader)?,
    })
}

/// Appends a frame: the format version, a checksum, and the bytes that `body` writes.
pub(crate) fn seal_frame(out: &mut Vec<u8>, format_version: u8, body: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend_from_slice(&[format_version, 0, 0, 0, 0]);
    body(out);
    let checksum = checksum(format_version, &out[start + FRAME_BYTES..]);
    out[start + 1..start + FRAME_BYTES].copy_from_slice(&checksum.to_be_bytes());
}

/// Verifies a frame's format version and checksum, and returns its body.
pub(crate) fn open_frame(bytes: Bytes, format_version: u8) -> Result<Bytes, DecodeError> {
    let mut reader = Reader::new(bytes);
    let stored_version = reader.byte()?;
    if stored_version != format_version {
        return Err(DecodeError::UnknownFormat(stored_version));
    }
    let expected = u32::from_be_bytes(reader.array()?);
    let body = reader.take(reader.remaining())?;
    if checksum(format_version, &body) == expected {
        Ok(body)
    } else {
        Err(DecodeError::Checksum)
    }
}

fn checksum(format_version: u8, body: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&[format_version]), body)
}

pub(crate) fn put_actor(out: &mut Vec<u8>, actor: Actor) {
    out.extend_from_slice(&actor.incarnation.to_be_bytes());
    put_varint(out, actor.epoch);
}

pub(crate) fn read_actor(reader: &mut Reader) -> Result<Actor, DecodeError> {
    Ok(Actor {
        incarnation: reader.fixed_u64()?,
        epoch: reader.varint()?,
    })
}

/// Appends the encoding of a vector clock (a set of dots).
pub(crate) fn put_seen(out: &mut Vec<u8>, seen: &Seen) {
    put_varint(out, seen.runs().len() as u64);
    for (actor, runs) in seen.runs() {
        put_actor(out, *actor);
        put_varint(out, runs.len() as u64);
        // The lowest counter at which the next run may begin. Runs are separated by a gap of at least 1.
        let mut first_min = 1;
        for run in runs {
            put_varint(out, run.first - first_min);
            put_varint(out, run.last - run.first);
            first_min = run.last + 2;
        }
    }
}

/// Decodes a vector clock (a set of dots).
pub(crate) fn read_seen(reader: &mut Reader) -> Result<Seen, DecodeError> {
    let mut actors = BTreeMap::new();
    for _ in 0..reader.count(ACTOR_BYTES_MIN + 1 + RUN_BYTES_MIN)? {
        let actor = read_actor(reader)?;
        if actors.last_key_value().is_some_and(|(last, _)| *last >= actor) {
            return Err(DecodeError::Invalid("order of actors"));
        }
        actors.insert(actor, read_runs(reader)?);
    }
    Ok(Seen::from_runs(actors))
}

fn read_runs(reader: &mut Reader) -> Result<Vec<CounterRange>, DecodeError> {
    let count = reader.count(RUN_BYTES_MIN)?;
    if count == 0 {
        return Err(DecodeError::Invalid("actor without dots"));
    }
    let mut runs = Vec::with_capacity(count);
    let mut first_min = 1u64;
    for _ in 0..count {
        let (gap, extra_length) = (reader.varint()?, reader.varint()?);
        if gap > COUNTER_MAX || extra_length > COUNTER_MAX || first_min + gap + extra_length > COUNTER_MAX {
            return Err(DecodeError::Invalid("counter"));
        }
        let run = CounterRange {
            first: first_min + gap,
            last: first_min + gap + extra_length,
        };
        runs.push(run);
        first_min = run.last + 2;
    }
    Ok(runs)
}

fn put_siblings(out: &mut Vec<u8>, state: &KeyState) {
    put_varint(out, state.siblings().len() as u64);
    // `seen` and the siblings are both sorted by actor, so a single pass finds every sibling's actor index.
    let mut actors = state
        .seen()
        .runs()
        .map(|(actor, _)| *actor)
        .enumerate()
        .peekable();
    for (dot, sibling) in state.siblings() {
        while actors.next_if(|(_, actor)| *actor < dot.actor).is_some() {}
        put_varint(out, actors.peek().map_or(0, |(index, _)| *index as u64));
        put_varint(out, dot.counter);
        out.extend_from_slice(&sibling.stamp.0.to_be_bytes());
        out.push(flags(sibling));
        if let Some(expires_at_ms) = sibling.expires_at_ms {
            put_varint(out, expires_at_ms);
        }
        if let Some(op_id) = &sibling.op_id {
            out.extend_from_slice(op_id);
        }
        if let Some(value) = sibling.content.bytes() {
            put_bytes(out, value);
        }
    }
}

fn read_siblings(reader: &mut Reader, seen: &Seen) -> Result<BTreeMap<Dot, Sibling>, DecodeError> {
    let count = reader.count(SIBLING_BYTES_MIN)?;
    let mut siblings = BTreeMap::new();
    let mut actors = seen.runs().enumerate().peekable();
    for _ in 0..count {
        let actor_index = reader.varint()?;
        while actors
            .next_if(|(index, _)| (*index as u64) < actor_index)
            .is_some()
        {}
        let Some((_, (actor, _))) = actors.peek().filter(|(index, _)| *index as u64 == actor_index) else {
            return Err(DecodeError::Invalid("actor of a sibling"));
        };
        let dot = Dot {
            actor: **actor,
            counter: reader.varint()?,
        };
        if !seen.contains(&dot) {
            return Err(DecodeError::Invalid("sibling that was not seen"));
        }
        if siblings.last_key_value().is_some_and(|(last, _)| *last >= dot) {
            return Err(DecodeError::Invalid("order of siblings"));
        }
        siblings.insert(dot, read_sibling(reader)?);
    }
    Ok(siblings)
}

fn read_sibling(reader: &mut Reader) -> Result<Sibling, DecodeError> {
    let stamp = Stamp(reader.fixed_u64()?);
    let flags = reader.byte()?;
    if flags & !(FLAG_TOMBSTONE | FLAG_EXPIRY | FLAG_OP_ID | FLAG_OWN_EXPIRY) != 0 {
        return Err(DecodeError::Invalid("flags of a sibling"));
    }
    let expires_at_ms = if flags & FLAG_EXPIRY == 0 {
        None
    } else {
        Some(reader.varint()?)
    };
    let op_id = if flags & FLAG_OP_ID == 0 {
        None
    } else {
        Some(reader.array()?)
    };
    let content = if flags & FLAG_TOMBSTONE == 0 {
        Content::Value(reader.bytes()?)
    } else {
        Content::Tombstone
    };
    Ok(Sibling {
        stamp,
        expires_at_ms,
        op_id,
        content,
        has_own_expiry: flags & FLAG_OWN_EXPIRY != 0,
    })
}

fn flags(sibling: &Sibling) -> u8 {
    let mut flags = 0;
    if sibling.content == Content::Tombstone {
        flags |= FLAG_TOMBSTONE;
    }
    if sibling.expires_at_ms.is_some() {
        flags |= FLAG_EXPIRY;
    }
    if sibling.op_id.is_some() {
        flags |= FLAG_OP_ID;
    }
    if sibling.has_own_expiry {
        flags |= FLAG_OWN_EXPIRY;
    }
    flags
}
