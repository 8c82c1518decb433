"""Which channels the connection pool replaces after a failure."""

import itertools

import pytest

from dynamo_kv._config import Endpoint
from dynamo_kv._nodes import CHANNEL_WATCHES_MAX, RETIRED_S, Nodes, resolve


def test_a_timeout_replaces_only_silent_channels_and_spares_watches(monkeypatch: pytest.MonkeyPatch) -> None:
    now, numbers = 0.0, itertools.count()
    monkeypatch.setattr("dynamo_kv._nodes.monotonic", lambda: now)
    endpoints = tuple(Endpoint("127.0.0.1", port) for port in range(1, 5))
    addresses = [(endpoint, resolve(endpoint)) for endpoint in endpoints]
    pool = Nodes(endpoints, None, lambda *_: next(numbers))
    pool.update_addresses(addresses)
    failed, watched, busy, connecting = nodes = list(pool._nodes.values())

    def channels() -> list[int]:
        return [pool.stub(node, "", lambda channel: channel) for node in nodes]

    assert channels() == [0, 1, 2, 3]
    for node in failed, watched, busy:
        pool.mark_healthy(node)
    lease = pool.lease(watched)
    now = 2
    pool.mark_healthy(busy)
    # Neither a slow handshake nor one broken connection is evidence against the other channels.
    pool.mark_failed(connecting, 1, timed_out=True)
    pool.mark_failed(failed, 1, timed_out=False)
    assert channels() == [0, 1, 2, 3]
    pool.mark_failed(failed, 1, timed_out=True)
    assert channels() == [4, 5, 2, 3]
    now += RETIRED_S + 1
    assert pool.update_addresses(addresses) == [0]
    del lease
    assert pool.update_addresses(addresses) == [1]


def test_open_watches_do_not_use_up_the_streams_of_a_connection() -> None:
    endpoint, numbers = Endpoint("127.0.0.1", 1), itertools.count()
    pool = Nodes((endpoint,), None, lambda *_: next(numbers))
    pool.update_addresses([(endpoint, resolve(endpoint))])
    [node], leases = pool._nodes.values(), []
    for count in range(1025):
        assert pool.stub(node, "", lambda channel: channel) == count // CHANNEL_WATCHES_MAX
        leases.append(pool.lease(node))
