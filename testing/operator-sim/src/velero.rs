//! Deletes a namespace and restores it as Velero does: with new UIDs, and without statuses and owner references.

use kube::{
    Api, ResourceExt as _,
    api::{
        ApiResource, DeleteParams, DynamicObject, GroupVersionKind, ListParams, Patch, PatchParams,
        PostParams,
    },
};
use serde_json::json;

use crate::{nodes::Volume, world::World};

const KINDS: [(&str, &str, &str); 11] = [
    ("", "v1", "PersistentVolumeClaim"),
    ("", "v1", "ServiceAccount"),
    ("", "v1", "Secret"),
    ("", "v1", "ConfigMap"),
    ("", "v1", "Service"),
    ("batch", "v1", "CronJob"),
    ("batch", "v1", "Job"),
    ("dynamo.rs", "v1alpha1", "DynamoBackup"),
    ("dynamo.rs", "v1alpha1", "DynamoCluster"),
    ("policy", "v1", "PodDisruptionBudget"),
    ("apps", "v1", "StatefulSet"),
];

impl World {
    /// Replaces all objects with copies in `namespace`, which becomes the test's namespace. The new volumes
    /// are empty unless `has_snapshots` is true.
    pub async fn restore_namespace(&mut self, namespace: &str, has_snapshots: bool) {
        for pod in self.pods().await {
            self.kubelet.remove_pod(&pod).await;
        }
        for (group, version, kind) in KINDS {
            let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind));
            let [old, new] = [self.namespace.as_str(), namespace].map(|namespace| {
                Api::<DynamicObject>::namespaced_with(self.client.clone(), namespace, &resource)
            });
            for mut object in old.list(&ListParams::default()).await.unwrap() {
                let (name, uid) = (object.name_any(), object.metadata.uid.take().unwrap());
                let patch = Patch::Merge(json!({"metadata": {"finalizers": null}}));
                old.patch(&name, &PatchParams::default(), &patch).await.unwrap();
                old.delete(&name, &DeleteParams::default()).await.unwrap();
                object.metadata.namespace = None;
                object.metadata.resource_version = None;
                object.metadata.owner_references = None;
                let copy = new.create(&PostParams::default(), &object).await.unwrap();
                if let Some(volume) = self.nodes.volume(&uid) {
                    self.nodes.set_volume(&uid, Volume::default());
                    if has_snapshots {
                        self.nodes.set_volume(&copy.uid().unwrap(), volume);
                    }
                }
            }
        }
        self.namespace = namespace.into();
        self.kubelet.namespace = namespace.into();
    }
}
