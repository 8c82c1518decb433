//! Builds the TLS configurations for both ends of the connections between regions.

use std::{collections::BTreeMap, sync::Arc};

use rustls::{
    ClientConfig, RootCertStore, ServerConfig, pki_types::CertificateDer, server::danger::ClientCertVerifier,
    time_provider::TimeProvider,
};

use super::{SniResolver, build_client_verifier, build_server_config, load_certified_key};
use crate::{
    SecurityFileError,
    config::{VERSIONS, build_trust_store, provider, without_resumption},
    files::{self, Files},
    nodes::{CLIENTS_CA, PEERS_CA},
    regions::{LinkFiles, REGION_CA, REGION_CERTIFICATE, REGION_KEY, RegionList},
};

/// The TLS configuration of the region port.
pub struct RegionPort {
    /// The server configuration, which requires a certificate from the region CA.
    pub server: Arc<ServerConfig>,
    /// The leaf certificate that the port presents.
    pub certificate: CertificateDer<'static>,
    pub(super) roots: Arc<RootCertStore>,
    pub(super) verifier: Arc<dyn ClientCertVerifier>,
}

impl RegionPort {
    /// Loads the port's files. Returns `None` if the cluster is not a region.
    pub(super) fn load(
        files: &Files,
        is_region: bool,
        clock: &Arc<dyn TimeProvider>,
    ) -> Result<Option<Self>, SecurityFileError> {
        if !is_region {
            return Ok(None);
        }
        let cas = files::parse_certificates(files, REGION_CA)?;
        for other in [PEERS_CA, CLIENTS_CA] {
            let others = files::parse_certificates(files, other).unwrap_or_default();
            if cas.iter().any(|ca| others.contains(ca)) {
                let cause = format!("a CA is also in {other}; regions need a CA of their own");
                return Err(SecurityFileError::new(REGION_CA, cause));
            }
        }
        let roots = Arc::new(build_trust_store(cas, REGION_CA)?);
        let verifier = build_client_verifier(&roots, REGION_CA, false)?;
        let chain = files::parse_certificates(files, REGION_CERTIFICATE)?;
        let resolver = Arc::new(SniResolver {
            own: load_certified_key(files, &chain, REGION_KEY)?,
            public: None,
        });
        Ok(Some(Self {
            server: build_server_config(Arc::clone(&verifier), resolver, &[], clock)?,
            certificate: chain[0].clone(),
            roots,
            verifier,
        }))
    }
}

/// Loads the credentials for each other listed region. They are copied from other clusters, so an invalid copy
/// affects only its own link.
pub(super) fn load_clients(
    files: &Files,
    list: Option<&RegionList>,
    clock: &Arc<dyn TimeProvider>,
) -> BTreeMap<String, Result<Arc<ClientConfig>, SecurityFileError>> {
    let Some(list) = list else {
        return BTreeMap::new();
    };
    let others = list.regions.iter().filter(|entry| entry.name != list.region);
    others
        .map(|entry| {
            (
                entry.name.clone(),
                load_client(files, &LinkFiles::of(&entry.name), clock),
            )
        })
        .collect()
}

fn load_client(
    files: &Files,
    names: &LinkFiles,
    clock: &Arc<dyn TimeProvider>,
) -> Result<Arc<ClientConfig>, SecurityFileError> {
    let roots = build_trust_store(files::parse_certificates(files, &names.ca)?, &names.ca)?;
    let chain = files::parse_certificates(files, &names.certificate)?;
    let to_error = |error| SecurityFileError::new(&names.certificate, error);
    let config = ClientConfig::builder_with_details(provider(), Arc::clone(clock))
        .with_protocol_versions(VERSIONS)
        .map_err(to_error)?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, files::parse_key(files, &names.key)?)
        .map_err(to_error)?;
    Ok(without_resumption(config))
}
