//! Rejects rows whose values depend on the tool that wrote the file, unless `--from` names that tool.

use std::io::Read;

use super::{
    rows::{Escapes, Row, Style, peek_row, push_hex},
    source::Source,
};
use crate::cli::Origin;

const AMBIGUOUS_ESCAPES: &str = "cqlsh may have escaped this row once or twice; pass --from cqlsh-double if \
    the file has \\\\n for a line break and four backslashes for one, as with current Python versions, and \
    otherwise --from cqlsh-single";
const NOT_ESCAPED_TWICE: &str = "this row is not escaped twice; import the file with --from cqlsh-single";

/// The separators of the dumps that never quote a cell: tabs from PostgreSQL, MySQL and jq, and bars from sqlite3
/// and `psql -A`. Tools that write commas or semicolons quote as in RFC 4180.
const DUMP_SEPARATORS: [u8; 2] = *b"\t|";

/// Returns true if the file may be a dump in which all quotes are data.
pub(super) fn may_be_unquoted(style: Style) -> bool {
    style.origin.is_none() && DUMP_SEPARATORS.contains(&style.separator)
}

/// Finishes decoding `row`, which is the next row of `source`, in a table of `width` columns. Updates `style` if
/// the file shows its dialect.
pub(super) fn resolve<R: Read>(
    row: &mut Row,
    source: &mut Source<R>,
    width: usize,
    style: &mut Style,
) -> Result<(), String> {
    match style.origin {
        None if may_be_unquoted(*style) && row.cells.iter().any(|cell| cell.quoted) => {
            // An escaped separator or line break would defeat the count of cells.
            if style.escapes == Escapes::All || !has_necessary_quotes(source, width, *style) {
                return Err(format!(
                    "the quotes in this row may enclose a cell or belong to it; pass --from csv to remove them \
                     (spreadsheets; --from sql for a database's CSV), or {} to keep them (unquoted dumps, jq, \
                     sqlite3 without -csv)",
                    unquoted_options(style.separator)
                ));
            }
            style.origin = Some(Origin::Csv);
        }
        Some(Origin::Cqlsh)
            if row.has_double_backslash
                && row.cells.iter().all(|cell| unescape_text(&cell.text).is_some()) =>
        {
            return Err(AMBIGUOUS_ESCAPES.to_owned());
        }
        Some(Origin::CqlshDouble) => {
            for cell in &mut row.cells {
                cell.text = unescape_text(&cell.text).ok_or(NOT_ESCAPED_TWICE)?;
            }
        }
        _ => {}
    }
    Ok(())
}

/// Returns true if one of the rows that `source` can buffer has quotes that only a CSV writer produces: around a
/// separator, a line break or a doubled quote.
fn has_necessary_quotes<R: Read>(source: &mut Source<R>, width: usize, style: Style) -> bool {
    let mut from = 0;
    while let Ok(Some(row)) = peek_row(source, from, style) {
        let has_doubled_quote = style.escapes == Escapes::None
            && row
                .cells
                .iter()
                .any(|cell| cell.quoted && cell.text.contains(&b'"'));
        let raw = &source.peeked(from + row.length)[from..];
        let is_table_without_quoting = raw.split(|byte| matches!(byte, b'\r' | b'\n')).all(|line| {
            line.is_empty()
                || [width, row.cells.len()].contains(&line.split(|byte| *byte == style.separator).count())
        });
        if has_doubled_quote || !is_table_without_quoting {
            return true;
        }
        from += row.length;
    }
    false
}

/// Returns the options for a file with this separator in which all quotes are data.
pub(super) fn unquoted_options(separator: u8) -> String {
    match separator {
        b'\t' => "--from tsv".to_owned(),
        _ => format!("--from tsv --delimiter '{}'", char::from(separator)),
    }
}

/// Reverses the escapes of cqlsh's `format_value_text`. Returns `None` for any other escape sequence.
fn unescape_text(escaped: &[u8]) -> Option<Vec<u8>> {
    let (mut bytes, mut text) = (escaped.iter().copied(), Vec::with_capacity(escaped.len()));
    while let Some(byte) = bytes.next() {
        if byte != b'\\' {
            text.push(byte);
            continue;
        }
        match bytes.next()? {
            b'\\' => text.push(b'\\'),
            b'n' => text.push(b'\n'),
            b'r' => text.push(b'\r'),
            b't' => text.push(b'\t'),
            b'x' => push_hex(&mut text, bytes.next(), bytes.next())?,
            _ => return None,
        }
    }
    Some(text)
}
