//! Runs Apache Cassandra, the store closest to Dynamo in topology, quorums and durability.

use std::{fs, net::Ipv4Addr, path::Path, process::Command, time::Duration};

use anyhow::{Context as _, Result};
use futures::future::BoxFuture;
use tokio::net::TcpStream;

use crate::{
    servers::child::{Child, Running, free_ports, host, install},
    system::{Durability, Servers, SystemConfig},
    target,
};

const TEMPLATE: &str = include_str!("../../../peers/cassandra.yaml");
const JVM_OPTIONS: &str = include_str!("../../../peers/cassandra.options");
const LOGBACK: &str = include_str!("../../../peers/logback.xml");
/// Timeout for a node's JVM to start and join, on a busy machine.
const JOIN_TIMEOUT: Duration = Duration::from_mins(3);

/// Starts Cassandra one node at a time, as it requires.
pub(crate) fn start(dir: &Path, shape: SystemConfig) -> BoxFuture<'_, Result<Box<dyn Servers>>> {
    Box::pin(async move {
        let install_dir = install("cassandra").await?;
        let [storage_port, cql_port] = free_ports(shape.nodes)?;
        let mut children = Vec::new();
        for i in 0..shape.nodes {
            let host = host(i);
            let node_dir = dir.join(format!("cassandra{}", i + 1));
            write_configuration(
                &node_dir,
                &yaml(host, &node_dir, [storage_port, cql_port], shape.durability),
            )?;
            let mut command = Command::new("java");
            command.args(arguments(&install_dir, &node_dir));
            let mut child = Child::spawn(&format!("Cassandra {}", i + 1), command, &node_dir.join("log"))?;
            // A node opens its client port once it has joined. Two nodes must not join concurrently.
            child
                .wait_until(JOIN_TIMEOUT, || async move {
                    TcpStream::connect((host, cql_port)).await.is_ok()
                })
                .await?;
            children.push(child);
        }
        let hosts: Vec<String> = (0..shape.nodes)
            .map(|i| format!("{}:{cql_port}", host(i)))
            .collect();
        // The earlier nodes discover the last node shortly after it starts accepting clients.
        let nodes = usize::from(shape.nodes);
        for (child, host) in children.iter_mut().zip(&hosts) {
            child
                .wait_until(JOIN_TIMEOUT, || async {
                    target::cassandra::members(host.clone()).await == Some(nodes)
                })
                .await?;
        }
        let servers: Box<dyn Servers> = Box::new(Running {
            children,
            connect_to: Box::new({
                let hosts = hosts.clone();
                move |index| Box::pin(target::cassandra::connect_to(hosts[index].clone()))
            }),
            connect: Box::new(move || Box::pin(target::cassandra::connect(hosts.clone()))),
            guarantee: guarantee(shape.durability).to_owned(),
        });
        Ok(servers)
    })
}

fn guarantee(durability: Durability) -> &'static str {
    if durability.is_synced() {
        "in the commit log of a quorum of replicas, synced to their disks; the last write wins, quorum reads"
    } else {
        "in the mapped commit log of a quorum of replicas, synced every 10 s; the last write wins, quorum reads"
    }
}

fn write_configuration(node_dir: &Path, yaml: &str) -> Result<()> {
    fs::create_dir_all(node_dir)
        .and_then(|()| fs::write(node_dir.join("cassandra.yaml"), yaml))
        .and_then(|()| fs::write(node_dir.join("logback.xml"), LOGBACK))
        .with_context(|| format!("write Cassandra's configuration into {}", node_dir.display()))
}

fn yaml(host: Ipv4Addr, folder: &Path, [storage_port, cql_port]: [u16; 2], durability: Durability) -> String {
    // `batch` starts a sync for all waiting writes as soon as the previous sync ends: group commit without a
    // timer.
    let commitlog_sync = if durability.is_synced() {
        "commitlog_sync: batch"
    } else {
        "commitlog_sync: periodic\ncommitlog_sync_period: 10s"
    };
    TEMPLATE
        .replace("{host}", &host.to_string())
        .replace("{folder}", &folder.display().to_string())
        .replace("{storage_port}", &storage_port.to_string())
        .replace("{cql_port}", &cql_port.to_string())
        .replace("{commitlog_sync}", commitlog_sync)
}

fn arguments(install_dir: &Path, node_dir: &Path) -> Vec<String> {
    let (lib, node_dir) = (install_dir.join("lib"), node_dir.display());
    let mut arguments = vec![format!("-javaagent:{}", lib.join("jamm-0.4.0.jar").display())];
    arguments.extend(
        JVM_OPTIONS
            .lines()
            .filter(|line| line.starts_with('-'))
            .map(str::to_owned),
    );
    arguments.extend([
        format!("-Dlogback.configurationFile=file://{node_dir}/logback.xml"),
        format!("-Dcassandra.config=file://{node_dir}/cassandra.yaml"),
        format!("-Dcassandra.storagedir={node_dir}"),
        "-cp".to_owned(),
        format!("{}/*", lib.display()),
        "org.apache.cassandra.service.CassandraDaemon".to_owned(),
    ]);
    arguments
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(durability: Durability) -> serde_yaml::Value {
        let text = yaml(host(1), Path::new("/data/2"), [7001, 9043], durability);
        assert!(!text.contains("\"{") && !text.contains(": {"), "{text}");
        serde_yaml::from_str(&text).unwrap()
    }

    #[test]
    fn node_listens_on_its_own_address_and_uses_the_first_node_as_seed() {
        let yaml = parsed(Durability::Written);
        assert_eq!(yaml["listen_address"], "127.0.0.2");
        assert_eq!(yaml["rpc_address"], "127.0.0.2");
        assert_eq!(yaml["native_transport_port"], 9043);
        assert_eq!(
            yaml["seed_provider"][0]["parameters"][0]["seeds"],
            "127.0.0.1:7001"
        );
        assert_eq!(yaml["data_file_directories"][0], "/data/2/data");
    }

    #[test]
    fn commit_log_sync_mode_follows_the_durability_setting() {
        assert_eq!(parsed(Durability::Written)["commitlog_sync"], "periodic");
        assert_eq!(parsed(Durability::Written)["commitlog_sync_period"], "10s");
        let synced = parsed(Durability::Synced);
        assert_eq!(synced["commitlog_sync"], "batch");
        assert!(synced.get("commitlog_sync_period").is_none());
    }

    #[test]
    fn jvm_options_precede_the_main_class() {
        let arguments = arguments(Path::new("/peers/cassandra"), Path::new("/data/1"));
        assert_eq!(arguments[0], "-javaagent:/peers/cassandra/lib/jamm-0.4.0.jar");
        assert!(arguments.contains(&"-Xmx1g".to_owned()));
        assert!(arguments.contains(&"-Dcassandra.config=file:///data/1/cassandra.yaml".to_owned()));
        assert_eq!(arguments[arguments.len() - 2], "/peers/cassandra/lib/*");
    }
}
