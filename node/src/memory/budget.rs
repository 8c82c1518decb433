//! Splits the memory limit among the consumers in a node. This is the only place that sizes them.

use super::MemoryLimit;
use crate::config::Config;

const MIB: usize = 1 << 20;
/// The default size of the data store's read caches if the process has no memory limit. Outside Kubernetes, a
/// machine with much memory gets larger caches.
const DEFAULT_CACHE_BYTES: usize = 128 * MIB;

/// The split of a node's memory limit: the bytes that each component, such as a cache or buffer, may use.
///
/// The shares add up to about four fifths of the limit. The rest is for the binary, connections, Merkle
/// trees, tombstone garbage collection and the allocator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MemoryBudget {
    /// The process's memory limit in bytes, divided by the number of nodes that share it. `None` if the
    /// process has no limit.
    pub(crate) limit: Option<usize>,
    /// Bytes allowed for the record cache and the block cache of the data store together.
    pub(crate) caches: usize,
    /// Bytes allowed for the memtables of the data store.
    pub(crate) write_buffers: usize,
    pub(crate) hint_caches: usize,
    pub(crate) hint_write_buffers: usize,
    /// Bytes allowed for writes that are not in the write-ahead log yet, in durability mode `buffered`.
    /// Applies to the data store and to the hint store separately.
    pub(crate) durability_buffer: usize,
    /// Bytes allowed for large requests in flight. Applies to the client port and to the peer port
    /// separately.
    pub(crate) requests: usize,
    /// Bytes allowed for responses that clients have not read yet.
    pub(crate) responses: usize,
    /// Bytes allowed for watched keys and values, and for the state of each watch.
    pub(crate) watch_values: usize,
    /// Bytes allowed for encoded watch events that clients have not read yet.
    pub(crate) watch_events: usize,
    /// Bytes allowed for the in-memory journal of recently changed keys, which nodes poll to serve watches.
    pub(crate) watch_journal: usize,
    /// Bytes allowed for the queue of watched keys that have changed and whose new values are not fetched
    /// yet.
    pub(crate) watch_backlog: usize,
    /// Bytes allowed for the receipts of recent writes, which identify retries.
    pub(crate) receipts: usize,
}

impl MemoryBudget {
    pub(crate) fn new(memory: MemoryLimit, config: &Config) -> Self {
        let nodes = config.limits.nodes_sharing_memory.max(1) as usize;
        let (limit, default_caches) = match memory {
            MemoryLimit::Limited(bytes) => (Some(bytes / nodes), usize::MAX),
            // Other applications may need the memory.
            MemoryLimit::Machine(bytes) => (None, (bytes / nodes / 16).max(DEFAULT_CACHE_BYTES)),
            MemoryLimit::Unknown => (None, DEFAULT_CACHE_BYTES),
        };
        let share = |divisor: usize, min: usize, max: usize| {
            limit.map_or(max, |limit| (limit / divisor).max(min).min(max))
        };
        // A setting that was raised above its default is a deliberate choice, and is not lowered.
        let setting = |divisor, configured: usize, default: usize| {
            if configured > default {
                configured
            } else {
                share(divisor, MIB, configured)
            }
        };
        let defaults = Config::default();
        let caches = config.limits.block_cache_bytes.unwrap_or(default_caches);
        Self {
            limit,
            caches: share(4, 8 * MIB, caches),
            write_buffers: share(8, 8 * MIB, (caches / 4).clamp(64 * MIB, 128 * MIB)),
            hint_caches: share(128, MIB, 4 * MIB),
            hint_write_buffers: share(128, 2 * MIB, 8 * MIB),
            durability_buffer: setting(
                64,
                config.durability.buffer_bytes_max,
                defaults.durability.buffer_bytes_max,
            ),
            requests: setting(
                32,
                config.limits.request_bytes_in_flight_max,
                defaults.limits.request_bytes_in_flight_max,
            ),
            responses: share(16, 4 * MIB, 256 * MIB),
            watch_values: share(8, 4 * MIB, 192 * MIB),
            watch_events: share(16, 2 * MIB, 64 * MIB),
            watch_journal: share(128, MIB / 4, 8 * MIB),
            watch_backlog: share(128, MIB / 4, 8 * MIB),
            receipts: share(32, MIB, 64 * MIB),
        }
    }

    /// Returns the number of partitions that the node pulls concurrently, so that network and disk waits overlap.
    /// Each pull of small records needs up to 25 MiB.
    pub(crate) fn concurrent_pulls(&self) -> usize {
        self.limit.map_or(4, |limit| (limit / (256 * MIB)).clamp(2, 4))
    }

    /// Returns the bytes that each component may use, with the component's label in metrics.
    pub(crate) fn shares(&self) -> [(&'static str, usize); 11] {
        [
            ("caches", self.caches),
            ("write_buffers", self.write_buffers),
            ("hints", self.hint_caches + self.hint_write_buffers),
            ("durability_buffers", 2 * self.durability_buffer),
            ("requests", 2 * self.requests),
            ("responses", self.responses),
            ("watch_values", self.watch_values),
            ("watch_events", self.watch_events),
            ("watch_journal", self.watch_journal),
            ("watch_backlog", self.watch_backlog),
            ("receipts", self.receipts),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn budget(memory: MemoryLimit, configure: impl FnOnce(&mut Config)) -> MemoryBudget {
        let mut config = Config::default();
        configure(&mut config);
        MemoryBudget::new(memory, &config)
    }

    #[test]
    fn caches_follow_the_memory_limit() {
        for (memory, nodes, configured, expected) in [
            (MemoryLimit::Limited(16 * MIB), 1, None, 8),
            (MemoryLimit::Limited(256 * MIB), 1, None, 64),
            (MemoryLimit::Limited(384 * MIB), 3, None, 32),
            (MemoryLimit::Limited(8192 * MIB), 1, None, 2048),
            (MemoryLimit::Limited(8192 * MIB), 4, None, 512),
            (MemoryLimit::Limited(8192 * MIB), 1, Some(100), 100),
            (MemoryLimit::Limited(1024 * MIB), 1, Some(1), 1),
            (MemoryLimit::Limited(1024 * MIB), 1, Some(4096), 256),
            (MemoryLimit::Machine(1024 * MIB), 1, None, 128),
            (MemoryLimit::Machine(16384 * MIB), 1, None, 1024),
            (MemoryLimit::Machine(16384 * MIB), 12, None, 128),
            (MemoryLimit::Machine(16384 * MIB), 1, Some(8192), 8192),
            (MemoryLimit::Unknown, 1, None, 128),
        ] {
            let budget = budget(memory, |config| {
                config.limits.block_cache_bytes = configured.map(|mib| mib * MIB);
                config.limits.nodes_sharing_memory = nodes;
            });
            assert_eq!(
                budget.caches,
                expected * MIB,
                "{memory:?}, {nodes} nodes, {configured:?}"
            );
        }
    }

    #[test]
    fn shares_of_all_nodes_leave_nearly_a_fifth_of_the_limit() {
        for nodes in [1, 3, 12] {
            for mib_each in [80, 128, 160, 256, 1024, 4096, 65536] {
                let limit = MemoryLimit::Limited(nodes * mib_each * MIB);
                let budget = budget(limit, |config| config.limits.nodes_sharing_memory = nodes as u32);
                let total: usize = budget.shares().iter().map(|(_, bytes)| bytes).sum();
                assert!(total <= mib_each * MIB / 100 * 82, "{budget:?}");
            }
        }
    }

    #[test]
    fn request_budget_is_lowered_unless_the_setting_was_raised() {
        for (configured, expected) in [(1, 1), (32, 8), (64, 64)] {
            let budget = budget(MemoryLimit::Limited(256 * MIB), |config| {
                config.limits.request_bytes_in_flight_max = configured * MIB;
            });
            assert_eq!(budget.requests, expected * MIB);
        }
    }

    #[test]
    fn every_memory_share_is_documented_with_its_values() {
        let page = include_str!("../../../docs/sizing.md");
        let limits = [256, 1024].map(|mib| MemoryLimit::Limited(mib * MIB));
        let budgets =
            [limits[0], limits[1], MemoryLimit::Unknown].map(|limit| budget(limit, |_| ()).shares());
        for (index, (name, _)) in budgets[0].iter().enumerate() {
            let [small, large, unlimited] = budgets.map(|shares| shares[index].1 / MIB);
            let values = format!("| {small} | {large} | {unlimited} |");
            let row = page
                .lines()
                .find(|line| line.starts_with(&format!("| `{name}` |")));
            assert!(row.is_some_and(|row| row.contains(&values)), "{name}: {values}");
        }
    }
}
