//! Rejects an empty bucket name or prefix, which would silently change the data that a command modifies.

use clap::{ArgMatches, Error, error::ErrorKind, parser::ValueSource};

use super::{Cli, Commands, backup::BackupAction};

/// Returns a usage error if the command would modify data that an empty option selects. `is_variable_empty`
/// is true if `DYNAMO_BUCKET` is set to an empty string, which only bulk deletes and overwrites reject.
pub(crate) fn check(cli: &Cli, matches: &ArgMatches, is_variable_empty: bool) -> Result<(), Error> {
    let reject = |message: &str| Err(Error::raw(ErrorKind::InvalidValue, format!("{message}\n")));
    let is_bulk_change = match &cli.command {
        Commands::Delete(delete) => delete.key.is_none(),
        Commands::Import(import) => import.overwrite,
        Commands::Put(_)
        | Commands::Set(_)
        | Commands::Lock(_)
        | Commands::Modify(_)
        | Commands::Touch(_)
        | Commands::Update(_)
        | Commands::Export(_)
        | Commands::BenchLite(_) => false,
        Commands::Backup(backup) => {
            return match &backup.action {
                BackupAction::Restore(restore)
                    if restore.replace && restore.prefix.as_deref() == Some("") =>
                {
                    reject("--prefix is empty; to replace all keys of the bucket, omit it")
                }
                _ => Ok(()),
            };
        }
        _ => return Ok(()),
    };
    if cli.global.bucket.is_empty() {
        return reject("--bucket is empty; for the default bucket, pass --bucket default");
    }
    let is_defaulted = matches.value_source("bucket") == Some(ValueSource::DefaultValue);
    if is_bulk_change && is_defaulted && is_variable_empty {
        return reject("DYNAMO_BUCKET is empty; for the default bucket, pass --bucket default");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory as _, FromArgMatches as _};

    use super::*;

    /// Parses and checks a command line in which `''` is an empty argument.
    fn is_accepted(line: &str, is_variable_empty: bool) -> bool {
        let words = line.split(' ').map(|word| word.trim_matches('\''));
        let command = Cli::command().mut_arg("bucket", |bucket| bucket.env(None));
        let matches = command.try_get_matches_from(std::iter::once("dynamoctl").chain(words));
        matches.is_ok_and(|matches| {
            check(
                &Cli::from_arg_matches(&matches).unwrap(),
                &matches,
                is_variable_empty,
            )
            .is_ok()
        })
    }

    #[test]
    fn empty_target_is_a_usage_error() {
        for line in [
            "-b '' lock name -- true",
            "bucket drop '' --yes",
            "bucket delete-policy ''",
            "bucket set '' --ttl 1s",
            "bucket ensure '' --conflict lww",
            "quarantine delete '' --yes",
            "salvage ''",
            "backup restore d/1 --only ''",
            "backup restore d/1 --only a --into ''",
            "backup restore d/1 --only a --replace --prefix ''",
            "delete --all --yes -b ''",
            "delete k --force -b ''",
            "-b '' put k v",
            "-b '' set k v",
            "import f -b ''",
            "export f -b ''",
        ] {
            assert!(!is_accepted(line, false), "{line}");
            assert!(is_accepted(&line.replace("''", "a"), false), "{line}");
        }
        assert!(is_accepted("get k -b ''", false));
    }

    #[test]
    fn empty_bucket_variable_is_rejected_by_bulk_changes() {
        for line in ["delete --all --yes", "delete --prefix p", "import f --overwrite"] {
            assert!(!is_accepted(line, true) && is_accepted(line, false), "{line}");
            assert!(is_accepted(&format!("{line} -b default"), true), "{line}");
        }
        assert!(is_accepted("import f", true));
    }
}
