//! Divides a node's memory for watched values among topics. A topic is a watched key or prefix.
//!
//! New topics may fill five sixths of the budget. The last sixth is a reserve into which established topics
//! can grow, so admitting new topics never evicts an established topic. The small topics of each tenant's
//! first watches have headroom of 1/48 of the budget above that limit, which growth into the reserve
//! does not use up.

/// The memory budget for all watched keys and prefixes (topics) of a node, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct TopicQuota(usize);

/// The memory usage of one topic (a watched key or prefix).
#[derive(Debug, Clone, Copy, Default)]
pub struct TopicSize {
    bytes: usize,
    /// The bytes of a watched key or prefix that fit within the regular watch memory budget; any further
    /// growth uses the reserve. `None` while its initial values are loading.
    admitted: Option<usize>,
    has_headroom: bool,
}

impl TopicQuota {
    pub fn new(bytes: usize) -> Self {
        Self(bytes)
    }

    pub fn bytes(self) -> usize {
        self.0
    }

    /// Returns the total memory usage up to which a new topic (watched key or prefix) of `topic_bytes` is
    /// admitted. The limit is lower for large topics, which leaves memory for small topics.
    pub fn admission_limit(self, topic_bytes: usize) -> usize {
        self.0 - self.reserve() * if self.is_large(topic_bytes) { 2 } else { 1 }
    }

    fn is_large(self, topic_bytes: usize) -> bool {
        topic_bytes > self.0 / 96
    }

    fn headroom(self) -> usize {
        self.0 / 48
    }

    fn reserve(self) -> usize {
        self.0 / 6
    }
}

impl TopicSize {
    /// Creates the size of an empty topic. `has_headroom` is true for one of a tenant's first watches.
    pub fn new(has_headroom: bool) -> Self {
        Self {
            has_headroom,
            ..Self::default()
        }
    }

    pub fn bytes(self) -> usize {
        self.bytes
    }

    pub fn is_established(self) -> bool {
        self.admitted.is_some()
    }

    /// Records that a watched key or prefix has loaded its initial values. From now on it may grow into the
    /// reserve of the watch memory budget.
    pub fn establish(&mut self) {
        self.admitted.get_or_insert(self.bytes);
    }

    /// Records the new memory usage of a topic (a watched key or prefix). `total` is the memory of all
    /// topics, including the new size.
    pub fn resize(&mut self, bytes: usize, total: usize, quota: TopicQuota) {
        self.bytes = bytes;
        if let Some(admitted) = &mut self.admitted
            && (bytes < *admitted || total <= quota.admission_limit(bytes))
        {
            *admitted = bytes;
        }
    }

    /// Returns false if the topic (a watched key or prefix) must be closed after it has grown: a loading
    /// topic exceeds its admission limit, or an established topic has outgrown the whole reserve on its own.
    /// `total` is the memory of all topics.
    pub fn fits(self, total: usize, quota: TopicQuota) -> bool {
        if self.is_established() {
            self.excess() <= quota.reserve()
        } else if self.can_use_headroom(quota) {
            total <= quota.admission_limit(self.bytes) + quota.headroom()
        } else {
            total <= quota.admission_limit(self.bytes)
        }
    }

    /// Returns the part of `total` to pass to [`Self::fits`]. `growth` is the [excess](Self::excess) of all topics.
    pub fn competing_bytes(self, total: usize, growth: usize, quota: TopicQuota) -> usize {
        total.saturating_sub(if self.can_use_headroom(quota) { growth } else { 0 })
    }

    fn can_use_headroom(self, quota: TopicQuota) -> bool {
        self.has_headroom && !quota.is_large(self.bytes)
    }

    /// Returns the bytes by which a watched key or prefix has grown into the reserve of the watch memory
    /// budget.
    pub fn excess(self) -> usize {
        self.admitted.map_or(0, |admitted| self.bytes - admitted)
    }
}

/// Returns the index of the topic (watched key or prefix) to evict when the watch memory budget is exceeded:
/// the newest topic that uses more than an equal share of the reserve. `topics` is ordered from the oldest to
/// the newest.
///
/// Returns `None` if established topics have not used up the reserve. The excess then belongs to a loading
/// topic, which closes itself.
pub fn eviction_victim(topics: &[TopicSize], quota: TopicQuota) -> Option<usize> {
    let excesses = topics.iter().map(|topic| topic.excess());
    let grown = excesses.clone().filter(|excess| *excess > 0).count();
    if excesses.clone().sum::<usize>() <= quota.reserve() {
        return None;
    }
    topics
        .iter()
        .rposition(|topic| topic.excess() > quota.reserve() / grown)
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUOTA: TopicQuota = TopicQuota(9600);

    /// Returns a topic that was established at 50 bytes and then grew by `growth` on a full node.
    fn grown(growth: usize) -> TopicSize {
        let mut size = TopicSize::default();
        size.resize(50, 50, QUOTA);
        size.establish();
        size.resize(50 + growth, 9000, QUOTA);
        size
    }

    #[test]
    fn new_topics_leave_a_reserve_for_established_topics() {
        let mut size = TopicSize::default();
        size.resize(100, 8000, QUOTA);
        assert!(size.fits(8000, QUOTA) && !size.fits(8001, QUOTA));
        size.resize(101, 6400, QUOTA);
        assert!(size.fits(6400, QUOTA) && !size.fits(6401, QUOTA));
        assert!(grown(1600).fits(9600, QUOTA) && !grown(1601).fits(9600, QUOTA));
    }

    #[test]
    fn growth_within_the_admission_limit_does_not_count_against_the_reserve() {
        let mut size = grown(0);
        size.resize(5000, 5000, QUOTA);
        size.resize(5010, 9000, QUOTA);
        assert_eq!(size.excess(), 10);
        size.resize(40, 9000, QUOTA);
        assert_eq!(size.excess(), 0);
    }

    #[test]
    fn eviction_picks_the_newest_topic_above_an_equal_share() {
        let victim = |growths: &[usize]| {
            let topics: Vec<_> = growths.iter().copied().map(grown).collect();
            eviction_victim(&topics, QUOTA)
        };
        assert_eq!(victim(&[0, 800, 800]), None);
        assert_eq!(victim(&[700, 600, 600, 10, 0]), Some(2));
        assert_eq!(victim(&[1500, 100, 100]), Some(0));
    }

    #[test]
    fn growth_of_other_topics_does_not_use_the_headroom() {
        let totals =
            [true, false].map(|has_headroom| TopicSize::new(has_headroom).competing_bytes(9600, 1600, QUOTA));
        assert_eq!(totals, [8000, 9600]);
    }

    #[test]
    fn only_small_topics_use_the_headroom() {
        let mut size = TopicSize::new(true);
        size.resize(100, 8200, QUOTA);
        assert!(size.fits(8200, QUOTA) && !size.fits(8201, QUOTA));
        size.resize(101, 6401, QUOTA);
        assert!(!size.fits(6401, QUOTA));
    }
}
