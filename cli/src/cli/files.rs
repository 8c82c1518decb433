//! Arguments of `import` and `export`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, ValueEnum};
use encoding_rs::Encoding;

use super::Route;
use crate::{
    formats::{self, ColumnMapping},
    values,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum RecordFormat {
    /// One JSON object per line, with key or key_b64, and value or value_b64
    Ndjson,
    /// A header row with key or key_b64, and value or value_b64, then one record per line
    Csv,
}

/// The store or tool that wrote an import file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Origin {
    /// NDJSON from `dynamoctl export`
    Dynamoctl,
    /// Any JSON objects, without special fields
    Json,
    /// A table with commas, semicolons, tabs or bars between its cells, which may be in quotes
    Csv,
    /// Like csv, where an empty cell without quotes is NULL, as from PostgreSQL's COPY and sqlite3 -csv; a
    /// row whose whole value is NULL is left out
    Sql,
    /// Text with tabs, or --delimiter, in which quotes are data; add --backslash-escapes for PostgreSQL, MySQL
    /// and jq
    Tsv,
    /// The CSV of cqlsh's COPY TO; implies --backslash-escapes
    Cqlsh,
    /// Like cqlsh, where a backslash is written as two
    CqlshSingle,
    /// Like cqlsh, where a backslash is written as four, as with current Python versions
    CqlshDouble,
    /// JSON from redis-dump or RIOT
    Redis,
    /// The output of `etcdctl get -w json`
    Etcd,
    /// The output of `consul kv export`, or of Consul's HTTP API
    Consul,
    /// CouchDB documents, or a response of _all_docs or _changes
    Couchdb,
    /// The output of mongoexport
    Mongodb,
    /// A full or incremental export in DynamoDB JSON, or the output of a scan
    Dynamodb,
}

impl Origin {
    pub(crate) fn is_cqlsh(self) -> bool {
        matches!(self, Self::Cqlsh | Self::CqlshSingle | Self::CqlshDouble)
    }
}

/// Import records from files
///
/// The import first reads all input, sorts it by key in TMPDIR, and shows its first records. If a line is
/// malformed, nothing is written.
///
/// By default nothing is overwritten or deleted: keys that already exist are kept and counted, so the
/// application may write to the bucket during the import. With --overwrite, records replace the values of
/// existing keys, and the deletions of an incremental export are applied to them. NDJSON files written by
/// `export` preserve siblings, expiry times and data types.
///
/// The format of each file is detected and printed: exports from Redis (redis-dump, RIOT), DynamoDB, MongoDB,
/// etcd, Consul and CouchDB, and any other table with --key-column. Column options apply after the format is
/// decoded. Common variants from spreadsheets and other tools are accepted: semicolon or tab delimiters,
/// UTF-16, a title above the header row, a JSON array, and gzip or zstd compression. In a bucket of counters,
/// flags or another data type, values are converted to that type. If the cluster is overloaded or
/// unavailable, the import backs off and retries.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Examples:
  dynamoctl import words.ndjson
  dynamoctl import users.csv --key-column id --dry-run
  dynamoctl import prices.csv --bucket prices --concurrency 16
  dynamoctl import kunden.csv --encoding windows-1252
  dynamoctl import orders.csv.gz --key-column id --value-column total
  dynamoctl import data/*.json.gz --key-column pk --key-column sk --expires-column ttl --rate 2000
  dynamoctl import users.csv --from cqlsh --columns id,name,city --key-column id
  etcdctl get --prefix '' -w json | dynamoctl import -
Lines:
  {\"key\":\"cart:alice\",\"value\":\"potato\"}
  {\"key_b64\":\"AP8=\",\"value_b64\":\"3q2+7w==\",\"expires_at_ms\":1800000000000}
  {\"key\":5,\"value\":{\"name\":\"potato\"}}
  {\"key\":\"page:1\",\"typed\":{\"type\":\"counter\",\"value\":5}}")]
pub(crate) struct Import {
    /// Files to read, in this order; - is standard input
    #[arg(required = true, value_name = "FILE")]
    pub(crate) files: Vec<PathBuf>,
    /// Check the input and show its first records, without writing; needs no cluster
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// File format [default: detected from the file extension or the first character]
    #[arg(long, value_enum)]
    pub(crate) format: Option<RecordFormat>,
    /// Store or tool that wrote the files [default: detected from the first records of each file]
    #[arg(long, value_enum, value_name = "SOURCE")]
    pub(crate) from: Option<Origin>,
    /// Column names of CSV files that have no header row
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    pub(crate) columns: Vec<String>,
    /// Character between CSV cells, or "tab" [default: detected]
    #[arg(long, value_name = "CHARACTER", value_parser = delimiter)]
    pub(crate) delimiter: Option<u8>,
    /// Column, field or attribute to use as the key; repeat it for a composite key
    #[arg(long, value_name = "NAME")]
    pub(crate) key_column: Vec<String>,
    /// Separator between the parts of a composite key
    #[arg(long, value_name = "TEXT", default_value = ":", requires = "key_column")]
    pub(crate) key_separator: String,
    /// Column to use as the value; several are combined into a JSON object [default: the format's
    /// value, or all other columns]
    #[arg(long, value_name = "NAME")]
    pub(crate) value_column: Vec<String>,
    /// Column with the record's expiry time: Unix seconds, Unix milliseconds or a date
    #[arg(long, value_name = "NAME")]
    pub(crate) expires_column: Option<String>,
    /// Maximum number of record batches to write concurrently
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=256))]
    pub(crate) concurrency: u32,
    /// Maximum number of keys to write per second [default: as many as the cluster accepts]
    #[arg(long, value_name = "PER_SECOND", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) rate: Option<u32>,
    /// Skip malformed lines, and continue after failed puts; the exit code is still 1
    #[arg(long)]
    pub(crate) continue_on_error: bool,
    /// Replace or delete existing keys; if a key occurs more than once, the last line wins
    #[arg(long)]
    pub(crate) overwrite: bool,
    /// Write unconditionally, which is faster. The bucket's conflict rule merges a record with an existing
    /// value: it becomes a sibling, or replaces the value in an lww bucket
    #[arg(long, conflicts_with = "overwrite")]
    pub(crate) merge: bool,
    /// Write data types even if another region's writes may be missing; its deletes, imports and restores of
    /// the same keys then falsify the values
    #[arg(long)]
    pub(crate) skip_region_check: bool,
    /// Text encoding, such as windows-1252 or shift_jis; UTF-8 and UTF-16 are detected automatically
    #[arg(long, value_name = "NAME", value_parser = formats::encoding::by_label)]
    pub(crate) encoding: Option<&'static Encoding>,
    /// In CSV cells, decode \", \\, \n, \r and \t, and treat \N as null, as in database dumps
    #[arg(long)]
    pub(crate) backslash_escapes: bool,
    /// Import a final CSV row such as "Total,1250" instead of leaving it out
    #[arg(long)]
    pub(crate) keep_totals: bool,
    /// How long to keep retrying while the cluster accepts no writes, such as 30s or 5m
    #[arg(long, value_name = "DURATION", value_parser = values::duration, default_value = "5m")]
    pub(crate) give_up_after: Duration,
    /// How to route requests: directly to each key's replicas, or only to the --endpoint nodes
    #[arg(long, value_enum, default_value = "ring")]
    pub(crate) route: Route,
}

fn delimiter(text: &str) -> Result<u8, String> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [byte] if !matches!(byte, b'"' | b'\\' | b'\r' | b'\n') => Ok(*byte),
        _ => Err("expected one ASCII character other than a quote or a backslash".to_owned()),
    }
}

impl Import {
    /// Returns the user's column mapping, or `None` if no column option was given.
    pub(crate) fn column_mapping(&self) -> Option<ColumnMapping> {
        let has_mapping =
            !self.key_column.is_empty() || !self.value_column.is_empty() || self.expires_column.is_some();
        has_mapping.then(|| ColumnMapping {
            keys: self.key_column.clone(),
            separator: self.key_separator.clone(),
            values: self.value_column.clone(),
            expires: self.expires_column.clone(),
        })
    }
}

/// Export all records in a bucket to a file
///
/// Records are written in ring (hash) order, one line per sibling, in a format that `import` can read. An
/// existing file is replaced only once the new one is complete. The output is compressed if the file name
/// ends in .gz or .zst.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl export > dump.ndjson
  dynamoctl export carts.csv --bucket carts --prefix cart:
  dynamoctl export - --format csv | head")]
pub(crate) struct Export {
    /// File to write; - is standard output
    #[arg(default_value = "-")]
    pub(crate) file: PathBuf,
    /// File format [default: from the file extension; ndjson for standard output]
    #[arg(long, value_enum)]
    pub(crate) format: Option<RecordFormat>,
    /// Export only keys with this prefix
    #[arg(long, default_value = "")]
    pub(crate) prefix: String,
    /// Skip keys that cannot be read; the exit code is still 1
    #[arg(long)]
    pub(crate) continue_on_error: bool,
    /// How to route requests: directly to each key's replicas, or only to the --endpoint nodes
    #[arg(long, value_enum, default_value = "ring")]
    pub(crate) route: Route,
}
