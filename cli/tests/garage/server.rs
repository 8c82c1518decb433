//! Runs a Garage server with one empty bucket.

use std::{
    net::TcpStream,
    path::Path,
    process::{Child, Command, Stdio},
};

use dynamo_local::LocalRing;
use dynamo_test_support::{eventually, free_address};
use tempfile::TempDir;

use crate::{
    rings::ring_command,
    runner::{RunOutput, run_with},
};

pub(crate) struct Garage {
    process: Child,
    endpoint: String,
    key: String,
    secret: String,
    _dir: TempDir,
}

impl Garage {
    pub(crate) async fn start() -> Self {
        let install = Path::new(env!("CARGO_MANIFEST_DIR")).join("../bench/peers/install");
        let installed = Command::new(install)
            .arg("garage")
            .stderr(Stdio::inherit())
            .output()
            .unwrap();
        assert!(installed.status.success(), "Garage cannot be installed");
        let binary = Path::new(String::from_utf8(installed.stdout).unwrap().trim()).join("bin/garage");
        let dir = tempfile::tempdir().unwrap();
        let (rpc, api) = (free_address(), free_address());
        let dir_path = dir.path().display();
        let secret = format!("{:064x}", 1);
        let settings = format!(
            r#"replication_factor = 1
metadata_dir = "{dir_path}/meta"
data_dir = "{dir_path}/data"
db_engine = "lmdb"
rpc_secret = "{secret}"
rpc_bind_addr = "{rpc}"
rpc_public_addr = "{rpc}"
allow_world_readable_secrets = true

[s3_api]
s3_region = "garage"
api_bind_addr = "{api}"
"#
        );
        let file = dir.path().join("garage.toml");
        std::fs::write(&file, settings).unwrap();
        let key = format!("GK{:024x}", 1);
        // In production Garage would have its own machine, so run it at the lowest CPU priority.
        let process = Command::new("nice")
            .args(["-n", "19"])
            .arg(binary)
            .arg("-c")
            .arg(file)
            .args(["server", "--single-node", "--default-bucket"])
            .env("GARAGE_DEFAULT_BUCKET", "acme")
            .env("GARAGE_DEFAULT_ACCESS_KEY", &key)
            .env("GARAGE_DEFAULT_SECRET_KEY", &secret)
            .env("RUST_LOG", "warn")
            .spawn()
            .unwrap();
        let garage = Self {
            process,
            endpoint: format!("http://{api}"),
            key,
            secret,
            _dir: dir,
        };
        eventually("Garage accepts connections", || TcpStream::connect(api).is_ok()).await;
        garage
    }

    pub(crate) fn command(&self, ring: &LocalRing) -> tokio::process::Command {
        let mut command = ring_command(ring);
        command
            .env("AWS_ENDPOINT", &self.endpoint)
            .env("AWS_REGION", "garage")
            .env("AWS_ACCESS_KEY_ID", &self.key)
            .env("AWS_SECRET_ACCESS_KEY", &self.secret);
        command
    }

    /// Runs `dynamoctl` against a cluster, with the bucket's credentials.
    pub(crate) async fn ctl(&self, ring: &LocalRing, arguments: &[&str]) -> RunOutput {
        run_with(self.command(ring), arguments, b"").await
    }
}

impl Drop for Garage {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
