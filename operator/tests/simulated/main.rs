//! The operator against an API server, kubelet and nodes in memory (`operator/sim`), for what takes thousands
//! of runs. `the_simulated_api_server_answers_as_the_real_one` sends the same requests to it and to a real
//! one.
//!
//! The stories are an install, a scale-out, a scale-in, an evacuation, the removal of a zone, a restart of
//! all pods, and the growth of all volumes. Each must end as it does without faults, and pods and claims that
//! were to stay must be the same ones.
//!
//! | what goes wrong | where it is tested; `api_server` is `operator/tests/api_server` |
//! |---|---|
//! | the operator is killed before or after any of its calls | `crash`; `api_server/crash` |
//! | two operators, one killed after the other, or both at once | `crash`; `api_server/install`, `change` |
//! | the spec changes in the middle of a change | `mind`; `api_server/change` |
//! | nodes remember marks of an earlier life | `loss` |
//! | a member that is to leave, or a majority, does not answer | `loss`; `api_server/change` |
//! | there is too little space, or there are too few zones or members | `api_server/change`, `specs` |
//! | any read is up to five versions old | `faults`; `api_server/install` |
//! | the cluster was deleted and created again under the same name | `loss` |
//! | watch events are missed, one or all | `events` |
//! | claims are deleted under running pods, and then the cluster is to stop | `copies`, `crash` |
//! | two volumes are lost within one rebuild; a k8s node is gone, and its disk whole | `copies` |
//! | all of that at random, with long rebuilds and a cluster that is made anew on copies of its claims | `people` |
//! | a pod and its claim vanish, and nobody saw it | `loss` |
//! | the answer of a write is lost; calls are refused, with conflicts and throttling | `faults` |
//! | three calls in ten fail for ten minutes | `events` |
//! | an image is bad | `api_server/life` |
//! | pods are to restart while another one is down | `operator/src/controller/tests/plan.rs` |
//! | a pod never ends, because its Kubernetes node is gone | `loss` |
//! | a volume is lost, or its claim deleted by hand | `loss`; `api_server/change`, `life` |
//! | a cluster is created over its old volumes, or over foreign ones | `api_server/life`, `install` |
//! | all pods restart while no operator runs | `api_server/life`; `e2e/tests/kubernetes` |
//! | a spec is bad | `api_server/specs` |
//! | the API server refuses objects; a quota refuses pods; a size or class is mistyped | `refused` |
//! | several quotas apply, or a quota has a scope | `api_server/quotas` |
//! | the kubelet defers a resize or cannot complete it | `resources` |
//! | k8s nodes are drained, the operator is upgraded, the cluster is stopped | `day_two` |
//! | backups fail, cannot begin, or may not be made; a new cluster begins with one | `backups` |
//! | a cluster goes from plaintext to TLS and back, its Secrets vanish or are another one's | `security` |
//!
//! A steady cluster costs no writes to the API server (`api_server/install`), and few reads (`crowd`).

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::large_futures,
    reason = "a failed test panics, and its futures are few"
)]

mod random;
mod stories;

mod backups;
mod certificates;
mod copies;
mod crash;
mod crowd;
mod day_two;
mod events;
mod faults;
mod loss;
mod mind;
mod people;
mod refused;
mod resources;
mod security;
mod tokens;

/// Of calls that something is to befall, one after the other: all, or, in every run of the tests, one in fifteen.
fn step() -> usize {
    dynamo_history::explored(1, 15) as usize
}
