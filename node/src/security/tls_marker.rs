//! Keeps a node whose cluster requires TLS from starting without its security directory, in which case it would
//! serve its records to every client.

use std::{fs, io, path::Path};

use dynamo_tls::nodes::{TLS_MARKER, TlsStep};

const TEXT: &str = "This node's cluster requires TLS. Delete this file to start it without --security-dir.\n";

/// Creates or deletes the marker file, according to the `step` that is in effect. Blocks on disk I/O.
pub(super) fn update(data_dir: &Path, step: TlsStep) {
    let path = data_dir.join(TLS_MARKER);
    let result = match (step >= TlsStep::Guard, path.exists()) {
        (true, false) => fs::write(&path, TEXT),
        (false, true) => fs::remove_file(&path),
        _ => Ok(()),
    };
    // A simulated host has no data directory.
    if let Err(error) = result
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
        for (step, is_allowed) in [
            (TlsStep::Accept, true),
            (TlsStep::Require, false),
            (TlsStep::Guard, false),
            (TlsStep::Dial, true),
        ] {
            update(dir.path(), step);
            assert_eq!(
                check_plaintext_allowed(dir.path()).is_ok(),
                is_allowed,
                "{step:?}"
            );
        }
    }
}
