//! A cluster of three nodes that can be restarted, and replaced by members with new IDs.

use std::{net::Ipv4Addr, ops::Bound::Unbounded, rc::Rc, time::Duration};

use anyhow::ensure;
use bytes::Bytes;
use dynamo_core::membership::View;
use dynamo_node::Config;
use dynamo_proto::{
    admin::{
        BootstrapRequest, CommitRequest, ForgetRequest, JoinRequest, Member, PeersRequest, RingTarget,
        StatusRequest, TargetMember, admin_client::AdminClient, region_link::State,
    },
    peer::{
        RegionHeader, RegionRequest, UpgradeCheckRequest, region_client::RegionClient, region_request::Step,
    },
    v1::key_value_client::KeyValueClient,
};
use dynamo_sim::{
    host::{self, ComputerIx, net, node::Volume},
    oracle::disks::{decode_view, read_meta},
    regions::{REGION_NAMES, REGION_PORT, region_list},
};
use dynamo_storage::{DataKey, KeySpace, ScanLimit, Store as _, keys::meta};
use tokio::sync::Notify;
use tonic::transport::{Channel, Endpoint};

use super::wait_for;

pub(super) const GRACE_MS: u64 = 5000;

pub(super) struct Node {
    pub(super) name: String,
    computer: ComputerIx,
    volume: Volume,
    config: Config,
    stop: Rc<Notify>,
}

impl Node {
    fn start(&self) {
        let (volume, config, stop) = (self.volume.clone(), self.config.clone(), Rc::clone(&self.stop));
        host::start(self.computer, async move {
            let _exit = volume.serve(config, &stop).await.unwrap();
        });
    }

    pub(super) async fn restart(&self, is_crash: bool) {
        if is_crash {
            host::kill(self.computer);
        } else {
            self.stop.notify_one();
        }
        wait_for("stopping a node", async || {
            ensure!(!host::is_running(self.computer));
            Ok(())
        })
        .await;
        self.start();
    }

    pub(super) fn kill(&self) {
        host::kill(self.computer);
    }

    pub(super) fn stall_disk(&self, ms: u64) {
        self.volume.data.faults().stalled_until_ms = host::now_ms() + ms;
    }

    /// Takes a snapshot of the running node's disk. The returned function restarts the node from it.
    pub(super) fn snapshot(&self) -> impl FnOnce() {
        let snapshot = self.volume.snapshot();
        move || {
            host::kill(self.computer);
            self.volume.restore(&snapshot);
            self.start();
        }
    }

    fn channel(&self, port: u16) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://node:{port}")).unwrap();
        net::channel(self.computer, &endpoint.timeout(Duration::from_secs(5)))
    }

    pub(super) fn kv(&self) -> KeyValueClient<Channel> {
        KeyValueClient::new(self.channel(7700))
    }

    pub(super) fn admin(&self) -> AdminClient<Channel> {
        AdminClient::new(self.channel(7702))
    }

    /// Returns true if the node serves a call on its region port that needs no disk and no link.
    pub(super) async fn serves_other_regions(&self) -> bool {
        let request = RegionRequest {
            header: Some(RegionHeader {
                region: "other".to_owned(),
                regions: vec!["other".to_owned()],
                cluster_id: vec![9; 16].into(),
                ..RegionHeader::default()
            }),
            step: Some(Step::UpgradeCheck(UpgradeCheckRequest::default())),
            ..RegionRequest::default()
        };
        RegionClient::new(self.channel(REGION_PORT))
            .call(request)
            .await
            .is_ok()
    }

    fn peer_address(&self) -> String {
        format!("{}:7701", self.name)
    }

    pub(super) fn view(&self) -> View {
        decode_view(&read_meta(&self.volume.data.memory(), meta::VIEW).unwrap()).unwrap()
    }

    pub(super) fn snapshot_time_ms(&self) -> u64 {
        dynamo_storage::metadata::read_snapshot_time(&self.volume.data.memory())
            .unwrap()
            .as_of_ms
    }

    fn ring_epoch(&self) -> u64 {
        self.view().ring().map_or(0, |ring| ring.epoch())
    }

    pub(super) fn record_bytes(&self, bucket: &str, key: &str) -> usize {
        let key = DataKey::new(bucket, key.as_bytes()).unwrap();
        let stored = self.volume.data.memory().get(KeySpace::Data, key.as_bytes());
        stored.unwrap().unwrap().len()
    }

    /// Returns the size of the stored metadata, without the receipts, which have their own budget.
    pub(super) fn metadata_bytes(&self) -> usize {
        let limit = ScanLimit {
            entries: usize::MAX,
            bytes: usize::MAX,
        };
        let page = self
            .volume
            .data
            .memory()
            .scan(KeySpace::Meta, (Unbounded, Unbounded), limit)
            .unwrap();
        let entries = page
            .entries
            .iter()
            .filter(|(key, _)| !key.starts_with(b"receipts/"));
        entries.map(|(key, value)| key.len() + value.len()).sum()
    }
}

pub(super) struct Region {
    /// The current members, oldest first.
    pub(super) nodes: Vec<Node>,
    index: usize,
    /// The number of other regions.
    links: usize,
    next_node_number: usize,
}

impl Region {
    pub(super) fn start(index: usize, region_count: usize) -> Self {
        let mut region = Self {
            nodes: Vec::new(),
            index,
            links: region_count - 1,
            next_node_number: 0,
        };
        for _ in 0..3 {
            region.add_node();
        }
        region
    }

    fn add_node(&mut self) {
        let name = format!("{}-{}", REGION_NAMES[self.index], self.next_node_number);
        self.next_node_number += 1;
        let computer = host::add_computer(&name);
        let volume = Volume::new(computer).unwrap();
        let mut config = Config {
            advertise_host: name.clone(),
            shutdown_grace_s: 2,
            leave_s: 0,
            ..Config::default()
        };
        if self.links > 0 {
            config.regions.listen = Some((Ipv4Addr::UNSPECIFIED, REGION_PORT).into());
            volume.set_regions(region_list(self.index, 0..=self.links));
        }
        let background = &mut config.background;
        background.hints_interval_ms = 500;
        background.exchange_interval_ms = 2000;
        background.gc_interval_ms = 1000;
        background.gc_grace_ms = GRACE_MS;
        background.recovery_delay_ms = 500;
        background.p99_target_ms = Some(30_000);
        let node = Node {
            name,
            computer,
            volume,
            config,
            stop: Rc::default(),
        };
        node.start();
        self.nodes.push(node);
        let backends = self.nodes.iter().map(|node| node.computer).collect();
        net::add_load_balancer(REGION_NAMES[self.index], backends);
    }

    fn cluster_id(&self) -> Bytes {
        vec![self.index as u8 + 1; 16].into()
    }

    pub(super) async fn bootstrap(&self) {
        let member = |node: &Node| Member {
            member_id: node.name.clone(),
            zone: String::new(),
            weight: 1,
            peer_address: node.peer_address(),
        };
        let request = BootstrapRequest {
            cluster_id: self.cluster_id(),
            member_id: self.nodes[0].name.clone(),
            members: self.nodes.iter().map(member).collect(),
            partitions: 16,
            factor: 3,
            upgrade_finished: true,
            ..BootstrapRequest::default()
        };
        self.nodes[0].admin().bootstrap(request).await.unwrap();
        for node in &self.nodes[1..] {
            self.join(node).await;
        }
    }

    async fn join(&self, node: &Node) {
        let request = JoinRequest {
            cluster_id: self.cluster_id(),
            member_id: node.name.clone(),
            zone: String::new(),
            weight: 1,
            seeds: self.nodes.iter().map(Node::peer_address).collect(),
        };
        wait_for("joining", async || Ok(node.admin().join(request.clone()).await?)).await;
    }

    /// Waits until all nodes are ready, and reach each other and the other regions.
    pub(super) async fn wait_healthy(&self) {
        for node in &self.nodes {
            wait_for(&node.name, async || {
                let mut admin = node.admin();
                let status = admin.status(StatusRequest {}).await?.into_inner();
                ensure!(status.not_ready_reason.is_empty(), "{}", status.not_ready_reason);
                let regions = status.regions.unwrap_or_default();
                let linked = regions.links.iter().filter(|link| link.state() == State::Linked);
                ensure!(
                    linked.count() == self.links && !regions.rejects_reads,
                    "{regions:?}"
                );
                let peers = admin.peers(PeersRequest {}).await?.into_inner().peers;
                for other in self.nodes.iter().filter(|other| other.name != node.name) {
                    let is_reachable = peers
                        .iter()
                        .any(|peer| peer.member_id == other.name && peer.reachable);
                    ensure!(is_reachable, "{} is unreachable", other.name);
                }
                Ok(())
            })
            .await;
        }
    }

    /// Replaces the oldest member, which is either decommissioned, or killed and declared dead.
    pub(super) async fn replace_oldest(&mut self, is_dead: bool) {
        let old = self.nodes.remove(0);
        let mut dead = Vec::new();
        if is_dead {
            host::kill(old.computer);
            dead.push(old.name.clone());
        }
        self.add_node();
        self.join(&self.nodes[2]).await;
        let member = |node: &Node| TargetMember {
            member_id: node.name.clone(),
            ..TargetMember::default()
        };
        let epoch = self.nodes[0].ring_epoch();
        let request = CommitRequest {
            target: Some(RingTarget {
                members: self.nodes.iter().map(member).collect(),
                dead,
                ..RingTarget::default()
            }),
            expected_epoch: epoch,
            expected_hash: 0,
        };
        wait_for("proposing a ring", async || {
            Ok(self.nodes[0].admin().commit(request.clone()).await?)
        })
        .await;
        wait_for("replacing a member", async || {
            let is_complete = self.nodes.iter().all(|node| node.ring_epoch() > epoch);
            ensure!(is_complete, "a member still uses the old ring");
            ensure!(!host::is_running(old.computer), "the old member is still running");
            Ok(())
        })
        .await;
        let request = ForgetRequest {
            member_id: old.name.clone(),
        };
        self.nodes[0].admin().forget(request).await.unwrap();
        self.wait_healthy().await;
    }
}
