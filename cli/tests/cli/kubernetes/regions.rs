//! `region link`, against fake API servers that store `DynamoCluster` objects and Secrets.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use axum::{
    Router,
    extract::State,
    http::{Method, StatusCode, Uri},
};
use dynamo_test_support::eventually;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::TcpListener;

use super::run_line;
use crate::runner::RunOutput;

const LINK: &str = "region link --cluster prod/demo --kube-context eu --kube-context us";

#[derive(Default)]
struct Store {
    /// The objects, by `CONTEXT/NAMESPACE/PLURAL/NAME`.
    objects: BTreeMap<String, Value>,
    /// The key of the object of each read.
    reads: Vec<String>,
    writes: usize,
    is_read_only: bool,
}

type SharedStore = Arc<Mutex<Store>>;

async fn serve(
    State((context, store)): State<(&'static str, SharedStore)>,
    method: Method,
    uri: Uri,
    body: String,
) -> (StatusCode, String) {
    let failure = |code: StatusCode, reason: &str| {
        let status = json!({"status": "Failure", "reason": reason, "code": code.as_u16(), "message": reason});
        (code, status.to_string())
    };
    let mut store = store.lock().unwrap();
    let path = uri.path().split_once("/namespaces/").unwrap_or_default().1;
    let mut key = format!("{context}/{path}");
    if method == Method::GET {
        store.reads.push(key.clone());
    } else if store.is_read_only {
        return failure(StatusCode::FORBIDDEN, "Forbidden");
    } else {
        let object: Value = serde_json::from_str(&body).unwrap();
        if method == Method::POST {
            key = format!("{key}/{}", object["metadata"]["name"].as_str().unwrap());
        }
        assert_eq!(store.objects.contains_key(&key), method == Method::PUT, "{key}");
        store.objects.insert(key.clone(), object);
        store.writes += 1;
    }
    match store.objects.get(&key) {
        Some(object) => (StatusCode::OK, object.to_string()),
        None => failure(StatusCode::NOT_FOUND, "NotFound"),
    }
}

/// Two Kubernetes clusters, with the contexts `eu` (the current one) and `us`.
struct Contexts {
    store: SharedStore,
    dir: TempDir,
}

impl Contexts {
    async fn start() -> Self {
        let (store, dir) = (SharedStore::default(), tempfile::tempdir().unwrap());
        let (mut clusters, mut contexts) = (Vec::new(), Vec::new());
        for name in ["eu", "us"] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let server = format!("http://{}", listener.local_addr().unwrap());
            let router = Router::new().fallback(serve).with_state((name, store.clone()));
            tokio::spawn(async move { axum::serve(listener, router).await });
            clusters.push(json!({"name": name, "cluster": {"server": server}}));
            contexts.push(json!({"name": name, "context": {"cluster": name, "user": "ann"}}));
        }
        let config = json!({
            "current-context": "eu", "clusters": clusters, "contexts": contexts,
            "users": [{"name": "ann", "user": {}}],
        });
        std::fs::write(dir.path().join("config"), config.to_string()).unwrap();
        Self { store, dir }
    }

    /// Starts with `prod/demo` in each context, as the region of the context's name.
    async fn with_two_regions() -> Self {
        let contexts = Self::start().await;
        for region in ["eu", "us"] {
            contexts.add_region(&format!("{region}/prod"), "demo", region, &["eu", "us"]);
        }
        contexts
    }

    /// Adds a cluster and its published Secret to `namespace`, which is `CONTEXT/NAMESPACE`.
    fn add_region(&self, namespace: &str, name: &str, region: &str, listed: &[&str]) {
        let regions: Vec<Value> = listed.iter().map(|name| json!({"name": name})).collect();
        let cluster = json!({"metadata": {"name": name}, "spec": {"region": region, "regions": regions}});
        let owner =
            json!({"apiVersion": "dynamo.rs/v1alpha1", "kind": "DynamoCluster", "name": name, "uid": "1"});
        // Four letters are valid base64.
        let secret = json!({
            "metadata": {"ownerReferences": [owner], "labels": {"app.kubernetes.io/instance": name}},
            "data": {"address": format!("{region}AA"), "tls.key": format!("{region}KK")},
        });
        self.store.lock().unwrap().objects.extend([
            (format!("{namespace}/dynamoclusters/{name}"), cluster),
            (format!("{namespace}/secrets/{name}-region-{region}"), secret),
        ]);
    }

    fn get(&self, key: &str) -> Value {
        self.store.lock().unwrap().objects[key].clone()
    }

    fn set(&self, key: &str, pointer: &str, value: Value) {
        let mut store = self.store.lock().unwrap();
        *store.objects.get_mut(key).unwrap().pointer_mut(pointer).unwrap() = value;
    }

    fn writes(&self) -> usize {
        self.store.lock().unwrap().writes
    }

    async fn run(&self, line: &str) -> RunOutput {
        run_line(&self.dir.path().join("config"), line).await
    }

    async fn assert_fails(&self, line: &str, phrase: &str) {
        let writes = self.writes();
        let output = self.run(line).await;
        assert!(
            output.code == 1 && output.stderr.contains(phrase),
            "{line}: {output}"
        );
        assert_eq!(self.writes(), writes, "{line}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn link_copies_only_the_data_and_writes_only_changes() {
    let contexts = Contexts::with_two_regions().await;
    let text = contexts.run(LINK).await.success().text();
    assert!(
        text.contains("kubectl --context us -n prod wait --for=condition=Linked dync/demo"),
        "{text}"
    );
    for (from, to) in [("eu", "us"), ("us", "eu")] {
        let name = format!("demo-region-{from}");
        let [original, copy] =
            [from, to].map(|context| contexts.get(&format!("{context}/prod/secrets/{name}")));
        assert_eq!(copy["data"], original["data"]);
        assert_eq!(copy["metadata"], json!({"name": name}));
    }
    let before_subcommand = "--cluster prod/demo region link --kube-context eu --kube-context us";
    contexts.run(before_subcommand).await.success();
    assert_eq!(contexts.writes(), 2);

    contexts.set("eu/prod/secrets/demo-region-eu", "/data/tls.key", json!("NEWK"));
    let text = contexts.run(&format!("{LINK} -o json")).await.success().text();
    let copies = json!([
        {"from": "eu", "to": "us", "secret": "demo-region-eu", "changed": true},
        {"from": "us", "to": "eu", "secret": "demo-region-us", "changed": false},
    ]);
    assert_eq!(serde_json::from_str::<Value>(&text).unwrap()["copies"], copies);
    assert_eq!(
        contexts.get("us/prod/secrets/demo-region-eu")["data"]["tls.key"],
        "NEWK"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn link_names_each_copy_after_its_target_cluster() {
    let contexts = Contexts::start().await;
    let listed = ["ap", "eu", "us"];
    contexts.add_region("eu/shop", "carts", "eu", &listed);
    contexts.add_region("eu/asia", "demo", "ap", &listed);
    contexts.add_region("us/prod", "db", "us", &listed);
    let output = contexts
        .run("region link --cluster shop/carts --cluster asia/demo")
        .await;
    assert!(
        output.code == 0 && output.stderr.contains("region us is listed"),
        "{output}"
    );
    assert_eq!(
        contexts.get("eu/shop/secrets/carts-region-ap")["data"]["address"],
        "apAA"
    );
    let all = "region link --cluster shop/carts --kube-context eu --cluster asia/demo --kube-context eu \
               --cluster prod/db --kube-context us";
    assert_eq!(contexts.run(all).await.success().stderr, "");
    assert_eq!(
        contexts.get("us/prod/secrets/db-region-eu")["data"]["address"],
        "euAA"
    );
    assert_eq!(contexts.writes(), 6);
}

#[tokio::test(flavor = "multi_thread")]
async fn link_waits_for_an_address_unless_the_specs_set_it() {
    let contexts = Contexts::with_two_regions().await;
    let published = "us/prod/secrets/demo-region-us";
    let complete = contexts.get(published)["data"].clone();
    let remove_address = || contexts.set(published, "/data", json!({"tls.key": "usKK"}));
    remove_address();
    let briefly = format!("{LINK} --wait 100ms");
    contexts.assert_fails(&briefly, "has no address yet").await;

    contexts.store.lock().unwrap().reads.clear();
    let provision = async {
        let was_read = || {
            contexts
                .store
                .lock()
                .unwrap()
                .reads
                .iter()
                .any(|key| key == published)
        };
        eventually("the Secret was read", was_read).await;
        contexts.set(published, "/data", complete.clone());
    };
    tokio::join!(contexts.run(LINK), provision).0.success();
    assert_eq!(contexts.get("eu/prod/secrets/demo-region-us")["data"], complete);

    remove_address();
    let entry = json!({"name": "us", "address": "db-us.example.net"});
    contexts.set("eu/prod/dynamoclusters/demo", "/spec/regions/1", entry);
    contexts.run(&briefly).await.success();
    contexts.store.lock().unwrap().objects.remove(published);
    contexts.assert_fails(&briefly, "does not exist yet").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn link_reports_mistakes_and_writes_nothing() {
    let contexts = Contexts::with_two_regions().await;
    contexts.add_region("eu/test", "demo", "ap", &["ap", "eu"]);
    for (options, phrase) in [
        ("--kube-context eu --kube-context us", "--cluster is missing"),
        ("--cluster prod/demo", "only one region"),
        (
            "--cluster a --cluster b --cluster c --kube-context eu --kube-context us",
            "3 times",
        ),
        ("--cluster prod/demo --cluster prod/demo", "are the region eu"),
        (
            "--cluster prod/demo --cluster prod/absent",
            "cannot find the cluster prod/absent",
        ),
        (
            "--cluster prod/demo --cluster test/demo",
            "prod/demo does not list the region ap",
        ),
    ] {
        contexts
            .assert_fails(&format!("region link {options}"), phrase)
            .await;
    }
    contexts.store.lock().unwrap().is_read_only = true;
    contexts.assert_fails(LINK, "create and update secrets").await;
    contexts.store.lock().unwrap().is_read_only = false;
    let owned = contexts.get("us/prod/secrets/demo-region-us");
    let copy = "us/prod/secrets/demo-region-eu".to_owned();
    contexts.store.lock().unwrap().objects.insert(copy.clone(), owned);
    contexts.assert_fails(LINK, "belongs to DynamoCluster demo").await;
    contexts.set(&copy, "/metadata/ownerReferences", json!([]));
    contexts.set(&copy, "/data", json!({"password": "eA=="}));
    contexts
        .assert_fails(LINK, "it is not a copy of a region's Secret")
        .await;
    contexts.set("us/prod/dynamoclusters/demo", "/spec", json!({}));
    contexts
        .assert_fails(LINK, "prod/demo (context us): it is not a region")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn link_does_not_copy_credentials_that_a_removed_region_holds() {
    let contexts = Contexts::with_two_regions().await;
    let share_with = |holders: &str| {
        let metadata = json!({"annotations": {"dynamo.rs/shared-with": holders}});
        contexts.set("us/prod/secrets/demo-region-us", "/metadata", metadata);
    };
    let briefly = format!("{LINK} --wait 100ms");
    share_with("ap,eu");
    contexts
        .assert_fails(&briefly, "credentials of a removed region")
        .await;
    share_with("eu");
    contexts.run(&briefly).await.success();
    assert_eq!(contexts.writes(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn link_confirms_a_rotation_only_if_all_listed_regions_have_the_copy() {
    let contexts = Contexts::with_two_regions().await;
    let published = "us/prod/secrets/demo-region-us";
    let metadata = |stage: &str| json!({"annotations": {"dynamo.rs/rotation": stage}});
    for (listed, expected) in [
        (&["ap", "eu", "us"][..], "pending"),
        (&["eu", "us"][..], "copied"),
    ] {
        contexts.add_region("us/prod", "demo", "us", listed);
        contexts.set(published, "/metadata", metadata("pending"));
        contexts.run(LINK).await.success();
        assert_eq!(contexts.get(published)["metadata"], metadata(expected));
    }
    contexts.run(LINK).await.success();
    assert_eq!(contexts.writes(), 3);
}
