//! Arguments of `region`, which sets up multi-region replication.

use std::time::Duration;

use clap::{Args, Subcommand};

use crate::values;

/// Set up replication between regions
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl region link --cluster prod/demo --kube-context eu --kube-context us")]
pub(crate) struct Region {
    #[command(subcommand)]
    pub(crate) action: RegionAction,
}

#[derive(Debug, Subcommand)]
pub(crate) enum RegionAction {
    Link(RegionLink),
}

/// Copy each region's address and credentials to the other regions, on Kubernetes
///
/// Every DynamoCluster must set spec.region and spec.regions. Its operator then publishes the Secret
/// CLUSTER-region-REGION, which this command copies to the namespaces of the other clusters. The nodes load
/// the copies within three minutes, without a restart. Run the command again after you add or recreate a
/// region, and after a region's address or credentials change. Copies that are up to date are left unchanged.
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
