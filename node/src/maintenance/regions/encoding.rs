//! Makes responses between regions small: large sets and maps travel as patches, and responses are
//! compressed.

use std::{collections::BTreeMap, io::Read as _};

use bytes::Bytes;
use dynamo_core::patch;
use dynamo_proto::peer::{FetchKey, FetchResponse, RegionResponse, fetched::Result as FetchResult};
use dynamo_storage::{records::RecordDigest, run_blocking};
use prost::Message as _;

use super::Response;
use crate::{
    cluster::regions::{RegionBaseKey, Regions},
    replica::LocalReplica,
};

/// The fastest regular level of zstd.
const COMPRESSION_LEVEL: i32 = 1;
/// Responses below this size are not worth compressing.
const COMPRESSED_BYTES_MIN: usize = 256;
/// From this size on, zstd runs on a blocking thread.
const OFFLOADED_BYTES_MIN: usize = 64 << 10;

fn states(response: &mut FetchResponse) -> impl Iterator<Item = (u32, &mut Bytes)> {
    (0..)
        .zip(&mut response.fetched)
        .filter_map(|(index, fetched)| match &mut fetched.result {
            Some(FetchResult::State(state)) => Some((index, state)),
            _ => None,
        })
}

/// Replaces large states with patches, if this node has cached the caller's `bases`. Returns their indexes.
pub(crate) fn make_patches(
    regions: &Regions,
    bases: &BTreeMap<u32, u64>,
    response: &mut FetchResponse,
) -> Vec<u32> {
    let mut patched = Vec::new();
    for (index, state) in states(response).filter(|(_, state)| patch::is_patchable(state)) {
        // A copy, so that the cache does not retain the buffer of the whole message.
        let (key, copy) = (
            RegionBaseKey::Sent(RecordDigest::of(state).0),
            Bytes::copy_from_slice(state),
        );
        let mut cache = regions.patch_bases.lock();
        let base = bases
            .get(&index)
            .and_then(|digest| cache.get(&RegionBaseKey::Sent(*digest)));
        cache.replace(key, copy);
        drop(cache);
        if let Some(patch) = base.and_then(|base| patch::diff(&base, state)) {
            *state = patch;
            patched.push(index);
        }
    }
    patched
}

/// The cached records on which the patches of one fetch may build, by the index of their key.
pub(super) struct FetchBases(BTreeMap<u32, Bytes>);

impl FetchBases {
    pub(super) fn find(regions: &Regions, link_id: u64, keys: &[FetchKey]) -> Self {
        let cache = regions.patch_bases.lock();
        let find = |(index, key): (u32, &FetchKey)| {
            Some((
                index,
                cache.get(&RegionBaseKey::Received(link_id, key.position.clone()))?,
            ))
        };
        Self((0..).zip(keys).filter_map(find).collect())
    }

    pub(super) fn digests(&self) -> BTreeMap<u32, u64> {
        self.0
            .iter()
            .map(|(index, base)| (*index, RecordDigest::of(base).0))
            .collect()
    }

    /// Reverses [`make_patches`], and caches the large states. Returns `None` if a patch does not apply.
    pub(super) fn apply(
        &self,
        replica: &LocalReplica,
        link_id: u64,
        keys: &[FetchKey],
        patched: &[u32],
        response: &mut FetchResponse,
    ) -> Option<()> {
        let bytes_max = replica.config.peer_message_bytes_max();
        for (index, state) in states(response) {
            if patched.contains(&index) {
                *state = patch::apply(self.0.get(&index)?, [&state[..]], bytes_max)?.into();
            }
            if patch::is_patchable(state) {
                let position = Bytes::copy_from_slice(&keys.get(index as usize)?.position);
                let (key, copy) = (
                    RegionBaseKey::Received(link_id, position),
                    Bytes::copy_from_slice(state),
                );
                replica.cluster.regions.patch_bases.lock().replace(key, copy);
            }
        }
        Some(())
    }
}

/// Returns a response that contains `response` in compressed form, or `response` if that would not be
/// smaller.
pub(crate) async fn compress(replica: &LocalReplica, response: RegionResponse) -> RegionResponse {
    let length = response.encoded_len();
    if length < COMPRESSED_BYTES_MIN {
        return response;
    }
    let encoded = response.encode_to_vec();
    let is_offloaded = length >= OFFLOADED_BYTES_MIN && replica.records.store.is_blocking();
    match run_blocking(is_offloaded, move || {
        zstd::bulk::compress(&encoded, COMPRESSION_LEVEL)
    })
    .await
    {
        Ok(Ok(frame)) if frame.len() < length => RegionResponse {
            step: Some(Response::Compressed(frame.into())),
            ..RegionResponse::default()
        },
        _ => response,
    }
}

/// Reverses [`compress`], and keeps the header. The error describes the cause.
pub(super) async fn decompress(
    replica: &LocalReplica,
    response: RegionResponse,
    bytes_max: usize,
) -> Result<RegionResponse, String> {
    let Some(Response::Compressed(frame)) = response.step else {
        return Ok(response);
    };
    // The result can be much larger than the frame.
    let is_offloaded = frame.len() >= OFFLOADED_BYTES_MIN / 16 && replica.records.store.is_blocking();
    let decompress = move || -> anyhow::Result<RegionResponse> {
        let (decoder, mut encoded) = (zstd::Decoder::with_buffer(&frame[..])?, Vec::new());
        decoder.take(bytes_max as u64 + 1).read_to_end(&mut encoded)?;
        anyhow::ensure!(encoded.len() <= bytes_max, "it exceeds {bytes_max} bytes");
        Ok(RegionResponse::decode(Bytes::from(encoded))?)
    };
    let result = run_blocking(is_offloaded, decompress).await;
    let inner = result.unwrap_or_else(|error| Err(error.into()));
    let inner = inner.map_err(|error| format!("failed to decompress its response: {error}"))?;
    Ok(RegionResponse {
        header: response.header,
        ..inner
    })
}
