//! Scrapes the nodes' `/metrics` endpoints.

use std::net::SocketAddr;

use anyhow::{Context as _, Result};
use dynamo_local::LocalRing;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

/// A snapshot of all nodes' metrics.
#[derive(Debug, Clone, Default)]
pub(crate) struct Metrics(Vec<String>);

impl Metrics {
    /// Scrapes every node.
    pub(crate) async fn read(ring: &LocalRing) -> Result<Self> {
        let mut pages = Vec::new();
        for node in ring.nodes() {
            let page = page(node.addresses().http).await;
            pages.push(page.with_context(|| format!("cannot read the metrics of {}", node.member()))?);
        }
        Ok(Self(pages))
    }

    /// Returns the increase of a counter from `self` to `later`, summed over all nodes.
    pub(crate) fn increase(&self, later: &Self, name: &str) -> f64 {
        self.increase_by_node(later, name, &[]).iter().sum()
    }

    /// Returns each node's increase of a counter, summed over the series that have all the `labels`.
    pub(crate) fn increase_by_node(&self, later: &Self, name: &str, labels: &[&str]) -> Vec<f64> {
        let pages = self.0.iter().zip(&later.0);
        pages
            .map(|(before, after)| sum(after, name, labels) - sum(before, name, labels))
            .collect()
    }
}

async fn page(address: SocketAddr) -> Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    // HTTP/1.0 avoids chunked encoding.
    let request = format!("GET /metrics HTTP/1.0\r\nhost: {address}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    let (head, body) = response
        .split_once("\r\n\r\n")
        .context("malformed HTTP response")?;
    let status = head.split(' ').nth(1).unwrap_or_default();
    anyhow::ensure!(status == "200", "HTTP status {status}");
    Ok(body.to_owned())
}

fn sum(page: &str, name: &str, labels: &[&str]) -> f64 {
    let parse_value = |line: &str| {
        let (series, value) = line.rsplit_once(' ')?;
        let rest = series.strip_prefix(name)?;
        let name_matches = rest.is_empty() || rest.starts_with('{');
        (name_matches && labels.iter().all(|label| rest.contains(label)))
            .then(|| value.parse::<f64>().ok())?
    };
    // `sum` would return negative zero for an empty iterator.
    page.lines()
        .filter_map(parse_value)
        .fold(0.0, |total, value| total + value)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = "# HELP pulled Bytes\n# TYPE pulled counter\npulled{by=\"run\"} 100\npulled{by=\"page\",x=\"1\"} 20\n\
                        pulled_more{by=\"run\"} 7\nhints 3\n";

    #[test]
    fn series_are_summed_by_name_and_label() {
        assert_eq!(sum(PAGE, "pulled", &["by=\"run\""]).to_bits(), 100_f64.to_bits());
        assert_eq!(sum(PAGE, "pulled", &[]).to_bits(), 120_f64.to_bits());
        assert_eq!(sum(PAGE, "hints", &[]).to_bits(), 3_f64.to_bits());
        assert_eq!(sum(PAGE, "exchanges", &[]).to_bits(), 0_f64.to_bits());
    }

    #[test]
    fn counter_increase_is_summed_across_nodes() {
        let earlier = Metrics(vec![PAGE.to_owned(), "hints 1\n".to_owned()]);
        let later = Metrics(vec![PAGE.to_owned(), "hints 9\n".to_owned()]);
        assert_eq!(earlier.increase(&later, "hints").to_bits(), 8_f64.to_bits());
    }
}
