//! Checks that the simulated API server, on which thousands of test runs rely, responds like the real one.

use std::fmt::Debug;

use dynamo_operator::crd::DynamoCluster;
use dynamo_operator_sim::api_server::ApiServer;
use dynamo_test_support::within_deadline;
use futures::StreamExt as _;
use k8s_openapi::{
    NamespaceResourceScope,
    api::{
        apps::v1::StatefulSet,
        core::v1::{ConfigMap, PersistentVolumeClaim, Pod, ServiceAccount},
        policy::v1::PodDisruptionBudget,
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::{
    Api, Client, Resource, ResourceExt as _,
    api::{
        DeleteParams, EvictParams, ListParams, Patch, PatchParams, PostParams, Preconditions, WatchEvent,
        WatchParams,
    },
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use super::world;

/// Sends requests and records the responses, without server-specific details.
struct Transcript {
    client: Client,
    namespace: String,
    lines: Vec<String>,
}

trait Kind:
    Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + Debug + Serialize + DeserializeOwned
{
}
impl<K> Kind for K where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + Clone
        + Debug
        + Serialize
        + DeserializeOwned
{
}

impl Transcript {
    fn api<K: Kind>(&self) -> Api<K> {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    fn record<T>(&mut self, label: &str, response: kube::Result<T>) -> Option<T> {
        let outcome = match &response {
            Ok(_) => "done".into(),
            Err(kube::Error::Api(status)) => format!("{} {}", status.code, status.reason),
            Err(error) => error.to_string(),
        };
        self.lines.push(format!("{label}: {outcome}"));
        response.ok()
    }

    /// Records the parts of an object's current state on which both servers should agree.
    async fn record_state<K: Kind>(&mut self, name: &str, parts: &[&str]) {
        let Some(live) = self.api::<K>().get_opt(name).await.unwrap() else {
            return self.lines.push(format!("{name} does not exist"));
        };
        let live = serde_json::to_value(&live).unwrap();
        let parts: Vec<&Value> = parts.iter().filter_map(|part| live.pointer(part)).collect();
        let metadata = &live["metadata"];
        self.lines.push(format!(
            "{name}: {parts:?}, terminating {}, finalizers {}",
            !metadata["deletionTimestamp"].is_null(),
            metadata["finalizers"]
        ));
    }

    async fn apply<K: Kind>(&mut self, label: &str, name: &str, object: Value) -> Option<K> {
        let params = PatchParams::apply("one").force();
        let response = self
            .api::<K>()
            .patch(name, &params, &Patch::Apply(typed::<K>(object)))
            .await;
        self.record(label, response)
    }

    async fn merge<K: Kind>(&mut self, label: &str, name: &str, patch: Value) -> Option<K> {
        let response = self
            .api::<K>()
            .patch(name, &PatchParams::default(), &Patch::Merge(patch))
            .await;
        self.record(label, response)
    }

    async fn delete<K: Kind>(&mut self, label: &str, name: &str, params: DeleteParams) {
        let response = self.api::<K>().delete(name, &params).await;
        self.record(label, response);
    }
}

fn typed<K: Kind>(mut object: Value) -> Value {
    object["apiVersion"] = json!(K::api_version(&()));
    object["kind"] = json!(K::kind(&()));
    object
}

fn with_preconditions(uid: Option<String>, resource_version: Option<String>) -> DeleteParams {
    DeleteParams::default().preconditions(Preconditions {
        uid,
        resource_version,
    })
}

const OTHER_UID: &str = "7d9a1f0c-6e1b-4a55-9a53-0a2f6b0c1d2e";
const DATA: &[&str] = &["/data", "/metadata/annotations"];

async fn config_maps(transcript: &mut Transcript) {
    let desired = |data: Value| json!({"metadata": {"name": "map", "annotations": {"x": "1"}}, "data": data});
    let uid = json!({"metadata": {"name": "map", "uid": OTHER_UID}});
    transcript
        .apply::<ConfigMap>("apply a missing object by uid", "map", uid.clone())
        .await;
    let created = transcript
        .apply::<ConfigMap>(
            "apply a missing object",
            "map",
            desired(json!({"a": "1", "b": "2"})),
        )
        .await;
    let again = transcript
        .apply::<ConfigMap>("apply the same", "map", desired(json!({"a": "1", "b": "2"})))
        .await;
    let same = created.unwrap().resource_version() == again.as_ref().unwrap().resource_version();
    transcript.lines.push(format!("same version: {same}"));
    transcript
        .merge::<ConfigMap>("merge more", "map", json!({"data": {"c": "3"}}))
        .await;
    transcript.record_state::<ConfigMap>("map", DATA).await;
    transcript
        .apply::<ConfigMap>("apply less", "map", desired(json!({"a": "1"})))
        .await;
    transcript.record_state::<ConfigMap>("map", DATA).await;
    transcript
        .merge::<ConfigMap>("merge another value", "map", json!({"data": {"a": "9"}}))
        .await;
    transcript
        .apply::<ConfigMap>("apply without it", "map", desired(json!({"d": "4"})))
        .await;
    transcript.record_state::<ConfigMap>("map", DATA).await;
    transcript
        .apply::<ConfigMap>("apply another again", "map", desired(json!({"a": "1", "c": "5"})))
        .await;
    transcript.record_state::<ConfigMap>("map", DATA).await;
    transcript
        .merge::<ConfigMap>(
            "merge null",
            "map",
            json!({"data": {"c": null}, "metadata": {"annotations": {"x": null}}}),
        )
        .await;
    transcript.record_state::<ConfigMap>("map", DATA).await;

    let old = again.unwrap().resource_version();
    let stale = json!({"metadata": {"name": "map", "resourceVersion": old}});
    transcript
        .apply::<ConfigMap>("apply to an old version", "map", stale.clone())
        .await;
    transcript
        .apply::<ConfigMap>("apply to another uid", "map", uid.clone())
        .await;
    transcript
        .merge::<ConfigMap>("merge into an old version", "map", stale)
        .await;
    transcript
        .merge::<ConfigMap>("merge into another uid", "map", uid)
        .await;
    transcript
        .merge::<ConfigMap>("merge into a missing object", "none", json!({"data": {}}))
        .await;
    let object: ConfigMap = serde_json::from_value(json!({"metadata": {"name": "map"}})).unwrap();
    let response = transcript
        .api::<ConfigMap>()
        .create(&PostParams::default(), &object)
        .await;
    transcript.record("create an existing object", response);
    let response = transcript.api::<ConfigMap>().get("none").await;
    transcript.record("get a missing object", response);
    transcript
        .delete::<ConfigMap>("delete a missing object", "none", DeleteParams::default())
        .await;
    transcript
        .delete::<ConfigMap>("delete an old version", "map", with_preconditions(None, old))
        .await;
    transcript
        .delete::<ConfigMap>(
            "delete another uid",
            "map",
            with_preconditions(Some(OTHER_UID.into()), None),
        )
        .await;
    transcript
        .delete::<ConfigMap>("delete", "map", DeleteParams::background())
        .await;
    transcript.record_state::<ConfigMap>("map", DATA).await;
}

async fn stateful_sets(transcript: &mut Transcript) {
    const PARTS: &[&str] = &["/spec/replicas", "/metadata/generation"];
    const STATUS: &[&str] = &[
        "/spec/replicas",
        "/metadata/generation",
        "/status/replicas",
        "/status/observedGeneration",
    ];
    let desired = |replicas: i32| {
        json!({"metadata": {"name": "set"}, "spec": {
            "replicas": replicas, "serviceName": "x", "selector": {"matchLabels": {"app": "x"}},
            "template": {"metadata": {"labels": {"app": "x"}}, "spec": {"containers": [{"name": "x", "image": "x"}]}},
        }})
    };
    transcript.apply::<StatefulSet>("apply", "set", desired(1)).await;
    transcript
        .apply::<StatefulSet>("apply the same", "set", desired(1))
        .await;
    transcript.record_state::<StatefulSet>("set", PARTS).await;
    transcript
        .apply::<StatefulSet>("apply more", "set", desired(2))
        .await;
    transcript.record_state::<StatefulSet>("set", PARTS).await;
    let status = json!({"spec": {"replicas": 7}, "status": {"replicas": 2, "observedGeneration": 2}});
    let sets = transcript.api::<StatefulSet>();
    let patch = Patch::Merge(&status);
    let response = sets.patch_status("set", &PatchParams::default(), &patch).await;
    transcript.record("merge into the status", response);
    transcript.record_state::<StatefulSet>("set", STATUS).await;
    let both = json!({"metadata": {"annotations": {"x": "1"}}, "status": {"replicas": 9}});
    transcript
        .merge::<StatefulSet>("merge a status into the rest", "set", both)
        .await;
    transcript.record_state::<StatefulSet>("set", STATUS).await;
}

async fn clusters(transcript: &mut Transcript) {
    let object = json!({"metadata": {"name": "demo"}, "spec": {"members": 4}, "status": {"members": 9}});
    let object: DynamoCluster = serde_json::from_value(typed::<DynamoCluster>(object)).unwrap();
    let response = transcript
        .api::<DynamoCluster>()
        .create(&PostParams::default(), &object)
        .await;
    let created = transcript.record("create", response).unwrap();
    transcript
        .record_state::<DynamoCluster>("demo", &["/spec", "/status"])
        .await;
    let apply_status = async |transcript: &mut Transcript, label: &str, metadata: Value, status: Value| {
        let patch = typed::<DynamoCluster>(json!({"metadata": metadata, "status": status}));
        let (clusters, params) = (
            transcript.api::<DynamoCluster>(),
            PatchParams::apply("status").force(),
        );
        let response = clusters
            .patch_status("demo", &params, &Patch::Apply(&patch))
            .await;
        transcript.record(label, response);
        transcript
            .record_state::<DynamoCluster>(
                "demo",
                &[
                    "/status/clusterId",
                    "/status/members",
                    "/status/conditions",
                    "/status/zones",
                    "/metadata/generation",
                ],
            )
            .await;
    };
    let condition = |type_: &str| {
        json!({
            "type": type_, "status": "True", "reason": "X", "message": "", "observedGeneration": 1,
            "lastTransitionTime": "2020-01-01T00:00:00Z",
        })
    };
    let uid = json!({"uid": created.uid()});
    let first =
        json!({"clusterId": "x", "members": 1, "conditions": [condition("A"), condition("B")], "zones": []});
    apply_status(transcript, "apply a status", uid.clone(), first).await;
    apply_status(
        transcript,
        "apply a smaller status",
        uid.clone(),
        json!({"members": 2, "conditions": [condition("B")]}),
    )
    .await;
    let old = json!({"resourceVersion": created.resource_version()});
    apply_status(transcript, "apply a stale status", old, json!({"members": 3})).await;
    // The UID precondition is not compared here. Status writes ignore it.
    transcript
        .merge::<DynamoCluster>("merge", "demo", json!({"spec": {"members": 5}}))
        .await;
    transcript
        .record_state::<DynamoCluster>(
            "demo",
            &["/spec/members", "/status/members", "/metadata/generation"],
        )
        .await;
    let annotation = json!({"metadata": {"uid": created.uid(), "resourceVersion": created.resource_version(), "annotations": {"x": "1"}}});
    let (clusters, patch) = (transcript.api::<DynamoCluster>(), Patch::Merge(&annotation));
    let response = clusters
        .patch_metadata("demo", &PatchParams::default(), &patch)
        .await;
    transcript.record("annotate an old version", response);
    transcript
        .delete::<DynamoCluster>("delete", "demo", DeleteParams::default())
        .await;
    transcript.record_state::<DynamoCluster>("demo", &[]).await;
}

async fn pods_and_pvcs(transcript: &mut Transcript) {
    // No controller creates the namespace's default ServiceAccount here.
    let account = json!({"metadata": {"name": "default"}});
    transcript
        .apply::<ServiceAccount>("apply an account", "default", account)
        .await;
    let security = json!({
        "runAsNonRoot": true, "runAsUser": 1, "allowPrivilegeEscalation": false,
        "capabilities": {"drop": ["ALL"]}, "seccompProfile": {"type": "RuntimeDefault"},
    });
    for (name, node) in [("placed", json!("worker-a")), ("waiting", Value::Null)] {
        let spec = json!({"nodeName": node, "containers": [{"name": "x", "image": "x", "securityContext": security}]});
        let pod = serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap();
        let response = transcript.api::<Pod>().create(&PostParams::default(), &pod).await;
        let created = transcript.record("create a pod", response).unwrap();
        transcript
            .delete::<Pod>(
                "delete another uid",
                name,
                with_preconditions(Some(OTHER_UID.into()), None),
            )
            .await;
        let versions = [
            (Some(OTHER_UID.into()), created.resource_version()),
            (created.uid(), Some("1".into())),
            (created.uid(), created.resource_version()),
        ];
        for (uid, version) in versions {
            transcript
                .delete::<Pod>("dry-run delete", name, with_preconditions(uid, version).dry_run())
                .await;
            transcript.record_state::<Pod>(name, &[]).await;
        }
        transcript
            .delete::<Pod>("delete this uid", name, with_preconditions(created.uid(), None))
            .await;
        transcript.record_state::<Pod>(name, &[]).await;
        transcript
            .delete::<Pod>("delete again", name, DeleteParams::default())
            .await;
        transcript
            .delete::<Pod>("delete at once", name, DeleteParams::default().grace_period(0))
            .await;
        transcript.record_state::<Pod>(name, &[]).await;
        transcript
            .delete::<Pod>(
                "dry-run delete of a missing pod",
                name,
                with_preconditions(created.uid(), None).dry_run(),
            )
            .await;
    }
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let pvc = serde_json::from_value(json!({"metadata": {"name": "claim"}, "spec": spec})).unwrap();
    let response = transcript
        .api::<PersistentVolumeClaim>()
        .create(&PostParams::default(), &pvc)
        .await;
    transcript.record("create a PVC", response);
    transcript
        .delete::<PersistentVolumeClaim>("delete", "claim", DeleteParams::default())
        .await;
    transcript
        .record_state::<PersistentVolumeClaim>("claim", &[])
        .await;
    let no_finalizers = json!({"metadata": {"finalizers": null}});
    transcript
        .merge::<PersistentVolumeClaim>("remove finalizers", "claim", no_finalizers)
        .await;
    transcript
        .record_state::<PersistentVolumeClaim>("claim", &[])
        .await;
}

/// Exercises evictions, resizes, and deleting a StatefulSet while orphaning its pods.
async fn disruptions(transcript: &mut Transcript) {
    let security = json!({
        "runAsNonRoot": true, "runAsUser": 1, "allowPrivilegeEscalation": false,
        "capabilities": {"drop": ["ALL"]}, "seccompProfile": {"type": "RuntimeDefault"},
    });
    let amounts = json!({"requests": {"cpu": "1"}, "limits": {"cpu": "2"}});
    let pod = json!({"metadata": {"name": "busy", "labels": {"app": "busy"}}, "spec": {
        "nodeName": "worker-a",
        "containers": [{"name": "x", "image": "x", "securityContext": security, "resources": amounts}],
    }});
    let pods = transcript.api::<Pod>();
    let response = pods
        .create(&PostParams::default(), &serde_json::from_value(pod).unwrap())
        .await;
    transcript.record("create a pod", response);
    let ready = json!({"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}});
    let response = pods
        .patch_status("busy", &PatchParams::default(), &Patch::Merge(ready))
        .await;
    transcript.record("set Ready", response);

    for amounts in [json!({"limits": {"cpu": "3"}}), json!({"limits": {"cpu": null}})] {
        let patch = Patch::Strategic(json!({"spec": {"containers": [{"name": "x", "resources": amounts}]}}));
        let response = pods.patch_resize("busy", &PatchParams::default(), &patch).await;
        transcript.record("resize", response);
        transcript
            .record_state::<Pod>("busy", &["/spec/containers/0/resources/limits"])
            .await;
    }

    let budget = json!({"metadata": {"name": "budget"}, "spec": {
        "maxUnavailable": 1, "selector": {"matchLabels": {"app": "busy"}},
    }});
    transcript
        .apply::<PodDisruptionBudget>("apply a budget", "budget", budget)
        .await;
    for allowed in [0, 2] {
        let status = json!({"status": {
            "disruptionsAllowed": allowed, "observedGeneration": 1,
            "currentHealthy": 1, "desiredHealthy": 0, "expectedPods": 1,
        }});
        let budgets = transcript.api::<PodDisruptionBudget>();
        let response = budgets
            .patch_status("budget", &PatchParams::default(), &Patch::Merge(status))
            .await;
        transcript.record("set the budget status", response);
        for dry_run in [json!(["All"]), Value::Null] {
            let eviction = json!({
                "apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "busy"},
                "deleteOptions": {"dryRun": dry_run, "preconditions": {"resourceVersion": "1"}},
            });
            let response: kube::Result<Value> = pods
                .create_subresource("eviction", "busy", &PostParams::default(), &eviction)
                .await;
            transcript.record("evict an outdated version", response);
            let status = budgets.get("budget").await.unwrap().status.unwrap();
            let disrupted: Vec<String> = status.disrupted_pods.unwrap_or_default().into_keys().collect();
            transcript.lines.push(format!("disrupted pods: {disrupted:?}"));
        }
        let response = pods.evict("busy", &EvictParams::default()).await;
        transcript.record("evict", response);
        transcript.record_state::<Pod>("busy", &[]).await;
    }

    let sets = transcript.api::<StatefulSet>();
    let mut copy = sets.get("set").await.unwrap();
    copy.metadata = ObjectMeta {
        name: Some("tried".into()),
        ..ObjectMeta::default()
    };
    let params = PostParams {
        dry_run: true,
        ..PostParams::default()
    };
    let response = sets.create(&params, &copy).await;
    transcript.record("dry-run create", response);
    transcript.record_state::<StatefulSet>("tried", &[]).await;
    transcript
        .delete::<StatefulSet>("delete without its pods", "set", DeleteParams::orphan())
        .await;
    transcript.record_state::<StatefulSet>("set", &[]).await;
    let no_finalizers = json!({"metadata": {"finalizers": null}});
    transcript
        .merge::<StatefulSet>("remove finalizers", "set", no_finalizers)
        .await;
    transcript.record_state::<StatefulSet>("set", &[]).await;
}

async fn lists_and_watches(transcript: &mut Transcript) {
    let labelled = |labels: Value| json!({"metadata": {"labels": labels}});
    let named = |name: &str, labels: Value| json!({"metadata": {"name": name, "labels": labels}});
    let maps = transcript.api::<ConfigMap>();
    let selector = ListParams::default().labels("app=x,part=y");
    let before = maps.list(&selector).await.unwrap();
    transcript
        .apply::<ConfigMap>("apply one", "one", named("one", json!({"app": "x", "part": "y"})))
        .await;
    transcript
        .apply::<ConfigMap>("apply two", "two", named("two", json!({"app": "x"})))
        .await;
    transcript
        .merge::<ConfigMap>("change one", "one", json!({"data": {"a": "1"}}))
        .await;
    transcript
        .merge::<ConfigMap>("label two", "two", labelled(json!({"part": "y"})))
        .await;
    transcript
        .merge::<ConfigMap>("label one", "one", labelled(json!({"part": "z"})))
        .await;
    let live = maps.list(&selector).await.unwrap();
    transcript.lines.push(format!(
        "found {:?}",
        live.iter().map(kube::ResourceExt::name_any).collect::<Vec<_>>()
    ));
    transcript
        .delete::<ConfigMap>("delete two", "two", DeleteParams::default())
        .await;

    let params = WatchParams::default().labels("app=x,part=y");
    let version = before.metadata.resource_version.unwrap();
    let watch = maps.watch(&params, &version).await.unwrap();
    let mut watch = std::pin::pin!(watch);
    for _ in 0..5 {
        let event = within_deadline("the next watch event", watch.next())
            .await
            .unwrap();
        transcript.lines.push(match event.unwrap() {
            WatchEvent::Added(map) => format!("added {} {:?}", map.name_any(), map.data),
            WatchEvent::Modified(map) => format!("modified {} {:?}", map.name_any(), map.data),
            WatchEvent::Deleted(map) => format!("deleted {} {:?}", map.name_any(), map.data),
            other => format!("{other:?}"),
        });
    }
}

async fn record_transcript(client: Client, namespace: String) -> Vec<String> {
    let mut transcript = Transcript {
        client,
        namespace,
        lines: Vec::new(),
    };
    config_maps(&mut transcript).await;
    stateful_sets(&mut transcript).await;
    clusters(&mut transcript).await;
    pods_and_pvcs(&mut transcript).await;
    disruptions(&mut transcript).await;
    lists_and_watches(&mut transcript).await;
    transcript.lines
}

#[tokio::test]
async fn simulated_api_server_responses_match_real_api_server() {
    let world = world::new("simulated").await;
    let simulated = Client::new(ApiServer::default(), "default");
    let real = record_transcript(world.client.clone(), world.namespace.clone()).await;
    let simulated = record_transcript(simulated, world.namespace).await;
    assert_eq!(simulated, real);
}
