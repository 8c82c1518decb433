//! A virtual network with one namespace for a bridge and one per node, connected to that bridge.
//!
//! The namespaces are anonymous, so they cannot leak: each is held by a child process that exits with the
//! test process, however that ends. Mounts are made inside the nodes' namespaces and disappear with them.

use std::{
    fs::File,
    io::{BufRead as _, BufReader},
    net::Ipv4Addr,
    os::fd::AsFd as _,
    path::Path,
    process::{Child, Command, Stdio},
};

use dynamo_local::NetworkLocation;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// A combined network and mount namespace.
struct Namespace {
    holder: Child,
}

impl Namespace {
    fn new() -> Self {
        // The holder runs until its stdin closes, which happens when this process exits.
        let command = ["--net", "--mount", "sh", "-c", "echo made && exec cat >/dev/null"];
        let mut holder = Command::new("unshare")
            .args(command)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut line = String::new();
        BufReader::new(holder.stdout.take().unwrap())
            .read_line(&mut line)
            .unwrap();
        assert_eq!(
            line, "made\n",
            "cannot create a network namespace: these tests need root on Linux; see unshare's error above"
        );
        Self { holder }
    }

    fn file(&self, kind: &str) -> String {
        format!("/proc/{}/ns/{kind}", self.holder.id())
    }

    /// Returns the command prefix that runs a command inside this namespace.
    fn enter(&self) -> Vec<String> {
        let [net, mnt] = ["net", "mnt"].map(|kind| format!("--{kind}={}", self.file(kind)));
        let mount = mnt.replace("--mnt", "--mount");
        ["nsenter", &net, &mount, "--"].map(str::to_owned).to_vec()
    }

    fn sh(&self, script: &str) {
        let enter = self.enter();
        let output = Command::new(&enter[0])
            .args(&enter[1..])
            .args(["sh", "-ec", script])
            .output()
            .unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{script}: {stderr}");
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}

/// The bridge namespace and one namespace per node. Nodes are numbered from 1.
pub(crate) struct Network {
    bridge: Namespace,
    nodes: Vec<Namespace>,
}

fn ip(number: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, 10 + number as u8)
}

impl Network {
    pub(crate) fn new(nodes: usize) -> Self {
        let bridge = Namespace::new();
        bridge.sh("ip link set lo up; ip link add hub type bridge; ip addr add 10.77.0.1/24 dev hub; ip link set hub up");
        let nodes = (1..=nodes).map(|number| {
            let node = Namespace::new();
            bridge.sh(&format!(
                "ip link add node{number} type veth peer name eth0 netns {}; ip link set node{number} master hub up",
                node.holder.id()
            ));
            let ip = ip(number);
            node.sh(&format!(
                "ip link set lo up; ip addr add {ip}/24 dev eth0; ip link set eth0 up"
            ));
            node
        });
        let nodes = nodes.collect();
        Self { bridge, nodes }
    }

    /// Moves this thread, and threads that it spawns later, into the bridge namespace, which can reach all
    /// nodes.
    pub(crate) fn enter(&self) {
        let namespace = File::open(self.bridge.file("net")).unwrap();
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
    }

    pub(crate) fn hosts(&self) -> Vec<NetworkLocation> {
        let host = |(index, node): (usize, &Namespace)| NetworkLocation {
            ip: ip(index + 1),
            command_prefix: node.enter(),
        };
        self.nodes.iter().enumerate().map(host).collect()
    }

    /// Drops all packets sent from the `from` nodes to the `to` nodes.
    pub(crate) fn drop_packets(&self, from: &[usize], to: &[usize]) {
        for receiver in to {
            let rule = |sender: &usize| format!("iptables -w 10 -A INPUT -s {} -j DROP; ", ip(*sender));
            let rules: String = from
                .iter()
                .filter(|sender| *sender != receiver)
                .map(rule)
                .collect();
            self.nodes[receiver - 1].sh(&rules);
        }
    }

    /// Drops all packets between `side` and `others`, in both directions.
    pub(crate) fn netsplit(&self, side: &[usize], others: &[usize]) {
        self.drop_packets(side, others);
        self.drop_packets(others, side);
    }

    /// Removes all packet drop rules.
    pub(crate) fn heal(&self) {
        for node in &self.nodes {
            node.sh("iptables -w 10 -F");
        }
    }

    /// Moves the files of a stopped node to a tmpfs of `mib` MiB.
    pub(crate) fn mount_small_disk(&self, number: usize, data: &Path, mib: u32) {
        let data = data.display();
        self.nodes[number - 1].sh(&format!(
            "cp -a {data} {data}.large; mount -t tmpfs -o size={mib}m none {data}; cp -a {data}.large/. {data}"
        ));
    }

    /// Runs a shell script in the node's namespace.
    pub(crate) fn sh(&self, number: usize, script: &str) {
        self.nodes[number - 1].sh(script);
    }
}
