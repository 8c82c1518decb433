//! A cache of the Kubernetes nodes, maintained by a single watch that all clusters share.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::api::core::v1::Node;
use kube::{
    Api, Client,
    api::ListParams,
    runtime::{
        WatchStreamExt as _,
        reflector::{self, ObjectRef, Store},
        watcher::{self, Event},
    },
};

use crate::controller::{k8s::ObserveError, model::objects::K8sNode};

/// Delay before a failed watch is restarted.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// A shared cache of the Kubernetes nodes. It is populated only while the watch is healthy.
#[derive(Clone, Debug, Default)]
pub struct K8sNodes(Arc<Mutex<CacheState>>);

#[derive(Debug, Default)]
struct CacheState {
    nodes: Option<Store<Node>>,
    /// The version of the Kubernetes node cache. Incremented when the cache is refilled or cleared, a node is
    /// added or removed, or a node's labels, taints or cordon state change.
    version: u64,
}

impl K8sNodes {
    fn state(&self) -> MutexGuard<'_, CacheState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a version number that changes whenever the cache does, or `None` while the watch is not
    /// running.
    pub fn version(&self) -> Option<u64> {
        let state = self.state();
        state.nodes.as_ref().map(|_| state.version)
    }

    /// Returns all Kubernetes nodes, from the cache or else with a list request. Returns `None` if the
    /// operator is not allowed to list them.
    pub async fn all(&self, client: &Client) -> Result<Option<Vec<K8sNode>>, ObserveError> {
        if let Some(mut nodes) = self.state().nodes.as_ref().map(Store::state) {
            nodes.sort_by(|a, b| a.metadata.name.cmp(&b.metadata.name));
            return Ok(Some(nodes.iter().map(|node| K8sNode::from(&**node)).collect()));
        }
        match Api::<Node>::all(client.clone())
            .list(&ListParams::default())
            .await
        {
            Ok(list) => Ok(Some(list.items.iter().map(K8sNode::from).collect())),
            Err(kube::Error::Api(status)) if status.is_forbidden() => Ok(None),
            Err(source) => Err(ObserveError {
                resource: "Kubernetes nodes",
                source: Box::new(source),
            }),
        }
    }

    /// Watches the Kubernetes nodes forever. If the operator may list nodes but not watch them, `all` falls
    /// back to list requests.
    pub async fn watch(&self, client: &Client) {
        loop {
            let (store, mut writer) = reflector::store::<Node>();
            let events = watcher::watcher(Api::all(client.clone()), watcher::Config::default());
            let mut events = Box::pin(events.modify(trim).inspect_err(|error| {
                tracing::debug!(%error, "failed to watch Kubernetes nodes; falling back to list requests");
            }));
            while let Some(Ok(event)) = events.next().await {
                let is_change = match &event {
                    Event::Init | Event::InitApply(_) => false,
                    Event::InitDone | Event::Delete(_) => true,
                    // Most events change only fields that no cluster uses, such as a node's images.
                    Event::Apply(node) => {
                        let old = store.get(&ObjectRef::from_obj(node));
                        old.as_deref().map(K8sNode::from) != Some(node.into())
                    }
                };
                writer.apply_watcher_event(&event);
                if is_change {
                    self.publish(Some(store.clone()));
                }
            }
            // A `Store` stays ready after its watch fails, and would serve stale nodes.
            self.publish(None);
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    fn publish(&self, nodes: Option<Store<Node>>) {
        let mut state = self.state();
        state.nodes = nodes;
        state.version += 1;
    }
}

/// Drops the status, annotations and managed fields, which make up most of a Node's size.
fn trim(node: &mut Node) {
    node.status = None;
    node.metadata.annotations = None;
    node.metadata.managed_fields = None;
}
