//! One address selects one cluster, whatever the environment names.

use dynamo_local::LocalRing;

use crate::{
    rings::{client, ctl, ring, values},
    runner::{command, run_with},
    support::closed_port,
};

async fn run(ring: &LocalRing, line: &str) -> crate::runner::RunOutput {
    ctl(ring, &line.split(' ').collect::<Vec<_>>()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn one_option_overrides_both_addresses_of_the_environment() {
    let (usual, other) = (ring(1, 1, 1, 8).await, ring(1, 1, 1, 8).await);
    let addresses = other.nodes()[0].addresses();
    let (endpoint, admin) = (addresses.client, addresses.admin);
    for ring in [&usual, &other] {
        run(ring, "set k v").await.success();
    }
    let status = run(&other, "status -o json").await.json();
    let other_id = status["nodes"][0]["cluster_id"].as_str().unwrap();

    let (usual_endpoint, usual_admin) = (&usual.endpoints()[0], usual.nodes()[0].addresses().admin);
    for mixed in [
        format!("--endpoint {usual_endpoint} --admin {admin} bucket drop default --yes"),
        format!("--admin {usual_admin} --admin {admin} bucket drop default --yes"),
        format!("--endpoint {usual_endpoint} --endpoint {endpoint} bucket drop default --yes"),
        format!("--endpoint {usual_endpoint} --endpoint {endpoint} delete k"),
    ] {
        let refused = run(&usual, &mixed).await;
        assert!(
            refused.code == 1 && refused.stderr.contains(other_id),
            "{refused}"
        );
    }

    let dropped = run(&usual, &format!("--admin {admin} bucket drop default --yes")).await;
    assert!(dropped.success().stderr.contains(other_id));
    assert_eq!(values(&client(&usual).await, "k").await, ["v"]);
    assert_eq!(run(&other, "get k").await.code, 2);

    let set = format!("--endpoint {endpoint} bucket set sessions --ttl 1h");
    run(&usual, &set).await.success();
    for (ring, has_policy) in [(&usual, false), (&other, true)] {
        let listed = run(ring, "bucket list").await.success();
        assert_eq!(listed.text().contains("sessions"), has_policy, "{listed}");
    }

    let dead = run(&usual, &format!("--endpoint {} status", closed_port())).await;
    assert!(dead.code == 1 && dead.stdout.is_empty(), "{dead}");
}

#[tokio::test(flavor = "multi_thread")]
async fn write_refuses_a_list_of_two_clusters_in_the_environment() {
    let (first, second) = tokio::join!(ring(1, 1, 1, 8), ring(1, 1, 1, 8));
    let endpoints = [first.endpoints(), second.endpoints()].concat();
    let admins = [&first, &second].map(|ring| ring.nodes()[0].addresses().admin.to_string());
    for line in [
        "set k v",
        "delete k",
        "import - --format csv",
        "bucket set sessions --ttl 1h",
    ] {
        let mut mixed = command(&endpoints);
        mixed.env("DYNAMO_ADMIN", admins.join(","));
        let refused = run_with(mixed, &line.split(' ').collect::<Vec<_>>(), b"key,value\nk,v\n").await;
        assert!(
            refused.code == 1 && refused.stderr.contains("cannot select a cluster"),
            "{line}: {refused}"
        );
    }
    for ring in [&first, &second] {
        assert_eq!(run(ring, "get k").await.code, 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn import_names_its_cluster_if_it_can_replace_values() {
    let ring = ring(1, 1, 1, 8).await;
    for (option, is_named) in [("--merge", true), ("--overwrite", true), ("--keep-totals", false)] {
        let input = br#"{"key":"k","value":"v"}"#;
        let output = run_with(command(&ring.endpoints()), &["import", "-", option], input)
            .await
            .success();
        assert_eq!(output.stderr.contains("using cluster"), is_named, "{output}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn admin_command_skips_a_node_that_only_accepts_connections() {
    let ring = ring(1, 1, 1, 8).await;
    let frozen = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (frozen, admin) = (frozen.local_addr().unwrap(), ring.nodes()[0].addresses().admin);
    run(&ring, &format!("--admin {frozen} --admin {admin} bucket list"))
        .await
        .success();
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_port_is_reported_as_such() {
    let ring = ring(1, 1, 1, 8).await;
    let addresses = ring.nodes()[0].addresses();
    for (option, address, command, port) in [
        ("--endpoint", addresses.admin, "get k", "client"),
        ("--endpoint", addresses.http, "keys", "client"),
        ("--endpoint", addresses.admin, "status", "client"),
        ("--admin", addresses.client, "status", "admin"),
        ("--admin", addresses.client, "get k", "admin"),
    ] {
        let output = run(&ring, &format!("{option} {address} {command}")).await;
        let cause = format!("cannot use {address} for {option}: it is not the {port} port");
        assert!(output.code == 1 && output.stderr.contains(&cause), "{output}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn set_and_delete_need_no_context_and_put_warns_about_siblings() {
    let ring = ring(1, 1, 1, 8).await;
    assert_eq!(run(&ring, "put k a").await.success().stderr, "");
    let second = run(&ring, "put k b").await.success();
    assert!(second.stderr.contains("2 siblings"), "{second}");
    assert_eq!(run(&ring, "get k --raw").await.code, 3);
    for (line, advice) in [
        ("get k", "`dynamoctl set`"),
        ("touch k --ttl 1h", "`dynamoctl set --ttl`"),
    ] {
        let output = run(&ring, line).await;
        assert!(output.to_string().contains(advice), "{output}");
    }
    assert_eq!(run(&ring, "set k c").await.success().stderr, "");
    assert_eq!(run(&ring, "get k --raw").await.success().text(), "c");
    run(&ring, "delete k").await.success();
    let deleted = run(&ring, "get k").await;
    assert!(deleted.stderr.contains("`dynamoctl set`"), "{deleted}");
    for key in ["k", "never"] {
        let absent = run(&ring, &format!("get {key}")).await;
        assert!(
            absent.code == 2 && absent.stderr.contains("\"default\""),
            "{absent}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bulk_change_refuses_variables_that_name_two_clusters() {
    let (first, second) = tokio::join!(ring(1, 1, 1, 8), ring(1, 1, 1, 8));
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().display();
    for line in ["set k old", &format!("backup create {path}"), "set k new"] {
        run(&first, line).await.success();
    }
    for line in [
        "import - --format csv --overwrite",
        "import - --format csv --merge",
        &format!("backup restore {path}/1 --only default --replace"),
        "delete --prefix k --yes",
        "delete --all --yes",
        "bucket drop default --yes",
    ] {
        let mut mixed = command(&first.endpoints());
        mixed.env("DYNAMO_ADMIN", second.nodes()[0].addresses().admin.to_string());
        let refused = run_with(mixed, &line.split(' ').collect::<Vec<_>>(), b"key,value\nk,v\n").await;
        assert!(
            refused.code == 1 && refused.stderr.contains("cannot select a cluster"),
            "{line}: {refused}"
        );
    }
    assert_eq!(values(&client(&first).await, "k").await, ["new"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn change_of_bucket_settings_names_its_cluster() {
    let ring = ring(1, 1, 1, 8).await;
    for line in ["bucket set a --ttl 1h", "bucket ensure b --conflict lww"] {
        let output = run(&ring, line).await.success();
        assert!(output.stderr.contains("using cluster"), "{output}");
    }
}
