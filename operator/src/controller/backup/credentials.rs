//! The Secrets that DynamoBackups and restores name: what is in them decides whether the identity of the pod counts.

use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client};

/// The key of a Secret with the certificate of a CA.
pub(super) const CA: &str = "ca.crt";

/// A Secret whose keys become variables of `dynamoctl`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credentials {
    pub(super) secret: String,
    /// It says who asks. Else it has settings alone, such as a region or an account, and the identity of the pod counts.
    pub(super) prove: bool,
    /// It has the certificate of a CA.
    pub(super) ca: bool,
}

impl Credentials {
    /// Of a Secret that the operator has read. Of one that it could not read, it is taken that it has credentials.
    pub fn of(name: &str, secret: Option<&Secret>) -> Self {
        let filled = |secret: &Secret| -> Vec<String> {
            let data = secret.data.iter().flatten();
            data.filter(|(_, value)| !value.0.is_empty())
                .map(|(key, _)| key.clone())
                .collect()
        };
        let keys = secret.map(filled);
        Self {
            secret: name.into(),
            prove: keys
                .as_ref()
                .is_none_or(|keys| keys.iter().any(|key| is_credential(key))),
            ca: keys.is_some_and(|keys| keys.iter().any(|key| key == CA)),
        }
    }
}

/// By the names of `object_store`, which has several for each: `AWS_SECRET_ACCESS_KEY`, `AZURE_STORAGE_SAS_TOKEN`,
/// `GOOGLE_SERVICE_ACCOUNT`. Keys that encrypt prove nothing.
/// <https://docs.rs/object_store/0.14.2/object_store/aws/enum.AmazonS3ConfigKey.html>
fn is_credential(variable: &str) -> bool {
    let name = variable.to_ascii_uppercase();
    let has = |words: &[&str]| name.split('_').any(|part| words.contains(&part));
    (has(&["KEY", "SECRET", "TOKEN", "SAS", "CREDENTIALS"]) || name.contains("SERVICE_ACCOUNT"))
        && !has(&["SSE", "ENCRYPTION"])
}

/// Reads the Secret that somebody names. What the operator may not read is taken as it was always taken: for credentials.
///
/// # Errors
/// If the API server does not answer.
pub(super) async fn read(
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
    Ok(Some(Credentials::of(name, secret.as_ref())))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_secret_with_settings_alone_leaves_the_proof_to_the_pods_identity() {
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
            let found = Credentials::of("s3-keys", Some(&secret));
            assert_eq!((found.prove, found.ca), expected, "{keys:?}");
        }
        let empty: Secret = serde_json::from_value(json!({"data": {"AWS_ACCESS_KEY_ID": ""}})).unwrap();
        assert!(!Credentials::of("s3-keys", Some(&empty)).prove);
        assert!(Credentials::of("s3-keys", None).prove, "nobody knows");
    }
}
