//! How much memory this process may use, and how much of it goes to caches.

use std::{env, fs, path::Path};

use crate::config::LimitsConfig;

/// The caches' size where nothing says that there is room for more.
const CACHE_BYTES: usize = 128 << 20;
/// The least that any cache or buffer of the data gets, however small the memory is.
const BYTES_MIN: usize = 8 << 20;

#[derive(Debug, Clone, Copy)]
pub(super) enum MemoryLimit {
    /// A container or a systemd unit gives it this many bytes.
    Limited(usize),
    /// It has no limit, on a machine of this many bytes.
    Machine(usize),
    /// As in a pod without a limit: Kubernetes evicts those first that use much more than they have asked for.
    Unknown,
}

impl MemoryLimit {
    pub(super) fn of_this_process() -> Self {
        let machine = fs::read_to_string("/proc/meminfo").ok();
        let machine = machine.as_deref().and_then(total_of);
        let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        // Version 1 of control groups writes "no limit" as a huge number.
        let limit = limit_of(&groups, Path::new("/sys/fs/cgroup"))
            .filter(|limit| machine.is_none_or(|machine| *limit <= machine));
        // Every container has it: https://kubernetes.io/docs/tasks/run-application/access-api-from-pod/
        let in_pod = env::var_os("KUBERNETES_SERVICE_HOST").is_some();
        match (limit, machine) {
            (Some(limit), _) => Self::Limited(limit),
            (None, Some(machine)) if !in_pod => Self::Machine(machine),
            (None, _) => Self::Unknown,
        }
    }

    /// For records and blocks together. The larger part of the memory is left to the kernel's page cache, which holds files compressed.
    pub(super) fn cache_bytes(self, limits: &LimitsConfig) -> usize {
        let room = match self {
            Self::Limited(bytes) => bytes / 4,
            // Other programs may need it.
            Self::Machine(bytes) => bytes / 16,
            Self::Unknown => 0,
        };
        let share = room / limits.nodes_sharing_memory as usize;
        self.within(limits.block_cache_bytes.unwrap_or(share.max(CACHE_BYTES)), 4)
    }

    /// The given number of bytes, but never more than that part of the limit.
    pub(super) fn within(self, bytes: usize, part: usize) -> usize {
        match self {
            Self::Limited(limit) => bytes.min((limit / part).max(BYTES_MIN)),
            Self::Machine(_) | Self::Unknown => bytes,
        }
    }
}

/// The line is `MemTotal:  24601512 kB`: proc_meminfo(5).
fn total_of(meminfo: &str) -> Option<usize> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: usize = line.split_whitespace().next()?.parse().ok()?;
    kib.checked_mul(1024)
}

/// The smallest limit among the control groups of the process and all their parents.
///
/// A line is `0::PATH` in version 2, and `4:memory:PATH` in version 1: cgroups(7). A container may be told a
/// path that only the machine has. Then its own group is the root.
fn limit_of(groups: &str, root: &Path) -> Option<usize> {
    let limits = groups.lines().filter_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        let (root, file) = match controllers {
            "" => (root.to_owned(), "memory.max"),
            "memory" => (root.join("memory"), "memory.limit_in_bytes"),
            _ => return None,
        };
        let group = root.join(path.trim_start_matches('/'));
        let with_parents = group.ancestors().take_while(|group| group.starts_with(&root));
        // "max" is no number.
        let limit = |group: &Path| {
            let text = fs::read_to_string(group.join(file)).ok()?;
            text.trim().parse::<usize>().ok()
        };
        with_parents.filter_map(limit).min()
    });
    limits.min()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn the_smallest_memory_limit_of_a_group_and_its_parents_counts() {
        let root = tempfile::tempdir().unwrap();
        let set = |file: &str, limit: &str| {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, limit).unwrap();
        };
        let found = |groups: &str| limit_of(groups, root.path());
        set("system.slice/dynamo.service/memory.max", "max\n");
        assert_eq!(found("0::/system.slice/dynamo.service\n"), None);
        set("system.slice/memory.max", "500\n");
        set("other.slice/memory.max", "1\n");
        assert_eq!(found("0::/system.slice/dynamo.service\n"), Some(500));
        // In a container.
        set("memory.max", "700\n");
        assert_eq!(found("0::/kubepods/pod/container\n"), Some(700));
        // Version 1.
        set("memory/memory.limit_in_bytes", "900\n");
        set("memory/docker/container/memory.limit_in_bytes", "300\n");
        assert_eq!(found("7:cpu,cpuacct:/\n4:memory:/docker/container\n"), Some(300));
    }

    #[test]
    fn the_memory_of_the_machine_is_read() {
        let meminfo = "MemTotal:       2048 kB\nMemFree:        1024 kB\n";
        assert_eq!(total_of(meminfo), Some(2 * MIB));
        assert_eq!(total_of(""), None);
    }

    #[test]
    fn caches_grow_with_the_memory_and_leave_room_in_a_small_one() {
        for (memory, nodes, configured, expected) in [
            (MemoryLimit::Limited(16 * MIB), 1, None, 8),
            (MemoryLimit::Limited(256 * MIB), 1, None, 64),
            (MemoryLimit::Limited(8192 * MIB), 1, None, 2048),
            (MemoryLimit::Limited(8192 * MIB), 4, None, 512),
            (MemoryLimit::Limited(8192 * MIB), 1, Some(100), 100),
            (MemoryLimit::Limited(1024 * MIB), 1, Some(4096), 256),
            (MemoryLimit::Machine(1024 * MIB), 1, None, 128),
            (MemoryLimit::Machine(16384 * MIB), 1, None, 1024),
            (MemoryLimit::Machine(16384 * MIB), 12, None, 128),
            (MemoryLimit::Machine(16384 * MIB), 1, Some(8192), 8192),
            (MemoryLimit::Unknown, 1, None, 128),
        ] {
            let limits = LimitsConfig {
                block_cache_bytes: configured.map(|mib| mib * MIB),
                nodes_sharing_memory: nodes,
                ..LimitsConfig::default()
            };
            let bytes = memory.cache_bytes(&limits);
            assert_eq!(bytes, expected * MIB, "{memory:?}, {nodes} nodes, {configured:?}");
        }
    }
}
