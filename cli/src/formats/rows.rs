//! A strict parser for CSV rows.
//!
//! The csv crate, which writes our files, accepts any input: after an unclosed quote it reads the rest of the
//! file as one value. This parser requires a closing quote to be followed by a separator or the end of the
//! line.

use std::io::Read;

use super::{
    ReadSettings,
    source::{Source, count_lines},
};
use crate::cli::Origin;

/// The CSV dialect of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Style {
    pub(super) separator: u8,
    pub(super) escapes: Escapes,
    /// The tool that wrote the file, if the user has named it or the rows have shown it.
    pub(super) origin: Option<Origin>,
    /// True if a CR without a following LF is data. MySQL does not escape CR.
    pub(super) keeps_bare_cr: bool,
}

/// The escape sequences of a CSV file. They apply to quoted and unquoted cells alike.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Escapes {
    /// A backslash is an ordinary character.
    None,
    /// `\"` is a quote, and `\\` a backslash.
    Quotes,
    /// In addition, `\n`, `\r`, `\t`, `\b`, `\f`, `\v` and `\0` are control characters, a backslash escapes a
    /// separator or a line break, and the cell `\N` is null.
    All,
}

impl Style {
    /// Returns the dialect that the options and the file's line endings imply.
    pub(super) fn new<R: Read>(source: &mut Source<R>, settings: &ReadSettings, separator: u8) -> Self {
        let is_dump = settings.backslashes || settings.origin == Some(Origin::Tsv);
        Self {
            separator,
            escapes: if settings.backslashes {
                Escapes::All
            } else {
                Escapes::None
            },
            origin: settings.origin,
            keeps_bare_cr: is_dump && has_unescaped_lf(source),
        }
    }

    /// Returns the byte that a backslash followed by `next` represents, or `None` if that is no escape
    /// sequence.
    fn unescape(self, next: Option<u8>) -> Option<u8> {
        match (self.escapes, next?) {
            (Escapes::Quotes | Escapes::All, byte @ (b'"' | b'\\')) => Some(byte),
            (Escapes::All, byte) if byte == self.separator || byte == b'\n' => Some(byte),
            (Escapes::All, b'n') => Some(b'\n'),
            (Escapes::All, b'r') => Some(b'\r'),
            (Escapes::All, b't') => Some(b'\t'),
            (Escapes::All, b'b') => Some(0x08),
            (Escapes::All, b'v') => Some(0x0b),
            (Escapes::All, b'f') => Some(0x0c),
            (Escapes::All, b'0') => Some(0),
            _ => None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Cell {
    pub(super) text: Vec<u8>,
    pub(super) quoted: bool,
    /// True for `\N` with [`Escapes::All`]. The text is then empty.
    pub(super) is_null: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Row {
    pub(super) cells: Vec<Cell>,
    /// Length in bytes, including the line terminator.
    pub(super) length: usize,
    /// True if a cell contains two consecutive backslashes, which may be one escaped backslash.
    pub(super) has_double_backslash: bool,
}

/// The reason why a row cannot be parsed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RowError {
    /// A quote is never closed. Holds the offset of the opening quote.
    UnclosedQuote(usize),
    /// Text follows a closing quote. Holds the offsets of the opening quote and of that text.
    TextAfterQuote(usize, usize),
    /// Dialects read the row differently. Holds the message, and the option that selects the dialect.
    Ambiguous(String, &'static str),
    /// The row is too long, or the input cannot be read.
    Other(String),
}

impl From<String> for RowError {
    fn from(reason: String) -> Self {
        Self::Other(reason)
    }
}

impl Row {
    /// Returns true if an unquoted cell has quotes, each after a backslash. Only a writer that escapes quotes
    /// produces such a cell. The row must have been parsed with [`Escapes::None`].
    pub(super) fn has_escaped_quotes(&self) -> bool {
        self.cells.iter().filter(|cell| !cell.quoted).any(|cell| {
            let mut before_quotes = cell.text.split(|byte| *byte == b'"').rev().skip(1).peekable();
            before_quotes.peek().is_some() && before_quotes.all(|part| part.ends_with(b"\\"))
        })
    }

    /// Returns true if an unquoted cell has a sequence that database dumps use for null or a control
    /// character. The row must have been parsed with [`Escapes::None`].
    pub(super) fn has_dump_escapes(&self) -> bool {
        let is_escape = |pair: &[u8]| matches!(pair, [b'\\', b'N' | b'n' | b't' | b'\\']);
        self.cells
            .iter()
            .any(|cell| !cell.quoted && cell.text.windows(2).any(is_escape))
    }

    /// Returns true if any cell has the escape sequence of a line break or a tab.
    pub(super) fn has_control_escapes(&self) -> bool {
        let is_escape = |pair: &[u8]| matches!(pair, [b'\\', b'n' | b'r' | b't']);
        self.cells.iter().any(|cell| cell.text.windows(2).any(is_escape))
    }

    /// Returns true if the row has no text. Spreadsheets leave such rows between and after records.
    pub(super) fn is_empty(&self) -> bool {
        let blank = |cell: &Cell| !cell.quoted && cell.text.trim_ascii().is_empty();
        match self.cells.as_slice() {
            [only] => blank(only),
            cells => cells.iter().all(|cell| cell.text.is_empty()),
        }
    }
}

/// Parses the row at offset `from` without consuming it. Returns `None` at the end of the input.
pub(super) fn peek_row<R: Read>(
    source: &mut Source<R>,
    from: usize,
    style: Style,
) -> Result<Option<Row>, RowError> {
    if source.peek(from)?.is_none() {
        return Ok(None);
    }
    let (mut at, mut cells, mut has_double_backslash) = (from, Vec::new(), false);
    loop {
        let cell = match find_opening_quote(source, at, style)? {
            Some(quote_at) => quoted(source, quote_at, &mut at, style, &mut has_double_backslash)?,
            None => plain(source, &mut at, style, &mut has_double_backslash)?,
        };
        cells.push(cell);
        if source.peek(at)? == Some(style.separator) {
            at += 1;
            continue;
        }
        at += source.line_end(at)?;
        let length = at - from;
        return Ok(Some(Row {
            cells,
            length,
            has_double_backslash,
        }));
    }
}

/// Returns the offset of the cell's opening quote, if it is quoted. Whitespace before the quote is ignored.
fn find_opening_quote<R: Read>(
    source: &mut Source<R>,
    mut at: usize,
    style: Style,
) -> Result<Option<usize>, String> {
    while is_space(source.peek(at)?, style) {
        at += 1;
    }
    Ok((source.peek(at)? == Some(b'"') && style.origin != Some(Origin::Tsv)).then_some(at))
}

/// Appends the character of cqlsh's `\xNN` to `text`. Returns `None` unless both digits are hexadecimal.
pub(super) fn push_hex(text: &mut Vec<u8>, high: Option<u8>, low: Option<u8>) -> Option<()> {
    let code = char::from(high?).to_digit(16)? * 16 + char::from(low?).to_digit(16)?;
    text.extend_from_slice(char::from_u32(code)?.encode_utf8(&mut [0; 4]).as_bytes());
    Some(())
}

fn plain<R: Read>(
    source: &mut Source<R>,
    at: &mut usize,
    style: Style,
    has_double_backslash: &mut bool,
) -> Result<Cell, String> {
    let (begin, mut text) = (*at, Vec::new());
    while let Some(byte) = source.peek(*at)?
        && byte != style.separator
        && byte != b'\n'
        && (byte != b'\r' || (style.keeps_bare_cr && source.line_end(*at)? == 1))
    {
        let next = if byte == b'\\' {
            source.peek(*at + 1)?
        } else {
            None
        };
        *has_double_backslash |= next == Some(b'\\');
        let escaped = style.unescape(next);
        if next == Some(b'x')
            && style.origin.is_some_and(Origin::is_cqlsh)
            && push_hex(&mut text, source.peek(*at + 2)?, source.peek(*at + 3)?).is_some()
        {
            *at += 4;
            continue;
        }
        text.push(escaped.unwrap_or(byte));
        *at += if escaped.is_some() { 2 } else { 1 };
    }
    let is_null = style.escapes == Escapes::All && source.peeked(*at)[begin..] == *b"\\N";
    if is_null {
        text.clear();
    }
    Ok(Cell {
        text,
        quoted: false,
        is_null,
    })
}

fn quoted<R: Read>(
    source: &mut Source<R>,
    quote_at: usize,
    at: &mut usize,
    style: Style,
    has_double_backslash: &mut bool,
) -> Result<Cell, RowError> {
    let mut text = Vec::new();
    *at = quote_at + 1;
    loop {
        let Some(byte) = source.peek(*at)? else {
            return Err(RowError::UnclosedQuote(quote_at));
        };
        let next = match byte {
            b'"' | b'\\' => source.peek(*at + 1)?,
            _ => None,
        };
        *has_double_backslash |= (byte, next) == (b'\\', Some(b'\\'));
        let escaped = match (byte, next) {
            (b'"', Some(b'"')) => next,
            (b'"', _) => break,
            (b'\\', _) => style.unescape(next),
            _ => None,
        };
        if next == Some(b'x')
            && style.origin.is_some_and(Origin::is_cqlsh)
            && push_hex(&mut text, source.peek(*at + 2)?, source.peek(*at + 3)?).is_some()
        {
            *at += 4;
            continue;
        }
        text.push(escaped.unwrap_or(byte));
        *at += if escaped.is_some() { 2 } else { 1 };
    }
    *at += 1;
    while is_space(source.peek(*at)?, style) {
        *at += 1;
    }
    match source.peek(*at)? {
        None | Some(b'\r' | b'\n') => {}
        Some(byte) if byte == style.separator => {}
        Some(_) => return Err(RowError::TextAfterQuote(quote_at, *at)),
    }
    Ok(Cell {
        text,
        quoted: true,
        is_null: false,
    })
}

fn has_unescaped_lf<R: Read>(source: &mut Source<R>) -> bool {
    let mut at = 0;
    while let Ok(Some(byte)) = source.peek(at) {
        if byte == b'\n' {
            return true;
        }
        at += 1 + usize::from(byte == b'\\');
    }
    false
}

fn is_space(byte: Option<u8>, style: Style) -> bool {
    matches!(byte, Some(b' ' | b'\t')) && byte != Some(style.separator)
}

impl RowError {
    /// Returns the error's line number, its message, and whether parsing can resume on the next line.
    pub(super) fn describe<R: Read>(self, source: &mut Source<R>) -> (u64, String, bool) {
        let first = source.line();
        let line_of = |source: &Source<R>, ahead: usize| first + count_lines(source.peeked(ahead));
        match self {
            Self::Ambiguous(reason, _) | Self::Other(reason) => (first, reason, false),
            Self::UnclosedQuote(quote_at) => {
                let reason = "a quote is opened and never closed; close it; or, if it belongs to the value, put the value \
                           into quotes and write each quote in it twice";
                (line_of(source, quote_at), reason.to_owned(), false)
            }
            Self::TextAfterQuote(quote_at, at) => {
                let (line, end) = (line_of(source, quote_at), line_of(source, at));
                let reason = if line == end {
                    "text follows a closing quote; write a quote that belongs to the value twice".to_owned()
                } else {
                    format!(
                        "the quote that is opened here is closed in line {end}, where text follows; was it left open? Write a \
                         quote that belongs to the value twice"
                    )
                };
                (line, reason, line == end)
            }
        }
    }
}
