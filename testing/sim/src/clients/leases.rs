//! Simulated HTTP clients that compete for leases: creates with a TTL that ends during the run. They also run
//! before the upgrade is finished, when nothing is guaranteed yet. The simulated backups omit the leases, so
//! after a restore they are keys that the backup lacks.

use std::rc::Rc;

use super::choose_node;
use super::http::HttpRequest;
use crate::host;
use crate::invariants::conditional::{is_guaranteed, is_upgrade_finished};
use crate::invariants::leases::{self, Grant, LEASE_TTL_MS};
use crate::keys::KeyIx;
use crate::rng::Rng;
use crate::world::{RunPhase, World};

pub const BUCKET: &str = "leases";
pub const CLIENT_COUNT: usize = 2;
/// A key of region 0, whose primaries and guarantees stand for those of the leases.
const PROXY_KEY: KeyIx = 0;
const LEASE_COUNT: usize = 3;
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
            let lease = self.rng.index(LEASE_COUNT);
            self.acquire(lease).await;
            host::sleep(1 + self.rng.exponential(THINK_MS)).await;
        }
    }

    /// I39: every lease expires. Needs a healthy cluster.
    pub async fn acquire_all(mut self) {
        let deadline_ms = host::now_ms() + 5 * LEASE_TTL_MS;
        for lease in 0..LEASE_COUNT {
            while !self.acquire(lease).await {
                if host::now_ms() > deadline_ms {
                    let oracle = &mut self.world.oracle();
                    if leases::has_reliable_time(oracle) {
                        oracle.report_violation("I39", format!("lease {lease} does not expire"));
                    }
                    return;
                }
                host::sleep(THINK_MS).await;
            }
        }
    }

    /// Returns true if the lease was granted.
    async fn acquire(&mut self, lease: usize) -> bool {
        let request = HttpRequest {
            method: "PUT",
            target: format!("/v1/{BUCKET}/{lease}?ttl={}s", LEASE_TTL_MS / 1000),
            headers: vec![("if-none-match", "*".to_owned())],
            body: self.rng.bits().to_string(),
        };
        let (began_ms, is_checked) = (host::now_ms(), is_upgrade_finished(&self.world.oracle()));
        let node = choose_node(&self.world, &mut self.rng, 0, PROXY_KEY);
        let Some(response) = request.send(node).await.filter(|response| response.status == 204) else {
            return false;
        };
        let token = response.headers.get("dynamo-fencing-token");
        let grant = Grant {
            lease,
            began_ms,
            ended_ms: host::now_ms(),
            token: token.and_then(|token| token.parse().ok()).unwrap_or(0),
        };
        tracing::debug!("n{node} grants {grant:?}");
        let oracle = &mut self.world.oracle();
        if is_checked && is_guaranteed(oracle, PROXY_KEY) {
            leases::on_grant(oracle, grant);
        }
        true
    }
}
