"""Client of Dynamo for Kubernetes.

>>> from dynamo_kv import Client
>>> kv = Client(bucket="sessions")
>>> kv.put("7f3a", "alice", ttl=30)  # doctest: +SKIP
"""

from ._async_client import AsyncClient, AsyncCounter, AsyncSet, AsyncWatch
from ._client import Client, Counter, Set, Watch
from ._errors import Conflict, Denied, Error, Invalid, Outcome, Unavailable
from ._found import Absent, Data, Found, Key, Value
from ._operations import Policy
from ._quorum import Quorum, Replicas

__all__ = [
    "Absent",
    "AsyncClient",
    "AsyncCounter",
    "AsyncSet",
    "AsyncWatch",
    "Client",
    "Conflict",
    "Counter",
    "Data",
    "Denied",
    "Error",
    "Found",
    "Invalid",
    "Key",
    "Outcome",
    "Policy",
    "Quorum",
    "Replicas",
    "Set",
    "Unavailable",
    "Value",
    "Watch",
]
