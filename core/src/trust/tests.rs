//! The transitions of the trust state machine, and the operations that each state permits.

use super::*;

const OWN: Incarnation = Incarnation { generation: 3, id: 7 };
const OTHER: Incarnation = Incarnation { generation: 9, id: 8 };

fn store(origin: IncarnationOrigin, was_confirmed: bool) -> StoreAtStart {
    StoreAtStart {
        origin,
        was_confirmed,
        has_new_address: origin == IncarnationOrigin::Moved,
        recovery: None,
    }
}

fn finish_minimum_rounds(trust: &mut Trust) {
    (0..ROUNDS_MIN).for_each(|_| trust.on_gossip_round_finished());
}

#[test]
fn known_store_awaits_peer_confirmation_until_timeout() {
    let mut trust = Trust::new(store(IncarnationOrigin::Kept, true), 1000);
    assert!(trust.blocks_reads(1000) && !trust.can_coordinate(1000));
    assert!(trust.blocks_reads(60_000), "no gossip round has finished");
    finish_minimum_rounds(&mut trust);
    let timeout_ms = 1000 + WAIT_MS_MAX;
    assert_eq!(trust.confirmation(timeout_ms), Confirmation::Awaiting);
    assert!(!trust.accepts_confirmation(true, timeout_ms) && trust.accepts_confirmation(false, 1000));
    assert_eq!(trust.confirmation(timeout_ms + 1), Confirmation::Unconfirmed);
    assert!(!trust.blocks_reads(timeout_ms + 1) && trust.may_be_quarantined());
    trust.on_confirmed();
    assert!(trust.is_healthy() && !trust.may_be_quarantined() && !trust.accepts_confirmation(false, 60_000));
}

#[test]
fn values_may_be_obsolete_only_in_a_store_that_had_to_wait_for_confirmation() {
    let mut new = Trust::new(store(IncarnationOrigin::Kept, false), 0);
    new.on_peer_response(&MemberId::new("n2").unwrap());
    assert!(new.may_be_quarantined() && !new.may_have_obsolete_values(0));
    assert!(Trust::new(store(IncarnationOrigin::Moved, false), 0).may_have_obsolete_values(0));
    let mut known = Trust::new(store(IncarnationOrigin::Kept, true), 0);
    finish_minimum_rounds(&mut known);
    assert!(!known.blocks_reads(60_000) && known.may_have_obsolete_values(60_000));
    known.on_confirmed();
    assert!(!known.may_have_obsolete_values(60_000));
}

#[test]
fn moved_store_starts_its_timeout_when_activated() {
    let mut trust = Trust::new(store(IncarnationOrigin::Moved, true), 0);
    finish_minimum_rounds(&mut trust);
    assert_eq!(trust.confirmation(60_000), Confirmation::Inactive);
    assert!(trust.blocks_reads(60_000));
    trust.on_activated(60_000);
    assert_eq!(trust.confirmation(60_000 + WAIT_MS_MAX), Confirmation::Awaiting);
    assert_eq!(
        trust.confirmation(60_001 + WAIT_MS_MAX),
        Confirmation::Unconfirmed
    );
}

/// A snapshot from the first seconds of a cluster has data, but no confirmation.
#[test]
fn moved_store_awaits_a_peer_even_if_it_was_never_confirmed() {
    let mut trust = Trust::new(store(IncarnationOrigin::Moved, false), 0);
    trust.on_activated(1000);
    trust.on_peer_response(&MemberId::new("n2").unwrap());
    assert!(trust.blocks_reads(1000));
    trust.on_confirmed();
    assert!(!trust.blocks_reads(1000));
}

#[test]
fn crashed_node_awaits_a_confirmation_or_in_a_new_cluster_any_response() {
    for was_confirmed in [true, false] {
        let origin = IncarnationOrigin::Renewed { because: "crash" };
        let mut trust = Trust::new(store(origin, was_confirmed), 0);
        assert!(trust.blocks_reads(0) && !trust.can_coordinate(0));
        trust.on_peer_response(&MemberId::new("n2").unwrap());
        assert_eq!(
            (trust.blocks_reads(0), trust.can_coordinate(0)),
            (was_confirmed, !was_confirmed)
        );
        finish_minimum_rounds(&mut trust);
        assert!(!trust.blocks_reads(WAIT_MS_MAX + 1) && trust.can_coordinate(WAIT_MS_MAX + 1));
    }
}

#[test]
fn sole_member_does_not_wait_and_keeps_serving_when_the_ring_grows() {
    let mut trust = Trust::new(store(IncarnationOrigin::Kept, true), 0);
    trust.on_base_ring(1);
    assert!(!trust.blocks_reads(0) && !trust.may_be_quarantined());
    trust.on_base_ring(2);
    assert!(!trust.blocks_reads(0) && trust.may_be_quarantined());
}

#[test]
fn empty_store_serves_immediately_but_cannot_confirm_peers() {
    let mut trust = Trust::new(store(IncarnationOrigin::First, false), 0);
    assert!(!trust.blocks_reads(0) && !trust.may_be_quarantined() && trust.can_coordinate(0));
    trust.begin_recovery(Recovery::begin(0, 0));
    assert!(
        !trust.can_coordinate(0),
        "the store has replaced a quarantined store"
    );
    assert!(trust.cannot_confirm_peer(true, true, 0));
    trust.on_confirmed();
    assert!(trust.can_coordinate(0) && !trust.cannot_confirm_peer(true, false, 0));
    assert!(trust.cannot_confirm_peer(false, true, 0));

    let awaiting = Trust::new(store(IncarnationOrigin::Kept, true), 0);
    assert!(awaiting.cannot_confirm_peer(true, false, 0) && !awaiting.cannot_confirm_peer(true, true, 0));
}

#[test]
fn id_conflict_blocks_reads_until_the_store_is_confirmed() {
    let mut trust = Trust::new(store(IncarnationOrigin::First, false), 0);
    assert!(trust.on_id_conflict("first".to_owned()) && !trust.on_id_conflict("second".to_owned()));
    assert_eq!(
        (trust.blocks_reads(0), trust.id_conflict()),
        (true, Some("second"))
    );
    trust.on_confirmed();
    assert_eq!((trust.blocks_reads(0), trust.id_conflict()), (false, None));
}

#[test]
fn only_a_fresh_store_is_classified_as_emptied() {
    for (origin, was_confirmed, peer_known, expected) in [
        (IncarnationOrigin::First, false, OTHER, DataLoss::Emptied),
        (IncarnationOrigin::First, false, OWN, DataLoss::RolledBack),
        (IncarnationOrigin::Moved, false, OTHER, DataLoss::RolledBack),
        (IncarnationOrigin::Kept, true, OTHER, DataLoss::RolledBack),
    ] {
        let mut trust = Trust::new(store(origin, was_confirmed), 0);
        assert_eq!(
            trust.on_data_loss(OWN, peer_known, 0, 0),
            (expected, true),
            "{origin:?}"
        );
        assert_eq!(trust.is_rolled_back(), expected == DataLoss::RolledBack);
        assert_eq!(
            trust.on_data_loss(OWN, peer_known, 0, 0),
            (expected, false),
            "a repeated report"
        );
    }
}

#[test]
fn rolled_back_store_blocks_reads_until_it_is_merged() {
    let mut trust = Trust::new(store(IncarnationOrigin::Kept, true), 0);
    trust.set_snapshot_ms(500);
    trust.on_confirmed();
    let earlier = trust.recovery_id();
    trust.on_data_loss(OWN, OTHER, 0, 0);
    assert!(trust.blocks_reads(0) && trust.may_be_quarantined() && !trust.is_healthy());
    assert_eq!(trust.reported_snapshot_ms(), 500);
    trust.on_recovered(earlier);
    assert!(
        trust.is_rolled_back(),
        "an earlier recovery does not cover the rollback"
    );

    assert_eq!(trust.update_recovery(Recovery::decide_to_merge), Some(true));
    assert!(!trust.blocks_reads(0) && !trust.may_be_quarantined() && !trust.is_healthy());
    assert_eq!(
        trust.on_data_loss(OWN, OTHER, 0, 0),
        (DataLoss::RolledBack, false)
    );
    assert!(
        !trust.is_rolled_back(),
        "an outdated report does not reopen the decision"
    );
    trust.on_recovered(trust.recovery_id());
    assert!(trust.is_healthy());
}

#[test]
fn end_of_a_recovery_does_not_end_the_recovery_that_replaced_it() {
    let mut trust = Trust::new(store(IncarnationOrigin::Kept, true), 0);
    trust.on_confirmed();
    let recovery = trust.begin_recovery(Recovery::begin(0, 0));
    let next = trust.begin_recovery(Recovery::begin(0, 0));
    assert!(!trust.on_recovered(recovery) && !trust.is_healthy());
    assert!(trust.on_recovered(next) && trust.is_healthy());
}
