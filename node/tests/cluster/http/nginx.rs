//! Runs real nginx in front of real nodes, with the configuration that `docs/http.md` recommends.

use std::{fs, path::Path};

use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::UnixStream,
    process::{Child, Command},
    time::timeout,
};

use super::{
    HttpResponse,
    conformance::{LONG_KEYS, fill_long_bucket},
    send_on,
};
use crate::harness::{Cluster, ClusterSpec, deadline, until};

const MANUAL: &str = include_str!("../../../../docs/http.md");

struct Nginx {
    _process: Child,
    dir: TempDir,
}

impl Nginx {
    /// Starts nginx with the documented configuration. Only the addresses are replaced. `upstreams` are the
    /// indexes of the nodes that take the places of the three documented servers.
    async fn start(cluster: &Cluster, upstreams: [usize; 3]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().display();
        let (_, block) = MANUAL.split_once("```nginx\n").unwrap();
        let mut documented = block.split_once("```").unwrap().0.to_owned();
        let mut replace = |from: &str, to: &str| {
            assert!(
                documented.contains(from),
                "docs/http.md no longer contains {from}"
            );
            documented = documented.replace(from, to);
        };
        replace("127.0.0.1:8080", &format!("unix:{path}/socket"));
        for (position, node) in upstreams.into_iter().enumerate() {
            replace(
                &format!("10.0.0.{}:7700", position + 1),
                &cluster.node(node).client.to_string(),
            );
        }
        let temp_paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|module| format!("{module}_temp_path {path}/{module};"))
            .concat();
        // Without temporary files, a client that stops reading also pauses the node's response.
        let config = format!(
            "daemon off; master_process off; pid {path}/pid; events {{}}
             http {{ access_log off; proxy_max_temp_file_size 0; {temp_paths}\n{documented} }}"
        );
        fs::write(dir.path().join("nginx.conf"), config).unwrap();
        // Debian installs nginx outside the PATH of ordinary users.
        let binary = Some("/usr/sbin/nginx").filter(|binary| Path::new(binary).exists());
        let mut process = Command::new(binary.unwrap_or("nginx"))
            .args([
                "-e",
                &format!("{path}/error.log"),
                "-c",
                &format!("{path}/nginx.conf"),
            ])
            .kill_on_drop(true)
            .spawn()
            .unwrap_or_else(|error| panic!("cannot start nginx ({error}); `scripts/setup unit` installs it"));
        let socket = &dir.path().join("socket");
        until("nginx listens", || {
            let exited = process.try_wait().unwrap();
            assert!(
                exited.is_none(),
                "{:?}",
                fs::read_to_string(dir.path().join("error.log"))
            );
            async move { UnixStream::connect(socket).await.is_ok() }
        })
        .await;
        Self {
            _process: process,
            dir,
        }
    }

    async fn connect(&self) -> UnixStream {
        UnixStream::connect(self.dir.path().join("socket")).await.unwrap()
    }

    async fn send(&self, request: &str, body: &str) -> HttpResponse {
        send_on(self.connect().await, request, body.as_bytes()).await
    }

    /// Sends a GET and returns the connection once the status 200 has arrived.
    async fn stream(&self, path: &str) -> BufReader<UnixStream> {
        let mut stream = BufReader::new(self.connect().await);
        let request = format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        assert_eq!(read_until(&mut stream, "HTTP/").await, "HTTP/1.1 200 OK\r\n");
        stream
    }
}

/// Returns the next line that contains `text`.
async fn read_until(stream: &mut BufReader<UnixStream>, text: &str) -> String {
    let search = async {
        loop {
            let mut line = String::new();
            assert!(
                stream.read_line(&mut line).await.unwrap() > 0,
                "the response ended before {text}"
            );
            if line.contains(text) {
                return line;
            }
        }
    };
    timeout(deadline(), search).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn documented_nginx_preserves_keys_values_conditions_and_guards() {
    let cluster = Cluster::start(ClusterSpec::fast(3, 0)).await;
    let nginx = Nginx::start(&cluster, [0, 1, 2]).await;
    let longest = "%FF".repeat(4096);
    let mut keys = [
        "img/logo",
        "img//logo",
        "/a/",
        "%2541",
        "a%20b%2B%3F",
        "%2E",
        "%2E%2E",
        "a%2F..%2Fb",
        &longest,
    ];
    for key in keys {
        assert_eq!(
            nginx.send(&format!("PUT /v1/files/{key}"), key).await.status,
            204,
            "{key}"
        );
    }
    let listing = nginx.send("GET /v1/files", "").await;
    let mut listed: Vec<&str> = listing.status_and_body().1.lines().collect();
    listed.sort_unstable();
    keys.sort_unstable();
    assert_eq!(listed, keys);
    for key in listed {
        assert_eq!(
            nginx
                .send(&format!("GET /v1/files/{key}"), "")
                .await
                .status_and_body(),
            (200, key)
        );
    }
    // A page token contains the last key.
    nginx
        .send(&format!("PUT /v1/files/{}%FE", "%FF".repeat(4095)), "")
        .await;
    let page = nginx.send("GET /v1/files?limit=1&prefix=%FF", "").await;
    assert!(page.header("dynamo-after").len() > 4096, "{page:?}");

    let largest = "x".repeat(1 << 20);
    let created = nginx
        .send("PUT /v1/files/large\nif-none-match: *", &largest)
        .await;
    assert!(nginx.send("GET /v1/files/large", "").await.status_and_body() == (200, &largest));
    let etag = created.header("ETag");
    assert_eq!(
        nginx
            .send(&format!("GET /v1/files/large\nif-none-match: {etag}"), "")
            .await
            .status,
        304
    );
    for status in [204, 412] {
        assert_eq!(
            nginx
                .send(&format!("PUT /v1/files/large\nif-match: {etag}"), "")
                .await
                .status,
            status
        );
    }

    let own = "GET /v1/files/large\nhost: localhost:8080\norigin: http://localhost:8080";
    assert_eq!(nginx.send(own, "").await.status, 200);
    let foreign = nginx
        .send("GET /v1/files/large\norigin: https://elsewhere.example", "")
        .await;
    assert_eq!(foreign.status_and_reason(), (403, "FOREIGN_SITE"));
    let rebound = nginx
        .send("GET /v1/files/large\nhost: elsewhere.example", "")
        .await;
    assert_eq!(rebound.status_and_reason(), (403, "UNKNOWN_HOST"));
}

#[tokio::test(flavor = "multi_thread")]
async fn documented_nginx_streams_watches_and_survives_node_failures() {
    let mut cluster = Cluster::start(ClusterSpec::fast(3, 0)).await;
    let nginx = Nginx::start(&cluster, [0, 1, 2]).await;
    let mut events = nginx.stream("/v1/flags/sale?watch").await;
    read_until(&mut events, "event: ready").await;
    nginx.send("PUT /v1/flags/sale", "on").await;
    read_until(&mut events, r#""values":["on"]"#).await;
    drop(events);

    cluster.stop_node(2).await;
    for _ in 0..3 {
        assert_eq!(
            nginx.send("GET /v1/flags/sale", "").await.status_and_body(),
            (200, "on")
        );
    }
    cluster.stop_node(1).await;
    cluster.stop_node(0).await;
    assert_eq!(nginx.send("GET /v1/flags/sale", "").await.status, 502);
    let ended = nginx
        .send("GET /v1/flags/sale.html?watch\naccept: text/event-stream", "")
        .await;
    assert_eq!(
        (ended.status, ended.header("Content-Type")),
        (200, "text/event-stream")
    );
    assert!(ended.body.starts_with(b"event: end\ndata: {") && ended.body.ends_with(b"}\n\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn documented_nginx_does_not_complete_a_failed_listing() {
    let shape = ClusterSpec {
        partitions: 64,
        ..ClusterSpec::fast(3, 0)
    };
    let mut cluster = Cluster::start(shape).await;
    fill_long_bucket(&cluster).await;
    let nginx = Nginx::start(&cluster, [0, 0, 0]).await;
    // Returns the number of lines that are not part of the chunked framing, and whether the last chunk came.
    let finish = async |mut stream: BufReader<UnixStream>| {
        let mut text = String::new();
        timeout(deadline(), stream.read_to_string(&mut text))
            .await
            .unwrap()
            .unwrap();
        let keys = text.matches('\n').count() - text.matches("\r\n").count();
        (keys, text.ends_with("\r\n0\r\n\r\n"))
    };
    assert_eq!(finish(nginx.stream("/v1/long").await).await, (LONG_KEYS, true));
    let interrupted = nginx.stream("/v1/long").await;
    cluster.stop_node(1).await;
    cluster.stop_node(2).await;
    let (keys, is_complete) = finish(interrupted).await;
    assert!(
        keys < LONG_KEYS && !is_complete,
        "{keys} keys, complete: {is_complete}"
    );
}
