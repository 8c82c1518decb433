"""The client's copy of the ring, which maps a key to its primaries."""

import hashlib
from dataclasses import dataclass

from . import _kv_pb2 as kv

CLUSTER_ID_BYTES = 16


@dataclass(frozen=True)
class Member:
    """A node of the ring."""

    id: str
    zone: str
    address: str
    """The ``host:port`` for clients. Empty while unknown."""
    ip: str = ""
    """The IP address of that host, as the member reports it. Empty while unknown."""


@dataclass(frozen=True)
class Ring:
    """One version of the ring."""

    cluster_id: bytes
    epoch: int
    members: tuple[Member, ...]
    partitions: tuple[tuple[Member, ...], ...]
    """The primaries of each partition, in preference order."""

    @staticmethod
    def decode(reply: kv.GetRingResponse) -> Ring | None:
        """Converts a response. Returns None if it has no primaries or is inconsistent."""
        ring, indexes = reply.ring, list(reply.primaries)
        count, factor = len(ring.owners), ring.factor
        is_consistent = (
            count.bit_count() == 1
            and factor >= 1
            and len(indexes) == count * factor
            and max(*indexes, *ring.owners) < len(ring.members)
            and len(ring.cluster_id) == CLUSTER_ID_BYTES
        )
        if not is_consistent:
            return None
        members = tuple(
            Member(member.member_id, member.zone, member.client_address, member.ip_address) for member in ring.members
        )
        primaries = tuple(members[index] for index in indexes)
        partitions = tuple(primaries[start : start + factor] for start in range(0, len(primaries), factor))
        return Ring(ring.cluster_id, ring.epoch, members, partitions)

    def is_older_than(self, other: Ring) -> bool:
        """Returns true if ``other`` is a later ring of the same cluster."""
        return self.cluster_id == other.cluster_id and self.epoch < other.epoch

    def primaries(self, bucket: str, key: bytes, zone: str = "") -> tuple[Member, ...]:
        """Returns a key's primaries in preference order, but those in ``zone`` first."""
        members = self.partitions[partition_of(bucket, key, len(self.partitions))]
        return tuple(sorted(members, key=lambda member: member.zone != zone)) if zone else members


def partition_of(bucket: str, key: bytes, count: int) -> int:
    """Returns a key's partition. ``count`` is a power of two."""
    name = bucket.encode() or b"default"
    digest = hashlib.sha256(len(name).to_bytes(4, "big") + name + len(key).to_bytes(4, "big") + key).digest()
    return int.from_bytes(digest[:8], "big") * count >> 64
