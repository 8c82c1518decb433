//! The files that multi-region replication adds to the nodes' security directory. Older releases ignore them.
//!
//! | file | content |
//! |---|---|
//! | [`LIST`] | a [`RegionList`], as JSON |
//! | [`REGION_CA`] | the CA of the certificates that other regions present. Must not be a CA of nodes or clients |
//! | [`REGION_CERTIFICATE`], [`REGION_KEY`] | the certificate and key of the region port, valid for [`SERVER_NAME`] |
//! | [`LinkFiles`] | for each other region, the credentials for connecting to it |

use serde::{Deserialize, Serialize};

use crate::{
    SecurityFileError,
    files::{self, Files},
};

/// The file that holds the [`RegionList`].
pub const LIST: &str = "regions.json";
/// The file that holds the CA of the client certificates that the region port accepts.
pub const REGION_CA: &str = "region-ca.crt";
/// The file that holds the region port's server certificate.
pub const REGION_CERTIFICATE: &str = "region.crt";
/// The file that holds the private key for [`REGION_CERTIFICATE`].
pub const REGION_KEY: &str = "region.key";

/// The server name against which a node verifies another region's certificate, regardless of the address. The
/// certificate therefore stays valid when a load balancer's address changes.
pub const SERVER_NAME: &str = "dynamo-region";
/// The conventional number of the region port.
pub const PORT: u16 = 7704;

/// The annotation of a region's published Secret that lists, separated by commas, the regions that may hold a
/// copy. The operator publishes new credentials when one of these regions is removed.
pub const HOLDERS_ANNOTATION: &str = "dynamo.rs/shared-with";
/// The annotation of a region's published Secret that tracks the revocation of its former credentials:
/// [`ROTATION_PENDING`], then [`ROTATION_COPIED`], then the time of the revocation. Empty otherwise.
pub const ROTATION_ANNOTATION: &str = "dynamo.rs/rotation";
/// Set by the operator: the remaining regions may still depend on the former credentials.
pub const ROTATION_PENDING: &str = "pending";
/// Set by `dynamoctl region link`: all listed regions have a copy of the new credentials.
pub const ROTATION_COPIED: &str = "copied";

/// The regions that share a database.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RegionList {
    /// The name of this cluster's region.
    pub region: String,
    /// All regions, including this cluster's.
    pub regions: Vec<ListedRegion>,
}

/// An entry of a [`RegionList`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ListedRegion {
    /// The region's name.
    pub name: String,
    /// The `host:port` that reaches the region port of any of the region's nodes. `None` if it is not known yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
}

/// The names of the files with the credentials for connecting to one other region.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkFiles {
    /// `link-NAME-ca.crt`: the CA of that region's [`REGION_CERTIFICATE`].
    pub ca: String,
    /// `link-NAME-tls.crt`: a client certificate from that region's [`REGION_CA`].
    pub certificate: String,
    /// `link-NAME-tls.key`: the private key for that certificate.
    pub key: String,
}

impl LinkFiles {
    /// Returns the file names for the region `name`.
    #[must_use]
    pub fn of(name: &str) -> Self {
        Self {
            ca: format!("link-{name}-ca.crt"),
            certificate: format!("link-{name}-tls.crt"),
            key: format!("link-{name}-tls.key"),
        }
    }
}

/// Parses the region list. Returns `None` if the directory has none.
///
/// # Errors
/// If the file is not a [`RegionList`].
pub fn list(files: &Files) -> Result<Option<RegionList>, SecurityFileError> {
    let Some(content) = files.get(LIST) else {
        return Ok(None);
    };
    let list = serde_json::from_str(&files::text(LIST, content)?);
    list.map(Some)
        .map_err(|error| SecurityFileError::new(LIST, error))
}
