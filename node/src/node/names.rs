//! What this node knows about other nodes that use its member's name, or the name of another member.

use std::{collections::BTreeSet, time::Duration};

use dynamo_core::types::Incarnation;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Lives of copies that were refused and are remembered, so that each is logged once.
const REFUSED_MAX: usize = 1000;

/// What was heard of them.
#[derive(Default)]
pub(crate) struct NameConflicts {
    /// Another node runs by this one's name.
    namesake: Mutex<Option<String>>,
    /// This member answers in another place, too, though each is a member among its own.
    twice: Mutex<Option<String>>,
    /// Lives of other members' copies.
    refused: Mutex<BTreeSet<Incarnation>>,
    /// Where this member is said to live, and nobody has answered since then.
    silent: Mutex<Option<(String, Instant)>>,
}

impl NameConflicts {
    /// Others go with another node of this one's name.
    pub(crate) fn meets_namesake(&self, what: String) {
        let mut namesake = self.namesake.lock();
        if namesake.is_none() {
            tracing::error!(what, "two nodes go by one name");
        }
        *namesake = Some(what);
    }

    /// This member answers in another place, too; or does so no more.
    pub(crate) fn lives_twice(&self, what: Option<String>) {
        let mut twice = self.twice.lock();
        if let Some(what) = &what
            && twice.is_none()
        {
            tracing::error!(what, "two nodes go by one name");
        }
        *twice = what;
    }

    /// What an administrator should know of a node that serves.
    pub(crate) fn warning(&self) -> Option<String> {
        self.twice.lock().clone()
    }

    /// Whether a node has not been refused before that goes by another member's name in this life.
    pub(crate) fn refuses_first(&self, life: Incarnation) -> bool {
        let mut refused = self.refused.lock();
        if refused.len() >= REFUSED_MAX {
            refused.clear();
        }
        refused.insert(life)
    }

    /// How long nobody has answered there; to be asked each time that nobody does.
    pub(crate) fn is_silent_for(&self, address: &str) -> Duration {
        let mut silent = self.silent.lock();
        if silent.as_ref().is_none_or(|(known, _)| known != address) {
            *silent = Some((address.to_owned(), Instant::now()));
        }
        silent
            .as_ref()
            .map(|(_, since)| since.elapsed())
            .unwrap_or_default()
    }

    /// What is known of the other node of this one's name, and what to do.
    pub(super) fn namesake(&self) -> Option<String> {
        let namesake = self.namesake.lock();
        let way_out = "it is to be stopped, or this one: then the other goes on by itself";
        namesake
            .as_ref()
            .map(|what| format!("namesake: {what}; {way_out}"))
    }
}
