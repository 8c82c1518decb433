//! Checks that run when a backup has received the records of a partition.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use dynamo_core::version::KeyState;

use crate::keys::KeyIx;
use crate::ledger::WriteStatus;
use crate::oracle::Oracle;

/// Returns the writes that a backup of region 0 starting now must contain.
pub fn required_writes(oracle: &Oracle) -> Vec<u32> {
    let numbers = 0..oracle.ledger.writes.len() as u32;
    numbers
        .filter(|number| {
            let write = oracle.ledger.write(*number);
            write.status == WriteStatus::Acked && write.region == 0
        })
        .collect()
}

/// I21: if a backup reports no missing member for a partition, it contains every write to that partition that
/// was acknowledged before the backup began.
pub fn check_complete(
    oracle: &mut Oracle,
    hashes: RangeInclusive<u64>,
    records: &BTreeMap<KeyIx, KeyState>,
    required_writes: &[u32],
) {
    oracle.stats.backed_up += records.len() as u64;
    let ledger = &oracle.ledger;
    let missing = required_writes.iter().find(|number| {
        let key = ledger.write(**number).key;
        hashes.contains(&oracle.keys.get(key).storage_key.hash().0)
            && !ledger.is_covered_by(**number, &ledger.accounted_dots(key, records.get(&key)))
            && !ledger.is_covered_by(**number, &ledger.keys[key].unguaranteed)
            && !ledger.may_be_lost(**number)
    });
    if let Some(number) = missing.filter(|_| !oracle.may_have_read_stale_store()) {
        let message = format!(
            "a backup reported as complete is missing write {number} of key {}",
            ledger.write(*number).key
        );
        oracle.report_violation("I21", message);
    }
}
