//! Reads the values of an export without relying on a sloppy quorum, which the members of a cut-off zone can form
//! among themselves. An export needs no more primaries than its listing, so that it can still rescue a bucket.

use dynamo_client::{Client, Error, Found, Info, ReadOptions, Replicas};

/// Reads `keys` from enough primaries to see the acknowledged writes, or fails for them. If a key holds a CRDT
/// value, its result includes the expiry in Unix milliseconds.
pub(super) async fn read_from_primaries<K: AsRef<[u8]>>(
    client: &Client,
    keys: &[K],
) -> Vec<Result<(Found, Option<u64>), Error>> {
    // The first replies supply the bucket's N and W. Nodes already require the primaries for a not-found result.
    let mut results = client.batch_get_until(keys, &ReadOptions::default()).await;
    let (mut doubtful, mut required) = (Vec::new(), 0);
    for (index, result) in results.iter().enumerate() {
        if let Ok((found, _)) = result
            && let Some(primaries) = unmet_primary_quorum(&found.info)
        {
            doubtful.push(index);
            required = required.max(primaries);
        }
    }
    if doubtful.is_empty() {
        return results;
    }
    let options = ReadOptions {
        pr: Some(Replicas::Count(required)),
        ..ReadOptions::default()
    };
    let repeated = client.batch_get_until(doubtful.iter().map(|index| &keys[*index]), &options);
    for (index, result) in doubtful.iter().zip(repeated.await) {
        results[*index] = result;
    }
    results
}

/// Returns the number of primaries that a read needs, if fewer have responded. N - W + 1 primaries overlap any W.
/// A bucket with a small W is meant to tolerate outages, so at most a majority is required.
fn unmet_primary_quorum(info: &Info) -> Option<u32> {
    let [n, _, w, ..] = info.quorum;
    let required = (n.saturating_sub(w) + 1).min(n / 2 + 1);
    (info.acks.saturating_sub(info.fallbacks_counted) < required).then_some(required)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_needs_primaries_that_overlap_the_write_quorum() {
        for (n, w, acks, fallbacks_counted, expected) in [
            (3, 2, 2, 0, None),
            (3, 2, 2, 1, Some(2)),
            (3, 2, 3, 1, None),
            (3, 2, 1, 0, Some(2)),
            (3, 3, 1, 0, None),
            (3, 3, 1, 1, Some(1)),
            (3, 1, 2, 0, None),
            (2, 2, 2, 1, None),
            (5, 3, 3, 1, Some(3)),
        ] {
            let info = Info {
                acks,
                fallbacks_counted,
                quorum: [n, acks, w, 0, 0, 0, 0],
                ..Info::default()
            };
            assert_eq!(unmet_primary_quorum(&info), expected, "{info:?}");
        }
    }
}
