from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Requests(_message.Message):
    __slots__ = ("requests",)
    REQUESTS_FIELD_NUMBER: _ClassVar[int]
    requests: _containers.RepeatedCompositeFieldContainer[Request]
    def __init__(self, requests: _Optional[_Iterable[_Union[Request, _Mapping]]] = ...) -> None: ...

class Request(_message.Message):
    __slots__ = ("id", "timeout_ms", "get", "put", "delete", "update", "replica_get", "get_ring", "overwrite", "get_and_touch", "put_if", "update_if", "delete_if", "get_linearizable", "traceparent", "sent_at_ms", "hedge_after_ms")
    ID_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    GET_FIELD_NUMBER: _ClassVar[int]
    PUT_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    UPDATE_FIELD_NUMBER: _ClassVar[int]
    REPLICA_GET_FIELD_NUMBER: _ClassVar[int]
    GET_RING_FIELD_NUMBER: _ClassVar[int]
    OVERWRITE_FIELD_NUMBER: _ClassVar[int]
    GET_AND_TOUCH_FIELD_NUMBER: _ClassVar[int]
    PUT_IF_FIELD_NUMBER: _ClassVar[int]
    UPDATE_IF_FIELD_NUMBER: _ClassVar[int]
    DELETE_IF_FIELD_NUMBER: _ClassVar[int]
    GET_LINEARIZABLE_FIELD_NUMBER: _ClassVar[int]
    TRACEPARENT_FIELD_NUMBER: _ClassVar[int]
    SENT_AT_MS_FIELD_NUMBER: _ClassVar[int]
    HEDGE_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    id: int
    timeout_ms: int
    get: GetRequest
    put: PutRequest
    delete: DeleteRequest
    update: UpdateRequest
    replica_get: ReplicaGetRequest
    get_ring: GetRingRequest
    overwrite: OverwriteRequest
    get_and_touch: GetAndTouchRequest
    put_if: PutIfRequest
    update_if: UpdateIfRequest
    delete_if: DeleteIfRequest
    get_linearizable: GetRequest
    traceparent: str
    sent_at_ms: int
    hedge_after_ms: int
    def __init__(self, id: _Optional[int] = ..., timeout_ms: _Optional[int] = ..., get: _Optional[_Union[GetRequest, _Mapping]] = ..., put: _Optional[_Union[PutRequest, _Mapping]] = ..., delete: _Optional[_Union[DeleteRequest, _Mapping]] = ..., update: _Optional[_Union[UpdateRequest, _Mapping]] = ..., replica_get: _Optional[_Union[ReplicaGetRequest, _Mapping]] = ..., get_ring: _Optional[_Union[GetRingRequest, _Mapping]] = ..., overwrite: _Optional[_Union[OverwriteRequest, _Mapping]] = ..., get_and_touch: _Optional[_Union[GetAndTouchRequest, _Mapping]] = ..., put_if: _Optional[_Union[PutIfRequest, _Mapping]] = ..., update_if: _Optional[_Union[UpdateIfRequest, _Mapping]] = ..., delete_if: _Optional[_Union[DeleteIfRequest, _Mapping]] = ..., get_linearizable: _Optional[_Union[GetRequest, _Mapping]] = ..., traceparent: _Optional[str] = ..., sent_at_ms: _Optional[int] = ..., hedge_after_ms: _Optional[int] = ...) -> None: ...

class Responses(_message.Message):
    __slots__ = ("responses",)
    RESPONSES_FIELD_NUMBER: _ClassVar[int]
    responses: _containers.RepeatedCompositeFieldContainer[Response]
    def __init__(self, responses: _Optional[_Iterable[_Union[Response, _Mapping]]] = ...) -> None: ...

class Response(_message.Message):
    __slots__ = ("id", "get", "put", "delete", "update", "replica_get", "error", "get_ring", "put_if", "update_if", "delete_if")
    ID_FIELD_NUMBER: _ClassVar[int]
    GET_FIELD_NUMBER: _ClassVar[int]
    PUT_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    UPDATE_FIELD_NUMBER: _ClassVar[int]
    REPLICA_GET_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    GET_RING_FIELD_NUMBER: _ClassVar[int]
    PUT_IF_FIELD_NUMBER: _ClassVar[int]
    UPDATE_IF_FIELD_NUMBER: _ClassVar[int]
    DELETE_IF_FIELD_NUMBER: _ClassVar[int]
    id: int
    get: GetResponse
    put: PutResponse
    delete: DeleteResponse
    update: UpdateResponse
    replica_get: ReplicaGetResponse
    error: Error
    get_ring: GetRingResponse
    put_if: PutIfResponse
    update_if: UpdateIfResponse
    delete_if: DeleteIfResponse
    def __init__(self, id: _Optional[int] = ..., get: _Optional[_Union[GetResponse, _Mapping]] = ..., put: _Optional[_Union[PutResponse, _Mapping]] = ..., delete: _Optional[_Union[DeleteResponse, _Mapping]] = ..., update: _Optional[_Union[UpdateResponse, _Mapping]] = ..., replica_get: _Optional[_Union[ReplicaGetResponse, _Mapping]] = ..., error: _Optional[_Union[Error, _Mapping]] = ..., get_ring: _Optional[_Union[GetRingResponse, _Mapping]] = ..., put_if: _Optional[_Union[PutIfResponse, _Mapping]] = ..., update_if: _Optional[_Union[UpdateIfResponse, _Mapping]] = ..., delete_if: _Optional[_Union[DeleteIfResponse, _Mapping]] = ...) -> None: ...

class Replicas(_message.Message):
    __slots__ = ("count", "level")
    class Level(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        LEVEL_UNSPECIFIED: _ClassVar[Replicas.Level]
        LEVEL_ONE: _ClassVar[Replicas.Level]
        LEVEL_QUORUM: _ClassVar[Replicas.Level]
        LEVEL_ALL: _ClassVar[Replicas.Level]
    LEVEL_UNSPECIFIED: Replicas.Level
    LEVEL_ONE: Replicas.Level
    LEVEL_QUORUM: Replicas.Level
    LEVEL_ALL: Replicas.Level
    COUNT_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    count: int
    level: Replicas.Level
    def __init__(self, count: _Optional[int] = ..., level: _Optional[_Union[Replicas.Level, str]] = ...) -> None: ...

class GetRequest(_message.Message):
    __slots__ = ("bucket", "key", "r", "pr", "bucket_version", "reply_bytes_max", "absent_ok")
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    R_FIELD_NUMBER: _ClassVar[int]
    PR_FIELD_NUMBER: _ClassVar[int]
    BUCKET_VERSION_FIELD_NUMBER: _ClassVar[int]
    REPLY_BYTES_MAX_FIELD_NUMBER: _ClassVar[int]
    ABSENT_OK_FIELD_NUMBER: _ClassVar[int]
    bucket: str
    key: bytes
    r: Replicas
    pr: Replicas
    bucket_version: int
    reply_bytes_max: int
    absent_ok: bool
    def __init__(self, bucket: _Optional[str] = ..., key: _Optional[bytes] = ..., r: _Optional[_Union[Replicas, _Mapping]] = ..., pr: _Optional[_Union[Replicas, _Mapping]] = ..., bucket_version: _Optional[int] = ..., reply_bytes_max: _Optional[int] = ..., absent_ok: _Optional[bool] = ...) -> None: ...

class GetResponse(_message.Message):
    __slots__ = ("versions", "context", "deleted_concurrently", "info", "typed", "left_out", "typed_expires_at_ms")
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    DELETED_CONCURRENTLY_FIELD_NUMBER: _ClassVar[int]
    INFO_FIELD_NUMBER: _ClassVar[int]
    TYPED_FIELD_NUMBER: _ClassVar[int]
    LEFT_OUT_FIELD_NUMBER: _ClassVar[int]
    TYPED_EXPIRES_AT_MS_FIELD_NUMBER: _ClassVar[int]
    versions: _containers.RepeatedCompositeFieldContainer[Version]
    context: bytes
    deleted_concurrently: bool
    info: ResponseInfo
    typed: TypedValue
    left_out: int
    typed_expires_at_ms: int
    def __init__(self, versions: _Optional[_Iterable[_Union[Version, _Mapping]]] = ..., context: _Optional[bytes] = ..., deleted_concurrently: _Optional[bool] = ..., info: _Optional[_Union[ResponseInfo, _Mapping]] = ..., typed: _Optional[_Union[TypedValue, _Mapping]] = ..., left_out: _Optional[int] = ..., typed_expires_at_ms: _Optional[int] = ...) -> None: ...

class Version(_message.Message):
    __slots__ = ("value", "written_at_ms", "expires_at_ms")
    VALUE_FIELD_NUMBER: _ClassVar[int]
    WRITTEN_AT_MS_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_MS_FIELD_NUMBER: _ClassVar[int]
    value: bytes
    written_at_ms: int
    expires_at_ms: int
    def __init__(self, value: _Optional[bytes] = ..., written_at_ms: _Optional[int] = ..., expires_at_ms: _Optional[int] = ...) -> None: ...

class PutRequest(_message.Message):
    __slots__ = ("bucket", "key", "value", "context", "w", "pw", "dw", "op_id", "ttl_ms", "zones", "expires_at_ms", "bucket_version", "default_expires_at_ms", "attempt", "removable_expiry")
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    W_FIELD_NUMBER: _ClassVar[int]
    PW_FIELD_NUMBER: _ClassVar[int]
    DW_FIELD_NUMBER: _ClassVar[int]
    OP_ID_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    ZONES_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_MS_FIELD_NUMBER: _ClassVar[int]
    BUCKET_VERSION_FIELD_NUMBER: _ClassVar[int]
    DEFAULT_EXPIRES_AT_MS_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    REMOVABLE_EXPIRY_FIELD_NUMBER: _ClassVar[int]
    bucket: str
    key: bytes
    value: bytes
    context: bytes
    w: Replicas
    pw: Replicas
    dw: Replicas
    op_id: bytes
    ttl_ms: int
    zones: Replicas
    expires_at_ms: int
    bucket_version: int
    default_expires_at_ms: int
    attempt: Attempt
    removable_expiry: bool
    def __init__(self, bucket: _Optional[str] = ..., key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., context: _Optional[bytes] = ..., w: _Optional[_Union[Replicas, _Mapping]] = ..., pw: _Optional[_Union[Replicas, _Mapping]] = ..., dw: _Optional[_Union[Replicas, _Mapping]] = ..., op_id: _Optional[bytes] = ..., ttl_ms: _Optional[int] = ..., zones: _Optional[_Union[Replicas, _Mapping]] = ..., expires_at_ms: _Optional[int] = ..., bucket_version: _Optional[int] = ..., default_expires_at_ms: _Optional[int] = ..., attempt: _Optional[_Union[Attempt, _Mapping]] = ..., removable_expiry: _Optional[bool] = ...) -> None: ...

class OverwriteRequest(_message.Message):
    __slots__ = ("put", "r", "pr")
    PUT_FIELD_NUMBER: _ClassVar[int]
    R_FIELD_NUMBER: _ClassVar[int]
    PR_FIELD_NUMBER: _ClassVar[int]
    put: PutRequest
    r: Replicas
    pr: Replicas
    def __init__(self, put: _Optional[_Union[PutRequest, _Mapping]] = ..., r: _Optional[_Union[Replicas, _Mapping]] = ..., pr: _Optional[_Union[Replicas, _Mapping]] = ...) -> None: ...

class GetAndTouchRequest(_message.Message):
    __slots__ = ("get", "ttl_ms", "tolerance_ms", "w", "pw", "dw", "zones")
    GET_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    TOLERANCE_MS_FIELD_NUMBER: _ClassVar[int]
    W_FIELD_NUMBER: _ClassVar[int]
    PW_FIELD_NUMBER: _ClassVar[int]
    DW_FIELD_NUMBER: _ClassVar[int]
    ZONES_FIELD_NUMBER: _ClassVar[int]
    get: GetRequest
    ttl_ms: int
    tolerance_ms: int
    w: Replicas
    pw: Replicas
    dw: Replicas
    zones: Replicas
    def __init__(self, get: _Optional[_Union[GetRequest, _Mapping]] = ..., ttl_ms: _Optional[int] = ..., tolerance_ms: _Optional[int] = ..., w: _Optional[_Union[Replicas, _Mapping]] = ..., pw: _Optional[_Union[Replicas, _Mapping]] = ..., dw: _Optional[_Union[Replicas, _Mapping]] = ..., zones: _Optional[_Union[Replicas, _Mapping]] = ...) -> None: ...

class Attempt(_message.Message):
    __slots__ = ("retry_age_ms", "may_be_retry")
    RETRY_AGE_MS_FIELD_NUMBER: _ClassVar[int]
    MAY_BE_RETRY_FIELD_NUMBER: _ClassVar[int]
    retry_age_ms: int
    may_be_retry: bool
    def __init__(self, retry_age_ms: _Optional[int] = ..., may_be_retry: _Optional[bool] = ...) -> None: ...

class PutResponse(_message.Message):
    __slots__ = ("context", "outcome", "info")
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    INFO_FIELD_NUMBER: _ClassVar[int]
    context: bytes
    outcome: WriteOutcome
    info: ResponseInfo
    def __init__(self, context: _Optional[bytes] = ..., outcome: _Optional[_Union[WriteOutcome, _Mapping]] = ..., info: _Optional[_Union[ResponseInfo, _Mapping]] = ...) -> None: ...

class DeleteRequest(_message.Message):
    __slots__ = ("bucket", "key", "context", "force", "w", "pw", "dw", "op_id", "zones", "bucket_version", "attempt")
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    W_FIELD_NUMBER: _ClassVar[int]
    PW_FIELD_NUMBER: _ClassVar[int]
    DW_FIELD_NUMBER: _ClassVar[int]
    OP_ID_FIELD_NUMBER: _ClassVar[int]
    ZONES_FIELD_NUMBER: _ClassVar[int]
    BUCKET_VERSION_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    bucket: str
    key: bytes
    context: bytes
    force: bool
    w: Replicas
    pw: Replicas
    dw: Replicas
    op_id: bytes
    zones: Replicas
    bucket_version: int
    attempt: Attempt
    def __init__(self, bucket: _Optional[str] = ..., key: _Optional[bytes] = ..., context: _Optional[bytes] = ..., force: _Optional[bool] = ..., w: _Optional[_Union[Replicas, _Mapping]] = ..., pw: _Optional[_Union[Replicas, _Mapping]] = ..., dw: _Optional[_Union[Replicas, _Mapping]] = ..., op_id: _Optional[bytes] = ..., zones: _Optional[_Union[Replicas, _Mapping]] = ..., bucket_version: _Optional[int] = ..., attempt: _Optional[_Union[Attempt, _Mapping]] = ...) -> None: ...

class DeleteResponse(_message.Message):
    __slots__ = ("context", "outcome", "info")
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    INFO_FIELD_NUMBER: _ClassVar[int]
    context: bytes
    outcome: WriteOutcome
    info: ResponseInfo
    def __init__(self, context: _Optional[bytes] = ..., outcome: _Optional[_Union[WriteOutcome, _Mapping]] = ..., info: _Optional[_Union[ResponseInfo, _Mapping]] = ...) -> None: ...

class ResponseInfo(_message.Message):
    __slots__ = ("ring_epoch", "coordinator", "hops", "acks", "fallbacks_counted", "quorum", "fastest", "bucket_version", "fencing_token")
    RING_EPOCH_FIELD_NUMBER: _ClassVar[int]
    COORDINATOR_FIELD_NUMBER: _ClassVar[int]
    HOPS_FIELD_NUMBER: _ClassVar[int]
    ACKS_FIELD_NUMBER: _ClassVar[int]
    FALLBACKS_COUNTED_FIELD_NUMBER: _ClassVar[int]
    QUORUM_FIELD_NUMBER: _ClassVar[int]
    FASTEST_FIELD_NUMBER: _ClassVar[int]
    BUCKET_VERSION_FIELD_NUMBER: _ClassVar[int]
    FENCING_TOKEN_FIELD_NUMBER: _ClassVar[int]
    ring_epoch: int
    coordinator: str
    hops: int
    acks: int
    fallbacks_counted: int
    quorum: EffectiveQuorum
    fastest: str
    bucket_version: int
    fencing_token: int
    def __init__(self, ring_epoch: _Optional[int] = ..., coordinator: _Optional[str] = ..., hops: _Optional[int] = ..., acks: _Optional[int] = ..., fallbacks_counted: _Optional[int] = ..., quorum: _Optional[_Union[EffectiveQuorum, _Mapping]] = ..., fastest: _Optional[str] = ..., bucket_version: _Optional[int] = ..., fencing_token: _Optional[int] = ...) -> None: ...

class EffectiveQuorum(_message.Message):
    __slots__ = ("replicas", "r", "w", "pr", "pw", "dw", "zones")
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    R_FIELD_NUMBER: _ClassVar[int]
    W_FIELD_NUMBER: _ClassVar[int]
    PR_FIELD_NUMBER: _ClassVar[int]
    PW_FIELD_NUMBER: _ClassVar[int]
    DW_FIELD_NUMBER: _ClassVar[int]
    ZONES_FIELD_NUMBER: _ClassVar[int]
    replicas: int
    r: int
    w: int
    pr: int
    pw: int
    dw: int
    zones: int
    def __init__(self, replicas: _Optional[int] = ..., r: _Optional[int] = ..., w: _Optional[int] = ..., pr: _Optional[int] = ..., pw: _Optional[int] = ..., dw: _Optional[int] = ..., zones: _Optional[int] = ...) -> None: ...

class WriteOutcome(_message.Message):
    __slots__ = ("state", "acks", "primaries", "durable", "fallbacks_counted", "zones")
    class State(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        STATE_UNSPECIFIED: _ClassVar[WriteOutcome.State]
        STATE_APPLIED: _ClassVar[WriteOutcome.State]
        STATE_PARTIAL: _ClassVar[WriteOutcome.State]
        STATE_NOT_APPLIED: _ClassVar[WriteOutcome.State]
        STATE_UNKNOWN: _ClassVar[WriteOutcome.State]
    STATE_UNSPECIFIED: WriteOutcome.State
    STATE_APPLIED: WriteOutcome.State
    STATE_PARTIAL: WriteOutcome.State
    STATE_NOT_APPLIED: WriteOutcome.State
    STATE_UNKNOWN: WriteOutcome.State
    STATE_FIELD_NUMBER: _ClassVar[int]
    ACKS_FIELD_NUMBER: _ClassVar[int]
    PRIMARIES_FIELD_NUMBER: _ClassVar[int]
    DURABLE_FIELD_NUMBER: _ClassVar[int]
    FALLBACKS_COUNTED_FIELD_NUMBER: _ClassVar[int]
    ZONES_FIELD_NUMBER: _ClassVar[int]
    state: WriteOutcome.State
    acks: int
    primaries: int
    durable: int
    fallbacks_counted: int
    zones: int
    def __init__(self, state: _Optional[_Union[WriteOutcome.State, str]] = ..., acks: _Optional[int] = ..., primaries: _Optional[int] = ..., durable: _Optional[int] = ..., fallbacks_counted: _Optional[int] = ..., zones: _Optional[int] = ...) -> None: ...

class NotFound(_message.Message):
    __slots__ = ("context", "info")
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    INFO_FIELD_NUMBER: _ClassVar[int]
    context: bytes
    info: ResponseInfo
    def __init__(self, context: _Optional[bytes] = ..., info: _Optional[_Union[ResponseInfo, _Mapping]] = ...) -> None: ...

class BatchGetRequest(_message.Message):
    __slots__ = ("requests",)
    REQUESTS_FIELD_NUMBER: _ClassVar[int]
    requests: _containers.RepeatedCompositeFieldContainer[GetRequest]
    def __init__(self, requests: _Optional[_Iterable[_Union[GetRequest, _Mapping]]] = ...) -> None: ...

class BatchGetResponse(_message.Message):
    __slots__ = ("results",)
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[GetResult]
    def __init__(self, results: _Optional[_Iterable[_Union[GetResult, _Mapping]]] = ...) -> None: ...

class GetResult(_message.Message):
    __slots__ = ("response", "error")
    RESPONSE_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    response: GetResponse
    error: Error
    def __init__(self, response: _Optional[_Union[GetResponse, _Mapping]] = ..., error: _Optional[_Union[Error, _Mapping]] = ...) -> None: ...

class BatchPutRequest(_message.Message):
    __slots__ = ("requests",)
    REQUESTS_FIELD_NUMBER: _ClassVar[int]
    requests: _containers.RepeatedCompositeFieldContainer[PutRequest]
    def __init__(self, requests: _Optional[_Iterable[_Union[PutRequest, _Mapping]]] = ...) -> None: ...

class BatchPutResponse(_message.Message):
    __slots__ = ("results",)
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[PutResult]
    def __init__(self, results: _Optional[_Iterable[_Union[PutResult, _Mapping]]] = ...) -> None: ...

class PutResult(_message.Message):
    __slots__ = ("response", "error")
    RESPONSE_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    response: PutResponse
    error: Error
    def __init__(self, response: _Optional[_Union[PutResponse, _Mapping]] = ..., error: _Optional[_Union[Error, _Mapping]] = ...) -> None: ...

class Error(_message.Message):
    __slots__ = ("code", "message", "reason", "not_found", "outcome")
    CODE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    NOT_FOUND_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    code: int
    message: str
    reason: str
    not_found: NotFound
    outcome: WriteOutcome
    def __init__(self, code: _Optional[int] = ..., message: _Optional[str] = ..., reason: _Optional[str] = ..., not_found: _Optional[_Union[NotFound, _Mapping]] = ..., outcome: _Optional[_Union[WriteOutcome, _Mapping]] = ...) -> None: ...

class ListKeysRequest(_message.Message):
    __slots__ = ("bucket", "prefix", "page_token", "page_size", "limit", "with_contexts")
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    WITH_CONTEXTS_FIELD_NUMBER: _ClassVar[int]
    bucket: str
    prefix: bytes
    page_token: bytes
    page_size: int
    limit: int
    with_contexts: bool
    def __init__(self, bucket: _Optional[str] = ..., prefix: _Optional[bytes] = ..., page_token: _Optional[bytes] = ..., page_size: _Optional[int] = ..., limit: _Optional[int] = ..., with_contexts: _Optional[bool] = ...) -> None: ...

class ListKeysResponse(_message.Message):
    __slots__ = ("keys", "next_page_token", "contexts")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    CONTEXTS_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    next_page_token: bytes
    contexts: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, keys: _Optional[_Iterable[bytes]] = ..., next_page_token: _Optional[bytes] = ..., contexts: _Optional[_Iterable[bytes]] = ...) -> None: ...

class GetRingRequest(_message.Message):
    __slots__ = ("known_epoch", "with_primaries")
    KNOWN_EPOCH_FIELD_NUMBER: _ClassVar[int]
    WITH_PRIMARIES_FIELD_NUMBER: _ClassVar[int]
    known_epoch: int
    with_primaries: bool
    def __init__(self, known_epoch: _Optional[int] = ..., with_primaries: _Optional[bool] = ...) -> None: ...

class GetRingResponse(_message.Message):
    __slots__ = ("epoch", "ring", "member_id", "cluster_id", "primaries")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    RING_FIELD_NUMBER: _ClassVar[int]
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    PRIMARIES_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    ring: Ring
    member_id: str
    cluster_id: bytes
    primaries: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, epoch: _Optional[int] = ..., ring: _Optional[_Union[Ring, _Mapping]] = ..., member_id: _Optional[str] = ..., cluster_id: _Optional[bytes] = ..., primaries: _Optional[_Iterable[int]] = ...) -> None: ...

class Ring(_message.Message):
    __slots__ = ("cluster_id", "epoch", "hash", "factor", "members", "owners")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    HASH_FIELD_NUMBER: _ClassVar[int]
    FACTOR_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    OWNERS_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    epoch: int
    hash: int
    factor: int
    members: _containers.RepeatedCompositeFieldContainer[RingMember]
    owners: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, cluster_id: _Optional[bytes] = ..., epoch: _Optional[int] = ..., hash: _Optional[int] = ..., factor: _Optional[int] = ..., members: _Optional[_Iterable[_Union[RingMember, _Mapping]]] = ..., owners: _Optional[_Iterable[int]] = ...) -> None: ...

class RingMember(_message.Message):
    __slots__ = ("member_id", "zone", "weight", "client_address", "ip_address")
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    IP_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    member_id: str
    zone: str
    weight: int
    client_address: str
    ip_address: str
    def __init__(self, member_id: _Optional[str] = ..., zone: _Optional[str] = ..., weight: _Optional[int] = ..., client_address: _Optional[str] = ..., ip_address: _Optional[str] = ...) -> None: ...

class UpdateRequest(_message.Message):
    __slots__ = ("bucket", "key", "increment", "set", "flag", "register", "map", "context", "op_id", "w", "pw", "dw", "zones", "bucket_version", "expires_at_ms", "return_value", "ttl_ms", "initial_ttl_ms", "keep_expiry", "attempt", "removable_expiry", "must_expire")
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    INCREMENT_FIELD_NUMBER: _ClassVar[int]
    SET_FIELD_NUMBER: _ClassVar[int]
    FLAG_FIELD_NUMBER: _ClassVar[int]
    REGISTER_FIELD_NUMBER: _ClassVar[int]
    MAP_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    OP_ID_FIELD_NUMBER: _ClassVar[int]
    W_FIELD_NUMBER: _ClassVar[int]
    PW_FIELD_NUMBER: _ClassVar[int]
    DW_FIELD_NUMBER: _ClassVar[int]
    ZONES_FIELD_NUMBER: _ClassVar[int]
    BUCKET_VERSION_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_MS_FIELD_NUMBER: _ClassVar[int]
    RETURN_VALUE_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    INITIAL_TTL_MS_FIELD_NUMBER: _ClassVar[int]
    KEEP_EXPIRY_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    REMOVABLE_EXPIRY_FIELD_NUMBER: _ClassVar[int]
    MUST_EXPIRE_FIELD_NUMBER: _ClassVar[int]
    bucket: str
    key: bytes
    increment: int
    set: SetUpdate
    flag: bool
    register: bytes
    map: MapUpdate
    context: bytes
    op_id: bytes
    w: Replicas
    pw: Replicas
    dw: Replicas
    zones: Replicas
    bucket_version: int
    expires_at_ms: int
    return_value: bool
    ttl_ms: int
    initial_ttl_ms: int
    keep_expiry: bool
    attempt: Attempt
    removable_expiry: bool
    must_expire: bool
    def __init__(self, bucket: _Optional[str] = ..., key: _Optional[bytes] = ..., increment: _Optional[int] = ..., set: _Optional[_Union[SetUpdate, _Mapping]] = ..., flag: _Optional[bool] = ..., register: _Optional[bytes] = ..., map: _Optional[_Union[MapUpdate, _Mapping]] = ..., context: _Optional[bytes] = ..., op_id: _Optional[bytes] = ..., w: _Optional[_Union[Replicas, _Mapping]] = ..., pw: _Optional[_Union[Replicas, _Mapping]] = ..., dw: _Optional[_Union[Replicas, _Mapping]] = ..., zones: _Optional[_Union[Replicas, _Mapping]] = ..., bucket_version: _Optional[int] = ..., expires_at_ms: _Optional[int] = ..., return_value: _Optional[bool] = ..., ttl_ms: _Optional[int] = ..., initial_ttl_ms: _Optional[int] = ..., keep_expiry: _Optional[bool] = ..., attempt: _Optional[_Union[Attempt, _Mapping]] = ..., removable_expiry: _Optional[bool] = ..., must_expire: _Optional[bool] = ...) -> None: ...

class SetUpdate(_message.Message):
    __slots__ = ("add", "remove")
    ADD_FIELD_NUMBER: _ClassVar[int]
    REMOVE_FIELD_NUMBER: _ClassVar[int]
    add: _containers.RepeatedScalarFieldContainer[bytes]
    remove: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, add: _Optional[_Iterable[bytes]] = ..., remove: _Optional[_Iterable[bytes]] = ...) -> None: ...

class MapUpdate(_message.Message):
    __slots__ = ("fields",)
    FIELDS_FIELD_NUMBER: _ClassVar[int]
    fields: _containers.RepeatedCompositeFieldContainer[FieldUpdate]
    def __init__(self, fields: _Optional[_Iterable[_Union[FieldUpdate, _Mapping]]] = ...) -> None: ...

class FieldUpdate(_message.Message):
    __slots__ = ("name", "increment", "set", "flag", "register", "remove")
    NAME_FIELD_NUMBER: _ClassVar[int]
    INCREMENT_FIELD_NUMBER: _ClassVar[int]
    SET_FIELD_NUMBER: _ClassVar[int]
    FLAG_FIELD_NUMBER: _ClassVar[int]
    REGISTER_FIELD_NUMBER: _ClassVar[int]
    REMOVE_FIELD_NUMBER: _ClassVar[int]
    name: bytes
    increment: int
    set: SetUpdate
    flag: bool
    register: bytes
    remove: bool
    def __init__(self, name: _Optional[bytes] = ..., increment: _Optional[int] = ..., set: _Optional[_Union[SetUpdate, _Mapping]] = ..., flag: _Optional[bool] = ..., register: _Optional[bytes] = ..., remove: _Optional[bool] = ...) -> None: ...

class UpdateResponse(_message.Message):
    __slots__ = ("context", "outcome", "info", "typed", "expires_in_ms")
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    INFO_FIELD_NUMBER: _ClassVar[int]
    TYPED_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_IN_MS_FIELD_NUMBER: _ClassVar[int]
    context: bytes
    outcome: WriteOutcome
    info: ResponseInfo
    typed: TypedValue
    expires_in_ms: int
    def __init__(self, context: _Optional[bytes] = ..., outcome: _Optional[_Union[WriteOutcome, _Mapping]] = ..., info: _Optional[_Union[ResponseInfo, _Mapping]] = ..., typed: _Optional[_Union[TypedValue, _Mapping]] = ..., expires_in_ms: _Optional[int] = ...) -> None: ...

class PutIfRequest(_message.Message):
    __slots__ = ("put",)
    PUT_FIELD_NUMBER: _ClassVar[int]
    put: PutRequest
    def __init__(self, put: _Optional[_Union[PutRequest, _Mapping]] = ...) -> None: ...

class PutIfResponse(_message.Message):
    __slots__ = ("written", "there")
    WRITTEN_FIELD_NUMBER: _ClassVar[int]
    THERE_FIELD_NUMBER: _ClassVar[int]
    written: PutResponse
    there: GetResponse
    def __init__(self, written: _Optional[_Union[PutResponse, _Mapping]] = ..., there: _Optional[_Union[GetResponse, _Mapping]] = ...) -> None: ...

class UpdateIfRequest(_message.Message):
    __slots__ = ("update",)
    UPDATE_FIELD_NUMBER: _ClassVar[int]
    update: UpdateRequest
    def __init__(self, update: _Optional[_Union[UpdateRequest, _Mapping]] = ...) -> None: ...

class UpdateIfResponse(_message.Message):
    __slots__ = ("written", "there")
    WRITTEN_FIELD_NUMBER: _ClassVar[int]
    THERE_FIELD_NUMBER: _ClassVar[int]
    written: UpdateResponse
    there: GetResponse
    def __init__(self, written: _Optional[_Union[UpdateResponse, _Mapping]] = ..., there: _Optional[_Union[GetResponse, _Mapping]] = ...) -> None: ...

class DeleteIfRequest(_message.Message):
    __slots__ = ("delete",)
    DELETE_FIELD_NUMBER: _ClassVar[int]
    delete: DeleteRequest
    def __init__(self, delete: _Optional[_Union[DeleteRequest, _Mapping]] = ...) -> None: ...

class DeleteIfResponse(_message.Message):
    __slots__ = ("written", "there")
    WRITTEN_FIELD_NUMBER: _ClassVar[int]
    THERE_FIELD_NUMBER: _ClassVar[int]
    written: DeleteResponse
    there: GetResponse
    def __init__(self, written: _Optional[_Union[DeleteResponse, _Mapping]] = ..., there: _Optional[_Union[GetResponse, _Mapping]] = ...) -> None: ...

class EnsureBucketRequest(_message.Message):
    __slots__ = ("bucket", "conflict", "ttl_ms")
    class Conflict(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        CONFLICT_UNSPECIFIED: _ClassVar[EnsureBucketRequest.Conflict]
        CONFLICT_SIBLINGS: _ClassVar[EnsureBucketRequest.Conflict]
        CONFLICT_LWW: _ClassVar[EnsureBucketRequest.Conflict]
        CONFLICT_COUNTER: _ClassVar[EnsureBucketRequest.Conflict]
        CONFLICT_SET: _ClassVar[EnsureBucketRequest.Conflict]
        CONFLICT_MAP: _ClassVar[EnsureBucketRequest.Conflict]
        CONFLICT_FLAG: _ClassVar[EnsureBucketRequest.Conflict]
        CONFLICT_REGISTER: _ClassVar[EnsureBucketRequest.Conflict]
    CONFLICT_UNSPECIFIED: EnsureBucketRequest.Conflict
    CONFLICT_SIBLINGS: EnsureBucketRequest.Conflict
    CONFLICT_LWW: EnsureBucketRequest.Conflict
    CONFLICT_COUNTER: EnsureBucketRequest.Conflict
    CONFLICT_SET: EnsureBucketRequest.Conflict
    CONFLICT_MAP: EnsureBucketRequest.Conflict
    CONFLICT_FLAG: EnsureBucketRequest.Conflict
    CONFLICT_REGISTER: EnsureBucketRequest.Conflict
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    CONFLICT_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    bucket: str
    conflict: EnsureBucketRequest.Conflict
    ttl_ms: int
    def __init__(self, bucket: _Optional[str] = ..., conflict: _Optional[_Union[EnsureBucketRequest.Conflict, str]] = ..., ttl_ms: _Optional[int] = ...) -> None: ...

class EnsureBucketResponse(_message.Message):
    __slots__ = ("ttl_ms",)
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    ttl_ms: int
    def __init__(self, ttl_ms: _Optional[int] = ...) -> None: ...

class WatchRequest(_message.Message):
    __slots__ = ("bucket", "key", "prefix", "reply_bytes_max", "resume")
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    REPLY_BYTES_MAX_FIELD_NUMBER: _ClassVar[int]
    RESUME_FIELD_NUMBER: _ClassVar[int]
    bucket: str
    key: bytes
    prefix: bytes
    reply_bytes_max: int
    resume: bool
    def __init__(self, bucket: _Optional[str] = ..., key: _Optional[bytes] = ..., prefix: _Optional[bytes] = ..., reply_bytes_max: _Optional[int] = ..., resume: _Optional[bool] = ...) -> None: ...

class WatchEvent(_message.Message):
    __slots__ = ("ready", "changed", "alive")
    READY_FIELD_NUMBER: _ClassVar[int]
    CHANGED_FIELD_NUMBER: _ClassVar[int]
    ALIVE_FIELD_NUMBER: _ClassVar[int]
    ready: Ready
    changed: Changed
    alive: Alive
    def __init__(self, ready: _Optional[_Union[Ready, _Mapping]] = ..., changed: _Optional[_Union[Changed, _Mapping]] = ..., alive: _Optional[_Union[Alive, _Mapping]] = ...) -> None: ...

class Ready(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Changed(_message.Message):
    __slots__ = ("key", "found", "digest")
    KEY_FIELD_NUMBER: _ClassVar[int]
    FOUND_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    found: GetResponse
    digest: int
    def __init__(self, key: _Optional[bytes] = ..., found: _Optional[_Union[GetResponse, _Mapping]] = ..., digest: _Optional[int] = ...) -> None: ...

class Alive(_message.Message):
    __slots__ = ("followed", "replicas")
    FOLLOWED_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    followed: int
    replicas: int
    def __init__(self, followed: _Optional[int] = ..., replicas: _Optional[int] = ...) -> None: ...

class TypedValue(_message.Message):
    __slots__ = ("counter", "set", "flag", "register", "map")
    COUNTER_FIELD_NUMBER: _ClassVar[int]
    SET_FIELD_NUMBER: _ClassVar[int]
    FLAG_FIELD_NUMBER: _ClassVar[int]
    REGISTER_FIELD_NUMBER: _ClassVar[int]
    MAP_FIELD_NUMBER: _ClassVar[int]
    counter: int
    set: SetValue
    flag: bool
    register: RegisterValue
    map: MapValue
    def __init__(self, counter: _Optional[int] = ..., set: _Optional[_Union[SetValue, _Mapping]] = ..., flag: _Optional[bool] = ..., register: _Optional[_Union[RegisterValue, _Mapping]] = ..., map: _Optional[_Union[MapValue, _Mapping]] = ...) -> None: ...

class SetValue(_message.Message):
    __slots__ = ("members",)
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    members: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, members: _Optional[_Iterable[bytes]] = ...) -> None: ...

class RegisterValue(_message.Message):
    __slots__ = ("value",)
    VALUE_FIELD_NUMBER: _ClassVar[int]
    value: bytes
    def __init__(self, value: _Optional[bytes] = ...) -> None: ...

class MapValue(_message.Message):
    __slots__ = ("fields",)
    FIELDS_FIELD_NUMBER: _ClassVar[int]
    fields: _containers.RepeatedCompositeFieldContainer[MapField]
    def __init__(self, fields: _Optional[_Iterable[_Union[MapField, _Mapping]]] = ...) -> None: ...

class MapField(_message.Message):
    __slots__ = ("name", "value")
    NAME_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    name: bytes
    value: TypedValue
    def __init__(self, name: _Optional[bytes] = ..., value: _Optional[_Union[TypedValue, _Mapping]] = ...) -> None: ...

class ReplicaGetRequest(_message.Message):
    __slots__ = ("bucket", "key", "ring_epoch", "member_id", "bucket_version")
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    RING_EPOCH_FIELD_NUMBER: _ClassVar[int]
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    BUCKET_VERSION_FIELD_NUMBER: _ClassVar[int]
    bucket: str
    key: bytes
    ring_epoch: int
    member_id: str
    bucket_version: int
    def __init__(self, bucket: _Optional[str] = ..., key: _Optional[bytes] = ..., ring_epoch: _Optional[int] = ..., member_id: _Optional[str] = ..., bucket_version: _Optional[int] = ...) -> None: ...

class ReplicaGetResponse(_message.Message):
    __slots__ = ("state", "suspect", "ring_epoch", "primary", "rules")
    STATE_FIELD_NUMBER: _ClassVar[int]
    SUSPECT_FIELD_NUMBER: _ClassVar[int]
    RING_EPOCH_FIELD_NUMBER: _ClassVar[int]
    PRIMARY_FIELD_NUMBER: _ClassVar[int]
    RULES_FIELD_NUMBER: _ClassVar[int]
    state: bytes
    suspect: bool
    ring_epoch: int
    primary: bool
    rules: ReadRules
    def __init__(self, state: _Optional[bytes] = ..., suspect: _Optional[bool] = ..., ring_epoch: _Optional[int] = ..., primary: _Optional[bool] = ..., rules: _Optional[_Union[ReadRules, _Mapping]] = ...) -> None: ...

class ReadRules(_message.Message):
    __slots__ = ("quorum", "last_write_wins", "nodes_only", "version")
    QUORUM_FIELD_NUMBER: _ClassVar[int]
    LAST_WRITE_WINS_FIELD_NUMBER: _ClassVar[int]
    NODES_ONLY_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    quorum: EffectiveQuorum
    last_write_wins: bool
    nodes_only: bool
    version: int
    def __init__(self, quorum: _Optional[_Union[EffectiveQuorum, _Mapping]] = ..., last_write_wins: _Optional[bool] = ..., nodes_only: _Optional[bool] = ..., version: _Optional[int] = ...) -> None: ...

class BucketCount(_message.Message):
    __slots__ = ("name", "keys", "deleted", "bytes")
    NAME_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    name: str
    keys: int
    deleted: int
    bytes: int
    def __init__(self, name: _Optional[str] = ..., keys: _Optional[int] = ..., deleted: _Optional[int] = ..., bytes: _Optional[int] = ...) -> None: ...

class LocatedCopy(_message.Message):
    __slots__ = ("member_id", "role", "hint_for", "digest", "siblings", "deleted")
    class Role(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        ROLE_UNSPECIFIED: _ClassVar[LocatedCopy.Role]
        ROLE_PRIMARY: _ClassVar[LocatedCopy.Role]
        ROLE_HINT: _ClassVar[LocatedCopy.Role]
        ROLE_STRAY: _ClassVar[LocatedCopy.Role]
    ROLE_UNSPECIFIED: LocatedCopy.Role
    ROLE_PRIMARY: LocatedCopy.Role
    ROLE_HINT: LocatedCopy.Role
    ROLE_STRAY: LocatedCopy.Role
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    HINT_FOR_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    SIBLINGS_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    member_id: str
    role: LocatedCopy.Role
    hint_for: str
    digest: int
    siblings: int
    deleted: bool
    def __init__(self, member_id: _Optional[str] = ..., role: _Optional[_Union[LocatedCopy.Role, str]] = ..., hint_for: _Optional[str] = ..., digest: _Optional[int] = ..., siblings: _Optional[int] = ..., deleted: _Optional[bool] = ...) -> None: ...
