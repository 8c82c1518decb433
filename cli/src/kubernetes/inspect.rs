//! Reads a cluster's resources and logs for `report`. Works even if none of the cluster's pods is running.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::{
    Api,
    api::{ApiResource, DynamicObject, GroupVersionKind, ListParams, LogParams},
};
use serde_json::{Value, json};

use super::{operator, server::Server};
use crate::failure::Failure;

/// The number of lines that are read from the end of a container's log.
const LOG_LINES_MAX: i64 = 2000;

/// A kind of namespaced resource.
#[derive(Clone, Copy)]
pub(crate) struct Kind {
    group: &'static str,
    version: &'static str,
    name: &'static str,
    pub(crate) plural: &'static str,
}

impl Kind {
    pub(crate) const fn new(
        group: &'static str,
        version: &'static str,
        name: &'static str,
        plural: &'static str,
    ) -> Self {
        Self {
            group,
            version,
            name,
            plural,
        }
    }
}

/// Read-only access to the namespace of one cluster, and to its operator.
pub(crate) struct Inspector {
    /// The name of the `DynamoCluster`, which need not exist.
    pub(crate) name: String,
    namespace: String,
    server: Server,
}

impl Inspector {
    /// Reads the kubeconfig. `cluster` is `NAME` or `NAMESPACE/NAME`, and `timeout` applies to each request.
    pub(crate) async fn connect(
        cluster: &str,
        context: Option<&str>,
        timeout: Duration,
    ) -> Result<Self, Failure> {
        let server = Server::connect(context, timeout).await?;
        let (namespace, name) = server.namespace_and_name(cluster);
        Ok(Self {
            name,
            namespace,
            server,
        })
    }

    /// Returns the API server's version.
    pub(crate) async fn version(&self) -> Result<String, Failure> {
        let request = self.server.client.apiserver_version();
        let version = self.server.request("cannot read the version", request).await?;
        Ok(version.git_version)
    }

    /// Returns the objects in the cluster's namespace that match the selector `labels`, which may be empty.
    pub(crate) async fn list(&self, kind: Kind, labels: &str) -> Result<Vec<Value>, Failure> {
        let resource = GroupVersionKind::gvk(kind.group, kind.version, kind.name);
        let resource = ApiResource::from_gvk_with_plural(&resource, kind.plural);
        let api =
            Api::<DynamicObject>::namespaced_with(self.server.client.clone(), &self.namespace, &resource);
        let selected = ListParams::default().labels(labels);
        let attempted = format!("cannot list the {} in {}", kind.plural, self.namespace);
        let objects = self.server.request(attempted, api.list(&selected)).await?;
        let to_json = |object: &DynamicObject| {
            // The items of a list of a built-in kind lack these fields.
            let mut json = json!(object);
            json["apiVersion"] = resource.api_version.as_str().into();
            json["kind"] = kind.name.into();
            json
        };
        Ok(objects.iter().map(to_json).collect())
    }

    /// Returns the pods of the operators that watch the cluster's namespace.
    pub(crate) async fn operator_pods(&self) -> Result<Vec<Value>, Failure> {
        let api = Api::<Pod>::all(self.server.client.clone());
        let selected = ListParams::default().labels(operator::LABELS);
        let attempted = "cannot list the operator's pods in all namespaces";
        let pods = self.server.request(attempted, api.list(&selected)).await?;
        let watching = pods
            .iter()
            .filter(|pod| operator::pod_watches(pod.spec.as_ref(), &self.namespace));
        Ok(watching.map(|pod| json!(pod)).collect())
    }

    /// Returns the end of a container's log. With `is_previous`, returns the log before its last restart.
    pub(crate) async fn log(
        &self,
        namespace: &str,
        pod: &str,
        container: &str,
        is_previous: bool,
    ) -> Result<String, Failure> {
        let api = Api::<Pod>::namespaced(self.server.client.clone(), namespace);
        let selected = LogParams {
            container: Some(container.to_owned()),
            previous: is_previous,
            tail_lines: Some(LOG_LINES_MAX),
            ..LogParams::default()
        };
        let request = api.logs(pod, &selected);
        self.server.request("cannot read the log", request).await
    }
}
