//! Groups the keys of an import into size-bounded batches.

use std::io;

use super::reduce::{DesiredKey, RecordCounts, Reduction, content_bytes};

/// Number of keys at which a batch is closed.
const BATCH_KEYS: usize = 100;
/// Size of keys and values, in bytes, at which a batch is closed. The last key may exceed it.
const BATCH_BYTES: usize = 1 << 20;
/// Number of batches per second with `--rate`, unless they would exceed the usual size.
const PACED_BATCHES_PER_S: usize = 20;

/// Keys to write, and the counts of each key's records.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub(super) keys: Vec<DesiredKey>,
    pub(super) counts: Vec<RecordCounts>,
}

/// Returns the number of keys per batch, given the value of `--rate`.
pub(super) fn batch_size(rate: Option<u32>) -> usize {
    rate.map_or(BATCH_KEYS, |rate| {
        (rate as usize / PACED_BATCHES_PER_S).clamp(1, BATCH_KEYS)
    })
}

/// Passes batches of at most `size` keys to `emit`, until it returns false. No batch is empty.
pub(super) fn batches(
    keys: impl Iterator<Item = io::Result<Reduction>>,
    size: usize,
    mut emit: impl FnMut(Batch) -> bool,
) -> io::Result<()> {
    let (mut batch, mut bytes) = (Batch::default(), 0);
    for reduction in keys {
        let Reduction { desired, counts, .. } = reduction?;
        let contents = desired.values.iter().chain(&desired.superseded);
        bytes += desired.key.len() + contents.map(content_bytes).sum::<usize>();
        batch.keys.push(desired);
        batch.counts.push(counts);
        if batch.keys.len() >= size || bytes >= BATCH_BYTES {
            bytes = 0;
            if !emit(std::mem::take(&mut batch)) {
                return Ok(());
            }
        }
    }
    if !batch.keys.is_empty() {
        emit(batch);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sizes(count: usize, key_bytes: usize, batches_max: usize) -> Vec<usize> {
        let keys = (0..count).map(|_| {
            Ok(Reduction {
                desired: DesiredKey::exact(vec![0; key_bytes].into(), Vec::new()),
                ..Reduction::default()
            })
        });
        let mut sizes = Vec::new();
        let emit = |batch: Batch| {
            sizes.push(batch.keys.len());
            sizes.len() < batches_max
        };
        batches(keys, BATCH_KEYS, emit).unwrap();
        sizes
    }

    #[test]
    fn batches_are_bounded_by_keys_and_bytes_and_stop_with_the_consumer() {
        assert_eq!(sizes(250, 1, 9), [100, 100, 50]);
        assert_eq!(sizes(200, 1, 9), [100, 100]);
        assert_eq!(sizes(5, BATCH_BYTES / 2, 9), [2, 2, 1]);
        assert_eq!(sizes(250, 1, 1), [100]);
    }
}
