//! A sample of the simulator's fault matrix (`testing/sim/tests/requests/single_faults.rs`), with real processes
//! and the default client.

use dynamo_client::Context;
use dynamo_core::health::Condition;
use dynamo_proto::fault::SetRequest;
use dynamo_test_cluster::{
    binary,
    writers::{Writers, assert_no_lost_writes},
};
use dynamo_test_support::until;

use super::world::{ClusterSpec, World, name, scenario};

const FAULTY: usize = 2;

/// Injects `fault` while clients write. Checks that no call fails, and that the healed cluster has all writes.
fn check(nodes: usize, fault: impl AsyncFnOnce(&mut World) + Send) {
    let spec = ClusterSpec {
        nodes,
        ..ClusterSpec::FIVE
    };
    scenario(spec, async |mut world: World| {
        let client = world.client().await;
        let writers = Writers::start(&client, 2, 20, 5);
        fault(&mut world).await;
        for number in 0..100 {
            let key = format!("during-{number}");
            client.put(&key, "1", &Context::none()).await.unwrap();
            client.get(&key).await.unwrap();
        }
        let outcome = writers.stop().await;
        let (_, unknown, rejected) = outcome.counts();
        assert_eq!((unknown, rejected), (0, 0), "{:?}", outcome.failures);
        world.network.heal();
        world.wait_equal().await;
        assert_no_lost_writes(&client, &outcome.history).await;
    });
}

async fn wait_for_condition(world: &World, condition: Condition) {
    until(&format!("the member reports {condition:?}"), async || {
        let names = dynamo_proto::health::names(&world.status(FAULTY).await);
        names.iter().any(|name| name == condition.name())
    })
    .await;
}

#[test]
fn member_that_cannot_open_connections_is_reported_and_fails_no_call() {
    for nodes in [3, 6] {
        check(nodes, async |world| {
            for node in world.ring.nodes() {
                let peer = node.addresses().peer;
                let (ip, port) = (peer.ip(), peer.port());
                let rule = format!("iptables -w 10 -A OUTPUT -p tcp -d {ip} --dport {port} -j DROP");
                world.network.sh(FAULTY, &rule);
            }
            wait_for_condition(world, Condition::Isolated).await;
            let (destination, admin) = (
                tempfile::tempdir().unwrap(),
                world.ring.nodes()[0].addresses().admin,
            );
            let mut backup = tokio::process::Command::new(binary("dynamoctl"));
            backup.args(["--admin", &admin.to_string(), "-o", "json", "backup", "create"]);
            let output = backup.arg(destination.path()).output().await.unwrap();
            let report = String::from_utf8_lossy(&output.stdout);
            assert!(report.contains("\"complete\":true"), "{output:?}");
        });
    }
}

#[test]
fn member_with_a_hung_disk_is_reported_fails_no_call_and_exits() {
    check(3, async |world| {
        let stall = SetRequest {
            hold_syncs: true,
            ..SetRequest::default()
        };
        world.set_faults(FAULTY, stall).await;
        wait_for_condition(world, Condition::DiskStalled).await;
        let mut exits = Vec::new();
        until("the process ends", async || {
            exits.extend(world.ring.exited());
            !exits.is_empty()
        })
        .await;
        let message = exits[0].to_string();
        let expected = format!("{} exited unexpectedly with exit status: 75", name(FAULTY));
        assert!(message.starts_with(&expected), "{message}");
    });
}
