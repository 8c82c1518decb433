//! Simulates the StatefulSet controller, scheduler, kubelet and garbage collector, as far as the operator can
//! observe them. The simulation has no clock and advances in explicit steps, called turns.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hasher as _},
    net::IpAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
};

use dynamo_operator::{controller::names::RESTARTED_AT, crd::DynamoCluster};
use k8s_openapi::api::{
    apps::v1::{ControllerRevision, StatefulSet},
    core::v1::{Event, Node, PersistentVolumeClaim, Pod, Secret},
    policy::v1::PodDisruptionBudget,
};
use kube::{
    Api, Client, ResourceExt as _,
    api::{DeleteParams, ListParams, Patch, PatchParams, PostParams},
};
use serde_json::{Value, json};

use crate::{
    api_server::merge,
    budgets,
    nodes::{BadSetting, Nodes},
    resize,
    volumes::{StorageBackend, requested_bytes},
};

type Pvcs = BTreeMap<String, PersistentVolumeClaim>;

/// The simulated Kubernetes components other than the API server, for one namespace.
#[derive(Clone)]
pub struct Kubelet {
    /// A client with full permissions.
    pub client: Client,
    /// The simulated namespace.
    pub namespace: String,
    /// The fake Dynamo nodes that run in the pods.
    pub nodes: Nodes,
    /// Pods that cannot be scheduled, although their PVCs exist.
    pub unschedulable: Names,
    /// Pods on unreachable Kubernetes nodes. If deleted, they never finish terminating.
    pub on_unreachable_hosts: Names,
    /// Pods that a quota, an admission webhook or a security policy rejects.
    pub rejected_pods: Names,
    /// Pods whose Kubernetes node has no spare CPU, so that the kubelet defers a resize.
    pub on_full_hosts: Names,
    /// Storage classes that have no provisioner.
    pub unknown_classes: Names,
    /// PVCs that a user has deleted, possibly by mistake. Their volumes may be removed although a ring lists
    /// their members.
    pub user_deleted_pvcs: Names,
    /// The storage backend that expands the volumes.
    pub storage: StorageBackend,
    /// Whether a running pod has received a Secret update in this turn. At most one does per turn, so that
    /// updates reach pods at different times.
    secret_synced: Arc<AtomicBool>,
}

type Names = Arc<Mutex<BTreeSet<String>>>;

impl Kubelet {
    /// Creates the simulation for an empty namespace.
    pub fn new(client: Client, namespace: String, nodes: Nodes) -> Self {
        Self {
            client,
            namespace,
            nodes,
            unschedulable: Names::default(),
            on_unreachable_hosts: Names::default(),
            rejected_pods: Names::default(),
            on_full_hosts: Names::default(),
            unknown_classes: Names::default(),
            user_deleted_pvcs: Names::default(),
            storage: StorageBackend::default(),
            secret_synced: Arc::default(),
        }
    }

    fn api<K>(&self) -> Api<K>
    where
        K: kube::Resource<DynamicType = (), Scope = k8s_openapi::NamespaceResourceScope>,
    {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    pub(super) async fn list<K>(&self) -> Vec<K>
    where
        K: kube::Resource<DynamicType = (), Scope = k8s_openapi::NamespaceResourceScope>
            + Clone
            + serde::de::DeserializeOwned
            + std::fmt::Debug,
    {
        self.api().list(&ListParams::default()).await.unwrap().items
    }

    /// Runs one turn: removes terminating pods, creates missing ones, and updates all statuses.
    pub async fn run_turn(&self) {
        self.nodes.tick();
        self.secret_synced.store(false, Ordering::Relaxed);
        self.orphan_pods().await;
        let sets = self.list::<StatefulSet>().await;
        let clusters = self.list::<DynamoCluster>().await;
        let stopped = clusters.iter().any(|cluster| cluster.spec.stopped);
        let mut pods = BTreeMap::new();
        for pod in self.list::<Pod>().await {
            let is_host_unreachable = self
                .on_unreachable_hosts
                .lock()
                .unwrap()
                .contains(&pod.name_any());
            if !is_host_unreachable
                && (pod.metadata.deletion_timestamp.is_some() || self.is_surplus(&pod, &sets, stopped))
            {
                self.remove_pod(&pod).await;
            } else {
                pods.insert(pod.name_any(), pod);
            }
        }
        let mut pvcs = self.finalize_pvcs(&pods).await;
        // The backend expands a volume at once. Its file system and its PVC's status follow with the pod.
        for pvc in pvcs.values() {
            self.storage.resize(pvc);
        }
        for set in &sets {
            self.create_revision(set).await;
            let replicas = set.spec.as_ref().unwrap().replicas.unwrap();
            for ordinal in 0..replicas {
                let name = format!("{}-{ordinal}", set.name_any());
                let pod = match pods.remove(&name) {
                    Some(pod) => Some(self.adopt(set, pod).await),
                    None => self.create_pod(set, &name, &mut pvcs).await,
                };
                if let Some(pod) = pod.filter(|pod| pod.metadata.deletion_timestamp.is_none()) {
                    self.update_pod_status(&pod, &pvcs).await;
                }
            }
            let status = json!({"replicas": replicas, "observedGeneration": set.metadata.generation});
            self.patch_status(set, status).await;
        }
        self.update_budgets(&sets).await;
        let failures = self.nodes.connection_failures().await;
        assert!(failures.is_empty(), "{failures:#?}");
    }

    /// Orphans the pods of StatefulSets that were deleted with the `Orphan` propagation policy.
    async fn orphan_pods(&self) {
        let params = PatchParams::default();
        for set in self.list::<StatefulSet>().await {
            if set.metadata.deletion_timestamp.is_none() || !set.finalizers().contains(&"orphan".to_owned()) {
                continue;
            }
            for pod in self.list::<Pod>().await {
                if pod
                    .owner_references()
                    .iter()
                    .any(|owner| Some(&owner.uid) == set.uid().as_ref())
                {
                    let patch = Patch::Merge(json!({"metadata": {"ownerReferences": null}}));
                    self.api::<Pod>()
                        .patch(&pod.name_any(), &params, &patch)
                        .await
                        .unwrap();
                }
            }
            self.create_revision(&set).await;
            let patch = Patch::Merge(json!({"metadata": {"finalizers": null}}));
            self.api::<StatefulSet>()
                .patch(&set.name_any(), &params, &patch)
                .await
                .unwrap();
        }
    }

    /// Stores the StatefulSet's pod template as a ControllerRevision, unless an equal one exists. Kubernetes
    /// does so for every template, but the operator uses only those with a restart request.
    pub async fn create_revision(&self, set: &StatefulSet) {
        let template = &set.spec.as_ref().unwrap().template;
        let metadata = json!(template.metadata);
        if metadata["annotations"][RESTARTED_AT].is_null() {
            return;
        }
        let mut hasher = DefaultHasher::new();
        hasher.write(&serde_json::to_vec(template).unwrap());
        let name = format!("{}-{:x}", set.name_any(), hasher.finish());
        let revision = json!({
            "metadata": {"name": name, "labels": metadata["labels"], "annotations": set.annotations()},
            "revision": set.metadata.generation,
            "data": {"spec": {"template": template}},
        });
        let revision: ControllerRevision = serde_json::from_value(revision).unwrap();
        let revisions = self.api::<ControllerRevision>();
        if revisions.get_opt(&name).await.unwrap().is_none() {
            revisions.create(&PostParams::default(), &revision).await.unwrap();
        }
    }

    /// Makes the StatefulSet adopt a matching pod that has no owner.
    async fn adopt(&self, set: &StatefulSet, pod: Pod) -> Pod {
        if !pod.owner_references().is_empty() {
            return pod;
        }
        let patch = Patch::Merge(json!({"metadata": {"ownerReferences": [owner_reference(set)]}}));
        self.api::<Pod>()
            .patch(&pod.name_any(), &PatchParams::default(), &patch)
            .await
            .unwrap()
    }

    async fn update_budgets(&self, sets: &[StatefulSet]) {
        let pods = self.list::<Pod>().await;
        let [pods, sets] = [serde_json::to_value(pods), serde_json::to_value(sets)].map(Result::unwrap);
        for budget in self.list::<PodDisruptionBudget>().await {
            let budget_json = serde_json::to_value(&budget).unwrap();
            let status = budgets::status(&budget_json, pods.as_array().unwrap(), sets.as_array().unwrap());
            self.patch_status(&budget, status).await;
        }
    }

    /// Returns true if the pod's StatefulSet was scaled in below its ordinal or deleted. Asserts that no ring
    /// lists the pod's member, unless the cluster is stopped.
    fn is_surplus(&self, pod: &Pod, sets: &[StatefulSet], stopped: bool) -> bool {
        let name = pod.name_any();
        let Some(owner) = pod
            .owner_references()
            .first()
            .filter(|owner| owner.kind == "StatefulSet")
        else {
            return false;
        };
        let set = sets.iter().find(|set| set.uid().as_ref() == Some(&owner.uid));
        let pods = set.map_or(0, |set| set.spec.as_ref().unwrap().replicas.unwrap());
        let ordinal: i32 = name.rsplit_once('-').unwrap().1.parse().unwrap();
        if ordinal < pods {
            return false;
        }
        let is_stopping = stopped && pods == 0 && set.is_some();
        assert!(
            is_stopping || !self.nodes.is_ring_member(&name),
            "pod {name} was removed while its member is in a ring"
        );
        true
    }

    /// Removes terminating PVCs that no pod uses, and returns the remaining PVCs. Asserts that no ring lists
    /// a removed PVC's member, unless the PVC is unbound, lost or deleted by a user.
    async fn finalize_pvcs(&self, pods: &BTreeMap<String, Pod>) -> Pvcs {
        let mut remaining = Pvcs::new();
        for pvc in self.list::<PersistentVolumeClaim>().await {
            let name = pvc.name_any();
            let member = name.strip_prefix("data-").unwrap();
            let pod = pods.get(member);
            let used = pod.is_some_and(|pod| pod.spec.as_ref().unwrap().node_name.is_some());
            if pvc.metadata.deletion_timestamp.is_none() || used {
                remaining.insert(name, pvc);
                continue;
            }
            let lost = self.unschedulable.lock().unwrap().contains(member);
            let bound = pvc.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound");
            let is_user_deleted = self.user_deleted_pvcs.lock().unwrap().remove(&name);
            assert!(
                lost || is_user_deleted || !bound || !self.nodes.is_ring_member(member),
                "PVC {name} was removed while its member is in a ring"
            );
            let patch = Patch::Merge(json!({"metadata": {"finalizers": null}}));
            let pvcs = self.api::<PersistentVolumeClaim>();
            pvcs.patch(&name, &PatchParams::default(), &patch).await.unwrap();
        }
        let uids = remaining.values().filter_map(|pvc| pvc.metadata.uid.clone());
        self.nodes.retain_volumes(&uids.collect());
        remaining
    }

    /// Removes a pod immediately.
    pub async fn remove_pod(&self, pod: &Pod) {
        if let Some(ip) = ip_of(pod) {
            self.nodes.stop(ip);
        }
        self.api::<Pod>()
            .delete(&pod.name_any(), &DeleteParams::default().grace_period(0))
            .await
            .unwrap();
        let name = pod.name_any();
        for budget in self.list::<PodDisruptionBudget>().await {
            let disrupted = budget
                .status
                .as_ref()
                .and_then(|status| status.disrupted_pods.as_ref());
            if disrupted.is_some_and(|pods| pods.contains_key(&name)) {
                self.patch_status(&budget, json!({"disruptedPods": {name.as_str(): null}}))
                    .await;
            }
        }
    }

    async fn create_pod(&self, set: &StatefulSet, name: &str, pvcs: &mut Pvcs) -> Option<Pod> {
        let spec = serde_json::to_value(set.spec.as_ref().unwrap()).unwrap();
        let pvc_name = format!("data-{name}");
        let existing = pvcs.get(&pvc_name);
        if existing.is_some_and(|pvc| pvc.metadata.deletion_timestamp.is_some()) {
            return None;
        }
        let is_rejected = self.rejected_pods.lock().unwrap().contains(name);
        self.emit_creation_event(set, name, is_rejected).await;
        if is_rejected {
            return None;
        }
        // A new volume is provisioned where its pod can be scheduled.
        if existing.is_none() {
            self.unschedulable.lock().unwrap().remove(name);
            let mut pvc = spec["volumeClaimTemplates"][0].clone();
            pvc["metadata"]["name"] = json!(pvc_name);
            let pvc = serde_json::from_value(pvc).unwrap();
            let api = self.api::<PersistentVolumeClaim>();
            let pvc = api.create(&PostParams::default(), &pvc).await.unwrap();
            pvcs.insert(pvc_name.clone(), pvc);
        }
        let mut pod = json!({"metadata": spec["template"]["metadata"], "spec": spec["template"]["spec"]});
        pod["metadata"]["name"] = json!(name);
        pod["metadata"]["ownerReferences"] = json!([owner_reference(set)]);
        pod["metadata"]["labels"]["statefulset.kubernetes.io/pod-name"] = json!(name);
        pod["spec"]["volumes"].as_array_mut().unwrap().push(json!({
            "name": "data", "persistentVolumeClaim": {"claimName": pvc_name},
        }));
        let is_bound = self.provision(&pvcs[&pvc_name], true).await;
        let gated = pod["spec"]["schedulingGates"]
            .as_array()
            .is_some_and(|gates| !gates.is_empty());
        if is_bound && !gated && !self.unschedulable.lock().unwrap().contains(name) {
            pod["spec"]["nodeName"] = json!(self.schedule(&pod["spec"]["nodeSelector"]).await);
        }
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let pods = self.api::<Pod>();
        Some(pods.create(&PostParams::default(), &pod).await.unwrap())
    }

    /// Emits the StatefulSet controller's event about the creation of a pod.
    async fn emit_creation_event(&self, set: &StatefulSet, pod: &str, is_rejected: bool) {
        let set_name = set.name_any();
        let outcome = if is_rejected {
            "failed error: pods are forbidden: exceeded quota"
        } else {
            "successful"
        };
        let number = next_id();
        let event = json!({
            "metadata": {"name": format!("{set_name}.{number}"), "namespace": self.namespace},
            "involvedObject": {
                "apiVersion": "apps/v1", "kind": "StatefulSet", "name": set_name,
                "namespace": self.namespace, "uid": set.uid(),
            },
            "reason": if is_rejected { "FailedCreate" } else { "SuccessfulCreate" },
            "message": format!("create Pod {pod} in StatefulSet {set_name} {outcome}"),
            "type": if is_rejected { "Warning" } else { "Normal" },
            "lastTimestamp": jiff::Timestamp::from_second(1_577_836_800 + i64::from(number)).unwrap().to_string(),
        });
        let event: Event = serde_json::from_value(event).unwrap();
        let events = self.api::<Event>();
        events.create(&PostParams::default(), &event).await.unwrap();
    }

    /// Binds or expands a PVC to its requested size. Returns false if its storage class has no provisioner.
    async fn provision(&self, pvc: &PersistentVolumeClaim, is_mounting: bool) -> bool {
        let spec = pvc.spec.as_ref().unwrap();
        let unknown = self.unknown_classes.lock().unwrap().clone();
        if spec
            .storage_class_name
            .as_ref()
            .is_some_and(|class| unknown.contains(class))
        {
            self.patch_status(pvc, json!({"phase": "Pending"})).await;
            return false;
        }
        if let Some(condition) = self.storage.blocking_condition(pvc, is_mounting) {
            self.patch_status(pvc, json!({"conditions": [condition]})).await;
            return true;
        }
        if !self.storage.resize(pvc) {
            return true;
        }
        let requests = &spec.resources.as_ref().unwrap().requests;
        self.nodes
            .set_disk_bytes(&pvc.uid().unwrap(), requested_bytes(pvc));
        self.patch_status(
            pvc,
            json!({"phase": "Bound", "capacity": requests, "conditions": null}),
        )
        .await;
        true
    }

    async fn schedule(&self, selector: &Value) -> Option<String> {
        let nodes = Api::<Node>::all(self.client.clone())
            .list(&ListParams::default())
            .await
            .unwrap();
        let fits = |node: &&Node| {
            let mut required = selector.as_object().into_iter().flatten();
            required.all(|(key, value)| node.labels().get(key).map(String::as_str) == value.as_str())
        };
        nodes.items.iter().find(fits).map(Node::name_any)
    }

    /// Starts the pod's node if possible, and writes the pod's status. An image name that contains `bad`
    /// cannot be pulled, and one that contains `old` is a release before format generation 5, without TLS. One that contains `crashing` keeps exiting, and `isolated` and `silent` select a [`BadSetting`].
    async fn update_pod_status(&self, pod: &Pod, pvcs: &Pvcs) {
        let spec = pod.spec.as_ref().unwrap();
        if let Some(pvc) = pvcs.get(&format!("data-{}", pod.name_any())) {
            self.provision(pvc, ip_of(pod).is_none()).await;
        }
        if spec.scheduling_gates.iter().flatten().next().is_some() {
            let status = json!({"phase": "Pending", "conditions": [{
                "type": "PodScheduled", "status": "False", "reason": "SchedulingGated",
                "message": "Scheduling is blocked due to non-empty scheduling gates",
            }]});
            return self.patch_status(pod, status).await;
        }
        let was_gated = has_condition_reason(pod, "SchedulingGated");
        if spec.node_name.is_none() && was_gated {
            // Only the simulated API server allows setting `nodeName` with a patch.
            let selector = serde_json::to_value(&spec.node_selector).unwrap();
            let host = self.schedule(&selector).await;
            let patch = Patch::Merge(json!({"spec": {"nodeName": host}, "status": {"conditions": null}}));
            self.api::<Pod>()
                .patch(&pod.name_any(), &PatchParams::default(), &patch)
                .await
                .unwrap();
            return;
        }
        if spec.node_name.is_none() {
            let status = json!({"phase": "Pending", "conditions": [{
                "type": "PodScheduled", "status": "False", "reason": "Unschedulable",
                "message": "0/3 nodes are available: 3 node(s) had volume node affinity conflict",
                "lastTransitionTime": "2020-01-01T00:00:00Z",
            }]});
            return self.patch_status(pod, status).await;
        }
        let image = spec.containers[0].image.clone().unwrap_or_default();
        let is_crashing = image.contains("crashing");
        let (ip, is_bad_image) = (
            ip_of(pod).unwrap_or_else(allocate_ip),
            image.contains("bad") || is_crashing,
        );
        let is_old = image.contains("old");
        let mounted = self.sync_secret(pod, ip, !is_old).await;
        if !mounted {
            let waiting = json!({"waiting": {"reason": "ContainerCreating"}});
            let status = json!({"phase": "Pending", "containerStatuses": [{
                "name": "node", "image": "x", "imageID": "x", "ready": false, "restartCount": 0, "state": waiting,
            }]});
            return self.patch_status(pod, status).await;
        }
        if !is_bad_image {
            let pvc = &pvcs[&format!("data-{}", pod.name_any())];
            self.nodes.start(ip, pvc.metadata.uid.as_ref().unwrap(), is_old);
        }
        for (word, setting) in [("isolated", BadSetting::Isolated), ("silent", BadSetting::Silent)] {
            if image.contains(word) {
                self.nodes.misconfigure(ip, setting);
            }
        }
        let ready = !is_bad_image && self.nodes.is_ready(ip);
        let state = if is_crashing {
            json!({"waiting": {"reason": "CrashLoopBackOff"}})
        } else if is_bad_image {
            json!({"waiting": {"reason": "ErrImagePull", "message": "no such image"}})
        } else {
            json!({"running": {}})
        };
        let is_host_full = self.on_full_hosts.lock().unwrap().contains(&pod.name_any());
        let (resources, resizing) = resize::actuate(pod, is_host_full);
        let mut conditions = vec![json!({"type": "Ready", "status": if ready { "True" } else { "False" }})];
        conditions.extend(resizing);
        let status = json!({
            "phase": if is_bad_image { "Pending" } else { "Running" },
            "podIP": ip.to_string(),
            "podIPs": [{"ip": ip.to_string()}],
            "conditions": conditions,
            "containerStatuses": [{
                "name": "node", "image": "x", "imageID": "x", "ready": ready, "state": state,
                "restartCount": if is_crashing { 5 } else { 0 }, "resources": resources,
            }],
        });
        self.patch_status(pod, status).await;
    }

    /// Syncs the pod's TLS directory with its Secret: at pod start, and afterwards for one running pod per
    /// turn. Returns false if the pod cannot start because the Secret is missing.
    async fn sync_secret(&self, pod: &Pod, ip: IpAddr, supports_tls: bool) -> bool {
        let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let Some(secret) = volumes.find_map(|volume| volume.secret.as_ref()?.secret_name.as_ref()) else {
            return true;
        };
        let is_running = ip_of(pod).is_some();
        let Some(secret) = self.api::<Secret>().get_opt(secret).await.unwrap() else {
            return is_running;
        };
        if supports_tls && !(is_running && self.secret_synced.load(Ordering::Relaxed)) {
            let files = secret.data.unwrap_or_default().into_iter();
            let changed = self
                .nodes
                .load_tls_dir(ip, &files.map(|(name, content)| (name, content.0)).collect());
            self.secret_synced
                .fetch_or(is_running && changed, Ordering::Relaxed);
        }
        true
    }

    /// Patches an object's status, unless that would change nothing.
    async fn patch_status<K>(&self, object: &K, status: Value)
    where
        K: kube::Resource<DynamicType = (), Scope = k8s_openapi::NamespaceResourceScope>
            + Clone
            + serde::Serialize
            + serde::de::DeserializeOwned
            + std::fmt::Debug,
    {
        let before = serde_json::to_value(object).unwrap();
        let mut after = before.clone();
        let patch = json!({"status": status});
        merge(&mut after, &patch);
        if before == after {
            return;
        }
        let patch = Patch::Merge(patch);
        let api = self.api::<K>();
        let name = object.name_any();
        api.patch_status(&name, &PatchParams::default(), &patch)
            .await
            .unwrap();
    }

    /// Deletes the dependents of a deleted DynamoCluster, as the garbage collector does.
    pub async fn collect_garbage(&self, owner_uid: &str) {
        let params = DeleteParams::default().grace_period(0);
        for set in self.list::<StatefulSet>().await {
            if set.owner_references().iter().any(|owner| owner.uid == owner_uid) {
                self.api::<StatefulSet>()
                    .delete(&set.name_any(), &DeleteParams::default())
                    .await
                    .unwrap();
            }
        }
        for pod in self.list::<Pod>().await {
            if let Some(ip) = ip_of(&pod) {
                self.nodes.stop(ip);
            }
            self.api::<Pod>().delete(&pod.name_any(), &params).await.unwrap();
        }
        self.collect::<k8s_openapi::api::core::v1::Service>(owner_uid)
            .await;
        self.collect::<k8s_openapi::api::core::v1::ConfigMap>(owner_uid)
            .await;
        self.collect::<k8s_openapi::api::core::v1::ServiceAccount>(owner_uid)
            .await;
        self.collect::<PodDisruptionBudget>(owner_uid).await;
        self.collect::<PersistentVolumeClaim>(owner_uid).await;
    }

    async fn collect<K>(&self, owner_uid: &str)
    where
        K: kube::Resource<DynamicType = (), Scope = k8s_openapi::NamespaceResourceScope>
            + Clone
            + serde::de::DeserializeOwned
            + std::fmt::Debug,
    {
        for object in self.list::<K>().await {
            if object
                .owner_references()
                .iter()
                .any(|owner| owner.uid == owner_uid)
            {
                self.api::<K>()
                    .delete(&object.name_any(), &DeleteParams::default())
                    .await
                    .unwrap();
                // No pod uses the PVC any more, so remove its protection finalizer.
                let patch = Patch::Merge(json!({"metadata": {"finalizers": null}}));
                if self
                    .api::<K>()
                    .get_opt(&object.name_any())
                    .await
                    .unwrap()
                    .is_some()
                {
                    let params = PatchParams::default();
                    self.api::<K>()
                        .patch(&object.name_any(), &params, &patch)
                        .await
                        .unwrap();
                }
            }
        }
    }
}

/// Returns the pod's IP address, if it has one.
pub fn ip_of(pod: &Pod) -> Option<IpAddr> {
    pod.status.as_ref()?.pod_ip.as_deref()?.parse().ok()
}

/// Returns true if one of the pod's conditions has this reason.
fn has_condition_reason(pod: &Pod, reason: &str) -> bool {
    let status = pod.status.iter().flat_map(|status| &status.conditions).flatten();
    status
        .into_iter()
        .any(|condition| condition.reason.as_deref() == Some(reason))
}

fn owner_reference(set: &StatefulSet) -> Value {
    json!({
        "apiVersion": "apps/v1", "kind": "StatefulSet", "name": set.name_any(), "uid": set.uid(), "controller": true,
    })
}

/// Returns a number that is unique within the process.
fn next_id() -> u32 {
    static NEXT: AtomicU32 = AtomicU32::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

fn allocate_ip() -> IpAddr {
    let number = next_id();
    IpAddr::from([10, 200, (number >> 8) as u8, number as u8])
}
