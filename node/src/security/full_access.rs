//! Restricts full access to the certificates that claim it. `ca.crt` alone cannot: it may hold a company's
//! root, which also verifies every web server.

use anyhow::ensure;
use dynamo_tls::{
    files::Files,
    nodes::{self, CERTIFICATE, FULL_ACCESS},
};
use x509_parser::{certificate::X509Certificate, extensions::GeneralName, prelude::FromDer as _};

use crate::failure::{Failure, Reason};

const UNRESTRICTED_WARNING: &str = "every certificate that ca.crt verifies has full access, including those of other \
    services with the same CA; reissue the certificates of nodes and administrators with a URI name such as \
    dynamo://NAMESPACE/CLUSTER, and then write that URI to the file full-access in the security directory";

/// The URI name that gives a certificate of the peer CA full access. `None` if none is required.
pub(super) struct FullAccess(Option<String>);

impl FullAccess {
    /// Reads the requirement from a security directory, whose node certificate is `own`.
    ///
    /// # Errors
    /// If the file is invalid, or the nodes would reject each other.
    pub(super) fn load(files: &Files, own: &[u8]) -> anyhow::Result<Self> {
        let uri = nodes::full_access_uri(files)?;
        if let Some(uri) = &uri {
            ensure!(
                has_uri(own, uri),
                "{CERTIFICATE}: the certificate lacks the URI name {uri}, which {FULL_ACCESS} requires; reissue it first"
            );
        }
        Ok(Self(uri))
    }

    /// Checks a certificate that the peer CA has verified.
    ///
    /// # Errors
    /// If the certificate lacks the required URI name.
    pub(super) fn check(&self, certificate: &[u8]) -> Result<(), Failure> {
        if self.0.as_ref().is_none_or(|uri| has_uri(certificate, uri)) {
            return Ok(());
        }
        let message = format!(
            "this certificate has no access: it lacks the URI name of nodes and administrators (the nodes' file \
             {FULL_ACCESS}), and it is not from a CA of clients"
        );
        Err(Failure::new(Reason::NoIdentity, message))
    }

    pub(super) fn warning(&self) -> Option<String> {
        self.0.is_none().then(|| UNRESTRICTED_WARNING.to_owned())
    }
}

fn has_uri(certificate: &[u8], uri: &str) -> bool {
    X509Certificate::from_der(certificate).is_ok_and(|(_, certificate)| {
        let names = certificate.subject_alternative_name().ok().flatten();
        names.is_some_and(|names| names.value.general_names.contains(&GeneralName::URI(uri)))
    })
}
