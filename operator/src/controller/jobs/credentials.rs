//! The credentials Secrets of backups and restores. A Secret's keys determine whether the pod's workload
//! identity is used.

use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client};

/// The Secret key that holds a CA certificate.
pub(super) const CA: &str = "ca.crt";

/// The variables that select an AWS region.
const REGION_VARIABLES: [&str; 2] = ["AWS_REGION", "AWS_DEFAULT_REGION"];

/// A Secret whose keys become environment variables of `dynamoctl`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credentials {
    pub(super) secret: String,
    /// True if the Secret contains credentials. Otherwise it has only settings, such as a region or an
    /// account name, and the pod's workload identity is used.
    pub(super) has_keys: bool,
    /// True if the Secret contains a CA certificate.
    pub(super) has_ca: bool,
    /// The Secret's keys that select an AWS region.
    pub(super) region_variables: Vec<&'static str>,
}

impl Credentials {
    /// Classifies a Secret by its non-empty keys. A Secret that the operator could not read (`None`) is
    /// assumed to contain credentials.
    pub fn from_secret(name: &str, secret: Option<&Secret>) -> Self {
        let non_empty_keys = |secret: &Secret| -> Vec<String> {
            let data = secret.data.iter().flatten();
            data.filter(|(_, value)| !value.0.is_empty())
                .map(|(key, _)| key.clone())
                .collect()
        };
        let keys = secret.map(non_empty_keys);
        let has = |name: &str| keys.iter().flatten().any(|key| key == name);
        Self {
            secret: name.into(),
            has_keys: keys
                .as_ref()
                .is_none_or(|keys| keys.iter().any(|key| is_credential(key))),
            has_ca: has(CA),
            region_variables: REGION_VARIABLES.into_iter().filter(|name| has(name)).collect(),
        }
    }
}

/// Returns true if the environment variable holds a credential, such as `AWS_SECRET_ACCESS_KEY`,
/// `AZURE_STORAGE_SAS_TOKEN` or `GOOGLE_SERVICE_ACCOUNT`. Matches by word, because `object_store` accepts
/// several names for each setting. Encryption keys are not credentials.
/// <https://docs.rs/object_store/0.14.2/object_store/aws/enum.AmazonS3ConfigKey.html>
fn is_credential(variable: &str) -> bool {
    let name = variable.to_ascii_uppercase();
    let has = |summary_line: &[&str]| name.split('_').any(|part| summary_line.contains(&part));
    (has(&["KEY", "SECRET", "TOKEN", "SAS", "CREDENTIALS"]) || name.contains("SERVICE_ACCOUNT"))
        && !has(&["SSE", "ENCRYPTION"])
}

/// Reads and classifies the named Secret. If the operator may not read it, the Secret is assumed to contain
/// credentials, as in earlier releases.
///
/// # Errors
/// Fails on any other API error.
pub async fn read(
    client: &Client,
    namespace: &str,
    name: Option<&str>,
) -> Result<Option<Credentials>, kube::Error> {
    let Some(name) = name else { return Ok(None) };
    let secret = match Api::<Secret>::namespaced(client.clone(), namespace)
        .get_opt(name)
        .await
    {
        Err(kube::Error::Api(status)) if status.is_forbidden() => None,
        read => read?,
    };
    Ok(Some(Credentials::from_secret(name, secret.as_ref())))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn secret_without_credentials_falls_back_to_workload_identity() {
        for (keys, expected) in [
            (vec!["AWS_REGION", "AWS_ENDPOINT"], (false, false)),
            (vec!["AZURE_STORAGE_ACCOUNT_NAME", "ca.crt"], (false, true)),
            (vec!["AWS_REGION", "AWS_SSE_KMS_KEY_ID"], (false, false)),
            (vec!["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"], (true, false)),
            (
                vec!["AZURE_STORAGE_ACCOUNT_NAME", "AZURE_STORAGE_SAS_TOKEN"],
                (true, false),
            ),
            (vec!["GOOGLE_SERVICE_ACCOUNT"], (true, false)),
            (vec!["azure_storage_account_key"], (true, false)),
            (vec![], (false, false)),
        ] {
            let data: serde_json::Value = keys
                .iter()
                .map(|key| ((*key).to_owned(), json!("eA==")))
                .collect();
            let secret: Secret = serde_json::from_value(json!({"data": data})).unwrap();
            let credentials = Credentials::from_secret("s3-keys", Some(&secret));
            assert_eq!((credentials.has_keys, credentials.has_ca), expected, "{keys:?}");
        }
        let empty: Secret = serde_json::from_value(json!({"data": {"AWS_ACCESS_KEY_ID": ""}})).unwrap();
        assert!(!Credentials::from_secret("s3-keys", Some(&empty)).has_keys);
        assert!(
            Credentials::from_secret("s3-keys", None).has_keys,
            "an unreadable Secret counts as credentials"
        );
    }
}
