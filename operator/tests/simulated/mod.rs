//! Tests the operator against an in-memory API server, kubelet and nodes (`testing/operator-sim`), for tests
//! that need thousands of runs. `simulated_api_server_responses_match_real_api_server` compares the simulated
//! API server with a real one.
//!
//! The `scenarios` are an install, a scale-out, a scale-in, an evacuation, the removal of a zone, a
//! restart of all pods, the expansion of all volumes, and the deletion of all PVCs. Each must reach the same
//! final state with and without faults, and must not recreate pods or PVCs that should be unaffected.
//!
//! | fault | test module (`api_server` is `operator/tests/api_server`) |
//! |---|---|
//! | the operator is killed before or after any of its calls | `crash`; `api_server/crash` |
//! | two operators are killed in succession, or run concurrently | `crash`; `api_server/install`, `change` |
//! | the spec changes during a ring transition | `spec_changes`; `api_server/change` |
//! | annotations are left over from an earlier incarnation | `loss` |
//! | a member to be removed, or a majority, is unreachable | `loss`; `api_server/change` |
//! | there is too little disk space, or there are too few zones or members | `api_server/change`, `specs` |
//! | any read is stale by up to five versions | `faults`; `api_server/install` |
//! | the cluster was deleted and recreated under the same name | `loss` |
//! | one or all watch events are missed | `events` |
//! | PVCs are deleted under running pods, and then the cluster is stopped | `replica_loss`, `crash` |
//! | two volumes are lost in one rebuild; a Kubernetes node is gone but not its disk | `replica_loss` |
//! | random volume faults, with long rebuilds and a cluster recreated on copies of its PVCs | `user_errors` |
//! | a pod and its PVC disappear unobserved | `loss` |
//! | a write's response is lost; calls fail with conflicts and throttling | `faults` |
//! | 30 % of calls fail for ten minutes | `events` |
//! | a bad setting or node selector is rolled out and reverted; a wait passes its deadline | `bad_settings` |
//! | an image is bad | `api_server/lifecycle` |
//! | pods need a restart while another pod is down | `operator/src/controller/tests/plan.rs` |
//! | a pod is stuck terminating, because its Kubernetes node is gone | `loss` |
//! | a volume is lost, or its PVC is deleted manually | `loss`; `api_server/change`, `lifecycle` |
//! | a cluster is created over its old volumes or another cluster's | `api_server/lifecycle`, `install` |
//! | all pods restart while no operator runs | `api_server/lifecycle`; `e2e/tests/kubernetes` |
//! | a spec is invalid | `api_server/specs` |
//! | the API server rejects objects; a quota rejects pods; a size or class is mistyped | `rejections` |
//! | data grows at random; a volume's expansion is rejected or stuck | `auto_expand` |
//! | random edits, reverts, pauses, expansions, quotas, outages and operator crashes | `sequences` |
//! | all pods are down while the spec is invalid or reads fail | `outages` |
//! | a StatefulSet's pod template is edited directly | `api_server/template_edits` |
//! | several quotas apply, or a quota has a scope | `api_server/quotas` |
//! | the kubelet defers a resize or cannot complete it | `resources` |
//! | Kubernetes nodes are drained, the operator is upgraded, the cluster is stopped | `day_two` |
//! | backups fail, cannot start, or are forbidden | `backups` |
//! | a restore fails, is changed or cancelled, lacks files, or loses a member | `restores` |
//! | Velero restores the namespace; a restored cluster is recreated | `recreation` |
//! | the private key of an encrypted backup is missing or wrong | `encrypted_restore` |
//! | a bucket's limits are changed manually, or the members are too old for limits | `bucket_limits` |
//! | members run below the oldest supported format generation | `old_members` |
//! | a cluster migrates to TLS and back; its Secrets are deleted or belong to another cluster | `security` |
//! | a region's Secret is copied or deleted; the operator is killed while it sets up a region | `regions` |
//!
//! A cluster in steady state causes no API server writes (`api_server/install`) and few reads (`idle_load`).
//! The cost of a pass is linear in the number of members (`pass_cost`).

mod random;
mod scenarios;

mod auto_expand;
mod backups;
mod bad_settings;
mod bucket_limits;
mod certificates;
mod crash;
mod day_two;
mod encrypted_restore;
mod events;
mod faults;
mod idle_load;
mod loss;
mod old_members;
mod outages;
mod pass_cost;
mod recreation;
mod regions;
mod rejections;
mod replica_loss;
mod resources;
mod restores;
mod security;
mod sequences;
mod spec_changes;
mod tokens;
mod user_errors;

/// Returns the stride between calls that get a fault: every call in full runs, and every fifteenth by
/// default.
fn fault_stride() -> usize {
    dynamo_history::case_count(1, 15) as usize
}
