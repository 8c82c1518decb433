//! Observations about the input that span records and files: its format and its columns.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use super::members;

/// Maximum number of column names that are remembered for an error message.
const EXAMPLES_MAX: usize = 100;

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
}
