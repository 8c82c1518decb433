//! The client for the API server that the kubeconfig selects.

use std::{env, fmt, net::IpAddr, path::PathBuf, time::Duration};

use hyper_util::client::proxy::matcher::Matcher;
use kube::{
    Client, Config, Error,
    config::{KubeConfigOptions, Kubeconfig, KubeconfigError},
};
use tonic::transport::Uri;

use crate::failure::{Failure, root_cause};

/// Hint that lists the RBAC permissions needed for `--cluster`.
const RBAC_HINT: &str = "to reach a cluster you need these permissions in its namespace: get dynamoclusters and configmaps, \
     list pods, get and create pods/portforward";

/// An API server client, with its address and default namespace from the kubeconfig.
#[derive(Clone)]
pub(super) struct Server {
    pub(super) client: Client,
    pub(super) address: String,
    /// The namespace of the kubeconfig context.
    pub(super) namespace: String,
    /// The hint for a forbidden request, which lists the permissions that the command needs.
    pub(super) rbac_hint: &'static str,
    timeout: Duration,
}

/// Prints only the address, so that credentials are never logged.
impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.address)
    }
}

impl Server {
    /// Splits `NAMESPACE/NAME`. A plain `NAME` is in the namespace of the kubeconfig context.
    pub(super) fn namespace_and_name(&self, cluster: &str) -> (String, String) {
        let (namespace, name) = cluster.split_once('/').unwrap_or((&self.namespace, cluster));
        (namespace.to_owned(), name.to_owned())
    }

    /// Reads the kubeconfig, as kubectl does.
    pub(super) async fn connect(context: Option<&str>, timeout: Duration) -> Result<Self, Failure> {
        let failed = |cause: String| {
            Failure::new("cannot use the kubeconfig", cause)
                .hint("select another file with KUBECONFIG=FILE, or another context with --kube-context")
        };
        let mut config = match read() {
            Ok(read) => config_for_context(read, context).await.map_err(failed)?,
            // Fall back to the in-cluster configuration of a pod.
            Err(error) => Config::incluster().map_err(|_| failed(error.to_string()))?,
        };
        config.connect_timeout = Some(timeout);
        let (address, namespace) = (config.cluster_url.to_string(), config.default_namespace.clone());
        // This may run an exec credential plugin to log the user in.
        let client = Client::try_from(config).map_err(|error| failed(error_message(&error)))?;
        Ok(Self {
            client,
            address,
            namespace,
            rbac_hint: RBAC_HINT,
            timeout,
        })
    }

    /// Runs one API call with a timeout, and converts errors to failures with hints. `attempted` names the
    /// operation and starts with "cannot".
    pub(super) async fn request<T>(
        &self,
        attempted: impl Into<String>,
        call: impl Future<Output = kube::Result<T>>,
    ) -> Result<T, Failure> {
        let attempted = attempted.into();
        let no_response = |cause: &str| {
            let address = &self.address;
            Failure::new(
                &attempted,
                format!("the API server {address} does not answer: {cause}"),
            )
        };
        match tokio::time::timeout(self.timeout, call).await {
            Err(_) => Err(no_response(&format!("timed out after {:?}", self.timeout))),
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error @ (Error::Service(_) | Error::HyperError(_)))) => {
                Err(no_response(&root_cause(&error)))
            }
            Ok(Err(error)) => {
                let failure = Failure::new(&attempted, error_message(&error));
                Err(if is_forbidden(&error) {
                    failure.hint(self.rbac_hint)
                } else {
                    failure
                })
            }
        }
    }
}

/// Returns the API server's error message, or the root cause if the request did not reach the server.
pub(super) fn error_message(error: &Error) -> String {
    match error {
        Error::Api(status) if status.code == 401 => {
            "the API server rejected your credentials; log in again".to_owned()
        }
        Error::Api(status) => status.message.clone(),
        error => root_cause(error),
    }
}

pub(super) fn is_forbidden(error: &Error) -> bool {
    matches!(error, Error::Api(status) if status.is_forbidden())
}

/// Merges the files listed in `KUBECONFIG`, or reads the default file. Like kubectl, skips files that do not
/// exist: <https://kubernetes.io/docs/tasks/access-application-cluster/configure-access-multiple-clusters/>.
fn read() -> Result<Kubeconfig, KubeconfigError> {
    let listed = env::var_os("KUBECONFIG").unwrap_or_default();
    let files: Vec<PathBuf> = env::split_paths(&listed).filter(|file| file.exists()).collect();
    if files.is_empty() {
        return Kubeconfig::read();
    }
    let mut files = files.iter().map(Kubeconfig::read_from);
    files.try_fold(Kubeconfig::default(), |all, file| all.merge(file?))
}

async fn config_for_context(read: Kubeconfig, context: Option<&str>) -> Result<Config, String> {
    let name = context.or(read.current_context.as_deref()).unwrap_or_default();
    let Some(selected) = read.contexts.iter().find(|context| context.name == name) else {
        let names: Vec<&str> = read
            .contexts
            .iter()
            .map(|context| context.name.as_str())
            .collect();
        return Err(format!(
            "the kubeconfig has no context {name:?}; it has: {}",
            names.join(", ")
        ));
    };
    let cluster = selected.context.as_ref().map(|context| &context.cluster);
    let cluster = read.clusters.iter().find(|found| Some(&found.name) == cluster);
    let proxy = cluster.and_then(|found| found.cluster.as_ref()?.proxy_url.clone());
    let options = KubeConfigOptions {
        context: Some(name.to_owned()),
        ..KubeConfigOptions::default()
    };
    let config = Config::from_custom_kubeconfig(read, &options).await;
    let mut config = config.map_err(|error| error.to_string())?;
    // kube-client matches `NO_PROXY` against the proxy's address instead of the API server's (`proxy_url` in
    // its config/file_loader.rs).
    if proxy.is_none_or(|proxy| proxy.is_empty()) && !needs_proxy(&config.cluster_url) {
        config.proxy_url = None;
    }
    Ok(config)
}

/// Returns true if the standard proxy variables apply to `server`. Loopback addresses are never proxied:
/// <https://pkg.go.dev/net/http#ProxyFromEnvironment>.
fn needs_proxy(server: &Uri) -> bool {
    let host = server.host().unwrap_or_default();
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    let is_loopback = host == "localhost" || address.is_ok_and(|address| address.is_loopback());
    !is_loopback && Matcher::from_env().intercept(server).is_some()
}
