//! Decides which conditional writes a bucket accepts over its storage quota.

use std::sync::Arc;

use dynamo_core::{
    conditional::{ConditionVerdict, ConditionalWrite, evaluate, quorums},
    coordinator::GetResult,
    version::Context,
    visibility::visible_record,
};

use super::Demand;
use crate::{
    coordinator::{
        Coordinator,
        read::{
            self,
            get::{self, Query, ReadFanout},
        },
    },
    failure::Failure,
    messages::convert,
};

/// Reads the key, and returns true if the conditional write can enlarge its bucket. A write with an outdated
/// context cannot, so the renewal of a lost lease fails with a conflict, as in any other bucket.
pub(super) async fn can_grow(coordinator: &Arc<Coordinator>, demand: &Demand<'_>) -> Result<bool, Failure> {
    let rings = coordinator.replica.rings_for_read()?;
    let key = convert::record_key(demand.bucket, demand.key)?;
    let (scope, hash) = (rings.context_scope(), key.hash());
    let policy = coordinator.cluster.bucket(key.bucket());
    let quorum = rings.quorum_of(&policy)?;
    let query = Query {
        quorum: quorums(&quorum, &quorum).0,
        read_repair: policy.read_repair,
        key: key.clone(),
        fanout: ReadFanout::Hedged,
        now: coordinator.cluster.clock.now(),
    };
    let (outcome, _) = get::read_quorum(coordinator, &rings, query, demand.deadline).await?;
    let state = match outcome.result {
        GetResult::Found(state) | GetResult::Absent(Some(state)) => state,
        // Even a failed write can create a record, for its receipt.
        GetResult::Absent(None) => return Ok(true),
        unavailable @ GetResult::Unavailable { .. } => return Err(read::unavailable(&key, unavailable)),
    };
    let now_ms = coordinator.cluster.clock.expired_until_ms();
    let largest = visible_record(policy.conflict, &state, now_ms).and_then(|visible| {
        let plain = visible.plain.into_iter();
        plain
            .filter_map(|(_, sibling)| Some(convert::version(sibling)?.value.len()))
            .max()
    });
    let context = convert::context(demand.condition, scope, hash).unwrap_or_default();
    let write = ConditionalWrite {
        conflict: policy.conflict,
        context: &context,
        expects_absent: Context::is_absent(demand.condition, scope, hash),
        expects_present: false,
        op_id: None,
        value: None,
    };
    let is_outdated =
        !context.is_empty() && evaluate(&write, Some(&state), now_ms) == ConditionVerdict::Reject;
    Ok(!is_outdated && demand.value_bytes > largest.unwrap_or(0))
}
