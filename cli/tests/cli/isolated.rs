//! Bucket policies while an admin address leads to a member that is cut off from its peers.

use dynamo_test_support::until;

use crate::{
    admin,
    rings::{ctl, ring},
    runner::run_admin,
};

#[tokio::test]
async fn policies_are_read_and_changed_at_a_member_that_is_not_isolated() {
    let (isolated, connected) = (admin::start_isolated().await, admin::start().await);
    let both = format!("{isolated},{connected}");
    let list = async |addresses: &str| {
        run_admin(addresses, &["bucket", "list", "--no-count"])
            .await
            .success()
    };

    run_admin(&both, &["bucket", "set", "carts", "--conflict", "set"])
        .await
        .success();
    for addresses in [&connected, &both] {
        let listed = list(addresses).await;
        assert!(
            listed.text().contains("carts") && listed.stderr.is_empty(),
            "{listed}"
        );
    }
    let outdated = list(&isolated).await;
    assert!(!outdated.text().contains("carts"), "{outdated}");
    assert!(outdated.stderr.contains("may be outdated"), "{outdated}");

    run_admin(&both, &["bucket", "delete-policy", "carts", "--force"])
        .await
        .success();
    assert!(!list(&connected).await.text().contains("carts"));
}

#[tokio::test]
async fn bucket_restore_creates_no_policy_at_an_isolated_member() {
    let mut ring = ring(3, 3, 3, 8).await;
    let destination = tempfile::tempdir().unwrap();
    let path = destination.path().display();
    for line in [
        "bucket set views --conflict counter",
        "-b views update counter home",
        &format!("backup create {path}"),
    ] {
        ctl(&ring, &line.split(' ').collect::<Vec<_>>()).await.success();
    }
    for node in ["node-2", "node-3"] {
        ring.kill(node).await.unwrap();
    }
    let list = async || ctl(&ring, &["bucket", "list", "--no-count"]).await.success();
    until("node-1 is isolated", async || {
        list().await.stderr.contains("may be outdated")
    })
    .await;

    let restore = format!("backup restore {path}/1 --only views --into copy");
    let restored = ctl(&ring, &restore.split(' ').collect::<Vec<_>>()).await;
    assert_eq!(restored.code, 1, "{restored}");
    assert!(
        restored.stderr.contains("cannot reach most of its peers"),
        "{restored}"
    );
    assert!(!list().await.text().contains("copy"));
}
