//! Benchmarks that run in rounds. Each round measures everything once and yields one sample per benchmark.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use serde::Serialize;
use serde_json::{Value, json};

use crate::{
    cli::Bench,
    report,
    stats::{Interval, bootstrap},
    testbed::log_progress,
};

/// The measurements of one round, by name.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Round {
    pub(crate) figures: BTreeMap<String, f64>,
    /// Always `null` in the JSON report: no round is discarded.
    pub(crate) dropped: (),
}

/// A benchmark, with the function that computes its value from a round.
pub(crate) struct Benchmark {
    pub(crate) name: &'static str,
    pub(crate) description: &'static str,
    pub(crate) compute: fn(&Round) -> Option<f64>,
}

/// The result of a benchmark: the median of its samples, or `None` without a valid sample.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct BenchmarkResult {
    pub(crate) name: String,
    pub(crate) description: String,
    pub(crate) value: Option<Interval>,
}

/// A report section: rounds and the benchmarks computed from them.
pub(crate) struct Section<'a> {
    /// A note that explains the measurements to the reader.
    pub(crate) note: String,
    pub(crate) rounds: Vec<Round>,
    pub(crate) benchmarks: &'a [Benchmark],
}

impl Round {
    pub(crate) fn get(&self, name: &str) -> Option<f64> {
        self.figures.get(name).copied()
    }

    pub(crate) fn set(&mut self, name: impl Into<String>, value: f64) {
        self.figures.insert(name.into(), value);
    }

    /// Returns measurement `a` divided by measurement `b`, if both exist and the ratio is finite.
    pub(crate) fn ratio(&self, a: &str, b: &str) -> Option<f64> {
        Some(self.get(a)? / self.get(b)?).filter(|ratio| ratio.is_finite())
    }
}

impl Benchmark {
    pub(crate) fn summarize(&self, rounds: &[Round]) -> BenchmarkResult {
        let ratios: Vec<f64> = rounds.iter().filter_map(self.compute).collect();
        BenchmarkResult::new(self.name, self.description, &ratios)
    }
}

impl BenchmarkResult {
    pub(crate) fn new(name: &str, description: &str, samples: &[f64]) -> Self {
        Self {
            name: name.to_owned(),
            description: description.to_owned(),
            value: bootstrap(samples),
        }
    }
}

/// Runs `count` rounds, numbered from 1.
pub(crate) async fn measure(
    count: u32,
    mut round: impl AsyncFnMut(u32) -> Result<Round>,
) -> Result<Vec<Round>> {
    let mut rounds = Vec::new();
    for number in 1..=count {
        log_progress(&format!("round {number}"));
        rounds.push(round(number).await?);
    }
    Ok(rounds)
}

/// Prints the tables and results, and writes the JSON report including `metadata`. Fails if a benchmark has
/// no result.
pub(crate) fn publish(command: &str, bench: &Bench, metadata: Value, sections: &[Section<'_>]) -> Result<()> {
    let mut reports = Vec::new();
    let mut missing = None;
    for section in sections {
        let results: Vec<BenchmarkResult> = section
            .benchmarks
            .iter()
            .map(|benchmark| benchmark.summarize(&section.rounds))
            .collect();
        println!(
            "{}",
            report::rounds_table(&section.note, &section.rounds, &results)
        );
        missing = missing.or_else(|| {
            Some(
                results
                    .iter()
                    .find(|benchmark| benchmark.value.is_none())?
                    .name
                    .clone(),
            )
        });
        reports.push(json!({ "note": section.note, "rounds": section.rounds, "results": results }));
    }
    let mut report = json!({ "foreign_max": bench.foreign_max, "sections": reports });
    if let (Some(report), Value::Object(metadata)) = (report.as_object_mut(), metadata) {
        report.extend(metadata);
    }
    report::write_json(bench.json.as_deref(), command, report)?;
    match missing {
        Some(name) => None.with_context(|| format!("no result for {name}: no round has a finite ratio")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BENCHMARK: Benchmark = Benchmark {
        name: "example",
        description: "a / b",
        compute: |round| round.ratio("a", "b"),
    };

    fn round(a: f64, b: f64) -> Round {
        let mut round = Round::default();
        round.set("a", a);
        round.set("b", b);
        round
    }

    #[test]
    fn result_is_computed_from_the_ratio_of_each_round() {
        let results = BENCHMARK.summarize(&[round(3.0, 2.0), round(6.0, 4.0)]);
        let ratio = results.value.unwrap();
        assert!((ratio.low - 1.5).abs() < 1e-9 && (ratio.high - 1.5).abs() < 1e-9);
    }

    #[test]
    fn missing_measurements_yield_no_result() {
        for rounds in [vec![], vec![Round::default()], vec![round(1.0, 0.0)]] {
            let results = BENCHMARK.summarize(&rounds);
            assert_eq!(results.value, None);
        }
    }
}
