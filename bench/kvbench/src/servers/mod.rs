//! The systems that can be measured: how each is started, and a description of its guarantees.

pub(crate) mod cassandra;

pub(crate) mod child;

pub(crate) mod dynamo;

use std::{
    fmt::{self, Display},
    path::Path,
};

use anyhow::{Result, ensure};
use clap::ValueEnum;
use serde::Serialize;

use crate::{
    load::workload::Workload,
    system::{Servers, SystemConfig},
    volume::Volume,
};

/// A system under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Kind {
    /// Dynamo
    #[value(alias = "ours")]
    #[serde(rename = "ours")]
    Dynamo,
    /// Apache Cassandra, reads and writes at QUORUM
    Cassandra,
}

impl Kind {
    /// Fails if the system does not support `shape` or one of the workloads.
    pub(crate) fn check(self, shape: SystemConfig, workloads: &[Workload]) -> Result<()> {
        if self == Self::Dynamo {
            return Ok(());
        }
        ensure!(
            shape.durability.is_common(),
            "{self} supports only --durability written and synced"
        );
        ensure!(!shape.tls, "TLS is not supported for {self}, only for dynamo");
        ensure!(
            shape.volume == Volume::Local,
            "--volume network is not supported for {self}, only for dynamo"
        );
        ensure!(
            !workloads.iter().any(|workload| workload.is_conditional()),
            "conditional puts are not supported for {self}, only for dynamo"
        );
        Ok(())
    }

    /// Starts the servers with their files below `dir`, and waits until they serve requests. Only Dynamo uses
    /// `node`.
    pub(crate) async fn start(
        self,
        dir: &Path,
        shape: SystemConfig,
        node: &dynamo::NodeOptions,
    ) -> Result<Box<dyn Servers>> {
        match self {
            Self::Dynamo => dynamo::start(dir, shape, node).await,
            Self::Cassandra => cassandra::start(dir, shape).await,
        }
    }
}

impl Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.to_possible_value();
        f.pad(value.as_ref().map_or("?", |value| value.get_name()))
    }
}
