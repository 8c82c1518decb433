//! Counts the open watches by tenant. A tenant's first watches may use headroom above the node's limits, so
//! that another tenant that has reached those limits cannot lock it out.

use std::{collections::BTreeMap, sync::Arc};

use dynamo_core::access::Caller;
use parking_lot::Mutex;

/// The maximum number of watches per node, and the headroom above it.
pub(super) const WATCHERS_MAX: usize = 10_000;
const WATCHERS_HEADROOM: usize = 1000;
/// The number of watches per tenant that may use the headroom.
const FIRST_WATCHES: usize = 8;

/// The owner of a watch.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WatchTenant {
    Caller(Caller),
    /// The watched bucket, because anonymous callers are indistinguishable.
    Bucket(String),
}

#[derive(Clone, Default)]
pub(super) struct WatchSlots(Arc<Mutex<WatchCounts>>);

#[derive(Default)]
struct WatchCounts {
    total: usize,
    by_tenant: BTreeMap<WatchTenant, usize>,
}

/// Counts one watch until it is dropped.
pub(super) struct WatchSlot {
    slots: WatchSlots,
    tenant: WatchTenant,
    /// True for one of the tenant's first watches.
    pub(super) has_headroom: bool,
}

impl WatchSlots {
    pub(super) fn used(&self) -> usize {
        self.0.lock().total
    }

    /// Returns a slot for a new watch, or `None` if the node has none for this tenant.
    pub(super) fn acquire(&self, tenant: WatchTenant) -> Option<WatchSlot> {
        let mut counts = self.0.lock();
        let has_headroom = counts
            .by_tenant
            .get(&tenant)
            .is_none_or(|open| *open < FIRST_WATCHES);
        if counts.total >= WATCHERS_MAX + usize::from(has_headroom) * WATCHERS_HEADROOM {
            return None;
        }
        counts.total += 1;
        *counts.by_tenant.entry(tenant.clone()).or_default() += 1;
        Some(WatchSlot {
            slots: self.clone(),
            tenant,
            has_headroom,
        })
    }
}

impl Drop for WatchSlot {
    fn drop(&mut self) {
        let mut counts = self.slots.0.lock();
        counts.total -= 1;
        if let Some((tenant, open)) = counts.by_tenant.remove_entry(&self.tenant)
            && open > 1
        {
            counts.by_tenant.insert(tenant, open - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenant_at_the_limit_leaves_headroom_for_the_first_watches_of_others() {
        let slots = WatchSlots::default();
        let fill = |name: &str| -> Vec<WatchSlot> {
            let tenant = WatchTenant::Caller(Caller::Certificate(name.to_owned()));
            std::iter::from_fn(|| slots.acquire(tenant.clone())).collect()
        };
        let (first, second) = (fill("a"), fill("b"));
        assert_eq!((first.len(), second.len()), (10_000, 8));
        let others: Vec<_> = (0..200).map(|number| fill(&number.to_string())).collect();
        assert_eq!(slots.used(), 11_000);
        drop((first, second, others));
        assert_eq!(slots.used(), 0);
        assert!(slots.0.lock().by_tenant.is_empty());
    }
}
