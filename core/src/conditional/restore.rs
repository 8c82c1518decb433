//! Chooses the round from which a cluster continues after a restore.
//!
//! A fencing token starts with its round, and must exceed every token of the cluster that was backed up. That
//! includes the tokens of keys that the backup lacks, and those issued after the backup. A partition gains a
//! round at each change of its coordinator. A restore therefore derives its round from the time, at a rate that
//! no cluster sustains.

/// 2023-01-01 in Unix milliseconds.
const EPOCH_MS: u64 = 1_672_531_200_000;
/// The time that a restore allows for each round. The rounds then last until the year 2048.
const MS_PER_ROUND: u64 = 250;
/// The number of rounds that a restore skips beyond a backup that is ahead of the clock.
const MARGIN_ROUNDS: u32 = 1 << 16;
/// The highest round that is derived from a clock. A wrong clock must not use up the remaining rounds.
const CLOCK_ROUND_MAX: u32 = 3 << 30;

/// Returns the lowest round after a restore at the time `now_ms`. If the clocks are correct, this round alone
/// covers the cluster that was backed up, and every cluster that was restored earlier.
pub fn round_at(now_ms: u64) -> u32 {
    rounds_between(EPOCH_MS, now_ms)
}

/// Returns the lowest round after the restore, at `now_ms`, of a backup that had reached `round` at `backup_ms`.
/// Exceeds [`round_at`] only if that is necessary, because a later restore of another backup knows only the time.
pub fn round_after_backup(round: u32, backup_ms: u64, now_ms: u64) -> u32 {
    let margin = if round < round_at(now_ms) {
        0
    } else {
        MARGIN_ROUNDS
    };
    let skipped = round.saturating_add(margin);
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
        let restore_original = |now_ms| round_after_backup(7, NOW_MS - 60_000, now_ms);
        let first = restore_original(NOW_MS);
        assert_eq!(first, 509_875_200);
        assert_eq!(
            round_after_backup(first + 2, NOW_MS + 1000, NOW_MS + 2000),
            first + 8
        );
        assert_eq!(restore_original(NOW_MS + 5000), first + 20);
    }

    #[test]
    fn restore_allows_for_the_age_of_a_backup_that_used_its_rounds_quickly() {
        let first = round_at(NOW_MS);
        assert_eq!(
            round_after_backup(first + 30, NOW_MS + 1000, NOW_MS + 11_000),
            first + 70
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
