//! Arguments of `region`, which sets up and operates multi-region replication.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};

use crate::values;

/// Link regions, wait for replication, or give up a lost region
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl region link --cluster prod/demo --kube-context eu --kube-context us
  dynamoctl region wait --cluster prod/demo --kube-context us")]
pub(crate) struct Region {
    #[command(subcommand)]
    pub(crate) action: RegionAction,
}

#[derive(Debug, Subcommand)]
pub(crate) enum RegionAction {
    Link(RegionLink),
    Wait(RegionWait),
    Unlink(RegionUnlink),
    Credentials(RegionCredentials),
}

/// Copy each region's address and credentials to the other regions, on Kubernetes
///
/// Every DynamoCluster must set spec.region and spec.regions. Its operator then publishes the Secret
/// CLUSTER-region-REGION, which this command copies to the namespaces of the other clusters. The nodes load
/// the copies within three minutes, without a restart. Run the command again after you add, remove or
/// recreate a region, and after a region's address or credentials change. Copies that are up to date are left
/// unchanged. If all listed regions are given, the command also revokes the credentials of removed regions.
///
/// Repeat --kube-context, --cluster or both, once for each region. An option that is given once applies to
/// all regions.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl region link --cluster prod/demo --kube-context eu --kube-context us
  dynamoctl region link --cluster shop/carts --kube-context eu --cluster prod/demo --kube-context us
  dynamoctl region link --cluster eu/demo --cluster us/demo     # two namespaces of one Kubernetes cluster")]
pub(crate) struct RegionLink {
    // These two options replace the global options of the same names, which are not repeatable.
    /// A region's DynamoCluster: NAME or NAMESPACE/NAME; repeatable
    #[arg(long, env = "DYNAMO_CLUSTER", value_name = "CLUSTER")]
    pub(crate) cluster: Vec<String>,
    /// Kubeconfig context of a region; repeatable [default: the current context]
    #[arg(long, value_name = "CONTEXT")]
    pub(crate) kube_context: Vec<String>,
    /// Maximum time to wait for the Secrets and for the addresses of the load balancers, such as 30s or 10m
    #[arg(long, value_name = "DURATION", value_parser = values::duration, default_value = "5m")]
    pub(crate) wait: Duration,
}

/// Wait until this region has every write that the other regions have acknowledged so far
///
/// Run the command against the region that users will move to, after the writes in the other region have
/// stopped. It succeeds once a write quorum of this region provably has those writes, and fails after --wait.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl region wait --cluster prod/demo --kube-context us
  dynamoctl region wait --from eu --wait 2h")]
pub(crate) struct RegionWait {
    /// Wait only for the writes of this region; repeatable [default: all other regions]
    #[arg(long, value_name = "REGION")]
    pub(crate) from: Vec<String>,
    /// Maximum time to wait, such as 30s or 2h
    #[arg(long, value_name = "DURATION", value_parser = values::duration, default_value = "10m")]
    pub(crate) wait: Duration,
}

/// Declare another region permanently lost
///
/// Tombstone garbage collection then stops waiting for that region, and a new cluster can take its name at
/// once. The lost cluster can never be linked again, so its unreplicated writes can only be exported. Run the
/// command in one surviving region; the others adopt the decision. To revoke the lost region's credentials,
/// also remove it from the region lists, and link the remaining regions again.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl region unlink us --yes --cluster prod/demo --kube-context eu")]
pub(crate) struct RegionUnlink {
    /// Name of the lost region
    pub(crate) region: String,
    /// Confirm that the region is permanently lost
    #[arg(long)]
    pub(crate) yes: bool,
}

/// Create the region lists and certificates for regions outside Kubernetes
///
/// Writes one directory per region. Copy its files into the security directory of all nodes of that region.
/// To add or remove a region or to change an address, run the command again with the same DIRECTORY. It keeps
/// existing keys, unless a removed region has copies of them. The files give access to all data, so keep them
/// private.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl region credentials ./regions --region eu=eu.example.com:7704 --region us=us.example.com:7704")]
pub(crate) struct RegionCredentials {
    /// Directory that gets one subdirectory per region
    pub(crate) directory: PathBuf,
    /// A region's name and the address of its region port; repeatable
    #[arg(long, required = true, value_name = "NAME=HOST:PORT", value_parser = named_address)]
    pub(crate) region: Vec<(String, String)>,
}

fn named_address(text: &str) -> Result<(String, String), String> {
    let is_address = |address: &str| {
        let authority = address.parse::<tonic::codegen::http::uri::Authority>();
        authority.is_ok_and(|authority| authority.port_u16().is_some() && !authority.host().is_empty())
    };
    let (name, address) = text
        .split_once('=')
        .filter(|(_, address)| is_address(address))
        .ok_or("expected NAME=HOST:PORT, such as eu=db-eu.example.com:7704")?;
    Ok((name.to_owned(), address.to_owned()))
}
