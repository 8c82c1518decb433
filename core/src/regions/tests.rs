//! Tests of the rules for linking, joining and unlinking regions, and of the notification queue.

use super::*;
use crate::formats::{FORMATS, Formats};
use crate::types::ClusterId;

const GRACE_MS: u64 = 600_000;
const DAY_MS: u64 = 86_400_000;

/// A cluster with its region list.
#[derive(Clone)]
struct Region {
    names: RegionNames,
    roster: Roster,
}

impl Region {
    fn new(own: &str, id: u8, all: &[&str], has_data: bool) -> Self {
        let mut region = Self {
            names: RegionNames::new(own, all.iter().copied()).unwrap(),
            roster: Roster::new(ClusterId([id; 16])),
        };
        region.roster.decide(has_data);
        region.pass_time(0);
        region
    }

    fn profile(&self) -> RegionProfile {
        RegionProfile {
            names: self.names.clone(),
            cluster: self.roster.cluster,
            stage: self.roster.stage,
            registrations: self.roster.registrations.clone(),
            factor: 3,
            partitions: 16,
            grace_ms: GRACE_MS,
            formats: Formats::finished(FORMATS),
            ring_epoch: 1,
            policies_digest: 0,
            protocol: REGION_PROTOCOL,
            value_bytes_max: 1 << 20,
            is_rollback_confirmed: true,
        }
    }

    fn set_list(&mut self, all: &[&str]) {
        self.names = RegionNames::new(self.names.own().as_str(), all.iter().copied()).unwrap();
        self.pass_time(0);
    }

    fn pass_time(&mut self, elapsed_ms: u64) {
        self.roster.apply_list(Some(&self.names), elapsed_ms, DAY_MS);
    }

    fn join(&mut self, sponsor: &mut Self, is_holder_silent: bool) -> bool {
        sponsor.roster.admit(&self.profile(), is_holder_silent);
        self.roster.join(self.names.own(), &sponsor.profile())
    }

    /// Runs a handshake and, on both sides, a heartbeat. Returns the state of the link.
    fn handshake(&mut self, other: &mut Self) -> LinkState {
        let verdict = |from: &Self, to: &Self| {
            check_link(&from.profile(), &to.profile()).map_err(|problem| problem.state)
        };
        assert_eq!(verdict(self, other), verdict(other, self));
        if let Err(state) = verdict(self, other) {
            return state;
        }
        self.roster.merge(&other.profile());
        other.roster.merge(&self.profile());
        let (own, others) = (self.profile(), other.profile());
        self.roster.beat(self.names.own(), &[&others]);
        other.roster.beat(other.names.own(), &[&own]);
        LinkState::Linked
    }
}

const BOTH: &[&str] = &["eu", "us"];
const THREE: &[&str] = &["ap", "eu", "us"];

fn linked(all: &[&str]) -> (Region, Region) {
    let (mut eu, mut us) = (Region::new("eu", 1, all, true), Region::new("us", 2, all, false));
    assert_eq!(us.handshake(&mut eu), LinkState::CatchingUp);
    assert!(us.join(&mut eu, false));
    us.roster.on_copied();
    assert_eq!(us.handshake(&mut eu), LinkState::Linked);
    (eu, us)
}

#[test]
fn list_has_up_to_five_distinct_dns_labels_including_the_own() {
    let error = |own, all: &[&str]| {
        RegionNames::new(own, all.iter().copied())
            .unwrap_err()
            .to_string()
    };
    assert!(error("eu", &["us"]).contains("must include"));
    assert!(error("eu", &["eu", "us", "eu"]).contains("listed twice"));
    assert!(error("a", &["a", "b", "c", "d", "e", "f"]).contains("at most 5"));
    for name in ["", "EU", "-eu", "eu-", "eu/1", "eu.1", "\u{e9}", &"a".repeat(31)] {
        assert_eq!(RegionName::new(name), Err(RegionListError::Name(name.to_owned())));
    }
}

#[test]
fn joined_region_shares_the_database_but_not_the_order_of_conditional_writes() {
    let (eu, us) = linked(BOTH);
    assert_eq!(us.roster.stage, RegionStage::Complete(eu.roster.cluster));
    assert_eq!(eu.roster.digest(), us.roster.digest());
    assert_ne!(eu.roster.digest(), 0);
    assert_eq!(eu.roster.head_region(), 0);
    assert_ne!(us.roster.head_region(), 0);
}

#[test]
fn first_new_region_founds_the_database_only_once_all_others_are_known_to_be_new() {
    let [ap, eu, us] =
        [("ap", 1), ("eu", 2), ("us", 3)].map(|(name, id)| Region::new(name, id, THREE, false).profile());
    assert_eq!(choose_join_step(&ap, &[&eu]), JoinStep::Wait);
    assert_eq!(choose_join_step(&ap, &[&eu, &us]), JoinStep::Found);
    assert_eq!(choose_join_step(&eu, &[&ap, &us]), JoinStep::Wait);
    let [eu, us] = [("eu", 2), ("us", 3)].map(|(name, id)| Region::new(name, id, THREE, true).profile());
    assert_eq!(
        choose_join_step(&ap, &[&us]),
        JoinStep::Join(us.names.own().clone())
    );
    assert_eq!(
        choose_join_step(&ap, &[&eu, &us]),
        JoinStep::Wait,
        "two databases"
    );
}

#[test]
fn new_cluster_that_lists_only_itself_founds_no_database() {
    let mut us = Region::new("us", 2, BOTH, false);
    us.names = RegionNames::new("us", ["us"]).unwrap();
    assert_eq!(choose_join_step(&us.profile(), &[]), JoinStep::Wait);
    us.pass_time(0);
    assert_eq!(us.roster.stage, RegionStage::Undecided);
}

#[test]
fn different_settings_or_databases_block_the_link() {
    let (eu, us) = linked(BOTH);
    let state = |change: fn(&mut RegionProfile)| {
        let mut remote = us.profile();
        change(&mut remote);
        check_link(&eu.profile(), &remote).map_err(|problem| problem.state)
    };
    assert_eq!(state(|remote| remote.factor = 5), Err(LinkState::RegionsDiffer));
    assert_eq!(
        state(|remote| remote.grace_ms += 1),
        Err(LinkState::RegionsDiffer)
    );
    assert_eq!(
        state(|remote| remote.formats = Formats::default()),
        Err(LinkState::UpgradeUnfinished)
    );
    assert_eq!(
        state(|remote| remote.stage = RegionStage::Complete(remote.cluster)),
        Err(LinkState::HasData)
    );
    assert_eq!(
        state(|remote| remote.partitions = 32),
        Ok(()),
        "notifications still flow"
    );
    for (value_bytes_max, is_reported) in [(1 << 20, false), (64 << 10, true)] {
        let remote = RegionProfile {
            value_bytes_max,
            ..us.profile()
        };
        assert_eq!(check_link(&eu.profile(), &remote), Ok(()));
        assert_eq!(check_value_limits(&eu.profile(), &remote).is_err(), is_reported);
    }
}

#[test]
fn removed_region_can_return_within_a_day_and_never_after() {
    let (mut eu, mut us) = linked(BOTH);
    for _ in 0..2 {
        eu.set_list(&["eu"]);
        eu.pass_time(DAY_MS - 1);
        assert!(
            eu.roster.is_linked(),
            "garbage collection still needs its consent"
        );
        assert_eq!(eu.handshake(&mut us), LinkState::RegionsDiffer);
        eu.set_list(BOTH);
        assert_eq!(eu.handshake(&mut us), LinkState::Linked);
    }
    eu.set_list(&["eu"]);
    eu.pass_time(DAY_MS);
    assert_eq!(eu.roster.digest(), 0);
    eu.set_list(BOTH);
    assert_eq!(eu.handshake(&mut us), LinkState::Unlinked);
    assert!(!us.join(&mut eu, true));
}

#[test]
fn replaced_region_cannot_return_directly_or_through_a_region_that_it_sponsors() {
    let (mut eu, mut old) = linked(BOTH);
    let mut new = Region::new("us", 3, BOTH, false);
    assert!(!new.join(&mut eu, false), "the holder is still running");
    assert!(new.join(&mut eu, true));
    assert_eq!(eu.handshake(&mut new), LinkState::Linked);
    assert_eq!(eu.handshake(&mut old), LinkState::Unlinked);

    eu.set_list(THREE);
    old.set_list(THREE);
    let mut ap = Region::new("ap", 4, THREE, false);
    let step = choose_join_step(&ap.profile(), &[&old.profile(), &eu.profile()]);
    assert_eq!(step, JoinStep::Join(eu.names.own().clone()));
    assert!(ap.join(&mut old, false));
    assert_eq!(eu.handshake(&mut ap), LinkState::RegionsDiffer);
}

#[test]
fn survivors_link_although_the_sponsor_of_one_was_lost_before_they_met() {
    let (mut eu, mut us) = linked(THREE);
    let mut ap = Region::new("ap", 3, THREE, false);
    assert!(ap.join(&mut eu, false));
    for region in [&mut us, &mut ap] {
        region.set_list(&["ap", "us"]);
        region.pass_time(DAY_MS);
    }
    assert!(us.roster.is_linked(), "garbage collection must wait for ap");
    assert_eq!(us.handshake(&mut ap), LinkState::Linked);
    assert_eq!(us.roster.digest(), ap.roster.digest());
    let linked: Vec<&str> = us.roster.linked().map(|(name, _)| name.as_str()).collect();
    assert_eq!(linked, ["ap"]);
}

#[test]
fn replacement_waits_for_a_region_that_may_have_joined_through_the_lost_one() {
    let (mut eu, mut us) = linked(THREE);
    let mut ap = Region::new("ap", 3, THREE, false);
    assert!(ap.join(&mut eu, false));
    let mut new_eu = Region::new("eu", 4, THREE, false);
    assert!(!new_eu.join(&mut us, true));
    assert_eq!(us.handshake(&mut ap), LinkState::Linked);
    assert!(new_eu.join(&mut us, true));
}

/// Returns `us`, which was away while `ap` was replaced through `eu`, and the new `ap`.
fn absent_during_replacement() -> (Region, Region) {
    let (mut eu, mut us) = linked(THREE);
    assert!(Region::new("ap", 3, THREE, false).join(&mut eu, false));
    assert_eq!(us.handshake(&mut eu), LinkState::Linked);
    let mut ap = Region::new("ap", 4, THREE, false);
    assert!(ap.join(&mut eu, true));
    (us, ap)
}

#[test]
fn region_that_missed_the_replacement_of_all_others_links_again() {
    let (mut us, mut ap) = absent_during_replacement();
    let mut eu = Region::new("eu", 5, THREE, false);
    assert!(eu.join(&mut ap, true));
    assert_eq!(us.handshake(&mut ap), LinkState::Linked);
    assert_eq!(us.roster.digest(), eu.roster.digest());
}

#[test]
fn region_that_has_unlinked_the_sponsor_accepts_a_newcomer_unless_it_may_have_collected_tombstones() {
    let (mut us, ap) = absent_during_replacement();
    us.roster.unlink(&RegionName::new("eu").unwrap());
    assert_eq!(us.clone().handshake(&mut ap.clone()), LinkState::Linked);

    let mut with_old_ap = us.clone();
    let own = with_old_ap.roster.registrations.get_mut(us.names.own());
    own.unwrap().heartbeat += 4;
    assert_eq!(with_old_ap.handshake(&mut ap.clone()), LinkState::RegionsDiffer);

    us.roster.unlink(ap.names.own());
    assert_eq!(us.clone().handshake(&mut ap.clone()), LinkState::RegionsDiffer);
    assert!(Region::new("eu", 5, THREE, false).join(&mut us, false));
    assert_eq!(us.handshake(&mut ap.clone()), LinkState::RegionsDiffer);
}

#[test]
fn newcomer_is_rejected_if_its_sponsor_was_rolled_back_or_unlinked() {
    let (mut eu, mut us) = linked(THREE);
    let (mut snapshot, mut alone) = (eu.clone(), us.clone());
    for _ in 0..4 {
        eu.handshake(&mut us);
    }
    let mut ap = Region::new("ap", 3, THREE, false);
    assert!(ap.join(&mut snapshot, false));
    assert_eq!(us.handshake(&mut ap), LinkState::RegionsDiffer);
    for region in [&mut alone, &mut ap] {
        region.roster.unlink(eu.names.own());
    }
    assert_eq!(alone.handshake(&mut ap), LinkState::RegionsDiffer);
}

#[test]
fn outdated_node_is_rejected_without_the_advice_to_erase_its_region() {
    let (mut eu, mut us) = linked(BOTH);
    let outdated = RegionProfile {
        is_rollback_confirmed: false,
        ..us.profile()
    };
    for _ in 0..4 {
        eu.handshake(&mut us);
    }
    let problem = check_link(&eu.profile(), &outdated).unwrap_err();
    assert_eq!(problem.state, LinkState::RegionUnreachable);
    assert!(!problem.message.contains("empty volumes"), "{problem}");
}

#[test]
fn rolled_back_region_is_rejected_and_its_counter_cannot_catch_up() {
    let (mut eu, mut us) = linked(BOTH);
    let mut snapshot = us.clone();
    for beats in 1..=4 {
        eu.handshake(&mut us);
        let expected = if beats < 4 {
            LinkState::Linked
        } else {
            LinkState::RolledBack
        };
        assert_eq!(eu.clone().handshake(&mut snapshot.clone()), expected, "{beats}");
    }
    for _ in 0..10 {
        snapshot.roster.beat(snapshot.names.own(), &[]);
    }
    assert_eq!(eu.handshake(&mut snapshot), LinkState::RolledBack);
}

#[test]
fn heartbeat_is_steady_after_four_recent_increases_with_the_same_regions() {
    let mut log = HeartbeatLog::default();
    for beat in 0..=4 {
        assert!(!log.is_steady(1, beat * 60_000, GRACE_MS) && log.is_due(beat * 60_000, GRACE_MS));
        log.observe(Some(100 + beat), 1, beat * 60_000);
    }
    assert!(!log.is_due(299_999, GRACE_MS));
    assert!(log.is_steady(1, 540_000, GRACE_MS) && !log.is_steady(1, 540_001, GRACE_MS));
    // A region is unlinked.
    for beat in 5..=8 {
        assert!(!log.is_steady(2, beat * 60_000, GRACE_MS));
        log.observe(Some(100 + beat), 2, beat * 60_000);
    }
    assert!(!log.is_steady(2, 480_000, GRACE_MS));
    log.observe(Some(109), 2, 540_000);
    assert!(log.is_steady(2, 540_000, GRACE_MS));
}

fn push(queue: &mut NotificationQueue, key: &[u8], now_ms: u64) -> bool {
    let number = queue.reserve();
    queue.push(number, key, now_ms)
}

fn keys_of(batch: &NotificationBatch) -> Vec<(&[u8], u64)> {
    batch
        .keys
        .iter()
        .map(|queued| (&queued.key[..], queued.queued_ms))
        .collect()
}

/// Returns the numbers up to which writes are issued, stored and confirmed, and the number of gaps.
fn counts(queue: &NotificationQueue) -> [u64; 4] {
    let progress = queue.progress(0, false);
    [
        progress.issued,
        progress.stored,
        progress.confirmed,
        progress.gaps,
    ]
}

#[test]
fn queue_coalesces_waiting_keys_and_retries_failed_batches_first() {
    let mut queue = NotificationQueue::default();
    for (key, now_ms) in [(b"a", 1), (b"b", 2), (b"a", 3)] {
        assert!(push(&mut queue, key, now_ms));
    }
    let expected = [(&b"a"[..], 1), (&b"b"[..], 2)];
    let batch = queue.take().unwrap();
    assert_eq!(keys_of(&batch), expected);
    // The batch in flight may have been read before this write.
    push(&mut queue, b"b", 4);
    assert_eq!((queue.unacknowledged(), queue.lag_ms(10)), (3, 9));
    queue.finish(batch, Delivery::Postponed);
    let batch = queue.take().unwrap();
    assert_eq!(
        (keys_of(&batch), counts(&queue)),
        (expected.to_vec(), [4, 4, 0, 0])
    );
    queue.finish(batch, Delivery::Confirmed);
    assert_eq!((queue.unacknowledged(), queue.lag_ms(10)), (0, 0));
    assert_eq!(counts(&queue), [4, 4, 4, 0]);
    assert!(queue.take().is_none());
}

#[test]
fn unfinished_write_holds_back_the_confirmation_of_later_ones_and_a_lost_one_is_a_gap() {
    let mut queue = NotificationQueue::default();
    let [slow, failed] = [queue.reserve(), queue.reserve()];
    push(&mut queue, b"a", 1);
    let batch = queue.take().unwrap();
    queue.finish(batch, Delivery::Confirmed);
    assert_eq!(counts(&queue), [3, 0, 0, 0]);
    queue.abandon(failed);
    queue.push(slow, b"b", 2);
    assert_eq!(counts(&queue), [3, 3, 0, 1]);
    let batch = queue.take().unwrap();
    queue.finish(batch, Delivery::Abandoned);
    assert_eq!(counts(&queue), [3, 3, 3, 2]);
}

#[test]
fn full_queue_drops_the_newest_keys() {
    for (key_bytes, capacity) in [(8, 100_000), (4096, 4096)] {
        let mut queue = NotificationQueue::default();
        let key = |number: u64| [number.to_be_bytes().to_vec(), vec![0; key_bytes - 8]].concat();
        let queued = (0..capacity + 10)
            .filter(|number| push(&mut queue, &key(*number), *number))
            .count();
        assert_eq!((queued as u64, queue.lag_ms(capacity)), (capacity, capacity));
        assert_eq!(queue.progress(0, false).gaps, 10);
        assert_eq!(queue.take().unwrap().keys.len(), NOTIFIED_KEYS_MAX);
        assert!(push(&mut queue, &key(u64::MAX), capacity));
    }
}
