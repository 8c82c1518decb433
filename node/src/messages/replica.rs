//! Converts the ballots, receipts and record summaries in requests between replicas.

use bytes::Bytes;
use dynamo_core::{
    conditional::Ballot,
    version::Receipt,
    wire::{DecodeError, Reader},
};
use dynamo_proto::peer;
use dynamo_storage::writer::RecordSummary;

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

pub(crate) fn summary_to_proto(summary: RecordSummary) -> peer::RecordSummary {
    let RecordSummary {
        digest,
        tree_hash,
        bytes,
    } = summary;
    peer::RecordSummary {
        digest,
        tree_hash,
        bytes,
    }
}

pub(crate) fn summary_from_proto(summary: peer::RecordSummary) -> RecordSummary {
    let peer::RecordSummary {
        digest,
        tree_hash,
        bytes,
    } = summary;
    RecordSummary {
        digest,
        tree_hash,
        bytes,
    }
}
