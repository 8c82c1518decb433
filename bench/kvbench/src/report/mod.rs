//! Reports results as tables on stdout and as JSON.

pub(crate) mod summary;

use std::{collections::BTreeSet, fmt::Write as _, fs, path::Path};

use anyhow::{Context as _, Result};
use comfy_table::{Cell, CellAlignment, Table, presets};
use serde::Serialize;
use serde_json::{Value, json};

use crate::{
    cli,
    commands::{BenchmarkResult, Comparison, Outcome, Round},
    measure::machine::Machine,
    servers::Kind,
    stats::{Interval, median},
    testbed::{RunResult, log_progress},
};

/// Version of the JSON format. Increment it when a field changes its meaning.
const FORMAT: u32 = 3;

/// Returns the name that an enum value has in JSON and on the command line.
pub(crate) fn name(value: impl Serialize) -> String {
    let value = serde_json::to_value(value).unwrap_or_default();
    value.as_str().unwrap_or("?").to_owned()
}

/// Formats the results of one run.
pub(crate) fn run_table(target: Kind, guarantee: &str, figures: &Value) -> String {
    let mut table = table(["metric", "value"]);
    let number = |path: &str, digits: usize| {
        let value = figures.pointer(path).and_then(Value::as_f64);
        value.map(|value| format!("{value:.digits$}"))
    };
    let rows = [
        ("operations", number("/operations", 0)),
        ("operations / s", number("/operations_per_s", 0)),
        ("failed", number("/failed", 0)),
        ("reads of missing records", number("/missing", 0)),
        (
            "server CPU, us / operation",
            number("/server_us_per_operation", 1),
        ),
        ("operations / server CPU-s", number("/operations_per_cpu_s", 0)),
        ("idle CPU of the servers, cores", number("/idle_cores", 3)),
        (
            "kvbench's own CPU, us / operation",
            number("/client_us_per_operation", 1),
        ),
        ("latency, mean, us", number("/latency/mean_us", 0)),
        ("latency, p50, us", number("/latency/p50_us", 0)),
        ("latency, p99, us", number("/latency/p99_us", 0)),
        (p999_label(figures), number("/latency/p999_us", 0)),
        ("latency, max, us", number("/latency/max_us", 0)),
        ("send delay, p99, us", number("/slip/p99_us", 0)),
        ("values per read", number("/siblings_per_read", 4)),
        (
            "memory of all servers, PSS, MiB",
            Some(format!("{:.0}", mebibytes(figures))),
        ),
        (
            "write amplification of this run",
            number("/storage/write_amplification", 2),
        ),
        (
            "write amplification since the start",
            number("/storage/total_write_amplification", 2),
        ),
        (
            "disk use of all servers, MiB",
            figures["storage"]["disk_bytes"]
                .as_u64()
                .map(|bytes| (bytes >> 20).to_string()),
        ),
        ("others' CPU, cores", number("/cores/foreign", 2)),
        ("interrupts, cores", number("/cores/interrupts", 2)),
        ("CPU steal, cores", number("/cores/steal", 2)),
        ("load average", number("/load_average", 2)),
    ];
    for (label, value) in rows {
        if let Some(value) = value {
            table.add_row([Cell::new(label), right_aligned(value)]);
        }
    }
    let mut text = format!("{target}: {guarantee}\n{table}");
    if let Some(reason) = figures["void"].as_str() {
        let _ = write!(text, "\nVOID: {reason}");
    }
    for (failure, count) in figures["failures"].as_object().into_iter().flatten() {
        let _ = write!(text, "\n{count} x {failure}");
    }
    text
}

/// Formats all pairs of one workload and their results.
pub(crate) fn pair_table(names: &[String; 2], guarantees: &[String; 2], outcome: &Outcome) -> String {
    let metrics = outcome.pairs.first().map_or(&[][..], |pair| &pair.compared);
    let mut headers = vec!["pair".to_owned()];
    for Comparison { metric, .. } in metrics {
        let (label, unit) = (name(metric), metric.unit());
        headers.extend(names.iter().map(|name| format!("{name} {label}, {unit}")));
        headers.push(format!("{label} ratio"));
    }
    headers.extend(["others' CPU", "steal", "load"].map(str::to_owned));
    let mut table = table(headers);
    for (number, pair) in outcome.pairs.iter().enumerate() {
        let mut cells = vec![right_aligned((number + 1).to_string())];
        for compared in &pair.compared {
            cells.extend([compared.a, compared.b].map(|value| right_aligned(significant(value))));
            cells.push(right_aligned(format!("{:.3}", compared.ratio)));
        }
        let both = |field: fn(&RunResult) -> f64| {
            right_aligned(format!("{:.2} {:.2}", field(&pair.a), field(&pair.b)))
        };
        cells.push(both(|figures| figures.cores.foreign));
        cells.push(both(|figures| figures.cores.steal));
        cells.push(both(|figures| figures.load_average));
        table.add_row(cells);
    }
    let mut text = format!(
        "workload {}\n{}: {}\n{}: {}\n{table}\n",
        name(outcome.workload),
        names[0],
        guarantees[0],
        names[1],
        guarantees[1]
    );
    for (number, pair) in outcome.pairs.iter().enumerate() {
        if let Some(reason) = &pair.dropped {
            let _ = writeln!(text, "pair {} is dropped: {reason}", number + 1);
        }
        for (name, run) in names.iter().zip([&pair.a, &pair.b]) {
            for (failure, count) in &run.failures {
                let _ = writeln!(text, "pair {}, {name}: {count} x {failure}", number + 1);
            }
        }
    }
    if let Some(pair) = outcome.pairs.first() {
        let _ = writeln!(
            text,
            "load: {} and {}; idle cores: {:.4} and {:.4}",
            pair.a.pace, pair.b.pace, pair.a.idle_cores, pair.b.idle_cores
        );
    }
    let has_few_samples = |figures: &RunResult| {
        figures
            .latency
            .as_ref()
            .is_none_or(|latency| !latency.p999_counts)
    };
    if metrics
        .iter()
        .any(|compared| compared.metric == cli::Metric::P999)
        && outcome
            .pairs
            .iter()
            .any(|pair| has_few_samples(&pair.a) || has_few_samples(&pair.b))
    {
        text.push_str("p99.9 is unreliable with fewer than 100,000 samples: increase --secs\n");
    }
    text + &results(&outcome.results)
}

/// Formats the measurements of all rounds and the benchmarks' results.
pub(crate) fn rounds_table(note: &str, rounds: &[Round], benchmarks: &[BenchmarkResult]) -> String {
    let numbers = (1..=rounds.len()).map(|number| format!("round {number}"));
    let mut table = table(["metric", "median"].map(str::to_owned).into_iter().chain(numbers));
    let names: BTreeSet<&String> = rounds.iter().flat_map(|round| round.figures.keys()).collect();
    for name in names {
        let values: Vec<f64> = rounds.iter().filter_map(|round| round.get(name)).collect();
        let cell = |value: Option<f64>| right_aligned(value.map_or("-".to_owned(), significant));
        let per_round = rounds.iter().map(|round| cell(round.get(name)));
        let cells = [Cell::new(name.replace("ours,", "dynamo,")), cell(median(&values))];
        table.add_row(cells.into_iter().chain(per_round));
    }
    format!("{note}\n{table}\n{}", results(benchmarks))
}

/// Formats a value with a precision that suits its magnitude.
pub(crate) fn significant(value: f64) -> String {
    match value.abs() {
        magnitude if magnitude >= 100.0 => format!("{value:.0}"),
        magnitude if magnitude >= 10.0 => format!("{value:.1}"),
        magnitude if magnitude >= 1.0 => format!("{value:.2}"),
        magnitude if magnitude >= 0.1 => format!("{value:.3}"),
        _ => format!("{value:.4}"),
    }
}

/// Formats the median and the confidence interval of each benchmark.
pub(crate) fn results(benchmarks: &[BenchmarkResult]) -> String {
    let mut lines = Vec::new();
    for benchmark in benchmarks {
        lines.push(format!("{}: {}", benchmark.name, interval(benchmark.value)));
        if !benchmark.description.is_empty() {
            lines.push(format!("  {}", benchmark.description));
        }
    }
    lines.join("\n")
}

fn interval(value: Option<Interval>) -> String {
    value.map_or("no result".to_owned(), |value| {
        let [median, low, high] = [value.median, value.low, value.high].map(significant);
        format!("{median} (95%: {low} to {high})")
    })
}

/// Formats a Markdown table.
pub(crate) fn markdown_table(headers: &[&str], rows: &[Vec<String>]) -> String {
    let mut text = format!("| {} |\n|{}\n", headers.join(" | "), "---|".repeat(headers.len()));
    for row in rows {
        let _ = writeln!(text, "| {} |", row.join(" | "));
    }
    text
}

/// Writes a JSON report, adding the machine description and the time.
pub(crate) fn write_json(path: Option<&Path>, command: &str, report: Value) -> Result<()> {
    let Some(path) = path else { return Ok(()) };
    let text = serde_json::to_string_pretty(&add_metadata(command, report))? + "\n";
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))?;
    log_progress(&format!("wrote {}", path.display()));
    Ok(())
}

fn add_metadata(command: &str, report: Value) -> Value {
    let mut document = json!({
        "format": FORMAT,
        "kvbench": env!("CARGO_PKG_VERSION"),
        "command": command,
        "machine": Machine::describe(),
        "rocksdb": rocksdb::BUILD,
    });
    if let (Some(document), Value::Object(report)) = (document.as_object_mut(), report) {
        document.extend(report);
    }
    document
}

fn p999_label(figures: &Value) -> &'static str {
    match figures.pointer("/latency/p999_counts").and_then(Value::as_bool) {
        Some(false) => "latency, p99.9 (too few samples), us",
        _ => "latency, p99.9, us",
    }
}

fn mebibytes(figures: &Value) -> f64 {
    let memory = figures["memory"].as_array().into_iter().flatten();
    let bytes: f64 = memory.filter_map(|memory| memory["pss_bytes"].as_f64()).sum();
    bytes / f64::from(1 << 20)
}

fn table<T: Into<Cell>>(headers: impl IntoIterator<Item = T>) -> Table {
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_header(headers.into_iter().map(Into::into).collect::<Vec<Cell>>());
    table
}

fn right_aligned(text: String) -> Cell {
    Cell::new(text).set_alignment(CellAlignment::Right)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_show_the_median_and_the_interval() {
        let benchmarks = [
            BenchmarkResult::new("put-per-cpu", "", &[2.9, 4.0, 5.25]),
            BenchmarkResult::new("x", "a / b", &[]),
        ];
        assert_eq!(
            results(&benchmarks),
            "put-per-cpu: 4.00 (95%: 2.90 to 5.25)\nx: no result\n  a / b"
        );
    }

    #[test]
    fn numbers_keep_at_least_three_significant_digits() {
        let text = [12_345.6, 12.345, 1.234_5, 0.012_34, f64::NAN].map(significant);
        assert_eq!(text, ["12346", "12.3", "1.23", "0.0123", "NaN"]);
    }

    #[test]
    fn rounds_table_lists_the_median_and_each_round() {
        let rounds = [1.0, 3.0, 80.0].map(|value| {
            let mut round = Round::default();
            round.set("us", value);
            round
        });
        let text = rounds_table("a note", &rounds, &[]);
        assert!(text.starts_with("a note\n"), "{text}");
        let row: Vec<&str> = text
            .lines()
            .find(|line| line.trim_start().starts_with("us"))
            .unwrap()
            .split_whitespace()
            .collect();
        assert_eq!(row, ["us", "3.00", "1.00", "3.00", "80.0"]);
    }

    #[test]
    fn report_includes_format_target_and_machine() {
        let report = add_metadata("run", json!({ "target": Kind::Cassandra }));
        assert_eq!(report["format"], FORMAT);
        assert_eq!(report["target"], "cassandra");
        assert!(report["machine"]["processors"].as_u64() > Some(0), "{report}");
    }

    #[test]
    fn names_match_command_line_values() {
        assert_eq!(name(cli::Metric::PutPerCpu), "put-per-cpu");
        assert_eq!(name(crate::system::Route::Owner), "owner");
    }
}
