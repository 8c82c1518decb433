//! Primitives for the project's binary encodings of contexts, key states and rings.
//!
//! Numbers are LEB128 varints in their shortest form. Byte strings are length-prefixed. Decoders allocate
//! memory in proportion to the actual input size, regardless of its length fields. They reject every
//! non-canonical encoding, so equal values have equal bytes.

use bytes::{Buf as _, Bytes};

/// The reason why a binary encoding, such as a record, context or ring, could not be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input ends inside a field.
    #[error("the input ends inside a field")]
    Truncated,
    /// Bytes follow the last field.
    #[error("bytes follow the last field")]
    Trailing,
    /// The format version in the first byte is unknown to this release.
    #[error("format version {0} is not known to this release")]
    UnknownFormat(u8),
    /// The checksum in the encoded data does not match its contents, so the data is corrupt.
    #[error("the checksum does not match")]
    Checksum,
    /// A field has a value that no encoder writes.
    #[error("invalid {0}")]
    Invalid(&'static str),
}

pub fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Appends a length-prefixed byte string.
pub fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Removes a varint from the start of `input`. Unlike [`Reader::varint`], does not check that it is canonical.
#[inline]
pub(crate) fn split_varint(input: &mut &[u8]) -> Option<u64> {
    let (mut value, mut shift) = (0, 0_u32);
    loop {
        let byte = *input.split_off_first()?;
        value |= u64::from(byte & 0x7f).wrapping_shl(shift);
        if byte < 0x80 {
            return Some(value);
        }
        shift = shift.wrapping_add(7);
    }
}

/// Returns the number of bytes with which both `left` and `right` begin.
pub(crate) fn common_prefix(left: &[u8], right: &[u8]) -> usize {
    // Comparing whole chunks uses the vectorized `memcmp`.
    [1024, 32, 1].into_iter().fold(0, |equal, chunk| {
        let chunks = left[equal..]
            .chunks_exact(chunk)
            .zip(right[equal..].chunks_exact(chunk));
        equal + chunk * chunks.take_while(|(left, right)| left == right).count()
    })
}

/// A sequential, zero-copy field reader: returned byte strings share the input's memory.
#[derive(Debug)]
pub struct Reader {
    input: Bytes,
}

impl Reader {
    /// Creates a reader positioned at the first byte.
    pub fn new(input: Bytes) -> Self {
        Self { input }
    }

    /// Returns the number of unread bytes.
    pub fn remaining(&self) -> usize {
        self.input.len()
    }

    pub fn byte(&mut self) -> Result<u8, DecodeError> {
        let byte = *self.input.first().ok_or(DecodeError::Truncated)?;
        self.input.advance(1);
        Ok(byte)
    }

    /// Reads a varint, which must be in its shortest form.
    pub fn varint(&mut self) -> Result<u64, DecodeError> {
        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            let low = u64::from(byte & 0x7f);
            if shift == 63 && low > 1 {
                return Err(DecodeError::Invalid("varint"));
            }
            value |= low << shift;
            if byte & 0x80 == 0 {
                return if byte == 0 && shift > 0 {
                    Err(DecodeError::Invalid("varint"))
                } else {
                    Ok(value)
                };
            }
        }
        Err(DecodeError::Invalid("varint"))
    }

    /// Reads an item count. Fails if the remaining input is too short for that many items of at least
    /// `item_bytes_min` bytes each.
    pub fn count(&mut self, item_bytes_min: usize) -> Result<usize, DecodeError> {
        let count = self.varint()?;
        if count > (self.remaining() / item_bytes_min.max(1)) as u64 {
            return Err(DecodeError::Truncated);
        }
        Ok(count as usize)
    }

    /// Reads exactly `length` bytes.
    pub fn take(&mut self, length: usize) -> Result<Bytes, DecodeError> {
        if length > self.input.len() {
            return Err(DecodeError::Truncated);
        }
        Ok(self.input.split_to(length))
    }

    /// Reads a length-prefixed byte string.
    pub fn bytes(&mut self) -> Result<Bytes, DecodeError> {
        let length = self.count(1)?;
        self.take(length)
    }

    pub fn array<const LENGTH: usize>(&mut self) -> Result<[u8; LENGTH], DecodeError> {
        let array = *self.input.first_chunk().ok_or(DecodeError::Truncated)?;
        self.input.advance(LENGTH);
        Ok(array)
    }

    /// Reads a big-endian `u64`. Used for random numbers, which would be longer as varints.
    pub fn fixed_u64(&mut self) -> Result<u64, DecodeError> {
        Ok(u64::from_be_bytes(self.array()?))
    }

    /// Fails if any input is left unread.
    pub fn finish(self) -> Result<(), DecodeError> {
        if self.input.is_empty() {
            Ok(())
        } else {
            Err(DecodeError::Trailing)
        }
    }
}
