from quipu.v1 import access_pb2 as _access_pb2
from quipu.v1 import error_pb2 as _error_pb2
from quipu.v1 import log_pb2 as _log_pb2
from quipu.v1 import record_pb2 as _record_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class GroupMode(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    GROUP_MODE_UNSPECIFIED: _ClassVar[GroupMode]
    GROUP_MODE_ORDERED: _ClassVar[GroupMode]
    GROUP_MODE_QUEUE: _ClassVar[GroupMode]
    GROUP_MODE_KEYED_QUEUE: _ClassVar[GroupMode]
    GROUP_MODE_CLASSIC: _ClassVar[GroupMode]
    GROUP_MODE_LINK: _ClassVar[GroupMode]

class TraceKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    TRACE_KIND_UNSPECIFIED: _ClassVar[TraceKind]
    TRACE_KIND_STORED: _ClassVar[TraceKind]
    TRACE_KIND_FILTERED_OUT: _ClassVar[TraceKind]
    TRACE_KIND_EXPIRED: _ClassVar[TraceKind]
    TRACE_KIND_FINISHED: _ClassVar[TraceKind]
    TRACE_KIND_FAILED: _ClassVar[TraceKind]
    TRACE_KIND_REJECTED: _ClassVar[TraceKind]
    TRACE_KIND_POSTPONED: _ClassVar[TraceKind]
    TRACE_KIND_REDRIVEN: _ClassVar[TraceKind]
    TRACE_KIND_COMMITTED: _ClassVar[TraceKind]
    TRACE_KIND_SKIPPED: _ClassVar[TraceKind]
    TRACE_KIND_REWOUND: _ClassVar[TraceKind]
    TRACE_KIND_ABORTED: _ClassVar[TraceKind]

class RecordState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    RECORD_STATE_UNSPECIFIED: _ClassVar[RecordState]
    RECORD_STATE_WAITING: _ClassVar[RecordState]
    RECORD_STATE_DELAYED: _ClassVar[RecordState]
    RECORD_STATE_LEASED: _ClassVar[RecordState]
    RECORD_STATE_RETRYING: _ClassVar[RecordState]
    RECORD_STATE_DEAD_LETTER: _ClassVar[RecordState]
    RECORD_STATE_DONE: _ClassVar[RecordState]
    RECORD_STATE_NOT_MATCHING: _ClassVar[RecordState]
    RECORD_STATE_UNSUBSCRIBED: _ClassVar[RecordState]
GROUP_MODE_UNSPECIFIED: GroupMode
GROUP_MODE_ORDERED: GroupMode
GROUP_MODE_QUEUE: GroupMode
GROUP_MODE_KEYED_QUEUE: GroupMode
GROUP_MODE_CLASSIC: GroupMode
GROUP_MODE_LINK: GroupMode
TRACE_KIND_UNSPECIFIED: TraceKind
TRACE_KIND_STORED: TraceKind
TRACE_KIND_FILTERED_OUT: TraceKind
TRACE_KIND_EXPIRED: TraceKind
TRACE_KIND_FINISHED: TraceKind
TRACE_KIND_FAILED: TraceKind
TRACE_KIND_REJECTED: TraceKind
TRACE_KIND_POSTPONED: TraceKind
TRACE_KIND_REDRIVEN: TraceKind
TRACE_KIND_COMMITTED: TraceKind
TRACE_KIND_SKIPPED: TraceKind
TRACE_KIND_REWOUND: TraceKind
TRACE_KIND_ABORTED: TraceKind
RECORD_STATE_UNSPECIFIED: RecordState
RECORD_STATE_WAITING: RecordState
RECORD_STATE_DELAYED: RecordState
RECORD_STATE_LEASED: RecordState
RECORD_STATE_RETRYING: RecordState
RECORD_STATE_DEAD_LETTER: RecordState
RECORD_STATE_DONE: RecordState
RECORD_STATE_NOT_MATCHING: RecordState
RECORD_STATE_UNSUBSCRIBED: RecordState

class TopicPartitions(_message.Message):
    __slots__ = ("topic", "partitions")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partitions: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, topic: _Optional[str] = ..., partitions: _Optional[_Iterable[int]] = ...) -> None: ...

class CreateGroupRequest(_message.Message):
    __slots__ = ("name", "mode", "topics", "start", "session_timeout_ms", "idle_expiry_ms", "validate_only", "max_attempts", "filter", "ttl_ms", "breaker_failures", "webhook", "returned_first", "max_length", "dead_letter_route", "own_topic")
    NAME_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    SESSION_TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    IDLE_EXPIRY_MS_FIELD_NUMBER: _ClassVar[int]
    VALIDATE_ONLY_FIELD_NUMBER: _ClassVar[int]
    MAX_ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
    FILTER_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    BREAKER_FAILURES_FIELD_NUMBER: _ClassVar[int]
    WEBHOOK_FIELD_NUMBER: _ClassVar[int]
    RETURNED_FIRST_FIELD_NUMBER: _ClassVar[int]
    MAX_LENGTH_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTER_ROUTE_FIELD_NUMBER: _ClassVar[int]
    OWN_TOPIC_FIELD_NUMBER: _ClassVar[int]
    name: str
    mode: GroupMode
    topics: _containers.RepeatedScalarFieldContainer[str]
    start: _log_pb2.OffsetSpec
    session_timeout_ms: int
    idle_expiry_ms: int
    validate_only: bool
    max_attempts: int
    filter: str
    ttl_ms: int
    breaker_failures: int
    webhook: Webhook
    returned_first: bool
    max_length: MaxLength
    dead_letter_route: DeadLetterRoute
    own_topic: OwnTopic
    def __init__(self, name: _Optional[str] = ..., mode: _Optional[_Union[GroupMode, str]] = ..., topics: _Optional[_Iterable[str]] = ..., start: _Optional[_Union[_log_pb2.OffsetSpec, _Mapping]] = ..., session_timeout_ms: _Optional[int] = ..., idle_expiry_ms: _Optional[int] = ..., validate_only: _Optional[bool] = ..., max_attempts: _Optional[int] = ..., filter: _Optional[str] = ..., ttl_ms: _Optional[int] = ..., breaker_failures: _Optional[int] = ..., webhook: _Optional[_Union[Webhook, _Mapping]] = ..., returned_first: _Optional[bool] = ..., max_length: _Optional[_Union[MaxLength, _Mapping]] = ..., dead_letter_route: _Optional[_Union[DeadLetterRoute, _Mapping]] = ..., own_topic: _Optional[_Union[OwnTopic, _Mapping]] = ...) -> None: ...

class OwnTopic(_message.Message):
    __slots__ = ("partition_count", "config")
    class ConfigEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    PARTITION_COUNT_FIELD_NUMBER: _ClassVar[int]
    CONFIG_FIELD_NUMBER: _ClassVar[int]
    partition_count: int
    config: _containers.ScalarMap[str, str]
    def __init__(self, partition_count: _Optional[int] = ..., config: _Optional[_Mapping[str, str]] = ...) -> None: ...

class MaxLength(_message.Message):
    __slots__ = ("records", "reject_new")
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    REJECT_NEW_FIELD_NUMBER: _ClassVar[int]
    records: int
    reject_new: bool
    def __init__(self, records: _Optional[int] = ..., reject_new: _Optional[bool] = ...) -> None: ...

class DeadLetterRoute(_message.Message):
    __slots__ = ("exchange", "routing_key")
    EXCHANGE_FIELD_NUMBER: _ClassVar[int]
    ROUTING_KEY_FIELD_NUMBER: _ClassVar[int]
    exchange: str
    routing_key: str
    def __init__(self, exchange: _Optional[str] = ..., routing_key: _Optional[str] = ...) -> None: ...

class Declaration(_message.Message):
    __slots__ = ("virtual_host", "name", "exclusive", "auto_delete", "arguments", "transient")
    class ArgumentsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    VIRTUAL_HOST_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    EXCLUSIVE_FIELD_NUMBER: _ClassVar[int]
    AUTO_DELETE_FIELD_NUMBER: _ClassVar[int]
    ARGUMENTS_FIELD_NUMBER: _ClassVar[int]
    TRANSIENT_FIELD_NUMBER: _ClassVar[int]
    virtual_host: str
    name: str
    exclusive: bool
    auto_delete: bool
    arguments: _containers.ScalarMap[str, str]
    transient: bool
    def __init__(self, virtual_host: _Optional[str] = ..., name: _Optional[str] = ..., exclusive: _Optional[bool] = ..., auto_delete: _Optional[bool] = ..., arguments: _Optional[_Mapping[str, str]] = ..., transient: _Optional[bool] = ...) -> None: ...

class Webhook(_message.Message):
    __slots__ = ("url", "secrets", "concurrency", "timeout_ms")
    URL_FIELD_NUMBER: _ClassVar[int]
    SECRETS_FIELD_NUMBER: _ClassVar[int]
    CONCURRENCY_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    url: str
    secrets: _containers.RepeatedScalarFieldContainer[str]
    concurrency: int
    timeout_ms: int
    def __init__(self, url: _Optional[str] = ..., secrets: _Optional[_Iterable[str]] = ..., concurrency: _Optional[int] = ..., timeout_ms: _Optional[int] = ...) -> None: ...

class WebhookSummary(_message.Message):
    __slots__ = ("host", "secret_count", "concurrency", "timeout_ms")
    HOST_FIELD_NUMBER: _ClassVar[int]
    SECRET_COUNT_FIELD_NUMBER: _ClassVar[int]
    CONCURRENCY_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    host: str
    secret_count: int
    concurrency: int
    timeout_ms: int
    def __init__(self, host: _Optional[str] = ..., secret_count: _Optional[int] = ..., concurrency: _Optional[int] = ..., timeout_ms: _Optional[int] = ...) -> None: ...

class Subscription(_message.Message):
    __slots__ = ("topic", "filter", "config", "ending")
    class ConfigEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    FILTER_FIELD_NUMBER: _ClassVar[int]
    CONFIG_FIELD_NUMBER: _ClassVar[int]
    ENDING_FIELD_NUMBER: _ClassVar[int]
    topic: str
    filter: str
    config: _containers.ScalarMap[str, str]
    ending: bool
    def __init__(self, topic: _Optional[str] = ..., filter: _Optional[str] = ..., config: _Optional[_Mapping[str, str]] = ..., ending: _Optional[bool] = ...) -> None: ...

class CreateGroupResponse(_message.Message):
    __slots__ = ("group",)
    GROUP_FIELD_NUMBER: _ClassVar[int]
    group: Group
    def __init__(self, group: _Optional[_Union[Group, _Mapping]] = ...) -> None: ...

class Group(_message.Message):
    __slots__ = ("name", "id", "mode", "topics", "start", "session_timeout_ms", "idle_expiry_ms", "generation", "members", "partitions", "max_attempts", "paused", "subscriptions", "ttl_ms", "breaker_failures", "webhook", "returned_first", "max_length", "dead_letter_route", "declaration", "own_topics", "processing_timeout_ms")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    SESSION_TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    IDLE_EXPIRY_MS_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    MAX_ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
    PAUSED_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTIONS_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    BREAKER_FAILURES_FIELD_NUMBER: _ClassVar[int]
    WEBHOOK_FIELD_NUMBER: _ClassVar[int]
    RETURNED_FIRST_FIELD_NUMBER: _ClassVar[int]
    MAX_LENGTH_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTER_ROUTE_FIELD_NUMBER: _ClassVar[int]
    DECLARATION_FIELD_NUMBER: _ClassVar[int]
    OWN_TOPICS_FIELD_NUMBER: _ClassVar[int]
    PROCESSING_TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    name: str
    id: str
    mode: GroupMode
    topics: _containers.RepeatedScalarFieldContainer[str]
    start: _log_pb2.OffsetSpec
    session_timeout_ms: int
    idle_expiry_ms: int
    generation: int
    members: _containers.RepeatedCompositeFieldContainer[GroupMember]
    partitions: _containers.RepeatedCompositeFieldContainer[GroupPartition]
    max_attempts: int
    paused: bool
    subscriptions: _containers.RepeatedCompositeFieldContainer[Subscription]
    ttl_ms: int
    breaker_failures: int
    webhook: WebhookSummary
    returned_first: bool
    max_length: MaxLength
    dead_letter_route: DeadLetterRoute
    declaration: Declaration
    own_topics: _containers.RepeatedScalarFieldContainer[str]
    processing_timeout_ms: int
    def __init__(self, name: _Optional[str] = ..., id: _Optional[str] = ..., mode: _Optional[_Union[GroupMode, str]] = ..., topics: _Optional[_Iterable[str]] = ..., start: _Optional[_Union[_log_pb2.OffsetSpec, _Mapping]] = ..., session_timeout_ms: _Optional[int] = ..., idle_expiry_ms: _Optional[int] = ..., generation: _Optional[int] = ..., members: _Optional[_Iterable[_Union[GroupMember, _Mapping]]] = ..., partitions: _Optional[_Iterable[_Union[GroupPartition, _Mapping]]] = ..., max_attempts: _Optional[int] = ..., paused: _Optional[bool] = ..., subscriptions: _Optional[_Iterable[_Union[Subscription, _Mapping]]] = ..., ttl_ms: _Optional[int] = ..., breaker_failures: _Optional[int] = ..., webhook: _Optional[_Union[WebhookSummary, _Mapping]] = ..., returned_first: _Optional[bool] = ..., max_length: _Optional[_Union[MaxLength, _Mapping]] = ..., dead_letter_route: _Optional[_Union[DeadLetterRoute, _Mapping]] = ..., declaration: _Optional[_Union[Declaration, _Mapping]] = ..., own_topics: _Optional[_Iterable[str]] = ..., processing_timeout_ms: _Optional[int] = ...) -> None: ...

class GroupMember(_message.Message):
    __slots__ = ("member_id", "instance_id", "client_id", "rack", "node_id", "partition_count", "address", "lag", "stalled_since_ms")
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_ID_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    RACK_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_COUNT_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    LAG_FIELD_NUMBER: _ClassVar[int]
    STALLED_SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    member_id: str
    instance_id: str
    client_id: str
    rack: str
    node_id: int
    partition_count: int
    address: str
    lag: int
    stalled_since_ms: int
    def __init__(self, member_id: _Optional[str] = ..., instance_id: _Optional[str] = ..., client_id: _Optional[str] = ..., rack: _Optional[str] = ..., node_id: _Optional[int] = ..., partition_count: _Optional[int] = ..., address: _Optional[str] = ..., lag: _Optional[int] = ..., stalled_since_ms: _Optional[int] = ...) -> None: ...

class GroupPartition(_message.Message):
    __slots__ = ("topic", "partition", "member_id", "generation", "target_member_id")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    TARGET_MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    member_id: str
    generation: int
    target_member_id: str
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., member_id: _Optional[str] = ..., generation: _Optional[int] = ..., target_member_id: _Optional[str] = ...) -> None: ...

class DescribeGroupRequest(_message.Message):
    __slots__ = ("group", "page_token")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    group: str
    page_token: str
    def __init__(self, group: _Optional[str] = ..., page_token: _Optional[str] = ...) -> None: ...

class DescribeGroupResponse(_message.Message):
    __slots__ = ("group", "next_page_token")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    group: Group
    next_page_token: str
    def __init__(self, group: _Optional[_Union[Group, _Mapping]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class ListGroupsRequest(_message.Message):
    __slots__ = ("prefix", "page_size", "page_token")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    prefix: str
    page_size: int
    page_token: str
    def __init__(self, prefix: _Optional[str] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ...) -> None: ...

class GroupSummary(_message.Message):
    __slots__ = ("name", "id", "mode", "topics", "member_count", "lag", "lag_ms", "lag_is_lower_bound")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    MEMBER_COUNT_FIELD_NUMBER: _ClassVar[int]
    LAG_FIELD_NUMBER: _ClassVar[int]
    LAG_MS_FIELD_NUMBER: _ClassVar[int]
    LAG_IS_LOWER_BOUND_FIELD_NUMBER: _ClassVar[int]
    name: str
    id: str
    mode: GroupMode
    topics: _containers.RepeatedScalarFieldContainer[str]
    member_count: int
    lag: int
    lag_ms: int
    lag_is_lower_bound: bool
    def __init__(self, name: _Optional[str] = ..., id: _Optional[str] = ..., mode: _Optional[_Union[GroupMode, str]] = ..., topics: _Optional[_Iterable[str]] = ..., member_count: _Optional[int] = ..., lag: _Optional[int] = ..., lag_ms: _Optional[int] = ..., lag_is_lower_bound: _Optional[bool] = ...) -> None: ...

class ListGroupsResponse(_message.Message):
    __slots__ = ("groups", "next_page_token")
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    groups: _containers.RepeatedCompositeFieldContainer[GroupSummary]
    next_page_token: str
    def __init__(self, groups: _Optional[_Iterable[_Union[GroupSummary, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class AlterGroupRequest(_message.Message):
    __slots__ = ("group", "max_attempts", "paused", "ttl_ms", "breaker_failures", "webhook", "returned_first", "max_length", "dead_letter_route", "processing_timeout_ms")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    MAX_ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
    PAUSED_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    BREAKER_FAILURES_FIELD_NUMBER: _ClassVar[int]
    WEBHOOK_FIELD_NUMBER: _ClassVar[int]
    RETURNED_FIRST_FIELD_NUMBER: _ClassVar[int]
    MAX_LENGTH_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTER_ROUTE_FIELD_NUMBER: _ClassVar[int]
    PROCESSING_TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    group: str
    max_attempts: int
    paused: bool
    ttl_ms: int
    breaker_failures: int
    webhook: Webhook
    returned_first: bool
    max_length: MaxLength
    dead_letter_route: DeadLetterRoute
    processing_timeout_ms: int
    def __init__(self, group: _Optional[str] = ..., max_attempts: _Optional[int] = ..., paused: _Optional[bool] = ..., ttl_ms: _Optional[int] = ..., breaker_failures: _Optional[int] = ..., webhook: _Optional[_Union[Webhook, _Mapping]] = ..., returned_first: _Optional[bool] = ..., max_length: _Optional[_Union[MaxLength, _Mapping]] = ..., dead_letter_route: _Optional[_Union[DeadLetterRoute, _Mapping]] = ..., processing_timeout_ms: _Optional[int] = ...) -> None: ...

class AlterGroupResponse(_message.Message):
    __slots__ = ("group",)
    GROUP_FIELD_NUMBER: _ClassVar[int]
    group: Group
    def __init__(self, group: _Optional[_Union[Group, _Mapping]] = ...) -> None: ...

class SubscribeRequest(_message.Message):
    __slots__ = ("group", "topic", "filter", "start", "config")
    class ConfigEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    GROUP_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    FILTER_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    CONFIG_FIELD_NUMBER: _ClassVar[int]
    group: str
    topic: str
    filter: str
    start: _log_pb2.OffsetSpec
    config: _containers.ScalarMap[str, str]
    def __init__(self, group: _Optional[str] = ..., topic: _Optional[str] = ..., filter: _Optional[str] = ..., start: _Optional[_Union[_log_pb2.OffsetSpec, _Mapping]] = ..., config: _Optional[_Mapping[str, str]] = ...) -> None: ...

class SubscribeResponse(_message.Message):
    __slots__ = ("group",)
    GROUP_FIELD_NUMBER: _ClassVar[int]
    group: Group
    def __init__(self, group: _Optional[_Union[Group, _Mapping]] = ...) -> None: ...

class UnsubscribeRequest(_message.Message):
    __slots__ = ("group", "topic", "force")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    group: str
    topic: str
    force: bool
    def __init__(self, group: _Optional[str] = ..., topic: _Optional[str] = ..., force: _Optional[bool] = ...) -> None: ...

class UnsubscribeResponse(_message.Message):
    __slots__ = ("group",)
    GROUP_FIELD_NUMBER: _ClassVar[int]
    group: Group
    def __init__(self, group: _Optional[_Union[Group, _Mapping]] = ...) -> None: ...

class TraceRecordRequest(_message.Message):
    __slots__ = ("topic", "partition", "offset", "page_token")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    offset: int
    page_token: str
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ..., page_token: _Optional[str] = ...) -> None: ...

class TraceRecordResponse(_message.Message):
    __slots__ = ("events", "groups", "next_page_token")
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    events: _containers.RepeatedCompositeFieldContainer[TraceEvent]
    groups: _containers.RepeatedCompositeFieldContainer[RecordStatus]
    next_page_token: str
    def __init__(self, events: _Optional[_Iterable[_Union[TraceEvent, _Mapping]]] = ..., groups: _Optional[_Iterable[_Union[RecordStatus, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class TraceEvent(_message.Message):
    __slots__ = ("time_ms", "group", "kind", "delivery", "error")
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    DELIVERY_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    time_ms: int
    group: str
    kind: TraceKind
    delivery: int
    error: str
    def __init__(self, time_ms: _Optional[int] = ..., group: _Optional[str] = ..., kind: _Optional[_Union[TraceKind, str]] = ..., delivery: _Optional[int] = ..., error: _Optional[str] = ...) -> None: ...

class RecordStatus(_message.Message):
    __slots__ = ("group", "state", "error")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    group: str
    state: RecordState
    error: str
    def __init__(self, group: _Optional[str] = ..., state: _Optional[_Union[RecordState, str]] = ..., error: _Optional[str] = ...) -> None: ...

class DeleteGroupRequest(_message.Message):
    __slots__ = ("group", "force", "with_shared_topics")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    WITH_SHARED_TOPICS_FIELD_NUMBER: _ClassVar[int]
    group: str
    force: bool
    with_shared_topics: bool
    def __init__(self, group: _Optional[str] = ..., force: _Optional[bool] = ..., with_shared_topics: _Optional[bool] = ...) -> None: ...

class DeleteGroupResponse(_message.Message):
    __slots__ = ("group_id",)
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    group_id: str
    def __init__(self, group_id: _Optional[str] = ...) -> None: ...

class OffsetCommit(_message.Message):
    __slots__ = ("topic", "topic_id", "partition", "next_offset", "leader_epoch", "metadata", "generation")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    topic: str
    topic_id: str
    partition: int
    next_offset: int
    leader_epoch: int
    metadata: str
    generation: int
    def __init__(self, topic: _Optional[str] = ..., topic_id: _Optional[str] = ..., partition: _Optional[int] = ..., next_offset: _Optional[int] = ..., leader_epoch: _Optional[int] = ..., metadata: _Optional[str] = ..., generation: _Optional[int] = ...) -> None: ...

class CommitOffsetsRequest(_message.Message):
    __slots__ = ("group", "member_id", "offsets")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    group: str
    member_id: str
    offsets: _containers.RepeatedCompositeFieldContainer[OffsetCommit]
    def __init__(self, group: _Optional[str] = ..., member_id: _Optional[str] = ..., offsets: _Optional[_Iterable[_Union[OffsetCommit, _Mapping]]] = ...) -> None: ...

class OffsetCommitOutcome(_message.Message):
    __slots__ = ("topic", "partition", "next_offset", "error")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    next_offset: int
    error: _error_pb2.ErrorDetail
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., next_offset: _Optional[int] = ..., error: _Optional[_Union[_error_pb2.ErrorDetail, _Mapping]] = ...) -> None: ...

class CommitOffsetsResponse(_message.Message):
    __slots__ = ("outcomes",)
    OUTCOMES_FIELD_NUMBER: _ClassVar[int]
    outcomes: _containers.RepeatedCompositeFieldContainer[OffsetCommitOutcome]
    def __init__(self, outcomes: _Optional[_Iterable[_Union[OffsetCommitOutcome, _Mapping]]] = ...) -> None: ...

class FetchOffsetsRequest(_message.Message):
    __slots__ = ("group", "topics", "page_size", "page_token", "find_delayed")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    FIND_DELAYED_FIELD_NUMBER: _ClassVar[int]
    group: str
    topics: _containers.RepeatedCompositeFieldContainer[TopicPartitions]
    page_size: int
    page_token: str
    find_delayed: bool
    def __init__(self, group: _Optional[str] = ..., topics: _Optional[_Iterable[_Union[TopicPartitions, _Mapping]]] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ..., find_delayed: _Optional[bool] = ...) -> None: ...

class GroupOffset(_message.Message):
    __slots__ = ("topic", "partition", "next_offset", "committed", "metadata", "leader_epoch", "generation", "member_id", "log_start_offset", "high_watermark", "lag", "lag_ms", "missed_records", "error", "leased", "retrying", "dead_letters", "delayed", "full", "breaker_open", "skips")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    LOG_START_OFFSET_FIELD_NUMBER: _ClassVar[int]
    HIGH_WATERMARK_FIELD_NUMBER: _ClassVar[int]
    LAG_FIELD_NUMBER: _ClassVar[int]
    LAG_MS_FIELD_NUMBER: _ClassVar[int]
    MISSED_RECORDS_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    LEASED_FIELD_NUMBER: _ClassVar[int]
    RETRYING_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTERS_FIELD_NUMBER: _ClassVar[int]
    DELAYED_FIELD_NUMBER: _ClassVar[int]
    FULL_FIELD_NUMBER: _ClassVar[int]
    BREAKER_OPEN_FIELD_NUMBER: _ClassVar[int]
    SKIPS_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    next_offset: int
    committed: bool
    metadata: str
    leader_epoch: int
    generation: int
    member_id: str
    log_start_offset: int
    high_watermark: int
    lag: int
    lag_ms: int
    missed_records: int
    error: _error_pb2.ErrorDetail
    leased: int
    retrying: int
    dead_letters: int
    delayed: int
    full: bool
    breaker_open: bool
    skips: _containers.RepeatedCompositeFieldContainer[_record_pb2.OffsetRange]
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., next_offset: _Optional[int] = ..., committed: _Optional[bool] = ..., metadata: _Optional[str] = ..., leader_epoch: _Optional[int] = ..., generation: _Optional[int] = ..., member_id: _Optional[str] = ..., log_start_offset: _Optional[int] = ..., high_watermark: _Optional[int] = ..., lag: _Optional[int] = ..., lag_ms: _Optional[int] = ..., missed_records: _Optional[int] = ..., error: _Optional[_Union[_error_pb2.ErrorDetail, _Mapping]] = ..., leased: _Optional[int] = ..., retrying: _Optional[int] = ..., dead_letters: _Optional[int] = ..., delayed: _Optional[int] = ..., full: _Optional[bool] = ..., breaker_open: _Optional[bool] = ..., skips: _Optional[_Iterable[_Union[_record_pb2.OffsetRange, _Mapping]]] = ...) -> None: ...

class FetchOffsetsResponse(_message.Message):
    __slots__ = ("offsets", "next_page_token")
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    offsets: _containers.RepeatedCompositeFieldContainer[GroupOffset]
    next_page_token: str
    def __init__(self, offsets: _Optional[_Iterable[_Union[GroupOffset, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class ResetOffsetsRequest(_message.Message):
    __slots__ = ("group", "topics", "target", "validate_only", "page_token", "keep_dead_letters", "keep_leased")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    VALIDATE_ONLY_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    KEEP_DEAD_LETTERS_FIELD_NUMBER: _ClassVar[int]
    KEEP_LEASED_FIELD_NUMBER: _ClassVar[int]
    group: str
    topics: _containers.RepeatedCompositeFieldContainer[TopicPartitions]
    target: _log_pb2.OffsetSpec
    validate_only: bool
    page_token: str
    keep_dead_letters: bool
    keep_leased: bool
    def __init__(self, group: _Optional[str] = ..., topics: _Optional[_Iterable[_Union[TopicPartitions, _Mapping]]] = ..., target: _Optional[_Union[_log_pb2.OffsetSpec, _Mapping]] = ..., validate_only: _Optional[bool] = ..., page_token: _Optional[str] = ..., keep_dead_letters: _Optional[bool] = ..., keep_leased: _Optional[bool] = ...) -> None: ...

class OffsetReset(_message.Message):
    __slots__ = ("topic", "partition", "old_offset", "new_offset", "error", "unfinished", "skips")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OLD_OFFSET_FIELD_NUMBER: _ClassVar[int]
    NEW_OFFSET_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    UNFINISHED_FIELD_NUMBER: _ClassVar[int]
    SKIPS_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    old_offset: int
    new_offset: int
    error: _error_pb2.ErrorDetail
    unfinished: int
    skips: _containers.RepeatedCompositeFieldContainer[_record_pb2.OffsetRange]
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., old_offset: _Optional[int] = ..., new_offset: _Optional[int] = ..., error: _Optional[_Union[_error_pb2.ErrorDetail, _Mapping]] = ..., unfinished: _Optional[int] = ..., skips: _Optional[_Iterable[_Union[_record_pb2.OffsetRange, _Mapping]]] = ...) -> None: ...

class ResetOffsetsResponse(_message.Message):
    __slots__ = ("resets", "next_page_token")
    RESETS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    resets: _containers.RepeatedCompositeFieldContainer[OffsetReset]
    next_page_token: str
    def __init__(self, resets: _Optional[_Iterable[_Union[OffsetReset, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...
