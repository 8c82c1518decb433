//! Reads and sanitizes the environment variables of object stores. It tolerates common mistakes: surrounding
//! quotes, a trailing newline from `echo`, and a missing `https://`.
//!
//! `object_store` uses the values verbatim, and panics if one is not valid in a request. See `try_authorize`
//! and `retryable_request`:
//! <https://github.com/apache/arrow-rs-object-store/blob/v0.14.2/src/aws/credential.rs>,
//! <https://github.com/apache/arrow-rs-object-store/blob/v0.14.2/src/client/retry.rs>

use std::{ffi::OsString, str::FromStr};

use reqwest::Url;

/// Alternative variable names, each with its `object_store` name: two from the Azure CLI, and two without a
/// provider prefix.
const ALIASES: [(&str, &str); 4] = [
    ("AZURE_STORAGE_ACCOUNT", "AZURE_STORAGE_ACCOUNT_NAME"),
    ("AZURE_STORAGE_KEY", "AZURE_STORAGE_ACCOUNT_KEY"),
    ("IDENTITY_ENDPOINT", "AZURE_IDENTITY_ENDPOINT"),
    ("SERVICE_ACCOUNT", "GOOGLE_SERVICE_ACCOUNT"),
];
/// Name suffixes of variables that hold a server URL.
const ADDRESSES: [&str; 7] = [
    "_ENDPOINT",
    "_ENDPOINT_URL",
    "_ENDPOINT_URL_S3",
    "_ENDPOINT_URL_STS",
    "_CREDENTIALS_FULL_URI",
    "_AUTHORITY_HOST",
    "_BASE_URL",
];
/// Name suffixes of the object store environment variables (region, account, tenant) whose value is inserted
/// into a cloud endpoint URL. Such a value may contain only ASCII letters, digits, `-`, `_` and `.`.
const WORDS: [&str; 5] = [
    "_REGION",
    "_ACCOUNT_NAME",
    "_STORAGE_ACCOUNT",
    "_TENANT_ID",
    "_AUTHORITY_ID",
];
/// Name suffixes of variables that hold a file path or a file's contents.
const FILES: [&str; 6] = [
    "_FILE",
    "_APPLICATION_CREDENTIALS",
    "SERVICE_ACCOUNT",
    "_SERVICE_ACCOUNT_PATH",
    "_SERVICE_ACCOUNT_KEY",
    "_CERTIFICATE",
];

/// An environment variable that `object_store` recognizes.
pub(super) struct Setting<K> {
    pub(super) name: String,
    pub(super) key: K,
    pub(super) value: String,
}

/// Returns the recognized, non-empty variables with a provider's `prefix`. An error message starts with the
/// invalid variable's name.
pub(super) fn of_cloud<K: FromStr>(
    prefix: &str,
    variables: impl Iterator<Item = (OsString, OsString)>,
) -> Result<Vec<Setting<K>>, String> {
    let mut settings = Vec::new();
    for (name, value) in variables {
        let Some(name) = name.to_str() else { continue };
        let alias = ALIASES.iter().find(|(alias, _)| *alias == name);
        let known = alias.map_or(name, |(_, known)| known);
        if !known.starts_with(prefix) {
            continue;
        }
        let Ok(key) = known.to_ascii_lowercase().parse() else {
            continue;
        };
        let value = value
            .to_str()
            .ok_or_else(|| format!("{name} is not valid UTF-8"))?;
        let value = meant(name, value)?;
        if !value.is_empty() {
            let name = name.to_owned();
            settings.push(Setting { name, key, value });
        }
    }
    // The last setting wins, so sort aliases first to give the canonical name precedence.
    settings.sort_by_key(|setting| !ALIASES.iter().any(|(alias, _)| *alias == setting.name));
    Ok(settings)
}

fn meant(name: &str, value: &str) -> Result<String, String> {
    let bare = |text: &str| {
        let blank = |character: char| character.is_whitespace() || "\u{feff}\0".contains(character);
        text.trim_matches(blank).to_owned()
    };
    let mut value = bare(value);
    for (open, close) in [('"', '"'), ('\'', '\''), ('“', '”'), ('‘', '’')] {
        let inner = value
            .strip_prefix(open)
            .and_then(|value| value.strip_suffix(close));
        value = inner.map(bare).unwrap_or(value);
    }
    let ends = |names: &[&str]| names.iter().any(|end| name.ends_with(end));
    if value.is_empty() || ends(&FILES) {
        return Ok(value);
    }
    if value.contains(char::is_control) {
        return Err(format!(
            "{name} contains a line break or another control character"
        ));
    }
    // Secrets are never sent in a request, so they may contain any character.
    if !value.is_ascii() && !name.contains("SECRET") {
        return Err(format!("{name} contains a non-ASCII character"));
    }
    if ends(&ADDRESSES) && !name.contains("_USE_") {
        return address(name, &value);
    }
    if ends(&WORDS) {
        // Also accept `https://ACCOUNT.blob.core.windows.net` as the account name.
        if name.contains("_ACCOUNT") {
            let host = value.trim_start_matches("https://");
            value = String::from(host.split('.').next().unwrap_or_default());
        }
        let fits = |character: char| character.is_ascii_alphanumeric() || "-_.".contains(character);
        if !value.chars().all(fits) {
            return Err(format!("{name} must be a single word, but is {value:?}"));
        }
    }
    Ok(value)
}

/// Validates and normalizes a URL. The default scheme is `https`, except for instance metadata and identity
/// endpoints, where it is `http`.
fn address(name: &str, value: &str) -> Result<String, String> {
    let own = ["METADATA", "IDENTITY", "MSI"]
        .iter()
        .any(|own| name.contains(own));
    let value = value.trim_matches(['"', '\'']);
    // `Url::parse` below repairs a scheme with a single slash.
    let has_scheme = value.contains("://") || value.starts_with("http:") || value.starts_with("https:");
    let full = match has_scheme {
        true => value.to_owned(),
        false if own => format!("http://{value}"),
        false => format!("https://{value}"),
    };
    let wrong = |why: &str| format!("{name} must be an address such as https://s3.example.net: {why}");
    let url = Url::parse(&full).map_err(|error| wrong(&error.to_string()))?;
    if !matches!(url.scheme(), "http" | "https") {
        return Err(wrong("the scheme is not http or https"));
    }
    if !url.username().is_empty() || url.password().is_some() {
        return Err(wrong("it contains a user name or password"));
    }
    // `Url` accepts more characters in a host name than an HTTP request does.
    let fits = |character: char| character.is_ascii_alphanumeric() || "-_.:[]".contains(character);
    if !url.host_str().is_some_and(|host| host.chars().all(fits)) {
        return Err(wrong("the host name is invalid"));
    }
    Ok(url.as_str().trim_end_matches('/').to_owned())
}

#[cfg(test)]
mod tests {
    use object_store::{aws::AmazonS3ConfigKey as S3, azure::AzureConfigKey as Azure};

    use super::*;

    fn one<K: FromStr>(name: &str, value: &str) -> Result<Option<String>, String> {
        let variables = [(name.into(), value.into())].into_iter();
        let cloud = if name.starts_with("AWS") { "AWS_" } else { "AZURE_" };
        let settings = of_cloud::<K>(cloud, variables)?;
        Ok(settings.into_iter().next().map(|setting| setting.value))
    }

    #[test]
    fn environment_variables_are_normalized() {
        let meant = |name: &str, value: &str| one::<S3>(name, value).unwrap();
        for name in [
            "AWS_ACCESS_KEY_ID",
            "AWS_SECRET_ACCESS_KEY",
            "AWS_SESSION_TOKEN",
            "AWS_REGION",
        ] {
            for written in [
                "key-1",
                "key-1\n",
                " key-1\r\n",
                "\"key-1\"",
                "'key-1'\n",
                "\u{feff}key-1",
                "“key-1”",
            ] {
                assert_eq!(
                    meant(name, written).as_deref(),
                    Some("key-1"),
                    "{name}={written:?}"
                );
            }
            assert_eq!(meant(name, "\"\"\n"), None, "{name} says nothing");
        }
        assert_eq!(
            meant("AWS_ENDPOINT", "minio:9000\n").as_deref(),
            Some("https://minio:9000")
        );
        assert_eq!(
            meant("AWS_ENDPOINT_URL", "\"http://minio:9000/\"").as_deref(),
            Some("http://minio:9000")
        );
        assert_eq!(
            meant("AWS_METADATA_ENDPOINT", "127.0.0.1:9").as_deref(),
            Some("http://127.0.0.1:9")
        );
        for written in ["acme", "https://acme.blob.core.windows.net/"] {
            for name in ["AZURE_STORAGE_ACCOUNT_NAME", "AZURE_STORAGE_ACCOUNT"] {
                assert_eq!(one::<Azure>(name, written).unwrap().as_deref(), Some("acme"));
            }
        }
    }

    #[test]
    fn invalid_variable_is_rejected_by_name_without_leaking_secrets() {
        for (name, value) in [
            ("AWS_ACCESS_KEY_ID", "a\nb"),
            ("AWS_SECRET_ACCESS_KEY", "a\tb"),
            ("AWS_SESSION_TOKEN", "käse"),
            ("AWS_REGION", "eu central 1"),
            ("AWS_ENDPOINT", "http://"),
            ("AWS_ENDPOINT", "http:/minio:port"),
            ("AWS_ENDPOINT", "ftp://minio"),
            ("AWS_ENDPOINT", "http://min\"io"),
            ("AWS_ENDPOINT", "https://me:secret@minio"),
        ] {
            let why = one::<S3>(name, value).unwrap_err();
            assert!(
                why.starts_with(name) && !why.contains("secret"),
                "{value:?}: {why}"
            );
        }
        assert!(one::<Azure>("AZURE_STORAGE_ACCOUNT_NAME", "my account").is_err());
    }
}
