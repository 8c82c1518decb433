//! Replicates a write of a large set or map as a [patch](dynamo_core::patch) of the previous write that the
//! same node sent for the key. Both sides cache that write. If the receiver lacks it, the sender repeats the
//! request with the whole state, so the caches affect only the cost of a write.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use dynamo_core::{
    formats::Formats,
    patch::{self, RECORD_PATCHES},
};
use dynamo_proto::peer::{WriteRequest, WriteResponse, write_request::Encoding};
use dynamo_storage::DataKey;

use super::{CallError, Destination, Peers};

/// The maximum total size of the states that a node caches as the bases of patches, in bytes.
const BASES_BYTES_MAX: usize = 16 << 20;

/// The latest large states that this node has exchanged with its peers. The oldest is evicted first.
#[derive(Default)]
pub(super) struct PatchBases {
    /// Each state with the value of `insertions` at which it was inserted.
    states: BTreeMap<BaseKey, (u64, Bytes)>,
    insertions: u64,
    bytes: usize,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct BaseKey {
    /// Keys with the same hash share an entry, which is safe because a patch identifies its base.
    key_hash: u64,
    peer: String,
    direction: Direction,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Direction {
    Sent,
    Received,
}

impl BaseKey {
    fn new(key: &DataKey, peer: &str, direction: Direction) -> Self {
        Self {
            key_hash: key.hash().0,
            peer: peer.to_owned(),
            direction,
        }
    }
}

impl PatchBases {
    fn take(&mut self, base_key: &BaseKey) -> Option<Bytes> {
        let (_, state) = self.states.remove(base_key)?;
        self.bytes -= state.len();
        Some(state)
    }

    /// Caches `state`, and returns the state that it replaces.
    fn replace(&mut self, base_key: BaseKey, state: Bytes) -> Option<Bytes> {
        let previous = self.take(&base_key);
        self.insertions += 1;
        self.bytes += state.len();
        self.states.insert(base_key, (self.insertions, state));
        while self.bytes > BASES_BYTES_MAX
            && let Some((oldest, _)) = self.states.iter().min_by_key(|(_, (inserted, _))| inserted)
        {
            self.take(&oldest.clone());
        }
        previous
    }
}

/// Returns true if writes of the encoded `state` should go through [`Peers::send_patched`].
pub(super) fn should_patch(to: &Destination, state: &Bytes) -> bool {
    Formats::finished(to.header.formats_written).can_write(RECORD_PATCHES) && patch::is_patchable(state)
}

impl Peers {
    /// Sends `request` as a patch if the peer probably has its base, and otherwise unchanged.
    pub(super) async fn send_patched(
        &self,
        to: &Destination,
        key: &DataKey,
        request: WriteRequest,
        timeout: Duration,
    ) -> Result<WriteResponse, CallError> {
        let started = tokio::time::Instant::now();
        let base_key = BaseKey::new(key, to.member.as_str(), Direction::Sent);
        let base = self.bases.lock().replace(base_key.clone(), request.state.clone());
        let (encoding, state) = match base.and_then(|base| patch::diff(&base, &request.state)) {
            Some(patch) => (Encoding::Patch, patch),
            None => (Encoding::Base, request.state.clone()),
        };
        let first = WriteRequest {
            encoding: encoding.into(),
            state,
            ..request.clone()
        };
        let result = self.send_write(to, first, timeout).await;
        if result.as_ref().is_ok_and(|response| !response.base_missing) {
            return result;
        }
        // The next write starts a new chain. The repeated request may arrive after it, so it is not a base.
        self.bases.lock().take(&base_key);
        result?;
        self.send_write(to, request, timeout.saturating_sub(started.elapsed()))
            .await
    }

    /// Returns the encoded state of a write from `sender`. Returns `None` if the request has a patch that
    /// this node cannot apply.
    pub(crate) fn receive_state(&self, sender: &str, key: &DataKey, request: &WriteRequest) -> Option<Bytes> {
        let base_key = || BaseKey::new(key, sender, Direction::Received);
        let state = match request.encoding() {
            Encoding::Unspecified => return Some(request.state.clone()),
            // A copy, so that the cache does not retain the buffer of the whole message.
            Encoding::Base => Bytes::copy_from_slice(&request.state),
            Encoding::Patch => {
                let base = self.bases.lock().take(&base_key())?;
                patch::apply(&base, [&request.state[..]], self.message_bytes_max)?.into()
            }
        };
        self.bases.lock().replace(base_key(), state.clone());
        Some(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_base_is_evicted_when_the_cache_is_full() {
        let base_key = |key_hash| BaseKey {
            key_hash,
            peer: "peer".to_owned(),
            direction: Direction::Sent,
        };
        let (mut bases, state) = (PatchBases::default(), Bytes::from(vec![0; BASES_BYTES_MAX / 3]));
        for key_hash in [1, 2, 3, 1, 4] {
            bases.replace(base_key(key_hash), state.clone());
        }
        let cached = [1, 2, 3, 4].map(|key_hash| bases.take(&base_key(key_hash)).is_some());
        assert_eq!((cached, bases.bytes), ([true, false, true, true], 0));
    }
}
