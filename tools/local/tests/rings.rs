//! Tests with real processes on loopback: starting and stopping a ring, failing nodes and zones, and
//! restarting them.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    path::Path,
    process::{Child, Command, Stdio},
    sync::mpsc::{Receiver, RecvTimeoutError, channel},
    time::{Duration, Instant},
};

use dynamo_client::{Client, Context};
use dynamo_local::{Error, LocalRing, ProcessState, RequestedLayout, Settings};
use dynamo_test_cluster::{
    ProcessCluster, binary, client, http_get, lock_exclusive, reserve_ring_ports, ring_settings, temp_dir,
    wait_for_hint_delivery,
    writers::{Writers, assert_no_lost_writes},
};
use dynamo_test_support::{deadline, eventually, until, until_ok};
use rustix::process::{Pid, Signal, kill_process};

/// Returns a `dynamo-local` command. It finds the workspace's other binaries in its own directory.
fn dynamo_local(args: &[&str]) -> Command {
    let mut command = Command::new(binary("dynamo-local"));
    command.args(args);
    command
}

/// Returns true if the process exists and is not a zombie.
fn is_alive(pid: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    status
        .lines()
        .any(|line| line.starts_with("State:") && !line.contains("Z (zombie)"))
}

fn pids(ring: &LocalRing) -> Vec<u32> {
    let running = ring.nodes().iter().map(|node| match node.process_state() {
        ProcessState::Running { pid } => pid,
        other => panic!("{} is {other:?}", node.member()),
    });
    running.collect()
}

/// Acknowledged writes survive both a clean stop and a crash of all nodes. Only the crash starts new
/// incarnations.
#[tokio::test(flavor = "multi_thread")]
async fn data_survives_clean_restart_and_crash_of_all_nodes() {
    let _exclusive = lock_exclusive().await;
    let dir = temp_dir();
    let settings = ring_settings(dir.path(), 4, 2);
    let mut ring = LocalRing::start(settings.clone()).await.unwrap();
    assert!(ring.created());
    let (ports, first) = (ring.endpoints(), ring.status("node-2").await.unwrap());
    let kv = client(&ring).await;
    for number in 0..200 {
        kv.put(format!("key-{number}"), number.to_string(), &Context::none())
            .await
            .unwrap();
    }
    ring.stop("all").await.unwrap();
    drop((kv, ring));

    let stored_ports = Settings {
        port_base: None,
        ..settings
    };
    let mut ring = LocalRing::start(stored_ports).await.unwrap();
    assert!(!ring.created());
    assert_eq!(ring.endpoints(), ports);
    let second = ring.status("node-2").await.unwrap();
    assert_eq!(second.member_id, first.member_id);
    assert_eq!(
        (second.ring_epoch, second.ring_hash),
        (first.ring_epoch, first.ring_hash)
    );
    assert_eq!(
        second.incarnation_id, first.incarnation_id,
        "a clean stop keeps the incarnation"
    );
    ring.kill("all").await.unwrap();
    ring.start_nodes("all").await.unwrap();
    let third = ring.status("node-2").await.unwrap();
    assert_ne!(
        third.incarnation_id, second.incarnation_id,
        "a crash begins a new incarnation"
    );
    assert_eq!(third.incarnation_generation, second.incarnation_generation + 1);

    let kv = client(&ring).await;
    for number in 0..200 {
        let found = kv.get(format!("key-{number}")).await.unwrap();
        assert_eq!(found.single().unwrap(), &number.to_string());
    }
    ring.stop("all").await.unwrap();
}

/// Keys, values and tokens never appear in logs or metrics, even when nodes fail or reject requests.
#[tokio::test(flavor = "multi_thread")]
async fn keys_values_and_tokens_never_appear_in_logs_or_metrics() {
    const SECRETS: [&str; 3] = ["a-secret-key", "a-secret-value", "a.secret.token"];
    let [key, value, token] = SECRETS;
    let _exclusive = lock_exclusive().await;
    let mut ring = ProcessCluster::start_with(3, 3, |settings| {
        settings.tls = true;
        settings.log_level = "debug".to_owned();
    })
    .await;
    let kv = client(&ring).await;
    let written = kv.put(key, value, &Context::none()).await.unwrap();
    ring.kill("node-3").await.unwrap();
    kv.put(key, value, &written.context).await.unwrap();
    kv.put(key, value, &Context::from_bytes(value)).await.unwrap_err();
    kv.put(key, value.repeat(1 << 20), &written.context)
        .await
        .unwrap_err();
    ring.start_nodes("node-3").await.unwrap();
    wait_for_hint_delivery(&ring).await;

    let foreign_dir = ring.scratch_dir().join("theirs");
    std::fs::create_dir(&foreign_dir).unwrap();
    std::fs::copy(
        ring.credentials().unwrap().join("ca.crt"),
        foreign_dir.join("ca.crt"),
    )
    .unwrap();
    std::fs::write(foreign_dir.join("token"), token).unwrap();
    let unauthorized = Client::builder()
        .endpoints(ring.endpoints())
        .credentials(&foreign_dir);
    let error = unauthorized.build().unwrap().get(key).await.unwrap_err();
    assert_eq!(error.reason(), "INVALID_TOKEN");

    for node in ring.nodes() {
        let log = std::fs::read_to_string(node.log()).unwrap();
        assert!(log.contains("DEBUG"), "{log}");
        for text in [log, http_get(node.addresses().http, "/metrics")] {
            let leaked = text
                .lines()
                .find(|line| SECRETS.iter().any(|secret| line.contains(secret)));
            assert_eq!(leaked, None);
        }
    }
    ring.stop("all").await.unwrap();
}

/// A starting node coordinates reads, and becomes ready, only after a peer has confirmed that its store is
/// not stale or no peer has responded for 3 s.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_ready_once_it_coordinates_reads() {
    let _exclusive = lock_exclusive().await;
    let mut ring = ProcessCluster::start(3, 3).await;
    until("node-1 awaits a peer's confirmation", async || {
        ring.kill("all").await.unwrap();
        ring.launch("node-1").unwrap();
        if until_ok("node-1 responds", || ring.status("node-1"))
            .await
            .confirming
        {
            return true;
        }
        // A node whose store was never confirmed does not wait, and in a new ring confirmations do not count
        // for the first 3 s. Run the full ring for longer than that, then retry.
        ring.start_nodes("all").await.unwrap();
        tokio::time::sleep(Duration::from_secs(5)).await;
        false
    })
    .await;
    ring.ready().await.unwrap();
    assert!(!ring.status("node-1").await.unwrap().confirming);
}

/// Kills a whole zone under load. Quorum reads and writes continue, no acknowledged write is missing during
/// or after the outage, and the ring does not change.
#[tokio::test(flavor = "multi_thread")]
async fn zone_crash_under_load_fails_no_write_and_loses_no_data() {
    let _exclusive = lock_exclusive().await;
    let mut ring = ProcessCluster::start(6, 3).await;
    let epoch = ring.status("node-2").await.unwrap().ring_epoch;
    let kv = client(&ring).await;
    let load = Writers::start(&kv, 4, 50, 1);
    // Let the history collect some writes from before the outage. Their number does not matter.
    tokio::time::sleep(Duration::from_secs(1)).await;
    // Writes acknowledged only by fallback nodes, as can happen during startup, are not guaranteed to survive
    // the loss of the coordinator's zone.
    wait_for_hint_delivery(&ring).await;
    ring.kill("zone-a").await.unwrap();
    let watched = client(&ring).await;
    for number in 0..300 {
        let key = format!("watched-{number}");
        watched.put(&key, "x", &Context::none()).await.unwrap();
        watched.get(&key).await.unwrap();
    }
    let results = load.stop().await;
    let (acked, unknown, not_applied) = results.counts();
    assert_eq!((unknown, not_applied), (0, 0), "{:?}", results.failures);
    assert!(acked > 100, "{acked}");
    assert_no_lost_writes(&kv, &results.history).await;
    ring.start_nodes("zone-a").await.unwrap();
    // Reads may miss a write that used a sloppy quorum until its hint is delivered.
    wait_for_hint_delivery(&ring).await;
    assert_no_lost_writes(&kv, &results.history).await;
    assert_eq!(ring.status("node-1").await.unwrap().ring_epoch, epoch);
    ring.stop("all").await.unwrap();
}

/// A paused node keeps its connections open but does not respond. The other two nodes still form a quorum.
#[tokio::test(flavor = "multi_thread")]
async fn requests_succeed_while_one_node_is_paused() {
    let _exclusive = lock_exclusive().await;
    let mut ring = ProcessCluster::start(3, 3).await;
    let kv = client(&ring).await;
    ring.pause("node-2").unwrap();
    assert!(matches!(
        ring.nodes()[1].process_state(),
        ProcessState::Paused { .. }
    ));
    for number in 0..50 {
        let key = format!("key-{number}");
        kv.put(&key, "x", &Context::none()).await.unwrap();
        kv.get(&key).await.unwrap();
    }
    ring.resume("node-2").unwrap();
    ring.ready().await.unwrap();
    ring.stop("all").await.unwrap();
}

/// Returns the state letter of each thread of a process, such as `T` for stopped.
fn thread_states(pid: u32) -> String {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let stats = threads.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("stat")).ok());
    let state = |stat: String| stat.rsplit_once(") ").unwrap().1.chars().next().unwrap();
    // A thread that was already exiting does not stop.
    stats.map(state).filter(|state| !"XZ".contains(*state)).collect()
}

/// SIGSTOP is delivered asynchronously, so a node could otherwise serve a request after `pause` has returned.
#[tokio::test]
async fn pause_returns_only_when_all_threads_have_stopped() {
    let _exclusive = lock_exclusive().await;
    let mut ring = ProcessCluster::start(1, 1).await;
    let pid = pids(&ring)[0];
    for _ in 0..200 {
        ring.pause("all").unwrap();
        let states = thread_states(pid);
        assert!(
            states.len() > 1 && states.chars().all(|state| state == 'T'),
            "{states}"
        );
        ring.resume("all").unwrap();
    }

    // Pausing also returns for a node that is already paused, or has exited but is not yet reaped.
    ring.pause("all").unwrap();
    ring.pause("all").unwrap();
    kill_process(Pid::from_raw(pid.cast_signed()).unwrap(), Signal::KILL).unwrap();
    eventually("the node has exited", || !is_alive(pid)).await;
    ring.pause("all").unwrap();
    eventually("the exit is reported", || !ring.exited().is_empty()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn usage_and_startup_errors_are_reported() {
    let _exclusive = lock_exclusive().await;
    let dir = temp_dir();
    let mut ring = LocalRing::start(ring_settings(dir.path(), 1, 1)).await.unwrap();
    let error = ring.kill("node-2").await.unwrap_err().to_string();
    assert!(error.contains("there is no node or zone 'node-2'"), "{error}");
    let error = LocalRing::start(ring_settings(dir.path(), 1, 1))
        .await
        .unwrap_err();
    assert!(matches!(error, Error::AlreadyRunning { .. }), "{error}");
    ring.stop("all").await.unwrap();
    drop(ring);

    let mut other = ring_settings(dir.path(), 2, 1);
    let error = LocalRing::start(other.clone()).await.unwrap_err().to_string();
    assert!(error.contains("--nodes 2 (stored: 1)"), "{error}");
    other.layout = RequestedLayout::default();
    other.read_quorum = Some(2);
    let error = LocalRing::start(other.clone()).await.unwrap_err().to_string();
    assert!(error.contains("a read quorum of 2 is invalid"), "{error}");

    // If a node exits at startup, the error includes the end of its log.
    other.read_quorum = None;
    other.durability = Some("perhaps".to_owned());
    let error = LocalRing::start(other).await.unwrap_err();
    assert!(matches!(error, Error::Exited { .. }), "{error}");
    assert!(error.to_string().contains("perhaps"), "{error}");
}

/// Dropping a ring kills its processes.
#[tokio::test(flavor = "multi_thread")]
async fn dropping_ring_kills_its_processes() {
    let _exclusive = lock_exclusive().await;
    let ring = ProcessCluster::start(3, 3).await;
    let pids = pids(&ring);
    assert!(pids.iter().all(|&pid| is_alive(pid)));
    drop(ring);
    assert!(!pids.iter().any(|&pid| is_alive(pid)));
}

/// A `dynamo-local` process, driven through pipes instead of a terminal.
struct Launcher {
    child: Child,
    out: Receiver<String>,
    lines: Vec<String>,
}

impl Launcher {
    fn start(dir: &Path, args: &[&str]) -> Self {
        let dir = dir.to_str().unwrap();
        let mut command = dynamo_local(&[&["--data", dir], args].concat());
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        let (sender, out) = channel();
        std::thread::spawn(move || stdout.lines().try_for_each(|line| sender.send(line.unwrap())));
        Self {
            child,
            out,
            lines: Vec::new(),
        }
    }

    /// Reads one line. Returns false at the end of the output, and panics with `description` at `expiry`.
    fn read_line(&mut self, expiry: Instant, description: &str) -> bool {
        match self
            .out
            .recv_timeout(expiry.saturating_duration_since(Instant::now()))
        {
            Ok(line) => self.lines.push(line),
            Err(RecvTimeoutError::Disconnected) => return false,
            Err(RecvTimeoutError::Timeout) => {
                panic!("timed out waiting for {description:?}: {:#?}", self.lines)
            }
        }
        true
    }

    /// Reads output until a line contains `text`.
    fn wait_for_line(&mut self, text: &str) {
        let expiry = Instant::now() + deadline();
        while !self.lines.last().is_some_and(|line| line.contains(text)) {
            let has_line = self.read_line(expiry, text);
            assert!(has_line, "exited before it printed {text:?}: {:#?}", self.lines);
        }
    }

    /// Reads the remaining output, and returns the exit code.
    fn wait_for_exit(&mut self) -> Option<i32> {
        let expiry = Instant::now() + deadline();
        while self.read_line(expiry, "the exit") {}
        self.child.wait().unwrap().code()
    }

    fn send_line(&mut self, line: &str) {
        writeln!(self.child.stdin.as_mut().unwrap(), "{line}").unwrap();
    }

    /// Returns the nodes' process ids from the banner's table.
    fn nodes(&self) -> Vec<u32> {
        let rows = self.lines.iter().filter(|line| line.starts_with("node-"));
        rows.map(|line| line.split_whitespace().nth(5).unwrap().parse().unwrap())
            .collect()
    }

    fn signal(&self, name: &str) {
        let pid = self.child.id().to_string();
        assert!(
            Command::new("kill")
                .args([name, &pid])
                .status()
                .unwrap()
                .success()
        );
    }
}

/// Ends the launcher after a failed test. Its watchdog then stops the nodes.
impl Drop for Launcher {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// SIGINT (Ctrl-C) and SIGTERM both stop the nodes cleanly, and a second start needs no layout arguments.
#[tokio::test(flavor = "multi_thread")]
async fn sigint_and_sigterm_stop_launcher_and_nodes_cleanly() {
    let _exclusive = lock_exclusive().await;
    let dir = temp_dir();
    let port_base = reserve_ring_ports(1, 4).to_string();
    let first_args = ["--nodes", "4", "--zones", "2", "--port-base", &port_base];
    for (signal, args) in [("-INT", &first_args[..]), ("-TERM", &[])] {
        let mut launcher = Launcher::start(dir.path(), args);
        launcher.wait_for_line("Ctrl-C or SIGTERM stops");
        let nodes = launcher.nodes();
        assert_eq!(nodes.len(), 4);
        launcher.signal(signal);
        assert_eq!(launcher.wait_for_exit(), Some(0));
        assert!(!nodes.iter().any(|&pid| is_alive(pid)));
    }
}

/// Killing `dynamo-local` with SIGKILL leaves no nodes running.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_exit_when_launcher_is_killed() {
    let _exclusive = lock_exclusive().await;
    let dir = temp_dir();
    let mut launcher = Launcher::start(dir.path(), &["--nodes", "3"]);
    launcher.wait_for_line("Ctrl-C or SIGTERM stops");
    let nodes = launcher.nodes();
    assert!(nodes.len() == 3 && nodes.iter().all(|&pid| is_alive(pid)));
    launcher.signal("-KILL");
    launcher.wait_for_exit();
    eventually("the nodes have exited", || {
        !nodes.iter().any(|&pid| is_alive(pid))
    })
    .await;
}

/// The prompt's commands also work through a pipe.
#[tokio::test(flavor = "multi_thread")]
async fn console_kills_and_restarts_a_zone() {
    let _exclusive = lock_exclusive().await;
    let dir = temp_dir();
    let mut launcher = Launcher::start(dir.path(), &["--nodes", "3"]);
    launcher.wait_for_line("Ctrl-C or SIGTERM stops");
    launcher.send_line("dance");
    launcher.wait_for_line("'dance' is not a command here");
    launcher.send_line("kill zone-b");
    launcher.wait_for_line("killed zone-b");
    launcher.send_line("status");
    launcher.wait_for_line("node-2  zone-b  down");
    launcher.send_line("start zone-b");
    launcher.wait_for_line("zone-b runs and serves");
    launcher.send_line("quit");
    assert_eq!(launcher.wait_for_exit(), Some(0));
}

/// Connects to a region with the variables that the banner prints for it.
async fn region_client(launcher: &Launcher, region: &str) -> Client {
    let title = format!("Region {region} ");
    let variable = |name: &str| {
        let mut section = launcher.lines.iter().skip_while(|line| !line.starts_with(&title));
        let prefix = format!("  export {name}=");
        section.find_map(|line| line.strip_prefix(&prefix)).unwrap()
    };
    let builder = Client::builder()
        .endpoints(variable("DYNAMO_ENDPOINT").split(','))
        .credentials(variable("DYNAMO_CREDENTIALS"));
    builder.connect().await.unwrap()
}

/// Waits until `value` is the key's only value, and returns its context.
async fn wait_for_value(client: &Client, key: &str, value: &str) -> Context {
    until_ok(&format!("{key} is {value}"), async || {
        match client.get(key).await {
            Ok(found) if found.values().eq([value]) => Ok(found.context),
            other => Err(format!("{other:?}")),
        }
    })
    .await
}

/// Returns the `regions` object of the web page's overview, from the URL that the banner prints.
fn page_regions(launcher: &Launcher, region: &str) -> serde_json::Value {
    let title = format!("Region {region} ");
    let line = launcher
        .lines
        .iter()
        .find(|line| line.starts_with(&title))
        .unwrap();
    let address = line.split_once("http://").unwrap().1.trim_end_matches('/');
    let overview = http_get(address.parse().unwrap(), "/ui/v1/cluster");
    serde_json::from_str::<serde_json::Value>(&overview).unwrap()["regions"].take()
}

#[tokio::test(flavor = "multi_thread")]
async fn regions_replicate_fail_over_and_stay_linked_after_restart() {
    let _exclusive = lock_exclusive().await;
    let dir = temp_dir();
    let port_base = reserve_ring_ports(2, 3).to_string();
    let args = ["--regions", "2", "--partitions", "16", "--port-base", &port_base];
    let mut launcher = Launcher::start(dir.path(), &args);
    launcher.wait_for_line("2 regions, each with 3 nodes in 3 zones, N=3, Q=16: linked after");
    launcher.wait_for_line("Ctrl-C or SIGTERM stops");
    let page = page_regions(&launcher, "us");
    assert!(page["links"][0]["exchange_age_ms"].is_u64(), "{page}");
    let expected = serde_json::json!({"region": "us", "rejects_reads": false, "removed": [], "links": [{
        "region": "eu", "address": page["links"][0]["address"], "state": "Linked",
        "lag_ms": page["links"][0]["lag_ms"].as_u64().filter(|lag_ms| *lag_ms < 10_000).unwrap(),
        "queued_keys": 0, "partitions_left": 0, "exchange_age_ms": page["links"][0]["exchange_age_ms"],
    }]});
    assert_eq!(page, expected);
    let (eu, us) = (
        region_client(&launcher, "eu").await,
        region_client(&launcher, "us").await,
    );
    eu.put("cart", "milk", &Context::none()).await.unwrap();
    let context = wait_for_value(&us, "cart", "milk").await;

    launcher.send_line("kill eu");
    launcher.wait_for_line("killed eu");
    us.put("cart", "milk,bread", &context).await.unwrap();
    until("the page of us shows the outage", async || {
        let link = &page_regions(&launcher, "us")["links"][0];
        link["state"] == "RegionUnreachable" && link["message"].is_string()
    })
    .await;
    launcher.send_line("status");
    launcher.wait_for_line("eu/node-3  zone-c  down");
    launcher.wait_for_line("us    eu  RegionUnreachable");
    // A region's address does not depend on its first node.
    launcher.send_line("stop us/node-1");
    launcher.send_line("status");
    launcher.wait_for_line("us/node-1  zone-a  down");
    launcher.send_line("start eu");
    launcher.wait_for_line("eu runs and serves");
    wait_for_value(&eu, "cart", "milk,bread").await;
    launcher.send_line("quit");
    assert_eq!(launcher.wait_for_exit(), Some(0));

    // Like the layout, the number of regions is stored.
    let mut launcher = Launcher::start(dir.path(), &[]);
    launcher.wait_for_line("Q=16: linked after");
    launcher.wait_for_line("Ctrl-C or SIGTERM stops");
    let (eu, us) = (
        region_client(&launcher, "eu").await,
        region_client(&launcher, "us").await,
    );
    let context = wait_for_value(&eu, "cart", "milk,bread").await;
    us.put("cart", "eggs", &context).await.unwrap();
    wait_for_value(&eu, "cart", "eggs").await;
    launcher.send_line("quit");
    assert_eq!(launcher.wait_for_exit(), Some(0));
}

/// Simulates the first `make run`, which compiles `dynamoctl` while the ring is running.
#[tokio::test(flavor = "multi_thread")]
async fn ring_starts_before_dynamoctl_is_built() {
    let _exclusive = lock_exclusive().await;
    let (dir, binary_dir) = (temp_dir(), temp_dir());
    let link_binary = |name| {
        std::os::unix::fs::symlink(binary(name), binary_dir.path().join(name)).unwrap();
    };
    link_binary("dynamo-node");
    let args = ["--nodes", "1", "--programs", binary_dir.path().to_str().unwrap()];
    let mut program = Launcher::start(dir.path(), &args);
    program.wait_for_line("Ctrl-C or SIGTERM stops");
    link_binary("dynamoctl");
    program.send_line("tour");
    program.wait_for_line("milk");
    program.wait_for_line("That was the tour.");
    program.send_line("quit");
    assert_eq!(program.wait_for_exit(), Some(0));
}

/// Runs the self-checking tour on rings that tolerate a zone failure, only a node failure, and no failure.
#[tokio::test(flavor = "multi_thread")]
async fn guided_tour_completes_on_different_layouts() {
    let _exclusive = lock_exclusive().await;
    for (args, expected) in [
        (&["--nodes", "6", "--zones", "3"][..], "All of zone-c crashes"),
        (&["--nodes", "4", "--zones", "2"], "node-4 crashes"),
        (&["--nodes", "1"], "cannot tolerate a node failure"),
    ] {
        let output = dynamo_local(&[&["--temporary", "--tour"], args].concat())
            .output()
            .unwrap();
        let out = String::from_utf8_lossy(&output.stdout);
        let transcript = format!(
            "{args:?} {}\n{out}\n{}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
        );
        assert!(output.status.success(), "{transcript}");
        for text in [expected, "milk,bread,eggs", "That was the tour."] {
            assert!(out.contains(text), "{transcript}");
        }
    }
}

/// A command after `--` receives the ring's addresses, and `dynamo-local` exits with the command's exit code.
#[tokio::test(flavor = "multi_thread")]
async fn command_receives_ring_addresses_and_sets_exit_code() {
    let _exclusive = lock_exclusive().await;
    let script = "test -n \"$DYNAMO_ENDPOINT\" -a -n \"$DYNAMO_ADMIN\" && exit 7";
    let status = dynamo_local(&["--temporary", "--nodes", "1", "--", "sh", "-c", script])
        .status()
        .unwrap();
    assert_eq!(status.code(), Some(7));
}

/// On Linux all of 127.0.0.0/8 is local, but a socket bound to 127.0.0.1 is not reachable at 127.0.0.2.
#[tokio::test]
async fn expose_opens_all_ports_to_other_addresses_except_peer_port() {
    let _exclusive = lock_exclusive().await;
    for expose in [false, true] {
        let ring = ProcessCluster::start_with(1, 1, |settings| settings.expose = expose).await;
        let addresses = ring.nodes()[0].addresses();
        let listens = [addresses.client, addresses.admin, addresses.http, addresses.peer]
            .map(|address| std::net::TcpStream::connect(("127.0.0.2", address.port())).is_ok());
        assert_eq!(listens, [expose, expose, expose, false]);
    }
}
