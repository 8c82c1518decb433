//! Recognizes the row of totals that a spreadsheet has below its data.

use super::rows::Row;

/// Labels of such a row, in lowercase and without a colon.
const LABELS: [&str; 12] = [
    "total",
    "totals",
    "grand total",
    "sum",
    "summe",
    "gesamt",
    "gesamtergebnis",
    "ergebnis",
    "totale",
    "totaal",
    "итого",
    "合計",
];
/// Difference between a total and the column's sum that rounding can explain, relative to the total.
const TOLERANCE: f64 = 1e-6;

/// The sums of the numbers in each column of the rows read so far.
#[derive(Debug, Default)]
pub(super) struct ColumnSums(Vec<f64>);

impl ColumnSums {
    pub(super) fn add(&mut self, row: &Row) {
        self.0.resize(self.0.len().max(row.cells.len()), 0.0);
        for (sum, cell) in self.0.iter_mut().zip(&row.cells) {
            *sum += number(&cell.text).unwrap_or(0.0);
        }
    }

    /// Returns true if the row has a capitalized label such as `Total`, followed only by amounts. If some
    /// amounts are plain numbers, one of them must be the sum of its column.
    pub(super) fn is_total(&self, row: &Row) -> bool {
        let cells = row.cells.iter().map(|cell| cell.text.trim_ascii()).zip(&self.0);
        let mut filled = cells.filter(|(text, _)| !text.is_empty());
        let Some((label, _)) = filled.next() else {
            return false;
        };
        let label = String::from_utf8_lossy(label);
        if label.starts_with(char::is_lowercase)
            || !LABELS.contains(&label.trim_end_matches(':').to_lowercase().as_str())
        {
            return false;
        }
        let amounts: Vec<(&[u8], &f64)> = filled.collect();
        let is_amount = |text: &[u8]| {
            let has_letters = text.iter().any(u8::is_ascii_alphabetic);
            number(text).is_some() || text.iter().any(u8::is_ascii_digit) && !has_letters
        };
        let matches: Vec<bool> = amounts
            .iter()
            .filter_map(|(text, sum)| {
                number(text).map(|total| (total - **sum).abs() <= TOLERANCE * total.abs())
            })
            .collect();
        !amounts.is_empty()
            && amounts.iter().all(|(text, _)| is_amount(text))
            && (matches.is_empty() || matches.contains(&true))
    }
}

/// Parses a number with a decimal point or a decimal comma.
fn number(text: &[u8]) -> Option<f64> {
    let text = text.trim_ascii();
    if text.len() > 64 || !text.last()?.is_ascii_digit() {
        return None;
    }
    let text = std::str::from_utf8(text).ok()?;
    text.parse().or_else(|_| text.replace(',', ".").parse()).ok()
}
