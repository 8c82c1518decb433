//! The API server that a kubeconfig names.

use std::{env, fmt, net::IpAddr, path::PathBuf, time::Duration};

use hyper_util::client::proxy::matcher::Matcher;
use kube::{
    Client, Config, Error,
    config::{KubeConfigOptions, Kubeconfig, KubeconfigError},
};
use tonic::transport::Uri;

use crate::failure::{Failure, innermost};

/// Who may use `--cluster`.
const NEEDED: &str = "to reach a cluster you need these rights in its namespace: get dynamoclusters and configmaps, \
                      list pods, get and create pods/portforward";

/// The API server, and what the kubeconfig says beside it.
#[derive(Clone)]
pub(super) struct Server {
    pub(super) client: Client,
    pub(super) address: String,
    /// Of the context.
    pub(super) namespace: String,
    limit: Duration,
}

/// Nothing secret.
impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.address)
    }
}

impl Server {
    /// Reads the kubeconfig, as kubectl does.
    pub(super) async fn connect(context: Option<&str>, limit: Duration) -> Result<Self, Failure> {
        let failed = |cause: String| {
            Failure::new("cannot use the kubeconfig", cause)
                .hint("name another file with KUBECONFIG=FILE, or another context with --kube-context")
        };
        let mut config = match read() {
            Ok(read) => of(read, context).await.map_err(failed)?,
            // As in a pod.
            Err(error) => Config::incluster().map_err(|_| failed(error.to_string()))?,
        };
        config.connect_timeout = Some(limit);
        let (address, namespace) = (config.cluster_url.to_string(), config.default_namespace.clone());
        // This may run a program that logs the user in.
        let client = Client::try_from(config).map_err(|error| failed(why(&error)))?;
        Ok(Self {
            client,
            address,
            namespace,
            limit,
        })
    }

    /// One call, with what is to be said of a refusal. `attempted` begins with "cannot".
    pub(super) async fn ask<T>(
        &self,
        attempted: impl Into<String>,
        call: impl Future<Output = kube::Result<T>>,
    ) -> Result<T, Failure> {
        let attempted = attempted.into();
        let silent = |cause: &str| {
            let address = &self.address;
            Failure::new(
                &attempted,
                format!("the API server {address} does not answer: {cause}"),
            )
        };
        match tokio::time::timeout(self.limit, call).await {
            Err(_) => Err(silent(&format!("nothing came within {:?}", self.limit))),
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(error @ (Error::Service(_) | Error::HyperError(_)))) => Err(silent(&innermost(&error))),
            Ok(Err(error)) => {
                let failure = Failure::new(&attempted, why(&error));
                Err(if is_forbidden(&error) {
                    failure.hint(NEEDED)
                } else {
                    failure
                })
            }
        }
    }
}

/// What the API server said, or what went wrong before.
pub(super) fn why(error: &Error) -> String {
    match error {
        Error::Api(status) if status.code == 401 => {
            "the API server does not know you; log in again".to_owned()
        }
        Error::Api(status) => status.message.clone(),
        error => innermost(error),
    }
}

pub(super) fn is_forbidden(error: &Error) -> bool {
    matches!(error, Error::Api(status) if status.is_forbidden())
}

/// The files that `KUBECONFIG` lists, or the usual one. As kubectl, it passes over those that are not there:
/// <https://kubernetes.io/docs/tasks/access-application-cluster/configure-access-multiple-clusters/>.
fn read() -> Result<Kubeconfig, KubeconfigError> {
    let listed = env::var_os("KUBECONFIG").unwrap_or_default();
    let files: Vec<PathBuf> = env::split_paths(&listed).filter(|file| file.exists()).collect();
    if files.is_empty() {
        return Kubeconfig::read();
    }
    let mut files = files.iter().map(Kubeconfig::read_from);
    files.try_fold(Kubeconfig::default(), |all, file| all.merge(file?))
}

async fn of(read: Kubeconfig, context: Option<&str>) -> Result<Config, String> {
    let name = context.or(read.current_context.as_deref()).unwrap_or_default();
    let Some(chosen) = read.contexts.iter().find(|context| context.name == name) else {
        let there: Vec<&str> = read
            .contexts
            .iter()
            .map(|context| context.name.as_str())
            .collect();
        return Err(format!(
            "it has no context {name:?}; it has: {}",
            there.join(", ")
        ));
    };
    let cluster = chosen.context.as_ref().map(|context| &context.cluster);
    let cluster = read.clusters.iter().find(|found| Some(&found.name) == cluster);
    let proxy = cluster.and_then(|found| found.cluster.as_ref()?.proxy_url.clone());
    let options = KubeConfigOptions {
        context: Some(name.to_owned()),
        ..KubeConfigOptions::default()
    };
    let config = Config::from_custom_kubeconfig(read, &options).await;
    let mut config = config.map_err(|error| error.to_string())?;
    // kube-client holds `NO_PROXY` against the proxy's address, not the API server's (`proxy_url` in its
    // config/file_loader.rs).
    if proxy.is_none_or(|proxy| proxy.is_empty()) && !needs_proxy(&config.cluster_url) {
        config.proxy_url = None;
    }
    Ok(config)
}

/// What the usual variables say. No proxy leads to this machine: <https://pkg.go.dev/net/http#ProxyFromEnvironment>.
fn needs_proxy(server: &Uri) -> bool {
    let host = server.host().unwrap_or_default();
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    let here = host == "localhost" || address.is_ok_and(|address| address.is_loopback());
    !here && Matcher::from_env().intercept(server).is_some()
}
