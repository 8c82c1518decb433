//! Observations about the input that span records and files: its format, its columns and repeated keys.

use std::{
    collections::{BTreeSet, HashMap},
    hash::{DefaultHasher, Hash, Hasher as _},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use super::members;

/// Maximum number of column names that are remembered for an error message.
const EXAMPLES_MAX: usize = 100;
/// Number of keys after which the search for repeated keys starts over, which bounds its memory to 70 MB.
const KEYS_MAX: usize = 3 << 20;

/// The observations of the readers that share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Survey(Arc<Mutex<Observations>>);

#[derive(Debug, Default)]
struct Observations {
    format: Option<String>,
    /// The requested columns that no record has had so far.
    missing_columns: Vec<String>,
    /// Columns that the records have had. `None` until the first record.
    examples: Option<BTreeSet<String>>,
    /// Maps the hash of each key to the hash of the source record's identity.
    identities: HashMap<u64, u64>,
    /// Maps the hash of each changed key to the time of its newest change, for at most `KEYS_MAX` keys.
    change_times: HashMap<u64, u64>,
}

impl Survey {
    /// Creates a survey that searches the records for `columns`.
    pub(crate) fn of_columns(columns: Vec<String>) -> Self {
        let survey = Self::default();
        survey.lock().missing_columns = columns;
        survey
    }

    fn lock(&self) -> MutexGuard<'_, Observations> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn set_format(&self, format: impl Into<String>) {
        self.lock().format = Some(format.into());
    }

    /// Returns the description of the current file's format, once, as soon as the format is known.
    pub(crate) fn take_format(&self) -> Option<String> {
        self.lock().format.take()
    }

    /// Records the column names of one record.
    pub(super) fn on_columns<'a>(&self, names: impl Iterator<Item = &'a str>) {
        let observations = &mut *self.lock();
        if observations.missing_columns.is_empty() {
            return;
        }
        let examples = observations.examples.get_or_insert_default();
        for name in names {
            observations.missing_columns.retain(|missing| missing != name);
            if examples.len() < EXAMPLES_MAX {
                examples.insert(name.to_owned());
            }
        }
    }

    /// Returns true once each requested column has occurred in a record.
    pub(crate) fn has_all_columns(&self) -> bool {
        self.lock().missing_columns.is_empty()
    }

    /// Fails if there were records, but none had one of the requested columns.
    pub(crate) fn check_columns(&self) -> Result<(), String> {
        let observations = self.lock();
        let (Some(missing), Some(examples)) = (observations.missing_columns.first(), &observations.examples)
        else {
            return Ok(());
        };
        let advice = match examples.iter().find(|name| name.eq_ignore_ascii_case(missing)) {
            Some(similar) => format!("did you mean {similar:?}?"),
            None => format!(
                "the columns are {}",
                members::names(examples.iter().map(String::as_str))
            ),
        };
        Err(format!("no record has the column {missing:?}; {advice}"))
    }

    /// Records a change of `key`, and returns the time of the key's newest change so far. Returns `None` if
    /// there are too many keys to remember this one.
    pub(super) fn on_change(&self, key: &[u8], time: u64) -> Option<u64> {
        let (times, key) = (&mut self.lock().change_times, hash(key));
        if times.len() >= KEYS_MAX && !times.contains_key(&key) {
            return None;
        }
        let newest = times.entry(key).or_default();
        *newest = time.max(*newest);
        Some(*newest)
    }

    pub(super) fn has_change(&self, key: &[u8]) -> bool {
        self.lock().change_times.contains_key(&hash(key))
    }

    /// Returns true if an earlier record had the same key, but another `identity` in the source store.
    pub(super) fn is_collision(&self, key: &[u8], identity: impl Hash) -> bool {
        let identities = &mut self.lock().identities;
        if identities.len() >= KEYS_MAX {
            identities.clear();
        }
        let identity = hash(identity);
        *identities.entry(hash(key)).or_insert(identity) != identity
    }
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
