//! Opens the files of an import, and selects their formats.

use std::{
    fs::{self, File},
    io::{self, Read},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use super::prepare::REFUSED;
use crate::{
    cli::{Import, Origin, RecordFormat},
    failure::Failure,
    formats::{
        self, ParsedLine, ReadSettings, Remarks, Survey,
        compression::{self, Codec},
    },
};

type Reader = Box<dyn Read + Send>;

/// The files of an import, and the observations about those that were read.
pub(super) struct Inputs<'a> {
    import: &'a Import,
    /// The total size in bytes, if all inputs are regular files.
    pub(super) size: Option<u64>,
    read_bytes: Arc<AtomicU64>,
    pub(super) remarks: Remarks,
    pub(super) survey: Survey,
}

impl<'a> Inputs<'a> {
    /// Checks that all files exist and have a known format, and that compressed regular files are intact.
    pub(super) fn open(import: &'a Import) -> Result<Self, Failure> {
        let mut total = Some(0);
        for path in &import.files {
            let size = regular_size(path).map_err(|error| cannot_open(path, &error))?;
            if size.is_some() {
                decompress(import, path, open(path))?;
                open(path)
                    .and_then(compression::verify)
                    .map_err(|error| damaged(path, &error))?;
            }
            total = total.zip(size).map(|(total, size)| total + size);
        }
        let columns = import.column_mapping().map(|mapping| mapping.optional_columns());
        Ok(Self {
            import,
            size: total,
            read_bytes: Arc::default(),
            remarks: Remarks::default(),
            survey: Survey::of_columns(columns.unwrap_or_default()),
        })
    }

    /// Returns the number of bytes read so far, before decompression.
    pub(super) fn read_bytes(&self) -> u64 {
        self.read_bytes.load(Ordering::Relaxed)
    }

    /// Returns the records of one of the files.
    pub(super) fn read(&self, path: &Path) -> Result<Box<dyn Iterator<Item = ParsedLine>>, Failure> {
        let (import, count) = (self.import, Arc::clone(&self.read_bytes));
        let reader = open(path).map(|inner| Box::new(CountingReader { inner, count }) as Reader);
        let (reader, format) = decompress(import, path, reader)?;
        let settings = ReadSettings {
            format,
            encoding: import.encoding,
            origin: import.from,
            backslashes: import.backslash_escapes || import.from.is_some_and(Origin::is_cqlsh),
            separator: import
                .delimiter
                .or((import.from == Some(Origin::Tsv)).then_some(b'\t')),
            column_names: import.columns.clone(),
            keep_totals: import.keep_totals,
            mapping: import.column_mapping(),
            remarks: self.remarks.clone(),
            survey: self.survey.clone(),
        };
        Ok(formats::read(settings, reader))
    }
}

/// Returns the size of a regular file, or `None` for a pipe or a terminal, which can be read only once.
fn regular_size(path: &Path) -> io::Result<Option<u64>> {
    if path == Path::new("-") {
        return Ok(None);
    }
    let metadata = fs::metadata(path)?;
    if metadata.is_dir() {
        return Err(io::Error::other(
            "it is a directory; name its files, as in data/*.json.gz",
        ));
    }
    Ok(metadata.is_file().then_some(metadata.len()))
}

fn open(path: &Path) -> io::Result<Reader> {
    if path == Path::new("-") {
        return Ok(Box::new(io::stdin()));
    }
    Ok(Box::new(File::open(path)?))
}

/// Returns a decompressing reader, and the file's format.
fn decompress(
    import: &Import,
    path: &Path,
    reader: io::Result<Reader>,
) -> Result<(Reader, RecordFormat), Failure> {
    let reader = reader.map_err(|error| cannot_open(path, &error))?;
    let mut reader = compression::decompress(reader).map_err(|error| unreadable(path, &error))?;
    let format = match format_of(path, requested_format(import)?.or(tsv_format(path))) {
        Ok(format) => format,
        Err(failure) => begins_as_json(&mut reader)
            .map_err(|error| unreadable(path, &error))?
            .then_some(RecordFormat::Ndjson)
            .or(import.delimiter.and(Some(RecordFormat::Csv)))
            .ok_or(failure)?,
    };
    Ok((reader, format))
}

/// Returns the format that the options imply. Fails if they contradict each other.
fn requested_format(import: &Import) -> Result<Option<RecordFormat>, Failure> {
    let of_origin = import.from.and_then(|origin| match origin {
        Origin::Csv
        | Origin::Sql
        | Origin::Tsv
        | Origin::Cqlsh
        | Origin::CqlshSingle
        | Origin::CqlshDouble => Some(RecordFormat::Csv),
        // `dynamoctl export` writes both formats.
        Origin::Dynamoctl => None,
        _ => Some(RecordFormat::Ndjson),
    });
    let of_columns = (!import.columns.is_empty()).then_some(RecordFormat::Csv);
    let mut formats = [import.format, of_origin, of_columns].into_iter().flatten();
    let first = formats.next();
    if formats.any(|format| Some(format) != first) {
        let cause = "one of --format, --from and --columns selects CSV, and another selects JSON";
        return Err(Failure::new(REFUSED, cause));
    }
    Ok(first)
}

fn cannot_open(path: &Path, error: &io::Error) -> Failure {
    Failure::io(format!("cannot open {}", path.display()), error)
}

/// Returns the CSV format for `.tsv` and `.tab` files. They can be imported, but not exported.
fn tsv_format(path: &Path) -> Option<RecordFormat> {
    let extension = Codec::from_path(path)
        .1
        .extension()?
        .to_str()?
        .to_ascii_lowercase();
    matches!(extension.as_str(), "tsv" | "tab").then_some(RecordFormat::Csv)
}

/// Returns `explicit` if set, and otherwise the format implied by the file extension, ignoring a compression
/// suffix.
pub(crate) fn format_of(path: &Path, explicit: Option<RecordFormat>) -> Result<RecordFormat, Failure> {
    let extension = Codec::from_path(path)
        .1
        .extension()
        .and_then(|extension| extension.to_str())
        .map(str::to_ascii_lowercase);
    match (explicit, extension.as_deref()) {
        (Some(format), _) => Ok(format),
        (None, Some("ndjson" | "jsonl" | "json")) => Ok(RecordFormat::Ndjson),
        (None, Some("csv")) => Ok(RecordFormat::Csv),
        _ => Err(Failure::new(
            format!("cannot detect the format of {}", path.display()),
            "the file name ends neither in .ndjson nor in .csv",
        )
        .hint("pass --format ndjson or --format csv")),
    }
}

fn damaged(path: &Path, error: &io::Error) -> Failure {
    let cause = format!("{} is damaged or cut off: {error}", path.display());
    Failure::new(REFUSED, cause).hint(
        "import an intact copy; or, to salvage records that may be wrong, pipe the file into \
         `dynamoctl import - --format FORMAT --continue-on-error`",
    )
}

fn unreadable(path: &Path, error: &io::Error) -> Failure {
    Failure::io(format!("cannot read {}", path.display()), error)
}

/// Returns true if the first character is `{` or `[`, without consuming any input. Skips whitespace, byte
/// order marks and the zero bytes of UTF-16.
fn begins_as_json(reader: &mut Reader) -> io::Result<bool> {
    let (mut seen, mut byte) = (Vec::new(), [0]);
    let is_skipped =
        |byte: u8| byte.is_ascii_whitespace() || matches!(byte, 0 | 0xef | 0xbb | 0xbf | 0xfe | 0xff);
    while seen.last().copied().is_none_or(is_skipped) && reader.read(&mut byte)? > 0 {
        seen.push(byte[0]);
    }
    let is_json = matches!(seen.last(), Some(b'{' | b'['));
    let rest = std::mem::replace(reader, Box::new(io::empty()));
    *reader = Box::new(io::Cursor::new(seen).chain(rest));
    Ok(is_json)
}

/// A reader that counts the bytes read, for the progress bar.
struct CountingReader<R> {
    inner: R,
    count: Arc<AtomicU64>,
}

impl<R: Read> Read for CountingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(buffer)?;
        self.count.fetch_add(read as u64, Ordering::Relaxed);
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_is_inferred_from_the_file_extension() {
        let of = |name: &str| format_of(Path::new(name), None);
        assert_eq!(of("a.ndjson").unwrap(), RecordFormat::Ndjson);
        assert_eq!(of("dir.csv/a.JSONL").unwrap(), RecordFormat::Ndjson);
        assert_eq!(of("a.csv").unwrap(), RecordFormat::Csv);
        assert_eq!(of("a.csv.gz").unwrap(), RecordFormat::Csv);
        assert!(of("-").is_err() && of("a.txt").is_err());
        assert_eq!(
            format_of(Path::new("-"), Some(RecordFormat::Csv)).unwrap(),
            RecordFormat::Csv
        );
    }
}
