//! Raises the process's file descriptor limit and divides it among stores and ports.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::config::LimitsConfig;

/// The number of equal shares of the file descriptor limit: one for each of the two stores and four ports,
/// and two for everything else, such as outgoing peer connections.
const SHARES: u64 = 8;
/// `OPEN_MAX` of macOS. The hard limit there is usually unlimited, which is not a valid soft limit: see
/// COMPATIBILITY in setrlimit(2).
const MACOS_OPEN_MAX: u64 = 10_240;

/// Lowers the per-port connection limit to at most an eighth of the process's file descriptor limit, because
/// a store fails if connections leave it no descriptor to open a file.
pub(crate) fn cap_connections(limits: &mut LimitsConfig) {
    let share = descriptor_share();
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
pub(super) fn descriptor_share() -> usize {
    usize::try_from(raise_open_file_limit() / SHARES)
        .unwrap_or(usize::MAX)
        .max(1)
}

/// Raises the soft limit of open files to the hard limit, and returns the effective limit. A container may
/// start with a soft limit of 1,024 and a hard limit a thousand times higher.
fn raise_open_file_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let current = if cfg!(target_os = "macos") {
        let wanted = limit.current.unwrap_or_default().max(MACOS_OPEN_MAX);
        Some(wanted.min(limit.maximum.unwrap_or(u64::MAX)))
    } else {
        limit.maximum
    };
    let raised = Rlimit { current, ..limit };
    let effective_limit = match setrlimit(Resource::Nofile, raised) {
        Ok(()) => raised.current,
        Err(error) => {
            tracing::warn!(%error, "cannot raise the limit of open files");
            limit.current
        }
    };
    effective_limit.unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[test]
    fn open_file_limit_is_raised_to_the_hard_limit() {
        let limit = getrlimit(Resource::Nofile);
        let lowered = Rlimit {
            current: limit.maximum.map(|hard_limit| hard_limit - 1),
            ..limit
        };
        setrlimit(Resource::Nofile, lowered).unwrap();
        let hard_limit = raise_open_file_limit();
        assert_eq!(getrlimit(Resource::Nofile).current, limit.maximum);
        assert_eq!(Some(hard_limit), limit.maximum);
    }

    #[test]
    fn connection_limit_is_capped_by_the_open_file_limit() {
        let share = descriptor_share();
        for (configured, expected) in [(share + 1, share), (1, 1)] {
            let mut limits = LimitsConfig {
                connections_max: configured,
                ..LimitsConfig::default()
            };
            cap_connections(&mut limits);
            assert_eq!(limits.connections_max, expected);
        }
    }
}
