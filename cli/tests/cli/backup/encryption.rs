//! Creates, prunes, verifies and restores encrypted backups of real nodes.

use std::path::{Path, PathBuf};

use dynamo_client::Context;
use dynamo_core::types::KeyHash;
use dynamo_local::LocalRing;
use dynamo_test_support::eventually;
use serde_json::{Value, json};

use crate::{
    rings::{client, ctl, files, put, ring, ring_command, sum_merkle_roots, values},
    runner::{RunOutput, command, has_line, run_with},
};

/// A key pair from `age-keygen` that is used only in tests.
struct KeyPair {
    public: &'static str,
    private: &'static str,
}

const FIRST: KeyPair = KeyPair {
    public: "age1kl5l0danlz88tyzz7054rqq83xfwl6jul0zpa5r69z27v6ajwewqds0pg7",
    private: "AGE-SECRET-KEY-1M69CM7AXYQWXZANH00UYAZEARXZ29DYSWW8UZHMSNKD2G2PLVXRSQCTH5D",
};
const SECOND: KeyPair = KeyPair {
    public: "age13xnll6nt6c5vpwfk606argmctwzw7jg7h3278686g4c2x2d3p42qm6euwj",
    private: "AGE-SECRET-KEY-18Z9SEKYD23PQ943VMQ96STAGVLYQQPUYYS8RT63PSJHYTJ9CLFEQ0JVJMC",
};
const BUCKET: &str = "salaries";
const KEYS: u32 = 60;

impl KeyPair {
    /// Writes the identity file into `dir` as Notepad would, and returns its path.
    fn save(&self, dir: &Path) -> String {
        let path = dir.join(self.public);
        let text = format!("\u{feff}# public key: {}\r\n{}\r\n", self.public, self.private);
        std::fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    }
}

fn key(number: u32) -> String {
    format!("employee-{number}")
}

/// Starts a cluster with `KEYS` keys in `BUCKET`, which has a policy.
async fn filled_ring() -> dynamo_test_cluster::ProcessCluster {
    let ring = ring(3, 3, 3, 16).await;
    ctl(&ring, &["bucket", "set", BUCKET, "--ttl", "100h"])
        .await
        .success();
    let writer = client(&ring).await.with_bucket(BUCKET);
    for number in 0..KEYS {
        put(&writer, &key(number), "confidential", &Context::none()).await;
    }
    ring
}

async fn create(ring: &LocalRing, location: &str, options: &[&str]) -> RunOutput {
    let arguments = ["backup", "create", location, "-o", "json", "--concurrency", "32"];
    ctl(ring, &[&arguments, options].concat()).await
}

/// Returns the paths of all files under `dir`.
fn all_files(dir: &Path) -> Vec<PathBuf> {
    let paths = files(dir).into_iter().map(|name| dir.join(name));
    let expand = |path: PathBuf| {
        if path.is_dir() {
            all_files(&path)
        } else {
            vec![path]
        }
    };
    paths.flat_map(expand).collect()
}

/// Returns the kinds of confidential data that the files under `dir` contain.
fn visible_data(dir: &Path) -> Vec<&'static str> {
    let contents = all_files(dir)
        .into_iter()
        .flat_map(|path| std::fs::read(path).unwrap());
    let contents: Vec<u8> = contents.collect();
    let hash = KeyHash::of(BUCKET, key(7).as_bytes()).0.to_be_bytes();
    let needles: [(&str, &[u8]); 4] = [
        ("bucket", BUCKET.as_bytes()),
        ("key", b"employee-"),
        ("value", b"confidential"),
        ("key hash", &hash),
    ];
    let is_visible = |needle: &[u8]| contents.windows(needle.len()).any(|window| window == needle);
    let visible = needles.into_iter().filter(|(_, needle)| is_visible(needle));
    visible.map(|(kind, _)| kind).collect()
}

/// Returns the JSON object of a failed command.
#[track_caller]
fn error_json(output: &RunOutput) -> Value {
    assert_eq!(output.code, 1, "{output}");
    serde_json::from_str(output.stderr.lines().last().unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn encrypted_incremental_backup_is_pruned_and_verified_without_the_key_and_restored_with_it() {
    let old = filled_ring().await;
    let (destination, keys) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let location = destination.path().to_str().unwrap();
    let (latest, right, wrong) = (
        format!("{location}/latest"),
        FIRST.save(keys.path()),
        SECOND.save(keys.path()),
    );
    let options = ["--encrypt-to", FIRST.public, "--keep", "1"];
    let full = create(&old, location, &options).await.success().json();
    assert_eq!(full["encrypted_to"], json!(["age1...wqds0pg7"]), "{full}");
    let unchanged = create(&old, location, &options).await.success().json();
    assert_eq!(
        (&unchanged["new_bytes"], &unchanged["records"]),
        (&json!(0), &json!(KEYS))
    );

    let writer = client(&old).await.with_bucket(BUCKET);
    put(
        &writer,
        &key(0),
        "raised",
        &writer.get(key(0)).await.unwrap().context,
    )
    .await;
    writer
        .delete(key(1), &writer.get(key(1)).await.unwrap().context)
        .await
        .unwrap();
    put(&writer, &key(KEYS), "hired", &Context::none()).await;
    let changed = create(&old, location, &options).await.success().json();
    let new_bytes = changed["new_bytes"].as_u64().unwrap();
    assert!(
        new_bytes > 0 && new_bytes < full["bytes"].as_u64().unwrap() / 5,
        "{full} {changed}"
    );
    assert_eq!(
        files(&destination.path().join("backups")).len(),
        1,
        "older backups are pruned"
    );
    assert_eq!(visible_data(destination.path()), [""; 0]);

    let verify = ["backup", "verify", &latest, "-o", "json"];
    let verify_with = async |file: &str| ctl(&old, &[&verify[..], &["--identity-file", file]].concat()).await;
    assert_eq!(ctl(&old, &verify).await.success().json()["decrypted"], false);
    assert_eq!(verify_with(&right).await.success().json()["decrypted"], true);
    assert_eq!(error_json(&verify_with(&wrong).await)["wrong_identity"], true);

    // Without the key, a restore changes nothing.
    let new = ring(1, 1, 1, 8).await;
    let restore = ["backup", "restore", &latest, "-o", "json"];
    for (options, cause) in [
        (&[][..], "no private key was given"),
        (
            &["--identity-file", &wrong][..],
            "only the private key for age1...2qm6euwj",
        ),
        (
            &["--only", BUCKET, "--identity-file", &wrong][..],
            "encrypted to age1...wqds0pg7",
        ),
    ] {
        let rejected = ctl(&new, &[&restore[..], options].concat()).await;
        assert!(rejected.stderr.contains(cause), "{rejected}");
        assert_eq!(error_json(&rejected)["wrong_identity"], true);
    }
    let reader = client(&new).await.with_bucket(BUCKET);
    let buckets = async || ctl(&new, &["bucket", "list"]).await.success().text();
    assert_eq!(values(&reader, &key(2)).await, [""; 0]);
    assert!(!buckets().await.contains(BUCKET));
    assert_eq!(sum_merkle_roots(&new).await, 0);

    let mut with_key = ring_command(&new);
    with_key.env("DYNAMO_BACKUP_IDENTITY_FILE", &right);
    run_with(with_key, &restore, b"").await.success();
    assert!(buckets().await.contains(BUCKET), "the policy is restored");
    assert_eq!(values(&reader, &key(0)).await, ["raised"]);
    assert_eq!(values(&reader, &key(1)).await, [""; 0]);
    assert_eq!(values(&reader, &key(KEYS)).await, ["hired"]);
    for number in 2..KEYS {
        assert_eq!(values(&reader, &key(number)).await, ["confidential"]);
    }
    let options_of_copy = ["--only", BUCKET, "--into", "copy", "--identity-file", &right];
    let copied = ctl(&new, &[&restore[..], &options_of_copy].concat()).await;
    assert_eq!(copied.success().json()["restored"], KEYS);

    // Corruption is found and repaired without the key.
    let data_file = all_files(&destination.path().join("files")).remove(0);
    let mut bytes = std::fs::read(&data_file).unwrap();
    bytes[40] ^= 1;
    std::fs::write(&data_file, bytes).unwrap();
    let damaged = ctl(&old, &verify).await;
    assert!(
        damaged.code == 1 && damaged.stderr.contains("checksum is wrong"),
        "{damaged}"
    );
    create(&old, location, &options).await.success();
    verify_with(&right).await.success();
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_with_different_recipients_share_no_files() {
    let ring = filled_ring().await;
    let (destination, keys) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let location = destination.path().to_str().unwrap();
    let assert_full = |created: RunOutput| {
        let created = created.success().json();
        assert_eq!(
            (&created["new_bytes"], &created["records"]),
            (&created["bytes"], &json!(KEYS))
        );
    };
    assert_full(create(&ring, location, &[]).await);
    assert_eq!(
        visible_data(destination.path()),
        ["bucket", "key", "value", "key hash"]
    );

    // The first node is paused, so that the backup does not finish before it is killed.
    ctl(&ring, &["tasks", "pause", "backup"]).await.success();
    let mut interrupted = ring_command(&ring);
    interrupted.env(
        "DYNAMO_BACKUP_ENCRYPT_TO",
        format!("{}, {}", FIRST.public, SECOND.public),
    );
    interrupted.args(["backup", "create", location, "--concurrency", "32"]);
    let mut interrupted = interrupted.spawn().unwrap();
    eventually("an encrypted file exists", || {
        files(&destination.path().join("files")).len() == 2
    })
    .await;
    interrupted.kill().await.unwrap();
    ctl(&ring, &["tasks", "resume", "backup"]).await.success();
    assert_eq!(visible_data(&destination.path().join("open")), [""; 0]);
    let lease = files(&destination.path().join("open")).remove(0);
    for options in [&[][..], &["--encrypt-to", FIRST.public][..]] {
        let rejected = create(&ring, location, &[&["--resume", &lease][..], options].concat()).await;
        assert!(
            rejected.code == 1 && rejected.stderr.contains("it is encrypted to"),
            "{rejected}"
        );
    }
    let recipients = keys.path().join("recipients.txt");
    std::fs::write(&recipients, format!("{}\n{}\n", SECOND.public, FIRST.public)).unwrap();
    let options = [
        "--resume",
        &lease,
        "--encrypt-to-file",
        recipients.to_str().unwrap(),
    ];
    assert_full(create(&ring, location, &options).await);

    assert_full(create(&ring, location, &["--encrypt-to", SECOND.public, "--keep", "2"]).await);
    assert_eq!(
        visible_data(destination.path()),
        [""; 0],
        "the unencrypted backup is pruned"
    );
    let unencrypted = create(&ring, location, &["--keep", "2"]).await;
    let withheld = unencrypted.json()["prune_withheld"].to_string();
    assert!(
        withheld.contains("backup 2, because newer backups are not encrypted"),
        "{unencrypted}"
    );
    assert!(
        unencrypted.stderr.contains("the new backup is not encrypted")
            && unencrypted.stderr.contains("warning: backup 3 is encrypted"),
        "{unencrypted}"
    );
    assert_full(unencrypted);

    let listing = ctl(&ring, &["backup", "list", location]).await.success().text();
    assert!(has_line(&listing, "age1...2qm6euwj,age1...wqds0pg7"), "{listing}");
    assert!(has_line(&listing, "not encrypted"), "{listing}");
    for (number, key, code) in [
        (2, FIRST, 0),
        (2, SECOND, 0),
        (3, FIRST, 1),
        (3, SECOND, 0),
        (4, FIRST, 0),
    ] {
        let (backup, file) = (format!("{location}/{number}"), key.save(keys.path()));
        let verified = ctl(&ring, &["backup", "verify", &backup, "--identity-file", &file]).await;
        assert_eq!(verified.code, code, "backup {number}: {verified}");
    }
}

#[tokio::test]
async fn misplaced_private_key_is_rejected_and_never_printed() {
    let dir = tempfile::tempdir().unwrap();
    let (file, location) = (FIRST.save(dir.path()), dir.path().join("backups"));
    let create = ["backup", "create", location.to_str().unwrap()];
    let run = async |variable: &str, arguments: &[&str]| {
        let mut command = command(&["127.0.0.1:1".to_owned()]);
        command.env(variable, FIRST.private);
        let output = run_with(command, arguments, b"").await;
        assert!(!output.to_string().contains(&FIRST.private[16..]), "{output}");
        output
    };
    for (variable, options) in [
        ("DYNAMO_BACKUP_ENCRYPT_TO", &[][..]),
        ("UNUSED", &["--encrypt-to", FIRST.private][..]),
        ("UNUSED", &["--encrypt-to-file", &file][..]),
        ("UNUSED", &["--encrypt-to-file", FIRST.private][..]),
    ] {
        let rejected = run(variable, &[&create[..], options].concat()).await;
        assert!(
            rejected.code == 1 && rejected.stderr.contains("a private key"),
            "{rejected}"
        );
    }
    let joined = format!("--identity={}", FIRST.private);
    for arguments in [
        &["backup", "restore", "backups/1", "--identity", FIRST.private][..],
        &["backup", "verify", "backups/1", &joined],
        &["backup", "verify", "--identity", FIRST.private],
        &["backup", "list", "--identity", FIRST.private],
    ] {
        let rejected = run("UNUSED", arguments).await;
        assert!(
            rejected.code == 64 && rejected.stderr.contains("--identity-file"),
            "{rejected}"
        );
    }
    assert!(!location.exists());
    let rejected = run("DYNAMO_BACKUP_IDENTITY_FILE", &["backup", "restore", "backups/1"]).await;
    assert!(rejected.stderr.contains("name of a key file"), "{rejected}");
    run("DYNAMO_BACKUP_ENCRYPT_TO", &["backup", "create", "--help"])
        .await
        .success();
    run("DYNAMO_BACKUP_IDENTITY_FILE", &["backup", "restore", "--help"])
        .await
        .success();
}

#[tokio::test]
async fn empty_recipient_variable_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = command(&["127.0.0.1:1".to_owned()]);
    command
        .env("DYNAMO_ADMIN", "127.0.0.1:1")
        .env("DYNAMO_BACKUP_ENCRYPT_TO", "");
    let rejected = run_with(command, &["backup", "create", dir.path().to_str().unwrap()], b"").await;
    assert!(
        rejected.code == 1 && rejected.stderr.contains("DYNAMO_BACKUP_ENCRYPT_TO is empty"),
        "{rejected}"
    );
}
