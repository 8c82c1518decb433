//! Keeps the pods of dead and isolated members out of the Services for clients and regions.
//!
//! A member that is cut off from its peers stays ready, but fails requests or serves outdated data. A selector
//! cannot exclude a pod, so the Services then select on [`names::IN_SERVICE`], which all other pods get. The
//! pod templates get the label too, so that recreated pods receive requests while the operator is down or paused.

use std::collections::{BTreeMap, BTreeSet};

use dynamo_core::health::Condition;

use super::{observed::Observed, rings::Rings};
use crate::controller::names;

/// The pods that the Services must not select.
#[derive(Clone, Debug, Default)]
pub struct Exclusion {
    /// The ready pods of dead members, and of isolated members if the others are a majority.
    excluded: BTreeSet<String>,
    /// True if all other pods and all pod templates have the label.
    is_labelled: bool,
}

impl Exclusion {
    pub fn of(observed: &Observed, rings: &Rings) -> Self {
        let is_isolated = |name: &str| {
            let report = observed.reports.get(name)?.as_ref().ok()?;
            Some(report.conditions.contains(Condition::Isolated))
        };
        let is_connected = |name: &&String| {
            is_isolated(name) == Some(false) && observed.pods.get(*name).is_some_and(|pod| pod.ready)
        };
        let has_majority = rings
            .base
            .as_ref()
            .is_some_and(|base| base.members.iter().filter(is_connected).count() > base.members.len() / 2);
        let is_unfit = |name: &str| rings.is_dead(name) || (has_majority && is_isolated(name) == Some(true));
        let pods = || observed.pods.iter();
        Self {
            excluded: pods()
                .filter(|(name, pod)| pod.ready && is_unfit(name))
                .map(|(name, _)| name.clone())
                .collect(),
            is_labelled: pods().all(|(name, pod)| pod.in_service || is_unfit(name))
                && observed.stateful_sets.values().all(|set| set.in_service),
        }
    }

    /// Returns the label to add to the pod templates, if any.
    pub fn template_label(&self) -> Option<(String, String)> {
        (!self.excluded.is_empty()).then(|| (names::IN_SERVICE.into(), "true".into()))
    }

    /// Returns the label to add to the Services' selectors, if any.
    pub fn selector_label(&self) -> Option<(String, String)> {
        self.template_label().filter(|_| self.is_labelled)
    }

    /// Returns the pods whose label must be added (true) or removed (false).
    pub fn label_changes<'a>(&self, observed: &'a Observed) -> BTreeMap<&'a str, bool> {
        let pods = observed.pods.iter().filter(|_| !self.excluded.is_empty());
        pods.filter(|(name, pod)| pod.in_service == self.excluded.contains(*name))
            .map(|(name, pod)| (name.as_str(), !pod.in_service))
            .collect()
    }
}
