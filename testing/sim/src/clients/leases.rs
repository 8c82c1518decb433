//! Simulated HTTP clients that compete for leases: creates with a TTL that ends during the run. The leases are
//! [mixed keys](super::mixed), which other clients also update and delete.

use std::rc::Rc;

use dynamo_core::bucket::Conflict;

use super::choose_node;
use super::http::HttpRequest;
use crate::host;
use crate::invariants::conditional::is_guaranteed;
use crate::invariants::leases::{self, Grant, LEASE_TTL_MS};
use crate::keys::KeyIx;
use crate::mixed_history::{ItemChange, MixedOutcome, MixedWrite, Precondition};
use crate::rng::Rng;
use crate::world::{RunPhase, World};

pub const CLIENT_COUNT: usize = 2;
const THINK_MS: u64 = 200;

pub struct LeaseClient {
    world: Rc<World>,
    rng: Rng,
}

impl LeaseClient {
    pub fn new(world: Rc<World>, client_index: usize) -> Self {
        let name = format!("lease client {client_index} at {}", host::now_ms());
        Self {
            rng: Rng::new(world.knobs.seed, &name),
            world,
        }
    }

    /// Tries to acquire leases until the quiet phase begins.
    pub async fn run(mut self) {
        while self.world.phase.get() != RunPhase::Quiet {
            let keys = self.active_leases();
            let key = keys[self.rng.index(keys.len())];
            self.acquire(key).await;
            host::sleep(1 + self.rng.exponential(THINK_MS)).await;
        }
    }

    /// I39: every lease expires. Needs a healthy cluster.
    pub async fn acquire_all(mut self) {
        let deadline_ms = host::now_ms() + 5 * LEASE_TTL_MS;
        for key in self.active_leases() {
            while !self.acquire(key).await {
                if host::now_ms() > deadline_ms {
                    let oracle = &mut self.world.oracle();
                    if leases::has_reliable_time(oracle) {
                        oracle.report_violation("I39", format!("the lease on key {key} does not expire"));
                    }
                    return;
                }
                host::sleep(THINK_MS).await;
            }
        }
    }

    /// Returns the leases that the mixed clients have written, and the next one.
    fn active_leases(&self) -> Vec<KeyIx> {
        let oracle = self.world.oracle();
        let mut keys: Vec<KeyIx> = oracle
            .keys
            .all()
            .filter(|key| oracle.keys.get(*key).is_lease)
            .collect();
        let is_written = |key: &KeyIx| {
            oracle
                .mixed
                .get(key)
                .is_some_and(|history| !history.writes.is_empty())
        };
        keys.truncate(1 + keys.partition_point(is_written));
        keys
    }

    /// Returns true if the lease was granted.
    async fn acquire(&mut self, key: KeyIx) -> bool {
        let request = self.create_request(key);
        let began_ms = host::now_ms();
        let (began, index) = {
            let oracle = &mut self.world.oracle();
            let history = oracle.mixed(key);
            let began = history.tick();
            history.acquisitions.push(MixedWrite {
                may_expire_from: began,
                ..MixedWrite::new(began, ItemChange::Add, Precondition::Absent)
            });
            (began, history.acquisitions.len() - 1)
        };
        let region = self.world.oracle().home_region(key);
        let node = choose_node(&self.world, &mut self.rng, region, key);
        let Some(response) = request.send(node).await else {
            return false;
        };
        tracing::debug!("key {key}: lease request at n{node}: {response:?}");
        let oracle = &mut self.world.oracle();
        let ended = oracle.mixed(key).tick();
        let acquisition = &mut oracle.mixed(key).acquisitions[index];
        match response.status {
            200 | 204 => acquisition.outcome = MixedOutcome::Applied(ended),
            412 => {
                acquisition.outcome = MixedOutcome::Rejected(ended);
                return false;
            }
            _ => return false,
        }
        let token = response.headers.get("dynamo-fencing-token");
        let is_plain = matches!(oracle.keys.get(key).conflict, Conflict::Siblings | Conflict::Lww);
        let grant = Grant {
            key,
            began,
            began_ms,
            ended_ms: host::now_ms(),
            token: is_plain.then(|| token.and_then(|token| token.parse().ok()).unwrap_or(0)),
        };
        if is_guaranteed(oracle, key) {
            leases::on_grant(oracle, grant);
        }
        true
    }

    /// Returns a request that creates a value without an item of the key's mixed history.
    fn create_request(&self, key: KeyIx) -> HttpRequest {
        let info = self.world.oracle().keys.get(key).clone();
        let (method, update, body) = match info.conflict {
            Conflict::Counter => ("POST", "&add=0", ""),
            Conflict::Set => ("POST", "&add=lease", ""),
            Conflict::Map => ("POST", "&field=lease&add=1", ""),
            _ => ("PUT", "", "lease"),
        };
        HttpRequest {
            method,
            target: format!(
                "/v1/{}/{key}?ttl={LEASE_TTL_MS}ms{update}",
                info.storage_key.bucket()
            ),
            headers: vec![("if-none-match", "*".to_owned())],
            body: body.to_owned(),
        }
    }
}
