//! Runs etcd and kube-apiserver on free loopback ports, with the CRDs and the chart's RBAC.
//!
//! A shell kills both and removes their directory when its stdin closes, which happens however this process
//! exits. It uses SIGKILL because a graceful kube-apiserver shutdown waits minutes if etcd has exited first,
//! and no data needs to survive.

use std::{
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::OnceLock,
};

use dynamo_operator_sim::world::k8s_node;
use dynamo_test_support::{free_address, until, until_ok};
use k8s_openapi::{
    api::{
        authorization::v1::SubjectAccessReview,
        core::v1::{Namespace, Node},
        rbac::v1::ClusterRole,
    },
    apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition,
};
use kube::{
    Api, Client, Config,
    api::{
        ApiResource, DynamicObject, GroupVersionKind, ListParams, ObjectMeta, Patch, PatchParams, PostParams,
    },
    core::Selector,
};
use serde::Deserialize as _;
use serde_json::{Value, json};

/// The operator's user name under the chart's RBAC.
pub const OPERATOR: &str = "system:serviceaccount:dynamo-system:op-dynamo-operator";

pub const CRDS: [&str; 3] = ["dynamoclusters", "dynamobuckets", "dynamobackups"];

pub struct Server {
    pub url: String,
    pub kubeconfig: PathBuf,
    /// Keeps the shell's standard input open.
    _shell: Child,
}

const SCRIPT: &str = r#"
trap 'kill -9 $api $etcd 2>/dev/null; wait 2>/dev/null; rm -rf "$DIR"' EXIT
trap 'exit 0' INT TERM
"$BIN/etcd" --data-dir "$DIR/etcd" --listen-client-urls "$ETCD" --advertise-client-urls "$ETCD" \
    --listen-peer-urls "$PEER" --initial-advertise-peer-urls "$PEER" --initial-cluster "default=$PEER" \
    --unsafe-no-fsync --log-level warn >"$DIR/etcd.log" 2>&1 & etcd=$!
"$BIN/kube-apiserver" --etcd-servers "$ETCD" --bind-address 127.0.0.1 --secure-port "$PORT" --cert-dir "$DIR/certs" \
    --token-auth-file "$DIR/tokens.csv" --authorization-mode RBAC --service-cluster-ip-range 10.96.0.0/16,fd00:10:96::/112 \
    --enable-admission-plugins OwnerReferencesPermissionEnforcement \
    --service-account-issuer https://kubernetes.default.svc --service-account-signing-key-file "$DIR/sa.key" \
    --service-account-key-file "$DIR/sa.pub" --enable-priority-and-fairness=false >"$DIR/api.log" 2>&1 & api=$!
read -r _
"#;

/// Returns the server that all tests in this process share.
pub async fn shared() -> &'static Server {
    static SERVER: OnceLock<Server> = OnceLock::new();
    static READY: tokio::sync::OnceCell<()> = tokio::sync::OnceCell::const_new();
    let server = SERVER.get_or_init(Server::start);
    READY
        .get_or_init(|| async {
            server.wait_until_ready().await;
            server.install_crds(&CRDS).await;
            server.install_rbac().await;
            server.add_k8s_nodes(&["a", "b", "c"]).await;
        })
        .await;
    server
}

pub fn tool(name: &str) -> PathBuf {
    let path = bin_dir().join(name);
    assert!(
        path.exists(),
        "{} is missing: install it with `e2e/kind/build-tools api`",
        path.display()
    );
    path
}

fn bin_dir() -> PathBuf {
    let env_path = |name: &str| std::env::var_os(name).map(PathBuf::from);
    let cache = env_path("DYNAMO_CACHE").or_else(|| {
        let base = env_path("XDG_CACHE_HOME").or_else(|| Some(env_path("HOME")?.join(".cache")));
        base.map(|base| base.join("dynamo-kubernetes"))
    });
    let cache = cache.unwrap();
    cache.join("kube/bin")
}

pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_owned()
}

impl Server {
    pub fn start() -> Self {
        tool("etcd");
        tool("kube-apiserver");
        let dir = tempfile::Builder::new()
            .prefix("dynamo-api-server-")
            .tempdir()
            .unwrap()
            .keep();
        let key = rcgen::KeyPair::generate().unwrap();
        std::fs::write(dir.join("sa.key"), key.serialize_pem()).unwrap();
        std::fs::write(dir.join("sa.pub"), key.public_key_pem()).unwrap();
        std::fs::write(dir.join("tokens.csv"), "admin,admin,admin,\"system:masters\"\n").unwrap();
        let [etcd, peer, port] = [(); 3].map(|()| free_address().port());
        let url = format!("https://127.0.0.1:{port}");
        let kubeconfig = dir.join("kubeconfig");
        write_kubeconfig(&kubeconfig, &url, "admin");
        let shell = Command::new("sh")
            .args(["-c", SCRIPT])
            .env("DIR", &dir)
            .env("BIN", bin_dir())
            .env("ETCD", format!("http://127.0.0.1:{etcd}"))
            .env("PEER", format!("http://127.0.0.1:{peer}"))
            .env("PORT", port.to_string())
            // Spends memory to save CPU time, which limits the speed of these tests.
            .env("GOGC", "400")
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        Self {
            url,
            kubeconfig,
            _shell: shell,
        }
    }

    pub fn config(&self) -> Config {
        let mut config = Config::new(self.url.parse().unwrap());
        config.accept_invalid_certs = true;
        // The operator also disables retries.
        config.default_retry = false;
        config.auth_info.token = Some("admin".to_owned().into());
        config
    }

    /// Returns a client configuration that impersonates `user`.
    pub fn config_as(&self, user: &str) -> Config {
        let mut config = self.config();
        config.headers.push((
            http::HeaderName::from_static("impersonate-user"),
            user.parse().unwrap(),
        ));
        config
    }

    pub fn client(&self) -> Client {
        Client::try_from(self.config()).unwrap()
    }

    async fn get(&self, path: &str) -> kube::Result<String> {
        let request = http::Request::get(path).body(Vec::new()).unwrap();
        self.client().request_text(request).await
    }

    pub async fn wait_until_ready(&self) {
        until_ok("kube-apiserver is ready", async || {
            self.get("/readyz").await.map_err(|error| {
                let log = std::fs::read_to_string(self.kubeconfig.with_file_name("api.log"));
                let log = log.unwrap_or_default();
                let tail: Vec<String> = log.lines().rev().take(20).map(str::to_owned).collect();
                (error, tail)
            })
        })
        .await;
    }

    pub async fn install_crds(&self, kinds: &[&str]) {
        for kind in kinds {
            let text = std::fs::read_to_string(repository().join(format!("crds/{kind}.yaml"))).unwrap();
            let crd: Value = serde_yaml::from_str(&text).unwrap();
            let api = Api::<CustomResourceDefinition>::all(self.client());
            let params = PatchParams::apply("test").validation_strict();
            let name = format!("{kind}.dynamo.rs");
            api.patch(&name, &params, &Patch::Apply(crd)).await.unwrap();
            // Discovery and OpenAPI, which kubectl reads, are updated after the CRD is established.
            for path in ["/apis/dynamo.rs/v1alpha1", "/openapi/v3/apis/dynamo.rs/v1alpha1"] {
                until(&format!("{path} lists {kind}"), async || {
                    self.get(path).await.is_ok_and(|text| text.contains(kind))
                })
                .await;
            }
        }
    }

    /// Installs the operator's RBAC objects, as Helm renders them from the chart.
    pub async fn install_rbac(&self) {
        let namespace = Namespace {
            metadata: ObjectMeta {
                name: Some("dynamo-system".into()),
                ..ObjectMeta::default()
            },
            ..Namespace::default()
        };
        Api::<Namespace>::all(self.client())
            .create(&PostParams::default(), &namespace)
            .await
            .unwrap();
        let chart = repository().join("charts/dynamo-operator");
        let output = Command::new(tool("helm"))
            .args([
                "template",
                "op",
                chart.to_str().unwrap(),
                "--namespace",
                "dynamo-system",
            ])
            .args([
                "--show-only",
                "templates/rbac.yaml",
                "--show-only",
                "templates/serviceaccount.yaml",
            ])
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        let text = String::from_utf8(output.stdout).unwrap();
        for document in serde_yaml::Deserializer::from_str(&text) {
            let object = Value::deserialize(document).unwrap();
            if !object.is_null() {
                self.apply(object).await;
            }
        }
        self.wait_for_read_access(OPERATOR, "default").await;
    }

    /// Waits until `user` may list DynamoClusters. The authorizer reads roles and bindings from a cache.
    pub async fn wait_for_read_access(&self, user: &str, namespace: &str) {
        let attributes = json!({
            "verb": "list", "group": "dynamo.rs", "resource": "dynamoclusters", "namespace": namespace,
        });
        let review = json!({"metadata": {}, "spec": {"user": user, "resourceAttributes": attributes}});
        let review: SubjectAccessReview = serde_json::from_value(review).unwrap();
        let reviews = Api::all(self.client());
        until(&format!("{user} may list DynamoClusters"), async || {
            let response = reviews.create(&PostParams::default(), &review).await;
            response.unwrap().status.unwrap().allowed
        })
        .await;
    }

    /// Aggregates the view, edit and admin ClusterRoles by label, in place of the controller manager, which
    /// does not run here. See
    /// <https://kubernetes.io/docs/reference/access-authn-authz/rbac/#aggregated-clusterroles>.
    pub async fn aggregate_roles(&self) {
        let roles = Api::<ClusterRole>::all(self.client());
        // The order matters: each role is aggregated into the next.
        for name in ["view", "edit", "admin"] {
            let rule = roles.get(name).await.unwrap().aggregation_rule.unwrap();
            let mut rules = Vec::new();
            for selector in rule.cluster_role_selectors.unwrap() {
                let selector: Selector = selector.try_into().unwrap();
                let selected = roles.list(&ListParams::default().labels_from(&selector)).await;
                rules.extend(
                    selected
                        .unwrap()
                        .items
                        .into_iter()
                        .filter_map(|role| role.rules)
                        .flatten(),
                );
            }
            let patch = Patch::Merge(json!({"rules": rules}));
            roles.patch(name, &PatchParams::default(), &patch).await.unwrap();
        }
    }

    /// Writes a kubeconfig with a token for the operator's ServiceAccount, as its pod would have, and returns
    /// its path.
    pub async fn operator_kubeconfig(&self) -> PathBuf {
        let path = "/api/v1/namespaces/dynamo-system/serviceaccounts/op-dynamo-operator/token";
        let body = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {"audiences": []}});
        let request = http::Request::post(path).header("content-type", "application/json");
        let request = request.body(serde_json::to_vec(&body).unwrap()).unwrap();
        let response: Value = self.client().request(request).await.unwrap();
        let path = self.kubeconfig.with_file_name("operator.kubeconfig");
        write_kubeconfig(&path, &self.url, response["status"]["token"].as_str().unwrap());
        path
    }

    async fn apply(&self, object: Value) {
        let object: DynamicObject = serde_json::from_value(object).unwrap();
        let types = object.types.clone().unwrap();
        let gvk = GroupVersionKind::try_from(&types).unwrap();
        let resource = ApiResource::from_gvk(&gvk);
        let api = match &object.metadata.namespace {
            Some(namespace) => Api::<DynamicObject>::namespaced_with(self.client(), namespace, &resource),
            None => Api::all_with(self.client(), &resource),
        };
        let params = PatchParams::apply("helm").validation_strict();
        api.patch(
            object.metadata.name.as_ref().unwrap(),
            &params,
            &Patch::Apply(&object),
        )
        .await
        .unwrap();
    }

    pub async fn add_k8s_nodes(&self, zones: &[&str]) {
        let api = Api::<Node>::all(self.client());
        for zone in zones {
            api.create(&PostParams::default(), &k8s_node(zone)).await.unwrap();
        }
    }
}

fn write_kubeconfig(path: &Path, url: &str, token: &str) {
    let text = serde_yaml::to_string(&json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "test",
        "clusters": [{"name": "test", "cluster": {"server": url, "insecure-skip-tls-verify": true}}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
    }));
    std::fs::write(path, text.unwrap()).unwrap();
}
