//! Keeps a node whose cluster requires TLS from starting without its security directory, in which case it would
//! serve its records to every client.

use std::{fs, io, path::Path};

use dynamo_tls::nodes::TLS_MARKER;

use crate::config::{Config, is_in_pod};

pub(crate) const PLAINTEXT_MARKER: &str = "allows-plaintext";

/// Returns true if the markers decide whether the node may start. In a pod, the operator derives the flag from the
/// manifest, and the files are out of reach.
pub(crate) fn applies_to(config: &Config) -> bool {
    config.security_dir.is_none() && !is_in_pod()
}

/// Returns true if `data_dir` has neither marker file.
pub(crate) fn is_missing(data_dir: &Path) -> bool {
    !data_dir.join(TLS_MARKER).exists() && !data_dir.join(PLAINTEXT_MARKER).exists()
}

/// Records in `data_dir` whether the cluster requires TLS. Blocks on disk I/O.
pub(crate) fn update(data_dir: &Path, requires_tls: bool) {
    let (name, text, outdated) = if requires_tls {
        let text = "This node's cluster requires TLS. Delete this file to start it without --security-dir.\n";
        (TLS_MARKER, text, PLAINTEXT_MARKER)
    } else {
        (
            PLAINTEXT_MARKER,
            "This node may start without --security-dir.\n",
            TLS_MARKER,
        )
    };
    let path = data_dir.join(name);
    let written = if path.exists() {
        Ok(())
    } else {
        fs::write(&path, text)
    };
    if let Err(error) = written.and(fs::remove_file(data_dir.join(outdated)))
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "failed to record whether the cluster requires TLS");
    }
}

/// Checks that a node without a security directory may use `data_dir`.
///
/// # Errors
/// If the directory has the marker file.
pub(crate) fn check_plaintext_allowed(data_dir: &Path) -> anyhow::Result<()> {
    let path = data_dir.join(TLS_MARKER);
    anyhow::ensure!(
        !path.exists(),
        "cannot start without --security-dir: this node's cluster requires TLS, and every client could read and \
         write its data. Pass --security-dir, or delete {} to disable security",
        path.display()
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plaintext_is_allowed_again_after_the_migration_is_reversed() {
        let dir = tempfile::tempdir().unwrap();
        assert!(is_missing(dir.path()));
        for requires_tls in [false, true, true, false] {
            update(dir.path(), requires_tls);
            assert_eq!(check_plaintext_allowed(dir.path()).is_err(), requires_tls);
            assert_eq!(dir.path().join(PLAINTEXT_MARKER).exists(), !requires_tls);
        }
    }
}
