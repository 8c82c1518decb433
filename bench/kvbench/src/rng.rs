//! A seeded, portable random number generator: two runs with the same seed request the same keys.

/// SplitMix64 (Steele, Lea, Flood 2014). It is too cheap to affect the measurements.
#[derive(Debug, Clone)]
pub(crate) struct Rng(u64);

impl Rng {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns the generator for stream `number` of a seed.
    pub(crate) fn stream(seed: u64, number: u64) -> Self {
        let mut rng = Self(seed ^ number.wrapping_mul(0xd134_2543_de82_ef95));
        Self(rng.next())
    }

    pub(crate) fn next(&mut self) -> u64 {
        dynamo_core::splitmix::next(&mut self.0)
    }

    /// Returns a number in `[0, 1)`.
    pub(crate) fn unit(&mut self) -> f64 {
        (self.next() >> 11) as f64 / (1_u64 << 53) as f64
    }

    /// Returns a number in `[0, bound)`. `bound` must not be 0. The bias is below 2^-40 for bounds below
    /// 2^24.
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.next()) * u128::from(bound)) >> 64) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_matches_the_splitmix64_reference() {
        // Output of the public-domain splitmix64.c with seed 1234567.
        let mut rng = Rng::new(1_234_567);
        let first: Vec<u64> = (0..3).map(|_| rng.next()).collect();
        assert_eq!(
            first,
            [
                6_457_827_717_110_365_317,
                3_203_168_211_198_807_973,
                9_817_491_932_198_370_423
            ]
        );
    }

    #[test]
    fn streams_of_a_seed_differ() {
        let firsts: std::collections::BTreeSet<u64> =
            (0..1000).map(|number| Rng::stream(7, number).next()).collect();
        assert_eq!(firsts.len(), 1000);
    }

    #[test]
    fn values_stay_in_range_and_cover_it() {
        let mut rng = Rng::new(1);
        let mut hits = [0; 5];
        for _ in 0..1000 {
            hits[rng.below(5) as usize] += 1;
            assert!((0.0..1.0).contains(&rng.unit()));
        }
        assert!(hits.iter().all(|&hit| hit > 150), "{hits:?}");
    }
}
