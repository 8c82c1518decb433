//! Checks the changes that administrators in different regions make to one bucket's policy (I42).

use crate::oracle::Oracle;

/// The bucket whose policy is changed. It has ledger keys and mixed keys.
pub const BUCKET: &str = "register";

/// A request that may have set the bucket's TTL.
#[derive(Clone, Copy, Debug)]
pub struct TtlChange {
    pub ttl_ms: u64,
    pub began_ms: u64,
    /// `None` if the request failed, and may take effect at any time.
    pub acked_ms: Option<u64>,
    /// False if the request was meant to change another setting.
    pub is_new_value: bool,
    /// All members of the node's region have stored the change.
    pub has_reached_all: bool,
}

/// I42: no change of the TTL is undone by an earlier change, or by a change of another setting. Call this after
/// the policies have converged.
pub fn check_last_change_holds(oracle: &mut Oracle) {
    let changes = std::mem::take(&mut oracle.ttl_changes);
    let has_lost_disks = oracle.stats.data_losses + oracle.stats.dead > 0;
    let last = changes.iter().rfind(|change| {
        change.is_new_value && change.acked_ms.is_some() && (change.has_reached_all || !has_lost_disks)
    });
    let Some(last) = last.filter(|_| !oracle.has_inexact_policy_times) else {
        return;
    };
    let node = oracle.live_members(0).next();
    let view = node.and_then(|node| oracle.nodes[node].view.as_ref());
    let policy = view.and_then(|view| view.buckets().0.get(BUCKET).cloned());
    let ttl_ms = policy.and_then(|policy| policy.ttl_ms).unwrap_or(0);
    let may_be_last = |change: &TtlChange| change.acked_ms.is_none_or(|acked_ms| acked_ms >= last.began_ms);
    oracle.stats.policy_changes_checked += 1;
    if !changes
        .iter()
        .any(|change| change.ttl_ms == ttl_ms && may_be_last(change))
    {
        oracle.report_violation("I42", format!("the bucket's TTL is {ttl_ms} ms after {last:?}"));
    }
}
