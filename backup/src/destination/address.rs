//! Parses a backup location: a bucket URL such as `s3://BUCKET/PATH`, or a directory.
//!
//! Other tools use other bucket syntaxes, such as `s3:BUCKET/PATH`. These must be rejected and never treated
//! as a directory name, or the backup would silently be written to the local disk.

use std::path::Path as FilePath;

use object_store::path::Path;

/// A parsed backup location.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Address {
    Directory,
    Bucket(Cloud, String, Path),
}

/// An object storage provider.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cloud {
    S3,
    Google,
    Azure,
}

/// Parses an address. The error message suggests the correct syntax.
pub(super) fn parse(address: &str) -> Result<Address, String> {
    let Some((scheme, rest)) = address.split_once("://") else {
        return parse_directory(address);
    };
    let (scheme, rest) = (scheme.trim().to_ascii_lowercase(), rest.trim());
    let cloud = match scheme.as_str() {
        "s3" => Cloud::S3,
        "gs" => Cloud::Google,
        "az" => Cloud::Azure,
        // restic's syntax is `s3:http://HOST/BUCKET`.
        "http" | "https" | "s3:http" | "s3:https" => {
            return Err(suggest_for_url(scheme.trim_start_matches("s3:"), rest));
        }
        "file" => return Err(format!("write the directory as a plain path: {}", path_of(rest))),
        "claim" => {
            return Err(
                "claim:// works only in a DynamoBackup and in spec.restore; use a directory path here"
                    .to_owned(),
            );
        }
        name => {
            return Err(match canonical_scheme(name) {
                Some(canonical) => format!("write {canonical}://{rest}"),
                None => {
                    "a backup location must begin with s3://, gs:// or az://, or be a directory".to_owned()
                }
            });
        }
    };
    let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
    if bucket.is_empty() {
        let suggestion = rest.trim_start_matches('/');
        let suggestion = if suggestion.is_empty() {
            "BUCKET/PATH"
        } else {
            suggestion
        };
        return Err(format!(
            "the bucket name is missing: write {scheme}://{suggestion}"
        ));
    }
    // Other characters are not valid in a request URL. Ceph uses `:` before the bucket name, and Azure has
    // `$web`.
    let is_allowed = |character: char| character.is_ascii_alphanumeric() || "-_.:$".contains(character);
    if let Some(invalid) = bucket.chars().find(|character| !is_allowed(*character)) {
        return Err(format!("a bucket name cannot contain {invalid:?}"));
    }
    let root = Path::parse(path.trim_end_matches('/')).map_err(|error| error.to_string())?;
    Ok(Address::Bucket(cloud, bucket.to_owned(), root))
}

fn parse_directory(address: &str) -> Result<Address, String> {
    let first = address.split('/').next().unwrap_or_default();
    let tool = first.split_once(':').map(|(tool, _)| tool);
    let cloud = tool.and_then(|tool| canonical_scheme(&tool.to_ascii_lowercase()));
    // Earlier releases created directories for the addresses that are rejected below, so accept existing
    // directories.
    let exists = FilePath::new(address).is_dir();
    if exists && cloud.is_none() {
        return Ok(Address::Directory);
    }
    if address.trim().is_empty() {
        return Err("the backup location is empty".to_owned());
    }
    if first == "~" {
        return Err(
            "the shell does not expand ~ inside quotes: use $HOME instead, in double quotes".to_owned(),
        );
    }
    if first.starts_with('$') {
        return Err(
            "the shell does not expand variables inside single quotes: put the backup location in double \
             quotes"
                .to_owned(),
        );
    }
    let Some(tool) = tool else {
        return Ok(Address::Directory);
    };
    let rest = &address[tool.len() + 1..];
    if is_time(tool, rest) || (cfg!(windows) && tool.len() == 1) {
        return Ok(Address::Directory);
    }
    if tool.eq_ignore_ascii_case("file") {
        return Err(format!("write the directory as a plain path: {rest}"));
    }
    if let Some(canonical) = cloud {
        // restic's syntax is `azure:CONTAINER:/PATH`.
        let rest = rest.trim_start_matches('/').replacen(":/", "/", 1);
        let suggestion = match rest.split_once('/') {
            // restic's syntax is `s3:HOST/BUCKET/PATH`.
            Some((host, path)) if canonical == "s3" && !path.is_empty() && host.contains(['.', ':']) => {
                suggest_for_url("https", &format!("{host}/{path}"))
            }
            _ => format!("write {canonical}://{rest}"),
        };
        let with_dir_hint =
            format!("{suggestion}; for the existing directory of that name, write ./{address}");
        return Err(if exists { with_dir_hint } else { suggestion });
    }
    let rest = rest.trim_start_matches('/');
    Err(format!(
        "for a bucket write s3://{rest}, and set AWS_ENDPOINT to the address of {tool}; for a directory write ./{address}"
    ))
}

/// Maps another tool's URL scheme to the equivalent supported scheme.
fn canonical_scheme(name: &str) -> Option<&'static str> {
    match name {
        "s3" | "s3a" | "s3n" => Some("s3"),
        "gs" | "gcs" => Some("gs"),
        "az" | "azure" | "azblob" => Some("az"),
        _ => None,
    }
}

/// Suggests the bucket URL and environment variables that correspond to an HTTP(S) URL.
fn suggest_for_url(scheme: &str, rest: &str) -> String {
    let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
    let amazon = host.strip_suffix(".amazonaws.com");
    // `BUCKET.s3.REGION`, or `s3.REGION`:
    // <https://docs.aws.amazon.com/AmazonS3/latest/userguide/VirtualHosting.html>
    let path = match amazon.and_then(|host| host.split_once(".s3")) {
        Some((bucket, _)) => format!("{bucket}/{path}"),
        None if path.is_empty() => "BUCKET/PATH".to_owned(),
        None => path.to_owned(),
    };
    if amazon.is_some() {
        return format!("write s3://{path}, and set AWS_REGION to the region of the bucket");
    }
    if let Some(account) = host.strip_suffix(".blob.core.windows.net") {
        return format!("write az://{path}, and set AZURE_STORAGE_ACCOUNT_NAME={account}");
    }
    if host == "storage.googleapis.com" {
        return format!("write gs://{path}");
    }
    format!("this is a server URL: write s3://{path}, and set AWS_ENDPOINT={scheme}://{host}")
}

/// Returns the path of `file://HOST/PATH`, given the part after `://`.
fn path_of(rest: &str) -> &str {
    rest.find('/').map_or(rest, |at| &rest[at..])
}

/// Returns true if the colon between `before` and `after` is part of a time, as in `backup-12:30`.
fn is_time(before: &str, after: &str) -> bool {
    let digits = after.bytes().take_while(u8::is_ascii_digit).count();
    before.ends_with(|last: char| last.is_ascii_digit()) && digits == 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_syntax_of_other_tools_is_rejected_with_a_correction() {
        for (input, suggestion) in [
            ("s3:acme/demo", "write s3://acme/demo"),
            ("s3:/acme/demo", "write s3://acme/demo"),
            ("s3:///acme/demo", "write s3://acme/demo"),
            ("S3:acme", "write s3://acme"),
            ("s3a://acme/demo", "write s3://acme/demo"),
            (
                "s3:s3.amazonaws.com/acme/demo",
                "write s3://acme/demo, and set AWS_REGION",
            ),
            (
                "https://acme.s3.eu-west-1.amazonaws.com/demo",
                "write s3://acme/demo, and set AWS_REGION",
            ),
            (
                "https://store.blob.core.windows.net/acme/demo",
                "write az://acme/demo, and set AZURE_STORAGE_ACCOUNT_NAME=store",
            ),
            ("https://storage.googleapis.com/acme/demo", "write gs://acme/demo"),
            (
                "s3:http://minio:9000/acme",
                "write s3://acme, and set AWS_ENDPOINT=http://minio:9000",
            ),
            (
                "https://s3.example.net/acme",
                "write s3://acme, and set AWS_ENDPOINT=https://s3.example.net",
            ),
            ("gs:acme:/demo", "write gs://acme/demo"),
            ("gcs://acme/demo", "write gs://acme/demo"),
            ("azure:acme:/demo", "write az://acme/demo"),
            (
                "minio:backups/demo",
                "write s3://backups/demo, and set AWS_ENDPOINT to the address of minio",
            ),
            ("minio:backups/demo", "write ./minio:backups/demo"),
            ("file:/backups", "write the directory as a plain path: /backups"),
            ("file:///backups", "write the directory as a plain path: /backups"),
            (
                "file://localhost/backups",
                "write the directory as a plain path: /backups",
            ),
            ("~/backups", "$HOME"),
            ("$BACKUPS/demo", "single quotes"),
            ("", "location is empty"),
            ("s3://", "write s3://BUCKET/PATH"),
            ("s3://acme corp/demo", "' '"),
            ("b2://acme/demo", "must begin with s3://"),
        ] {
            let message = parse(input).unwrap_err();
            assert!(message.contains(suggestion), "{input}: {message}");
        }
    }

    #[test]
    fn valid_directory_and_bucket_addresses_are_accepted() {
        for input in [
            "backups",
            "/mnt/backups",
            "./s3:acme",
            "acme/demo:1",
            "backup-12:30",
            "2026-01-01T02:15/demo",
        ] {
            assert_eq!(parse(input), Ok(Address::Directory), "{input}");
        }
        let bucket = |cloud, path| {
            Ok(Address::Bucket(
                cloud,
                "acme".to_owned(),
                Path::parse(path).unwrap(),
            ))
        };
        assert_eq!(parse("s3://acme/demo/"), bucket(Cloud::S3, "demo"));
        assert_eq!(parse("S3://acme"), bucket(Cloud::S3, ""));
        assert_eq!(parse("gs://acme/a/b\n"), bucket(Cloud::Google, "a/b"));
        assert_eq!(parse("az://acme/demo"), bucket(Cloud::Azure, "demo"));
    }
}
