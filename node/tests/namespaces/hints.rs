//! Scenarios in which the holder or the target of a hint fails.

use std::fs;

use dynamo_client::{Context, WriteOptions};
use dynamo_test_support::until;

use super::world::{ClusterSpec, World, name, scenario, w};

/// A key is deleted while a primary is down. A fallback stores the tombstone as a hint, and is itself down
/// when the tombstone becomes due for garbage collection. The key is then recreated, and the late hint must
/// not delete the new value.
#[test]
fn late_tombstone_hint_does_not_delete_a_recreated_key() {
    scenario(ClusterSpec::FIVE, async |mut world: World| {
        let client = world.client().await;
        let (primaries, fallbacks) = world.placement("", "key").await;
        let owner = primaries[2];
        let others: Vec<usize> = world
            .all_nodes()
            .into_iter()
            .filter(|node| *node != owner)
            .collect();
        client
            .put_with("key", "old", &Context::none(), &w(3))
            .await
            .unwrap();
        let response = client.get("key").await.unwrap();
        for fallback in &fallbacks {
            world.pause_task(*fallback, "hints", true).await;
        }
        world.network.netsplit(&[owner], &others);
        for other in &others {
            world.wait_down(*other, owner).await;
        }
        client.delete("key", &response.context).await.unwrap();
        let mut holder = None;
        until("a fallback keeps the tombstone", async || {
            for fallback in &fallbacks {
                if world.hints_for(*fallback, owner).await > 0 {
                    holder = Some(*fallback);
                }
            }
            holder.is_some()
        })
        .await;
        let holder = holder.unwrap();
        world.ring.kill(&name(holder)).await.unwrap();
        world.network.heal();
        until("the tombstone is on all primaries", async || {
            for node in &primaries {
                let copy = world.local("", *node, "key").await;
                if !copy.versions.is_empty() || !copy.state.unwrap().present {
                    return false;
                }
            }
            true
        })
        .await;
        // Wait ten times as long as garbage collection takes. The test checks that nothing happens, so there
        // is no condition to wait for.
        tokio::time::sleep(std::time::Duration::from_secs(4)).await;
        for node in &primaries {
            let is_present = world.local("", *node, "key").await.state.unwrap().present;
            assert!(is_present, "tombstone collected while the hint holder is down");
        }
        client
            .put_with("key", "new", &Context::none(), &w(3))
            .await
            .unwrap();
        world.ring.start_nodes("all").await.unwrap();
        for fallback in fallbacks {
            world.pause_task(fallback, "hints", false).await;
        }
        world.wait_equal().await;
        for node in primaries {
            assert_eq!(world.local_values(node, "key").await, ["new"]);
        }
    });
}

/// If the target of hints loses its volume, the hints are delivered to its next incarnation.
#[test]
fn hints_are_delivered_to_a_target_that_lost_its_volume() {
    scenario(ClusterSpec::FIVE, async |mut world: World| {
        let client = world.client().await;
        let keys = world.keys_of(2, 40).await;
        let before = world.status(2).await;
        world.ring.kill(&name(2)).await.unwrap();
        for node in [1, 3, 4, 5] {
            world.wait_down(node, 2).await;
        }
        for key in &keys {
            client.put_with(key, "1", &Context::none(), &w(3)).await.unwrap();
        }
        let mut hints = 0;
        for node in [1, 3, 4, 5] {
            hints += world.hints_for(node, 2).await;
        }
        assert!(hints >= keys.len() as u64, "{hints}");
        fs::remove_dir_all(world.data(2)).unwrap();
        world.wait_recovered().await;
        world.wait_equal().await;
        let after = world.status(2).await;
        assert!(after.incarnation_generation > before.incarnation_generation);
        for key in &keys {
            assert_eq!(world.local_values(2, key).await, ["1"]);
        }
    });
}

/// An exhausted hint budget does not fail writes. Fallbacks decline the hints, and anti-entropy repairs the
/// replica instead.
#[test]
fn exhausted_hint_budget_fails_no_write() {
    let spec = ClusterSpec {
        configure: |config| config.hints.bytes_max = 4 << 10,
        ..ClusterSpec::FIVE
    };
    scenario(spec, async |mut world: World| {
        let client = world.client().await;
        let keys = world.keys_of(2, 100).await;
        world.ring.kill(&name(2)).await.unwrap();
        let value = "v".repeat(500);
        let options = WriteOptions::default();
        for key in &keys {
            client
                .put_with(key, value.clone(), &Context::none(), &options)
                .await
                .unwrap();
        }
        let mut declined = 0;
        for node in [1, 3, 4, 5] {
            let hints = world.hints(node).await;
            assert!(hints.bytes <= hints.bytes_max, "{hints:?}");
            declined += hints.declined;
        }
        assert!(declined > 0, "no hint was declined");
        world.wait_recovered().await;
        world.wait_equal().await;
        for key in &keys {
            assert_eq!(world.local_values(2, key).await, [value.as_str()]);
        }
    });
}
