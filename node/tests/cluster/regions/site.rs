//! One region of a test: a cluster with TLS, and the work that the operator and an administrator would do.

use std::{
    collections::BTreeMap,
    ops::{Deref, DerefMut},
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering::Relaxed},
    },
    time::Instant,
};

use bytes::Bytes;
use dynamo_local::certificates::{
    CertificateAuthority, CertifiedKey, client_params, host_params, node_params, replace_files,
};
use dynamo_node::Config;
use dynamo_proto::{
    admin::{BootstrapRequest, JoinRequest, RegionLink, RegionsStatus, region_link::State},
    regions::combine,
    v1,
};
use dynamo_tls::{
    nodes::{CERTIFICATE, CLIENTS_CA, KEY, PEERS_CA, POLICY},
    regions::{LIST, LinkFiles, REGION_CA, REGION_CERTIFICATE, REGION_KEY, SERVER_NAME},
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::json;
use tempfile::TempDir;
use tonic::Status;

use super::balancer::Balancer;
use crate::harness::{Cluster, ClusterSpec, deadline, fast, get, put, until, until_ok, values};

/// The grace period of tombstone garbage collection, from which the intervals between regions derive.
pub(super) const GRACE_MS: u64 = 4000;

pub(super) fn configure(config: &mut Config) {
    fast(config);
    config.background.gc_grace_ms = GRACE_MS;
    config.background.operations_per_s_max = Some(100_000);
    config.regions.listen = Some("127.0.0.1:0".parse().unwrap());
}

/// Like [`configure`], but anti-entropy runs only when a link comes up, so that notifications must do the rest.
pub(super) fn notifications_only(config: &mut Config) {
    configure(config);
    config.background.exchange_interval_ms = 3_600_000;
}

/// Like [`notifications_only`], with the default grace period.
pub(super) fn long_grace(config: &mut Config) {
    notifications_only(config);
    config.background.gc_grace_ms = Config::default().background.gc_grace_ms;
}

pub(super) fn spec(nodes: usize, configure: fn(&mut Config)) -> ClusterSpec {
    ClusterSpec {
        configure,
        ..ClusterSpec::new(nodes, 0)
    }
}

pub(super) fn single_node(configure: fn(&mut Config)) -> ClusterSpec {
    spec(1, configure).with_factor(1)
}

/// A region's CA and its two certificates.
pub(super) struct RegionKeys {
    pub(super) ca: String,
    server: CertifiedKey,
    pub(super) client: CertifiedKey,
}

pub(super) struct Site {
    pub(super) name: &'static str,
    cluster: Cluster,
    id: Bytes,
    dir: TempDir,
    /// The files of the security directory that do not depend on regions.
    files: BTreeMap<String, String>,
    pub(super) keys: Arc<RegionKeys>,
    /// The route to each other region, with that region's credentials.
    routes: BTreeMap<&'static str, (Balancer, Arc<RegionKeys>)>,
}

impl Deref for Site {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl DerefMut for Site {
    fn deref_mut(&mut self) -> &mut Cluster {
        &mut self.cluster
    }
}

impl Site {
    /// Starts a cluster that has the region list `names` from the start. An empty list means no regions.
    pub(super) async fn start(name: &'static str, names: &[&str], spec: ClusterSpec) -> Self {
        let site = Self::unassigned(name, names, spec).await;
        site.bootstrap(true).await;
        site
    }

    pub(super) async fn unassigned(name: &'static str, names: &[&str], spec: ClusterSpec) -> Self {
        static NEXT_ID: AtomicU8 = AtomicU8::new(1);
        let dir = tempfile::tempdir().unwrap();
        let [peers, clients, regions] =
            ["nodes", "clients", "regions"].map(|name| CertificateAuthority::new(name).unwrap());
        let node = peers.sign(&node_params().unwrap()).unwrap();
        let user = clients.sign(&client_params("test").unwrap()).unwrap();
        let user = [
            ("ca.crt", peers.pem()),
            ("tls.crt", &user.certificate),
            ("tls.key", &user.key),
        ];
        replace_files(&dir.path().join("user"), &user).unwrap();
        let all = json!(["*"]);
        let grants = json!([{"certificate": "test", "read": all, "write": all, "admin": all}, {"everyone": true, "read": all}]);
        let policy =
            json!({"step": "require", "audience": "a", "namespace": "n", "grants": grants}).to_string();
        let files = [
            (POLICY, policy.as_str()),
            (CERTIFICATE, &node.certificate),
            (KEY, &node.key),
            (PEERS_CA, peers.pem()),
            (CLIENTS_CA, clients.pem()),
        ];
        let files = files
            .map(|(name, content)| (name.to_owned(), content.to_owned()))
            .into();
        let keys = Arc::new(RegionKeys {
            ca: regions.pem().to_owned(),
            server: regions.sign(&host_params(&[SERVER_NAME]).unwrap()).unwrap(),
            client: regions.sign(&client_params("region").unwrap()).unwrap(),
        });
        write_security_dir(&dir, &files, &keys, name, names, &BTreeMap::new());
        let security = Some(dir.path().to_owned());
        Self {
            name,
            cluster: Cluster::unassigned(ClusterSpec { security, ..spec }).await,
            id: vec![NEXT_ID.fetch_add(1, Relaxed); 16].into(),
            dir,
            files,
            keys,
            routes: BTreeMap::new(),
        }
    }

    pub(super) async fn bootstrap(&self, upgrade_finished: bool) {
        let request = BootstrapRequest {
            cluster_id: self.id.clone(),
            upgrade_finished,
            ..self.bootstrap_request()
        };
        self.form(request).await;
    }

    /// Sends a node the Join request with this cluster's ID.
    pub(super) async fn join(&self, index: usize) {
        let request = JoinRequest {
            cluster_id: self.id.clone(),
            ..self.join_request(index)
        };
        self.admin(index).join(request).await.unwrap();
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Points this region's load balancer for `other` at its running nodes, and copies its credentials. New
    /// credentials take effect with the next call of [`Self::set_list`].
    pub(super) async fn route_to(&mut self, other: &Self) {
        let balancer = match self.routes.remove(other.name) {
            Some((balancer, _)) => balancer,
            None => Balancer::start().await,
        };
        balancer.set_backends(
            other
                .running()
                .into_iter()
                .map(|index| other.node(index).region.unwrap())
                .collect(),
        );
        self.routes
            .insert(other.name, (balancer, Arc::clone(&other.keys)));
    }

    pub(super) fn balancer(&self, other: &Self) -> &Balancer {
        &self.routes[other.name].0
    }

    /// Replaces the region list, and waits until all running nodes have loaded it.
    pub(super) async fn set_list(&self, names: &[&str]) {
        let revision = write_security_dir(&self.dir, &self.files, &self.keys, self.name, names, &self.routes);
        for index in self.running() {
            until("the node loads the region list", || async {
                self.status(index).await.security.unwrap().revision == revision
            })
            .await;
        }
    }

    /// Returns the cluster-wide region status.
    pub(super) async fn regions(&self) -> RegionsStatus {
        let statuses =
            stream::iter(self.running()).filter_map(|index| async move { self.status(index).await.regions });
        combine(&statuses.collect::<Vec<_>>().await).unwrap_or_default()
    }

    /// Waits until the link to `other` has the given state, and returns it.
    pub(super) async fn wait_for(&self, other: &str, state: State) -> RegionLink {
        until_ok(
            &format!("the link from {} to {other} is {state:?}", self.name),
            || async {
                let status = self.regions().await;
                let link = status
                    .links
                    .iter()
                    .find(|link| link.region == other && link.state() == state);
                link.cloned()
                    .ok_or_else(|| Status::unknown(format!("{status:?}")))
            },
        )
        .await
    }

    /// Waits until the watermarks of all other regions have passed the start of this call.
    pub(super) async fn wait_until_current(&self) {
        let started = Instant::now();
        until_ok(
            &format!("{} has the other regions' writes", self.name),
            || async {
                let (elapsed_ms, status) = (started.elapsed().as_millis() as u64, self.regions().await);
                let has_passed =
                    |link: &RegionLink| link.replicated_until_ms.is_some() && link.lag_ms + 1 < elapsed_ms;
                let is_current = !status.links.is_empty() && status.links.iter().all(has_passed);
                is_current
                    .then_some(())
                    .ok_or_else(|| Status::unknown(format!("{status:?}")))
            },
        )
        .await;
    }

    /// Waits until a get of `key` returns `expected`. An empty slice means NOT_FOUND.
    pub(super) async fn wait_for_values(&self, key: &str, expected: &[&str]) {
        until(&format!("{key} is {expected:?} in {}", self.name), || async {
            self.read(self.running()[0], key).await.unwrap_or_default() == expected
        })
        .await;
    }

    /// Writes the keys `PREFIX-0` and following, each with its name as the value.
    pub(super) async fn load(&self, prefix: &str, count: usize) {
        let clients: Vec<_> = self
            .running()
            .into_iter()
            .take(3)
            .map(|index| self.kv(index))
            .collect();
        let write = |number: usize| {
            let (key, mut client) = (
                format!("{prefix}-{number}"),
                clients[number % clients.len()].clone(),
            );
            async move { client.put(put(&key, &key, &Bytes::new())).await.map(drop) }
        };
        stream::iter(0..count)
            .map(Ok)
            .try_for_each_concurrent(32, write)
            .await
            .unwrap();
    }

    /// Deletes the keys that [`Self::load`] has written.
    pub(super) async fn delete(&self, prefix: &str, count: usize) {
        let client = self.kv(0);
        let delete = |number: usize| {
            let (key, mut client) = (format!("{prefix}-{number}"), client.clone());
            async move {
                let current = client.get(get(&key)).await?.into_inner();
                assert_eq!(values(&current), [key.as_str()]);
                let request = v1::DeleteRequest {
                    key: key.into(),
                    context: current.context,
                    ..v1::DeleteRequest::default()
                };
                client.delete(request).await.map(drop)
            }
        };
        stream::iter(0..count)
            .map(Ok)
            .try_for_each_concurrent(32, delete)
            .await
            .unwrap();
    }

    /// Returns the keys that have a value.
    pub(super) async fn keys(&self) -> Vec<Bytes> {
        let list = || async {
            let (mut keys, mut kv) = (Vec::new(), self.kv(self.running()[0]));
            let mut pages = kv.list_keys(v1::ListKeysRequest::default()).await?.into_inner();
            while let Some(page) = pages.message().await? {
                keys.extend(page.keys);
            }
            Ok::<_, Status>(keys)
        };
        until_ok("the keys are listed", list).await
    }

    /// Returns the Merkle root of each partition on each of its running primaries, which cover every byte of
    /// every record. The root of an empty partition is 0.
    pub(super) async fn roots(&self) -> Vec<(u32, u64)> {
        let mut roots = Vec::new();
        for index in self.running() {
            let mut admin = self.admin(index);
            for partition in 0..self.spec.partitions {
                if let Ok(root) = admin
                    .merkle_root(dynamo_proto::admin::MerkleRootRequest { partition })
                    .await
                {
                    let root = root.into_inner();
                    roots.push((partition, if root.rebuilding { u64::MAX } else { root.root }));
                }
            }
        }
        roots.sort_unstable();
        roots.dedup();
        roots
    }

    pub(super) async fn pulled_records(&self) -> u64 {
        self.metric_sum("dynamo_region_pulled_records_total", "").await
    }

    pub(super) async fn stop_all(&mut self) {
        for index in self.running() {
            self.stop_node(index).await;
        }
    }

    pub(super) async fn start_all(&mut self) {
        for index in 0..self.spec.nodes {
            self.start_node(index).await;
        }
        self.wait_ready().await;
    }

    /// Waits for garbage collection scans on all nodes for at least `graces` grace periods.
    pub(super) async fn wait_graces(&self, graces: u64) {
        let end = self.status(0).await.uptime_s + graces * GRACE_MS / 1000 + 1;
        assert!(deadline().as_millis() > u128::from(graces * GRACE_MS));
        until("the grace periods have passed", || async {
            self.status(0).await.uptime_s >= end
        })
        .await;
    }
}

/// Writes the nodes' security directory, and returns its revision.
fn write_security_dir(
    dir: &TempDir,
    base: &BTreeMap<String, String>,
    keys: &RegionKeys,
    own: &str,
    names: &[&str],
    routes: &BTreeMap<&'static str, (Balancer, Arc<RegionKeys>)>,
) -> String {
    let mut files = base.clone();
    if !names.is_empty() {
        let entry = |name: &&str| json!({"name": name, "address": routes.get(name).map(|route| route.0.address.to_string())});
        let list = json!({"region": own, "regions": names.iter().map(entry).collect::<Vec<_>>()});
        files.insert(LIST.into(), list.to_string());
        files.insert(REGION_CA.into(), keys.ca.clone());
        files.insert(REGION_CERTIFICATE.into(), keys.server.certificate.clone());
        files.insert(REGION_KEY.into(), keys.server.key.clone());
        for (name, (_, keys)) in routes {
            let names = LinkFiles::of(name);
            files.insert(names.ca, keys.ca.clone());
            files.insert(names.certificate, keys.client.certificate.clone());
            files.insert(names.key, keys.client.key.clone());
        }
    }
    let entries: Vec<(&str, &str)> = files
        .iter()
        .map(|(name, content)| (name.as_str(), content.as_str()))
        .collect();
    replace_files(&dir.path().join("nodes"), &entries).unwrap();
    dynamo_tls::nodes::revision(
        &files
            .into_iter()
            .map(|(name, content)| (name, content.into_bytes()))
            .collect(),
    )
}

/// Gives two regions routes to each other and the list `names`.
pub(super) async fn link(first: &mut Site, second: &mut Site, names: &[&str]) {
    first.route_to(second).await;
    second.route_to(first).await;
    tokio::join!(first.set_list(names), second.set_list(names));
}

pub(super) async fn wait_linked(first: &Site, second: &Site) {
    first.wait_for(second.name, State::Linked).await;
    second.wait_for(first.name, State::Linked).await;
}

/// Starts the new regions `eu` and `us` with three nodes each, and waits until they are linked.
pub(super) async fn linked_pair(configure: fn(&mut Config)) -> (Site, Site) {
    link_new(|| spec(3, configure)).await
}

/// Like [`linked_pair`], with one node in each region.
pub(super) async fn single_node_pair(configure: fn(&mut Config)) -> (Site, Site) {
    link_new(|| single_node(configure)).await
}

async fn link_new(spec: impl Fn() -> ClusterSpec) -> (Site, Site) {
    let start = |name| Site::start(name, &["eu", "us"], spec());
    let (mut eu, mut us) = tokio::join!(start("eu"), start("us"));
    link(&mut eu, &mut us, &["eu", "us"]).await;
    wait_linked(&eu, &us).await;
    (eu, us)
}

/// Cuts the connections between two regions in both directions.
pub(super) fn cut(first: &Site, second: &Site) {
    first.balancer(second).cut();
    second.balancer(first).cut();
}

pub(super) fn heal(first: &Site, second: &Site) {
    first.balancer(second).heal();
    second.balancer(first).heal();
}

/// Waits until all replicas in both regions are equal byte for byte.
pub(super) async fn wait_converged(first: &Site, second: &Site) {
    until("the regions have converged", || async {
        let roots = first.roots().await;
        roots.len() == first.spec.partitions as usize && roots == second.roots().await
    })
    .await;
}

/// Waits until no node of the region has a record, not even a tombstone.
pub(super) async fn wait_collected(site: &Site, prefix: &str, count: usize) {
    until(&format!("{} has collected all tombstones", site.name), || async {
        site.roots().await.iter().all(|(_, root)| *root == 0)
    })
    .await;
    // The roots exclude records that are only marked.
    for index in site.running() {
        for number in (0..count).step_by(count.div_ceil(20)) {
            let key = format!("{prefix}-{number}");
            until("the marked records are removed", || async {
                !site.has_record(index, &key).await
            })
            .await;
        }
    }
}
