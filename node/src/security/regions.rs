//! The region list, with the address and credentials of each other region.

use std::{collections::BTreeMap, sync::Arc};

use dynamo_core::regions::{RegionListError, RegionName, RegionNames};
use dynamo_tls::{SecurityFileError, regions::RegionList, rustls::ClientConfig};

/// A validated region list.
pub(crate) struct RegionSettings {
    pub(crate) names: RegionNames,
    /// For each other region, how to connect to it, or why that is impossible.
    pub(crate) endpoints: BTreeMap<RegionName, Result<RegionEndpoint, String>>,
}

/// The address of another region, and the TLS configuration for connecting to it.
#[derive(Clone)]
pub(crate) struct RegionEndpoint {
    pub(crate) address: String,
    /// `None` only on a simulated host.
    pub(crate) tls: Option<Arc<ClientConfig>>,
}

/// The result of loading the credentials for each other region, by name.
type LinkCredentials = BTreeMap<String, Result<Arc<ClientConfig>, SecurityFileError>>;

impl RegionSettings {
    /// Validates `list`. Without `credentials`, connections use plaintext.
    pub(crate) fn new(
        list: &RegionList,
        credentials: Option<&LinkCredentials>,
    ) -> Result<Self, RegionListError> {
        let names = RegionNames::new(&list.region, list.regions.iter().map(|entry| entry.name.as_str()))?;
        let endpoint = |name: &RegionName| {
            let tls = credentials.and_then(|credentials| credentials.get(name.as_str()).cloned());
            let tls = tls.transpose().map_err(|error| {
                format!("its credentials are unusable ({error}); copy them with `dynamoctl region link`")
            })?;
            let entry = list.regions.iter().find(|entry| entry.name == name.as_str());
            let address = entry.and_then(|entry| entry.address.as_deref());
            let address = address
                .ok_or("the region list has no address for it")?
                .trim()
                .to_owned();
            Ok(RegionEndpoint { address, tls })
        };
        let endpoints = names
            .others()
            .map(|name| (name.clone(), endpoint(name)))
            .collect();
        Ok(Self { names, endpoints })
    }
}
