//! Request routing: a request goes to a replica of its key if the ring is known. Paper: §6.4.

use std::sync::{
    Arc, Once,
    atomic::{AtomicUsize, Ordering},
};

use arc_swap::ArcSwapOption;
use dynamo_core::{
    ring::{Member, Placement, Ring, RingParts},
    types::{ClusterId, KeyHash, MemberId, Zone},
};
use dynamo_proto::v1;
use parking_lot::Mutex;

use crate::{
    attempts::Attempts,
    config::Settings,
    error::Error,
    location::Report,
    nodes::{Node, Nodes},
};

/// The rank class of members other than the key's primaries, which have the classes below it.
const CLASS_MEMBER: u8 = 3;
/// The rank class of endpoints that are not members.
const CLASS_ENDPOINT: u8 = 5;
/// An operation tries an endpoint after this many unreachable members, because trying all of them would
/// outlast its deadline.
const UNREACHABLE_MEMBERS_MAX: usize = 2;

/// A snapshot of a client's routing state, from [`Client::status`](crate::Client::status).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct ClientStatus {
    /// The UUID of the client's cluster. `None` until a node has reported it.
    pub cluster: Option<String>,
    /// The client's zone, if it has one.
    pub zone: Option<String>,
    /// The ids of the ring's members. Empty without a ring.
    pub members: Vec<String>,
    /// The ids of the members to which the client has a working connection.
    pub connected: Vec<String>,
}

/// Selects nodes from the endpoints and the ring.
#[derive(Debug)]
pub(crate) struct Router {
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) endpoints: Vec<Arc<Node>>,
    zone: Option<String>,
    unknown_zone_warning: Once,
    /// The client's cluster. The lock is held while `routes` changes, so that the two always match.
    cluster: Mutex<Option<ClusterId>>,
    routes: ArcSwapOption<Routes>,
    rotation_counter: AtomicUsize,
}

/// A ring, and the `Node` through which each of its members is reached.
#[derive(Debug)]
pub(crate) struct Routes {
    pub(crate) placement: Placement,
    /// The client's `Node` for each ring member, by index. `None` if the member's address is unknown or
    /// invalid.
    pub(crate) members: Vec<Option<Arc<Node>>>,
    /// Whether each ring member is in the client's zone, indexed like the ring's members.
    pub(crate) in_own_zone: Vec<bool>,
}

/// The reason why a ring from a node is rejected.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RingRejected {
    #[error("the ring cannot be read: {0}")]
    Invalid(String),
    #[error("the ring belongs to cluster {0}, but this client is bound to another cluster")]
    ForeignCluster(ClusterId),
}

impl Router {
    pub(crate) fn new(settings: Settings, endpoints: &[String], zone: Option<String>) -> Result<Self, Error> {
        let nodes = Arc::new(Nodes::new(settings));
        let endpoints = endpoints
            .iter()
            .map(|address| nodes.get_or_create(address))
            .collect::<Result<_, _>>()?;
        Ok(Self {
            nodes,
            endpoints,
            zone,
            unknown_zone_warning: Once::new(),
            cluster: Mutex::new(None),
            routes: ArcSwapOption::empty(),
            // Start at random, so that applications that start together do not all use the same node first.
            rotation_counter: AtomicUsize::new(rand::random::<u16>().into()),
        })
    }

    /// Returns the client's cluster, once a node has reported it.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        *self.cluster.lock()
    }

    /// Binds the client to `cluster`, unless the client already has a cluster.
    pub(crate) fn bind(&self, cluster: ClusterId) {
        let mut current = self.cluster.lock();
        if current.is_none() {
            *current = Some(cluster);
            self.nodes.set_ring(cluster, 0);
        }
    }

    /// Binds the client to another cluster, and discards the ring and all connections.
    pub(crate) fn move_to(&self, cluster: ClusterId) {
        let mut current = self.cluster.lock();
        *current = Some(cluster);
        self.routes.store(None);
        self.nodes.set_ring(cluster, 0);
        self.nodes.reconnect_all();
        self.nodes.retain(|node| self.is_endpoint(node));
        // The endpoints were marked down only for belonging to the new cluster.
        for endpoint in &self.endpoints {
            endpoint.on_response();
        }
    }

    fn is_endpoint(&self, node: &Node) -> bool {
        self.endpoints.iter().any(|endpoint| endpoint.id == node.id)
    }

    pub(crate) fn status(&self) -> ClientStatus {
        let mut status = ClientStatus {
            cluster: self.cluster().as_ref().map(ToString::to_string),
            zone: self.zone.clone(),
            ..ClientStatus::default()
        };
        if let Some(routes) = self.routes() {
            for (member, node) in routes.placement.ring().members().iter().zip(&routes.members) {
                status.members.push(member.id.to_string());
                if node.as_deref().is_some_and(Node::is_connected) {
                    status.connected.push(member.id.to_string());
                }
            }
        }
        status
    }

    /// Returns the next round-robin position for [`Router::pick`].
    pub(crate) fn next_rotation(&self) -> usize {
        self.rotation_counter.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the epoch of the ring in use, or 0 without a ring.
    pub(crate) fn epoch(&self) -> u64 {
        self.ring().map_or(0, |ring| ring.epoch())
    }

    /// Returns the ring in use.
    pub(crate) fn ring(&self) -> Option<Arc<Ring>> {
        self.routes
            .load()
            .as_ref()
            .map(|routes| Arc::clone(routes.placement.ring()))
    }

    /// Returns the ring in use, with its members' nodes.
    pub(crate) fn routes(&self) -> Option<Arc<Routes>> {
        self.routes.load_full()
    }

    /// Returns the epoch to send in `GetRing`, so that the response can omit an unchanged ring. Returns 0
    /// while an address is unknown, a member reports an IP address or a node is down, because addresses
    /// change without a new epoch.
    pub(crate) fn known_epoch(&self) -> u64 {
        let is_fixed = |node: &Option<Arc<Node>>| node.as_ref().is_some_and(|node| node.report().is_none());
        match &*self.routes.load() {
            Some(routes) if routes.members.iter().all(is_fixed) && !self.nodes.has_down_node() => {
                routes.placement.ring().epoch()
            }
            _ => 0,
        }
    }

    /// Adopts a ring if it belongs to the same cluster and is not older. The same version may have new
    /// addresses.
    pub(crate) fn adopt(&self, ring: v1::Ring) -> Result<(), RingRejected> {
        let entries = ring.members.clone();
        let ring = Arc::new(decode(ring)?);
        let mut cluster = self.cluster.lock();
        if *cluster.get_or_insert(ring.cluster_id()) != ring.cluster_id() {
            return Err(RingRejected::ForeignCluster(ring.cluster_id()));
        }
        if self
            .ring()
            .is_some_and(|current| current.version() > ring.version())
        {
            return Ok(());
        }
        self.nodes.set_ring(ring.cluster_id(), ring.epoch());
        let members = entries
            .into_iter()
            .map(|entry| self.adopt_member(entry))
            .collect();
        let in_own_zone: Vec<bool> = ring
            .members()
            .iter()
            .map(|member| {
                self.zone
                    .as_deref()
                    .is_some_and(|zone| zone == member.zone.as_str())
            })
            .collect();
        if let Some(zone) = self.zone.as_deref()
            && !zone.is_empty()
            && !in_own_zone.contains(&true)
        {
            self.unknown_zone_warning.call_once(|| {
                tracing::warn!(zone, "no member is in the client's zone; check DYNAMO_ZONE");
            });
        }
        let routes = Routes {
            placement: Placement::new(ring),
            members,
            in_own_zone,
        };
        let routes = Arc::new(routes);
        self.routes.store(Some(Arc::clone(&routes)));
        self.nodes
            .retain(|node| self.is_endpoint(node) || routes.contains(node));
        Ok(())
    }

    /// Returns a member's node, and stores its IP address. Returns `None` without a valid client address.
    fn adopt_member(&self, entry: v1::RingMember) -> Option<Arc<Node>> {
        let node = self.nodes.get_or_create(&entry.client_address).ok()?;
        if let Ok(ip) = entry.ip_address.parse() {
            let member_id = entry.member_id;
            self.nodes.on_report(&node, Report { member_id, ip });
        }
        Some(node)
    }

    /// Returns the member that coordinates a key's conditional writes while it is reachable.
    pub(crate) fn first_primary(&self, hash: KeyHash) -> Option<MemberId> {
        let routes = self.routes.load();
        let placement = &routes.as_ref()?.placement;
        let first = placement.primaries_of(hash).first()?;
        Some(placement.ring().members()[usize::from(*first)].id.clone())
    }

    /// Opens streams to a key's primaries in the background, so that they can take hedges.
    pub(crate) fn prepare_streams(&self, hash: KeyHash) {
        if let Some(routes) = &*self.routes.load() {
            routes
                .primaries(hash)
                .for_each(|node| self.nodes.prepare_stream(node));
        }
    }

    /// Returns the first of a key's primaries that has a ready stream and can take a hedge. Primaries in the
    /// client's zone come first if `prefers_zone`.
    pub(crate) fn pick_ready_primary(
        &self,
        hash: KeyHash,
        prefers_zone: bool,
        attempts: &Attempts,
    ) -> Option<Arc<Node>> {
        let routes = self.routes()?;
        let candidates = routes.placement.primaries_of(hash).iter().filter_map(|index| {
            let node = routes.members[usize::from(*index)].as_ref()?;
            let is_remote = prefers_zone && !routes.in_own_zone[usize::from(*index)];
            (can_take_hedge(node, attempts) && node.is_ready()).then_some((is_remote, node))
        });
        let (_, node) = candidates.min_by_key(|(is_remote, _)| *is_remote)?;
        Some(Arc::clone(node))
    }

    /// Returns the best node for the next attempt.
    ///
    /// Nodes that are marked down come last. Among the others, those with the fewest attempts in this
    /// operation come first. Ties go to the key's primaries: the preferred one, then those in the client's
    /// zone, then preference list order. This gives each key one usual coordinator, which keeps its contexts
    /// small. Next are the key's fallback nodes in order, or for a request without a key all members in
    /// rotation, and finally the endpoints in rotation. An overdue primary comes after the other primaries,
    /// and any other overdue node after the remaining nodes.
    ///
    /// [`Router::fallback_endpoint`] overrides this order.
    pub(crate) fn pick(
        &self,
        hash: Option<KeyHash>,
        preferred: Option<&MemberId>,
        attempts: &Attempts,
        rotation: usize,
    ) -> Arc<Node> {
        let routes = self.routes.load();
        if let Some(routes) = &*routes
            && let Some(endpoint) = self.fallback_endpoint(routes, attempts, rotation)
        {
            return Arc::clone(endpoint);
        }
        let primaries = match (&*routes, hash) {
            (Some(routes), Some(hash)) => routes.placement.primaries_of(hash),
            _ => &[],
        };
        let mut best = BestCandidate {
            attempts,
            candidate: None,
        };
        if let Some(routes) = &*routes {
            for (order, index) in primaries.iter().map(|index| usize::from(*index)).enumerate() {
                if let Some(node) = &routes.members[index] {
                    let class = if preferred == Some(&routes.placement.ring().members()[index].id) {
                        0
                    } else {
                        1 + u8::from(!routes.in_own_zone[index])
                    };
                    best.consider(node, class, order as u64);
                }
            }
        }
        if let Some((rank, node)) = best.candidate
            && !rank.down
            && rank.attempts == 0
        {
            return Arc::clone(node);
        }
        if let Some(routes) = &*routes {
            routes.consider_others(hash, &mut best, rotation);
        }
        for (index, node) in self.endpoints.iter().enumerate() {
            if !routes.as_ref().is_some_and(|routes| routes.contains(node)) {
                best.consider(
                    node,
                    CLASS_ENDPOINT,
                    rotation_position(index, self.endpoints.len(), rotation),
                );
            }
        }
        // There is at least one endpoint, which is a candidate here or above.
        best.candidate
            .map_or_else(|| Arc::clone(&self.endpoints[0]), |(_, node)| Arc::clone(node))
    }

    /// Returns an endpoint that is not a member, if an operation has tried no such endpoint yet, and has
    /// found `UNREACHABLE_MEMBERS_MAX` members unreachable.
    fn fallback_endpoint(&self, routes: &Routes, attempts: &Attempts, rotation: usize) -> Option<&Arc<Node>> {
        let is_tried = |node: &Node| attempts.count_at(node.id) > 0;
        let members = routes.members.iter().flatten();
        if attempts.node_count() < UNREACHABLE_MEMBERS_MAX
            || members.filter(|node| node.is_down() && is_tried(node)).count() < UNREACHABLE_MEMBERS_MAX
        {
            return None;
        }
        let endpoints = self.endpoints.iter().enumerate();
        let (_, endpoint) =
            endpoints
                .filter(|(_, node)| !routes.contains(node))
                .min_by_key(|(index, node)| {
                    let position = rotation_position(*index, self.endpoints.len(), rotation);
                    (!is_tried(node), node.is_down(), position)
                })?;
        (!is_tried(endpoint)).then_some(endpoint)
    }
}

/// Returns true if a node is responsive, and this operation has not tried it.
pub(crate) fn can_take_hedge(node: &Node, attempts: &Attempts) -> bool {
    !node.is_down() && !node.is_overdue() && attempts.count_at(node.id) == 0
}

impl Routes {
    /// Returns the nodes of a key's primaries whose addresses are known.
    fn primaries(&self, hash: KeyHash) -> impl Iterator<Item = &Arc<Node>> {
        let indexes = self.placement.primaries_of(hash).iter();
        indexes.filter_map(|index| self.members[usize::from(*index)].as_ref())
    }

    /// Returns a member's node, if its address is known.
    pub(crate) fn node_of(&self, member: &MemberId) -> Option<&Arc<Node>> {
        let members = self.placement.ring().members();
        let index = members.iter().position(|other| other.id == *member)?;
        self.members[index].as_ref()
    }

    /// Offers the remaining nodes to `best` as candidates for a request: the key's fallback nodes or, without
    /// a `hash`, all members in a round-robin order that `rotation` selects.
    fn consider_others<'a>(&'a self, hash: Option<KeyHash>, best: &mut BestCandidate<'a>, rotation: usize) {
        if let Some(hash) = hash {
            let ring = self.placement.ring();
            let fallbacks = ring.preference_list(ring.partition_of(hash)).fallbacks;
            for (order, index) in fallbacks.into_iter().enumerate() {
                if let Some(node) = &self.members[index] {
                    best.consider(node, CLASS_MEMBER, order as u64);
                }
            }
            return;
        }
        for (index, node) in self.members.iter().enumerate() {
            if let Some(node) = node {
                let class = CLASS_MEMBER + u8::from(!self.in_own_zone[index]);
                best.consider(
                    node,
                    class,
                    rotation_position(index, self.members.len(), rotation),
                );
            }
        }
    }

    pub(crate) fn contains(&self, node: &Node) -> bool {
        self.members.iter().flatten().any(|member| member.id == node.id)
    }
}

/// The best node found so far for an operation's next attempt, while the router ranks the candidates.
struct BestCandidate<'a> {
    attempts: &'a Attempts,
    candidate: Option<(Rank, &'a Arc<Node>)>,
}

impl<'a> BestCandidate<'a> {
    fn consider(&mut self, node: &'a Arc<Node>, class: u8, order: u64) {
        let rank = Rank {
            down: node.is_down(),
            attempts: self.attempts.count_at(node.id),
            is_not_primary: class >= CLASS_MEMBER,
            is_overdue: node.is_overdue(),
            class,
            order,
        };
        if self.candidate.is_none_or(|(best_rank, _)| rank < best_rank) {
            self.candidate = Some((rank, node));
        }
    }
}

/// A candidate's sort key, compared field by field. The smallest rank wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    down: bool,
    attempts: u32,
    is_not_primary: bool,
    is_overdue: bool,
    class: u8,
    order: u64,
}

/// Returns the position of `index` in a rotation of `count` nodes that advances with `rotation`.
fn rotation_position(index: usize, count: usize, rotation: usize) -> u64 {
    ((index + rotation % count) % count) as u64
}

fn decode(ring: v1::Ring) -> Result<Ring, RingRejected> {
    let invalid = |error: &dyn std::fmt::Display| RingRejected::Invalid(error.to_string());
    let cluster_id = <[u8; 16]>::try_from(ring.cluster_id.as_ref()).map_err(|error| invalid(&error))?;
    let mut members = Vec::with_capacity(ring.members.len());
    for member in ring.members {
        members.push(Member {
            id: MemberId::new(member.member_id).map_err(|error| invalid(&error))?,
            zone: Zone::new(member.zone).map_err(|error| invalid(&error))?,
            weight: member.weight,
        });
    }
    let owners = ring.owners.iter().map(|owner| u16::try_from(*owner));
    let parts = RingParts {
        cluster_id: ClusterId(cluster_id),
        epoch: ring.epoch,
        factor: ring.factor,
        members,
        owners: owners
            .collect::<Result<_, _>>()
            .map_err(|error| invalid(&error))?,
    };
    let decoded = Ring::new(parts).map_err(|error| invalid(&error))?;
    if decoded.hash() != ring.hash {
        return Err(RingRejected::Invalid("its hash does not match".to_owned()));
    }
    Ok(decoded)
}
