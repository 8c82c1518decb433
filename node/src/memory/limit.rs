//! Detects the memory limit of this process.

use std::{fs, path::Path};

use crate::config::is_in_pod;

/// The memory that the process may use.
#[derive(Debug, Clone, Copy)]
pub(crate) enum MemoryLimit {
    /// A container or a systemd unit limits the process to this many bytes.
    Limited(usize),
    /// There is no limit, and the machine has this many bytes.
    Machine(usize),
    /// There is no limit, and the machine's memory is unknown or not a useful guide. For example, Kubernetes
    /// first evicts the pods that use much more than they have requested.
    Unknown,
}

impl MemoryLimit {
    /// Determines the memory available to the process. `limit` is its cgroup limit in bytes, if it has one.
    pub(crate) fn new(limit: Option<usize>) -> Self {
        match (limit, machine_bytes()) {
            (Some(limit), _) => Self::Limited(limit),
            (None, Some(machine)) if !is_in_pod() => Self::Machine(machine),
            (None, _) => Self::Unknown,
        }
    }
}

/// Returns the memory limit that cgroups impose on this process, in bytes. Only Linux has cgroups.
pub(crate) fn cgroup_limit() -> Option<usize> {
    if cfg!(not(target_os = "linux")) {
        return None;
    }
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    // cgroup v1 reports "no limit" as a huge number.
    smallest_limit(&groups, Path::new("/sys/fs/cgroup"))
        .filter(|limit| machine_bytes().is_none_or(|machine| *limit <= machine))
}

/// Returns the machine's memory in bytes. Returns `None` on systems other than Linux.
fn machine_bytes() -> Option<usize> {
    if cfg!(not(target_os = "linux")) {
        return None;
    }
    parse_mem_total(&fs::read_to_string("/proc/meminfo").ok()?)
}

/// Parses the total memory in bytes from a line such as `MemTotal: 24601512 kB`; see proc_meminfo(5).
fn parse_mem_total(meminfo: &str) -> Option<usize> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: usize = line.split_whitespace().next()?.parse().ok()?;
    kib.checked_mul(1024)
}

/// Returns the smallest limit among the process's cgroups and all their ancestors. `memory.high` counts as
/// a limit, because the kernel throttles a cgroup above it:
/// <https://docs.kernel.org/admin-guide/cgroup-v2.html>.
///
/// A line is `0::PATH` in cgroup v2 and `4:memory:PATH` in v1: cgroups(7). A container may see a path that
/// exists only on the host. Its own cgroup is then the root.
fn smallest_limit(groups: &str, root: &Path) -> Option<usize> {
    let limits = groups.lines().filter_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        let (root, files): (_, &[&str]) = match controllers {
            "" => (root.to_owned(), &["memory.max", "memory.high"]),
            "memory" => (root.join("memory"), &["memory.limit_in_bytes"]),
            _ => return None,
        };
        let group = root.join(path.trim_start_matches('/'));
        let with_parents = group.ancestors().take_while(|group| group.starts_with(&root));
        let paths = with_parents.flat_map(|group| files.iter().map(|file| group.join(file)));
        // "max", which means no limit, does not parse.
        let limits = paths.filter_map(|path| fs::read_to_string(path).ok()?.trim().parse::<usize>().ok());
        limits.min()
    });
    limits.min()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn smallest_limit_in_the_cgroup_hierarchy_applies() {
        let root = tempfile::tempdir().unwrap();
        let set = |file: &str, limit: &str| {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, limit).unwrap();
        };
        let limit_for = |groups: &str| smallest_limit(groups, root.path());
        set("system.slice/dynamo.service/memory.max", "max\n");
        assert_eq!(limit_for("0::/system.slice/dynamo.service\n"), None);
        set("system.slice/memory.max", "500\n");
        set("other.slice/memory.max", "1\n");
        assert_eq!(limit_for("0::/system.slice/dynamo.service\n"), Some(500));
        set("system.slice/dynamo.service/memory.high", "600\n");
        assert_eq!(limit_for("0::/system.slice/dynamo.service\n"), Some(500));
        set("system.slice/memory.high", "400\n");
        assert_eq!(limit_for("0::/system.slice/dynamo.service\n"), Some(400));
        // In a container.
        set("memory.max", "700\n");
        assert_eq!(limit_for("0::/kubepods/pod/container\n"), Some(700));
        // cgroup v1.
        set("memory/memory.limit_in_bytes", "900\n");
        set("memory/docker/container/memory.limit_in_bytes", "300\n");
        assert_eq!(
            limit_for("7:cpu,cpuacct:/\n4:memory:/docker/container\n"),
            Some(300)
        );
    }

    #[test]
    fn parses_total_memory_from_meminfo() {
        let meminfo = "MemTotal:       2048 kB\nMemFree:        1024 kB\n";
        assert_eq!(parse_mem_total(meminfo), Some(2 * MIB));
        assert_eq!(parse_mem_total(""), None);
    }
}
