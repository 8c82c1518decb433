//! Formats the results as one Markdown table and one plot per result of the paper.

use super::{
    balance::{Balance, efficiency, imbalance_ratio},
    scenarios::Sample,
};
use crate::{
    cli::Scenario,
    load::recorder::Latency,
    report::{bars::BarChart, markdown_table, name, significant},
};

const LATENCY_AXIS: &str = "99.9th percentile of latency (ms)";

pub(super) struct Section {
    pub(super) title: &'static str,
    pub(super) table: String,
    /// The file name and the content of the plot.
    pub(super) plot: Option<(&'static str, String)>,
}

/// Returns the sections that have results.
pub(super) fn all(samples: &[Sample], balance: &Balance) -> Vec<Section> {
    let sections = [
        latency(
            "Latency under failures and rebalancing",
            "paper-latency.svg",
            samples,
            &[
                (Scenario::LowLoad, "low load"),
                (Scenario::Steady, "steady load"),
                (Scenario::NodeDown, "one node down"),
                (Scenario::Rebalance, "rebalance"),
            ],
        ),
        latency(
            "Write buffering",
            "paper-buffering.svg",
            samples,
            &[
                (Scenario::Steady, "every (default)"),
                (Scenario::OneOfN, "oneOfN"),
                (Scenario::Buffered, "buffered"),
            ],
        ),
        measured_balance(samples),
        Some(imbalance(balance)),
        Some(partitioning_efficiency(balance)),
        siblings(samples),
        latency(
            "Coordination",
            "paper-coordination.svg",
            samples,
            &[
                (Scenario::RandomNode, "random node"),
                (Scenario::Steady, "replica (default)"),
                (Scenario::ClientDriven, "client-driven"),
            ],
        ),
    ];
    sections.into_iter().flatten().collect()
}

/// Returns the labelled samples of the given scenarios in their order, or `None` if there are none.
fn select<'a>(
    samples: &'a [Sample],
    scenarios: &[(Scenario, &'a str)],
) -> Option<Vec<(&'a str, &'a Sample)>> {
    let mut selected = Vec::new();
    for &(scenario, label) in scenarios {
        let start = selected.len();
        let matching = samples.iter().filter(|sample| sample.scenario == scenario);
        selected.extend(matching.map(|sample| (sample.phase.unwrap_or(label), sample)));
        selected[start..].sort_by_key(|(label, _)| *label);
    }
    (!selected.is_empty()).then_some(selected)
}

fn latency(
    title: &'static str,
    file: &'static str,
    samples: &[Sample],
    scenarios: &[(Scenario, &str)],
) -> Option<Section> {
    let mut chart = BarChart::new(title, LATENCY_AXIS, "");
    let (mut rows, mut warnings) = (Vec::new(), Vec::new());
    for (label, sample) in select(samples, scenarios)? {
        let volume = name(sample.volume);
        let kinds = [("get", &sample.reads), ("put", &sample.writes)];
        let mut row = vec![label.to_owned(), volume.clone()];
        for (kind, latency) in kinds {
            let cell = |us: fn(&Latency) -> f64| {
                latency
                    .as_ref()
                    .map_or("-".to_owned(), |latency| significant(us(latency) / 1e3))
            };
            row.extend([
                cell(|latency| latency.mean_us),
                cell(|latency| latency.p99_us),
                cell(|latency| latency.p999_us),
            ]);
            if let Some(latency) = latency {
                chart.add(label, &format!("{kind}, {volume}"), latency.p999_us / 1e3);
            }
        }
        let counts = kinds.map(|(_, latency)| latency.as_ref().map_or(0, |latency| latency.samples));
        row.extend([
            format!("{} + {}", counts[0], counts[1]),
            sample.failed.to_string(),
            format!("{:.0}", sample.seconds),
        ]);
        rows.push(row);
        warnings.extend(
            sample
                .warnings
                .iter()
                .map(|warning| format!("- {label}, {volume}: {warning}\n")),
        );
    }
    let headers = [
        "scenario",
        "volume",
        "get mean, ms",
        "get p99, ms",
        "get p99.9, ms",
        "put mean, ms",
        "put p99, ms",
        "put p99.9, ms",
        "gets + puts",
        "failed",
        "seconds",
    ];
    let mut table = markdown_table(&headers, &rows);
    if !warnings.is_empty() {
        table = format!("{table}\n{}", warnings.concat());
    }
    Some(Section {
        title,
        table,
        plot: Some((file, chart.render())),
    })
}

fn measured_balance(samples: &[Sample]) -> Option<Section> {
    let scenarios = [(Scenario::LowLoad, "low load"), (Scenario::Steady, "steady load")];
    let row = |(label, sample): (&str, &Sample)| {
        let loads = &sample.node_requests;
        vec![
            label.to_owned(),
            name(sample.volume),
            format!("{:.0}", loads.iter().sum::<f64>()),
            format!(
                "{:.0} of {}",
                imbalance_ratio(loads) * loads.len() as f64,
                loads.len()
            ),
            significant(efficiency(loads)),
        ]
    };
    let rows: Vec<_> = select(samples, &scenarios)?.into_iter().map(row).collect();
    let headers = [
        "scenario",
        "volume",
        "requests received",
        "nodes out of balance",
        "efficiency",
    ];
    Some(Section {
        title: "Load balance of the measured cluster",
        table: markdown_table(&headers, &rows),
        plot: None,
    })
}

fn imbalance(balance: &Balance) -> Section {
    let title = "Imbalance by request volume, 30 nodes";
    let mut chart = BarChart::new(
        title,
        "nodes more than 15% from the mean load (%)",
        "requests per window",
    );
    let mut rows = Vec::new();
    for point in &balance.imbalance {
        let requests = point.requests.to_string();
        let (uniform, zipf) = (point.uniform * 100.0, point.zipf * 100.0);
        chart.add(&requests, "uniform keys", uniform);
        chart.add(&requests, "Zipfian keys", zipf);
        rows.push(vec![requests, format!("{uniform:.1}%"), format!("{zipf:.1}%")]);
    }
    Section {
        title,
        table: markdown_table(&["requests per window", "uniform keys", "Zipfian keys"], &rows),
        plot: Some(("paper-imbalance.svg", chart.render())),
    }
}

fn partitioning_efficiency(balance: &Balance) -> Section {
    let title = "Load balancing efficiency, 30 nodes";
    let headers = ["partitions or tokens", "our ring", "random tokens"];
    let mut chart = BarChart::new(title, "mean load / highest load", headers[0]);
    let mut rows = Vec::new();
    for point in &balance.efficiency {
        let partitions = point.partitions.to_string();
        chart.add(&partitions, headers[1], point.ours);
        chart.add(&partitions, headers[2], point.random_tokens);
        rows.push(vec![
            partitions,
            significant(point.ours),
            significant(point.random_tokens),
        ]);
    }
    Section {
        title,
        table: markdown_table(&headers, &rows),
        plot: Some(("paper-efficiency.svg", chart.render())),
    }
}

fn siblings(samples: &[Sample]) -> Option<Section> {
    let title = "Siblings";
    let scenarios = [
        (Scenario::CartUniform, "cart, uniform keys"),
        (Scenario::CartZipf, "cart, Zipfian keys"),
        (Scenario::Steady, "steady load"),
        (Scenario::NodeDown, "one node down"),
    ];
    let mut chart = BarChart::new(title, "reads that returned more than one version (%)", "");
    let mut rows = Vec::new();
    for (label, sample) in select(samples, &scenarios)? {
        let counts = sample.siblings;
        let percent = |reads: u64| 100.0 * reads as f64 / counts.total().max(1) as f64;
        chart.add(
            label,
            &name(sample.volume),
            percent(counts.total() - counts.reads[0]),
        );
        let mut row = vec![label.to_owned(), name(sample.volume), counts.total().to_string()];
        row.extend(counts.reads.map(|reads| format!("{:.3}%", percent(reads))));
        rows.push(row);
    }
    let headers = ["scenario", "volume", "reads", "1 version", "2", "3", "4 or more"];
    Some(Section {
        title,
        table: markdown_table(&headers, &rows),
        plot: Some(("paper-siblings.svg", chart.render())),
    })
}
