//! What this node's data lack, as other members and people are told.

use dynamo_core::types::{MemberId, PartitionId};

use super::Node;
use crate::clock;

/// What a node's data lack.
#[derive(Debug, Default)]
pub(crate) struct DataGaps {
    /// Partitions that it holds and does not answer reads for.
    pub(crate) unreadable: Vec<PartitionId>,
    /// Of these, those that no other member can give back, since their copies are not whole either.
    pub(crate) stuck: Vec<PartitionId>,
    /// Until everything that can be got back is here, at the pace so far.
    pub(crate) remaining_ms: Option<u64>,
    /// For members whose data are not whole: when this node last compared its own data with what they had before, in milliseconds
    /// since 1970, of the partition that was compared longest ago. If this node's own data were put back to an older state, the moment
    /// of that. `None`: not known.
    pub(crate) last_compared: Vec<(MemberId, Option<u64>)>,
    /// Deleted keys that may have come back with older copies of the data.
    pub(crate) returned_keys: u64,
}

impl Node {
    /// What this node's data lack now.
    pub(crate) fn lacks(&self) -> DataGaps {
        let (now_ms, wall_ms) = (clock::monotonic_ms(), clock::wall_ms());
        let of_recovery = self.trust.recovery(|recovery| DataGaps {
            unreadable: recovery.open().collect(),
            stuck: recovery.stuck().collect(),
            remaining_ms: recovery.remaining_ms(now_ms),
            ..DataGaps::default()
        });
        let others = self.upkeep.with_schedule(|schedule| schedule.last_compared());
        let at_ms = |last_ms: u64| wall_ms.saturating_sub(now_ms.saturating_sub(last_ms));
        let others = others
            .into_iter()
            .map(|(member, last_ms)| (member, last_ms.map(at_ms)));
        let older = self.trust.recovery(|recovery| recovery.older()).flatten();
        let me = older.zip(self.rings.in_use());
        let me = me.map(|(older, in_use)| (in_use.me().clone(), Some(older.as_of_ms).filter(|ms| *ms > 0)));
        DataGaps {
            last_compared: me.into_iter().chain(others).collect(),
            returned_keys: self.trust.returned_keys(),
            ..of_recovery.unwrap_or_default()
        }
    }
}
