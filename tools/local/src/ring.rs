//! [`LocalRing`] starts the node processes, forms a ring from them, and kills, stops, pauses and restarts
//! nodes and zones.

mod bootstrap;

mod region;

use std::{num::NonZero, path::Path, process::ExitStatus, time::Duration};

use dynamo_proto::admin::{StatusResponse, admin_client::AdminClient};
use rustix::process::Signal;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

use self::region::LocalRegion;
pub(crate) use self::region::RegionSlot;
use crate::{
    admin::{self, AdminTarget},
    directory::{Description, Directory},
    error::Error,
    layout::Layout,
    node::Node,
    ports::{PORTS_USED, PORTS_USED_IN_REGION, PortBlock},
    process::{Process, StartOptions, log_path, log_tail},
    settings::{NetworkLocation, Settings},
    tls::TlsFiles,
    watchdog::Watchdog,
};

/// Interval between readiness checks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time between SIGTERM and SIGKILL. Longer than the nodes' own 20 s shutdown grace period.
const STOP_TIMEOUT: Duration = Duration::from_secs(25);
/// Number of seeds per node. The seeds are the lowest-numbered other nodes, because node 1 bootstraps the
/// ring.
const SEEDS: usize = 2;

/// The state of the local ring's nodes that a start waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WaitCondition {
    /// Every running node serves requests.
    Serving,
    /// Every node serves requests and reaches all its peers.
    Connected,
}

/// A ring of child processes. Dropping it kills them.
#[derive(Debug)]
pub struct LocalRing {
    settings: Settings,
    directory: Directory,
    description: Description,
    created: bool,
    ports: PortBlock,
    tls_files: Option<TlsFiles>,
    region: Option<LocalRegion>,
    // Declared before `watchdog`, so that the children are dropped first.
    nodes: Vec<Node>,
    watchdog: Watchdog,
}

impl LocalRing {
    /// Starts all nodes of the stored ring, or of a new ring, and waits until they are ready and reach each
    /// other.
    ///
    /// # Errors
    /// If the layout is invalid, the directory or the ports are unavailable, or a node exits or does not
    /// become ready in time. No process is left running, and existing data is kept.
    pub async fn start(settings: Settings) -> Result<Self, Error> {
        let mut ring = Self::prepare(settings, None).await?;
        ring.launch_and_connect().await?;
        Ok(ring)
    }

    /// Locks the ring's directory, reserves its ports and writes its TLS files. Starts no node.
    pub(crate) async fn prepare(settings: Settings, slot: Option<RegionSlot>) -> Result<Self, Error> {
        if !Directory::has_ring(&settings.dir) {
            // Validate before creating anything, so that an invalid layout leaves no directory behind.
            settings.layout.to_layout()?;
        }
        let directory = Directory::open(&settings.dir)?;
        let (mut description, created) = directory.load_or_create(settings.layout)?;
        let layout = description.layout;
        for (kind, quorum) in [("read", settings.read_quorum), ("write", settings.write_quorum)] {
            quorum.map_or(Ok(()), |quorum| layout.check_quorum(kind, quorum))?;
        }
        let ports_used = slot.map_or(PORTS_USED, |_| PORTS_USED_IN_REGION);
        let ports = match settings.port_base.or(description.port_base) {
            Some(base) => PortBlock::reserve(
                base,
                layout.nodes,
                ports_used,
                "another base port, such as --port-base 9000 (make run: PORT=9000)",
            )?,
            None => PortBlock::find(layout.nodes, ports_used)?,
        };
        description.port_base = Some(ports.base());
        directory.save(&description)?;
        let members = layout.members().into_iter().enumerate();
        let nodes = members.map(|(index, planned)| {
            let location = settings
                .locations
                .get(index)
                .unwrap_or(&NetworkLocation::LOOPBACK)
                .clone();
            Node {
                dir: directory.member_dir(&planned.member),
                member: planned.member,
                zone: planned.zone,
                addresses: ports.addresses(index, location.ip),
                location,
                process: None,
            }
        });
        let nodes: Vec<Node> = nodes.collect();
        let tls_files = settings
            .tls
            .then(|| TlsFiles::write(directory.path(), &endpoints(&nodes).join(",")));
        let region = match slot {
            Some(slot) => Some(LocalRegion::start(slot, &ports, &nodes).await?),
            None => None,
        };
        let watchdog = Watchdog::start()?;
        Ok(Self {
            settings,
            directory,
            description,
            created,
            ports,
            tls_files: tls_files.transpose()?,
            region,
            nodes,
            watchdog,
        })
    }

    /// Starts all nodes, and waits until they are ready and reach each other.
    pub(crate) async fn launch_and_connect(&mut self) -> Result<(), Error> {
        self.launch("all")?;
        // A peer that was contacted before it listened counts as unreachable until the next probe. Wait for
        // that probe, or the first writes would go to fallback nodes.
        self.wait(WaitCondition::Connected).await
    }

    /// Returns the nodes, ordered by number.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Returns the ring's layout.
    pub fn layout(&self) -> Layout {
        self.description.layout
    }

    /// Returns the absolute path of the directory for data and logs.
    pub fn dir(&self) -> &Path {
        self.directory.path()
    }

    /// Returns true if this start created the ring, and false if it reused a stored ring.
    pub fn created(&self) -> bool {
        self.created
    }

    /// Returns the first port of the ring's port block.
    pub fn port_base(&self) -> u16 {
        self.ports.base()
    }

    /// Returns the default quorums (R, W).
    pub fn quorums(&self) -> (u32, u32) {
        let majority = self.layout().majority();
        let Settings {
            read_quorum,
            write_quorum,
            ..
        } = &self.settings;
        (read_quorum.unwrap_or(majority), write_quorum.unwrap_or(majority))
    }

    /// Returns the larger of the default R and W.
    pub fn quorum(&self) -> u32 {
        let (r, w) = self.quorums();
        r.max(w)
    }

    /// Returns the `host:port` address of every node's client port.
    pub fn endpoints(&self) -> Vec<String> {
        endpoints(&self.nodes)
    }

    /// Returns the directory with the user's client credentials, or `None` without TLS.
    pub fn credentials(&self) -> Option<&Path> {
        self.tls_files.as_ref().map(|tls_files| tls_files.user.as_path())
    }

    /// Connects to a node's admin port, for RPCs that `LocalRing` has no method for.
    ///
    /// # Errors
    /// A human-readable message if the node is unreachable.
    pub async fn admin(&self, node: &Node) -> Result<AdminClient<Channel>, String> {
        admin::connect(self.admin_target(node)).await
    }

    /// Returns a node's admin address with the user's credentials.
    fn admin_target(&self, node: &Node) -> AdminTarget<'_> {
        AdminTarget {
            admin: node.addresses.admin,
            credentials: self.tls_files.as_ref().map(|tls_files| &tls_files.credentials),
        }
    }

    /// Starts the nodes in `target` (a node, a zone, or `all`) that are not running. Use [`LocalRing::ready`]
    /// to wait for them.
    ///
    /// # Errors
    /// If there is no such node or zone, or a process cannot be started.
    pub fn launch(&mut self, target: &str) -> Result<(), Error> {
        for index in self.resolve(target)? {
            self.remove_if_exited(index);
            if self.nodes[index].process.is_none() {
                self.launch_node(index)?;
            }
        }
        Ok(())
    }

    /// Calls [`LocalRing::launch`], then waits until every running node serves requests.
    ///
    /// # Errors
    /// As [`LocalRing::launch`] and [`LocalRing::ready`].
    pub async fn start_nodes(&mut self, target: &str) -> Result<(), Error> {
        self.launch(target)?;
        self.ready().await
    }

    /// Kills the nodes in `target` with SIGKILL, so they neither shut down cleanly nor flush.
    ///
    /// # Errors
    /// If there is no such node or zone, or a process cannot be killed.
    pub async fn kill(&mut self, target: &str) -> Result<(), Error> {
        let targets = self.resolve(target)?;
        // Signal all nodes before waiting for any, so that they fail simultaneously, as in a zone outage.
        for &index in &targets {
            self.signal_node(index, Signal::KILL)?;
        }
        for index in targets {
            let node = &mut self.nodes[index];
            if let Some(process) = &mut node.process {
                process
                    .kill()
                    .await
                    .map_err(Error::process("kill", &node.member))?;
            }
            self.remove_if_exited(index);
        }
        Ok(())
    }

    /// Sends SIGTERM to all nodes in `target` at once and waits until they have exited.
    ///
    /// # Errors
    /// If there is no such node or zone, or a node exits with a non-zero status or has to be killed after 25
    /// s. In the last two cases all the nodes have still exited.
    pub async fn stop(&mut self, target: &str) -> Result<(), Error> {
        let targets = self.resolve(target)?;
        for &index in &targets {
            self.signal_node(index, Signal::TERM)?;
            // A paused process handles SIGTERM only after it is resumed.
            self.signal_node(index, Signal::CONT)?;
        }
        let deadline = Instant::now() + STOP_TIMEOUT;
        let mut result = Ok(());
        for index in targets {
            let stopped = self.wait_stopped(index, deadline).await;
            result = result.and(stopped);
        }
        result
    }

    /// Pauses the nodes in `target` with SIGSTOP, and blocks until all their threads have stopped. The nodes
    /// keep their connections open but do not respond.
    ///
    /// # Errors
    /// If there is no such node or zone, or a process cannot be signalled or does not stop.
    pub fn pause(&mut self, target: &str) -> Result<(), Error> {
        self.set_paused(target, true)?;
        for index in self.resolve(target)? {
            let node = &self.nodes[index];
            if let Some(process) = &node.process {
                process
                    .wait_until_paused()
                    .map_err(Error::process("pause", &node.member))?;
            }
        }
        Ok(())
    }

    /// Resumes the nodes in `target` with SIGCONT.
    ///
    /// # Errors
    /// If there is no such node or zone, or a process cannot be signalled.
    pub fn resume(&mut self, target: &str) -> Result<(), Error> {
        self.set_paused(target, false)
    }

    /// Swaps the network locations of two stopped nodes, so that each restarts at the other's addresses.
    ///
    /// # Errors
    /// If there is no such node.
    pub fn swap_locations(&mut self, first: &str, other: &str) -> Result<(), Error> {
        let (first, other) = (self.resolve(first)?[0], self.resolve(other)?[0]);
        let (location, addresses) = (self.nodes[first].location.clone(), self.nodes[first].addresses);
        self.nodes[first].location = std::mem::replace(&mut self.nodes[other].location, location);
        self.nodes[first].addresses = std::mem::replace(&mut self.nodes[other].addresses, addresses);
        Ok(())
    }

    /// Joins every running node to the ring and waits until all of them serve requests.
    ///
    /// # Errors
    /// If a node exits or is not ready within [`Settings::ready_timeout`]. The error includes the last lines
    /// of its log.
    pub async fn ready(&mut self) -> Result<(), Error> {
        self.wait(WaitCondition::Serving).await
    }

    async fn wait(&mut self, condition: WaitCondition) -> Result<(), Error> {
        let start = Instant::now();
        let mut reported_count = usize::MAX;
        loop {
            let mut waiting = self.join_nodes().await?;
            if waiting.is_empty() && condition == WaitCondition::Connected {
                waiting = self.disconnected_nodes().await;
            }
            let Some((index, reason)) = waiting.first() else {
                return Ok(());
            };
            if start.elapsed() >= self.settings.ready_timeout {
                return Err(self.not_ready(*index, reason, start.elapsed()));
            }
            if waiting.len() != reported_count && start.elapsed() > Duration::from_secs(1) {
                reported_count = waiting.len();
                let text = format!(
                    "waiting for {reported_count} of {} nodes; {}: {reason}",
                    self.nodes.len(),
                    self.nodes[*index].member
                );
                self.report_progress(&text);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns an error for each node that has exited unexpectedly since the last call.
    pub fn exited(&mut self) -> Vec<Error> {
        let exited = (0..self.nodes.len()).filter_map(|index| self.exit_error(index));
        exited.collect()
    }

    /// Fetches a node's status. The error is a human-readable message.
    pub async fn status(&self, member: &str) -> Result<StatusResponse, String> {
        match self.nodes.iter().find(|node| node.member == member) {
            Some(node) => admin::status(self.admin_target(node)).await,
            None => Err(format!("there is no {member}")),
        }
    }

    /// Like [`LocalRing::status`], but the node does not query the other members.
    pub(crate) async fn brief_status(&self, node: &Node) -> Result<StatusResponse, String> {
        admin::brief_status(self.admin_target(node)).await
    }

    fn launch_node(&mut self, index: usize) -> Result<(), Error> {
        let (seeds, options, nodes) = (self.seeds(index), self.options(index), self.nodes_on_machine());
        self.set_backend_paused(index, false);
        let node = &mut self.nodes[index];
        let start = StartOptions {
            binary: &self.settings.node_binary,
            dir: &node.dir,
            location: &node.location,
            addresses: if self.settings.expose {
                node.addresses.exposed()
            } else {
                node.addresses
            },
            seeds: &seeds,
            options: &options,
            nodes,
        };
        let process = Process::start(&node.member, &start)?;
        self.watchdog.add(process.id)?;
        node.process = Some(process);
        Ok(())
    }

    fn options(&self, index: usize) -> Vec<String> {
        let Settings {
            read_quorum,
            write_quorum,
            durability,
            log_level,
            ..
        } = &self.settings;
        // The nodes share this machine's CPUs.
        let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
        let share = (cpus / self.nodes_on_machine().max(1)).max(1);
        let threads = self.settings.threads.unwrap_or(share);
        let security_dir = self
            .tls_files
            .as_ref()
            .map(|tls_files| tls_files.nodes.display().to_string());
        let region_address = self
            .region()
            .map(|_| self.nodes[index].addresses.region().to_string());
        let pairs = [
            ("--threads", Some(threads.to_string())),
            ("--read-quorum", read_quorum.map(|quorum| quorum.to_string())),
            ("--write-quorum", write_quorum.map(|quorum| quorum.to_string())),
            ("--durability", durability.clone()),
            ("--log-level", Some(log_level.clone())),
            ("--security-dir", security_dir),
            ("--region-listen", region_address),
        ];
        let flags = pairs
            .into_iter()
            .filter_map(|(flag, value)| Some([flag.to_owned(), value?]));
        flags.flatten().chain(self.settings.options.clone()).collect()
    }

    fn seeds(&self, index: usize) -> Vec<String> {
        let others = self.nodes.iter().enumerate().filter(|(other, _)| *other != index);
        others
            .take(SEEDS)
            .map(|(_, node)| node.addresses.peer.to_string())
            .collect()
    }

    fn resolve(&self, target: &str) -> Result<Vec<usize>, Error> {
        let is_target = |node: &Node| target == "all" || node.member == target || node.zone == target;
        let indexes: Vec<usize> = (0..self.nodes.len())
            .filter(|&index| is_target(&self.nodes[index]))
            .collect();
        if indexes.is_empty() {
            let Layout { nodes, zones, .. } = self.layout();
            let last = ('a'..='z').nth(zones as usize - 1).unwrap_or('z');
            let known = format!("node-1 to node-{nodes}, zone-a to zone-{last}");
            return Err(Error::UnknownTarget {
                name: target.to_owned(),
                known,
            });
        }
        Ok(indexes)
    }

    fn set_paused(&mut self, target: &str, paused: bool) -> Result<(), Error> {
        for index in self.resolve(target)? {
            self.signal_node(index, if paused { Signal::STOP } else { Signal::CONT })?;
            if let Some(process) = &mut self.nodes[index].process {
                process.paused = paused;
                self.set_backend_paused(index, paused);
            }
        }
        Ok(())
    }

    fn signal_node(&mut self, index: usize, signal: Signal) -> Result<(), Error> {
        let node = &mut self.nodes[index];
        match &mut node.process {
            Some(process) => process
                .signal(signal)
                .map_err(Error::process("signal", &node.member)),
            None => Ok(()),
        }
    }

    async fn wait_stopped(&mut self, index: usize, deadline: Instant) -> Result<(), Error> {
        let node = &mut self.nodes[index];
        let Some(process) = &mut node.process else {
            return Ok(());
        };
        let limit = deadline.saturating_duration_since(Instant::now());
        let exit_status = process
            .wait(limit)
            .await
            .map_err(Error::process("wait for", &node.member))?;
        if exit_status.is_none() {
            process
                .kill()
                .await
                .map_err(Error::process("kill", &node.member))?;
        }
        let log = log_path(&node.dir);
        let member = node.member.clone();
        self.remove_if_exited(index);
        match exit_status {
            Some(status) if status.success() => Ok(()),
            Some(status) => Err(Error::UncleanShutdown {
                member,
                how: status.to_string(),
                log,
            }),
            None => {
                let how = format!("it was killed after {} s", STOP_TIMEOUT.as_secs());
                Err(Error::UncleanShutdown { member, how, log })
            }
        }
    }

    /// If the node's process has exited, unregisters it and returns its exit status.
    fn remove_if_exited(&mut self, index: usize) -> Option<ExitStatus> {
        let node = &mut self.nodes[index];
        let process = node.process.as_mut()?;
        let status = process.exit_status()?;
        self.watchdog.remove(process.id);
        node.process = None;
        Some(status)
    }

    fn exit_error(&mut self, index: usize) -> Option<Error> {
        let status = self.remove_if_exited(index)?;
        let node = &self.nodes[index];
        let log = log_path(&node.dir);
        let tail = log_tail(&log);
        Some(Error::Exited {
            member: node.member.clone(),
            status: status.to_string(),
            log,
            tail,
        })
    }

    fn not_ready(&self, index: usize, reason: &str, waited: Duration) -> Error {
        let node = &self.nodes[index];
        let log = log_path(&node.dir);
        Error::NotReady {
            member: node.member.clone(),
            waited_s: waited.as_secs(),
            reason: reason.to_owned(),
            tail: log_tail(&log),
            log,
        }
    }
}

fn endpoints(nodes: &[Node]) -> Vec<String> {
    nodes
        .iter()
        .map(|node| node.addresses.client.to_string())
        .collect()
}

impl Drop for LocalRing {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            if let Some(process) = node.process.as_mut() {
                process.kill_blocking();
                self.watchdog.remove(process.id);
            }
        }
    }
}
