//! Keeps replies within the client's message size limit. The siblings of a key, or the values of a batch, can
//! exceed the default limit of many gRPC libraries.

use dynamo_core::version::Dot;
use dynamo_proto::v1;
use prost::Message as _;

use crate::failure::{Failure, Reason};

/// Bytes reserved for the parts of a reply other than its values: the context, response metadata and length
/// prefixes.
const OVERHEAD_BYTES: usize = 64 << 10;

/// Returns the bytes available for values in a reply of at most `bytes_max` bytes. A `bytes_max` of 0 means
/// no limit.
pub(crate) fn value_capacity(bytes_max: u32) -> usize {
    match bytes_max as usize {
        0 => usize::MAX,
        // A client with a small limit gets at least half of it in values.
        bytes_max => bytes_max - OVERHEAD_BYTES.min(bytes_max / 2),
    }
}

/// Selects as many values as fit in `capacity` bytes, preferring the smallest. `versions` must be sorted
/// by dot. Returns the selected values in that order, and the dots of the omitted values.
///
/// # Errors
/// RESOURCE_EXHAUSTED if not even one value fits.
pub(crate) fn select_fitting(
    mut versions: Vec<(Dot, v1::Version)>,
    capacity: usize,
) -> Result<(Vec<v1::Version>, Vec<Dot>), Failure> {
    let bytes = |(_, version): &(Dot, v1::Version)| version.encoded_len() + 8;
    let mut omitted = Vec::new();
    if versions.iter().map(bytes).sum::<usize>() > capacity {
        versions.sort_by_key(bytes);
        let mut used = 0;
        let fitting = versions.iter().take_while(|version| {
            used += bytes(version);
            used <= capacity
        });
        let fitting = fitting.count();
        if fitting == 0 {
            return Err(too_large(bytes(&versions[0])));
        }
        omitted = versions.split_off(fitting);
        versions.sort_by_key(|(dot, _)| *dot);
    }
    let selected = versions.into_iter().map(|(_, version)| version).collect();
    Ok((selected, omitted.into_iter().map(|(dot, _)| dot).collect()))
}

/// Returns the failure for a value of `bytes` bytes that exceeds the client's reply size limit.
pub(crate) fn too_large(bytes: usize) -> Failure {
    let needed = bytes + OVERHEAD_BYTES;
    let message = format!(
        "the value does not fit in the reply: raise the client's message size limit to at least {needed} \
         bytes, and set reply_bytes_max to match"
    );
    Failure::new(Reason::ValueTooLarge, message)
}

/// Adds the results of a batch get to a reply, in order, until a result does not fit.
pub(crate) struct ReplyFiller {
    capacity: usize,
    results: Vec<v1::GetResult>,
}

impl ReplyFiller {
    pub(crate) fn new(bytes_max: u32) -> Self {
        Self {
            capacity: value_capacity(bytes_max),
            results: Vec::new(),
        }
    }

    /// Adds one key's result to the batch reply, or returns false if it would exceed the client's reply size
    /// limit. The first result is always added.
    pub(crate) fn add(&mut self, result: Result<v1::GetResponse, Failure>) -> bool {
        let result = to_result(result);
        let bytes = result.encoded_len() + 8;
        if bytes > self.capacity && !self.results.is_empty() {
            return false;
        }
        self.capacity = self.capacity.saturating_sub(bytes);
        self.results.push(result);
        true
    }

    /// Returns a reply with `requests` results. Requests without a result get a REPLY_FULL error.
    pub(crate) fn finish(mut self, requests: usize) -> v1::BatchGetResponse {
        while self.results.len() < requests {
            let message = "this key does not fit in the reply: request it again";
            let failure = Failure::new(Reason::ReplyFull, message);
            self.results.push(to_result(Err(failure)));
        }
        v1::BatchGetResponse {
            results: self.results,
        }
    }
}

fn to_result(result: Result<v1::GetResponse, Failure>) -> v1::GetResult {
    v1::GetResult {
        result: Some(match result {
            Ok(response) => v1::get_result::Result::Response(response),
            Err(failure) => v1::get_result::Result::Error(failure.into()),
        }),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use dynamo_core::version::Actor;

    use super::*;

    fn values(sizes: &[usize]) -> Vec<(Dot, v1::Version)> {
        let actor = Actor {
            incarnation: 1,
            epoch: 1,
        };
        let value = |(counter, size): (u64, &usize)| {
            let version = v1::Version {
                value: Bytes::from(vec![0; *size]),
                ..v1::Version::default()
            };
            (Dot { actor, counter }, version)
        };
        (1..).zip(sizes).map(value).collect()
    }

    #[test]
    fn size_limited_reply_keeps_smallest_values_in_order_and_counts_the_rest() {
        let select = |sizes: &[usize], capacity| {
            let (selected, omitted) = select_fitting(values(sizes), capacity).unwrap();
            let selected: Vec<usize> = selected.iter().map(|version| version.value.len()).collect();
            (selected, omitted.len())
        };
        assert_eq!(select(&[], 0), (vec![], 0));
        assert_eq!(select(&[300, 100, 200], 1000), (vec![300, 100, 200], 0));
        assert_eq!(select(&[300, 100, 200], 400), (vec![100, 200], 1));
        assert_eq!(select(&[100, 100, 100], 250), (vec![100, 100], 1));
        assert_eq!(select(&[0, 500, 0], 100), (vec![0, 0], 1));
        let too_large = select_fitting(values(&[500, 600]), 400).err();
        assert_eq!(
            too_large.map(|failure| failure.reason),
            Some(Reason::ValueTooLarge)
        );
    }

    #[test]
    fn batch_reply_fills_in_order_and_always_includes_the_first_key() {
        let response = |bytes: usize| {
            Ok(v1::GetResponse {
                context: Bytes::from(vec![0; bytes]),
                ..v1::GetResponse::default()
            })
        };
        let mut filler = ReplyFiller::new(1000);
        assert!(filler.add(response(2000)) && !filler.add(response(10)));
        let results = filler.finish(3).results;
        let is_error =
            |result: &v1::GetResult| matches!(&result.result, Some(v1::get_result::Result::Error(_)));
        assert_eq!(
            results.iter().map(is_error).collect::<Vec<_>>(),
            [false, true, true]
        );
        let mut filler = ReplyFiller::new(0);
        assert!((0..100).all(|_| filler.add(response(1 << 20))));
    }
}
