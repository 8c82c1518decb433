//! Reads CSV records. Detects the separator and the columns from the header, and converts rows to records.

use std::{cmp::Reverse, io::Read};

use super::{
    ColumnMapping, Line, Lineage, ParsedLine, ReadSettings, Record, dialect,
    header::{NAMES, columns, is_same_header, is_same_name, mapped_names, names},
    nulls::NullMarker,
    rows::{self, Cell, Escapes, Row, RowError, Style},
    source::Source,
    table::{self, DecodedRow},
    time,
    totals::ColumnSums,
};
use crate::cli::Origin;

/// Candidate separators, most common first.
const SEPARATORS: [u8; 4] = *b",;\t|";
/// Number of lines searched for the header, which may follow titles or export metadata.
const HEADER_LINE_MAX: usize = 20;
/// Number of bytes searched for the header.
const HEADER_BYTES_MAX: usize = 64 << 10;

pub(super) struct CsvReader<R> {
    source: Source<R>,
    settings: ReadSettings,
    sums: ColumnSums,
    state: State,
}

enum State {
    New,
    Rows(Box<Table>),
    Done,
}

/// The detected layout of a CSV file.
struct Table {
    style: Style,
    header: Vec<String>,
    /// For each column of the CSV file, the index of its name in `NAMES`, or `None` if its header cell is
    /// empty. With a user-supplied column mapping, the column's own position.
    columns: Vec<Option<usize>>,
    /// The user's column mapping, with the names of all columns.
    mapping: Option<(ColumnMapping, Vec<String>)>,
    /// Number of spaces before each header name. Up to that many are stripped from the column's cells.
    indents: Vec<usize>,
    /// The first line with two consecutive backslashes, which are ambiguous unless `--backslash-escapes` is
    /// set.
    double_backslash_line: Option<u64>,
    /// The first line with `\n`, `\r` or `\t`, unless `--from` names the dialect.
    control_escape_line: Option<u64>,
    nulls: NullMarker,
}

impl<R: Read> CsvReader<R> {
    pub(super) fn new(reader: R, settings: ReadSettings) -> Self {
        Self {
            source: Source::new(reader),
            settings,
            sums: ColumnSums::default(),
            state: State::New,
        }
    }

    /// Describes the error of the next row. Skips its line if parsing can resume, and otherwise ends the file.
    fn on_row_error(&mut self, error: RowError, style: Style) -> ParsedLine {
        let may_be_tsv = style.separator != b','
            && matches!(error, RowError::UnclosedQuote(_) | RowError::TextAfterQuote(..));
        let required_option = match error {
            RowError::Ambiguous(_, option) => Some(option),
            _ => (may_be_tsv && dialect::may_be_unquoted(style)).then_some("--from"),
        };
        let (line, mut reason, can_resume) = error.describe(&mut self.source);
        if may_be_tsv {
            reason += "; if all quotes in the file are data, pass ";
            reason += &dialect::unquoted_options(style.separator);
        }
        if can_resume && let Ok((_, length)) = self.source.line_length(0) {
            self.source.consume(length);
        } else {
            self.state = State::Done;
        }
        match required_option {
            Some(option) if !can_resume => ParsedLine::ambiguous(line, reason, option),
            _ => ParsedLine::failed(line, reason, !can_resume),
        }
    }
}

impl<R: Read> Iterator for CsvReader<R> {
    type Item = ParsedLine;

    fn next(&mut self) -> Option<ParsedLine> {
        loop {
            let table = match &mut self.state {
                State::Done => return None,
                State::Rows(table) => table,
                State::New => match layout(&mut self.source, &self.settings) {
                    Ok(table) => {
                        let separator = char::from(table.style.separator);
                        self.settings
                            .survey
                            .set_format(format!("CSV with the separator {separator:?}"));
                        let names = table.mapping.iter().flat_map(|(_, names)| names);
                        self.settings.survey.on_columns(names.map(String::as_str));
                        self.state = State::Rows(Box::new(table));
                        continue;
                    }
                    Err((line, reason)) => {
                        self.state = State::Done;
                        return Some(ParsedLine::failed(line, reason, true));
                    }
                },
            };
            let line = self.source.line();
            let mut row = match table.peek_row(&mut self.source) {
                Ok(Some(row)) => row,
                Ok(None) => return None,
                Err(error) => {
                    let style = table.style;
                    return Some(self.on_row_error(error, style));
                }
            };
            if let Err(reason) =
                dialect::resolve(&mut row, &mut self.source, table.columns.len(), &mut table.style)
            {
                self.state = State::Done;
                return Some(ParsedLine::ambiguous(line, reason, "--from"));
            }
            if let Some(remark) = table.damage_remark(&row, self.source.peeked(row.length)) {
                self.settings.remarks.add(remark);
            }
            self.source.consume(row.length);
            if row.is_empty() {
                continue;
            }
            let may_have_totals = !self.settings.keep_totals && !table.has_all();
            if may_have_totals
                && self.sums.is_total(&row)
                && has_only_empty_rows(&mut self.source, table.style)
            {
                self.settings
                    .remarks
                    .add("final rows with totals were left out; --keep-totals imports them");
                continue;
            }
            self.sums.add(&row);
            if (table.style.separator, table.style.escapes) == (b'\t', Escapes::None)
                && row.has_dump_escapes()
            {
                self.settings.remarks.add(
                    "rows have sequences such as \\n or \\N, which were stored as written; if they are \
                     escapes, import the file again with --backslash-escapes --overwrite",
                );
            }
            if table.is_reordered_header(&row) {
                self.state = State::Done;
                let reason = "repeats the header in another column order; import each part as its own file";
                return Some(ParsedLine::failed(line, reason.to_owned(), true));
            }
            let repeats = table.repeats_header(&row);
            if repeats && table.has_all() {
                // With all four columns present, a repeated header cannot be a valid record, so skip it.
                continue;
            }
            match table.nulls.mark(&mut row, &self.settings.remarks) {
                Ok(true) => {}
                Ok(false) => continue,
                Err(reason) => {
                    self.state = State::Done;
                    return Some(ParsedLine::ambiguous(line, reason.to_owned(), "--from"));
                }
            }
            let record = if repeats {
                Err("repeats the header; remove this line".to_owned())
            } else {
                table.record(row)
            };
            return Some(ParsedLine {
                line,
                record,
                lineage: Lineage::Unknown,
                is_fatal: false,
                required_option: None,
            });
        }
    }
}

fn has_only_empty_rows<R: Read>(source: &mut Source<R>, style: Style) -> bool {
    let mut from = 0;
    loop {
        match rows::peek_row(source, from, style) {
            Ok(Some(row)) if row.is_empty() => from += row.length,
            last => return last == Ok(None),
        }
    }
}

/// Detects the file's separator and columns. An error comes with its line number.
fn layout<R: Read>(source: &mut Source<R>, settings: &ReadSettings) -> Result<Table, (u64, String)> {
    if settings.column_names.is_empty() {
        return header(source, settings);
    }
    layout_without_header(source, settings).map_err(|reason| (source.line(), reason))
}

/// Selects the separator that splits the first rows into the columns of `--columns`. Consumes the first row
/// if it is a header after all.
fn layout_without_header<R: Read>(source: &mut Source<R>, settings: &ReadSettings) -> Result<Table, String> {
    while let (0, length @ 1..) = source.line_length(0)? {
        source.consume(length);
    }
    let cell = |name: &String| Cell {
        text: name.trim().into(),
        ..Cell::default()
    };
    let cells: Vec<Cell> = settings.column_names.iter().map(cell).collect();
    let header = Row {
        cells,
        length: 0,
        has_double_backslash: false,
    };
    let width = header.cells.len();
    let (mut widest, mut candidates) = (0, Vec::new());
    for separator in separators(settings) {
        let style = Style::new(source, settings, separator);
        let mut table =
            Table::new(&header, style, settings).map_err(|(_, reason)| format!("--columns: {reason}"))?;
        match table.peek_row(source) {
            Ok(Some(row)) if has_width(&row, width) => {
                candidates.push((count_rows_of_width(source, table.style, width), table, row));
            }
            Ok(Some(row)) => widest = widest.max(row.cells.len()),
            Ok(None) => return Ok(table),
            Err(_) => {}
        }
    }
    candidates.sort_by_key(|(count, ..)| Reverse(*count));
    let mut candidates = candidates.into_iter();
    let Some((count, table, row)) = candidates.next() else {
        return Err(format!(
            "--columns names {width} columns, but the first row has {widest}"
        ));
    };
    if let Some((_, other, _)) = candidates.find(|(other_count, ..)| *other_count == count && width > 1) {
        let [first, second] = [&table, &other].map(|table| char::from(table.style.separator));
        return Err(format!(
            "the separator may be {first:?} or {second:?}; name it with --delimiter"
        ));
    }
    if is_same_header(&names(&row)[..width], &names(&header)) {
        source.consume(row.length);
    } else if let Some(remark) = first_row_remark(&row.cells[..width]) {
        settings.remarks.add(remark);
    }
    Ok(table)
}

fn separators(settings: &ReadSettings) -> Vec<u8> {
    settings
        .separator
        .map_or_else(|| SEPARATORS.to_vec(), |separator| vec![separator])
}

/// Returns true if the row has `width` cells, apart from empty cells at its end.
fn has_width(row: &Row, width: usize) -> bool {
    let extra = row.cells.get(width..);
    extra.is_some_and(|extra| extra.iter().all(|cell| cell.text.is_empty()))
}

/// Counts the rows with `width` cells among the file's first rows.
fn count_rows_of_width<R: Read>(source: &mut Source<R>, style: Style, width: usize) -> usize {
    let (mut from, mut count) = (0, 0);
    for _ in 0..HEADER_LINE_MAX {
        let Ok(Some(row)) = rows::peek_row(source, from, style) else {
            break;
        };
        from += row.length;
        count += usize::from(has_width(&row, width));
    }
    count
}

/// Returns a warning if the first row of a file has a layout that only a header could confirm.
fn first_row_remark(cells: &[Cell]) -> Option<&'static str> {
    let rest = cells.get(1..).filter(|rest| !rest.is_empty())?;
    if rest.iter().all(|cell| cell.text.is_empty()) {
        return Some(
            "files begin with a row that has only one cell; it was imported, although it may be a title",
        );
    }
    let is_padded = rest.iter().all(|cell| indent(cell) > 0);
    is_padded.then_some("files have a space after each separator, which was stored as part of the values")
}

/// Finds the header row, and consumes the input up to its end.
fn header<R: Read>(source: &mut Source<R>, settings: &ReadSettings) -> Result<Table, (u64, String)> {
    let failed = |reason: String| (1, reason);
    let base = Style::new(source, settings, b',');
    let style = |separator| Style { separator, ..base };
    let (mut from, mut best, mut single_column) = (0, None, None);
    for _ in 0..HEADER_LINE_MAX {
        let (length, full_length) = source.line_length(from).map_err(failed)?;
        if full_length == 0 || from + length > HEADER_BYTES_MAX {
            break;
        }
        for separator in separators(settings) {
            let Ok(Some(row)) = rows::peek_row(source, from, style(separator)) else {
                continue;
            };
            match Table::new(&row, style(separator), settings) {
                // A single name is a title if a wider header follows.
                Ok(table) if count_filled(&row) < 2 => {
                    single_column.get_or_insert((table, from, row.length));
                }
                Ok(table) => {
                    check_preamble(source, from, style(separator))?;
                    source.consume(from + row.length);
                    return Ok(table);
                }
                // Keep the most useful error: that of the first line with the most known names, split by the
                // separator that yields the most cells.
                Err((known, reason)) => {
                    let line = source.line() + lines_before(source, from);
                    let is_better = |(most, at, width, _): &(usize, u64, usize, String)| {
                        known > *most || (known, line) == (*most, *at) && row.cells.len() > *width
                    };
                    if best.as_ref().is_none_or(is_better) {
                        best = Some((known, line, row.cells.len(), reason));
                    }
                }
            }
        }
        from += full_length;
    }
    if let Some((table, start, length)) = single_column {
        check_preamble(source, start, table.style)?;
        source.consume(start + length);
        return Ok(table);
    }
    let (_, line, _, reason) = best.unwrap_or((0, 1, 0, "the file is empty".to_owned()));
    let advice = match settings.mapping {
        None => "; the first line must name the columns, as in key,value",
        Some(_) => "",
    };
    Err((
        line,
        format!("{reason}{advice}; for a file without a header, pass --columns"),
    ))
}

fn count_filled(row: &Row) -> usize {
    row.cells
        .iter()
        .filter(|cell| !cell.text.trim_ascii().is_empty())
        .count()
}

fn lines_before<R: Read>(source: &mut Source<R>, from: usize) -> u64 {
    super::source::count_lines(source.peeked(from))
}

/// Checks that only titles precede the CSV header, which starts at byte offset `header`. A line that could be
/// a record is not skipped, but fails with its line number and the reason.
fn check_preamble<R: Read>(source: &mut Source<R>, header: usize, style: Style) -> Result<(), (u64, String)> {
    let mut from = 0;
    while from < header {
        match rows::peek_row(source, from, style) {
            Ok(Some(row)) if count_filled(&row) < 2 => from += row.length,
            _ => {
                let line = source.line() + lines_before(source, from);
                let reason = "this line is above the header row, but is not a title; remove it, or move it \
                     below the header";
                return Err((line, reason.to_owned()));
            }
        }
    }
    Ok(())
}

fn indent(cell: &Cell) -> usize {
    let spaces = cell.text.iter().take_while(|byte| **byte == b' ').count();
    if cell.quoted { 0 } else { spaces }
}

impl Table {
    /// Creates the layout for a header. On failure, returns the number of usable column names and the error.
    fn new(header: &Row, mut style: Style, settings: &ReadSettings) -> Result<Self, (usize, String)> {
        if header.cells.iter().any(|cell| cell.quoted) {
            style.origin.get_or_insert(Origin::Csv);
        }
        let (columns, mapping): (Vec<_>, _) = match &settings.mapping {
            Some(mapping) => {
                let names = mapped_names(header, mapping)?;
                (
                    (0..names.len()).map(Some).collect(),
                    Some((mapping.clone(), names)),
                )
            }
            None => (columns(header)?, None),
        };
        let (mut value_columns, is_object) = match &mapping {
            Some((mapping, names)) => mapping.value_columns(names),
            None => (
                Vec::from_iter(columns.iter().position(|column| *column == Some(1))),
                false,
            ),
        };
        // An export leaves the value's cell empty if it fills the base64 column.
        if !is_object && names(header).iter().any(|name| is_same_name(name, NAMES[3])) {
            value_columns.clear();
        }
        // A key of one column is rejected if it is empty, whatever that means.
        let key_parts = match &mapping {
            Some((mapping, names)) if mapping.keys.len() > 1 => (0..names.len())
                .filter(|column| mapping.keys.contains(&names[*column]))
                .collect::<Vec<_>>(),
            _ => Vec::new(),
        };
        let indents = header.cells.iter().map(indent).collect();
        Ok(Self {
            style,
            header: names(header),
            columns,
            mapping,
            indents,
            double_backslash_line: None,
            control_escape_line: None,
            nulls: NullMarker::new(settings, key_parts, (value_columns, is_object)),
        })
    }

    /// Parses the next row without consuming it. Switches to backslash escapes if the row parses only that
    /// way, or has escaped quotes in an unquoted cell.
    fn peek_row<R: Read>(&mut self, source: &mut Source<R>) -> Result<Option<Row>, RowError> {
        let line = source.line();
        // Each part of a concatenated file can have a byte order mark. In an export, it belongs to the key.
        if !self.has_all()
            && source.peek(2).is_ok_and(|byte| byte.is_some())
            && source.peeked(3) == b"\xef\xbb\xbf"
        {
            source.consume(3);
        }
        let mut parsed = rows::peek_row(source, 0, self.style);
        let suggests_escapes = self.style.escapes == Escapes::None
            && self.style.origin != Some(Origin::Tsv)
            && match &parsed {
                Ok(row) => row.as_ref().is_some_and(Row::has_escaped_quotes),
                Err(error) => !matches!(error, RowError::Other(_)),
            };
        let escaping = Style {
            escapes: Escapes::Quotes,
            ..self.style
        };
        if suggests_escapes
            && let Ok(Some(row)) = rows::peek_row(source, 0, escaping)
            && (parsed.is_ok() || row.cells.len() == self.columns.len())
        {
            (self.style, parsed) = (escaping, Ok(Some(row)));
        }
        let Some(row) = parsed? else {
            return Ok(None);
        };
        if row.has_double_backslash {
            self.double_backslash_line.get_or_insert(line);
        }
        if self.style.origin.is_none() && row.has_control_escapes() {
            self.control_escape_line.get_or_insert(line);
        }
        if let Some(line) = self
            .control_escape_line
            .filter(|_| self.style.escapes == Escapes::Quotes)
        {
            let reason = format!(
                "quotes are written as \\\" in this file, and line {line} has \\n, \\r or \\t, which may mean a control \
                 character; if it does, pass --backslash-escapes, and otherwise --from csv"
            );
            return Err(RowError::Ambiguous(reason, "--from"));
        }
        match self
            .double_backslash_line
            .filter(|_| self.style.escapes == Escapes::Quotes)
        {
            Some(double_backslash_line) => Err(RowError::Ambiguous(
                format!(
                    "quotes are written as \\\" in this file, and line {double_backslash_line} has \\\\, which may mean one backslash or two; \
                 if it is one, pass --backslash-escapes; if it is two, write the quotes twice instead"
                ),
                "--backslash-escapes",
            )),
            None => Ok(Some(row)),
        }
    }

    /// Returns true if `row` repeats the header, as happens in concatenated files.
    fn repeats_header(&self, row: &Row) -> bool {
        if let Some((_, all)) = &self.mapping {
            return is_same_header(&names(row), all);
        }
        let first = row
            .cells
            .first()
            .map_or(b"".as_slice(), |cell| cell.text.trim_ascii());
        let known = NAMES
            .iter()
            .any(|name| name.as_bytes().eq_ignore_ascii_case(first));
        known && columns(row).is_ok_and(|columns| columns == self.columns)
    }

    fn is_reordered_header(&self, row: &Row) -> bool {
        let has_name = |name: &String| {
            let mut texts = row.cells.iter().map(|cell| cell.text.trim_ascii());
            texts.any(|text| text.eq_ignore_ascii_case(name.as_bytes()))
        };
        row.cells.len() == self.header.len()
            && self.header.iter().all(has_name)
            && !is_same_header(&names(row), &self.header)
    }

    /// Returns a warning if `row`, which was parsed from `raw`, may have been truncated or rounded, or has
    /// an unnamed cell.
    fn damage_remark(&self, row: &Row, raw: &[u8]) -> Option<&'static str> {
        if self.has_all() && !matches!(raw.last(), Some(b'\n' | b'\r')) {
            return Some(
                "exports end without a line break and may be cut off; if so, delete the key of the last row, \
                 and import a complete copy",
            );
        }
        let stores_all = self
            .mapping
            .as_ref()
            .is_some_and(|(mapping, _)| mapping.values.is_empty());
        let mut cells = self.header.iter().zip(&row.cells);
        if stores_all && cells.any(|(name, cell)| name.is_empty() && !cell.text.is_empty()) {
            return Some(
                "rows have a column without a name, such as the index that pandas writes, which becomes the \
                 field \"\"; to leave it out, name the other columns with --value-column",
            );
        }
        let selected = self
            .mapping
            .as_ref()
            .and_then(|(mapping, _)| mapping.expires.as_deref());
        let expiry = selected.unwrap_or(NAMES[4]);
        let column = self.header.iter().position(|name| is_same_name(name, expiry))?;
        let has_exponent = row.cells.get(column)?.text.windows(2).any(|pair| pair == b"E+");
        has_exponent.then_some(
            "expiry times such as 1.8E+12 may have been rounded by a spreadsheet; if so, save all digits, and \
             import the file again with --overwrite",
        )
    }

    fn has(&self, column: usize) -> bool {
        self.columns.contains(&Some(column))
    }

    fn has_all(&self) -> bool {
        self.mapping.is_none() && (0..4).all(|column| self.has(column))
    }

    fn record(&self, row: Row) -> Result<Record, String> {
        let named = self.columns.iter().flatten().count();
        let width = row.cells.len();
        let size = if self.mapping.is_some() {
            self.columns.len()
        } else {
            NAMES.len()
        };
        let mut found: Vec<Option<Cell>> = vec![None; size];
        for (index, mut cell) in row.cells.into_iter().enumerate() {
            let Some(column) = self.columns.get(index).copied().flatten() else {
                if cell.text.is_empty() {
                    continue;
                }
                if self.columns[index.min(self.columns.len())..]
                    .iter()
                    .any(Option::is_some)
                {
                    return Err(format!(
                        "column {} has no name in the header; to leave it out, as with the index that pandas \
                         writes, pass --key-column key --value-column value",
                        index + 1
                    ));
                }
                let separator = char::from(self.style.separator);
                return Err(format!(
                    "the CSV row has {width} fields, the header names {named}; put quotes around a value \
                     that contains {separator:?}"
                ));
            };
            let indent = indent(&cell).min(self.indents[index]);
            cell.text.drain(..indent);
            found[column] = Some(cell);
        }
        let is_needed = |column: usize| match &self.mapping {
            Some((_, names)) => !names[column].is_empty(),
            None => column < 2 && self.has(column),
        };
        if (0..size).any(|column| is_needed(column) && found[column].is_none()) {
            return Err(format!(
                "the CSV row has {width} fields, the header names {named}"
            ));
        }
        if let Some((mapping, names)) = &self.mapping {
            let cells = names
                .iter()
                .zip(found)
                .filter_map(|(name, cell)| Some((name, cell?)))
                // Tools write row numbers in an unnamed column, which is kept. Drop unnamed cells only if
                // they are empty.
                .filter(|(name, cell)| !(name.is_empty() && cell.text.is_empty()));
            let cells = cells.map(|(name, cell)| {
                let text = String::from_utf8(cell.text).map_err(|_| format!("{name} {}", super::NOT_UTF8))?;
                let cell = if cell.is_null {
                    table::Cell::Null
                } else {
                    table::Cell::Text(text)
                };
                Ok((name.clone(), cell))
            });
            let mut row = DecodedRow::new(cells.collect::<Result<_, String>>()?, "key");
            row.value_column = mapping.leaves_only_value(row.names()).then_some("value");
            mapping.decode_export_columns(&mut row)?;
            return mapping.record(row);
        }
        let mut found = found.into_iter().map(|cell| cell.unwrap_or_default().text);
        let [key, value, key_b64, value_b64, expires_at_ms] =
            std::array::from_fn(|_| found.next().unwrap_or_default());
        let expiry = time::parse_expiry(&String::from_utf8_lossy(&expires_at_ms));
        let (key, key_b64) = pair("key", self.has(0), key, key_b64)?;
        let (value, value_b64) = pair("value", self.has(1), value, value_b64)?;
        Line {
            key,
            key_b64,
            value,
            value_b64,
            expires_at_ms: expiry.map_err(|reason| format!("expires_at_ms: {reason}"))?,
            ..Line::default()
        }
        .record()
    }
}

/// Resolves a text column and its base64 column. An empty cell counts as missing if the other is filled; if
/// both are empty, the result is the empty value.
fn pair(
    name: &str,
    has_text: bool,
    text: Vec<u8>,
    base64: Vec<u8>,
) -> Result<(Option<String>, Option<String>), String> {
    let text = String::from_utf8(text).map_err(|_| format!("{name} {}", super::NOT_UTF8))?;
    let base64 = String::from_utf8(base64).map_err(|_| format!("{name}_b64 is not base64"))?;
    let use_base64 = !base64.is_empty() || !has_text;
    let text = Some(text).filter(|text| !text.is_empty() || !use_base64);
    Ok((text, use_base64.then_some(base64)))
}
