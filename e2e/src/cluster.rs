//! Access to the Kubernetes cluster under test, through its API, kubectl, Helm and `dynamoctl`.

use std::{
    env,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use dynamo_operator::{
    controller::names,
    crd::{DynamoCluster, conditions},
};
use k8s_openapi::{
    api::core::v1::{Node, PersistentVolumeClaim, Pod},
    apimachinery::pkg::apis::meta::v1::Condition,
};
use kube::{
    Api, Client, Config, ResourceExt as _,
    api::{ListParams, Patch, PatchParams},
    config::{KubeConfigOptions, Kubeconfig},
};

use serde_json::json;

use crate::{
    command::{self, Output},
    wait::{self, PollResult},
};

/// Default timeout for a command.
const COMMAND_TIMEOUT: Duration = Duration::from_mins(1);

/// A Kubernetes cluster, and the namespaces and DynamoCluster that the tests use in it.
#[derive(Clone)]
pub struct Cluster {
    /// The Kubernetes API client.
    pub client: Client,
    /// The operator's namespace.
    pub operator_namespace: &'static str,
    /// The DynamoCluster's namespace.
    pub namespace: &'static str,
    /// Name of the DynamoCluster.
    pub name: &'static str,
    kubeconfig: PathBuf,
    tools_dir: PathBuf,
    kind: Option<String>,
}

impl Cluster {
    /// Connects to the cluster in `KUBECONFIG` or, by default, to the one that `e2e/kind/up` created with the
    /// name `DYNAMO_CLUSTER`.
    ///
    /// # Errors
    /// If there is no kubeconfig, or the API server is unreachable.
    pub async fn connect() -> anyhow::Result<Self> {
        let cache_dir = cache_dir()?;
        let kind_name = env::var("DYNAMO_CLUSTER").unwrap_or_else(|_| "dynamo".into());
        let default_kubeconfig = cache_dir.join(format!("kube/{kind_name}.kubeconfig"));
        let kubeconfig = env::var_os("KUBECONFIG").map_or(default_kubeconfig, PathBuf::from);
        ensure!(
            kubeconfig.is_file(),
            "kubeconfig {} does not exist: run e2e/kind/up, or set KUBECONFIG",
            kubeconfig.display()
        );
        let parsed = Kubeconfig::read_from(&kubeconfig)?;
        let context = parsed.current_context.clone().unwrap_or_default();
        let config = Config::from_custom_kubeconfig(parsed, &KubeConfigOptions::default()).await?;
        let client = Client::try_from(config)?;
        client
            .apiserver_version()
            .await
            .with_context(|| format!("cannot reach the API server of {}", kubeconfig.display()))?;
        Ok(Self {
            client,
            operator_namespace: "dynamo-system",
            namespace: "dynamo-e2e",
            name: "demo",
            kubeconfig,
            tools_dir: cache_dir.join("kube/bin"),
            kind: context.strip_prefix("kind-").map(str::to_owned),
        })
    }

    /// Returns a handle to another DynamoCluster in the same namespace.
    #[must_use]
    pub fn with_name(&self, name: &'static str) -> Self {
        Self { name, ..self.clone() }
    }

    /// Returns a handle to the DynamoCluster of the same name in another namespace.
    #[must_use]
    pub fn with_namespace(&self, namespace: &'static str) -> Self {
        Self {
            namespace,
            ..self.clone()
        }
    }

    /// Returns the name of the kind cluster, for faults that need access to its containers.
    ///
    /// # Errors
    /// If this is not a kind cluster.
    pub fn kind(&self) -> anyhow::Result<&str> {
        self.kind
            .as_deref()
            .context("disconnecting zones and loading images require a kind cluster, and this is not one")
    }

    /// Runs kubectl.
    ///
    /// # Errors
    /// If it fails.
    pub async fn kubectl(&self, args: &[&str]) -> anyhow::Result<String> {
        self.kubectl_with(args, None, COMMAND_TIMEOUT)
            .await?
            .expect_success()
    }

    /// Runs kubectl with optional stdin and a timeout. A non-zero exit status is reported in the
    /// [`Output`].
    ///
    /// # Errors
    /// If kubectl cannot be run or times out.
    pub async fn kubectl_with(
        &self,
        args: &[&str],
        input: Option<&str>,
        timeout: Duration,
    ) -> anyhow::Result<Output> {
        self.run_tool("kubectl", args, input, timeout).await
    }

    /// Applies a manifest in a namespace.
    ///
    /// # Errors
    /// If the API server rejects the manifest.
    pub async fn apply(&self, namespace: &str, manifest: &str) -> anyhow::Result<()> {
        let apply = ["-n", namespace, "apply", "-f", "-"];
        let request = self.kubectl_with(&apply, Some(manifest), COMMAND_TIMEOUT);
        request.await?.expect_success().map(drop)
    }

    /// Deletes the DynamoCluster without waiting.
    ///
    /// # Errors
    /// If the API server rejects the request.
    pub async fn delete(&self) -> anyhow::Result<()> {
        let delete = ["-n", self.namespace, "delete", "dync", self.name, "--wait=false"];
        self.kubectl(&delete).await.map(drop)
    }

    /// Runs Helm.
    ///
    /// # Errors
    /// If it fails, or takes longer than `timeout`.
    pub async fn helm(&self, args: &[&str], timeout: Duration) -> anyhow::Result<String> {
        self.run_tool("helm", args, None, timeout).await?.expect_success()
    }

    /// Runs the local `dynamoctl`, which reaches the DynamoCluster through the kubeconfig.
    ///
    /// # Errors
    /// If it cannot be run.
    pub async fn dynamoctl(&self, args: &[&str], input: Option<&str>) -> anyhow::Result<Output> {
        let kubeconfig = format!("KUBECONFIG={}", self.kubeconfig.display());
        let name = format!("{}/{}", self.namespace, self.name);
        let mut full_args = vec![kubeconfig.as_str(), "dynamoctl", "--cluster", &name];
        full_args.extend(args);
        command::run(Path::new("env"), &full_args, &repo_root(), input, COMMAND_TIMEOUT).await
    }

    /// Returns a kubectl command for a long-running child process.
    pub fn kubectl_process(&self, args: &[&str]) -> tokio::process::Command {
        let mut command = tokio::process::Command::new(self.tool_path("kubectl"));
        command.arg("--kubeconfig").arg(&self.kubeconfig).args(args);
        command
    }

    /// Fetches the DynamoCluster.
    ///
    /// # Errors
    /// If the API request fails or the object does not exist.
    pub async fn dynamo_cluster(&self) -> anyhow::Result<DynamoCluster> {
        let api = Api::namespaced(self.client.clone(), self.namespace);
        Ok(api.get(self.name).await?)
    }

    /// Fetches a status condition of the DynamoCluster.
    ///
    /// # Errors
    /// If the API request fails or the condition is not set.
    pub async fn condition(&self, type_: &str) -> anyhow::Result<Condition> {
        let status = self.dynamo_cluster().await?.status.unwrap_or_default();
        conditions::find(&status.conditions, type_)
            .cloned()
            .with_context(|| format!("condition {type_} is not set yet"))
    }

    /// Waits until the DynamoCluster is Ready at its latest generation.
    ///
    /// # Errors
    /// If `timeout` elapses first.
    pub async fn wait_until_ready(&self, timeout: Duration) -> anyhow::Result<()> {
        wait::until("the DynamoCluster is Ready", timeout, || async {
            let object = self.dynamo_cluster().await?;
            let status = object.status.unwrap_or_default();
            let ready_condition = conditions::find(&status.conditions, conditions::READY);
            let ready_condition = ready_condition.context("condition Ready is not set yet")?;
            let is_current = ready_condition.observed_generation == object.metadata.generation;
            Ok(if ready_condition.status == "True" && is_current {
                PollResult::Done(())
            } else {
                PollResult::NotYet(format!("{}: {}", ready_condition.reason, ready_condition.message))
            })
        })
        .await
    }

    /// Applies a merge patch to the DynamoCluster's spec, without waiting for the rollout.
    ///
    /// # Errors
    /// If the API server rejects the patch.
    pub async fn patch_spec(&self, spec: &serde_json::Value) -> anyhow::Result<()> {
        let api = Api::<DynamoCluster>::namespaced(self.client.clone(), self.namespace);
        let patch = Patch::Merge(json!({"spec": spec}));
        let result = api.patch(self.name, &PatchParams::default(), &patch).await;
        result.map(drop).context("cannot patch the DynamoCluster's spec")
    }

    /// Lists the DynamoCluster's pods, sorted by name.
    ///
    /// # Errors
    /// If the API request fails.
    pub async fn pods(&self) -> anyhow::Result<Vec<Pod>> {
        let selector = names::selector_text(&names::selector(self.name));
        let params = ListParams::default().labels(&selector);
        let mut pods = Api::namespaced(self.client.clone(), self.namespace)
            .list(&params)
            .await?
            .items;
        pods.sort_by_key(Pod::name_any);
        Ok(pods)
    }

    /// Lists the DynamoCluster's PVCs.
    ///
    /// # Errors
    /// If the API request fails.
    pub async fn pvcs(&self) -> anyhow::Result<Vec<PersistentVolumeClaim>> {
        let selector = names::selector_text(&names::selector(self.name));
        let params = ListParams::default().labels(&selector);
        let api = Api::namespaced(self.client.clone(), self.namespace);
        Ok(api.list(&params).await?.items)
    }

    /// Returns a Kubernetes node's `topology.kubernetes.io/zone` label, or an empty string if it has none.
    ///
    /// # Errors
    /// If the API request fails or the node does not exist.
    pub async fn zone_of(&self, k8s_node: &str) -> anyhow::Result<String> {
        let node: Node = Api::all(self.client.clone()).get(k8s_node).await?;
        Ok(node
            .labels()
            .get(names::TOPOLOGY_ZONE)
            .cloned()
            .unwrap_or_default())
    }

    /// Returns the zones of the pods in `namespace` that match the selector `labels`.
    ///
    /// # Errors
    /// If an API request fails.
    pub async fn pod_zones(&self, namespace: &str, labels: &str) -> anyhow::Result<Vec<String>> {
        let api: Api<Pod> = Api::namespaced(self.client.clone(), namespace);
        let mut zones = Vec::new();
        for pod in api.list(&ListParams::default().labels(labels)).await? {
            if let Some(node) = pod.spec.and_then(|spec| spec.node_name) {
                zones.push(self.zone_of(&node).await?);
            }
        }
        Ok(zones)
    }

    /// Runs a bash script in the repository root, with `docker` pointing to the engine that runs the kind
    /// cluster.
    ///
    /// # Errors
    /// If the script fails or takes longer than `timeout`.
    pub async fn run_with_docker(&self, script: &str, timeout: Duration) -> anyhow::Result<String> {
        let script = format!("set -euo pipefail\nengine=$(e2e/kind/engine env)\neval \"$engine\"\n{script}");
        command::run(Path::new("bash"), &["-c", &script], &repo_root(), None, timeout)
            .await?
            .expect_success()
    }

    async fn run_tool(
        &self,
        name: &str,
        args: &[&str],
        input: Option<&str>,
        timeout: Duration,
    ) -> anyhow::Result<Output> {
        let kubeconfig = self.kubeconfig.to_string_lossy();
        let mut full_args = vec!["--kubeconfig", &kubeconfig];
        full_args.extend(args);
        command::run(&self.tool_path(name), &full_args, &repo_root(), input, timeout).await
    }

    /// Returns the path of a tool, preferring the cached copy to the one on `PATH`.
    fn tool_path(&self, name: &str) -> PathBuf {
        let cached = self.tools_dir.join(name);
        if cached.exists() { cached } else { name.into() }
    }
}

/// Returns true if the pod's Ready condition is true.
pub fn is_ready(pod: &Pod) -> bool {
    let conditions = pod.status.as_ref().and_then(|status| status.conditions.as_ref());
    conditions.is_some_and(|conditions| {
        conditions
            .iter()
            .any(|condition| condition.type_ == "Ready" && condition.status == "True")
    })
}

/// Returns the repository's root directory.
pub fn repo_root() -> PathBuf {
    let manifest_dir = Path::new(env!("CARGO_MANIFEST_DIR"));
    manifest_dir.parent().unwrap_or(manifest_dir).to_owned()
}

fn cache_dir() -> anyhow::Result<PathBuf> {
    if let Some(cache_dir) = env::var_os("DYNAMO_CACHE") {
        return Ok(cache_dir.into());
    }
    let home = || env::var_os("HOME").map(|home| PathBuf::from(home).join(".cache"));
    let base = env::var_os("XDG_CACHE_HOME").map(PathBuf::from).or_else(home);
    Ok(base
        .context("cannot locate the cached cluster tools: set HOME or DYNAMO_CACHE")?
        .join("dynamo-kubernetes"))
}
