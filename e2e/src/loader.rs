//! Builds the image of `dynamo-loader`, runs it as a Job, and reads its output.

use std::{
    path::Path,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context as _, bail};
use k8s_openapi::api::{batch::v1::Job, core::v1::Pod};
use kube::{
    Api, ResourceExt as _,
    api::{DeleteParams, ListParams},
};
use serde_json::json;

use crate::{
    cluster::{self, Cluster},
    forward, image,
    report::{self, Line},
    signal,
    wait::{self, PollResult},
};

/// Path of the records file in the image.
pub const RECORDS_PATH: &str = "/records.tsv";
/// The default image tag.
const IMAGE: &str = "dynamo-loader:test";

/// The Jobs whose [`Loader`] has been dropped.
static ABANDONED_JOBS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// The loader's image.
#[derive(Clone, Debug)]
pub struct Image(String);

impl Image {
    /// Builds the image from the loader's binary and the records, and loads it onto every Kubernetes node. If
    /// `DYNAMO_LOADER_IMAGE` is set, uses that image instead, which the cluster must be able to pull.
    ///
    /// # Errors
    /// If the build or the load fails.
    pub async fn build(cluster: &Cluster, binary: &str, records: &str) -> anyhow::Result<Self> {
        if let Ok(image) = std::env::var("DYNAMO_LOADER_IMAGE") {
            return Ok(Self(image));
        }
        let file = std::env::temp_dir().join(format!("dynamo-records-{}.tsv", std::process::id()));
        std::fs::write(&file, records)?;
        let files = [(Path::new(binary), "/dynamo-loader"), (&file, RECORDS_PATH)];
        let result = image::build_and_load(cluster, IMAGE, &files).await;
        std::fs::remove_file(&file).ok();
        result.map(|()| Self(IMAGE.into()))
    }
}

/// A loader that runs as a Job.
pub struct Loader<'a> {
    cluster: &'a Cluster,
    name: String,
}

impl<'a> Loader<'a> {
    /// Starts the Job with `args` after the `--endpoint` argument. A non-empty `zone` pins the pod to that
    /// zone.
    ///
    /// # Errors
    /// If the API server rejects the Job.
    pub async fn start(
        cluster: &'a Cluster,
        image: &Image,
        name: &str,
        zone: &str,
        args: &[&str],
    ) -> anyhow::Result<Self> {
        let endpoint = format!("{}-client.{}.svc:7700", cluster.name, cluster.namespace);
        let mut full_args = vec!["--endpoint", &endpoint];
        full_args.extend(args);
        let selector = match zone {
            "" => json!({}),
            zone => json!({"topology.kubernetes.io/zone": zone}),
        };
        let job: Job = serde_json::from_value(json!({
            "metadata": {"name": name},
            "spec": {"backoffLimit": 0, "template": {"spec": {
                "restartPolicy": "Never",
                "automountServiceAccountToken": false,
                "enableServiceLinks": false,
                "terminationGracePeriodSeconds": 1,
                "nodeSelector": selector,
                "securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}},
                "containers": [{
                    "name": "loader",
                    "image": image.0,
                    "imagePullPolicy": "IfNotPresent",
                    "args": full_args,
                    // Without a request, the pod would get almost no CPU time on a busy machine.
                    "resources": {"requests": {"cpu": "100m"}},
                    "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}},
                }],
            }}},
        }))?;
        let jobs: Api<Job> = Api::namespaced(cluster.client.clone(), cluster.namespace);
        // Delete a Job left over from a failed run.
        if jobs.get_opt(name).await?.is_some() {
            let delete = [
                "-n",
                cluster.namespace,
                "delete",
                "job",
                name,
                "--cascade=foreground",
            ];
            cluster.kubectl(&delete).await?;
        }
        jobs.create(&kube::api::PostParams::default(), &job)
            .await
            .with_context(|| format!("cannot create the Job {name}"))?;
        Ok(Self {
            cluster,
            name: name.into(),
        })
    }

    /// Returns the loader's output so far.
    ///
    /// # Errors
    /// If its pod is not running yet, or an API request fails.
    pub async fn lines(&self) -> anyhow::Result<Vec<Line>> {
        let pods = self.pods();
        let params = ListParams::default().labels(&format!("job-name={}", self.name));
        let pod = pods.list(&params).await?.items.into_iter().next();
        let name = pod
            .and_then(|pod| pod.metadata.name)
            .context("the loader's Job has no pod")?;
        Ok(report::parse(
            &pods.logs(&name, &kube::api::LogParams::default()).await?,
        ))
    }

    /// Waits until the loader's output satisfies `predicate`, and returns the output.
    ///
    /// # Errors
    /// If `timeout` elapses first.
    pub async fn wait_for_output(
        &self,
        description: &str,
        timeout: Duration,
        predicate: impl Fn(&[Line]) -> bool,
    ) -> anyhow::Result<Vec<Line>> {
        wait::until(description, timeout, || async {
            let lines = self.lines().await?;
            Ok(if predicate(&lines) {
                PollResult::Done(lines)
            } else {
                PollResult::NotYet(format!("{:?}", lines.last()))
            })
        })
        .await
    }

    /// Waits until the loader has reported `busy_s` seconds with at least one completed operation.
    ///
    /// # Errors
    /// If `timeout` elapses first.
    pub async fn wait_for_progress(&self, busy_s: usize, timeout: Duration) -> anyhow::Result<()> {
        let description = format!("the loader has completed operations for {busy_s} s");
        let is_busy = |line: &&Line| matches!(line, Line::Second { ops: 1.., .. });
        self.wait_for_output(&description, timeout, |lines| {
            lines.iter().filter(is_busy).count() >= busy_s
        })
        .await
        .map(drop)
    }

    /// Waits for the Job to finish, and returns its output.
    ///
    /// # Errors
    /// If the Job fails, or `timeout` elapses first.
    pub async fn wait_for_completion(&self, timeout: Duration) -> anyhow::Result<Vec<Line>> {
        let jobs: Api<Job> = Api::namespaced(self.cluster.client.clone(), self.cluster.namespace);
        let description = format!("the Job {} is done", self.name);
        let succeeded = wait::until(&description, timeout, || async {
            let status = jobs.get(&self.name).await?.status.unwrap_or_default();
            Ok(match (status.succeeded, status.failed) {
                (Some(1..), _) => PollResult::Done(true),
                (_, Some(1..)) => PollResult::Done(false),
                _ => PollResult::NotYet(format!("{:?}", self.lines().await?.last())),
            })
        })
        .await?;
        let lines = self.lines().await.context("cannot read the loader's lines")?;
        if !succeeded {
            bail!(
                "the Job {} failed; its last lines: {:#?}",
                self.name,
                tail(&lines)
            );
        }
        Ok(lines)
    }

    /// Writes the stop signal to `bucket`, waits for the Job to finish, and returns its output.
    ///
    /// # Errors
    /// As for [`Self::wait_for_completion`], or if the signal cannot be written.
    pub async fn stop(&self, bucket: &str, timeout: Duration) -> anyhow::Result<Vec<Line>> {
        let pods = self.cluster.pods().await?;
        let ready = pods.iter().find(|pod| cluster::is_ready(pod));
        let member = ready.context("no member is ready")?.name_any();
        self.send_signal(&member, bucket, signal::STOP).await?;
        self.wait_for_completion(timeout).await
    }

    /// Writes a [`signal`] to `bucket` through `member`.
    ///
    /// # Errors
    /// If the signal cannot be written.
    pub async fn send_signal(&self, member: &str, bucket: &str, signal: &'static str) -> anyhow::Result<()> {
        let (_forward, client) = forward::client(self.cluster, member).await?;
        signal::send(&client.with_bucket(bucket), signal).await
    }

    /// Deletes the Jobs of all dropped loaders. The loader of a failed scenario would otherwise run forever.
    pub async fn delete_abandoned(cluster: &Cluster) {
        let names = std::mem::take(&mut *ABANDONED_JOBS.lock().unwrap_or_else(PoisonError::into_inner));
        let jobs: Api<Job> = Api::namespaced(cluster.client.clone(), cluster.namespace);
        for name in names {
            jobs.delete(&name, &DeleteParams::background()).await.ok();
        }
    }

    fn pods(&self) -> Api<Pod> {
        Api::namespaced(self.cluster.client.clone(), self.cluster.namespace)
    }
}

impl Drop for Loader<'_> {
    fn drop(&mut self) {
        let mut jobs = ABANDONED_JOBS.lock().unwrap_or_else(PoisonError::into_inner);
        jobs.push(std::mem::take(&mut self.name));
    }
}

/// Returns the last lines, for error messages.
fn tail(lines: &[Line]) -> &[Line] {
    &lines[lines.len().saturating_sub(5)..]
}
