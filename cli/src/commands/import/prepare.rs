//! Reads, sorts and checks the whole input of an import, before anything is written.

use std::{collections::BTreeMap, io};

use dynamo_core::crdt::DataType;

use super::{
    input::Inputs,
    reduce::{InputRecord, LinePosition, Reduction},
    sort::{RecordSorter, SortedRecords, sort_failed},
    tally::{Tally, describe_position},
    typed::combine::{DATA_TYPES, combine, declared_type},
};
use crate::{
    cli::Import,
    commands::progress::Progress,
    failure::Failure,
    formats::{Content, Record},
    output::{Output, one_line},
    values,
};

pub(super) const REFUSED: &str = "cannot import anything";
/// Number of records that are shown before the import writes.
const PREVIEW_RECORDS: u64 = 3;
const PREVIEW_CHARS_MAX: usize = 200;
/// Number of records or keys between two updates of the progress.
const PROGRESS_STEP: u64 = 1024;

/// For each data type that a bucket may have, the first value of the input that cannot be converted to it.
pub(super) type ConversionFailures = BTreeMap<DataType, Failure>;

/// An input that is ready to be written.
pub(super) struct Prepared {
    pub(super) sorted: SortedRecords,
    /// The time at which the expiry of the records is judged, in Unix milliseconds.
    pub(super) now_ms: u64,
    /// Empty with `--continue-on-error`.
    pub(super) conversion_failures: ConversionFailures,
    /// The size of the largest plain value that is to be written, and the last line of its key.
    pub(super) largest_value: (usize, LinePosition),
}

/// Returns the input and its counts so far. The input is `None` if it is refused because of a malformed line.
pub(super) fn prepare(import: &Import, output: Output) -> Result<(Option<Prepared>, Tally), Failure> {
    let inputs = Inputs::open(import)?;
    let mut tally = Tally::default();
    let sorted = read(import, &inputs, &mut tally, output)?;
    let prepared = sorted.map(|sorted| check(import, sorted, &mut tally, output));
    let prepared = prepared.transpose().map_err(|error| sort_failed(&error))?;
    for (message, count) in inputs.remarks.all() {
        output.note(&format!("{count} {message}"));
    }
    let is_refused = tally.is_refused(import);
    Ok((prepared.filter(|_| !is_refused), tally))
}

/// Sorts all records, and shows the first. Returns `None` if a malformed line ends the import.
fn read(
    import: &Import,
    inputs: &Inputs<'_>,
    tally: &mut Tally,
    output: Output,
) -> Result<Option<SortedRecords>, Failure> {
    let (mut sorter, mut has_values) = (RecordSorter::new(), false);
    let progress = Progress::new(output, inputs.size);
    let announce = |line: &str| {
        if !output.is_json() {
            progress.suspend(|output| output.note(line));
        }
    };
    for (file, path) in import.files.iter().enumerate() {
        let mut lines = inputs.read(path)?.peekable();
        // The format is known once the first line is parsed.
        lines.peek();
        let path = path.display().to_string();
        let name = if path == "-" { "standard input" } else { &path };
        match inputs.survey.take_format() {
            Some(format) => {
                announce(&format!("reading {name} as {format}"));
                tally.add_file(&path, &format);
            }
            None if lines.peek().is_none() => announce(&format!("{name} is empty")),
            None => {}
        }
        for parsed in lines {
            let (line, lineage) = (parsed.line, parsed.lineage);
            let position = LinePosition { file, line };
            let record = match parsed.record {
                Ok(record) => record,
                Err(reason) => {
                    tally.is_input_incomplete |= parsed.is_fatal;
                    tally.required_option = parsed.required_option;
                    tally.add_malformed(import, position, &reason, &progress);
                    if tally.is_refused(import) {
                        return Ok(None);
                    }
                    if parsed.is_fatal {
                        let warning = format!(
                            "warning: cannot read {name} beyond line {line}, so any later records are neither \
                             imported nor counted"
                        );
                        progress.suspend(|output| output.note(&warning));
                    }
                    continue;
                }
            };
            tally.input_records += 1;
            if tally.input_records <= PREVIEW_RECORDS {
                let preview = preview(&record);
                announce(&format!("  {preview}"));
                tally.preview.push(preview);
            }
            if tally.input_records.is_multiple_of(PROGRESS_STEP) {
                let (records, bytes) = (tally.input_records, inputs.read_bytes());
                progress.update(
                    bytes,
                    format!("reading: {records} records, {}", values::size(bytes)),
                );
            }
            let Record { key, content } = record;
            has_values |= !matches!(&content, Content::Plain(plain) if plain.value.is_empty());
            let record = InputRecord {
                position,
                content,
                lineage,
            };
            sorter.add(&key, record).map_err(|error| sort_failed(&error))?;
        }
    }
    progress.finish();
    if !tally.has_files() && tally.malformed == 0 {
        return Err(Failure::new(REFUSED, "the input is empty")
            .hint("check that the command that exported it has succeeded"));
    }
    let columns = inputs.survey.check_columns();
    columns.map_err(|cause| Failure::new(REFUSED, cause))?;
    if tally.input_records + tally.malformed == 0 {
        output.note("warning: the input has no records, so nothing is imported");
    } else if !has_values && tally.input_records > 0 {
        output.note(
            "warning: all values are empty; the export may have only keys, as with `etcdctl --keys-only`",
        );
    }
    sorter.finish().map(Some).map_err(|error| sort_failed(&error))
}

/// Describes a record as it would be stored.
fn preview(record: &Record) -> String {
    let shorten = |text: String| match text.char_indices().nth(PREVIEW_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    };
    let key = shorten(values::show(&record.key));
    let value = match &record.content {
        Content::Deleted => return format!("{key:?} is deleted"),
        Content::Plain(plain) => values::show(&plain.value),
        Content::Typed { value, .. } => values::show(&super::store::encode_typed(value)),
    };
    let expiry = match record.expires_at_ms() {
        None | Some(dynamo_core::bucket::NO_EXPIRY_MS) => String::new(),
        Some(at_ms) => format!(" (expires {})", values::show_time(at_ms)),
    };
    format!("{key:?} = {}{expiry}", one_line(&shorten(value)))
}

/// Reduces every key once, to count the keys and to find the records that contradict each other.
fn check(
    import: &Import,
    mut sorted: SortedRecords,
    tally: &mut Tally,
    output: Output,
) -> io::Result<Prepared> {
    let (now_ms, mut conversion_failures) = (values::now_ms(), ConversionFailures::new());
    let progress = Progress::new(output, Some(tally.input_records));
    let (mut records, mut outdated, mut largest_value) = (0, 0, (0, LinePosition::default()));
    for reduction in sorted.reduce(now_ms)? {
        let Reduction {
            desired,
            counts,
            rejections,
        } = reduction?;
        let about_key = |cause: &str| format!("the key {:?} {cause}", values::show(&desired.key));
        for (position, cause) in &rejections {
            tally.add_malformed(import, *position, &about_key(cause), &progress);
        }
        tally.malformed += counts.rejected - rejections.len() as u64;
        tally.add_key(&counts);
        let winners = desired
            .values
            .iter()
            .take(desired.winners)
            .filter_map(Content::as_plain);
        if let Some(bytes) = winners
            .map(|plain| plain.value.len())
            .max()
            .filter(|bytes| *bytes > largest_value.0)
        {
            largest_value = (bytes, counts.last);
        }
        // With --continue-on-error, such keys fail one by one when they are written.
        if !import.continue_on_error {
            let find_error = |data_type| combine(&desired, data_type, import.overwrite).err();
            let describe = |reason| format!("key {:?}: {reason}", values::show(&desired.key));
            if let Some(reason) = declared_type(&desired).and_then(find_error) {
                tally.add_malformed(import, counts.last, &describe(reason), &progress);
            }
            for data_type in DATA_TYPES {
                if !conversion_failures.contains_key(&data_type)
                    && let Some(reason) = find_error(declared_type(&desired).unwrap_or(data_type))
                {
                    let cause = format!("{}: {}", describe_position(import, counts.last), describe(reason));
                    conversion_failures.insert(data_type, Failure::new(REFUSED, cause));
                }
            }
        }
        (records, outdated) = (records + counts.live + counts.expired, outdated + counts.outdated);
        if tally.input_keys.is_multiple_of(PROGRESS_STEP) {
            let total = tally.input_records;
            progress.update(records, format!("checking: {records} of {total} records"));
        }
    }
    progress.finish();
    if outdated > 0 {
        output.note(&format!(
            "{outdated} changes were skipped, because they follow a newer change of their key"
        ));
    }
    Ok(Prepared {
        sorted,
        now_ms,
        conversion_failures,
        largest_value,
    })
}
