//! Access to a cluster on Kubernetes using only the user's kubeconfig.
//!
//! Modules in reading order: `server` connects to the API server, `forward` port-forwards through it to the
//! pods, `identity` obtains credentials for the nodes, `operator` checks that an operator manages the
//! cluster, `region` copies Secrets between regions, and `inspect` reads resources and logs for reports.

mod forward;

mod identity;

mod inspect;

mod operator;

mod region;

mod server;

use std::{sync::Arc, time::Duration};

use dynamo_client::Tunnel;
use dynamo_tls::Credentials;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::{
    Api, ResourceExt as _,
    api::{ApiResource, DynamicObject, GroupVersionKind, ListParams},
};
use tokio::sync::OnceCell;

use self::{forward::Forward, identity::Identities, server::Server};
pub(crate) use self::{
    identity::Purpose,
    inspect::{Inspector, Kind},
    region::{RegionCluster, RegionSecret},
};
use crate::failure::Failure;

/// A cluster on Kubernetes, as reported by the API server when the command started.
#[derive(Debug)]
pub(crate) struct Kubernetes {
    /// The `DynamoCluster` resource's name, as `NAMESPACE/NAME`.
    pub(crate) name: String,
    /// DNS names of the running pods, ready pods first.
    hosts: Vec<String>,
    server: Server,
    forward: Arc<Forward>,
    /// The identities with which the user may authenticate to the nodes, or `None` if the nodes do not use
    /// TLS.
    identities: Option<Identities>,
    keys: OnceCell<Option<Credentials>>,
    administration: OnceCell<Option<Credentials>>,
}

impl Kubernetes {
    /// Finds a cluster by `NAME`, in the namespace of the kubeconfig context, or by `NAMESPACE/NAME`.
    /// `timeout` is the timeout for each API server request.
    pub(crate) async fn find(
        cluster: &str,
        context: Option<&str>,
        timeout: Duration,
    ) -> Result<Self, Failure> {
        let server = Server::connect(context, timeout).await?;
        let (namespace, name) = server.namespace_and_name(cluster);
        let full_name = format!("{namespace}/{name}");
        let object = object(&server, &namespace, &name).await?;

        let selector = format!(
            "app.kubernetes.io/name=dynamo,app.kubernetes.io/component=node,app.kubernetes.io/instance={name}"
        );
        let pods: Api<Pod> = Api::namespaced(server.client.clone(), &namespace);
        let selected = ListParams::default().labels(&selector);
        let config_maps: Api<ConfigMap> = Api::namespaced(server.client.clone(), &namespace);
        let has_tls = object.data.pointer("/status/security").is_some();
        // This ConfigMap exists once all nodes accept TLS.
        let client = format!("{name}-client");
        let attempted = format!("cannot read the CA certificate of {full_name}");
        let (listed, config_map) = tokio::join!(
            server.request(
                format!("cannot list the pods of {full_name}"),
                pods.list(&selected)
            ),
            async {
                if has_tls {
                    server
                        .request(attempted.as_str(), config_maps.get_opt(&client))
                        .await
                } else {
                    Ok(None)
                }
            },
        );
        let mut running = listed?.items;
        running.retain(|pod| phase(pod) == "Running");
        running.sort_by_key(|pod| !is_ready(pod));
        if running.is_empty() {
            let failure = Failure::new(format!("cannot reach {full_name}"), "none of its pods is running");
            return Err(failure.hint(format!("`kubectl -n {namespace} describe dync {name}` shows why")));
        }
        let ca_pem = config_map?.and_then(|map| map.data?.remove("ca.crt"));
        let domain = format!("{name}-nodes.{namespace}.svc");
        Ok(Self {
            hosts: running
                .iter()
                .map(|pod| format!("{}.{domain}", pod.name_any()))
                .collect(),
            forward: Arc::new(Forward::new(pods, namespace.clone(), &running)),
            identities: ca_pem.map(|ca| Identities::new(server.clone(), namespace, name, ca, &object.data)),
            server,
            name: full_name,
            keys: OnceCell::new(),
            administration: OnceCell::new(),
        })
    }

    /// Returns the members' addresses, using the DNS names that they advertise to each other.
    pub(crate) fn addresses(&self, port: u16) -> Vec<String> {
        self.hosts.iter().map(|host| format!("{host}:{port}")).collect()
    }

    /// Returns the hint to show when a member does not respond.
    pub(crate) fn pods_hint(&self) -> String {
        let (namespace, name) = self.name.split_once('/').unwrap_or_default();
        format!(
            "`kubectl -n {namespace} get pods -l app.kubernetes.io/instance={name}` shows the state of its \
             pods"
        )
    }

    /// Returns a warning if no operator manages the cluster.
    pub(crate) async fn operator_warning(&self) -> Option<String> {
        operator::warn_if_missing(&self.server, self.name.split_once('/')?.0).await
    }

    /// Returns a tunnel that can reach every member.
    pub(crate) fn tunnel(&self) -> Arc<dyn Tunnel> {
        self.forward.clone()
    }

    /// Returns the credentials to present to the nodes, or `None` if the nodes do not use TLS.
    pub(crate) async fn credentials(&self, purpose: Purpose<'_>) -> Result<Option<Credentials>, Failure> {
        let Some(identities) = &self.identities else {
            return Ok(None);
        };
        let cache = match purpose {
            Purpose::Keys(_) => &self.keys,
            Purpose::Administration => &self.administration,
        };
        let found = cache.get_or_try_init(async || identities.find(purpose).await.map(Some));
        found.await.cloned()
    }
}

/// Fetches the `DynamoCluster`. If it does not exist, the error lists the clusters that do.
async fn object(server: &Server, namespace: &str, name: &str) -> Result<DynamicObject, Failure> {
    let kind = ApiResource::from_gvk_with_plural(
        &GroupVersionKind::gvk("dynamo.rs", "v1alpha1", "DynamoCluster"),
        "dynamoclusters",
    );
    let attempted = format!("cannot find the cluster {namespace}/{name}");
    let clusters = Api::<DynamicObject>::namespaced_with(server.client.clone(), namespace, &kind);
    if let Some(found) = server.request(attempted.as_str(), clusters.get_opt(name)).await? {
        return Ok(found);
    }
    let everywhere = Api::<DynamicObject>::all_with(server.client.clone(), &kind);
    let any = ListParams::default();
    let existing = match server.request("", everywhere.list(&any)).await {
        Ok(existing) => existing.items,
        // The user may not be allowed to list across all namespaces.
        Err(_) => match server.request("", clusters.list(&any)).await {
            Ok(existing) => existing.items,
            Err(_) => Vec::new(),
        },
    };
    let existing: Vec<String> = existing
        .iter()
        .map(|found| format!("{}/{}", found.namespace().unwrap_or_default(), found.name_any()))
        .collect();
    let cause = match existing.as_slice() {
        [] => format!("there is no DynamoCluster at {}", server.address),
        existing => format!(
            "there is no such DynamoCluster; there are: {}",
            existing.join(", ")
        ),
    };
    Err(Failure::new(attempted, cause).hint("to use another Kubernetes cluster, pass --kube-context CONTEXT"))
}

fn phase(pod: &Pod) -> &str {
    let status = pod.status.as_ref();
    status
        .and_then(|status| status.phase.as_deref())
        .unwrap_or_default()
}

fn is_ready(pod: &Pod) -> bool {
    let conditions = pod.status.as_ref().and_then(|status| status.conditions.as_ref());
    let mut conditions = conditions.into_iter().flatten();
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}
