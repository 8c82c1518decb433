//! Converts the ballots and receipts in requests between replicas.

use bytes::Bytes;
use dynamo_core::{
    conditional::Ballot,
    version::Receipt,
    wire::{DecodeError, Reader},
};
use dynamo_proto::peer;

pub(crate) fn ballot_to_proto(Ballot { round, owner }: Ballot) -> peer::Ballot {
    peer::Ballot { round, owner }
}

pub(crate) fn ballot_from_proto(peer::Ballot { round, owner }: peer::Ballot) -> Ballot {
    Ballot { round, owner }
}

/// Encodes a receipt, or `None` as no bytes.
pub(crate) fn encode_receipt(receipt: Option<Receipt>) -> Bytes {
    receipt.map_or_else(Bytes::new, |receipt| {
        let mut out = Vec::with_capacity(32);
        receipt.put(&mut out);
        out.into()
    })
}

/// Reverses [`encode_receipt`].
pub(crate) fn decode_receipt(bytes: &Bytes) -> Result<Option<Receipt>, DecodeError> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let mut reader = Reader::new(bytes.clone());
    let receipt = Receipt::read(&mut reader)?;
    reader.finish()?;
    Ok(Some(receipt))
}
