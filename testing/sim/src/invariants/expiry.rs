//! Checks the time at which a watch reports the expiry of a value (I43).

use std::collections::BTreeMap;

use bytes::Bytes;
use dynamo_core::version::Seen;
use dynamo_proto::v1::GetResponse;

use super::leases::has_reliable_time;
use crate::clients::parse_write_number;
use crate::keys::{KeyIx, KeyModel};
use crate::oracle::{Oracle, computer};
use crate::{NodeIx, host};

/// The offset between clocks that nodes tolerate.
const TOLERANCE_MS: u64 = 1000;

/// The values with a TTL that a watch shows.
#[derive(Default)]
pub struct ExpiringValues(BTreeMap<KeyIx, (Seen, BTreeMap<Bytes, u64>)>);

/// Returns true if the node's time is right, and only a write or an expiry can hide a value.
pub fn is_guaranteed(oracle: &Oracle, node: NodeIx) -> bool {
    has_reliable_time(oracle) && host::clock_skew_ms(computer(node)) == 0 && oracle.changed_rule.is_none()
}

impl ExpiringValues {
    /// Records a `Changed` event. Returns the expiry times of the values that have disappeared without a write.
    /// Omits writes that were applied twice, because a repair removes a superseded duplicate under the same context.
    pub fn on_change(
        &mut self,
        oracle: &Oracle,
        key: KeyIx,
        context: &Seen,
        response: &GetResponse,
    ) -> Vec<u64> {
        let versions = response
            .versions
            .iter()
            .filter(|version| version.expires_at_ms > 0);
        let shown: BTreeMap<Bytes, u64> = versions
            .map(|version| (version.value.clone(), version.expires_at_ms))
            .collect();
        let previous = self.0.insert(key, (context.clone(), shown.clone()));
        let previous = previous.filter(|(previous, _)| previous == context && !context.is_empty());
        let values = previous.into_iter().flat_map(|(_, values)| values);
        let is_duplicated = |value: &Bytes| match oracle.keys.get(key).model {
            KeyModel::Ledger => {
                parse_write_number(value).is_some_and(|number| oracle.ledger.write(number).dots.len() > 1)
            }
            KeyModel::Mixed => {
                let number = str::from_utf8(value)
                    .ok()
                    .and_then(|text| text.parse::<usize>().ok());
                number.is_some_and(|number| oracle.mixed[&key].writes[number].has_uncertain_attempt)
            }
            KeyModel::Register => false,
        };
        let expired = values.filter(|(value, _)| !shown.contains_key(value) && !is_duplicated(value));
        expired.map(|(_, expires_at_ms)| expires_at_ms).collect()
    }

    /// Describes a value that the watch still shows although it has expired.
    pub fn find_late(&self) -> Option<String> {
        self.0.iter().find_map(|(key, (_, values))| {
            let late_ms = host::wall_ms().checked_sub(*values.values().min()?)?;
            (late_ms > TOLERANCE_MS).then(|| format!("key {key} shows a value that expired {late_ms} ms ago"))
        })
    }
}

/// Describes an expiry of `key` that a watch has just reported too early.
pub fn find_early(key: KeyIx, expiries_ms: &[u64]) -> Option<String> {
    let early_ms = expiries_ms.iter().max()?.checked_sub(host::wall_ms())?;
    (early_ms > TOLERANCE_MS).then(|| format!("a value of key {key} expired {early_ms} ms early"))
}
