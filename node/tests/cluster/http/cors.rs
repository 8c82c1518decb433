//! Cross-origin requests, on the wire and in a real browser.

use std::{process::Stdio, sync::OnceLock};

use axum::{Router, response::Html};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    net::TcpListener,
    process::{Child, ChildStdout, Command},
    time::timeout,
};

use super::{send, single_node};
use crate::harness::{Cluster, ClusterSpec, deadline};

const PREFLIGHT: &str = "OPTIONS /v1/carts/alice\naccess-control-request-method: PUT";
const ALLOW_ORIGIN: &str = "access-control-allow-origin";

#[tokio::test(flavor = "multi_thread")]
async fn cors_is_off_by_default() {
    let (_cluster, address) = single_node().await;
    let response = send(address, &format!("{PREFLIGHT}\norigin: https://app.example"), "").await;
    assert_eq!(response.status_and_reason(), (403, "FOREIGN_SITE"));
    assert_eq!((response.header(ALLOW_ORIGIN), response.header("vary")), ("", ""));
}

#[tokio::test(flavor = "multi_thread")]
async fn cors_headers_go_only_to_listed_origins_and_the_host_check_still_applies() {
    let shape = ClusterSpec {
        configure_node: |_, config| config.cors.allowed_origins = vec!["https://app.example".to_owned()],
        ..ClusterSpec::fast(1, 0).with_factor(1)
    };
    let cluster = Cluster::start(shape).await;
    let address = cluster.node(0).client;
    let listed = "origin: https://app.example\nsec-fetch-site: cross-site";
    let get = "GET /v1/carts/alice";
    for (request, status, allowed) in [
        (format!("{PREFLIGHT}\n{listed}"), 204, "https://app.example"),
        (format!("{get}\n{listed}"), 404, "https://app.example"),
        (
            format!("OPTIONS /v1/carts/alice\n{listed}"),
            405,
            "https://app.example",
        ),
        (
            format!("{get}\n{listed}\nhost: elsewhere.example"),
            403,
            "https://app.example",
        ),
        (format!("{PREFLIGHT}\norigin: http://app.example"), 403, ""),
        (format!("{get}\norigin: null"), 403, ""),
        (format!("{get}\nsec-fetch-site: cross-site"), 403, ""),
        (get.to_owned(), 404, ""),
    ] {
        let response = send(address, &request, "").await;
        assert_eq!(
            (response.status, response.header(ALLOW_ORIGIN)),
            (status, allowed),
            "{request}"
        );
        assert!(response.head.contains("\nvary: origin"), "{response:?}");
    }
}

/// A headless Chromium, controlled through `evaluate.mjs`. It exits when its input is closed.
struct Chromium {
    process: Child,
    results: Lines<BufReader<ChildStdout>>,
}

impl Chromium {
    fn start() -> Self {
        let mut process = Command::new("node")
            .arg(concat!(
                env!("CARGO_MANIFEST_DIR"),
                "/tests/cluster/http/evaluate.mjs"
            ))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap_or_else(|error| panic!("cannot start Node.js ({error}); run `scripts/setup unit`"));
        let results = BufReader::new(process.stdout.take().unwrap()).lines();
        Self { process, results }
    }

    /// Calls `open` with a URL, or `evaluate` or `until` with a JavaScript expression.
    async fn call(&mut self, method: &str, argument: &str) -> Value {
        let line = format!("{}\n", json!([method, argument]));
        self.process
            .stdin
            .as_mut()
            .unwrap()
            .write_all(line.as_bytes())
            .await
            .unwrap();
        let result = timeout(deadline(), self.results.next_line())
            .await
            .unwrap()
            .unwrap();
        serde_json::from_str(&result.unwrap_or_else(|| panic!("the browser failed at {argument}"))).unwrap()
    }
}

const PAGE: &str = "<!doctype html><script>
  const events = [];
  let source, response;
  function watch(url) {
    source = new EventSource(url);
    source.addEventListener('changed', (event) => events.push(JSON.parse(event.data).values.join()));
    source.addEventListener('end', (event) => events.push(JSON.parse(event.data).reason));
  }
  async function send(url, options) {
    try {
      response = await fetch(url, options);
      return [response.status, response.headers.get('dynamo-reason') ?? await response.text()];
    } catch (error) {
      return error.name;
    }
  }
</script>";

#[tokio::test(flavor = "multi_thread")]
async fn browser_uses_fetch_and_event_source_from_a_listed_origin_only() {
    static LISTED_ORIGIN: OnceLock<String> = OnceLock::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(axum::serve(listener, Router::new().fallback(async || Html(PAGE))).into_future());
    let origin = LISTED_ORIGIN.get_or_init(|| format!("http://localhost:{port}"));
    let shape = ClusterSpec {
        configure_node: |_, config| config.cors.allowed_origins.extend(LISTED_ORIGIN.get().cloned()),
        ..ClusterSpec::fast(1, 0).with_factor(1)
    };
    let cluster = Cluster::unassigned(shape).await;
    let address = cluster.node(0).client;
    let (flag, counter) = (
        format!("http://{address}/v1/flags/sale"),
        format!("http://{address}/v1/visits/home"),
    );
    let mut browser = Chromium::start();
    browser.call("open", &format!("{origin}/")).await;

    // The node has no ring yet. The same EventSource must recover once it has.
    browser.call("evaluate", &format!("watch('{flag}?watch')")).await;
    browser.call("until", "events.includes('NOT_READY')").await;
    cluster.form(cluster.bootstrap_request()).await;
    send(address, "PUT /v1/visits?conflict=counter", "").await;

    let put = "method: 'PUT', body: 'on'";
    let if_match =
        "'If-Match': response.headers.get('etag'), 'Idempotency-Key': 'k', Authorization: 'Bearer t'";
    for (arguments, expected) in [
        (format!("'{flag}'"), json!([404, "KEY_NOT_FOUND"])),
        (
            format!("'{flag}', {{ method: 'PUT', body: 'off' }}"),
            json!([204, ""]),
        ),
        (
            format!("'{flag}', {{ credentials: 'include' }}"),
            json!([200, "off"]),
        ),
        (
            format!("'{flag}', {{ {put}, headers: {{ {if_match} }} }}"),
            json!([204, ""]),
        ),
        (
            format!("'{flag}', {{ {put}, headers: {{ 'If-None-Match': '*' }} }}"),
            json!([412, "CONDITION_FAILED"]),
        ),
        (
            format!("'{flag}?tll=1', {{ {put} }}"),
            json!([400, "INVALID_ARGUMENT"]),
        ),
        (format!("'{flag}-2', {{ method: 'DELETE' }}"), json!([204, ""])),
        (
            format!("'{counter}?add=1', {{ method: 'POST', body: '' }}"),
            json!([200, "1\n"]),
        ),
    ] {
        assert_eq!(
            browser.call("evaluate", &format!("send({arguments})")).await,
            expected,
            "{arguments}"
        );
    }
    browser.call("until", "events.at(-1) === 'on'").await;

    // The same page at an origin that is not listed.
    browser.call("open", &format!("http://127.0.0.1:{port}/")).await;
    for arguments in [
        format!("'{flag}'"),
        format!("'{flag}', {{ method: 'DELETE' }}"),
        format!("'{counter}?add=1', {{ method: 'POST' }}"),
        format!("'{counter}?add=1', {{ method: 'POST', mode: 'no-cors' }}"),
    ] {
        assert_eq!(
            browser.call("evaluate", &format!("send({arguments})")).await,
            "TypeError",
            "{arguments}"
        );
    }
    browser.call("evaluate", &format!("watch('{flag}?watch')")).await;
    browser
        .call("until", "source.readyState === EventSource.CLOSED")
        .await;
    assert_eq!(browser.call("evaluate", "events").await, json!([]));
    assert_eq!(
        send(address, "GET /v1/flags/sale", "").await.status_and_body(),
        (200, "on")
    );
    assert_eq!(
        send(address, "GET /v1/visits/home", "").await.status_and_body(),
        (200, "1")
    );
    assert!(browser.process.wait().await.unwrap().success());
}
