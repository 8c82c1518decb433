//! Converts and validates the ring that a node reports, and computes partition availability from it with
//! `dynamo_core`.

use std::sync::Arc;

use dynamo_core::{
    ring::{Member, Placement, Ring, RingError, RingParts},
    types::{ClusterId, MemberId, NameError, PartitionId, Zone},
};
use dynamo_proto::{admin as pb, v1};

/// The reason that a node's ring is invalid.
#[derive(Debug, thiserror::Error)]
pub enum RingReadError {
    /// The response contains no ring.
    #[error("the node's response contains no ring")]
    Missing,
    /// A member ID or zone name is invalid.
    #[error("the node's ring has an invalid name: {0}")]
    Name(#[from] NameError),
    /// The cluster ID is not 16 bytes long, or an owner index does not fit in 16 bits.
    #[error("the node's ring has a field out of range: {0}")]
    Range(&'static str),
    /// The fields violate a ring invariant.
    #[error("the node's ring is invalid: {0}")]
    Ring(#[from] RingError),
    /// The reported hash does not match the ring's contents.
    #[error("the node reports ring hash {reported:016x}, but the ring's contents hash to {computed:016x}")]
    Hash {
        /// The hash in the response.
        reported: u64,
        /// The hash computed from the ring's contents.
        computed: u64,
    },
}

/// Parses a node's response to `Admin.Ring`.
///
/// # Errors
/// Fails if the ring is invalid or does not match the reported hash.
pub fn read(response: pb::RingResponse) -> Result<Arc<Placement>, RingReadError> {
    let message = response.ring.ok_or(RingReadError::Missing)?;
    let reported = message.hash;
    let ring = Ring::new(parse_parts(message)?)?;
    if ring.hash() != reported {
        return Err(RingReadError::Hash {
            reported,
            computed: ring.hash(),
        });
    }
    Ok(Arc::new(Placement::new(Arc::new(ring))))
}

fn parse_parts(message: v1::Ring) -> Result<RingParts, RingReadError> {
    let id =
        <[u8; 16]>::try_from(message.cluster_id.as_ref()).map_err(|_| RingReadError::Range("cluster_id"))?;
    let members = message.members.into_iter().map(|member| {
        Ok(Member {
            id: MemberId::new(member.member_id)?,
            zone: Zone::new(member.zone)?,
            weight: member.weight,
        })
    });
    let owners = message
        .owners
        .into_iter()
        .map(u16::try_from)
        .collect::<Result<Vec<_>, _>>();
    Ok(RingParts {
        cluster_id: ClusterId(id),
        epoch: message.epoch,
        factor: message.factor,
        members: members.collect::<Result<_, NameError>>()?,
        owners: owners.map_err(|_| RingReadError::Range("owners"))?,
    })
}

/// Counts the partitions that have fewer than `needed` primaries for which `is_serving` returns true.
pub fn partitions_without_quorum(
    placement: &Placement,
    needed: u32,
    is_serving: impl Fn(&str) -> bool,
) -> u32 {
    let ring = placement.ring();
    let serving: Vec<bool> = ring
        .members()
        .iter()
        .map(|member| is_serving(member.id.as_str()))
        .collect();
    let lacks_quorum = |partition: &u32| {
        let primaries = placement.primaries(PartitionId(*partition));
        let count = primaries
            .iter()
            .filter(|primary| serving[usize::from(**primary)])
            .count();
        u32::try_from(count).is_ok_and(|count| count < needed)
    };
    (0..ring.partitions()).filter(lacks_quorum).count() as u32
}

/// Counts the partitions that depend on `member`: it is one of their primaries, and `is_intact`
/// returns true for fewer than `replicas_min` of their other primaries.
pub fn partitions_that_need(
    placement: &Placement,
    member: &str,
    replicas_min: u32,
    is_intact: impl Fn(&str) -> bool,
) -> u32 {
    let members = placement.ring().members();
    let Some(own) = members.iter().position(|listed| listed.id.as_str() == member) else {
        return 0;
    };
    let needs_member = |partition: &u32| {
        let primaries = placement.primaries(PartitionId(*partition));
        let primaries = || primaries.iter().map(|index| usize::from(*index));
        let others = primaries().filter(|index| *index != own && is_intact(members[*index].id.as_str()));
        primaries().any(|index| index == own)
            && u32::try_from(others.count()).is_ok_and(|count| count < replicas_min)
    };
    (0..placement.ring().partitions()).filter(needs_member).count() as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ring(members: &[(&str, &str)], factor: u32) -> Ring {
        let members = members.iter().map(|(id, zone)| Member {
            id: MemberId::new(*id).unwrap(),
            zone: Zone::new(*zone).unwrap(),
            weight: 1,
        });
        Ring::bootstrap(ClusterId([7; 16]), members.collect(), 64, factor).unwrap()
    }

    #[test]
    fn quorums_are_counted_per_partition() {
        let three = Placement::new(Arc::new(ring(&[("a-0", "a"), ("b-0", "b"), ("c-0", "c")], 3)));
        assert_eq!(partitions_without_quorum(&three, 2, |_| true), 0);
        assert_eq!(partitions_without_quorum(&three, 2, |id| id != "a-0"), 0);
        assert_eq!(partitions_without_quorum(&three, 3, |id| id != "a-0"), 64);
        assert_eq!(partitions_without_quorum(&three, 2, |id| id == "a-0"), 64);

        // Six members in three zones. No partition has two replicas in one zone, so losing a zone breaks no
        // quorum.
        let members = [
            ("a-0", "a"),
            ("a-1", "a"),
            ("b-0", "b"),
            ("b-1", "b"),
            ("c-0", "c"),
            ("c-1", "c"),
        ];
        let six = Placement::new(Arc::new(ring(&members, 3)));
        assert_eq!(partitions_without_quorum(&six, 2, |id| !id.starts_with('b')), 0);
        let two_gone = partitions_without_quorum(&six, 2, |id| id != "a-0" && id != "b-0");
        assert!((1..64).contains(&two_gone), "{two_gone}");
        // Every partition of a-0 has two other replicas, unless a member that shares partitions with a-0 is
        // down.
        assert_eq!(partitions_that_need(&six, "a-0", 2, |_| true), 0);
        assert_eq!(partitions_that_need(&six, "a-0", 2, |id| id != "a-1"), 0);
        let shared = partitions_that_need(&six, "a-0", 2, |id| id != "b-0");
        assert!((1..64).contains(&shared), "{shared}");
        assert!(partitions_that_need(&six, "a-0", 3, |_| true) > 0);
    }
}
