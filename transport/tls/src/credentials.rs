//! A client's credentials directory, which authenticates the nodes to the client and the client to the nodes:
//!
//! | file | content |
//! |---|---|
//! | `ca.crt` | the CA of the nodes' certificates |
//! | `token` | optional: the client's service account token, as Kubernetes mounts it in a pod |
//! | `tls.crt`, `tls.key` | optional: a client certificate, for clients outside Kubernetes |
//! | `endpoint` | optional: the nodes' addresses, as a comma-separated list of `host:port` |

use std::{fmt, path::Path, sync::Arc};

use rustls::{ClientConfig, time_provider::DefaultTimeProvider};

use crate::{
    SecurityFileError,
    config::{VERSIONS, build_trust_store, provider, without_resumption},
    files::{self, Files},
};

/// The path of the credentials directory in pods.
pub const CREDENTIALS_DIR: &str = "/var/run/dynamo";

const CA: &str = "ca.crt";
const TOKEN: &str = "token";
const CERTIFICATE: &str = "tls.crt";
const KEY: &str = "tls.key";
const ENDPOINT: &str = "endpoint";

/// A client's identity and trusted CAs. Two values are equal if their files are equal.
#[derive(Clone)]
pub struct Credentials {
    files: Files,
    tls: Arc<ClientConfig>,
    token: String,
    endpoints: Vec<String>,
}

impl Credentials {
    /// Reads a credentials directory.
    ///
    /// # Errors
    /// If a required file is missing, or a file is invalid.
    pub fn read(dir: &Path) -> Result<Self, SecurityFileError> {
        let names = [CA, TOKEN, CERTIFICATE, KEY, ENDPOINT];
        Self::from_files(files::read(dir, |name| names.contains(&name))?)
    }

    /// Parses credentials from file contents.
    ///
    /// # Errors
    /// See [`read`](Self::read).
    pub fn from_files(files: Files) -> Result<Self, SecurityFileError> {
        let roots = build_trust_store(files::parse_certificates(&files, CA)?, CA)?;
        let config = ClientConfig::builder_with_details(provider(), Arc::new(DefaultTimeProvider))
            .with_protocol_versions(VERSIONS)
            .map_err(|error| SecurityFileError::new(CA, error))?
            .with_root_certificates(roots);
        let config = if files.contains_key(CERTIFICATE) || files.contains_key(KEY) {
            let chain = files::parse_certificates(&files, CERTIFICATE)?;
            let key = files::parse_key(&files, KEY)?;
            let config = config.with_client_auth_cert(chain, key);
            config.map_err(|error| SecurityFileError::new(CERTIFICATE, error))?
        } else {
            config.with_no_client_auth()
        };
        let token = text(&files, TOKEN)?;
        if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(SecurityFileError::new(
                TOKEN,
                "a token must not contain spaces or special characters",
            ));
        }
        let endpoints = text(&files, ENDPOINT)?;
        let endpoints = endpoints.split([',', '\n']).map(str::trim);
        let endpoints = endpoints.filter(|endpoint| !endpoint.is_empty());
        Ok(Self {
            endpoints: endpoints.map(ToOwned::to_owned).collect(),
            tls: without_resumption(config),
            token,
            files,
        })
    }

    /// Returns the TLS configuration for connecting to nodes.
    pub fn tls(&self) -> &Arc<ClientConfig> {
        &self.tls
    }

    /// Returns the value of the `authorization` header, or `None` if there is no token.
    pub fn authorization(&self) -> Option<String> {
        (!self.token.is_empty()).then(|| format!("Bearer {}", self.token))
    }

    /// Returns the addresses in the `endpoint` file. Empty if there is no such file.
    pub fn endpoints(&self) -> &[String] {
        &self.endpoints
    }
}

/// Returns the trimmed text of an optional file, or an empty string if it is missing.
fn text(files: &Files, name: &str) -> Result<String, SecurityFileError> {
    let content = files.get(name).map_or_default(Vec::as_slice);
    Ok(files::text(name, content)?.trim().to_owned())
}

impl PartialEq for Credentials {
    fn eq(&self, other: &Self) -> bool {
        self.files == other.files
    }
}

/// Omits the token and the private key.
impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("files", &self.files.keys())
            .field("endpoints", &self.endpoints)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(files: &[(&str, &str)]) -> Result<Credentials, SecurityFileError> {
        let key = rcgen::KeyPair::generate().unwrap();
        let ca = rcgen::CertificateParams::default().self_signed(&key).unwrap();
        let mut all = Files::from([(CA.to_owned(), ca.pem().into())]);
        all.extend(
            files
                .iter()
                .map(|(name, text)| ((*name).to_owned(), (*text).into())),
        );
        Credentials::from_files(all)
    }

    #[test]
    fn credentials_directory_provides_token_and_endpoints() {
        let credentials = parse(&[("token", "a.b.c\n"), ("endpoint", "https://n1:7700, n2:7700\n")]).unwrap();
        assert_eq!(credentials.authorization().as_deref(), Some("Bearer a.b.c"));
        assert_eq!(credentials.endpoints(), ["https://n1:7700", "n2:7700"]);
        assert!(!format!("{credentials:?}").contains("a.b.c"));
        assert_eq!(parse(&[]).unwrap().authorization(), None);
        assert!(
            parse(&[("token", "a"), ("endpoint", "")])
                .unwrap()
                .endpoints()
                .is_empty()
        );
    }

    #[test]
    fn invalid_credentials_are_reported_without_leaking_secrets() {
        let error_of = |files: &[(&str, &str)]| parse(files).unwrap_err().to_string();
        assert_eq!(error_of(&[(CA, "secret")]), "ca.crt: no PEM certificate found");
        assert_eq!(error_of(&[(KEY, "secret")]), "tls.crt: the file is missing");
        assert_eq!(
            error_of(&[(CA, "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0t")]),
            "ca.crt: the file is base64-encoded; decode it with `base64 -d`"
        );
        let encrypted_keys = [
            "-----BEGIN ENCRYPTED PRIVATE KEY-----\nc2VjcmV0\n-----END ENCRYPTED PRIVATE KEY-----\n",
            "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\n\nc2VjcmV0\n-----END RSA PRIVATE KEY-----\n",
        ];
        for key in encrypted_keys {
            let certificate = rcgen::generate_simple_self_signed(vec!["test".to_owned()]).unwrap();
            let message = error_of(&[(CERTIFICATE, &certificate.cert.pem()), (KEY, key)]);
            assert!(message.starts_with("tls.key: the key is encrypted"), "{message}");
        }
        for token in ["sec ret", "secret\nsecret", "s\u{e9}cret"] {
            let message = error_of(&[(TOKEN, token)]);
            assert!(
                message.starts_with("token: ") && !message.contains("cret"),
                "{message}"
            );
        }
    }
}
