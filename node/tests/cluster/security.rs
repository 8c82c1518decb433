//! Tests of TLS, authentication and authorization, including configuration changes under load.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, UNIX_EPOCH},
};

use dynamo_client::{Client, Context, Error, Outcome};
use dynamo_history::is_exhaustive;
use dynamo_local::certificates::{
    CertificateAuthority, CertifiedKey, FULL_ACCESS_URI, client_params, node_params, replace_files,
};
use dynamo_proto::{
    admin::{Bucket, ListBucketsRequest, SetBucketRequest, StatusRequest, admin_client::AdminClient},
    peer::{HandshakeRequest, peer_client::PeerClient},
    v1::{self, key_value_client::KeyValueClient},
};
use dynamo_tls::{
    Credentials,
    nodes::{CERTIFICATE, CLIENTS_CA, FULL_ACCESS, KEY, PEERS_CA, POLICY, revision},
};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    task::JoinHandle,
};
use tonic::{Code, Request};

use crate::harness::{Cluster, ClusterSpec, channel, detail, reason_of, until};

#[path = "../support/issuer.rs"]
mod issuer;

mod bucket_limits;
mod expiry;
mod full_access;
mod handshakes;
mod http;
mod matrix;
mod mistakes;
mod returned_values;
mod top;
mod watches;

use issuer::Issuer;

const AUDIENCE: &str = "dynamo.rs/shop/demo";

/// A fake operator that writes the security directories of nodes and clients.
struct Operator {
    dir: TempDir,
    client_ca: CertificateAuthority,
    issuer: Issuer,
    /// The public keys (JWKs) that nodes accept for token signatures.
    keys: Vec<Value>,
    grants: Value,
}

impl Operator {
    /// Creates the operator. `peers` are the CAs that the test's own credentials trust.
    fn new(peers: &[&CertificateAuthority], grants: &[Value]) -> Self {
        let client_ca = CertificateAuthority::new("clients").unwrap();
        let all = json!(["*"]);
        let test = json!({"certificate": "test", "read": all, "write": all, "admin": all});
        let issuer = Issuer::new("P-256");
        let operator = Self {
            dir: tempfile::tempdir().unwrap(),
            keys: vec![issuer.jwk("key")],
            issuer,
            grants: grants.iter().cloned().chain([test]).collect(),
            client_ca,
        };
        let identity = operator.client_ca.sign(&client_params("test").unwrap()).unwrap();
        operator.credentials("user", peers, Some(&identity), "");
        operator
    }

    fn path(&self) -> PathBuf {
        self.dir.path().to_owned()
    }

    /// Writes a new security directory for the nodes and returns its revision.
    fn write_node_dir(&self, step: &str, identity: &CertifiedKey, peers: &[&CertificateAuthority]) -> String {
        let policy = json!({
            "step": step, "audience": AUDIENCE, "namespace": "shop", "grants": self.grants,
            "tokenIssuer": "https://issuer", "tokenKeys": {"keys": self.keys},
        });
        let (policy, peers) = (policy.to_string(), pem(peers));
        let files = [
            (POLICY, policy.as_str()),
            (CERTIFICATE, &identity.certificate),
            (KEY, &identity.key),
            (PEERS_CA, &peers),
            (FULL_ACCESS, FULL_ACCESS_URI),
            (CLIENTS_CA, self.client_ca.pem()),
        ];
        replace_files(&self.dir.path().join("nodes"), &files).unwrap();
        let contents = files.map(|(name, content)| (name.to_owned(), content.as_bytes().to_vec()));
        revision(&BTreeMap::from(contents))
    }

    /// Writes a client's credentials directory and returns its path.
    fn credentials(
        &self,
        name: &str,
        peers: &[&CertificateAuthority],
        identity: Option<&CertifiedKey>,
        token: &str,
    ) -> PathBuf {
        let (dir, peers) = (self.dir.path().join(name), pem(peers));
        let mut files = vec![("ca.crt", peers.as_str()), ("token", token)];
        if let Some(identity) = identity {
            files.extend([
                ("tls.crt", identity.certificate.as_str()),
                ("tls.key", &identity.key),
            ]);
        }
        replace_files(&dir, &files).unwrap();
        dir
    }

    fn token(&self, account: &str, seconds: i64) -> String {
        token(&self.issuer, "key", account, seconds)
    }
}

/// Returns a service account token that expires `seconds` from now.
fn token(issuer: &Issuer, key: &str, account: &str, seconds: i64) -> String {
    let now = UNIX_EPOCH.elapsed().unwrap().as_secs().cast_signed();
    let claims = json!({
        "iss": "https://issuer", "aud": [AUDIENCE], "exp": now + seconds, "nbf": now - 7200,
        "sub": format!("system:serviceaccount:shop:{account}"),
    });
    issuer.token(&json!({"alg": "ES256", "kid": key}), &claims)
}

fn pem(cas: &[&CertificateAuthority]) -> String {
    cas.iter().map(|ca| ca.pem()).collect()
}

fn node_identity(ca: &CertificateAuthority) -> CertifiedKey {
    ca.sign(&node_params().unwrap()).unwrap()
}

fn with_token<T>(message: T, token: &str) -> Request<T> {
    let mut request = Request::new(message);
    let header = format!("Bearer {token}").parse().unwrap();
    request.metadata_mut().insert("authorization", header);
    request
}

/// Waits until all nodes have loaded the security directory with this `revision`.
async fn wait_for_revision(cluster: &Cluster, revision: &str) {
    for index in 0..cluster.spec.nodes {
        until(&format!("node {index} loads the new revision"), || async {
            cluster.status(index).await.security.unwrap().revision == revision
        })
        .await;
    }
}

/// A continuous stream of puts and gets, all of which must succeed.
struct Load {
    stop: Arc<AtomicBool>,
    completed: Arc<AtomicU64>,
    task: JoinHandle<()>,
}

impl Load {
    fn start(client: Client) -> Self {
        let (stop, completed) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (stop_flag, counter) = (Arc::clone(&stop), Arc::clone(&completed));
        let task = tokio::spawn(async move {
            while !stop_flag.load(Ordering::Relaxed) {
                let key = format!("key-{}", counter.load(Ordering::Relaxed) % 50);
                let context = match client.get(&key).await {
                    Ok(response) => response.context,
                    Err(Error::NotFound { context }) => context,
                    Err(error) => panic!("get: {error}"),
                };
                if let Err(error) = client.put(&key, "value", &context).await {
                    panic!("put: {error}");
                }
                counter.fetch_add(1, Ordering::Relaxed);
            }
        });
        Self {
            stop,
            completed,
            task,
        }
    }

    async fn wait_for_progress(&self) {
        let before = self.completed.load(Ordering::Relaxed);
        until("more requests complete", || async {
            assert!(!self.task.is_finished(), "a request has failed");
            self.completed.load(Ordering::Relaxed) > before + 20
        })
        .await;
    }

    async fn finish(self) {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.unwrap();
    }
}

/// Connects a client with short refresh intervals, so that it quickly finds restarted nodes.
async fn client(cluster: &Cluster, credentials: Option<&Path>) -> Client {
    let mut builder = Client::builder()
        .endpoints((0..cluster.spec.nodes).map(|index| cluster.node(index).client.to_string()))
        .ring_refresh_interval(Duration::from_millis(200))
        .probe_interval(Duration::from_millis(200))
        .deadline(Duration::from_secs(20));
    if let Some(dir) = credentials {
        builder = builder.credentials(dir);
    }
    builder.connect().await.unwrap()
}

/// Returns the reason why node 0 rejects a plaintext caller on its peer port, or `None` if it does not.
async fn plaintext_rejection(cluster: &Cluster) -> Option<String> {
    let mut peer = PeerClient::new(channel(cluster.node(0).peer, None));
    let response = peer.handshake(HandshakeRequest::default()).await;
    let reason = reason_of(&response.err()?).1;
    (reason == "TLS_REQUIRED" || reason == "NO_IDENTITY").then_some(reason)
}

/// Returns the number of requests that were allowed only by the `everyone` grant.
async fn everyone_requests(cluster: &Cluster) -> u64 {
    cluster.metric_sum("dynamo_everyone_requests_total", "").await
}

async fn restart_all(cluster: &mut Cluster, load: &Load) {
    for index in 0..cluster.spec.nodes {
        cluster.restart_node(index).await;
        cluster.wait_ready().await;
        // Each restart changes the node's client port, so the client must learn it before all its known
        // addresses are stale.
        until(&format!("the client finds node {index} again"), || async {
            cluster
                .metric(index, "dynamo_request_duration_seconds_count", "")
                .await
                > 0
        })
        .await;
        load.wait_for_progress().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn enabling_tls_rotating_the_ca_and_disabling_tls_fail_no_request() {
    let (old, new) = (
        CertificateAuthority::new("peers").unwrap(),
        CertificateAuthority::new("peers").unwrap(),
    );
    let everyone = json!({"everyone": true, "read": ["*"], "write": ["*"]});
    let cart = json!({"serviceAccount": "cart", "read": ["*"], "write": ["*"]});
    let mut operator = Operator::new(&[&old, &new], &[everyone, cart]);
    let mut cluster = Cluster::start(ClusterSpec::fast(3, 3)).await;
    let plaintext = Load::start(client(&cluster, None).await);
    operator.write_node_dir("accept", &node_identity(&old), &[&old]);
    cluster.spec.security = Some(operator.path());
    restart_all(&mut cluster, &plaintext).await;

    let carts = operator.token("cart", 3600);
    let dir = operator.credentials("cart", &[&old, &new], None, &carts);
    let tls = Load::start(client(&cluster, Some(&dir)).await);
    wait_for_revision(
        &cluster,
        &operator.write_node_dir("dial", &node_identity(&old), &[&old, &new]),
    )
    .await;
    plaintext.wait_for_progress().await;
    tls.wait_for_progress().await;
    // Nodes now use TLS with each other, but some clients still need plaintext.
    assert_eq!(plaintext_rejection(&cluster).await, None);
    wait_for_revision(
        &cluster,
        &operator.write_node_dir("guard", &node_identity(&old), &[&old, &new]),
    )
    .await;
    assert_eq!(
        plaintext_rejection(&cluster).await.as_deref(),
        Some("TLS_REQUIRED")
    );
    plaintext.wait_for_progress().await;
    tls.wait_for_progress().await;
    let callers = cluster.status(0).await.security.unwrap().plaintext_clients;
    assert_eq!(callers.len(), 1, "{callers:?}");
    assert_eq!(callers[0].address, "127.0.0.1");
    plaintext.finish().await;
    until("no plaintext connection remains", || async {
        let mut open = 0;
        for index in 0..3 {
            open += cluster
                .status(index)
                .await
                .security
                .unwrap()
                .plaintext_connections;
        }
        open == 0
    })
    .await;

    wait_for_revision(
        &cluster,
        &operator.write_node_dir("require", &node_identity(&new), &[&old, &new]),
    )
    .await;
    tls.wait_for_progress().await;
    let denied = v1::GetRequest::default();
    let denied = KeyValueClient::new(channel(cluster.node(0).client, None))
        .get(denied)
        .await;
    let denied = reason_of(&denied.unwrap_err());
    assert_eq!(denied, (Code::FailedPrecondition, "TLS_REQUIRED".to_owned()));

    for _ in 0..if is_exhaustive() { 100 } else { 2 } {
        wait_for_revision(
            &cluster,
            &operator.write_node_dir("require", &node_identity(&new), &[&old, &new]),
        )
        .await;
        tls.wait_for_progress().await;
        // A new client opens new connections, which see the new certificate.
        let newcomer = client(&cluster, Some(&dir)).await;
        newcomer.put("newcomer", "value", &Context::none()).await.unwrap();
    }

    // The client gets a token signed with a new key, and keeps using its old token until the nodes have that
    // key.
    let issuer = Issuer::new("P-256");
    let before = everyone_requests(&cluster).await;
    let next = token(&issuer, "next", "web", 3600);
    operator.credentials("cart", &[&old, &new], None, &next);
    until("the client has tried its new token", || async {
        cluster.metric_sum("dynamo_denied_total", "INVALID_TOKEN").await > 0
    })
    .await;
    tls.wait_for_progress().await;
    assert_eq!(
        everyone_requests(&cluster).await,
        before,
        "new token used too early"
    );
    operator.keys.push(issuer.jwk("next"));
    for step in ["guard", "dial"] {
        wait_for_revision(
            &cluster,
            &operator.write_node_dir(step, &node_identity(&new), &[&new]),
        )
        .await;
        tls.wait_for_progress().await;
    }
    until("the client uses its new token", || async {
        everyone_requests(&cluster).await > before
    })
    .await;
    tls.wait_for_progress().await;
    wait_for_revision(
        &cluster,
        &operator.write_node_dir("accept", &node_identity(&new), &[&new]),
    )
    .await;
    tls.wait_for_progress().await;
    tls.finish().await;
    let plaintext = Load::start(client(&cluster, None).await);
    cluster.spec.security = None;
    restart_all(&mut cluster, &plaintext).await;
    plaintext.finish().await;
}

fn get(bucket: &str) -> v1::GetRequest {
    v1::GetRequest {
        bucket: bucket.to_owned(),
        key: "key".into(),
        absent_ok: true,
        ..v1::GetRequest::default()
    }
}

fn put(bucket: &str) -> v1::PutRequest {
    v1::PutRequest {
        bucket: bucket.to_owned(),
        key: "key".into(),
        value: "value".into(),
        ..v1::PutRequest::default()
    }
}

/// Starts a single node that requires TLS.
async fn single_tls_node(operator: &Operator, peers: &CertificateAuthority) -> Cluster {
    operator.write_node_dir("require", &node_identity(peers), &[peers]);
    let spec = ClusterSpec {
        security: Some(operator.path()),
        ..ClusterSpec::fast(1, 1).with_factor(1)
    };
    Cluster::start(spec).await
}

fn error_of(code: Code, reason: &str) -> (Code, String) {
    (code, reason.to_owned())
}

/// An application ensures its bucket at every start, but may lack the permission to create it.
#[tokio::test(flavor = "multi_thread")]
async fn ensure_bucket_without_admin_grant_succeeds_only_for_existing_policy() {
    use v1::ensure_bucket_request::Conflict;
    let peers = CertificateAuthority::new("peers").unwrap();
    let operator = Operator::new(
        &[&peers],
        &[
            json!({"serviceAccount": "cart", "write": ["carts", "tags"]}),
            json!({"serviceAccount": "keeper", "admin": ["carts"]}),
        ],
    );
    let cluster = single_tls_node(&operator, &peers).await;
    let anonymous = operator.credentials("nobody", &[&peers], None, "");
    let mut kv = KeyValueClient::new(channel(cluster.node(0).client, Some(&anonymous)));
    let [cart, keeper] = ["cart", "keeper"].map(|account| operator.token(account, 3600));
    let mut ensure = async |bucket: &str, conflict: Conflict, token: &str| {
        let request = v1::EnsureBucketRequest {
            bucket: bucket.into(),
            conflict: conflict.into(),
            ttl_ms: 0,
        };
        kv.ensure_bucket(with_token(request, token)).await
    };
    let denied = error_of(Code::PermissionDenied, "NOT_GRANTED");
    assert_eq!(
        reason_of(&ensure("carts", Conflict::Set, &cart).await.unwrap_err()),
        denied
    );
    ensure("carts", Conflict::Set, &keeper).await.unwrap();
    ensure("carts", Conflict::Set, &cart).await.unwrap();
    for (bucket, conflict) in [("carts", Conflict::Counter), ("tags", Conflict::Siblings)] {
        assert_eq!(
            reason_of(&ensure(bucket, conflict, &cart).await.unwrap_err()),
            denied
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_kind_of_request_on_a_stream_needs_its_grants() {
    use v1::request::Request as Kind;
    let peers = CertificateAuthority::new("peers").unwrap();
    let grants = [
        json!({"serviceAccount": "reader", "read": ["default"]}),
        json!({"serviceAccount": "writer", "write": ["default"]}),
        json!({"serviceAccount": "both", "read": ["default"], "write": ["default"]}),
    ];
    let operator = Operator::new(&[&peers], &grants);
    let cluster = single_tls_node(&operator, &peers).await;
    let anonymous = operator.credentials("nobody", &[&peers], None, "");
    let mut kv = KeyValueClient::new(channel(cluster.node(0).client, Some(&anonymous)));
    let get = v1::GetRequest {
        key: "key".into(),
        ..v1::GetRequest::default()
    };
    let put = Some(v1::PutRequest {
        key: "key".into(),
        ..v1::PutRequest::default()
    });
    let overwrite = v1::OverwriteRequest {
        put: put.clone(),
        ..v1::OverwriteRequest::default()
    };
    let touch = v1::GetAndTouchRequest {
        get: Some(get.clone()),
        ttl_ms: 60_000,
        ..v1::GetAndTouchRequest::default()
    };
    let (update, delete) = (
        Some(v1::UpdateRequest::default()),
        Some(v1::DeleteRequest::default()),
    );
    for (kind, allowed) in [
        (Kind::GetLinearizable(get), "reader"),
        (Kind::Overwrite(overwrite), "writer"),
        (Kind::GetAndTouch(touch), "both"),
        (Kind::PutIf(v1::PutIfRequest { put }), "both"),
        (Kind::UpdateIf(v1::UpdateIfRequest { update }), "both"),
        (Kind::DeleteIf(v1::DeleteIfRequest { delete }), "both"),
    ] {
        for account in ["reader", "writer", "both"] {
            let requests = vec![v1::Request {
                request: Some(kind.clone()),
                ..v1::Request::default()
            }];
            let stream = futures::stream::iter([v1::Requests { requests }]);
            let responses = kv.serve(with_token(stream, &operator.token(account, 3600))).await;
            let mut message = responses.unwrap().into_inner().message().await.unwrap().unwrap();
            let response = message.responses.remove(0).response.unwrap();
            let is_denied =
                matches!(&response, v1::response::Response::Error(error) if error.reason == "NOT_GRANTED");
            assert_eq!(
                is_denied,
                account != allowed && account != "both",
                "{account}, {kind:?}: {response:?}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_request_is_authorized_by_caller_identity_and_current_grants() {
    let peers = CertificateAuthority::new("peers").unwrap();
    let mut operator = Operator::new(
        &[&peers],
        &[
            json!({"serviceAccount": "cart", "read": ["carts", "team-*"], "write": ["carts"]}),
            json!({"serviceAccount": "shop/keeper", "admin": ["carts"]}),
            json!({"serviceAccount": "oncall", "admin": ["*"]}),
        ],
    );
    let cluster = single_tls_node(&operator, &peers).await;
    let anonymous = operator.credentials("nobody", &[&peers], None, "");
    let mut kv = KeyValueClient::new(channel(cluster.node(0).client, Some(&anonymous)));
    let mut admin = AdminClient::new(channel(cluster.node(0).admin, Some(&anonymous)));
    let [cart, keeper, oncall] = ["cart", "keeper", "oncall"].map(|account| operator.token(account, 3600));

    for bucket in ["carts", "team-a"] {
        kv.get(with_token(get(bucket), &cart)).await.unwrap();
    }
    kv.put(with_token(put("carts"), &cart)).await.unwrap();
    let not_granted = error_of(Code::PermissionDenied, "NOT_GRANTED");
    let denied = kv.put(with_token(put("team-a"), &cart)).await.unwrap_err();
    assert_eq!(reason_of(&denied), not_granted);
    assert!(
        denied.message().contains("shop/cart") && denied.message().contains("\"team-a\""),
        "{denied}"
    );
    let outcome: v1::WriteOutcome = detail(&denied, "dynamo.v1.WriteOutcome").unwrap();
    assert_eq!(outcome.state(), v1::write_outcome::State::NotApplied);
    let batch = v1::BatchPutRequest {
        requests: vec![put("carts"), put("orders")],
    };
    let results = kv
        .batch_put(with_token(batch, &cart))
        .await
        .unwrap()
        .into_inner()
        .results;
    let [
        Some(v1::put_result::Result::Response(_)),
        Some(v1::put_result::Result::Error(denied)),
    ] = [&results[0].result, &results[1].result]
    else {
        panic!("{results:?}");
    };
    assert_eq!(denied.reason, "NOT_GRANTED");

    let denied = kv.get(get("carts")).await.unwrap_err();
    assert_eq!(reason_of(&denied), error_of(Code::Unauthenticated, "NO_IDENTITY"));
    let invalid = error_of(Code::Unauthenticated, "INVALID_TOKEN");
    for token in [
        operator.token("cart", -3600),
        cart.replace('.', "x"),
        "x".to_owned(),
    ] {
        let denied = kv.get(with_token(get("carts"), &token)).await.unwrap_err();
        assert_eq!(reason_of(&denied), invalid);
        assert!(!denied.message().contains(&token));
    }

    admin.status(with_token(StatusRequest {}, &oncall)).await.unwrap();
    for token in [&cart, &keeper] {
        let denied = admin
            .status(with_token(StatusRequest {}, token))
            .await
            .unwrap_err();
        assert_eq!(reason_of(&denied), not_granted);
    }
    let set = |name: &str| SetBucketRequest {
        limits: None,
        bucket: Some(Bucket {
            name: name.to_owned(),
            ttl_ms: 3_600_000,
            ..Bucket::default()
        }),
    };
    admin
        .set_bucket(with_token(set("orders"), &oncall))
        .await
        .unwrap();
    admin.set_bucket(with_token(set("carts"), &keeper)).await.unwrap();
    let denied = admin
        .set_bucket(with_token(set("orders"), &keeper))
        .await
        .unwrap_err();
    assert_eq!(reason_of(&denied), not_granted);
    let listed = admin
        .list_buckets(with_token(ListBucketsRequest {}, &keeper))
        .await
        .unwrap()
        .into_inner();
    let names: Vec<_> = listed.buckets.iter().map(|bucket| bucket.name.as_str()).collect();
    assert_eq!(names, ["carts"]);
    bucket_limits::check_tenant(&mut admin, &oncall, &keeper).await;

    // Grants are also enforced on a multiplexed stream that outlives the grant.
    let dir = operator.credentials("cart", &[&peers], None, &cart);
    let carts = client(&cluster, Some(&dir)).await.with_bucket("carts");
    let context = carts.get("key").await.unwrap().context;
    operator.grants.as_array_mut().unwrap().remove(0);
    let mut identity = node_identity(&peers);
    identity.key = node_identity(&peers).key;
    operator.write_node_dir("require", &identity, &[&peers]);
    until("the mismatched private key is rejected", || async {
        let security = cluster.status(0).await.security.unwrap();
        security.rejected.starts_with("tls.key: ")
    })
    .await;
    let context = carts.put("key", "last", &context).await.unwrap().context;
    wait_for_revision(
        &cluster,
        &operator.write_node_dir("require", &node_identity(&peers), &[&peers]),
    )
    .await;
    let denied = carts.put("key", "late", &context).await.unwrap_err();
    assert_eq!(
        (denied.reason(), denied.outcome()),
        ("NOT_GRANTED", Outcome::NotApplied)
    );

    assert!(cluster.metric(0, "dynamo_denied_total", "NOT_GRANTED").await >= 5);
    assert!(
        cluster
            .metric(0, "dynamo_tls_handshakes_total", "port=\"clients\"")
            .await
            > 0
    );
    assert!(
        cluster
            .metric(0, "dynamo_certificate_not_after_seconds", "")
            .await
            > 1 << 32
    );
}
