//! Raises the process's file descriptor limit and divides it among stores and ports.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::config::LimitsConfig;

/// The number of equal shares of the file descriptor limit: one for each of the two stores and four ports,
/// and two for everything else, such as outgoing peer connections.
const SHARES: u64 = 8;

/// Caps the connection limit at one share of the file descriptors, because a store fails if it cannot open a
/// file.
pub(crate) fn fit(limits: &mut LimitsConfig) {
    let share = files_each();
    if share < limits.connections_max {
        tracing::warn!(
            wanted = limits.connections_max,
            connections_max = share,
            "lowered the per-port connection limit because the open file limit is low; raise the hard \
             limit (ulimit -Hn)"
        );
        limits.connections_max = share;
    }
}

/// Returns the number of file descriptors that one store or one port may use.
pub(super) fn files_each() -> usize {
    usize::try_from(open_files() / SHARES)
        .unwrap_or(usize::MAX)
        .max(1)
}

/// Raises the soft limit of open files to the hard limit, and returns the effective limit. A container may
/// start with a soft limit of 1,024 and a hard limit a thousand times higher.
fn open_files() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        ..limit
    };
    let most = match setrlimit(Resource::Nofile, raised) {
        Ok(()) => limit.maximum,
        Err(error) => {
            tracing::warn!(%error, "cannot raise the limit of open files");
            limit.current
        }
    };
    most.unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_file_limit_is_raised_to_the_hard_limit() {
        let limit = getrlimit(Resource::Nofile);
        let lowered = Rlimit {
            current: limit.maximum.map(|most| most - 1),
            ..limit
        };
        setrlimit(Resource::Nofile, lowered).unwrap();
        let most = open_files();
        assert_eq!(getrlimit(Resource::Nofile).current, limit.maximum);
        assert_eq!(Some(most), limit.maximum);
    }

    #[test]
    fn connection_limit_is_capped_by_the_open_file_limit() {
        let share = files_each();
        for (wanted, taken) in [(share + 1, share), (1, 1)] {
            let mut limits = LimitsConfig {
                connections_max: wanted,
                ..LimitsConfig::default()
            };
            fit(&mut limits);
            assert_eq!(limits.connections_max, taken);
        }
    }
}
