"""The ring that the mock endpoints return."""

import time
from itertools import cycle, islice
from typing import TYPE_CHECKING, Any

from .identities import DEFAULT_CLUSTER
from .member import Member

if TYPE_CHECKING:
    from .cluster import MockCluster

# The shortest time between two requests for the ring, less a margin for coarse clocks.
REFRESH_MIN_S = 0.95
# The ring of a vector that has none. Its only member has no address yet, so all requests go to the endpoints.
UNROUTABLE_RING = {
    "epoch": 1,
    "member_id": "endpoint",
    "cluster_id": DEFAULT_CLUSTER,
    "primaries": [0],
    "ring": {
        "epoch": 1,
        "cluster_id": DEFAULT_CLUSTER,
        "factor": 1,
        "members": [{"member_id": "endpoint", "weight": 1}],
        "owners": [0],
    },
}


class MockRing:
    """The members of a vector, and the current response to `GetRing`."""

    def __init__(self, vector: dict[str, Any], addresses: list[str], cluster: MockCluster) -> None:
        self._cluster = cluster
        specs = zip(vector.get("members", {}).items(), addresses, strict=True)
        self.members = {name: Member(name, spec, address, cluster) for (name, spec), address in specs}
        self.spec: dict[str, Any] = vector.get("ring", {"reply": UNROUTABLE_RING})
        """The `ring` of the vector, or of its last step that has one."""
        self.requests = 0
        self.identifications = 0
        """The number of `GetRing` requests that named no cluster and needed no primaries."""
        self.epochs: set[int] = set()
        """The epochs that the client has received."""

    @property
    def epoch(self) -> int:
        return int(self.spec.get("epoch", 1))

    def member_at(self, address: str) -> Member | None:
        return next((member for member in self.members.values() if member.address == address), None)

    def counts(self) -> dict[str, Any]:
        """Returns the numbers of background events so far, in the notation of a step's `counts`."""
        return {
            "rings": self.requests,
            "identifications": self.identifications,
            "opened": {name: len(member.streams) for name, member in self.members.items()},
            "closed": {
                name: sum(stream.is_closed for stream in member.streams) for name, member in self.members.items()
            },
        }

    def respond(self, request: Any) -> dict[str, Any]:
        """Checks a `GetRing` with `with_primaries`, and returns its response in the notation of the vectors."""
        spec = self.spec
        if request.known_epoch:
            self._cluster.mismatches.append("a request for the ring must have no known_epoch")
        # A stall can shorten the time between two arrivals, but not the time since the start.
        seconds = time.monotonic() - self._cluster.started_at
        if seconds < self.requests * REFRESH_MIN_S:
            self._cluster.mismatches.append(f"{self.requests + 1} requests for the ring within {seconds:.3f} s")
        self.requests += 1
        if "primaries" not in spec:
            return spec
        self.epochs.add(self.epoch)
        names = spec.get("members", list(self.members))
        partitions = list(islice(cycle(spec["primaries"]), spec.get("partitions", len(spec["primaries"]))))
        common = {"epoch": self.epoch, "cluster_id": spec.get("cluster", DEFAULT_CLUSTER)}
        ring = common | {
            "factor": spec.get("factor", len(partitions[0])),
            "members": [self.members[name].describe() for name in names],
            "owners": [names.index(primaries[0]) for primaries in partitions],
        }
        indexes = [names.index(name) for primaries in partitions for name in primaries]
        return {"reply": common | {"ring": ring, "member_id": "endpoint", "primaries": indexes} | spec.get("reply", {})}
