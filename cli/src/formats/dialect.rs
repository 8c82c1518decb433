//! Rejects rows whose values depend on the tool that wrote the file, unless `--from` names that tool.

use super::rows::{Escapes, Row, Style, push_hex};
use crate::cli::Origin;

const AMBIGUOUS_ESCAPES: &str = "cqlsh may have escaped this row once or twice; pass --from cqlsh-double if \
    the file has \\\\n for a line break and four backslashes for one, as with current Python versions, and \
    otherwise --from cqlsh-single";
const NOT_ESCAPED_TWICE: &str = "this row is not escaped twice; import the file with --from cqlsh-single, \
    and with --overwrite if earlier rows have backslashes";

/// Finishes decoding `row`, which was parsed from `raw` in a table of `width` columns. Updates `style` if the
/// row shows the file's dialect.
pub(super) fn resolve(row: &mut Row, raw: &[u8], width: usize, style: &mut Style) -> Result<(), String> {
    match style.origin {
        // With commas, RFC 4180 defines the meaning of quotes.
        None if style.separator != b',' && row.cells.iter().any(|cell| cell.quoted) => {
            let has_doubled_quote = style.escapes == Escapes::None
                && row
                    .cells
                    .iter()
                    .any(|cell| cell.quoted && cell.text.contains(&b'"'));
            let is_table_without_quoting = raw.split(|byte| matches!(byte, b'\r' | b'\n')).all(|line| {
                line.is_empty()
                    || [width, row.cells.len()].contains(&line.split(|byte| *byte == style.separator).count())
            });
            // An escaped separator or line break would defeat the count of cells.
            if style.escapes == Escapes::All || (is_table_without_quoting && !has_doubled_quote) {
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
