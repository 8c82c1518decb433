//! Recognizes the puts of a `dynamoctl import` that predates write receipts.
//!
//! That command derives each op ID from the record, so that a repeated import adds no duplicate siblings. Its
//! op IDs therefore identify a record, not a write. With a receipt, importing a key again after it was deleted
//! or overwritten would count as a retry, and store nothing.

use dynamo_proto::v1;
use sha2::{Digest as _, Sha256};

/// Returns true if the put's op ID is the hash of its record, and the client does not report its attempts.
pub(super) fn is_old_import(put: &v1::PutRequest) -> bool {
    if put.attempt.is_some() || put.op_id.is_empty() {
        return false;
    }
    let expiry = (put.expires_at_ms > 0).then(|| put.expires_at_ms.to_be_bytes());
    let parts = [put.bucket.as_bytes(), &put.key, &put.value];
    let mut hasher = Sha256::new_with_prefix(b"dynamoctl import");
    for part in parts.into_iter().chain(expiry.as_ref().map(<[u8; 8]>::as_slice)) {
        hasher.update((part.len() as u64).to_be_bytes());
        hasher.update(part);
    }
    hasher.finalize().starts_with(&put.op_id)
}
