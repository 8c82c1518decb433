"""The Python client of Dynamo for Kubernetes.

>>> from dynamo_kv import Client
>>> kv = Client(bucket="sessions")
>>> kv.put("7f3a", "alice", ttl=30)  # doctest: +SKIP
"""

from ._async_client import AsyncClient, AsyncCounter, AsyncFlag, AsyncMap, AsyncRegister, AsyncSet, AsyncWatch
from ._client import Client, Counter, Flag, Map, Register, Set, Watch
from ._crdts import MapChange, WindowCount
from ._errors import Conflict, Denied, Error, Invalid, Outcome, Unavailable
from ._found import Absent, Data, Found, Key, MapValue, Value
from ._lock import Lock
from ._lock_async import AsyncLock
from ._operations import Policy
from ._quorum import Quorum, Replicas
from ._router import Status

__all__ = [
    "Absent",
    "AsyncClient",
    "AsyncCounter",
    "AsyncFlag",
    "AsyncLock",
    "AsyncMap",
    "AsyncRegister",
    "AsyncSet",
    "AsyncWatch",
    "Client",
    "Conflict",
    "Counter",
    "Data",
    "Denied",
    "Error",
    "Flag",
    "Found",
    "Invalid",
    "Key",
    "Lock",
    "Map",
    "MapChange",
    "MapValue",
    "Outcome",
    "Policy",
    "Quorum",
    "Register",
    "Replicas",
    "Set",
    "Status",
    "Unavailable",
    "Value",
    "Watch",
    "WindowCount",
]
