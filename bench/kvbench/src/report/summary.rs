//! Summarizes all workloads of `kvbench pair` in one Markdown table.

use super::{interval, markdown_table, name, significant};
use crate::{commands::Outcome, stats::median, testbed::RunResult};

const MIB: f64 = (1 << 20) as f64;

/// A row's label, and the function that extracts its value from a run.
type Figure = (&'static str, fn(&RunResult) -> Option<f64>);

/// Figures that are reported for every workload, in addition to the compared metrics.
const FIGURES: [Figure; 8] = [
    ("operations per second", |run| Some(run.operations_per_s)),
    ("median latency, us", |run| Some(run.latency.as_ref()?.p50_us)),
    ("p99 latency, us", |run| Some(run.latency.as_ref()?.p99_us)),
    ("values per read", |run| run.siblings_per_read),
    ("write amplification of a run", |run| {
        run.storage?.write_amplification
    }),
    ("write amplification since the start", |run| {
        run.storage?.total_write_amplification
    }),
    ("disk use per server, MiB", |run| {
        Some(run.storage?.disk_bytes as f64 / MIB / run.memory.len() as f64)
    }),
    ("memory per server (PSS), MiB", |run| {
        let bytes: u64 = run.memory.iter().map(|memory| memory.pss_bytes).sum();
        Some(bytes as f64 / MIB / run.memory.len() as f64)
    }),
];

/// Formats the medians of the valid pairs, with one row per workload and metric.
pub(crate) fn pair_summary(names: &[String; 2], outcomes: &[Outcome]) -> String {
    let cell = |values: Vec<f64>| median(&values).map_or("-".to_owned(), significant);
    let mut rows = Vec::new();
    for outcome in outcomes {
        let valid = || outcome.pairs.iter().filter(|pair| pair.dropped.is_none());
        let mut add_row = |label: String, [a, b]: [String; 2], ratio: String| {
            rows.push(vec![name(outcome.workload), label, a, b, ratio]);
        };
        let metrics = outcome.pairs.first().map_or(&[][..], |pair| &pair.compared);
        for (index, (compared, result)) in metrics.iter().zip(&outcome.results).enumerate() {
            let (a, b) = valid()
                .map(|pair| (pair.compared[index].a, pair.compared[index].b))
                .unzip();
            let label = format!("{}, {}", result.name, compared.metric.unit());
            let ratio = format!("{}, {} pairs", interval(result.value), valid().count());
            add_row(label, [cell(a), cell(b)], ratio);
        }
        for (label, figure) in FIGURES {
            let a: Vec<f64> = valid().filter_map(|pair| figure(&pair.a)).collect();
            let b: Vec<f64> = valid().filter_map(|pair| figure(&pair.b)).collect();
            if !a.is_empty() || !b.is_empty() {
                add_row(label.to_owned(), [cell(a), cell(b)], String::new());
            }
        }
        let warm_up = outcome.warm_up.each_ref().map(|warm| warm.operations.to_string());
        add_row("warm-up operations".to_owned(), warm_up, String::new());
    }
    markdown_table(&["workload", "metric", &names[0], &names[1], "ratio"], &rows)
}
