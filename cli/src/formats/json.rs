//! Reads JSON records: one object per line, an array of objects, or a sequence of multi-line objects. The
//! array may be wrapped in an API response object.

use std::{collections::VecDeque, io::Read};

use super::{
    NOT_UTF8, ParsedLine, RECORD_BYTES_MAX, ReadSettings,
    detect::Sample,
    foreign::Decoder,
    members::{self, Members},
    source::Source,
};

/// Names of the record arrays in etcd, DynamoDB and CouchDB responses. `BEFORE_LISTS` names the fields that
/// may precede them.
const LISTS: [&str; 5] = ["kvs", "Items", "rows", "results", "docs"];
const BEFORE_LISTS: [&str; 10] = [
    "count",
    "more",
    "header",
    "Count",
    "ScannedCount",
    "ConsumedCapacity",
    "total_rows",
    "offset",
    "update_seq",
    "last_seq",
];
/// Number of bytes at the start of a JSON object that are searched for an array of records, to detect an
/// imported API response of etcd, DynamoDB or CouchDB.
const RESPONSE_HEAD_MAX: usize = 4 << 10;

/// Size in bytes above which an object that begins with an array of records is always an API response.
const RESPONSE_PEEK_MAX: usize = RECORD_BYTES_MAX / 2;
/// Maximum number of records, and of bytes, from which a file's format is detected.
const SAMPLE_RECORDS: usize = 100;
const SAMPLE_BYTES: usize = 4 << 20;

/// An iterator over the records of a JSON file.
pub(super) struct JsonReader<R> {
    objects: ObjectReader<R>,
    /// The objects that were read ahead to detect the format.
    samples: VecDeque<Result<RawObject, ParsedLine>>,
    decoder: Decoder,
}

/// The unparsed text of one record.
struct RawObject {
    line: u64,
    text: Vec<u8>,
    is_in_array: bool,
}

impl RawObject {
    fn members(&self) -> Result<Members<'_>, String> {
        Members::parse(std::str::from_utf8(&self.text).map_err(|_| NOT_UTF8)?)
    }
}

impl<R: Read> JsonReader<R> {
    /// Reads the first records to detect the file's format.
    pub(super) fn new(reader: R, settings: ReadSettings) -> Self {
        let mut objects = ObjectReader::new(reader, settings.clone());
        let (mut samples, mut bytes) = (VecDeque::new(), 0);
        while samples.len() < SAMPLE_RECORDS
            && bytes < SAMPLE_BYTES
            && let Some(object) = objects.next()
        {
            bytes += object.as_ref().map_or(0, |object| object.text.len());
            samples.push_back(object);
        }
        let parsed = samples.iter().flatten().filter_map(|object| {
            let (members, is_in_array) = (object.members().ok()?, object.is_in_array);
            Some(Sample { members, is_in_array })
        });
        let survey = settings.survey.clone();
        let decoder = Decoder::new(settings, &parsed.collect::<Vec<_>>());
        if !samples.is_empty() {
            survey.set_format(decoder.format());
        } else if objects.shape == Shape::Objects {
            survey.set_format("JSON without records");
        }
        Self {
            objects,
            samples,
            decoder,
        }
    }
}

impl<R: Read> Iterator for JsonReader<R> {
    type Item = ParsedLine;

    fn next(&mut self) -> Option<ParsedLine> {
        loop {
            let object = match self.samples.pop_front().or_else(|| self.objects.next())? {
                Ok(object) => object,
                Err(fatal) => return Some(fatal),
            };
            let record = object.members().and_then(|members| self.decoder.record(&members));
            match record {
                Ok(None) => {}
                Ok(Some((record, lineage))) => {
                    return Some(ParsedLine {
                        line: object.line,
                        record: Ok(record),
                        lineage,
                        is_fatal: false,
                        required_option: None,
                    });
                }
                Err(reason) => return Some(ParsedLine::failed(object.line, reason, false)),
            }
        }
    }
}

/// An iterator that splits a JSON file into the text of its records. It ends after a fatal error.
struct ObjectReader<R> {
    source: Source<R>,
    settings: ReadSettings,
    shape: Shape,
    /// True if the file consists of API responses, as decided from its first object.
    has_responses: bool,
    /// True while inside an array, which must be closed before the end of the file.
    in_array: bool,
    /// True while reading an array of records that is wrapped in an API response, such as etcd's `kvs`.
    in_response: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shape {
    Unknown,
    /// One object per line, so a malformed line does not affect the others.
    Lines,
    /// A sequence of objects with arbitrary line breaks, possibly in an array.
    Objects,
    Done,
}

impl<R: Read> ObjectReader<R> {
    fn new(reader: R, settings: ReadSettings) -> Self {
        Self {
            source: Source::new(reader),
            settings,
            shape: Shape::Unknown,
            has_responses: false,
            in_array: false,
            in_response: false,
        }
    }

    /// Detects the layout from the first line: `[` or an unfinished object means [`Shape::Objects`].
    fn shape(&mut self) -> Result<Shape, String> {
        let space = self.space()?;
        self.source.consume(space);
        let has_list = self.list()?.is_some();
        self.has_responses = has_list && !self.has_key_field();
        if self.has_responses || self.source.peek(0)? == Some(b'[') {
            return Ok(Shape::Objects);
        }
        let (length, _) = self.source.line_length(0)?;
        let text = self.source.peeked(length).trim_ascii();
        let is_incomplete = |text: &[u8]| {
            serde_json::from_slice::<serde::de::IgnoredAny>(text).is_err_and(|error| error.is_eof())
        };
        Ok(match text.first() {
            Some(b'{') if (has_list || !text.contains(&b'"')) && is_incomplete(text) => Shape::Objects,
            _ => Shape::Lines,
        })
    }

    /// Returns true if the next object has a key field of its own. It is then a record, even if it begins
    /// with an array such as `results`.
    fn has_key_field(&mut self) -> bool {
        let Ok(length) = object(&mut self.source, 0, RESPONSE_PEEK_MAX) else {
            return false;
        };
        let text = String::from_utf8_lossy(self.source.peeked(length));
        let keys = self.settings.mapping.iter().flat_map(|mapping| &mapping.keys);
        Members::parse(&text).is_ok_and(|members| {
            keys.map(String::as_str)
                .chain(["_id"])
                .any(|name| members.has(name) && !BEFORE_LISTS.contains(&name))
        })
    }

    /// Returns the offset of the record array if the next object is an API response that contains one.
    fn list(&mut self) -> Result<Option<usize>, String> {
        let mut length = 0;
        loop {
            let byte = self.source.peek(length)?;
            length += usize::from(byte.is_some());
            let is_incomplete = byte.is_some() && length < RESPONSE_HEAD_MAX;
            // Input may arrive line by line, so wait for no more lines than are needed to decide.
            if is_incomplete && byte != Some(b'\n') {
                continue;
            }
            let list = members::list(self.source.peeked(length), &LISTS, &BEFORE_LISTS);
            if !is_incomplete || list != Some(length) {
                return Ok(list.filter(|at| *at < length));
            }
        }
    }

    /// Consumes the rest of a response after its record array, and adds a remark if the response was
    /// paginated.
    fn finish_response(&mut self) -> Result<(), String> {
        let length = object(&mut self.source, 1, usize::MAX)?;
        let rest = String::from_utf8_lossy(self.source.peeked(length)).replace(char::is_whitespace, "");
        if rest.contains("\"more\":true")
            || rest.contains("\"NextToken\":")
            || rest.contains("\"LastEvaluatedKey\":{")
        {
            self.settings.remarks.add(
                "responses indicate that there are more records, which are not in this file: export and \
                 import the remaining pages too",
            );
        }
        self.source.consume(length);
        self.in_response = false;
        Ok(())
    }

    fn space(&mut self) -> Result<usize, String> {
        let mut length = 0;
        while matches!(self.source.peek(length)?, Some(b' ' | b'\t' | b'\r' | b'\n')) {
            length += 1;
        }
        Ok(length)
    }

    fn next_line(&mut self) -> Result<Option<RawObject>, String> {
        loop {
            let line = self.source.line();
            let (length, full_length) = self.source.line_length(0)?;
            if full_length == 0 {
                return Ok(None);
            }
            let text = self.source.peeked(length).trim_ascii().to_vec();
            self.source.consume(full_length);
            if !text.is_empty() {
                return Ok(Some(RawObject {
                    line,
                    text,
                    is_in_array: false,
                }));
            }
        }
    }

    fn next_object(&mut self) -> Result<Option<RawObject>, String> {
        let Some(length) = self.find_object()? else {
            return Ok(None);
        };
        let (line, text) = (self.source.line(), self.source.peeked(length).to_vec());
        self.source.consume(length);
        Ok(Some(RawObject {
            line,
            text,
            is_in_array: self.in_array,
        }))
    }

    /// Consumes the input up to the next record, and returns the record's length.
    fn find_object(&mut self) -> Result<Option<usize>, String> {
        loop {
            let space = self.space()?;
            self.source.consume(space);
            match self.source.peek(0)? {
                None if self.in_array => {
                    return Err("the file ends within an array; is it cut off?".to_owned());
                }
                None => return Ok(None),
                Some(b']') if self.in_response => {
                    self.source.consume(1);
                    self.in_array = false;
                    self.finish_response()?;
                    continue;
                }
                Some(byte @ (b'[' | b']')) => self.in_array = byte == b'[',
                Some(b',') => {}
                Some(b'{') => {
                    let list = if self.in_array || !self.has_responses {
                        None
                    } else {
                        self.list()?
                    };
                    let Some(list) = list else {
                        return object(&mut self.source, 0, usize::MAX).map(Some);
                    };
                    self.source.consume(list);
                    self.in_response = true;
                    continue;
                }
                Some(_) => {
                    return Err(
                        "unexpected text in the JSON input: a record must begin here, with {".to_owned(),
                    );
                }
            }
            self.source.consume(1);
        }
    }
}

impl<R: Read> Iterator for ObjectReader<R> {
    type Item = Result<RawObject, ParsedLine>;

    fn next(&mut self) -> Option<Self::Item> {
        let next = match self.shape {
            Shape::Done => return None,
            Shape::Lines => self.next_line(),
            Shape::Objects => self.next_object(),
            Shape::Unknown => match self.shape() {
                Ok(shape) => {
                    self.shape = shape;
                    return self.next();
                }
                Err(reason) => Err(reason),
            },
        };
        let next = next.map_err(|reason| {
            self.shape = Shape::Done;
            ParsedLine::failed(self.source.line(), reason, true)
        });
        next.transpose()
    }
}

/// Returns the length up to the brace that closes the next object, or the current one if `depth` braces are
/// already open. Ignores braces in strings. Fails if that length would exceed `length_max`.
fn object<R: Read>(source: &mut Source<R>, mut depth: usize, length_max: usize) -> Result<usize, String> {
    let (mut at, mut in_string) = (0, false);
    while at < length_max
        && let Some(byte) = source.peek(at)?
    {
        at += 1;
        match (in_string, byte) {
            (true, b'\\') => at += 1,
            (_, b'"') => in_string = !in_string,
            (false, b'{') => depth += 1,
            (false, b'}') => {
                depth -= 1;
                if depth == 0 {
                    return Ok(at);
                }
            }
            _ => {}
        }
    }
    Err("the record that begins here does not end: the JSON input ends before its closing brace".to_owned())
}
