//! Keeps the cluster's history out of routine gossip.
//!
//! A compact digest replaces the membership log and the nodes outside the ring with one hash. A peer with the
//! same hash restores the full digest from its own view. Any other peer requests the full digest. Either way the
//! reply is the reply to the full digest, so rollback and conflict detection see the same evidence.
//!
//! The hash is sent as the only version in the digest's log, with epoch 0, which no ring has. A request for that
//! version is a request for the full digest.

use super::View;
use crate::membership::{DeltaRequest, DigestReply, MemberDigest, MemberEntry, RingVersion, ViewDigest};
use crate::types::{MemberId, digest_u64};
use crate::wire::{put_bytes, put_varint};

impl RingVersion {
    /// Returns true if this is not a ring's version, but the hash in a [compact digest](View::compact_digest).
    pub fn is_history_hash(self) -> bool {
        self.epoch == 0
    }
}

impl View {
    /// Returns a digest whose size depends only on the current ring. If the reply requests the
    /// [history hash](RingVersion::is_history_hash), the caller must discard the reply and send [`View::digest`].
    ///
    /// Returns the full digest in the first ring, during a ring transition and on a node outside the ring.
    pub fn compact_digest(&self) -> ViewDigest {
        let mut digest = self.digest();
        let is_stable =
            self.is_in_ring(&self.me) && self.transition().is_some_and(|rings| rings.next().is_none());
        if is_stable && digest.log.len() > 1 {
            digest.members.retain(|entry| self.is_in_ring(&entry.member));
            digest.log = vec![self.history_hash()];
        }
        digest
    }

    /// Returns the other known nodes that no current ring lists: removed members, and nodes that wait to be
    /// added. Returns none before the first ring.
    pub fn unlisted_nodes(&self) -> impl Iterator<Item = &MemberId> {
        let nodes = self.entries_outside_ring().map(|entry| &entry.member);
        nodes.filter(move |node| {
            **node != self.me && self.transition().is_some_and(|rings| !rings.lists(node))
        })
    }

    /// Returns true if a ring in the membership log lists `node`.
    pub fn has_been_member(&self, node: &MemberId) -> bool {
        self.log().any(|ring| ring.members.binary_search(node).is_ok())
    }

    /// Returns the reply to `digest`, or `None` if it is a full digest.
    pub(super) fn reply_to_compact_digest(&self, digest: &ViewDigest) -> Option<DigestReply> {
        let hash = digest
            .log
            .first()
            .copied()
            .filter(|version| version.is_history_hash())?;
        if hash != self.history_hash() {
            let wanted = DeltaRequest {
                log: vec![hash],
                ..DeltaRequest::default()
            };
            let delta = self.empty_delta();
            return Some(DigestReply { delta, wanted });
        }
        let mut full = digest.clone();
        full.members
            .extend(self.entries_outside_ring().map(MemberDigest::from));
        full.log = self.log.versions();
        Some(self.reply_to_full_digest(&full))
    }

    fn is_in_ring(&self, node: &MemberId) -> bool {
        self.ring().is_some_and(|ring| ring.index_of(node).is_some())
    }

    fn entries_outside_ring(&self) -> impl Iterator<Item = &MemberEntry> {
        self.members()
            .filter(move |entry| !self.is_in_ring(&entry.member))
    }

    /// Hashes everything that a compact digest omits.
    fn history_hash(&self) -> RingVersion {
        let mut bytes = Vec::new();
        put_varint(&mut bytes, self.log().len() as u64);
        for ring in self.log() {
            put_varint(&mut bytes, ring.epoch);
            put_varint(&mut bytes, ring.hash);
        }
        for entry in self.entries_outside_ring() {
            put_bytes(&mut bytes, entry.member.as_str().as_bytes());
            put_varint(&mut bytes, u64::from(entry.incarnation.generation));
            put_varint(&mut bytes, entry.incarnation.id);
            put_varint(&mut bytes, entry.version);
        }
        RingVersion {
            epoch: 0,
            hash: digest_u64(&bytes),
        }
    }
}
