//! The identity of a client's write across its attempts, and the record of its result.

use sha2::{Digest as _, Sha256};

use super::codec::{put_actor, read_actor};
use super::dot::{Actor, COUNTER_MAX, Dot};
use super::sibling::{Content, Sibling};
use crate::types::{OpId, first_u64};
use crate::wire::{DecodeError, Reader, put_varint};

/// Identifies a write among the writes of one key. All attempts of the write have the same ID.
///
/// The ID is a hash of the client's op ID, the kind of write and, for a put, the value. A client that reuses
/// an op ID for another value by mistake therefore loses neither value. The context is not included, because
/// a write that reads first has a new context in every attempt.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct WriteId(pub u64);

/// The result of a write, which a retry of that write receives instead of being applied.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Receipt {
    pub id: WriteId,
    /// The version that the write created. `None` for a conditional write whose condition failed.
    pub dot: Option<Dot>,
}

impl WriteId {
    /// Returns the ID of a put or delete that writes `content` with the given expiry.
    pub fn of_content(op_id: &OpId, content: &Content, expires_at_ms: Option<u64>) -> Self {
        match content.bytes().filter(|_| !content.is_tombstone(expires_at_ms)) {
            Some(value) => Self::hash(op_id, b'p', crc32c::crc32c(value)),
            None => Self::hash(op_id, b'd', 0),
        }
    }

    /// Returns the ID of a CRDT update.
    pub fn of_update(op_id: &OpId) -> Self {
        Self::hash(op_id, b'u', 0)
    }

    fn hash(op_id: &OpId, kind: u8, checksum: u32) -> Self {
        let hasher = Sha256::new_with_prefix(op_id).chain_update([kind]);
        Self(first_u64(&hasher.chain_update(checksum.to_be_bytes()).finalize()))
    }
}

impl Sibling {
    /// Returns the ID of the put or delete that wrote this sibling, or `None` if it had no op ID.
    pub fn write_id(&self) -> Option<WriteId> {
        Some(WriteId::of_content(
            &self.op_id?,
            &self.content,
            self.expires_at_ms,
        ))
    }
}

impl Receipt {
    /// The dot in the receipt of an unconditional write that had nothing to change. No record contains it.
    pub const NO_OP_DOT: Dot = Dot {
        actor: Actor {
            incarnation: u64::from_be_bytes(*b"no-write"),
            epoch: 0,
        },
        counter: 1,
    };

    /// The size of the shortest encoded receipt.
    pub(super) const BYTES_MIN: usize = 9;

    /// Returns the receipt of an unconditional write that had nothing to change. It has a dot, so that every
    /// release with receipts treats the write as applied.
    pub fn no_op(id: WriteId) -> Self {
        let dot = Some(Self::NO_OP_DOT);
        Self { id, dot }
    }

    /// Appends the encoding: the ID (8 bytes), the dot's counter or 0, and the dot's actor if there is a dot.
    pub fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.id.0.to_be_bytes());
        put_varint(out, self.dot.map_or(0, |dot| dot.counter));
        if let Some(dot) = self.dot {
            put_actor(out, dot.actor);
        }
    }

    /// Decodes one receipt.
    ///
    /// # Errors
    /// If the next bytes are not what [`put`](Self::put) writes.
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let id = WriteId(reader.fixed_u64()?);
        let dot = match reader.varint()? {
            0 => None,
            counter @ 1..=COUNTER_MAX => Some(Dot {
                actor: read_actor(reader)?,
                counter,
            }),
            _ => return Err(DecodeError::Invalid("counter")),
        };
        Ok(Self { id, dot })
    }
}
