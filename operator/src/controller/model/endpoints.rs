//! Keeps the pods of dead members out of the Services for clients and regions.
//!
//! A dead member that is only cut off from its peers stays ready, and serves outdated data. A selector cannot
//! exclude a pod, so the Services then select on [`names::IN_SERVICE`], which all other pods get. The pod
//! templates get the label too, so that recreated pods receive requests while the operator is down or paused.

use std::collections::{BTreeMap, BTreeSet};

use super::{observed::Observed, rings::Rings};
use crate::controller::names;

/// The pods that the Services must not select.
#[derive(Clone, Debug, Default)]
pub struct Exclusion {
    /// The ready pods of dead members.
    excluded: BTreeSet<String>,
    /// True if all other pods and all pod templates have the label.
    is_labelled: bool,
}

impl Exclusion {
    pub fn of(observed: &Observed, rings: &Rings) -> Self {
        let is_dead = |name: &str| rings.awaits(name) && !rings.lists(name);
        let pods = || observed.pods.iter();
        Self {
            excluded: pods()
                .filter(|(name, pod)| pod.ready && is_dead(name))
                .map(|(name, _)| name.clone())
                .collect(),
            is_labelled: pods().all(|(name, pod)| pod.in_service || is_dead(name))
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
