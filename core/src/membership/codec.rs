//! The storage format of a view, version 3. Versions 1 and 2 can still be read.
//!
//! Numbers are varints unless stated otherwise. Text is prefixed with its length as a varint.
//! ```text
//! 1 byte   format version = 3
//! 16 bytes cluster id
//! text     id of this node
//! varint   number of entries, then for each, ascending by id:
//!          id, generation, incarnation id (8 bytes), version, peer, client and admin address, zone, release,
//!          starts, synced (not in version 1)
//! entries  of earlier incarnations, in the same form, ascending by id and incarnation, at most two per
//!          member (not in version 1)
//! bytes    length-prefixed encoded base ring; length 0 if there is none
//!          if there is a ring: the transition state and the members that have responded to this
//!          incarnation, as in `transition::codec` (since version 3)
//! varint   number of rings in the log, ascending: epoch, hash (8 bytes), number of members, their ids
//!          ascending
//! varint   number of policies, ascending by name: name, version, length-prefixed contents
//!          (not in version 1)
//! 4 bytes  CRC-32C of all preceding bytes, big-endian
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::entry::MemberEntry;
use super::log::{LOG_ENTRIES_MAX, LogEntry, MembershipLog};
use super::message::RingVersion;
use super::past_incarnations::{PAST_INCARNATIONS_MAX, PastIncarnations};
use super::policies::Policies;
use super::view::{MEMBERS_MAX, View, ViewParts};
use crate::ring::Ring;
use crate::transition::Transition;
use crate::types::{ClusterId, Incarnation, MemberId, Zone};
use crate::wire::{DecodeError, Reader, put_bytes, put_varint};

const FORMAT_VERSION: u8 = 3;
/// The first format version of the stored membership view with `synced`, earlier incarnations and policies.
const FORMAT_VERSION_INCARNATIONS: u8 = 2;
const FORMAT_VERSION_FIRST: u8 = 1;
const CHECKSUM_BYTES: usize = 4;
/// Minimum encoded size of a member's gossip entry: its varints and lengths, a one-byte member ID and the
/// 8-byte incarnation ID.
const ENTRY_BYTES_MIN: usize = 18;
/// Minimum encoded size of a ring's entry in the membership log: epoch, hash and member count.
const LOG_ENTRY_BYTES_MIN: usize = 10;

pub(super) fn encode(view: &View) -> Bytes {
    let mut out = vec![FORMAT_VERSION];
    out.extend_from_slice(&view.cluster_id().0);
    put_text(&mut out, view.me().member.as_str());
    put_entries(&mut out, view.members());
    let past_incarnations: Vec<_> = view.past_incarnations().iter().collect();
    put_entries(&mut out, past_incarnations.into_iter());
    put_bytes(&mut out, &view.ring().map_or_default(|ring| ring.encode()));
    if let Some(transition) = view.transition() {
        transition.encode_to(&mut out);
    }
    put_varint(&mut out, view.log().len() as u64);
    for entry in view.log() {
        put_varint(&mut out, entry.epoch);
        out.extend_from_slice(&entry.hash.to_be_bytes());
        put_varint(&mut out, entry.members.len() as u64);
        for member in &entry.members {
            put_text(&mut out, member.as_str());
        }
    }
    view.policy_set().encode(&mut out);
    let checksum = crc32c::crc32c(&out);
    out.extend_from_slice(&checksum.to_be_bytes());
    out.into()
}

pub(super) fn decode(mut bytes: Bytes) -> Result<View, DecodeError> {
    let version = *bytes.first().ok_or(DecodeError::Truncated)?;
    if !(FORMAT_VERSION_FIRST..=FORMAT_VERSION).contains(&version) {
        return Err(DecodeError::UnknownFormat(version));
    }
    let body_bytes = bytes
        .len()
        .checked_sub(CHECKSUM_BYTES)
        .ok_or(DecodeError::Truncated)?;
    let checksum = bytes.split_off(body_bytes);
    if crc32c::crc32c(&bytes).to_be_bytes() != checksum[..] {
        return Err(DecodeError::Checksum);
    }
    decode_body(bytes)
}

fn decode_body(bytes: Bytes) -> Result<View, DecodeError> {
    let mut reader = Reader::new(bytes);
    let version = reader.byte()?;
    let is_version_1 = version < FORMAT_VERSION_INCARNATIONS;
    let cluster = ClusterId(reader.array()?);
    let me = read_member_id(&mut reader)?;
    let entries = read_entries(&mut reader, is_version_1)?;
    if !entries.contains_key(&me) {
        return Err(DecodeError::Invalid("view without its own member"));
    }
    let past_incarnations = if is_version_1 {
        PastIncarnations::default()
    } else {
        read_past_incarnations(&mut reader)?
    };
    let incarnation_of = |member: &MemberId| entries[member].incarnation;
    let transition = match read_ring(&mut reader, cluster)? {
        None => None,
        Some(ring) if version < FORMAT_VERSION => {
            Some(Transition::new(me.clone(), incarnation_of(&me), ring, false))
        }
        Some(ring) => Some(Transition::decode_from(
            &mut reader,
            me.clone(),
            incarnation_of(&me),
            ring,
        )?),
    };
    let log = read_log(&mut reader)?;
    let policies = if is_version_1 {
        Policies::default()
    } else {
        Policies::decode(&mut reader)?
    };
    reader.finish()?;
    Ok(View::from_parts(ViewParts {
        cluster,
        me,
        entries,
        past_incarnations,
        transition,
        log,
        policies,
    }))
}

fn put_text(out: &mut Vec<u8>, text: &str) {
    put_bytes(out, text.as_bytes());
}

fn put_entries<'a>(out: &mut Vec<u8>, entries: impl ExactSizeIterator<Item = &'a MemberEntry>) {
    put_varint(out, entries.len() as u64);
    for entry in entries {
        put_entry(out, entry);
    }
}

fn put_entry(out: &mut Vec<u8>, entry: &MemberEntry) {
    put_text(out, entry.member.as_str());
    put_varint(out, u64::from(entry.incarnation.generation));
    out.extend_from_slice(&entry.incarnation.id.to_be_bytes());
    put_varint(out, entry.version);
    put_text(out, &entry.peer_address);
    put_text(out, &entry.client_address);
    put_text(out, &entry.admin_address);
    put_text(out, entry.zone.as_str());
    put_text(out, &entry.release);
    put_varint(out, entry.starts);
    put_varint(out, entry.synced);
}

fn read_entries(
    reader: &mut Reader,
    is_version_1: bool,
) -> Result<BTreeMap<MemberId, MemberEntry>, DecodeError> {
    let mut entries = BTreeMap::new();
    for _ in 0..read_count(reader, MEMBERS_MAX)? {
        let entry = read_entry(reader, is_version_1)?;
        if entries
            .last_key_value()
            .is_some_and(|(last, _)| *last >= entry.member)
        {
            return Err(DecodeError::Invalid("order of entries"));
        }
        entries.insert(entry.member.clone(), entry);
    }
    Ok(entries)
}

fn read_past_incarnations(reader: &mut Reader) -> Result<PastIncarnations, DecodeError> {
    let mut past_incarnations = PastIncarnations::default();
    for _ in 0..read_count(reader, MEMBERS_MAX * PAST_INCARNATIONS_MAX)? {
        if !past_incarnations.push(read_entry(reader, false)?) {
            return Err(DecodeError::Invalid("order or number of earlier incarnations"));
        }
    }
    Ok(past_incarnations)
}

fn read_count(reader: &mut Reader, count_max: usize) -> Result<usize, DecodeError> {
    let count = reader.count(ENTRY_BYTES_MIN)?;
    if count > count_max {
        return Err(DecodeError::Invalid("number of entries"));
    }
    Ok(count)
}

fn read_entry(reader: &mut Reader, is_version_1: bool) -> Result<MemberEntry, DecodeError> {
    let entry = MemberEntry {
        member: read_member_id(reader)?,
        incarnation: Incarnation {
            generation: u32::try_from(reader.varint()?).map_err(|_| DecodeError::Invalid("generation"))?,
            id: reader.fixed_u64()?,
        },
        version: reader.varint()?,
        peer_address: read_text(reader)?,
        client_address: read_text(reader)?,
        admin_address: read_text(reader)?,
        zone: Zone::new(read_text(reader)?).map_err(|_| DecodeError::Invalid("zone"))?,
        release: read_text(reader)?,
        starts: reader.varint()?,
        synced: if is_version_1 { 0 } else { reader.varint()? },
    };
    entry.check().map_err(|_| DecodeError::Invalid("entry"))?;
    Ok(entry)
}

fn read_ring(reader: &mut Reader, cluster: ClusterId) -> Result<Option<Arc<Ring>>, DecodeError> {
    let bytes = reader.bytes()?;
    if bytes.is_empty() {
        return Ok(None);
    }
    let ring = Ring::decode(bytes)?;
    if ring.cluster_id() == cluster {
        Ok(Some(Arc::new(ring)))
    } else {
        Err(DecodeError::Invalid("ring's cluster"))
    }
}

fn read_log(reader: &mut Reader) -> Result<MembershipLog, DecodeError> {
    let count = reader.count(LOG_ENTRY_BYTES_MIN)?;
    if count > LOG_ENTRIES_MAX {
        return Err(DecodeError::Invalid("length of the log"));
    }
    let mut log = MembershipLog::default();
    let mut last: Option<RingVersion> = None;
    for _ in 0..count {
        let entry = read_log_entry(reader)?;
        let version = entry.version();
        if last >= Some(version) {
            return Err(DecodeError::Invalid("order of the log"));
        }
        last = Some(version);
        log.insert(entry);
    }
    Ok(log)
}

fn read_log_entry(reader: &mut Reader) -> Result<LogEntry, DecodeError> {
    let (epoch, hash) = (reader.varint()?, reader.fixed_u64()?);
    let members = reader.count(2)?;
    if members > MEMBERS_MAX {
        return Err(DecodeError::Invalid("members of a logged ring"));
    }
    let members = (0..members)
        .map(|_| read_member_id(reader))
        .collect::<Result<_, _>>()?;
    let entry = LogEntry { epoch, hash, members };
    if entry.is_valid() {
        Ok(entry)
    } else {
        Err(DecodeError::Invalid("members of a logged ring"))
    }
}

fn read_member_id(reader: &mut Reader) -> Result<MemberId, DecodeError> {
    MemberId::new(read_text(reader)?).map_err(|_| DecodeError::Invalid("member id"))
}

fn read_text(reader: &mut Reader) -> Result<String, DecodeError> {
    String::from_utf8(reader.bytes()?.to_vec()).map_err(|_| DecodeError::Invalid("text"))
}
