//! Builds container images for tests from local binaries.

use std::{path::Path, time::Duration};

use anyhow::Context as _;

use crate::cluster::Cluster;

/// The base image with this machine's libraries, which `scripts/images --quick` builds. The variable
/// `DYNAMO_BASE_IMAGE` overrides it.
const BASE_IMAGE: &str = "dynamo-base:dev";

/// Builds an image from (local path, path in the image) pairs, and loads it onto every Kubernetes node. The
/// first file is the entrypoint.
///
/// # Errors
/// If the build or the load fails.
pub async fn build_and_load(cluster: &Cluster, tag: &str, files: &[(&Path, &str)]) -> anyhow::Result<()> {
    let (kind, (_, entrypoint)) = (
        cluster.kind()?,
        files.first().context("an image needs at least one file")?,
    );
    let copies: Vec<String> = files
        .iter()
        .map(|(from, to)| format!("install -D -m 755 '{}' \"$context/root{to}\"", from.display()))
        .collect();
    let base = std::env::var("DYNAMO_BASE_IMAGE").unwrap_or_else(|_| BASE_IMAGE.to_owned());
    let script = format!(
        "context=$(mktemp -d)\ntrap 'rm -rf \"$context\"' EXIT\n{}\nstrip \"$context/root{entrypoint}\"\n\
         printf '%s\\n' 'FROM {base}' 'COPY root/ /' 'USER 65532:65532' 'ENTRYPOINT [\"{entrypoint}\"]' >\"$context/Dockerfile\"\n\
         docker build --quiet --tag {tag} \"$context\"\ne2e/kind/load '{kind}' {tag}",
        copies.join("\n")
    );
    cluster
        .run_with_docker(&script, Duration::from_mins(3))
        .await
        .map(drop)
}
