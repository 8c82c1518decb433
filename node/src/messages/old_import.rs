//! Recognizes the puts of a `dynamoctl import` that predates write receipts.
//!
//! That command derives each op ID from the record, so that a repeated import adds no duplicate siblings. Its
//! op IDs therefore identify a record, not a write. With a receipt, importing a key again after it was deleted
//! or overwritten would count as a retry, and store nothing.

use dynamo_core::version::{Content, Sibling};
use dynamo_proto::v1;
use dynamo_storage::DataKey;
use sha2::{Digest as _, Sha256};

use super::convert::valid_bucket_name;

/// Returns true if the put's op ID is the hash of its record, and the client does not report its attempts.
pub(super) fn is_old_import(put: &v1::PutRequest) -> bool {
    if put.attempt.is_some() || put.op_id.is_empty() {
        return false;
    }
    let expires_at_ms = Some(put.expires_at_ms).filter(|ms| *ms > 0);
    let record = hash_record(&put.bucket, &put.key, &put.value);
    matches_op_id(record, expires_at_ms, &put.op_id)
}

/// Returns true if an old import wrote `version`. The import may have omitted the bucket's name or the expiry
/// from the hash, if they were the defaults.
pub(crate) fn is_from_old_import(key: &DataKey, version: &Sibling) -> bool {
    let (Some(op_id), Content::Value(value)) = (version.op_id, &version.content) else {
        return false;
    };
    let names = [key.bucket(), ""].into_iter();
    names
        .filter(|name| valid_bucket_name(name) == Some(key.bucket()))
        .map(|name| hash_record(name, &key.key(), value))
        .any(|record| {
            matches_op_id(record.clone(), version.expires_at_ms, &op_id)
                || matches_op_id(record, None, &op_id)
        })
}

fn hash_record(bucket: &str, key: &[u8], value: &[u8]) -> Sha256 {
    let hasher = Sha256::new_with_prefix(b"dynamoctl import");
    [bucket.as_bytes(), key, value].into_iter().fold(hasher, add_part)
}

fn matches_op_id(mut record: Sha256, expires_at_ms: Option<u64>, op_id: &[u8]) -> bool {
    if let Some(ms) = expires_at_ms {
        record = add_part(record, &ms.to_be_bytes());
    }
    record.finalize().starts_with(op_id)
}

fn add_part(hasher: Sha256, part: &[u8]) -> Sha256 {
    hasher
        .chain_update((part.len() as u64).to_be_bytes())
        .chain_update(part)
}
