//! Backups to cloud object stores, with realistic credentials and error responses.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use axum::http::Method;
use dynamo_client::Context;
use dynamo_local::{
    LocalRing,
    certificates::{CertificateAuthority, host_params},
};
use dynamo_test_support::within_deadline;
use dynamo_tls::{
    rustls::{
        ServerConfig,
        pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    },
    tokio_rustls::TlsAcceptor,
};
use tokio::net::{TcpListener, TcpStream};

use crate::{
    rings::{client, ctl, put, ring, ring_command},
    runner::{RunOutput, command, run_with},
    s3,
};

/// Runs a command with the cloud metadata endpoints pointing to a closed loopback port, unless `variables`
/// overrides them.
async fn run(
    mut command: tokio::process::Command,
    variables: &[(&str, &str)],
    arguments: &[&str],
) -> RunOutput {
    let closed_endpoints =
        ["AWS_METADATA_ENDPOINT", "IDENTITY_ENDPOINT"].map(|name| (name, "http://127.0.0.1:1"));
    command
        .envs(closed_endpoints)
        .env("GCE_METADATA_HOST", "127.0.0.1:1");
    command.envs(variables.iter().copied());
    // The deadline also catches a command that retries a permanent error, which it would do for an hour.
    let description = format!("{arguments:?} with {variables:?} ends");
    within_deadline(&description, run_with(command, arguments, b"")).await
}

async fn run_without_cluster(variables: &[(&str, &str)], arguments: &[&str]) -> RunOutput {
    run(command(&[]), variables, arguments).await
}

async fn run_with_bucket(ring: &LocalRing, bucket: &s3::Bucket, arguments: &[&str]) -> RunOutput {
    let variables = [
        ("AWS_ENDPOINT", bucket.endpoint.as_str()),
        ("AWS_ACCESS_KEY_ID", "id"),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
    ];
    run(ring_command(ring), &variables, arguments).await
}

#[tokio::test(flavor = "multi_thread")]
async fn quotes_and_newlines_around_variables_are_stripped() {
    let bucket = s3::start(|request| {
        let header = |name| request.headers.get(name).and_then(|value| value.to_str().ok());
        let authorization = header("authorization").unwrap_or_default();
        let scope = format!("{}/eu-1/s3/", jiff::Timestamp::now().strftime("%Y%m%d"));
        let is_valid = authorization.contains(&format!("Credential=id/{scope}"))
            && header("x-amz-security-token") == Some("token");
        (!is_valid).then_some((
            403,
            "<Error><Code>InvalidAccessKeyId</Code><Message>Who?</Message></Error>",
        ))
    })
    .await;
    let list = ["backup", "list", "s3://acme/demo"];
    let endpoint = format!("\"{}/\"\n", bucket.endpoint);
    let good = [
        ("AWS_ENDPOINT", endpoint.as_str()),
        ("AWS_ACCESS_KEY_ID", "id\n"),
        ("AWS_SECRET_ACCESS_KEY", "'secret'"),
        ("AWS_REGION", " eu-1 "),
        ("AWS_SESSION_TOKEN", "\"token\"\r\n"),
    ];
    run_without_cluster(&good, &list).await.success();
    // An endpoint without a scheme means TLS, which this server does not support.
    let host = bucket.endpoint.trim_start_matches("http://");
    let mut bad = good;
    bad[0].1 = host;
    let rejected = run_without_cluster(&bad, &list).await;
    assert!(
        rejected.code == 1 && rejected.stderr.contains("write http://"),
        "{rejected}"
    );
    for name in [
        "AWS_ENDPOINT",
        "AWS_ACCESS_KEY_ID",
        "AWS_REGION",
        "AWS_SESSION_TOKEN",
    ] {
        let mut bad = good;
        bad.iter_mut().find(|(variable, _)| *variable == name).unwrap().1 = "a b\nc";
        let rejected = run_without_cluster(&bad, &list).await;
        assert!(rejected.code == 1 && rejected.stderr.contains(name), "{rejected}");
    }
}

/// A Secret's variables configure the destination, and the pod's workload identity provides the credentials.
#[tokio::test(flavor = "multi_thread")]
async fn workload_identity_combines_with_endpoint_and_account_variables() {
    let expiry = jiff::Timestamp::now() + Duration::from_hours(1);
    let credentials = format!(
        "{{\"AccessKeyId\":\"pod\",\"SecretAccessKey\":\"s\",\"Token\":\"t\",\"Expiration\":\"{expiry}\"}}"
    );
    let credentials: &'static str = credentials.leak();
    let bucket = s3::start(move |request| {
        let authorization = request
            .headers
            .get("authorization")
            .and_then(|value| value.to_str().ok());
        let authorization = authorization.unwrap_or_default();
        match request.path {
            // EKS: <https://docs.aws.amazon.com/sdkref/latest/guide/feature-container-credentials.html>
            "/v1/credentials" if authorization == "pod-token" => Some((200, credentials)),
            // EC2: <https://docs.aws.amazon.com/AWSEC2/latest/UserGuide/instancedata-data-retrieval.html>
            "/latest/api/token" => Some((200, "session")),
            "/latest/meta-data/iam/security-credentials/" => Some((200, "role")),
            "/latest/meta-data/iam/security-credentials/role" => Some((200, credentials)),
            // AKS: <https://learn.microsoft.com/entra/identity-platform/v2-oauth2-client-creds-grant-flow>
            "/tenant/oauth2/v2.0/token" => Some((200, r#"{"access_token":"aks","expires_in":3600}"#)),
            _ if authorization.contains("Credential=pod/") && authorization.contains("/eu-1/") => None,
            _ if authorization == "Bearer aks" => {
                Some((200, "<EnumerationResults><Blobs></Blobs></EnumerationResults>"))
            }
            _ => Some((
                403,
                "<Error><Code>AccessDenied</Code><Message>Who?</Message></Error>",
            )),
        }
    })
    .await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("token");
    std::fs::write(&file, "pod-token").unwrap();
    let (file, endpoint) = (file.to_str().unwrap(), bucket.endpoint.as_str());
    let uri = format!("{endpoint}/v1/credentials");
    let host = format!("{endpoint}/");
    let (s3, azure) = ("s3://acme/demo", "az://acme/demo");
    let secret = [
        ("AWS_ENDPOINT", endpoint),
        ("AWS_REGION", "eu-1"),
        ("AWS_ACCESS_KEY_ID", ""),
    ];
    let pod = [
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", uri.as_str()),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", file),
    ];
    let instance = [("AWS_METADATA_ENDPOINT", endpoint)];
    let aks = [
        ("AZURE_CLIENT_ID", "client"),
        ("AZURE_TENANT_ID", "tenant"),
        ("AZURE_FEDERATED_TOKEN_FILE", file),
        ("AZURE_AUTHORITY_HOST", host.as_str()),
        ("AZURE_STORAGE_ENDPOINT", endpoint),
    ];
    let account = [("AZURE_STORAGE_ACCOUNT_NAME", "acme")];
    for (destination, variables) in [
        (s3, [&secret[..], &pod[..]].concat()),
        (s3, [&secret[..], &instance[..]].concat()),
        (azure, [&aks[..], &account[..]].concat()),
    ] {
        run_without_cluster(&variables, &["backup", "list", destination, "--identity"])
            .await
            .success();
    }
    let rejected = run_without_cluster(&aks, &["backup", "list", azure, "--identity"]).await;
    assert!(
        rejected.stderr.contains("AZURE_STORAGE_ACCOUNT_NAME"),
        "{rejected}"
    );
    let rejected = run_without_cluster(&secret, &["backup", "list", s3]).await;
    assert!(
        rejected.stderr.contains("--identity"),
        "the error must suggest --identity: {rejected}"
    );
}

/// Starts a TLS proxy for the bucket, and returns its address.
async fn start_tls_proxy(bucket: &s3::Bucket, issuer_ca: &CertificateAuthority) -> String {
    let pair = issuer_ca.sign(&host_params(&["127.0.0.1"]).unwrap()).unwrap();
    let certificate = CertificateDer::from_pem_slice(pair.certificate.as_bytes()).unwrap();
    let key = PrivateKeyDer::from_pem_slice(pair.key.as_bytes()).unwrap();
    let config = ServerConfig::builder_with_provider(dynamo_tls::provider());
    let config = config
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth();
    let acceptor = TlsAcceptor::from(Arc::new(config.with_single_cert(vec![certificate], key).unwrap()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("https://{}", listener.local_addr().unwrap());
    let upstream = bucket.endpoint.replace("http://", "");
    tokio::spawn(async move {
        while let Ok((connection, _)) = listener.accept().await {
            let (accepted, upstream) = (acceptor.accept(connection), TcpStream::connect(upstream.clone()));
            tokio::spawn(async move {
                tokio::io::copy_bidirectional(&mut accepted.await?, &mut upstream.await?).await
            });
        }
    });
    address
}

/// The request is that of `web_identity` in
/// <https://github.com/apache/arrow-rs-object-store/blob/v0.14.2/src/aws/credential.rs>.
#[tokio::test(flavor = "multi_thread")]
async fn web_identity_assumes_its_role_and_errors_do_not_leak_the_token() {
    let role = "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials><AccessKeyId>role</AccessKeyId>\
                <SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken><Expiration>2100-01-01T00:00:00Z</Expiration>\
                </Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>";
    let denied = "<ErrorResponse><Error><Type>Sender</Type><Code>AccessDenied</Code><Message>Not authorized to perform \
                  sts:AssumeRoleWithWebIdentity</Message></Error></ErrorResponse>";
    let invalid = "<ErrorResponse><Error><Type>Sender</Type><Code>InvalidIdentityToken</Code><Message>Incorrect token \
                   audience</Message></Error></ErrorResponse>";
    let bucket = s3::start(move |request| {
        let has = |parameter| request.query.split('&').any(|pair| pair == parameter);
        let authorization = request
            .headers
            .get("authorization")
            .and_then(|value| value.to_str().ok());
        match authorization {
            Some(authorization) if authorization.contains("Credential=role/") => None,
            _ if !has("WebIdentityToken=of-the-pod") => Some((400, invalid)),
            _ if has("RoleArn=backups") => Some((200, role)),
            _ => Some((403, denied)),
        }
    })
    .await;
    let issuer_ca = CertificateAuthority::new("cloud").unwrap();
    let service = start_tls_proxy(&bucket, &issuer_ca).await;
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str, text: &str| {
        let path = dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let (ca, another_ca) = (
        file("ca", issuer_ca.pem()),
        file("another", CertificateAuthority::new("other").unwrap().pem()),
    );
    let (token, wrong_token) = (file("token", "of-the-pod"), file("wrong", "of-the-pod-next-door"));
    for (role, token, ca, expected_error) in [
        ("backups", token.as_str(), &ca, ""),
        ("admins", &token, &ca, "Not authorized"),
        ("backups", &wrong_token, &ca, "Incorrect token audience"),
        ("backups", "/nowhere", &ca, "/nowhere"),
        ("backups", &token, &another_ca, "SSL_CERT_FILE"),
    ] {
        let variables = [
            ("AWS_ENDPOINT", bucket.endpoint.as_str()),
            ("AWS_ENDPOINT_URL_STS", &service),
            ("AWS_ROLE_ARN", role),
            ("AWS_WEB_IDENTITY_TOKEN_FILE", token),
            ("SSL_CERT_FILE", ca),
        ];
        let output = run_without_cluster(&variables, &["backup", "list", "s3://acme/demo"]).await;
        assert!(
            (output.code == 0) == expected_error.is_empty() && output.stderr.contains(expected_error),
            "{expected_error}: {output}"
        );
        assert!(!output.stderr.contains("of-the-pod"), "{output}");
    }
}

/// Simulates a bucket with ransomware protection: objects cannot be overwritten or deleted, and uploads need
/// a checksum.
#[tokio::test(flavor = "multi_thread")]
async fn backups_succeed_in_a_bucket_with_a_retention_lock() {
    let ring = ring(3, 3, 3, 16).await;
    let client = client(&ring).await;
    let bucket = s3::start(|request| {
        // <https://github.com/treeverse/lakeFS/issues/1339>
        let retention_error = "<Error><Code>AccessDenied</Code><Message>Access denied.</Message><Details>Object 'acme/x' is subject to \
                    bucket's retention policy and cannot be deleted, overwritten or archived until \
                    2031-02-05</Details></Error>";
        // <https://github.com/apache/arrow-rs-object-store/issues/190>
        let checksum_required = "<Error><Code>InvalidRequest</Code><Message>Content-MD5 OR x-amz-checksum- HTTP header is required for \
                      Put Object requests with Object Lock parameters</Message></Error>";
        let is_write = request.method == Method::PUT || request.method == Method::DELETE;
        if is_write && request.object_exists {
            return Some((403, retention_error));
        }
        let has_checksum = request.headers.contains_key("x-amz-checksum-sha256");
        (request.method == Method::PUT && !has_checksum).then_some((400, checksum_required))
    })
    .await;
    for number in 1..=3 {
        put(&client, "changes", "v", &Context::none()).await;
        let create = ["backup", "create", "s3://acme/demo", "--keep", "1"];
        let created = run_with_bucket(&ring, &bucket, &create).await.success();
        assert!(
            created.text().contains(&format!("backup {number}: ")),
            "{created}"
        );
    }
    let listing = run_with_bucket(
        &ring,
        &bucket,
        &["backup", "list", "s3://acme/demo", "-o", "json"],
    )
    .await;
    let listing = listing.success().json();
    let counts = ["backups", "unfinished"].map(|name| listing[name].as_array().map(Vec::len));
    assert_eq!(counts, [Some(3), Some(0)], "{listing}");
    run_with_bucket(&ring, &bucket, &["backup", "verify", "s3://acme/demo/latest"])
        .await
        .success();
    let deleted = run_with_bucket(&ring, &bucket, &["backup", "delete", "s3://acme/demo/1", "--yes"]).await;
    assert!(
        deleted.code == 1 && deleted.stderr.contains("retention"),
        "{deleted}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn upload_timeout_is_retried_and_permanent_error_aborts_the_backup() {
    let ring = ring(3, 3, 3, 16).await;
    put(&client(&ring).await, "k", "v", &Context::none()).await;
    // <https://github.com/aws/aws-sdk-js/issues/4573>
    let stalled = "<Error><Code>RequestTimeout</Code><Message>Your socket connection to the server was not read from or written \
                   to within the timeout period. Idle connections will be closed.</Message></Error>";
    // <https://github.com/iterate-ch/cyberduck/issues/16107>
    let unsupported_header = "<Error><Code>InvalidArgument</Code><Message>Unsupported header 'x-amz-checksum-sha256' received for this API \
                   call.</Message></Error>";
    let was_stalled = AtomicBool::new(false);
    let bucket = s3::start(move |request| {
        if request.headers.contains_key("x-amz-checksum-sha256") {
            return Some((400, unsupported_header));
        }
        let should_stall = request.path.contains("/files/") && !was_stalled.swap(true, Ordering::Relaxed);
        should_stall.then_some((400, stalled))
    })
    .await;
    run_with_bucket(&ring, &bucket, &["backup", "create", "s3://acme/demo"])
        .await
        .success();

    let bucket = s3::start(|request| {
        let skewed = "<Error><Code>RequestTimeTooSkewed</Code><Message>Too large.</Message></Error>";
        request.path.contains("/files/").then_some((403, skewed))
    })
    .await;
    let rejected = run_with_bucket(&ring, &bucket, &["backup", "create", "s3://acme/demo"]).await;
    assert!(
        rejected.code == 1 && rejected.stderr.contains("clock"),
        "{rejected}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_of_an_unknown_bucket_or_prefix_fails_with_existing_names() {
    let ring = ring(3, 3, 3, 16).await;
    let orders = client(&ring).await.with_bucket("orders");
    put(&orders, "User-1", "v", &Context::none()).await;
    let destination = tempfile::tempdir().unwrap();
    let location = destination.path().to_str().unwrap().to_owned();
    ctl(&ring, &["backup", "create", &location]).await.success();
    let backup = format!("{location}/latest");
    for (filter, expected_error) in [
        (&["--only", "oders"][..], "orders"),
        (&["--only", "Orders"], "orders"),
        (&["--only", "orders", "--prefix", "user-"], "\"User-1\""),
        (&["--only", "orders", "--prefix", "x"], "\"User-1\""),
    ] {
        let output = ctl(&ring, &[&["backup", "restore", &backup], filter].concat()).await;
        assert!(
            output.code == 1 && output.stderr.contains(expected_error),
            "{filter:?}: {output}"
        );
    }
    let matching = [
        "backup", "restore", &backup, "--only", "orders", "--prefix", "User-",
    ];
    ctl(&ring, &matching).await.success();
}

/// A lease that names no backup counts as a lease of an earlier release, and would block pruning for half an
/// hour if its command were killed.
#[tokio::test(flavor = "multi_thread")]
async fn every_version_of_a_lease_has_the_short_expiry() {
    let ring = ring(1, 1, 1, 8).await;
    let (send, leases) = std::sync::mpsc::channel();
    let bucket = s3::start(move |request| {
        if request.method == Method::PUT && request.path.contains("/open/") {
            send.send(String::from_utf8_lossy(request.body).into_owned())
                .unwrap();
        }
        None
    })
    .await;
    for (command, marker) in [
        (["create", "s3://acme/demo"], "\"shares\":"),
        (["verify", "s3://acme/demo/1"], "reading "),
    ] {
        run_with_bucket(&ring, &bucket, &["backup", command[0], command[1]])
            .await
            .success();
        let versions: Vec<String> = leases.try_iter().collect();
        assert!(
            versions.len() > 1 && versions.iter().all(|lease| lease.contains(marker)),
            "{versions:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn spurious_404_for_a_manifest_neither_deletes_its_files_nor_changes_latest() {
    let ring = ring(1, 1, 1, 8).await;
    put(&client(&ring).await, "k", "v", &Context::none()).await;
    let is_failing = Arc::new(AtomicBool::new(true));
    let flag = Arc::clone(&is_failing);
    let bucket = s3::start(move |request| {
        let is_manifest_read = request.method == Method::GET && request.path.contains("/backups/2-");
        (is_manifest_read && flag.load(Ordering::Relaxed)).then_some((404, ""))
    })
    .await;
    let create = ["backup", "create", "s3://acme/demo"];
    let verify = ["backup", "verify", "s3://acme/demo/latest"];
    let delete = ["backup", "delete", "s3://acme/demo/1", "--yes"];
    for (arguments, code) in [
        (&create[..], 0),
        (&create[..], 0),
        (&verify[..], 1),
        (&delete[..], 1),
    ] {
        let output = run_with_bucket(&ring, &bucket, arguments).await;
        assert_eq!(output.code, code, "{output}");
    }
    is_failing.store(false, Ordering::Relaxed);
    run_with_bucket(&ring, &bucket, &verify).await.success();
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_is_withdrawn_if_its_files_disappear_during_publication() {
    let ring = ring(1, 1, 1, 8).await;
    put(&client(&ring).await, "k", "v", &Context::none()).await;
    let is_published = AtomicBool::new(false);
    let bucket = s3::start(move |request| {
        let was_published = is_published.fetch_or(request.path.contains("/backups/"), Ordering::Relaxed);
        (was_published && request.query.contains("files")).then_some((200, "<ListBucketResult/>"))
    })
    .await;
    for (command, address, cause) in [
        ("create", "s3://acme/demo", "was deleted"),
        ("verify", "s3://acme/demo/1", "there is no backup 1"),
    ] {
        let output = run_with_bucket(&ring, &bucket, &["backup", command, address]).await;
        assert!(output.code == 1 && output.stderr.contains(cause), "{output}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn single_bad_download_does_not_count_as_damage() {
    let ring = ring(1, 1, 1, 8).await;
    put(&client(&ring).await, "k", "v", &Context::none()).await;
    for response in [(404, ""), (200, "corrupt")] {
        let has_failed = AtomicBool::new(false);
        let bucket = s3::start(move |request| {
            let is_download = request.method == Method::GET && request.path.contains("/files/");
            (is_download && !has_failed.swap(true, Ordering::Relaxed)).then_some(response)
        })
        .await;
        for arguments in [
            ["backup", "create", "s3://acme/demo"],
            ["backup", "verify", "s3://acme/demo/1"],
        ] {
            run_with_bucket(&ring, &bucket, &arguments).await.success();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn spurious_404s_for_a_file_leave_the_restore_resumable() {
    let (old, new) = (ring(1, 1, 1, 8).await, ring(1, 1, 1, 8).await);
    put(&client(&old).await, "k", "v", &Context::none()).await;
    let is_failing = Arc::new(AtomicBool::new(true));
    let flag = Arc::clone(&is_failing);
    let bucket = s3::start(move |request| {
        let is_download = request.method == Method::GET && request.path.contains("/files/");
        (is_download && flag.load(Ordering::Relaxed)).then_some((404, ""))
    })
    .await;
    run_with_bucket(&old, &bucket, &["backup", "create", "s3://acme/demo"])
        .await
        .success();
    for code in [1, 0] {
        let output = run_with_bucket(&new, &bucket, &["backup", "restore", "s3://acme/demo/1"]).await;
        assert_eq!(output.code, code, "{output}");
        is_failing.store(false, Ordering::Relaxed);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deletion_observes_leases_that_change_after_its_first_listing() {
    let replaced = "<ListBucketResult><Contents><Key>demo/open/00000000</Key><Size>1</Size>\
                    <LastModified>2100-01-01T00:00:00Z</LastModified></Contents></ListBucketResult>";
    let expired: &'static str = replaced.replace("2100", "2001").leak();
    // The deletion receives `listing` until it requests `trigger`.
    for (listing, trigger) in [(replaced, "/open/00000000"), (expired, "/clock/")] {
        let ring = ring(1, 1, 1, 8).await;
        let is_outdated = AtomicBool::new(false);
        let bucket = s3::start(move |request| {
            if request.path.contains("/backups/2-") {
                return Some((403, "denied"));
            }
            if request.method == Method::DELETE && request.path.contains("/backups/") {
                is_outdated.store(true, Ordering::Relaxed);
            }
            let was_outdated = is_outdated.fetch_and(!request.path.contains(trigger), Ordering::Relaxed);
            (was_outdated && request.query.contains("open")).then_some((200, listing))
        })
        .await;
        let create = ["backup", "create", "s3://acme/demo"];
        run_with_bucket(&ring, &bucket, &create).await.success();
        put(&client(&ring).await, "k", "v", &Context::none()).await;
        assert_eq!(run_with_bucket(&ring, &bucket, &create).await.code, 1);
        let delete = ["backup", "delete", "s3://acme/demo/1", "--yes", "-o", "json"];
        let output = run_with_bucket(&ring, &bucket, &delete).await.success();
        assert_eq!(output.json()["bytes"], 0, "{trigger}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn throttled_first_request_is_retried() {
    // `object_store` makes 11 attempts.
    let bucket = s3::start(|request| (request.index < 11).then_some((503, "slow down"))).await;
    let variables = [
        ("AWS_ENDPOINT", bucket.endpoint.as_str()),
        ("AWS_ACCESS_KEY_ID", "id"),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
    ];
    run_without_cluster(&variables, &["backup", "list", "s3://acme/demo"])
        .await
        .success();
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(unix)]
async fn signal_interrupts_throttled_pruning() {
    use rustix::process::{Pid, Signal, kill_process};

    let ring = ring(1, 1, 1, 8).await;
    let (send, mut reads) = tokio::sync::mpsc::unbounded_channel();
    let bucket = s3::start(move |request| {
        (request.method == Method::GET && request.path.contains("/backups/")).then(|| {
            let _ = send.send(());
            (503, "slow down")
        })
    })
    .await;
    let mut create = ring_command(&ring);
    create
        .env("AWS_ENDPOINT", &bucket.endpoint)
        .envs([("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret")])
        .args(["backup", "create", "s3://acme/demo", "--keep", "1"]);
    let mut process = create.kill_on_drop(true).spawn().unwrap();
    within_deadline("pruning starts", reads.recv()).await.unwrap();
    let pid = Pid::from_raw(process.id().unwrap().try_into().unwrap()).unwrap();
    kill_process(pid, Signal::TERM).unwrap();
    let status = within_deadline("the command ends", process.wait()).await.unwrap();
    assert_eq!(status.code(), Some(143));
}

#[tokio::test(flavor = "multi_thread")]
async fn throttled_lease_does_not_block_a_reader() {
    let ring = ring(1, 1, 1, 8).await;
    let bucket = s3::start(|request| {
        request
            .body
            .starts_with(b"reading ")
            .then_some((503, "slow down"))
    })
    .await;
    run_with_bucket(&ring, &bucket, &["backup", "create", "s3://acme/demo"])
        .await
        .success();
    let output = run_with_bucket(&ring, &bucket, &["backup", "verify", "s3://acme/demo/1"]).await;
    assert!(
        output.code == 0 && output.stderr.contains("cannot write a lease"),
        "{output}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn archived_file_is_rewritten_by_the_next_backup() {
    let ring = ring(1, 1, 1, 8).await;
    put(&client(&ring).await, "k", "v", &Context::none()).await;
    let first = std::sync::OnceLock::new();
    let bucket = s3::start(move |request| {
        let is_archived = request.path.contains("/files/")
            && first.get_or_init(|| request.path.to_owned()).as_str() == request.path;
        (is_archived && request.method == Method::GET).then_some((403, "InvalidObjectState"))
    })
    .await;
    for code in [1, 0] {
        run_with_bucket(&ring, &bucket, &["backup", "create", "s3://acme/demo"])
            .await
            .success();
        let output = run_with_bucket(&ring, &bucket, &["backup", "verify", "s3://acme/demo/latest"]).await;
        assert_eq!(output.code, code, "{output}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deletion_frees_all_files_if_the_store_rejects_its_intent() {
    let ring = ring(1, 1, 1, 8).await;
    for key in ["a", "b", "c", "d"] {
        put(&client(&ring).await, key, "v", &Context::none()).await;
    }
    for response in [
        (403, "denied"),
        (
            403,
            "<Error><Code>QuotaExceeded</Code><Message>quota exceeded</Message></Error>",
        ),
    ] {
        let (send, uploads) = std::sync::mpsc::channel();
        let bucket = s3::start(move |request| {
            if request.method == Method::PUT && request.path.contains("/files/") {
                send.send(request.body.len()).unwrap();
            }
            (request.method == Method::PUT && request.path.contains("/pruning/")).then_some(response)
        })
        .await;
        let create = ["backup", "create", "s3://acme/demo"];
        run_with_bucket(&ring, &bucket, &create).await.success();
        let delete = ["backup", "delete", "s3://acme/demo/1", "--yes", "-o", "json"];
        let output = run_with_bucket(&ring, &bucket, &delete).await.success();
        assert_eq!(
            output.json()["bytes"],
            uploads.try_iter().sum::<usize>(),
            "{response:?}"
        );
    }
}
