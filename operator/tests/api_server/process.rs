//! Runs the operator as a process with the permissions of the chart's ServiceAccount. It waits for its CRD,
//! acquires the leader lease, hands it over, and exits on SIGTERM.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    path::Path,
    process::{Child, Command, ExitStatus, Stdio},
    sync::mpsc::{Receiver, channel},
    time::{Duration, Instant},
};

use dynamo_operator::crd::DynamoCluster;
use dynamo_operator_sim::world::ready_reason;
use dynamo_test_support::{deadline, until, until_ok};
use k8s_openapi::api::coordination::v1::Lease;
use kube::{
    Api,
    api::{Patch, PatchParams},
};
use serde_json::{Value, json};

use super::server::Server;

struct Process {
    child: Child,
    lines: Receiver<String>,
    http: SocketAddr,
}

impl Process {
    fn start(kubeconfig: &Path, name: &str) -> Self {
        let mut child = Command::new(std::env::var_os("CARGO_BIN_EXE_dynamo-operator").unwrap())
            .args([
                "run",
                "--http-listen",
                "127.0.0.1:0",
                "--lease-namespace",
                "dynamo-system",
                "--lease-duration-s",
                "6",
            ])
            .args(["--identity", name])
            .env("KUBECONFIG", kubeconfig)
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let (sender, lines) = channel();
        let stderr = BufReader::new(child.stderr.take().unwrap());
        std::thread::spawn(move || {
            stderr
                .lines()
                .map_while(Result::ok)
                .try_for_each(|line| sender.send(line))
        });
        let mut process = Self {
            child,
            lines,
            http: SocketAddr::from(([127, 0, 0, 1], 0)),
        };
        let line = process.wait_for_log("listening");
        process.http = line["http"].as_str().unwrap().parse().unwrap();
        process
    }

    /// Waits for the next log line with this message.
    fn wait_for_log(&self, message: &str) -> Value {
        let deadline = Instant::now() + deadline();
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let line = self
                .lines
                .recv_timeout(remaining)
                .unwrap_or_else(|_| panic!("no log line {message:?}"));
            let line: Value = serde_json::from_str(&line).unwrap_or_else(|_| panic!("not JSON: {line}"));
            if line["message"] == message {
                return line;
            }
        }
    }

    fn get(&self, path: &str) -> String {
        let mut stream = TcpStream::connect(self.http).unwrap();
        write!(stream, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
        let mut text = String::new();
        stream.read_to_string(&mut text).unwrap();
        text
    }

    async fn wait_for_response(&self, path: &str, part: &str) {
        until_ok(&format!("{path} returns {part:?}"), async || {
            let response = self.get(path);
            if response.contains(part) {
                Ok(())
            } else {
                Err(response)
            }
        })
        .await;
    }

    fn signal(&self, option: &str) {
        let pid = self.child.id().to_string();
        assert!(
            Command::new("kill")
                .args([option, &pid])
                .status()
                .unwrap()
                .success()
        );
    }

    /// Sends SIGTERM and waits for the exit. Kubernetes would kill the process after 30 s.
    async fn terminate(&mut self) -> ExitStatus {
        self.signal("-TERM");
        let start_time = Instant::now();
        let status = until_ok("the operator exits", async || {
            self.child.try_wait().unwrap().ok_or("running")
        })
        .await;
        assert!(
            start_time.elapsed().as_secs() < 30,
            "Kubernetes would have killed the operator"
        );
        status
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[tokio::test]
async fn operator_waits_for_crd_acquires_lease_and_releases_it_on_sigterm() {
    let server = Server::start();
    server.wait_until_ready().await;
    server.install_rbac().await;
    let kubeconfig = server.operator_kubeconfig().await;
    let mut one = Process::start(&kubeconfig, "one");
    one.wait_for_response("/readyz", "WaitingForCRD: install crds/dynamoclusters.yaml")
        .await;
    assert!(
        one.get("/livez").starts_with("HTTP/1.0 200"),
        "the operator must stay live while its CRD is missing"
    );

    // Install only one CRD, as after an upgrade that omitted the new ones. Only the controllers of the
    // missing CRDs wait.
    server.install_crds(&["dynamoclusters"]).await;
    server.add_k8s_nodes(&["a"]).await;
    one.wait_for_response("/readyz", "200 OK").await;
    one.wait_for_log("leading");
    one.wait_for_response("/metrics", "dynamo_operator_leader 1")
        .await;

    one.signal("-HUP");
    one.wait_for_log("SIGHUP: ignored; restart the process to change its settings");

    // The running controller reconciles a new cluster automatically.
    let clusters = Api::<DynamoCluster>::namespaced(server.client(), "default");
    let cluster = json!({
        "apiVersion": "dynamo.rs/v1alpha1", "kind": "DynamoCluster", "metadata": {"name": "demo"},
        "spec": {"zones": [{"name": "a"}]},
    });
    clusters
        .patch("demo", &PatchParams::apply("test"), &Patch::Apply(cluster))
        .await
        .unwrap();
    let has_status = async || {
        let status = clusters.get("demo").await.unwrap().status;
        status.is_some_and(|status| ready_reason(&status) == "WaitingForPods")
    };
    let first_status = tokio::time::timeout(Duration::from_secs(30), until("the first status", has_status));
    first_status.await.expect("the new cluster is reconciled");
    one.wait_for_response("/metrics", "dynamo_operator_reconcile_duration_seconds_count")
        .await;

    // The standby starts late, because it takes over whenever a busy machine delays a renewal of the lease.
    let mut two = Process::start(&kubeconfig, "two");
    two.wait_for_log("waiting for the lease");
    assert!(two.get("/readyz").contains("200 OK"), "a standby is ready");
    assert!(two.get("/metrics").contains("dynamo_operator_leader 0"));

    // On SIGTERM the operator exits cleanly and releases the lease immediately.
    assert!(one.terminate().await.success());
    two.wait_for_log("leading");
    let leases = Api::<Lease>::namespaced(server.client(), "dynamo-system");
    let holder = leases
        .get("dynamo-operator")
        .await
        .unwrap()
        .spec
        .unwrap()
        .holder_identity;
    assert_eq!(holder.as_deref(), Some("two"));
    assert!(two.terminate().await.success());
}
