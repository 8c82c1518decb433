//! The disk reserve, which nodes enforce and automatic volume expansion anticipates.

/// Returns the default disk reserve, the free space below which writes of new data are rejected: 5% of the
/// disk, clamped to between 64 MiB and 1 GiB, but never more than a quarter of the disk. The minimum leaves
/// space to flush and compact acknowledged writes.
pub fn free_bytes_min(total_bytes: u64) -> u64 {
    (total_bytes / 20).clamp(64 << 20, 1 << 30).min(total_bytes / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_space_reserve_scales_with_disk_size_within_bounds() {
        const MIB: u64 = 1 << 20;
        let cases = [
            (0, 0),
            (100 * MIB, 25 * MIB),
            (400 * MIB, 64 * MIB),
            (2000 * MIB, 100 * MIB),
            (10 << 40, 1024 * MIB),
        ];
        for (total, expected) in cases {
            assert_eq!(free_bytes_min(total), expected, "{total}");
        }
    }
}
