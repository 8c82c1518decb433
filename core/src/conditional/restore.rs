//! Chooses the round from which a cluster continues after a restore.
//!
//! A fencing token starts with its round, and must exceed every token of the cluster that was backed up. That
//! includes the tokens of keys that the backup lacks, and those issued after the backup. A partition gains a
//! round at each change of its coordinator, so a restore skips far more rounds than it can have used.

/// 2023-01-01 in Unix milliseconds.
const EPOCH_MS: u64 = 1_672_531_200_000;
/// The time that a restore allows for each round. The rounds then last until the year 2074.
const MS_PER_ROUND: u64 = 500;
/// The number of rounds that a restore skips beyond the highest known one.
const MARGIN_ROUNDS: u32 = 1 << 16;
/// The highest round that is derived from a clock. A wrong clock must not use up the remaining rounds.
const CLOCK_ROUND_MAX: u32 = 3 << 30;

/// Returns the lowest round after a restore at the time `now_ms`. This round alone covers backups that record
/// no round, and clusters that were restored earlier from any backup.
pub fn round_at(now_ms: u64) -> u32 {
    rounds_between(EPOCH_MS, now_ms)
}

/// Returns the lowest round after the restore, at `now_ms`, of a backup that had reached `round` at `backup_ms`.
/// Covers a cluster that is ahead of [`round_at`] because it was itself restored recently.
pub fn round_after_backup(round: u32, backup_ms: u64, now_ms: u64) -> u32 {
    let skipped = round.saturating_add(MARGIN_ROUNDS);
    let aged = skipped
        .saturating_add(rounds_between(backup_ms, now_ms))
        .min(CLOCK_ROUND_MAX);
    skipped.max(aged).max(round_at(now_ms))
}

fn rounds_between(first_ms: u64, last_ms: u64) -> u32 {
    (last_ms.saturating_sub(first_ms) / MS_PER_ROUND).min(CLOCK_ROUND_MAX.into()) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    #[test]
    fn every_later_restore_starts_at_a_higher_round() {
        let first = round_after_backup(7, NOW_MS - 60_000, NOW_MS);
        assert_eq!(first, 254_937_600);
        assert_eq!(round_after_backup(7, NOW_MS - 60_000, NOW_MS + 5000), first + 10);
        let chained = round_after_backup(first + 100, NOW_MS + 1000, NOW_MS + 2000);
        assert_eq!(chained, first + 100 + 65_536 + 2);
        assert_eq!(
            round_after_backup(first + 100, NOW_MS + 1000, NOW_MS + 7000),
            chained + 10
        );
    }

    #[test]
    fn wrong_clock_neither_lowers_nor_exhausts_the_rounds() {
        assert_eq!(round_after_backup(300_000_000, NOW_MS, 0), 300_065_536);
        let far_ahead = round_after_backup(7, NOW_MS, u64::MAX);
        assert_eq!(far_ahead, CLOCK_ROUND_MAX);
        assert_eq!(round_after_backup(far_ahead, 0, u64::MAX), far_ahead + 65_536);
    }
}
