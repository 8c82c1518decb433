//! Validation, defaulting and display by the API server alone, without a webhook or the operator.

use std::process::Command;

use dynamo_operator::crd::{DynamoCluster, backup::DynamoBackup, definition::definitions};
use kube::{
    Api,
    api::{DeleteParams, PostParams},
    client::Client,
};
use serde_json::{Value, json};

use super::{
    server::{self, Server, repository},
    world,
};

/// Each spec is rejected with a message that names the field and the remedy.
#[tokio::test]
async fn invalid_specs_are_rejected_with_helpful_messages() {
    let world = world::new("bad").await;
    let zones = |names: &[&str]| names.iter().map(|name| json!({"name": name})).collect::<Vec<_>>();
    let many: Vec<String> = (0..17).map(|n| format!("zone{n}")).collect();
    let many = zones(&many.iter().map(String::as_str).collect::<Vec<_>>());
    let labels: Value = (0..33)
        .map(|n| (format!("l{n}"), json!("x")))
        .collect::<serde_json::Map<_, _>>()
        .into();
    let in_eu = |regions: Value| json!({"security": {"tls": "Required"}, "region": "eu", "regions": regions});
    #[rustfmt::skip]
    let table: Vec<(Value, &[&str])> = vec![
        (json!({"region": "eu"}), &["spec.region", "must be set together"]),
        (json!({"regions": [{"name": "eu"}], "security": {"tls": "Required"}}), &["spec.region", "must be set together"]),
        (json!({"region": "eu", "regions": [{"name": "eu"}]}), &["spec.regions", "needs security.tls: Required"]),
        (json!({"region": "eu", "regions": [{"name": "eu"}], "security": {"tls": "Optional"}}), &["needs security.tls: Required"]),
        (in_eu(json!([{"name": "us"}])), &["spec.regions", "must include region"]),
        (in_eu(json!(zones(&["eu", "eu"]))), &["spec.regions[1]", "Duplicate value"]),
        (in_eu(json!(zones(&["eu", "US"]))), &["spec.regions[1].name", "should match"]),
        (in_eu(json!(zones(&["eu", "a", "b", "c", "d", "e"]))), &["spec.regions", "at most 5 items"]),
        (in_eu(json!([{"name": "eu", "address": "https://db"}])), &["spec.regions[0].address", "should match"]),
        (json!({"members": 2}), &["spec.members", "at least replication.factor", "raise members or lower"]),
        (json!({"members": 0, "replication": {"factor": 1}}), &["spec.members", "greater than or equal to 1"]),
        (json!({"members": 101}), &["spec.members", "less than or equal to 100"]),
        (json!({"members": "three"}), &["spec.members", "integer"]),
        (json!({"members": 3, "member": 4}), &["unknown field \"spec.member\""]),
        (json!({"replication": {"factor": 0}}), &["spec.replication.factor", "greater than or equal to 1"]),
        (json!({"replication": {"factor": 8}, "members": 9}), &["spec.replication.factor", "less than or equal to 7"]),
        (json!({"replication": {"readQuorum": 4}}), &["spec.replication.readQuorum", "must be 1 to replication.factor"]),
        (json!({"replication": {"writeQuorum": 4}}), &["spec.replication.writeQuorum", "must be 1 to replication.factor"]),
        (json!({"replication": {"readQuorum": 0}}), &["spec.replication.readQuorum", "greater than or equal to 1"]),
        (json!({"replication": {"n": 3}}), &["unknown field \"spec.replication.n\""]),
        (json!({"ring": {"partitions": 100}}), &["spec.ring.partitions", "power of two: 8, 16, 32"]),
        (json!({"ring": {"partitions": 4}}), &["spec.ring.partitions", "greater than or equal to 8"]),
        (json!({"ring": {"partitions": 32768}}), &["spec.ring.partitions", "less than or equal to 16384"]),
        (json!({"ring": {"partitions": 8}, "members": 9}), &["spec.ring.partitions", "at least members", "raise ring.partitions"]),
        (json!({"zones": zones(&["a", "b", "c", "d"])}), &["spec.zones", "must not outnumber members"]),
        (json!({"zones": zones(&["a", "a"])}), &["spec.zones[1]", "Duplicate value", "\"a\""]),
        (json!({"zones": zones(&["-a"])}), &["spec.zones[0].name", "beginning and ending with a letter or digit"]),
        (json!({"zones": zones(&["zone a"])}), &["spec.zones[0].name", "1 to 63 characters of A-Z"]),
        (json!({"zones": []}), &["spec.zones", "at least 1 items"]),
        (json!({"zones": many, "members": 20}), &["spec.zones", "at most 16 items"]),
        (json!({"zones": [{"name": "a", "weight": 101}]}), &["spec.zones[0].weight", "less than or equal to 100"]),
        (json!({"zones": [{"nodeSelector": {}}]}), &["spec.zones[0].name", "Required value"]),
        (json!({"storage": {"size": "ten"}}), &["spec.storage.size", "in body should match"]),
        (json!({"storage": {"size": "1Mi"}}), &["spec.storage.size", "at least 64Mi, such as 100Gi"]),
        (json!({"storage": {"size": 0}}), &["spec.storage.size", "at least 64Mi, such as 100Gi"]),
        (json!({"storage": {"autoExpand": {}}}), &["spec.storage.autoExpand.maxSize", "Required value"]),
        (json!({"storage": {"size": "2Gi", "autoExpand": {"maxSize": "1Gi"}}}), &["spec.storage.autoExpand.maxSize", "at least storage.size"]),
        (json!({"storage": {"whenDeleted": "Keep"}}), &["spec.storage.whenDeleted", "\"Retain\", \"Delete\""]),
        (json!({"durability": {"mode": "never"}}), &["spec.durability.mode", "\"every\", \"interval\", \"oneOfN\", \"buffered\""]),
        (json!({"hints": {"bytesMax": -1}}), &["spec.hints.bytesMax", "greater than or equal to 0"]),
        (json!({"antiEntropy": {"intervalSeconds": 0}}), &["spec.antiEntropy.intervalSeconds", "greater than or equal to 1"]),
        (json!({"tombstoneGc": {"graceSeconds": 90}, "reaping": {"graceSeconds": 60}}), &["spec.tombstoneGc.graceSeconds", "must not differ"]),
        (json!({"reaping": {"graceSeconds": 0}}), &["spec.reaping.graceSeconds", "greater than or equal to 1"]),
        (json!({"durability": {"intervalMs": 0}}), &["spec.durability.intervalMs", "greater than or equal to 1"]),
        (json!({"image": "not an image"}), &["spec.image", "must be a reference such as"]),
        (json!({"imagePullPolicy": "Sometimes"}), &["spec.imagePullPolicy", "\"IfNotPresent\""]),
        (json!({"resources": {"limits": {"memory": "64Mi"}}}), &["spec.resources.limits", "raise the limit or lower the request"]),
        (json!({"resources": {"requests": {"cpu": -1}}}), &["spec.resources.requests.cpu", "greater than or equal to 0"]),
        (json!({"resources": {"requests": {"cpu": -0.5}}}), &["spec.resources.requests.cpu", "greater than or equal to 0.001"]),
        (json!({"resources": {"requests": {"cpu": 0}}}), &["spec.resources.requests.cpu"]),
        (json!({"resources": {"requests": {"cpu": "0.0m"}}}), &["spec.resources.requests.cpu", "should match"]),
        (json!({"resources": {"requests": {"cpu": "half"}}}), &["spec.resources.requests.cpu", "should match"]),
        (json!({"resources": {"limits": {"cpu": 1e300}}}), &["spec.resources.limits.cpu", "less than or equal to"]),
        (json!({"resources": {"limits": {"cpu": true}}}), &["spec.resources.limits.cpu"]),
        (json!({"resources": {"limits": {"cpu": [1]}}}), &["spec.resources.limits.cpu"]),
        (json!({"resources": {"limits": {"cpu": {"cores": 1}}}}), &["spec.resources.limits.cpu"]),
        (json!({"resources": {"requests": {"memory": 0.5}}}), &["spec.resources.requests.memory", "integer"]),
        (json!({"placement": {"hostAntiAffinity": "Maybe"}}), &["spec.placement.hostAntiAffinity", "\"Required\", \"Preferred\""]),
        (json!({"placement": {"nodeSelector": labels}}), &["spec.placement.nodeSelector", "32"]),
        (json!({"placement": {"tolerations": [{"value": "x"}]}}), &["spec.placement.tolerations[0].key", "operator Exists"]),
        (json!({"placement": {"tolerations": [{"key": "a", "operator": "Exists", "value": "x"}]}}), &["tolerations[0].value", "leave value out"]),
        (json!({"placement": {"tolerations": [{"key": "a", "tolerationSeconds": 5}]}}), &["tolerations[0].tolerationSeconds", "NoExecute"]),
        (json!({"limits": {"valueBytesMax": 16_777_217}}), &["spec.limits.valueBytesMax", "less than or equal to 16777216"]),
        (json!({"rebalance": "Later"}), &["spec.rebalance", "\"Automatic\", \"Manual\""]),
        (json!({"approvedPlan": "12"}), &["spec.approvedPlan", "16 hexadecimal digits"]),
        (json!({"replication": {"zonePolicy": "Maybe"}}), &["spec.replication.zonePolicy", "\"BestEffort\", \"Require\""]),
        (json!({"storage": {"lostAfterSeconds": 1}}), &["spec.storage.lostAfterSeconds", "greater than or equal to 10"]),
        (json!({"cors": {"allowedOrigins": ["https://app.example.net/"]}}), &["spec.cors.allowedOrigins[0]", "should match"]),
        (json!({"logLevel": "loud"}), &["spec.logLevel", "\"trace\", \"debug\", \"info\""]),
        (json!({"paused": "later"}), &["spec.paused", "boolean"]),
        (json!({"podAnnotations": {"a": "x".repeat(1025)}}), &["spec.podAnnotations.a", "1024"]),
        (json!({"podAnnotations": {"a b": "x"}}), &["spec.podAnnotations", "a key must be a name"]),
        (json!({"podLabels": {"cost-center": "r&d"}}), &["spec.podLabels.cost-center", "should match"]),
        (json!({"podLabels": {"-team": "x"}}), &["spec.podLabels", "a key must be a name"]),
        (json!({"placement": {"nodeSelector": {"a/b/c": "x"}}}), &["spec.placement.nodeSelector", "a key must be a name"]),
        (json!({"placement": {"tolerations": [{"key": "a&b"}]}}), &["tolerations[0].key", "should match"]),
        (json!({"service": {"type": "Public"}}), &["spec.service.type", "\"LoadBalancer\""]),
        (json!({"service": {"loadBalancerClass": "a.net/b"}}), &["spec.service", "need type: LoadBalancer"]),
        (json!({"regionService": {"type": "NodePort", "loadBalancerSourceRanges": ["192.0.2.0/24"]}}), &["spec.regionService", "need type: LoadBalancer"]),
        (json!({"regionService": {"loadBalancerSourceRanges": ["192.0.2.1"]}}), &["loadBalancerSourceRanges[0]", "cidr"]),
        (json!({"podTemplate": {"specs": {}}}), &["unknown field \"spec.podTemplate.specs\""]),
    ];
    assert!(table.len() >= 30);
    for (spec, parts) in table {
        let Err(error) = world.create("demo", spec.clone()).await else {
            panic!("{spec} was accepted")
        };
        let text = error.to_string();
        for part in parts {
            assert!(text.contains(part), "{spec}: {part:?} is missing in: {text}");
        }
    }
    for name in ["1st", "a.b", &"a".repeat(41)] {
        let text = world.create(name, json!({})).await.unwrap_err().to_string();
        assert!(text.contains("1 to 40 characters of a-z"), "{name}: {text}");
    }
}

/// Helm and Flux consider an object ready if it has no `status.observedGeneration` and no conditions.
#[tokio::test]
async fn new_cluster_has_a_status_that_deployment_tools_wait_for() {
    let world = world::new("unseen").await;
    world.create("demo", json!({})).await.unwrap();
    assert_eq!(world.status("demo").await.observed_generation, Some(-1));
}

/// Invalid `DynamoBackup` specs and `spec.restore` values are rejected with the field and the remedy.
#[tokio::test]
async fn invalid_backup_specs_are_rejected_with_helpful_messages() {
    let world = world::new("backups").await;
    let api = world.api::<DynamoBackup>();
    let create = async |name: &str, change: Value| {
        let mut spec = json!({"cluster": "demo", "to": "s3://acme/demo"});
        spec.as_object_mut()
            .unwrap()
            .extend(change.as_object().unwrap().clone());
        let object = json!({
            "apiVersion": "dynamo.rs/v1alpha1", "kind": "DynamoBackup", "metadata": {"name": name}, "spec": spec,
        });
        let object = serde_json::from_value(object).unwrap();
        api.create(&PostParams::default(), &object).await
    };
    for (change, part) in [
        (json!({"to": "/mnt/backups"}), "to must be s3://BUCKET/PATH"),
        (json!({"to": "s3://"}), "to must be s3://BUCKET/PATH"),
        (
            json!({"to": "s3://acme/$(SECRET)"}),
            "to must be s3://BUCKET/PATH",
        ),
        (json!({"schedule": "@daily"}), "schedule must have five fields"),
        (
            json!({"schedule": "0 15 2 * * *"}),
            "schedule must have five fields",
        ),
        (json!({"keep": 0}), "greater than or equal to 1"),
        (json!({"encryption": {"recipients": []}}), "at least 1 items"),
        (
            json!({"encryption": {"recipients": ["AGE-SECRET-KEY-1X"]}}),
            "should match '^age1",
        ),
    ] {
        let text = create("bad", change.clone()).await.unwrap_err().to_string();
        assert!(text.contains(part), "{change}: {text}");
    }
    let text = create(&"a".repeat(41), json!({})).await.unwrap_err().to_string();
    assert!(text.contains("1 to 40 characters of a-z"), "{text}");
    for (name, change) in [
        ("a", json!({"to": "gs://acme"})),
        (
            "classic",
            json!({"encryption": {"recipients": [format!("age1{}", "x".repeat(58))]}}),
        ),
        (
            "post-quantum",
            json!({"encryption": {"recipients": [format!("age1pq1{}", "x".repeat(1952))]}}),
        ),
        (
            "b",
            json!({"to": "claim://backups/shop/demo/", "schedule": "*/15 0-6  * JAN-mar,12 ?"}),
        ),
    ] {
        create(name, change).await.unwrap();
    }
    for from in ["s3://acme/demo", "s3://acme/demo/newest", "latest"] {
        let rejected = world.create("demo", json!({"restore": {"from": from}})).await;
        let text = rejected.unwrap_err().to_string();
        assert!(text.contains("a number or latest, such as"), "{from}: {text}");
    }
    let from = json!({"restore": {"from": "claim://backups/42-7f3a91bc"}});
    world.create("demo", from).await.unwrap();
}

/// Checks which fields are immutable and which can be changed.
#[tokio::test]
async fn spec_updates_are_validated_against_transition_rules() {
    let world = world::new("change").await;
    let zones = json!([{"name": "a"}, {"name": "b"}, {"name": "c", "weight": 2}]);
    world
        .create(
            "demo",
            json!({"zones": zones, "storage": {"storageClassName": "fast"}}),
        )
        .await
        .unwrap();
    world.create("plain", json!({})).await.unwrap();
    // Set the status as the operator does once the volumes have a size.
    let patch = kube::api::Patch::Merge(json!({"status": {"volumeSize": "1Gi"}}));
    world
        .api::<DynamoCluster>()
        .patch_status("demo", &kube::api::PatchParams::default(), &patch)
        .await
        .unwrap();
    #[rustfmt::skip]
    let rejected: Vec<(&str, Value, &[&str])> = vec![
        ("demo", json!({"members": 2}), &["members must be at least replication.factor"]),
        ("demo", json!({"replication": {"factor": 2}}), &["spec.replication.factor", "is immutable", "another cluster"]),
        ("demo", json!({"ring": {"partitions": 1024}}), &["spec.ring.partitions", "can be doubled, one step per update"]),
        ("demo", json!({"ring": {"partitions": 128}}), &["spec.ring.partitions", "cannot be lowered"]),
        ("demo", json!({"ring": null}), &[]),
        ("demo", json!({"storage": {"size": "512Mi"}}), &["spec.storage.size", "a volume can only grow"]),
        ("demo", json!({"zones": null}), &["spec.zones", "cannot be removed once set"]),
    ];
    for (name, change, parts) in rejected {
        match world.patch_spec(name, change.clone()).await {
            // Removing a defaulted field restores its default.
            Ok(_) if parts.is_empty() => {}
            Ok(_) => panic!("{change} was accepted"),
            Err(error) => {
                let text = error.to_string();
                for part in parts {
                    assert!(text.contains(part), "{change}: {part:?} is missing in: {text}");
                }
            }
        }
    }
    for change in [
        json!({"image": "dynamo-node:2"}),
        json!({"replication": {"readQuorum": 1, "writeQuorum": 3}}),
        json!({"storage": {"size": "2Gi", "whenDeleted": "Delete"}}),
        json!({"storage": {"size": "2048Mi"}}),
        json!({"storage": {"size": "1Gi", "storageClassName": "slow"}}),
        json!({"storage": {"storageClassName": null}}),
        json!({"durability": {"mode": "interval"}}),
        json!({"zones": [{"name": "a", "nodeSelector": {"rack": "1"}}, {"name": "b"}, {"name": "c", "weight": 2}]}),
        json!({"zones": [{"name": "a"}, {"name": "d", "weight": 3}]}),
        json!({"members": 7, "rebalance": "Manual", "approvedPlan": "0123456789abcdef"}),
        json!({"ring": {"partitions": 512}}),
        json!({"ring": {"partitions": 1024}}),
        json!({"replication": {"zonePolicy": "Require"}, "storage": {"whenLost": "Keep", "lostAfterSeconds": 10}}),
        json!({"paused": true, "logLevel": "debug"}),
    ] {
        world
            .patch_spec("demo", change.clone())
            .await
            .unwrap_or_else(|error| panic!("{change}: {error}"));
    }
}

/// Quantities may be unquoted YAML numbers, with client-side and server-side apply.
#[tokio::test]
async fn unquoted_quantities_are_applied_to_pods() {
    const MANIFEST: &str = "
apiVersion: dynamo.rs/v1alpha1
kind: DynamoCluster
metadata: {name: demo}
spec:
  resources: {requests: {cpu: 0.5, memory: 129e6}, limits: {cpu: 1.25, memory: 1.5Gi}}
  storage: {size: 1.5e9}
  podTemplate:
    spec:
      containers:
      - name: proxy
        image: proxy:1
        resources: {requests: {cpu: .25}}
        securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
";
    let server = server::shared().await;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, MANIFEST).unwrap();
    for mode in ["--server-side=false", "--server-side=true"] {
        let world = world::new("unquoted").await;
        let path = file.path().to_str().unwrap();
        let (succeeded, text) = kubectl(server, &["-n", &world.namespace, "apply", mode, "-f", path]);
        assert!(succeeded, "{mode}: {text}");
        let operator = world.operator();
        world.settle(&operator).await;
        let containers = json!(world.pod("demo-a-0").await)["spec"]["containers"].clone();
        let expected = json!({
            "requests": {"cpu": "500m", "memory": "129M"}, "limits": {"cpu": "1250m", "memory": "1536Mi"},
        });
        assert_eq!(containers[0]["resources"], expected);
        assert_eq!(containers[1]["resources"]["requests"]["cpu"], "250m");
        // The API server normalizes 0.5 to 500m, which the operator must not take for drift.
        world.run_rounds(&operator, 2).await;
        let writes = operator.faults.writes().len();
        world.run_rounds(&operator, 2).await;
        assert_eq!(operator.faults.writes().len(), writes, "{mode}");
    }
}

/// Quantities may be unquoted in the chart's values too, for the operator and for the clusters that the chart
/// creates.
#[tokio::test]
async fn chart_values_accept_unquoted_quantities() {
    const VALUES: &str = "
resources: {requests: {cpu: 0.5}, limits: {cpu: 1.5, memory: 268435456}}
clusters: [{name: demo, spec: {resources: {requests: {cpu: 0.5, memory: 1073741824}}}}]
";
    let world = world::new("values").await;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, VALUES).unwrap();
    let rendered = Command::new(server::tool("helm"))
        .args(["template", "op", "--namespace", &world.namespace])
        .args(["-s", "templates/deployment.yaml", "-s", "templates/clusters.yaml"])
        .arg(repository().join("charts/dynamo-operator"))
        .arg("--values")
        .arg(file.path())
        .output()
        .unwrap();
    assert!(rendered.status.success(), "{rendered:?}");
    std::fs::write(&file, rendered.stdout).unwrap();
    let cpu = "-o=jsonpath={..requests.cpu}";
    let create = [
        "create",
        "--dry-run=server",
        cpu,
        "-f",
        file.path().to_str().unwrap(),
    ];
    let (succeeded, text) = kubectl(server::shared().await, &create);
    assert!(
        succeeded && text.contains("500m") && text.contains("0.5"),
        "{text}"
    );
}

#[tokio::test]
async fn api_server_defaults_match_rust_type_defaults() {
    let world = world::new("defaults").await;
    let stored = world.create("demo", json!({})).await.unwrap();
    let expected: DynamoCluster = serde_json::from_value(json!({
        "apiVersion": "dynamo.rs/v1alpha1", "kind": "DynamoCluster", "metadata": {"name": "demo"}, "spec": {},
    }))
    .unwrap();
    assert_eq!(stored.spec, expected.spec);
    // `-o yaml` shows all defaulted fields and no others.
    let raw = raw(&world.client, &world.namespace, "demo").await;
    assert_eq!(raw["spec"], serde_json::to_value(&expected.spec).unwrap());
}

async fn raw(client: &Client, namespace: &str, name: &str) -> Value {
    let path = format!("/apis/dynamo.rs/v1alpha1/namespaces/{namespace}/dynamoclusters/{name}");
    client
        .request(http::Request::get(path).body(Vec::new()).unwrap())
        .await
        .unwrap()
}

pub fn kubectl(server: &Server, args: &[&str]) -> (bool, String) {
    let output = Command::new(server::tool("kubectl"))
        .args(args)
        .env("KUBECONFIG", &server.kubeconfig)
        .env("HOME", server.kubeconfig.parent().unwrap())
        .output()
        .unwrap();
    let text = [output.stdout, output.stderr]
        .map(|bytes| String::from_utf8(bytes).unwrap())
        .concat();
    (output.status.success(), text)
}

/// The scale subresource has the fields that `kubectl scale`, HPA and KEDA read.
#[tokio::test]
async fn scale_subresource_reports_replicas_and_enforces_validation() {
    let (world, _) = world::serving("scale", json!({})).await;
    let scale = world.api::<DynamoCluster>().get_scale("demo").await.unwrap();
    assert_eq!(scale.spec.unwrap().replicas, Some(3));
    let status = scale.status.unwrap();
    assert_eq!(status.replicas, 3);
    let pods = kube::api::ListParams::default().labels(&status.selector.unwrap());
    let pods = world
        .api::<k8s_openapi::api::core::v1::Pod>()
        .list(&pods)
        .await
        .unwrap();
    assert_eq!(pods.items.len(), 3, "the selector finds the members");
    let (succeeded, text) = kubectl(
        server::shared().await,
        &["-n", &world.namespace, "scale", "dync/demo", "--replicas", "2"],
    );
    assert!(
        !succeeded && text.contains("members must be at least replication.factor"),
        "{text}"
    );
}

/// A user who may edit a namespace may scale its clusters.
#[tokio::test]
async fn edit_and_admin_roles_can_scale_but_view_cannot() {
    let world = world::new("rights").await;
    world.create("demo", json!({})).await.unwrap();
    let server = server::shared().await;
    server.aggregate_roles().await;
    for (role, members) in [("view", None), ("edit", Some(4)), ("admin", Some(5))] {
        let role_flag = format!("--clusterrole={role}");
        let bind = [
            "-n",
            &world.namespace,
            "create",
            "rolebinding",
            role,
            &role_flag,
            "--user",
            role,
        ];
        let (succeeded, text) = kubectl(server, &bind);
        assert!(succeeded, "{text}");
        server.wait_for_read_access(role, &world.namespace).await;
        let replicas = format!("--replicas={}", members.unwrap_or(9));
        let scale = [
            "-n",
            &world.namespace,
            "--as",
            role,
            "scale",
            "dync/demo",
            &replicas,
        ];
        let (succeeded, text) = kubectl(server, &scale);
        match members {
            Some(members) => {
                assert!(succeeded, "{role}: {text}");
                assert_eq!(world.get("demo").await.spec.members, members, "{role}");
            }
            None => assert!(!succeeded && text.contains("forbidden"), "{role}: {text}"),
        }
    }
}

#[tokio::test]
async fn kubectl_get_explain_and_wait_work_on_clusters() {
    let (world, _) = world::serving("columns", json!({})).await;
    let (_, text) = kubectl(server::shared().await, &["-n", &world.namespace, "get", "dync"]);
    let lines: Vec<Vec<&str>> = text
        .lines()
        .map(|line| line.split_whitespace().collect())
        .collect();
    assert_eq!(
        lines[0],
        [
            "NAME", "READY", "MEMBERS", "STATUS", "EPOCH", "PROGRESS", "VERSION", "REGIONS", "AGE"
        ],
        "{text}"
    );
    assert_eq!(
        lines[1][..6],
        ["demo", "3", "3", "AllMembersValid", "1", "0.1.0"],
        "{text}"
    );
    let (_, text) = kubectl(
        server::shared().await,
        &["-n", &world.namespace, "get", "dynamo", "-o", "wide"],
    );
    let header: Vec<&str> = text.lines().next().unwrap().split_whitespace().collect();
    assert_eq!(
        header[9..],
        ["FACTOR", "PARTITIONS", "QUORUM", "ENDPOINT", "MESSAGE"],
        "{text}"
    );
    let (_, text) = kubectl(
        server::shared().await,
        &["explain", "dync.spec.replication.factor"],
    );
    assert!(text.contains("Replication factor (N)"), "{text}");
    let wait = [
        "-n",
        &world.namespace,
        "wait",
        "--for=condition=Ready",
        "dync/demo",
        "--timeout=5m",
    ];
    let (succeeded, text) = kubectl(server::shared().await, &wait);
    assert!(succeeded, "{text}");
}

/// kubectl reads YAML 1.1, but the generator writes YAML 1.2. Both must see the same definition.
#[tokio::test]
async fn kubectl_parses_generated_crd_to_same_definition() {
    let server = server::shared().await;
    let crd = repository().join("crds/dynamoclusters.yaml");
    let args = [
        "create",
        "--dry-run=client",
        "-o",
        "json",
        "-f",
        crd.to_str().unwrap(),
    ];
    let (succeeded, text) = kubectl(server, &args);
    assert!(succeeded, "{text}");
    let read: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(read["spec"], definitions().unwrap()[0].1["spec"]);
    // The sample is also accepted unchanged.
    let sample = repository().join("operator/samples/dynamocluster.yaml");
    let args = [
        "create",
        "--dry-run=server",
        "--validate=strict",
        "-f",
        sample.to_str().unwrap(),
    ];
    let (succeeded, text) = kubectl(server, &args);
    assert!(succeeded, "{text}");
}

#[tokio::test]
async fn cluster_deletion_is_immediate_and_causes_no_further_writes() {
    let (world, operator) = world::serving("deleted", json!({})).await;
    let cached = world.get("demo").await;
    world
        .api::<DynamoCluster>()
        .delete("demo", &DeleteParams::default())
        .await
        .unwrap();
    assert!(
        world
            .api::<DynamoCluster>()
            .get_opt("demo")
            .await
            .unwrap()
            .is_none()
    );
    let before = operator.faults.writes().len();
    operator.reconcile(&cached).await.unwrap();
    assert_eq!(
        operator.faults.writes().len(),
        before,
        "a deleted cluster must cause no writes"
    );
    let _: Api<DynamoCluster> = world.api();
}
