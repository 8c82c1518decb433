use super::*;

const EPOCH_MS: u64 = 1_800_000_000_000;
const HOUR_MS: i64 = 3_600_000;

/// A node whose monotonic clock is the true time since `EPOCH_MS`.
struct TestNode {
    clock: ClusterClock,
    monotonic_ms: u64,
    skew_ms: i64,
}

impl TestNode {
    fn start(members: usize, skew_ms: i64) -> Self {
        let mut node = Self {
            clock: ClusterClock::default(),
            monotonic_ms: 0,
            skew_ms,
        };
        node.clock
            .set_peers((1..members).map(peer).collect(), node.local());
        node
    }

    fn time(&self, skew_ms: i64) -> u64 {
        (EPOCH_MS + self.monotonic_ms).saturating_add_signed(skew_ms)
    }

    fn local(&self) -> LocalTime {
        LocalTime {
            wall_ms: self.time(self.skew_ms),
            monotonic_ms: self.monotonic_ms,
        }
    }

    fn measure(&mut self, number: usize, skew_ms: i64, cluster_skew_ms: Option<i64>) {
        self.monotonic_ms += 10;
        let time = PeerTime {
            wall_ms: self.time(skew_ms),
            cluster_ms: cluster_skew_ms.map(|skew_ms| self.time(skew_ms)),
        };
        self.clock
            .on_response(&peer(number), time, self.monotonic_ms, self.local());
    }

    fn jump_to(&mut self, skew_ms: i64) {
        self.skew_ms = skew_ms;
        assert!(self.clock.has_jumped(self.local()));
        self.clock.update(self.local());
    }

    /// Returns the error of the time that the node uses.
    fn error_ms(&self) -> i64 {
        self.clock.now_ms(self.local()).cast_signed() - self.time(0).cast_signed()
    }

    fn is_checking(&self) -> bool {
        self.clock.is_checking(self.monotonic_ms)
    }
}

fn peer(number: usize) -> MemberId {
    MemberId::new(format!("n{number}")).unwrap()
}

#[test]
fn node_that_starts_with_a_wrong_clock_uses_the_time_of_the_majority() {
    for skew_ms in [2 * HOUR_MS, -2 * HOUR_MS, 1500] {
        let mut node = TestNode::start(3, skew_ms);
        assert!(node.is_checking() && !node.clock.is_known());
        for number in [1, 2, 1, 2] {
            node.measure(number, 0, None);
        }
        assert_eq!((node.error_ms(), node.is_checking()), (0, false));
        assert_eq!(node.clock.ahead_ms(node.local()), Some(skew_ms));
    }
}

#[test]
fn clock_within_the_tolerance_is_used_unchanged() {
    let mut node = TestNode::start(3, 400);
    node.measure(1, 0, None);
    node.measure(2, 0, None);
    assert_eq!(node.error_ms(), 400);
}

#[test]
fn jump_has_no_effect_even_before_a_peer_responds() {
    let mut node = TestNode::start(3, 0);
    node.measure(1, 0, None);
    node.skew_ms = HOUR_MS;
    assert_eq!(node.error_ms(), 0);
    node.jump_to(HOUR_MS);
    assert!(node.is_checking() && node.clock.report(node.local()).cluster_ms.is_none());
    node.monotonic_ms += 2 * MEASUREMENT_TTL_MS;
    node.clock.update(node.local());
    assert_eq!((node.error_ms(), node.is_checking()), (0, false));
}

#[test]
fn node_follows_a_jump_of_the_majority() {
    let mut jumped = TestNode::start(3, 0);
    jumped.measure(1, 0, None);
    jumped.jump_to(HOUR_MS);
    jumped.measure(1, HOUR_MS, None);
    assert_eq!(jumped.error_ms(), HOUR_MS);

    let mut alone = TestNode::start(1, 0);
    alone.jump_to(-HOUR_MS);
    assert_eq!((alone.error_ms(), alone.is_checking()), (-HOUR_MS, false));

    let mut outvoted = TestNode::start(3, 0);
    outvoted.measure(1, 0, None);
    for number in [1, 2, 1, 2] {
        outvoted.measure(number, HOUR_MS, None);
    }
    assert_eq!(outvoted.error_ms(), HOUR_MS);
}

#[test]
fn clocks_that_are_wrong_one_after_the_other_form_no_majority() {
    let mut node = TestNode::start(3, 0);
    node.measure(2, 0, None);
    for (number, skew_ms) in [(1, HOUR_MS), (2, HOUR_MS), (2, HOUR_MS), (1, 0)] {
        node.measure(number, skew_ms, Some(0));
        assert_eq!(node.error_ms(), 0);
    }
    assert!(!node.is_checking());
}

#[test]
fn wrong_minority_does_not_outvote_a_node_that_reaches_only_them() {
    let mut node = TestNode::start(5, 0);
    node.measure(1, HOUR_MS, None);
    node.measure(2, HOUR_MS, None);
    assert_eq!((node.error_ms(), node.clock.is_known()), (0, false));
}

#[test]
fn verified_time_of_one_peer_is_enough_at_the_start() {
    let mut node = TestNode::start(100, -HOUR_MS);
    node.measure(7, HOUR_MS, Some(0));
    assert_eq!(
        (node.error_ms(), node.clock.is_known(), node.is_checking()),
        (0, true, false)
    );
}

#[test]
fn clocks_that_all_disagree_yield_their_median() {
    let mut node = TestNode::start(3, HOUR_MS);
    node.measure(1, -HOUR_MS, None);
    node.measure(2, 0, None);
    assert_eq!((node.error_ms(), node.clock.is_known()), (0, true));

    let mut pair = TestNode::start(2, HOUR_MS);
    pair.measure(1, 0, None);
    assert_eq!(
        (pair.error_ms(), pair.clock.ahead_ms(pair.local())),
        (HOUR_MS, Some(HOUR_MS))
    );
}

#[test]
fn isolated_node_expires_nothing_beyond_its_persisted_time() {
    for (skew_ms, error_ms) in [(HOUR_MS, HOUR_MS), (-HOUR_MS, -5000)] {
        let mut node = TestNode::start(3, skew_ms);
        assert_eq!(node.clock.expired_until_ms(node.local()), 0);
        node.clock.set_floor(EPOCH_MS - 5000, 0);
        node.monotonic_ms += CHECK_MS;
        assert_eq!(node.clock.expired_until_ms(node.local()), node.time(-5000));
        assert_eq!((node.error_ms(), node.is_checking()), (error_ms, false));
    }
}

#[test]
fn unknown_time_is_trusted_only_if_half_of_the_clocks_agree() {
    for (members, own_skew_ms, right_peers, is_trusted) in [
        (2, 0, 0, true),
        (3, 0, 0, false),
        (3, -HOUR_MS, 1, false),
        (4, 0, 1, true),
        (4, -HOUR_MS, 2, false),
        (4, HOUR_MS, 2, false),
        (5, 0, 1, false),
    ] {
        let mut node = TestNode::start(members, own_skew_ms);
        (1..=right_peers).for_each(|number| node.measure(number, 0, None));
        assert!(!node.clock.is_known());
        let expected = is_trusted.then(|| node.time(0));
        assert_eq!(
            node.clock.trusted_now_ms(node.local()),
            expected,
            "{members} members"
        );
    }
}

#[test]
fn slow_responses_and_other_nodes_are_not_measured() {
    let mut node = TestNode::start(3, 0);
    node.measure(3, 0, Some(0));
    node.monotonic_ms = ROUND_TRIP_MS_MAX + 1;
    let time = node.clock.report(node.local());
    node.clock.on_response(&peer(1), time, 0, node.local());
    assert!(!node.clock.is_known());
}
