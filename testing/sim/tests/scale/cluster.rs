//! A simulated cluster without faults, with default settings and one spare node.

use bytes::Bytes;
use dynamo_core::{admission::Task, membership::View, types::MemberId};
use dynamo_node::Config;
use dynamo_proto::{
    admin::{
        BootstrapRequest, CommitRequest, JoinRequest, Member, PauseTaskRequest, RingTarget, StatusRequest,
        TargetMember, admin_client::AdminClient,
    },
    brief,
    v1::{GetRequest, PutRequest, key_value_client::KeyValueClient},
};
use dynamo_sim::{
    host::{self, net, node::Volume},
    oracle::{
        computer,
        disks::{decode_view, read_meta},
        member,
    },
};
use dynamo_storage::keys::meta;
use futures::future::join_all;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    sync::Notify,
};
use tonic::transport::{Channel, Endpoint};

const CLUSTER_ID: Bytes = Bytes::from_static(&[7; 16]);
const ZONES: usize = 3;
/// The same for every size, and enough for three partitions per member of the largest cluster.
const PARTITIONS: u32 = 1024;
const POLL_MS: u64 = 20;
/// Simulated time after which a run is considered stuck.
const RUN_TIMEOUT_MS: u64 = 600_000;

pub(crate) struct Cluster {
    /// The number of initial members, which is also the index of the spare node.
    members: usize,
    volumes: Vec<Volume>,
}

fn zone(node: usize) -> String {
    format!("zone-{}", node % ZONES)
}

fn peer_address(node: usize) -> String {
    format!("{}:7701", member(node))
}

fn channel(node: usize, port: u16) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://node:{port}")).unwrap();
    net::channel(computer(node), &endpoint)
}

fn admin(node: usize) -> AdminClient<Channel> {
    AdminClient::new(channel(node, 7702))
}

fn key(number: usize) -> Bytes {
    format!("key-{number}").into()
}

async fn join(node: usize) {
    let request = JoinRequest {
        cluster_id: CLUSTER_ID,
        member_id: member(node),
        zone: zone(node),
        weight: 1,
        // One seed per zone.
        seeds: (0..ZONES).map(peer_address).collect(),
    };
    admin(node).join(request).await.unwrap();
}

async fn poll_pause(node: usize, condition: &str) {
    assert!(
        host::now_ms() < RUN_TIMEOUT_MS,
        "timed out waiting until n{node} {condition}"
    );
    host::sleep(POLL_MS).await;
}

async fn wait_ready(node: usize) {
    let mut admin = admin(node);
    while let status = admin.status(brief::request(StatusRequest {})).await.unwrap()
        && !status.into_inner().not_ready_reason.is_empty()
    {
        poll_pause(node, "is ready").await;
    }
}

/// Returns the number of replica requests and forwarded writes that a node has sent.
async fn peer_requests_of(node: usize) -> u64 {
    let mut stream = net::connect_to(computer(node), 9700).await.unwrap();
    let request = b"GET /metrics HTTP/1.1\r\nhost: node\r\nconnection: close\r\n\r\n";
    stream.write_all(request).await.unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    let is_peer_request = |line: &&str| {
        let labels = ["\"sent\"", "\"nodes\"", "\"requests\""];
        line.starts_with("dynamo_forwards_total")
            || (line.starts_with("dynamo_stream_message_entries_total")
                && labels.iter().all(|label| line.contains(label)))
    };
    let value = |line: &str| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap();
    text.lines().filter(is_peer_request).map(value).sum()
}

impl Cluster {
    /// Starts the members' processes and the spare node's.
    pub(crate) fn start(members: usize) -> Self {
        let start = |node| {
            let volume = Volume::new(host::add_computer(&member(node))).unwrap();
            let config = Config {
                advertise_host: member(node),
                ..Config::default()
            };
            let mounted = volume.clone();
            host::start(computer(node), async move {
                let exit = mounted.serve(config, &Notify::new()).await;
                panic!("n{node} has exited: {exit:?}");
            });
            volume
        };
        Self {
            members,
            volumes: (0..=members).map(start).collect(),
        }
    }

    /// Creates the ring, and waits until every member is ready.
    pub(crate) async fn bootstrap(&self) {
        let ring_member = |node| Member {
            member_id: member(node),
            zone: zone(node),
            weight: 1,
            peer_address: peer_address(node),
        };
        let request = BootstrapRequest {
            cluster_id: CLUSTER_ID,
            member_id: member(0),
            members: (0..self.members).map(ring_member).collect(),
            partitions: PARTITIONS,
            factor: 3,
            upgrade_finished: true,
            upgrade_finished_if_current: false,
        };
        admin(0).bootstrap(request).await.unwrap();
        join_all((1..self.members).map(join)).await;
        join_all((0..self.members).map(wait_ready)).await;
    }

    pub(crate) async fn pause_anti_entropy(&self) {
        let pause = async |node| {
            let name = Task::Exchange.name().to_owned();
            let request = PauseTaskRequest { name, paused: true };
            admin(node).pause_task(request).await.unwrap();
        };
        join_all((0..self.members).map(pause)).await;
    }

    pub(crate) async fn brief_statuses(&self) {
        let query = async |node| {
            let status = admin(node).status(brief::request(StatusRequest {})).await;
            assert!(!brief::is_cluster_wide(
                &status.unwrap().into_inner().availability.unwrap()
            ));
        };
        join_all((0..self.members).map(query)).await;
    }

    pub(crate) async fn full_status(&self) {
        let status = admin(self.members - 1).status(StatusRequest {}).await.unwrap();
        let availability = status.into_inner().availability.unwrap();
        assert_eq!(availability.sentence, "every key can be read and written now");
    }

    /// Writes `count` keys, each through the next member in turn.
    pub(crate) async fn put_keys(&self, count: usize) {
        let put = async |number| {
            let request = PutRequest {
                key: key(number),
                value: Bytes::from_static(b"value"),
                ..PutRequest::default()
            };
            self.client(number).put(request).await.unwrap();
        };
        join_all((0..count).map(put)).await;
    }

    /// Reads the keys of [`put_keys`](Self::put_keys).
    pub(crate) async fn get_keys(&self, count: usize) {
        let get = async |number| {
            let request = GetRequest {
                key: key(number),
                ..GetRequest::default()
            };
            let response = self.client(number).get(request).await.unwrap();
            assert_eq!(response.into_inner().versions.len(), 1);
        };
        join_all((0..count).map(get)).await;
    }

    fn client(&self, number: usize) -> KeyValueClient<Channel> {
        KeyValueClient::new(channel(number % self.members, 7700))
    }

    /// Returns the number of replica requests and forwarded writes that the members have sent.
    pub(crate) async fn peer_requests(&self) -> u64 {
        let counts = join_all((0..self.members).map(peer_requests_of)).await;
        counts.into_iter().sum()
    }

    /// Joins the spare node, and waits until gossip has spread its entry to every member.
    pub(crate) async fn join_spare(&self) {
        join(self.members).await;
        let spare = MemberId::new(member(self.members)).unwrap();
        self.wait_for_views("knows the new node", |view| view.get(&spare).is_some())
            .await;
    }

    /// Adds the spare node to the ring, and waits until the transition has finished on every node.
    pub(crate) async fn add_spare_to_ring(&self) {
        let target_member = |node| TargetMember {
            member_id: member(node),
            ..TargetMember::default()
        };
        let request = CommitRequest {
            target: Some(RingTarget {
                members: (0..=self.members).map(target_member).collect(),
                ..RingTarget::default()
            }),
            expected_epoch: 1,
            expected_hash: 0,
        };
        admin(0).commit(request).await.unwrap();
        let has_new_ring = |view: &View| view.ring().is_some_and(|ring| ring.epoch() == 2);
        self.wait_for_views("uses the new ring", has_new_ring).await;
        wait_ready(self.members).await;
    }

    /// Waits until the stored view of every node satisfies `is_done`. Reads the volumes, so it sends no
    /// messages and takes no simulated time.
    async fn wait_for_views(&self, condition: &str, is_done: impl Fn(&View) -> bool) {
        for (node, volume) in self.volumes.iter().enumerate() {
            let view = || decode_view(&read_meta(&volume.data.memory(), meta::VIEW)?);
            while !view().is_some_and(|view| is_done(&view)) {
                poll_pause(node, condition).await;
            }
        }
    }
}
