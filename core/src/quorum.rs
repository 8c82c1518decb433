//! Quorum settings: how many replicas must respond to a read or a write. Paper: §4.5; §6.1 for durable
//! writes.

/// A requested number of replicas, either absolute or relative to N.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicaCount {
    Count(u32),
    One,
    /// A majority of the N replicas.
    Quorum,
    /// All N replicas.
    All,
}

/// The quorum settings in effect for one request.
///
/// `r` and `w` are in `1..=n`, the other fields in `0..=n`. Two quorums whose sizes add up to more than N
/// overlap: if `r + w > n`, a read sees the last acknowledged write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quorum {
    /// Replication factor.
    pub n: u32,
    /// Responses required for a read.
    pub r: u32,
    /// Acknowledgements required for a write.
    pub w: u32,
    /// Responses from primaries required for a read. Counts actual responses, not presumed liveness.
    pub pr: u32,
    /// Acknowledgements from primaries required for a write. Counts actual responses, not presumed liveness.
    pub pw: u32,
    /// Acknowledgements required from replicas that have synced the write to disk.
    pub dw: u32,
    /// Distinct zones required among the nodes that acknowledge a write, including fallbacks. A cluster
    /// without zones counts as one zone.
    pub zones: u32,
}

/// Per-request overrides of the quorum settings. `None` keeps the configured value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct QuorumOverrides {
    /// Overrides [`Quorum::r`], the responses required for a read.
    pub r: Option<ReplicaCount>,
    /// Overrides [`Quorum::w`], the acknowledgements required for a write.
    pub w: Option<ReplicaCount>,
    /// Overrides [`Quorum::pr`], the responses from primaries required for a read.
    pub pr: Option<ReplicaCount>,
    /// Overrides [`Quorum::pw`], the acknowledgements from primaries required for a write.
    pub pw: Option<ReplicaCount>,
    /// Overrides [`Quorum::dw`], the replicas that must have synced a write to disk.
    pub dw: Option<ReplicaCount>,
    /// Overrides [`Quorum::zones`], the distinct zones that must acknowledge a write.
    pub zones: Option<ReplicaCount>,
}

/// A quorum setting is out of range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{field} is {value}, it must be in {min}..={max}")]
pub struct QuorumError {
    /// The quorum setting that is out of range: `n`, `r`, `w`, `pr`, `pw`, `dw` or `zones`.
    pub field: &'static str,
    /// The rejected value of the quorum setting.
    pub value: u32,
    /// The lowest value allowed for the quorum setting.
    pub min: u32,
    /// The highest value allowed for the quorum setting.
    pub max: u32,
}

impl ReplicaCount {
    /// Resolves this count for the replication factor `n`.
    pub fn resolve(self, n: u32) -> u32 {
        match self {
            Self::Count(count) => count,
            Self::One => 1,
            Self::Quorum => n / 2 + 1,
            Self::All => n,
        }
    }
}

impl Quorum {
    /// The upper bound of N. Never reached: a ring has at most [`FACTOR_MAX`](crate::ring::FACTOR_MAX)
    /// replicas.
    pub const N_MAX: u32 = 64;

    /// Creates a quorum with `pr`, `pw`, `dw` and `zones` set to 0.
    ///
    /// # Errors
    /// If a value is out of range.
    pub fn new(n: u32, r: u32, w: u32) -> Result<Self, QuorumError> {
        check_range("n", n, 1, Self::N_MAX)?;
        Self {
            n,
            r,
            w,
            pr: 0,
            pw: 0,
            dw: 0,
            zones: 0,
        }
        .validate()
    }

    /// Returns these settings with a request's overrides applied.
    ///
    /// # Errors
    /// If a value is out of range. The error names the first invalid field.
    pub fn with_overrides(&self, overrides: &QuorumOverrides) -> Result<Self, QuorumError> {
        let pick = |requested: Option<ReplicaCount>, configured| {
            requested.map_or(configured, |count| count.resolve(self.n))
        };
        Self {
            n: self.n,
            r: pick(overrides.r, self.r),
            w: pick(overrides.w, self.w),
            pr: pick(overrides.pr, self.pr),
            pw: pick(overrides.pw, self.pw),
            dw: pick(overrides.dw, self.dw),
            zones: pick(overrides.zones, self.zones),
        }
        .validate()
    }

    /// Returns the number of primaries that must respond before a key is reported as not found: `n - w + 1`,
    /// so that they overlap every acknowledged write, but at least `r` and `pr`.
    pub fn not_found_quorum(&self) -> u32 {
        self.r.max(self.n - self.w + 1).max(self.pr)
    }

    /// Returns the number of acknowledgements that satisfy W, PW and DW if all are synced and from primaries.
    pub fn acks_needed(&self) -> u32 {
        self.w.max(self.pw).max(self.dw)
    }

    /// Returns true if reads with this quorum overlap every write acknowledged under `earlier`. A read is
    /// assumed to reach `n - w + 1` primaries, the fewest on which a not-found result may be based.
    pub fn overlaps(&self, earlier: &Self) -> bool {
        self.n - self.w + 1 + earlier.w > self.n.max(earlier.n)
    }

    /// Returns the quorum with which a read also overlaps the writes that were acknowledged under `former`:
    /// the larger N, and the smaller W. R and PR grow only if they overlap the current writes. Only reads may
    /// use the result.
    #[must_use]
    pub fn widened(&self, former: &Self) -> Self {
        if self.overlaps(former) {
            return *self;
        }
        let (n, w) = (self.n.max(former.n), self.w.min(former.w));
        let widen = |count: u32| {
            if count + self.w > self.n {
                n - (self.n - count).min(w - 1)
            } else {
                count
            }
        };
        Self {
            n,
            w,
            r: widen(self.r),
            pr: widen(self.pr),
            ..*self
        }
    }

    fn validate(self) -> Result<Self, QuorumError> {
        check_range("r", self.r, 1, self.n)?;
        check_range("w", self.w, 1, self.n)?;
        check_range("pr", self.pr, 0, self.n)?;
        check_range("pw", self.pw, 0, self.n)?;
        check_range("dw", self.dw, 0, self.n)?;
        check_range("zones", self.zones, 0, self.n)?;
        Ok(self)
    }
}

fn check_range(field: &'static str, value: u32, min: u32, max: u32) -> Result<(), QuorumError> {
    if (min..=max).contains(&value) {
        Ok(())
    } else {
        Err(QuorumError {
            field,
            value,
            min,
            max,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn every_count() -> Vec<ReplicaCount> {
        let mut counts = vec![ReplicaCount::One, ReplicaCount::Quorum, ReplicaCount::All];
        counts.extend((0..=6).map(ReplicaCount::Count));
        counts
    }

    /// The expected values are listed explicitly, because the formula is easy to get wrong.
    #[test]
    fn a_quorum_is_more_than_half() {
        for (n, quorum) in [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (6, 4), (7, 4)] {
            assert_eq!(ReplicaCount::Quorum.resolve(n), quorum, "of {n}");
        }
    }

    /// Checks every combination of small values. The error names the invalid field.
    #[test]
    fn only_n_r_w_in_range_are_accepted() {
        for n in 0..=5 {
            for r in 0..=6 {
                for w in 0..=6 {
                    let is_valid = n >= 1 && (1..=n).contains(&r) && (1..=n).contains(&w);
                    assert_eq!(Quorum::new(n, r, w).is_ok(), is_valid, "n={n} r={r} w={w}");
                }
            }
        }
        assert_eq!(Quorum::new(65, 1, 1).unwrap_err().field, "n");
    }

    #[test]
    fn request_overrides_replace_the_configured_quorum() {
        for n in 1..=5 {
            let configured = Quorum::new(n, n, 1).unwrap();
            assert_eq!(
                configured.with_overrides(&QuorumOverrides::default()),
                Ok(configured)
            );
            for count in every_count() {
                let value = count.resolve(n);
                let fields = [("r", 1), ("w", 1), ("pr", 0), ("pw", 0), ("dw", 0), ("zones", 0)];
                for (field, min) in fields {
                    let mut overrides = QuorumOverrides::default();
                    let mut expected = configured;
                    let (requested, effective) = match field {
                        "r" => (&mut overrides.r, &mut expected.r),
                        "w" => (&mut overrides.w, &mut expected.w),
                        "pr" => (&mut overrides.pr, &mut expected.pr),
                        "pw" => (&mut overrides.pw, &mut expected.pw),
                        "dw" => (&mut overrides.dw, &mut expected.dw),
                        _ => (&mut overrides.zones, &mut expected.zones),
                    };
                    (*requested, *effective) = (Some(count), value);
                    let expected = if (min..=n).contains(&value) {
                        Ok(expected)
                    } else {
                        Err(QuorumError {
                            field,
                            value,
                            min,
                            max: n,
                        })
                    };
                    assert_eq!(
                        configured.with_overrides(&overrides),
                        expected,
                        "n={n} {field}={count:?}"
                    );
                }
            }
        }
    }

    /// Any `not_found_quorum` primaries overlap any W primaries, and so does a read quorum with `r + w > n`.
    #[test]
    fn absence_and_strict_read_quorums_intersect_every_write_quorum() {
        for n in 1..=5u32 {
            for (r, w) in (1..=n).flat_map(|r| (1..=n).map(move |w| (r, w))) {
                let quorum = Quorum::new(n, r, w).unwrap();
                let overlaps = |size: u32| {
                    let sets = || 0..1u32 << n;
                    let written = || sets().filter(move |set| set.count_ones() == w);
                    sets()
                        .filter(|set| set.count_ones() == size)
                        .all(|read| written().all(|set| read & set != 0))
                };
                assert!(overlaps(quorum.not_found_quorum()), "n={n} r={r} w={w}");
                assert_eq!(overlaps(r), r + w > n, "n={n} r={r} w={w}");
                assert!((r..=n).contains(&quorum.not_found_quorum()));
            }
        }
    }

    /// Checks all pairs of changes, whichever nodes stored the write and whichever nodes respond.
    #[test]
    fn widened_read_finds_the_writes_of_every_policy_and_tolerates_a_failure() {
        let all = (1..=4).flat_map(|n| (1..=n).map(move |w| (n, w)));
        let all: Vec<_> = all.map(|(n, w)| Quorum::new(n, n - w + 1, w).unwrap()).collect();
        let sets = |among: u32, size: u32| (0..1_u32 << among).filter(move |set| set.count_ones() == size);
        for now in &all {
            for [first, second] in all
                .iter()
                .flat_map(|first| all.iter().map(move |second| [first, second]))
            {
                let widened = now.widened(first).widened(second);
                for policy in [now, first, second] {
                    for written in sets(policy.n, policy.w) {
                        let is_found = sets(widened.n, widened.r).all(|read| read & written != 0);
                        assert!(is_found, "{first:?}, {second:?}, then {now:?}");
                    }
                }
                if [now, first, second].iter().all(|policy| policy.w > 1) {
                    assert!(widened.not_found_quorum() < widened.n, "{widened:?}");
                }
            }
        }
        // The most common quorums overlap, so they are not widened.
        let [default_quorum, two, one] =
            [(3, 2), (2, 2), (1, 1)].map(|(n, w)| Quorum::new(n, n - w + 1, w).unwrap());
        assert!(
            default_quorum.overlaps(&default_quorum)
                && default_quorum.overlaps(&two)
                && !two.overlaps(&default_quorum)
                && !default_quorum.overlaps(&one)
        );
    }

    #[test]
    fn error_message_states_the_allowed_range() {
        let error = Quorum::new(3, 2, 4).unwrap_err();
        assert_eq!(error.to_string(), "w is 4, it must be in 1..=3");
    }
}
