//! Replicates a write of a large set or map as a [patch](dynamo_core::patch) of the previous write that the
//! same node sent for the key. Both sides cache that write. If the receiver lacks it, the sender repeats the
//! request with the whole state, so the caches affect only the cost of a write.

use std::time::Duration;

use bytes::Bytes;
use dynamo_core::patch;
use dynamo_proto::peer::{WriteRequest, WriteResponse, write_request::Encoding};
use dynamo_storage::DataKey;

use super::{CallError, Destination, Peers};

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BaseKey {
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
