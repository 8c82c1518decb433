//! Counts the requests of one reconciliation pass. A full `status` makes a node query every member, and a
//! full `transition` lists every member, so their numbers must not grow with the cluster.

use std::collections::BTreeMap;

use dynamo_operator_sim::world::{Simulated, World, condition_status, message};
use serde_json::json;

use super::replica_loss::lose_two_volumes;

/// Runs one pass, and returns its numbers of calls by operation. API server reads count as `GET`.
async fn calls_of_one_pass(world: &World) -> BTreeMap<String, usize> {
    let operator = world.operator();
    operator.reconcile(&world.get("demo").await).await.unwrap();
    let mut counts = BTreeMap::new();
    for call in operator.faults.calls() {
        let (operation, _target) = call.description.rsplit_once(' ').unwrap();
        *counts.entry(operation.to_owned()).or_default() += 1;
    }
    counts
}

async fn serving(members: usize) -> Simulated {
    let simulated = Simulated::new().await;
    simulated.world.serve(json!({"members": members})).await;
    simulated
}

#[tokio::test(start_paused = true)]
async fn pass_sends_two_brief_requests_per_member_and_a_constant_number_of_others() {
    let mut others = Vec::new();
    for members in [6, 48] {
        let mut calls = calls_of_one_pass(&serving(members).await.world).await;
        println!("{members} members: {calls:?}");
        let brief = ["brief status", "brief transition"].map(|operation| calls.remove(operation));
        assert_eq!(brief, [Some(members); 2]);
        assert_eq!((calls["status"], calls["transition"], calls["ring"]), (1, 1, 1));
        others.push(calls);
    }
    assert_eq!(others[0], others[1]);
}

#[tokio::test(start_paused = true)]
async fn member_with_broken_links_reports_its_own_availability() {
    let world = &serving(6).await.world;
    let peers = ["demo-a-0", "demo-a-1", "demo-b-0", "demo-b-1"];
    world.nodes.break_links(world.ip("demo-c-1").await, &peers);
    assert_eq!(calls_of_one_pass(world).await["status"], 2);
    let status = world.status("demo").await;
    assert_eq!(condition_status(&status, "QuorumAvailable"), "False");
    assert!(message(&status, "QuorumAvailable").contains("demo-c-1 does not reach"));
}

/// Accepting data loss requires that no member sees a replica that can still recover.
#[tokio::test(start_paused = true)]
async fn every_member_computes_the_availability_while_recovery_is_stuck() {
    let world = &serving(3).await.world;
    lose_two_volumes(world, &world.operator()).await;
    assert_eq!(calls_of_one_pass(world).await["status"], 3);
}
