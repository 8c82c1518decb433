//! An exact port of YCSB's Zipfian generators (Gray et al., "Quickly generating billion-record synthetic
//! databases", SIGMOD 1994).

use crate::rng::Rng;

/// YCSB's constant: the probability of rank k is proportional to 1 / k^0.99.
const THETA: f64 = 0.99;
/// Number of items from which `ScrambledZipfianGenerator` draws ranks, regardless of the number of records.
const SCRAMBLED_ITEMS: u64 = 10_000_000_000;
/// YCSB's precomputed zeta for [`SCRAMBLED_ITEMS`].
const SCRAMBLED_ZETA: f64 = 26.469_028_201_783_02;

/// A Zipfian generator of ranks. Rank 0 is the most popular.
#[derive(Debug, Clone)]
struct Zipf {
    items: u64,
    zeta: f64,
    eta: f64,
}

impl Zipf {
    fn with_zeta(items: u64, zeta_of_items: f64) -> Self {
        let eta = (1.0 - (2.0 / items as f64).powf(1.0 - THETA)) / (1.0 - zeta(2) / zeta_of_items);
        Self {
            items,
            zeta: zeta_of_items,
            eta,
        }
    }

    fn rank(&self, rng: &mut Rng) -> u64 {
        self.rank_at(rng.unit())
    }

    fn rank_at(&self, unit: f64) -> u64 {
        let scaled = unit * self.zeta;
        if scaled < 1.0 {
            return 0;
        }
        if scaled < 1.0 + 0.5_f64.powf(THETA) {
            return 1.min(self.items - 1);
        }
        let rank = self.items as f64 * (self.eta * unit - self.eta + 1.0).powf(1.0 / (1.0 - THETA));
        (rank as u64).min(self.items - 1)
    }
}

/// YCSB's `ScrambledZipfianGenerator`, which scatters the popular records over the key space.
#[derive(Debug, Clone)]
pub(crate) struct Scrambled {
    ranks: Zipf,
    records: u64,
}

impl Scrambled {
    pub(crate) fn new(records: u64) -> Self {
        Self {
            ranks: Zipf::with_zeta(SCRAMBLED_ITEMS, SCRAMBLED_ZETA),
            records,
        }
    }

    pub(crate) fn record(&self, rng: &mut Rng) -> u64 {
        fnv(self.ranks.rank(rng)) % self.records
    }
}

/// YCSB's `fnvhash64`: the absolute value of the signed FNV-1a hash of the little-endian bytes.
pub(crate) fn fnv(number: u64) -> u64 {
    let hash = number
        .to_le_bytes()
        .iter()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
            (hash ^ u64::from(*byte)).wrapping_mul(1_099_511_628_211)
        });
    hash.cast_signed().unsigned_abs()
}

/// Returns the sum of 1 / k^theta for k up to `items`.
fn zeta(items: u64) -> f64 {
    (1..=items).map(|rank| 1.0 / (rank as f64).powf(THETA)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hits(items: u64, draws: u32, mut draw: impl FnMut(&mut Rng) -> u64) -> Vec<f64> {
        let mut rng = Rng::new(42);
        let mut hits = vec![0.0; items as usize];
        for _ in 0..draws {
            hits[draw(&mut rng) as usize] += 1.0 / f64::from(draws);
        }
        hits
    }

    #[test]
    fn rank_frequencies_follow_zipfs_law() {
        let items = 1000;
        let zipf = Zipf::with_zeta(items, zeta(items));
        let hits = hits(items, 400_000, |rng| zipf.rank(rng));
        // The generator is exact for the first two ranks, and approximate beyond.
        for (rank, tolerance) in [(0, 0.02), (1, 0.03), (10, 0.2), (100, 0.25)] {
            let expected = 1.0 / f64::from(rank + 1).powf(THETA) / zipf.zeta;
            let actual: f64 = hits[rank as usize];
            assert!(
                (actual / expected - 1.0).abs() < tolerance,
                "rank {rank}: {actual} for {expected}"
            );
        }
        let upper_tenth: f64 = hits[..100].iter().sum();
        assert!((0.68..0.74).contains(&upper_tenth), "{upper_tenth}");
    }

    /// By the Euler-Maclaurin formula, zeta(n) = n^(1-theta) / (1-theta) + the Riemann zeta function of theta
    /// + ...
    #[test]
    fn zeta_constant_for_ten_billion_items_is_correct() {
        let riemann = zeta(1_000_000) - 1e6_f64.powf(1.0 - THETA) / (1.0 - THETA) - 0.5 / 1e6_f64.powf(THETA);
        let expected = 1e10_f64.powf(1.0 - THETA) / (1.0 - THETA) + riemann;
        assert!((SCRAMBLED_ZETA - expected).abs() < 1e-6, "{expected}");
    }

    #[test]
    fn ranks_stay_in_range() {
        for items in [1, 2, 3, 1000] {
            let zipf = Zipf::with_zeta(items, zeta(items));
            assert_eq!(zipf.rank_at(0.0), 0);
            assert!(zipf.rank_at(1.0 - f64::EPSILON) < items);
        }
    }

    #[test]
    fn fnv_hash_matches_ycsb() {
        // FNV-1a of eight zero bytes is a8c7f832281a39c5, which is negative in Java.
        assert_eq!(fnv(0), 0xa8c7_f832_281a_39c5_u64.cast_signed().unsigned_abs());
    }

    #[test]
    fn scrambling_moves_the_hottest_record_and_preserves_its_frequency() {
        let scrambled = Scrambled::new(1000);
        let hits = hits(1000, 200_000, |rng| scrambled.record(rng));
        let hottest = fnv(0) % 1000;
        assert_ne!(hottest, 0);
        let expected = 1.0 / SCRAMBLED_ZETA;
        // The unpopular ranks that hash to the same record add about 0.001.
        assert!(
            (hits[hottest as usize] - expected - 0.001).abs() < 0.003,
            "{}",
            hits[hottest as usize]
        );
        assert!(hits.iter().all(|&share| share > 0.0), "every record is requested");
    }
}
