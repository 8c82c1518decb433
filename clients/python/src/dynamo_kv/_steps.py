"""The I/O steps that operations yield, and that the drivers execute.

An operation is a generator that does no I/O itself: it yields a step and is sent the step's result. The synchronous
and the asynchronous client therefore share all their logic.
"""

from collections.abc import Generator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from operator import methodcaller
from typing import TYPE_CHECKING, Any, Protocol

from google.protobuf.message import Message

from . import _kv_pb2 as kv
from ._nodes import Node

if TYPE_CHECKING:
    from ._streams import Exchange

Headers = tuple[tuple[str, str], ...]


@dataclass(frozen=True)
class Method[Q, R: Message]:
    """An RPC of the KeyValue service."""

    name: str
    reply: type[R]
    is_write: bool = False
    """A single write, whose outcome is that of the RPC. Batches have an outcome per entry."""
    is_stream: bool = False
    request_field: str = ""
    """The field of ``Request`` for a single-key request, which can be routed. Empty for other requests."""
    can_hedge: bool = True

    @property
    def path(self) -> str:
        """The HTTP/2 path of the RPC."""
        return f"/dynamo.v1.KeyValue/{self.name}"

    def bind(self, channel: Any) -> Any:
        """Returns the stub for a synchronous or asynchronous channel."""
        make = channel.unary_stream if self.is_stream else channel.unary_unary
        serialize = methodcaller("SerializeToString")
        return make(self.path, request_serializer=serialize, response_deserializer=self.reply.FromString)


GET = Method[kv.GetRequest, kv.GetResponse]("Get", kv.GetResponse, request_field="get")
GET_LINEARIZABLE = Method[kv.GetRequest, kv.GetResponse](
    "GetLinearizable", kv.GetResponse, request_field="get_linearizable"
)
GET_AND_TOUCH = Method[kv.GetAndTouchRequest, kv.GetResponse](
    "GetAndTouch", kv.GetResponse, is_write=True, request_field="get_and_touch"
)
GET_RING = Method[kv.GetRingRequest, kv.GetRingResponse]("GetRing", kv.GetRingResponse)
BATCH_GET = Method[kv.BatchGetRequest, kv.BatchGetResponse]("BatchGet", kv.BatchGetResponse)
BATCH_PUT = Method[kv.BatchPutRequest, kv.BatchPutResponse]("BatchPut", kv.BatchPutResponse)
# The client sends one message and half-closes, which on the wire is a server-streaming call.
SERVE = Method[kv.Requests, kv.Responses]("Serve", kv.Responses, is_stream=True)
REPLICA_GET = Method[kv.ReplicaGetRequest, kv.ReplicaGetResponse]("ReplicaGet", kv.ReplicaGetResponse)
LIST_KEYS = Method[kv.ListKeysRequest, kv.ListKeysResponse]("ListKeys", kv.ListKeysResponse, is_stream=True)
WATCH = Method[kv.WatchRequest, kv.WatchEvent]("Watch", kv.WatchEvent, is_stream=True)
PUT = Method[kv.PutRequest, kv.PutResponse]("Put", kv.PutResponse, is_write=True, request_field="put")
OVERWRITE = Method[kv.OverwriteRequest, kv.PutResponse](
    "Overwrite", kv.PutResponse, is_write=True, request_field="overwrite"
)
PUT_IF = Method[kv.PutIfRequest, kv.PutIfResponse]("PutIf", kv.PutIfResponse, is_write=True, request_field="put_if")
DELETE = Method[kv.DeleteRequest, kv.DeleteResponse](
    "Delete", kv.DeleteResponse, is_write=True, request_field="delete", can_hedge=False
)
DELETE_IF = Method[kv.DeleteIfRequest, kv.DeleteIfResponse](
    "DeleteIf", kv.DeleteIfResponse, is_write=True, request_field="delete_if"
)
UPDATE = Method[kv.UpdateRequest, kv.UpdateResponse](
    "Update", kv.UpdateResponse, is_write=True, request_field="update", can_hedge=False
)
ENSURE_BUCKET = Method[kv.EnsureBucketRequest, kv.EnsureBucketResponse](
    "EnsureBucket", kv.EnsureBucketResponse, is_write=True
)


@dataclass(frozen=True)
class Attempt:
    """A step that sends a request to a node.

    The result is the reply or a Failure. For a finite stream it is the list of replies, and a Failure or None. For a
    watch it is a Stream, returned immediately, and the timeout applies to each event.
    """

    node: Node
    method: Method[Any, Any]
    request: Any
    timeout: float
    headers: Headers


@dataclass(slots=True)
class AwaitResponse:
    """A step that flushes the streams of some exchanges, and waits up to ``seconds`` until one has a result."""

    exchanges: Sequence[Exchange]
    seconds: float


@dataclass(frozen=True)
class Pause:
    """A step that sleeps."""

    seconds: float


@dataclass(frozen=True)
class AwaitResolution:
    """A step that waits up to ``seconds`` for DNS resolution."""

    seconds: float


@dataclass(frozen=True)
class AwaitAdmission:
    """A step that waits up to ``seconds`` for the limiter to admit the request."""

    admission: Future[None]
    seconds: float


class Stream(Protocol):
    """A watch's event stream from one node."""

    def receive(self) -> Any:
        """Returns the next event, or a Failure."""

    def cancel(self) -> None:
        """Cancels the stream."""


@dataclass(frozen=True)
class Receive:
    """A step that waits for the next event. The result is the event or a Failure."""

    stream: Stream


type Steps[T] = Generator[Attempt | AwaitResponse | AwaitAdmission | Pause | AwaitResolution | Receive, Any, T]
