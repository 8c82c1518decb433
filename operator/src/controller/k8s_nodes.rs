//! I/O: the k8s nodes, watched once for all clusters.

use std::{
    collections::BTreeMap,
    mem::take,
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Node;
use kube::{
    Api, Client, ResourceExt as _,
    api::ListParams,
    runtime::{watcher, watcher::Event},
};

use super::{facts::K8sNode, observe::ObserveError};

/// Between a watch that failed and the next one.
const PAUSE: Duration = Duration::from_secs(30);

type Known = BTreeMap<String, K8sNode>;

/// What a watch has told, while there is one that does not fail.
#[derive(Clone, Debug, Default)]
pub struct K8sNodes(Arc<Mutex<Told>>);

#[derive(Debug, Default)]
struct Told {
    known: Option<Known>,
    /// Grows with every change that matters to clusters.
    version: u64,
}

impl K8sNodes {
    fn told(&self) -> MutexGuard<'_, Told> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Another one after each change; `None` while no watch tells of changes.
    pub(super) fn version(&self) -> Option<u64> {
        let told = self.told();
        told.known.as_ref().map(|_| told.version)
    }

    /// All of them, asked for if no watch tells them; `None` if the operator may not read them.
    pub(super) async fn all(&self, client: &Client) -> Result<Option<Vec<K8sNode>>, ObserveError> {
        if let Some(known) = &self.told().known {
            return Ok(Some(known.values().cloned().collect()));
        }
        match Api::<Node>::all(client.clone())
            .list(&ListParams::default())
            .await
        {
            Ok(list) => Ok(Some(list.items.iter().map(K8sNode::from).collect())),
            Err(kube::Error::Api(status)) if status.is_forbidden() => Ok(None),
            Err(source) => Err(ObserveError {
                what: "k8s nodes",
                source: Box::new(source),
            }),
        }
    }

    /// Watches them forever. An operator that may list them, but not watch, is left with lists.
    pub async fn watch(&self, client: &Client) {
        loop {
            let mut events = pin!(watcher(
                Api::<Node>::all(client.clone()),
                watcher::Config::default()
            ));
            let mut fresh = Known::new();
            while let Some(event) = events.next().await {
                match event {
                    Ok(Event::Init) => fresh.clear(),
                    Ok(Event::InitApply(node)) => drop(fresh.insert(node.name_any(), K8sNode::from(&node))),
                    Ok(Event::InitDone) => self.told().becomes(Some(take(&mut fresh))),
                    Ok(Event::Apply(node)) => self.told().has(node.name_any(), Some(K8sNode::from(&node))),
                    Ok(Event::Delete(node)) => self.told().has(node.name_any(), None),
                    Err(error) => {
                        tracing::debug!(%error, "cannot watch the k8s nodes; listing them");
                        break;
                    }
                }
            }
            self.told().becomes(None);
            tokio::time::sleep(PAUSE).await;
        }
    }
}

impl Told {
    fn becomes(&mut self, known: Option<Known>) {
        self.known = known;
        self.version += 1;
    }

    /// Most events are of things that no cluster cares about, such as the images on a k8s node.
    fn has(&mut self, name: String, node: Option<K8sNode>) {
        let Some(known) = &mut self.known else { return };
        if known.get(&name) == node.as_ref() {
            return;
        }
        match node {
            Some(node) => known.insert(name, node),
            None => known.remove(&name),
        };
        self.version += 1;
    }
}
