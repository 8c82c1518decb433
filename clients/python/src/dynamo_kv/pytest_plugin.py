"""The pytest fixture ``dynamo``: a real local cluster, run by ``dynamo-local``.

    def test_cart(dynamo):
        kv = dynamo.client()          # in a bucket of its own
        kv.put("alice", "milk")
        assert kv.get("alice").text == "milk"

During the test ``DYNAMO_ENDPOINT`` points to the cluster, so the code under test needs no configuration. For several
nodes, use ``@pytest.mark.dynamo(nodes=3)``. All tests with the same node count share one cluster.
"""

from collections.abc import Iterator

import pytest

from .testing import Ring


def pytest_configure(config: pytest.Config) -> None:
    """Registers the marker."""
    config.addinivalue_line("markers", "dynamo(nodes=1): the number of nodes of the `dynamo` fixture")


@pytest.fixture(scope="session")
def _dynamo_rings() -> Iterator[dict[int, Ring]]:
    rings: dict[int, Ring] = {}
    yield rings
    for ring in rings.values():
        ring.stop()


@pytest.fixture
def dynamo(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, _dynamo_rings: dict[int, Ring]
) -> Iterator[Ring]:
    """Provides a real local cluster, and restarts killed or paused nodes after the test."""
    marker = request.node.get_closest_marker("dynamo")
    nodes = marker.kwargs.get("nodes", 1) if marker else 1
    if nodes not in _dynamo_rings:
        _dynamo_rings[nodes] = Ring(nodes)
    ring = _dynamo_rings[nodes]
    monkeypatch.setenv("DYNAMO_ENDPOINT", ring.endpoint)
    monkeypatch.delenv("DYNAMO_CREDENTIALS", raising=False)
    yield ring
    ring.heal()
