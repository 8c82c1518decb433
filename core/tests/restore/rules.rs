//! Rules of the restore protocol that the model omits: slices of several chunks, and earlier releases.

use dynamo_core::restore::{
    ChunkHeader,
    ChunkRejection::{NotCurrent, OutOfOrder},
    Restore, RestoreMember,
    RestorePhase::{self, Cancelled, Cancelling, Committing, Loading, Merging, Restored},
    RestoreRecord,
};

fn legacy((id, phase): (u64, RestorePhase)) -> Restore {
    Restore::legacy(&RestoreRecord::default(), id, String::new(), phase)
}

#[test]
fn slice_consists_of_consecutive_chunks_of_one_pass() {
    let mut member = RestoreMember::default();
    member.record = member.record.with(legacy((1, Loading)));
    let mut header = ChunkHeader {
        version: member.record.version(),
        ..ChunkHeader::default()
    };
    for (pass, index, records) in [
        (1, 1, Err(OutOfOrder)),
        (1, 0, Ok(Some(5))),
        (1, 1, Ok(Some(10))),
        (1, 1, Ok(None)),
        (1, 0, Ok(None)),
        (1, 3, Err(OutOfOrder)),
        (2, 2, Err(OutOfOrder)),
        (2, 0, Ok(Some(5))),
        (1, 2, Ok(None)),
        (2, 1, Ok(Some(10))),
    ] {
        (header.pass, header.index) = (pass, index);
        let result = member.on_chunk(&header, 5, 50);
        assert_eq!(
            result.clone().map(|slice| Some(slice?.records)),
            records,
            "{header:?}"
        );
        member
            .slices
            .extend(result.ok().flatten().map(|slice| (0, slice)));
        assert!(!member.has_slice(0));
    }
    (header.index, header.is_last) = (2, true);
    member.record.promised.number += 1;
    assert_eq!(member.on_chunk(&header, 5, 50), Err(NotCurrent));
}

#[test]
fn legacy_restore_is_committed_once_a_member_has_completed_it() {
    for (states, expected) in [
        ([(1, Restored), (1, Loading)], (1, Merging)),
        ([(1, Restored), (1, Cancelling)], (1, Merging)),
        ([(1, Committing), (1, Loading)], (1, Loading)),
        ([(1, Restored), (2, Loading)], (2, Loading)),
        ([(1, Cancelling), (2, Loading)], (1, Cancelling)),
        ([(1, Cancelled), (1, Cancelling)], (1, Cancelling)),
    ] {
        let states = states.map(legacy);
        assert_eq!(Restore::newest(states.iter()), Some(legacy(expected)));
        assert_eq!(Restore::newest(states.iter().rev()), Some(legacy(expected)));
    }
}

#[test]
fn gossip_does_not_begin_a_restore_on_a_member_that_serves_data() {
    let member = RestoreMember::default();
    assert_eq!(member.on_gossip(&legacy((1, Loading)), true), None);
    assert!(
        member
            .on_gossip(&legacy((1, Loading)), false)
            .unwrap()
            .is_in_progress()
    );
    assert_eq!(
        member.on_gossip(&legacy((1, Restored)), true).unwrap().phase(),
        Some(Restored)
    );
}
