//! Output formatting: ruled tables on a terminal, plain columns when piped, and JSON for scripts.

use std::io::{self, IsTerminal as _, Write as _};

use comfy_table::{
    Attribute, Cell, CellAlignment, ColumnConstraint, ContentArrangement, Table, Width, presets,
};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};
use unicode_width::UnicodeWidthStr;

use crate::{cli::Format, failure::Failure};

/// Placeholder for an empty cell.
const EMPTY: &str = "-";
/// Total padding of a cell on a terminal, in addition to the column separator. Dropped if the terminal is too
/// narrow.
const PADDING: usize = 2;

/// The output format and terminal settings of a command.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Output {
    format: Format,
    terminal: bool,
    color: bool,
}

/// The header and rows of a table.
#[derive(Debug)]
pub(crate) struct Columns {
    header: Vec<&'static str>,
    rows: Vec<Vec<String>>,
    /// Indexes of the right-aligned (numeric) columns.
    right_aligned: Vec<usize>,
}

impl Output {
    pub(crate) fn new(format: Format) -> Self {
        let terminal = io::stdout().is_terminal();
        let color_allowed = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        Self {
            format,
            terminal,
            color: terminal && color_allowed,
        }
    }

    /// Returns the settings that apply when standard output is a pipe.
    #[cfg(test)]
    pub(crate) fn piped() -> Self {
        Self {
            format: Format::Table,
            terminal: false,
            color: false,
        }
    }

    /// Returns true if standard output is a terminal.
    pub(crate) fn is_terminal(self) -> bool {
        self.terminal
    }

    /// Returns true if `--output json` was requested.
    pub(crate) fn is_json(self) -> bool {
        self.format == Format::Json
    }

    /// Prints `json` if JSON output was requested, and the result of `text` otherwise. A closed pipe is
    /// ignored, so that the exit code still reports the command's result.
    pub(crate) fn print(self, json: &Value, text: impl FnOnce(Self) -> String) -> Result<(), Failure> {
        match self.print_event(json, text) {
            Err(failure) if failure.is_broken_pipe() => Ok(()),
            result => result,
        }
    }

    /// Like [`print`](Self::print), but fails if the pipe is closed, which ends an endless stream of events.
    pub(crate) fn print_event(self, json: &Value, text: impl FnOnce(Self) -> String) -> Result<(), Failure> {
        let mut out = match self.format {
            Format::Json => json.to_string(),
            Format::Table => text(self),
        };
        if !out.is_empty() && !out.ends_with('\n') {
            out.push('\n');
        }
        write(out.as_bytes())
    }

    /// Renders a ruled table on a terminal, and whitespace-separated columns elsewhere. Never wraps inside a
    /// word or number.
    pub(crate) fn table(self, columns: &Columns) -> String {
        // If the terminal does not report its width, treat it as unlimited.
        let width = self.terminal.then(|| Table::new().width()).flatten();
        self.table_within(columns, width.map(usize::from).filter(|width| *width > 0))
    }

    /// Renders whitespace-separated columns even on a terminal, with one line per row.
    pub(crate) fn compact_table(self, columns: &Columns) -> String {
        let unruled = Self {
            terminal: false,
            ..self
        };
        unruled.grid(columns, None)
    }

    fn table_within(self, columns: &Columns, terminal_width: Option<usize>) -> String {
        let natural = columns.widths(UnicodeWidthStr::width);
        let is_too_narrow = |terminal_width: &usize| {
            !columns.rows.is_empty() && total_width(&natural, PADDING) > *terminal_width
        };
        let Some(terminal_width) = terminal_width.filter(is_too_narrow) else {
            return self.grid(columns, None);
        };
        let columns = columns.without_empty();
        let min_widths =
            columns.widths(|line| line.split(' ').map(UnicodeWidthStr::width).max().unwrap_or(0));
        if total_width(&min_widths, 0) > terminal_width {
            return columns.blocks();
        }
        let max_widths = columns.widths(UnicodeWidthStr::width);
        self.grid(
            &columns,
            Some(&distribute_width(&min_widths, &max_widths, terminal_width)),
        )
    }

    /// Renders the cells as a grid. If `widths` is given, cells are word-wrapped to those column widths.
    fn grid(self, columns: &Columns, widths: Option<&[usize]>) -> String {
        let mut table = Table::new();
        table.load_style(if self.terminal {
            presets::UTF8_HORIZONTAL_ONLY
        } else {
            presets::NOTHING
        });
        table.set_content_arrangement(ContentArrangement::Disabled);
        if self.color {
            table.enforce_styling();
        } else {
            table.force_no_tty();
        }
        table.set_header(
            columns
                .header
                .iter()
                .map(|name| Cell::new(name).add_attribute(Attribute::Bold)),
        );
        for row in &columns.rows {
            table.add_row(row);
        }
        for (index, column) in table.column_iter_mut().enumerate() {
            if !self.terminal {
                column.set_padding((0, 1));
            }
            if let Some(widths) = widths {
                column.set_padding((0, 0));
                column.set_constraint(ColumnConstraint::Absolute(Width::Fixed(widths[index] as u16)));
            }
            if columns.right_aligned.contains(&index) {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }
        table.trim_fmt()
    }

    /// Returns a progress bar on standard error. It is hidden if that is not a terminal, or if the output is
    /// JSON.
    pub(crate) fn progress(self, total: Option<u64>, template: &str) -> ProgressBar {
        if !io::stderr().is_terminal() || self.format == Format::Json {
            return ProgressBar::hidden();
        }
        let bar = total.map_or_else(ProgressBar::no_length, ProgressBar::new);
        let style = ProgressStyle::with_template(template);
        bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
        bar
    }

    /// Prints a failure to standard error.
    pub(crate) fn failure(self, failure: &Failure) {
        self.print_stderr(&failure.json(), &format!("error: {failure}"));
    }

    /// Prints a failure for one line of an input file to standard error. `file` is given if there are
    /// several.
    pub(crate) fn failure_in_line(self, file: Option<&str>, line: u64, failure: &Failure) {
        let position = describe_line(file, line);
        let mut json = failure.json();
        json["error"] = format!("{position}: {}", failure.line()).into();
        json["line"] = line.into();
        if let Some(file) = file {
            json["file"] = file.into();
        }
        self.print_stderr(&json, &format!("{position}: {failure}"));
    }

    /// Prints a non-fatal message to standard error.
    pub(crate) fn note(self, text: &str) {
        self.print_stderr(&json!({ "note": text }), text);
    }

    /// Like [`print`](Self::print), but writes to standard error.
    pub(crate) fn print_stderr(self, json: &Value, text: &str) {
        match self.format {
            Format::Json => note(&json.to_string()),
            Format::Table => note(&escape_controls(text)),
        }
    }
}

impl Columns {
    /// Creates an empty table. `right_aligned` lists the indexes of the right-aligned (numeric) columns.
    pub(crate) fn new(header: &[&'static str], right_aligned: &[usize]) -> Self {
        Self {
            header: header.to_vec(),
            rows: Vec::new(),
            right_aligned: right_aligned.to_vec(),
        }
    }

    /// Returns true if the table has no rows.
    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Returns the maximum cell width of each column, including its header. `width` measures one line of a
    /// cell.
    fn widths(&self, width: impl Fn(&str) -> usize) -> Vec<usize> {
        let of = |cell: &str| cell.lines().map(&width).max().unwrap_or(0);
        let header = self.header.iter().map(|name| of(name)).enumerate();
        header
            .map(|(index, name)| self.rows.iter().map(|row| of(&row[index])).fold(name, usize::max))
            .collect()
    }

    /// Returns a copy without the columns that are empty in every row. The first column is always kept.
    fn without_empty(&self) -> Self {
        let has_content = |index: &usize| {
            *index == 0 || self.rows.is_empty() || self.rows.iter().any(|row| row[*index] != EMPTY)
        };
        let retained: Vec<usize> = (0..self.header.len()).filter(has_content).collect();
        let right_aligned = retained
            .iter()
            .enumerate()
            .filter(|(_, index)| self.right_aligned.contains(index));
        Self {
            right_aligned: right_aligned.map(|(position, _)| position).collect(),
            header: retained.iter().map(|index| self.header[*index]).collect(),
            rows: self
                .rows
                .iter()
                .map(|row| retained.iter().map(|index| row[*index].clone()).collect())
                .collect(),
        }
    }

    /// Renders one line per cell, with a blank line between rows. Used when the table is wider than the
    /// terminal.
    fn blocks(&self) -> String {
        let width = self.header.iter().map(|name| name.width()).max().unwrap_or(0);
        let block = |row: &Vec<String>| {
            let lines = self.header.iter().zip(row).filter(|(_, cell)| *cell != EMPTY);
            let lines = lines.map(|(name, cell)| format!("{name:width$} {cell}"));
            lines.collect::<Vec<_>>().join("\n")
        };
        self.rows.iter().map(block).collect::<Vec<_>>().join("\n\n")
    }

    /// Adds a row. An empty cell becomes `-`, so that piped output always has the same number of fields.
    pub(crate) fn row<T: Into<String>>(&mut self, cells: impl IntoIterator<Item = T>) {
        let cells = cells.into_iter().map(Into::into);
        self.rows.push(
            cells
                .map(|cell: String| if cell.is_empty() { EMPTY.to_owned() } else { cell })
                .collect(),
        );
    }
}

/// Returns the total table width, including padding and separators.
fn total_width(widths: &[usize], padding: usize) -> usize {
    let all: usize = widths.iter().map(|width| width + padding + 1).sum();
    all.saturating_sub(1)
}

/// Distributes the spare terminal width among the columns, starting with those that need the least.
fn distribute_width(min_widths: &[usize], max_widths: &[usize], terminal_width: usize) -> Vec<usize> {
    let mut widths = min_widths.to_vec();
    let mut spare = terminal_width - total_width(min_widths, 0);
    let mut order: Vec<usize> = (0..min_widths.len()).collect();
    order.sort_by_key(|index| max_widths[*index] - min_widths[*index]);
    for (position, index) in order.iter().enumerate() {
        let more = (max_widths[*index] - min_widths[*index]).min(spare / (order.len() - position));
        widths[*index] += more;
        spare -= more;
    }
    widths
}

/// Names a line of an input file. `file` is given if there are several.
pub(crate) fn describe_line(file: Option<&str>, line: u64) -> String {
    file.map_or_else(|| format!("line {line}"), |file| format!("{file}, line {line}"))
}

/// Writes raw bytes to standard output.
pub(crate) fn write(bytes: &[u8]) -> Result<(), Failure> {
    let mut stdout = io::stdout().lock();
    stdout
        .write_all(bytes)
        .and_then(|()| stdout.flush())
        .map_err(|error| Failure::io("cannot write to standard output", &error))
}

/// Prints a non-fatal message to standard error.
pub(crate) fn note(text: &str) {
    let _ = writeln!(io::stderr(), "{text}");
}

/// Escapes all control characters except newlines, so that untrusted text cannot inject terminal escape
/// sequences.
fn escape_controls(text: &str) -> String {
    text.split('\n').map(one_line).collect::<Vec<_>>().join("\n")
}

/// Escapes all control characters, including newlines and those that reorder text.
pub(crate) fn one_line(text: &str) -> String {
    let mut rendered = String::with_capacity(text.len());
    for c in text.chars() {
        if dynamo_core::text::is_display_control(c) {
            rendered.extend(c.escape_default());
        } else {
            rendered.push(c);
        }
    }
    rendered
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn piped_tables_are_plain_columns() {
        let output = Output::piped();
        let mut columns = Columns::new(&["MEMBER", "ZONE", "TOKENS"], &[2]);
        columns.row(["n1", "a", "86"]);
        columns.row(["n10", "", "5"]);
        assert_eq!(
            output.table(&columns),
            "MEMBER ZONE TOKENS\nn1     a        86\nn10    -         5"
        );
    }

    fn on_terminal() -> Output {
        Output {
            format: Format::Table,
            terminal: true,
            color: false,
        }
    }

    #[test]
    fn narrow_terminals_get_fewer_columns_more_lines_or_blocks() {
        let mut columns = Columns::new(&["MEMBER", "ZONE", "KEYS", "NOTE"], &[2]);
        columns.row(["demo-zone-a-0", "", "1234567", "the disk is full"]);
        columns.row(["demo-zone-a-1", "", "7", ""]);
        let rendered = |terminal_width| on_terminal().table_within(&columns, Some(terminal_width));
        assert!(rendered(60).contains("ZONE"), "{}", rendered(60));
        assert!(
            !rendered(40).contains("ZONE") && rendered(40).contains("demo-zone-a-0 1234567 the disk"),
            "{}",
            rendered(40)
        );
        assert_eq!(
            rendered(20),
            "MEMBER demo-zone-a-0\nKEYS   1234567\nNOTE   the disk is full\n\nMEMBER demo-zone-a-1\nKEYS   7"
        );
        assert_eq!(on_terminal().table_within(&columns, None), rendered(200));
    }

    proptest! {
        #[test]
        fn wrapping_never_splits_words_and_fits_the_terminal_width(
            rows in prop::collection::vec(prop::collection::vec("([a-z0-9.-]{1,30}|[a-z]{1,9}|雪{1,9}|é{1,5})?( [a-z雪]{1,9}){0,4}", 5), 0..6),
            terminal_width in 40..200_usize,
        ) {
            let mut columns = Columns::new(&["MEMBER", "PEERS DOWN", "KEYS", "C", "NOTE"], &[2]);
            for row in &rows {
                columns.row(row.clone());
            }
            let rendered = on_terminal().table_within(&columns, Some(terminal_width));
            let found: HashSet<&str> = rendered.split_whitespace().collect();
            let words = rows.iter().flatten().flat_map(|cell| cell.split_whitespace());
            for word in words.filter(|word| *word != EMPTY) {
                prop_assert!(found.contains(word), "{word} in {rendered}");
            }
            // The block layout may exceed the terminal width.
            if rendered.starts_with('─') {
                prop_assert!(rendered.lines().all(|line| line.width() <= terminal_width), "{terminal_width}: {rendered}");
            }
        }
    }

    #[test]
    fn terminal_tables_have_borders_and_respect_no_color() {
        let mut columns = Columns::new(&["A"], &[]);
        columns.row(["b"]);
        let colored = Output {
            format: Format::Table,
            terminal: true,
            color: true,
        }
        .table(&columns);
        let plain = Output {
            format: Format::Table,
            terminal: true,
            color: false,
        }
        .table(&columns);
        assert!(colored.contains('\u{1b}') && colored.contains('─'), "{colored:?}");
        assert!(!plain.contains('\u{1b}') && plain.contains('─'), "{plain:?}");
    }

    #[test]
    fn characters_that_reorder_text_are_escaped() {
        assert_eq!(one_line("é\u{202e}b\u{2066}"), r"é\u{202e}b\u{2066}");
    }
}
