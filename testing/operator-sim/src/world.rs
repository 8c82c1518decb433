//! The test fixture: a namespace with one DynamoCluster, its fake nodes, and operators that can be killed.

use std::{cell::Cell, collections::BTreeSet, sync::Arc, time::Duration};

use dynamo_operator::{
    controller::{
        Context, ReconcileError,
        cache::{k8s_nodes::K8sNodes, stable_clusters::StableClusters, token_keys::TokenKeys},
        model::cluster::Defaults,
        names, reconcile,
    },
    crd::{DynamoCluster, DynamoClusterStatus, conditions::find},
    telemetry::Metrics,
};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::{
    core::v1::{Namespace, Node, PersistentVolumeClaim, Pod},
    events::v1::Event,
};
use kube::{
    Api, Client, ResourceExt as _,
    api::{
        ApiResource, DeleteParams, DynamicObject, GroupVersionKind, ListParams, Patch, PatchParams,
        PostParams,
    },
    runtime::{
        controller::Action,
        events::{Recorder, Reporter},
    },
};
use serde_json::{Value, json};
use tower::Layer as _;

use crate::{
    api_server::ApiServer,
    faults::Faults,
    kubelet::{Kubelet, ip_of},
    nodes::{FakeAdmin, Nodes},
};

thread_local! {
    static LATER_S: Cell<i64> = const { Cell::new(0) };
}

/// Returns the simulated time of operators and nodes, which [`advance_clock`] advances.
pub fn now() -> Timestamp {
    Timestamp::now() + SignedDuration::from_secs(LATER_S.get())
}

/// Advances the simulated time for this test's operators and nodes.
pub fn advance_clock(time: Duration) {
    LATER_S.set(LATER_S.get() + i64::try_from(time.as_secs()).unwrap());
}

/// Creates an operator's API client.
type ClientFactory = Arc<dyn Fn(&Faults) -> Client + Send + Sync>;

/// A namespace with its fake nodes and simulated kubelet. The DynamoCluster is named `demo`.
pub struct World {
    /// A client with full permissions.
    pub client: Client,
    /// The test's namespace.
    pub namespace: String,
    /// The fake Dynamo nodes that run in the pods.
    pub nodes: Nodes,
    /// The simulated Kubernetes components other than the API server.
    pub kubelet: Kubelet,
    client_factory: ClientFactory,
}

/// One operator process, from its start until it crashes.
pub struct Operator {
    /// The controller's context.
    pub context: Arc<Context<FakeAdmin>>,
    /// The fault schedule for the operator's calls.
    pub faults: Faults,
}

/// Returns a Kubernetes node in the given zone.
pub fn k8s_node(zone: &str) -> Node {
    let name = format!("worker-{zone}");
    let labels = json!({names::TOPOLOGY_ZONE: zone, names::HOSTNAME: name});
    serde_json::from_value(json!({"metadata": {"name": name, "labels": labels}})).unwrap()
}

/// A simulated Kubernetes cluster with one node in each of three zones.
pub struct Simulated {
    /// The in-memory API server.
    pub server: ApiServer,
    /// The namespace, kubelet and Dynamo nodes.
    pub world: World,
}

impl Simulated {
    /// Creates a Kubernetes cluster without a DynamoCluster.
    pub async fn new() -> Self {
        let simulated = Self::from_parts(ApiServer::default(), Nodes::default());
        let nodes = Api::<Node>::all(simulated.world.client.clone());
        for zone in ["a", "b", "c"] {
            nodes
                .create(&PostParams::default(), &k8s_node(zone))
                .await
                .unwrap();
        }
        // A stale read must not return fewer Kubernetes nodes, or the operator would correctly find fewer
        // zones.
        simulated.server.clear_history();
        simulated
    }

    /// Creates a Kubernetes cluster with a serving DynamoCluster.
    pub async fn serving(spec: Value) -> Self {
        let simulated = Self::new().await;
        simulated.world.serve(spec).await;
        simulated
    }

    /// Returns an independent copy of the whole simulation.
    #[must_use]
    pub fn fork(&self) -> Self {
        let fork = Self::from_parts(self.server.fork(), self.world.nodes.fork());
        let (old, new) = (&self.world.kubelet, &fork.world.kubelet);
        new.unschedulable
            .lock()
            .unwrap()
            .clone_from(&old.unschedulable.lock().unwrap());
        new.on_unreachable_hosts
            .lock()
            .unwrap()
            .clone_from(&old.on_unreachable_hosts.lock().unwrap());
        fork
    }

    fn from_parts(server: ApiServer, nodes: Nodes) -> Self {
        let client_factory = server.clone();
        let client_factory =
            move |faults: &Faults| Client::new(faults.layer(client_factory.clone()), "default");
        let client = Client::new(server.clone(), "default");
        let world = World::from_parts(client, "simulated".into(), nodes, Arc::new(client_factory));
        Self { server, world }
    }
}

impl World {
    /// Creates a namespace on an API server. `client_factory` creates the operators' API clients.
    pub async fn new(client: Client, namespace: String, client_factory: ClientFactory) -> Self {
        // With this label, a real API server rejects pods that violate the restricted profile.
        let object = json!({"metadata": {
            "name": namespace, "labels": {"pod-security.kubernetes.io/enforce": "restricted"},
        }});
        let namespaces = Api::<Namespace>::all(client.clone());
        let object = serde_json::from_value(object).unwrap();
        namespaces.create(&PostParams::default(), &object).await.unwrap();
        Self::from_parts(client, namespace, Nodes::default(), client_factory)
    }

    fn from_parts(client: Client, namespace: String, nodes: Nodes, client_factory: ClientFactory) -> Self {
        Self {
            kubelet: Kubelet::new(client.clone(), namespace.clone(), nodes.clone()),
            client,
            namespace,
            nodes,
            client_factory,
        }
    }

    /// Creates the DynamoCluster and reconciles it until it serves. Returns the operator for further use.
    pub async fn serve(&self, spec: Value) -> Operator {
        self.create("demo", spec).await.unwrap();
        let operator = self.operator();
        self.run_until_reason(&operator, "demo", "AllMembersValid").await;
        operator
    }

    /// Returns the API for a kind in this namespace.
    pub fn api<K>(&self) -> Api<K>
    where
        K: kube::Resource<DynamicType = (), Scope = k8s_openapi::NamespaceResourceScope>,
    {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    /// Creates a DynamoCluster.
    pub async fn create(&self, name: &str, spec: Value) -> kube::Result<DynamoCluster> {
        let object = json!({
            "apiVersion": "dynamo.rs/v1alpha1", "kind": "DynamoCluster",
            "metadata": {"name": name, "namespace": self.namespace}, "spec": spec,
        });
        // Like kubectl, send only the fields that the user wrote, and have unknown fields rejected.
        let path = format!(
            "/apis/dynamo.rs/v1alpha1/namespaces/{}/dynamoclusters?fieldValidation=Strict",
            self.namespace
        );
        let body = serde_json::to_vec(&object).unwrap();
        let request = http::Request::post(path)
            .header("content-type", "application/json")
            .body(body);
        self.client.request(request.unwrap()).await
    }

    /// Applies a merge patch to a DynamoCluster's spec.
    pub async fn patch_spec(&self, name: &str, spec: Value) -> kube::Result<DynamoCluster> {
        let patch = Patch::Merge(json!({"spec": spec}));
        self.api::<DynamoCluster>()
            .patch(name, &PatchParams::default(), &patch)
            .await
    }

    /// Deletes a member's PVC, as a user might by mistake with `kubectl delete pvc`. The volume remains until
    /// its pod is gone.
    pub async fn delete_pvc(&self, member: &str) {
        let pvc = names::pvc(member);
        self.kubelet.user_deleted_pvcs.lock().unwrap().insert(pvc.clone());
        let pvcs = self.api::<PersistentVolumeClaim>();
        pvcs.delete(&pvc, &DeleteParams::default()).await.unwrap();
    }

    /// Deletes a pod, like `kubectl delete pod`.
    pub async fn delete_pod(&self, pod: &str) {
        let params = DeleteParams::default();
        self.api::<Pod>().delete(pod, &params).await.unwrap();
    }

    /// Sets `spec.members`.
    pub async fn set_members(&self, members: u32) {
        self.patch_spec("demo", json!({"members": members}))
            .await
            .unwrap();
    }

    /// Annotates a pod to request the evacuation of its data.
    pub async fn evacuate(&self, pod: &str) {
        let patch = Patch::Merge(json!({"metadata": {"annotations": {names::EVACUATE: "true"}}}));
        let pods = self.api::<Pod>();
        pods.patch(pod, &PatchParams::default(), &patch).await.unwrap();
    }

    /// Returns an operator without faults.
    pub fn operator(&self) -> Operator {
        self.operator_with(Faults::default())
    }

    /// Returns an operator with these faults.
    pub fn operator_with(&self, faults: Faults) -> Operator {
        self.operator_with_client((self.client_factory)(&faults), faults)
    }

    /// Returns an operator of another release, whose default node image is `image`.
    pub fn operator_with_image(&self, image: &str) -> Operator {
        let faults = Faults::default();
        self.build_operator((self.client_factory)(&faults), faults, image)
    }

    /// Returns an operator that uses this API client.
    pub fn operator_with_client(&self, client: Client, faults: Faults) -> Operator {
        self.build_operator(client, faults, "dynamo-node:test")
    }

    fn build_operator(&self, client: Client, faults: Faults, image: &str) -> Operator {
        let reporter = Reporter {
            controller: "dynamo-operator".into(),
            instance: Some("test".into()),
        };
        let context = Context {
            recorder: Recorder::new(client.clone(), reporter),
            client,
            admin: FakeAdmin {
                nodes: self.nodes.clone(),
                faults: faults.clone(),
                credentials: None,
            },
            defaults: Defaults {
                image: image.into(),
                cluster_domain: None,
            },
            dynamoctl_image: "dynamoctl:test".into(),
            metrics: Metrics::new().unwrap(),
            k8s_nodes: K8sNodes::default(),
            tokens: TokenKeys::default(),
            now,
            failures: std::sync::Mutex::default(),
            stable_clusters: StableClusters::default(),
        };
        Operator {
            context: Arc::new(context),
            faults,
        }
    }

    /// Fetches a DynamoCluster.
    pub async fn get(&self, name: &str) -> DynamoCluster {
        self.api::<DynamoCluster>().get(name).await.unwrap()
    }

    /// Fetches a DynamoCluster's status.
    pub async fn status(&self, name: &str) -> DynamoClusterStatus {
        self.get(name).await.status.unwrap_or_default()
    }

    /// Alternates reconcile passes and kubelet turns until the Ready condition has this reason, or the
    /// operator crashes.
    pub async fn run_until_reason(&self, operator: &Operator, name: &str, reason: &str) {
        for _ in 0..60 {
            let _ = operator.reconcile(&self.get(name).await).await;
            if operator.faults.has_crashed() {
                return;
            }
            if ready_reason(&self.status(name).await) == reason {
                return;
            }
            self.kubelet.run_turn().await;
        }
        panic!(
            "{name} did not reach the Ready reason {reason}: {:#?}",
            self.status(name).await
        );
    }

    /// Returns true if the status and the number of pods match the latest spec.
    pub async fn is_settled(&self) -> bool {
        let cluster = self.get("demo").await;
        is_settled(&cluster) && self.pods().await.len() == usize::try_from(cluster.spec.members).unwrap()
    }

    /// Alternates reconcile passes and kubelet turns until the cluster matches its spec, or the operator
    /// crashes.
    pub async fn settle(&self, operator: &Operator) {
        for _ in 0..60 {
            let _ = operator.reconcile(&self.get("demo").await).await;
            if operator.faults.has_crashed() || self.is_settled().await {
                return;
            }
            self.kubelet.run_turn().await;
        }
        panic!("the cluster did not settle: {:#?}", self.status("demo").await);
    }

    /// Runs `count` reconcile passes, each followed by a kubelet turn.
    pub async fn run_rounds(&self, operator: &Operator, count: u32) {
        for _ in 0..count {
            let _ = operator.reconcile(&self.get("demo").await).await;
            self.kubelet.run_turn().await;
        }
    }

    /// Returns the pods of all members.
    pub async fn pods(&self) -> Vec<Pod> {
        let nodes = ListParams::default().labels("app.kubernetes.io/component=node");
        let pods = self.api::<Pod>().list(&nodes).await;
        pods.unwrap().items
    }

    /// Returns the names of all members' pods.
    pub async fn pod_names(&self) -> Vec<String> {
        let pods = self.pods().await;
        pods.iter().map(kube::ResourceExt::name_any).collect()
    }

    /// Fetches a pod.
    pub async fn pod(&self, name: &str) -> Pod {
        self.api::<Pod>().get(name).await.unwrap()
    }

    /// Returns a pod's IP address.
    pub async fn ip(&self, pod: &str) -> std::net::IpAddr {
        ip_of(&self.pod(pod).await).unwrap()
    }

    /// Returns each PVC's name and UID, and whether it is annotated as belonging to a removed member.
    pub async fn pvcs(&self) -> Vec<(String, String, bool)> {
        let pvcs = self.api::<PersistentVolumeClaim>();
        let pvcs = pvcs.list(&ListParams::default()).await.unwrap();
        let summarize = |pvc: &PersistentVolumeClaim| {
            let has_left = pvc.annotations().contains_key(names::LEFT);
            (pvc.name_any(), pvc.uid().unwrap(), has_left)
        };
        pvcs.iter().map(summarize).collect()
    }

    /// Returns a PVC's UID.
    pub async fn pvc_uid(&self, pvc: &str) -> String {
        let pvcs = self.api::<PersistentVolumeClaim>();
        pvcs.get(pvc).await.unwrap().uid().unwrap()
    }

    /// Returns every event as `type reason`, oldest first.
    pub async fn events(&self) -> Vec<String> {
        let mut events = self
            .api::<Event>()
            .list(&ListParams::default())
            .await
            .unwrap()
            .items;
        events.sort_by_key(|event| event.event_time.clone().map(|time| time.0));
        let text = |event: &Event| {
            format!(
                "{} {}",
                event.type_.as_deref().unwrap_or(""),
                event.reason.as_deref().unwrap_or("")
            )
        };
        events.iter().map(text).collect()
    }

    /// Asserts that all of these events were recorded.
    pub async fn assert_events(&self, expected: &[&str]) {
        let events = self.events().await;
        for event in expected {
            assert!(
                events.iter().any(|recorded| recorded == event),
                "{event} is missing from {events:?}"
            );
        }
    }

    /// Returns the name and resource version of every object in the namespace that an operator could write.
    pub async fn versions(&self) -> Vec<(String, String)> {
        let mut versions = Vec::new();
        for (group, version, kind) in [
            ("", "v1", "Service"),
            ("", "v1", "ConfigMap"),
            ("", "v1", "Secret"),
            ("networking.k8s.io", "v1", "NetworkPolicy"),
            ("", "v1", "ServiceAccount"),
            ("", "v1", "Pod"),
            ("", "v1", "PersistentVolumeClaim"),
            ("apps", "v1", "StatefulSet"),
            ("policy", "v1", "PodDisruptionBudget"),
            ("batch", "v1", "CronJob"),
            ("batch", "v1", "Job"),
            ("events.k8s.io", "v1", "Event"),
            ("dynamo.rs", "v1alpha1", "DynamoCluster"),
        ] {
            let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind));
            let api = Api::<DynamicObject>::namespaced_with(self.client.clone(), &self.namespace, &resource);
            for object in api.list(&ListParams::default()).await.unwrap() {
                versions.push((
                    format!("{kind}/{}", object.name_any()),
                    object.resource_version().unwrap(),
                ));
            }
        }
        versions.sort();
        versions
    }

    /// Returns the final state for comparison between runs, without values that vary from run to run.
    pub async fn final_state(&self) -> Value {
        let cluster = self.get("demo").await;
        let status = cluster.status.clone().unwrap_or_default();
        let names = self.versions().await.into_iter().map(|(name, _)| name);
        let objects: BTreeSet<String> = names.filter(|name| !name.starts_with("Event/")).collect();
        let mut volumes = Vec::new();
        for (pvc, uid, has_left) in self.pvcs().await {
            let volume = self.nodes.volume(&uid).unwrap();
            let (cluster, member, zone) = volume.identity.unwrap();
            assert_eq!(Some(cluster.to_string()), status.cluster_id);
            volumes.push(json!([pvc, has_left, member, zone, volume.ring.unwrap().epoch()]));
        }
        json!({
            "objects": objects,
            "volumes": volumes,
            "zones": status.zones,
            "nodes": status.nodes.iter().map(|node| json!([node.name, node.zone, node.state])).collect::<Vec<_>>(),
            "conditions": status.conditions.iter().map(|c| json!([c.type_, c.status, c.reason])).collect::<Vec<_>>(),
            "rings": self.nodes.initial_rings(),
            "layout": cluster.annotations()[names::LAYOUT],
        })
    }
}

impl Operator {
    /// Returns the value of a metric's first series, or `None` if the metric is absent.
    pub fn gauge(&self, name: &str) -> Option<u32> {
        let text = self.context.metrics.encode().unwrap();
        let line = text.lines().find(|line| line.starts_with(name))?;
        line.rsplit_once(' ')?.1.parse().ok()
    }

    /// Runs one reconcile pass.
    pub async fn reconcile(&self, cluster: &DynamoCluster) -> Result<Action, ReconcileError> {
        let future = reconcile(Arc::new(cluster.clone()), self.context.clone());
        tokio::time::timeout(Duration::from_secs(30), future)
            .await
            .expect("the reconcile pass timed out")
    }
}

/// Returns true if the status reports that the cluster matches its latest spec.
pub fn is_settled(cluster: &DynamoCluster) -> bool {
    let status = cluster.status.clone().unwrap_or_default();
    let desired = cluster.spec.members;
    status.observed_generation == cluster.metadata.generation
        && (ready_reason(&status), condition_status(&status, "Reconciling")) == ("AllMembersValid", "False")
        && (status.members, status.ready_members) == (desired, desired)
}

/// Returns the reason of the Ready condition.
pub fn ready_reason(status: &DynamoClusterStatus) -> &str {
    find(&status.conditions, "Ready").map_or("", |ready| ready.reason.as_str())
}

/// Returns a condition's status: `True`, `False` or `Unknown`.
pub fn condition_status<'a>(status: &'a DynamoClusterStatus, type_: &str) -> &'a str {
    find(&status.conditions, type_).map_or("", |condition| condition.status.as_str())
}

/// Returns a condition's message.
pub fn message<'a>(status: &'a DynamoClusterStatus, type_: &str) -> &'a str {
    find(&status.conditions, type_).map_or("", |condition| condition.message.as_str())
}
