from quipu.v1 import access_pb2 as _access_pb2
from quipu.v1 import error_pb2 as _error_pb2
from quipu.v1 import record_pb2 as _record_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class MirrorState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    MIRROR_STATE_UNSPECIFIED: _ClassVar[MirrorState]
    MIRROR_STATE_LIVE: _ClassVar[MirrorState]
    MIRROR_STATE_BEHIND: _ClassVar[MirrorState]
    MIRROR_STATE_CONNECTING: _ClassVar[MirrorState]
    MIRROR_STATE_PAUSED: _ClassVar[MirrorState]
    MIRROR_STATE_STALLED: _ClassVar[MirrorState]
    MIRROR_STATE_TARGET_FULL: _ClassVar[MirrorState]
    MIRROR_STATE_ORIGIN_DELETED: _ClassVar[MirrorState]
    MIRROR_STATE_INCOMPATIBLE: _ClassVar[MirrorState]
    MIRROR_STATE_DAMAGED: _ClassVar[MirrorState]
    MIRROR_STATE_DIVERGED: _ClassVar[MirrorState]
MIRROR_STATE_UNSPECIFIED: MirrorState
MIRROR_STATE_LIVE: MirrorState
MIRROR_STATE_BEHIND: MirrorState
MIRROR_STATE_CONNECTING: MirrorState
MIRROR_STATE_PAUSED: MirrorState
MIRROR_STATE_STALLED: MirrorState
MIRROR_STATE_TARGET_FULL: MirrorState
MIRROR_STATE_ORIGIN_DELETED: MirrorState
MIRROR_STATE_INCOMPATIBLE: MirrorState
MIRROR_STATE_DAMAGED: MirrorState
MIRROR_STATE_DIVERGED: MirrorState

class Link(_message.Message):
    __slots__ = ("name", "origin_cluster_id", "servers", "topics", "excluded_topics", "paused", "rename", "rate_bytes")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    SERVERS_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    EXCLUDED_TOPICS_FIELD_NUMBER: _ClassVar[int]
    PAUSED_FIELD_NUMBER: _ClassVar[int]
    RENAME_FIELD_NUMBER: _ClassVar[int]
    RATE_BYTES_FIELD_NUMBER: _ClassVar[int]
    name: str
    origin_cluster_id: str
    servers: _containers.RepeatedScalarFieldContainer[str]
    topics: _containers.RepeatedScalarFieldContainer[str]
    excluded_topics: _containers.RepeatedScalarFieldContainer[str]
    paused: bool
    rename: str
    rate_bytes: int
    def __init__(self, name: _Optional[str] = ..., origin_cluster_id: _Optional[str] = ..., servers: _Optional[_Iterable[str]] = ..., topics: _Optional[_Iterable[str]] = ..., excluded_topics: _Optional[_Iterable[str]] = ..., paused: _Optional[bool] = ..., rename: _Optional[str] = ..., rate_bytes: _Optional[int] = ...) -> None: ...

class CreateLinkRequest(_message.Message):
    __slots__ = ("name", "servers", "topics", "excluded_topics", "validate_only", "rename", "rate_bytes", "access")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SERVERS_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    EXCLUDED_TOPICS_FIELD_NUMBER: _ClassVar[int]
    VALIDATE_ONLY_FIELD_NUMBER: _ClassVar[int]
    RENAME_FIELD_NUMBER: _ClassVar[int]
    RATE_BYTES_FIELD_NUMBER: _ClassVar[int]
    ACCESS_FIELD_NUMBER: _ClassVar[int]
    name: str
    servers: _containers.RepeatedScalarFieldContainer[str]
    topics: _containers.RepeatedScalarFieldContainer[str]
    excluded_topics: _containers.RepeatedScalarFieldContainer[str]
    validate_only: bool
    rename: str
    rate_bytes: int
    access: OriginAccess
    def __init__(self, name: _Optional[str] = ..., servers: _Optional[_Iterable[str]] = ..., topics: _Optional[_Iterable[str]] = ..., excluded_topics: _Optional[_Iterable[str]] = ..., validate_only: _Optional[bool] = ..., rename: _Optional[str] = ..., rate_bytes: _Optional[int] = ..., access: _Optional[_Union[OriginAccess, _Mapping]] = ...) -> None: ...

class OriginAccess(_message.Message):
    __slots__ = ("ca", "token")
    CA_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    ca: str
    token: str
    def __init__(self, ca: _Optional[str] = ..., token: _Optional[str] = ...) -> None: ...

class CreateLinkResponse(_message.Message):
    __slots__ = ("link", "topic_count", "partition_count", "existing_topics")
    LINK_FIELD_NUMBER: _ClassVar[int]
    TOPIC_COUNT_FIELD_NUMBER: _ClassVar[int]
    PARTITION_COUNT_FIELD_NUMBER: _ClassVar[int]
    EXISTING_TOPICS_FIELD_NUMBER: _ClassVar[int]
    link: Link
    topic_count: int
    partition_count: int
    existing_topics: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, link: _Optional[_Union[Link, _Mapping]] = ..., topic_count: _Optional[int] = ..., partition_count: _Optional[int] = ..., existing_topics: _Optional[_Iterable[str]] = ...) -> None: ...

class ListLinksRequest(_message.Message):
    __slots__ = ("page_token",)
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    page_token: str
    def __init__(self, page_token: _Optional[str] = ...) -> None: ...

class ListLinksResponse(_message.Message):
    __slots__ = ("links", "next_page_token")
    LINKS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    links: _containers.RepeatedCompositeFieldContainer[Link]
    next_page_token: str
    def __init__(self, links: _Optional[_Iterable[_Union[Link, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class AlterLinkRequest(_message.Message):
    __slots__ = ("name", "servers", "topics", "add_excluded_topics", "remove_excluded_topics", "paused", "rate_bytes", "access")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SERVERS_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    ADD_EXCLUDED_TOPICS_FIELD_NUMBER: _ClassVar[int]
    REMOVE_EXCLUDED_TOPICS_FIELD_NUMBER: _ClassVar[int]
    PAUSED_FIELD_NUMBER: _ClassVar[int]
    RATE_BYTES_FIELD_NUMBER: _ClassVar[int]
    ACCESS_FIELD_NUMBER: _ClassVar[int]
    name: str
    servers: _containers.RepeatedScalarFieldContainer[str]
    topics: _containers.RepeatedScalarFieldContainer[str]
    add_excluded_topics: _containers.RepeatedScalarFieldContainer[str]
    remove_excluded_topics: _containers.RepeatedScalarFieldContainer[str]
    paused: bool
    rate_bytes: int
    access: OriginAccess
    def __init__(self, name: _Optional[str] = ..., servers: _Optional[_Iterable[str]] = ..., topics: _Optional[_Iterable[str]] = ..., add_excluded_topics: _Optional[_Iterable[str]] = ..., remove_excluded_topics: _Optional[_Iterable[str]] = ..., paused: _Optional[bool] = ..., rate_bytes: _Optional[int] = ..., access: _Optional[_Union[OriginAccess, _Mapping]] = ...) -> None: ...

class AlterLinkResponse(_message.Message):
    __slots__ = ("link",)
    LINK_FIELD_NUMBER: _ClassVar[int]
    link: Link
    def __init__(self, link: _Optional[_Union[Link, _Mapping]] = ...) -> None: ...

class DeleteLinkRequest(_message.Message):
    __slots__ = ("name", "detach")
    NAME_FIELD_NUMBER: _ClassVar[int]
    DETACH_FIELD_NUMBER: _ClassVar[int]
    name: str
    detach: bool
    def __init__(self, name: _Optional[str] = ..., detach: _Optional[bool] = ...) -> None: ...

class DeleteLinkResponse(_message.Message):
    __slots__ = ("origin_error", "group")
    ORIGIN_ERROR_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    origin_error: _error_pb2.ErrorDetail
    group: str
    def __init__(self, origin_error: _Optional[_Union[_error_pb2.ErrorDetail, _Mapping]] = ..., group: _Optional[str] = ...) -> None: ...

class MirroredPartition(_message.Message):
    __slots__ = ("topic", "partition", "state", "end_offset", "origin_high_watermark", "lag_ms", "last_contact_ms", "received_bytes", "error", "seal", "missed_records", "missed_offset", "missed_time_ms", "diverged_offset", "confirmed_version", "skips")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_HIGH_WATERMARK_FIELD_NUMBER: _ClassVar[int]
    LAG_MS_FIELD_NUMBER: _ClassVar[int]
    LAST_CONTACT_MS_FIELD_NUMBER: _ClassVar[int]
    RECEIVED_BYTES_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    SEAL_FIELD_NUMBER: _ClassVar[int]
    MISSED_RECORDS_FIELD_NUMBER: _ClassVar[int]
    MISSED_OFFSET_FIELD_NUMBER: _ClassVar[int]
    MISSED_TIME_MS_FIELD_NUMBER: _ClassVar[int]
    DIVERGED_OFFSET_FIELD_NUMBER: _ClassVar[int]
    CONFIRMED_VERSION_FIELD_NUMBER: _ClassVar[int]
    SKIPS_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    state: MirrorState
    end_offset: int
    origin_high_watermark: int
    lag_ms: int
    last_contact_ms: int
    received_bytes: int
    error: _error_pb2.ErrorDetail
    seal: str
    missed_records: int
    missed_offset: int
    missed_time_ms: int
    diverged_offset: int
    confirmed_version: int
    skips: _containers.RepeatedCompositeFieldContainer[_record_pb2.OffsetRange]
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., state: _Optional[_Union[MirrorState, str]] = ..., end_offset: _Optional[int] = ..., origin_high_watermark: _Optional[int] = ..., lag_ms: _Optional[int] = ..., last_contact_ms: _Optional[int] = ..., received_bytes: _Optional[int] = ..., error: _Optional[_Union[_error_pb2.ErrorDetail, _Mapping]] = ..., seal: _Optional[str] = ..., missed_records: _Optional[int] = ..., missed_offset: _Optional[int] = ..., missed_time_ms: _Optional[int] = ..., diverged_offset: _Optional[int] = ..., confirmed_version: _Optional[int] = ..., skips: _Optional[_Iterable[_Union[_record_pb2.OffsetRange, _Mapping]]] = ...) -> None: ...

class DescribeLinkRequest(_message.Message):
    __slots__ = ("name", "page_token")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    name: str
    page_token: str
    def __init__(self, name: _Optional[str] = ..., page_token: _Optional[str] = ...) -> None: ...

class DescribeLinkResponse(_message.Message):
    __slots__ = ("link", "partitions", "existing_topics", "origin_error", "next_page_token", "other_topics", "third_party_topics")
    LINK_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    EXISTING_TOPICS_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_ERROR_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    OTHER_TOPICS_FIELD_NUMBER: _ClassVar[int]
    THIRD_PARTY_TOPICS_FIELD_NUMBER: _ClassVar[int]
    link: Link
    partitions: _containers.RepeatedCompositeFieldContainer[MirroredPartition]
    existing_topics: _containers.RepeatedScalarFieldContainer[str]
    origin_error: _error_pb2.ErrorDetail
    next_page_token: str
    other_topics: _containers.RepeatedScalarFieldContainer[str]
    third_party_topics: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, link: _Optional[_Union[Link, _Mapping]] = ..., partitions: _Optional[_Iterable[_Union[MirroredPartition, _Mapping]]] = ..., existing_topics: _Optional[_Iterable[str]] = ..., origin_error: _Optional[_Union[_error_pb2.ErrorDetail, _Mapping]] = ..., next_page_token: _Optional[str] = ..., other_topics: _Optional[_Iterable[str]] = ..., third_party_topics: _Optional[_Iterable[str]] = ...) -> None: ...

class DescribeOriginRequest(_message.Message):
    __slots__ = ("page_token", "cluster_id", "with_mirrors")
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    WITH_MIRRORS_FIELD_NUMBER: _ClassVar[int]
    page_token: str
    cluster_id: str
    with_mirrors: bool
    def __init__(self, page_token: _Optional[str] = ..., cluster_id: _Optional[str] = ..., with_mirrors: _Optional[bool] = ...) -> None: ...

class OriginTopic(_message.Message):
    __slots__ = ("name", "id", "partition_count", "config", "root_id", "additions", "queue_id", "mirrored_cluster_id")
    class ConfigEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_COUNT_FIELD_NUMBER: _ClassVar[int]
    CONFIG_FIELD_NUMBER: _ClassVar[int]
    ROOT_ID_FIELD_NUMBER: _ClassVar[int]
    ADDITIONS_FIELD_NUMBER: _ClassVar[int]
    QUEUE_ID_FIELD_NUMBER: _ClassVar[int]
    MIRRORED_CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    name: str
    id: str
    partition_count: int
    config: _containers.ScalarMap[str, str]
    root_id: str
    additions: _containers.RepeatedCompositeFieldContainer[PartitionAddition]
    queue_id: str
    mirrored_cluster_id: str
    def __init__(self, name: _Optional[str] = ..., id: _Optional[str] = ..., partition_count: _Optional[int] = ..., config: _Optional[_Mapping[str, str]] = ..., root_id: _Optional[str] = ..., additions: _Optional[_Iterable[_Union[PartitionAddition, _Mapping]]] = ..., queue_id: _Optional[str] = ..., mirrored_cluster_id: _Optional[str] = ...) -> None: ...

class PartitionAddition(_message.Message):
    __slots__ = ("log_ends",)
    LOG_ENDS_FIELD_NUMBER: _ClassVar[int]
    log_ends: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, log_ends: _Optional[_Iterable[int]] = ...) -> None: ...

class DescribeOriginResponse(_message.Message):
    __slots__ = ("cluster_id", "topics", "next_page_token", "servers")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    SERVERS_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    topics: _containers.RepeatedCompositeFieldContainer[OriginTopic]
    next_page_token: str
    servers: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, cluster_id: _Optional[str] = ..., topics: _Optional[_Iterable[_Union[OriginTopic, _Mapping]]] = ..., next_page_token: _Optional[str] = ..., servers: _Optional[_Iterable[str]] = ...) -> None: ...

class KeepRecordsRequest(_message.Message):
    __slots__ = ("cluster_id", "topics", "excluded_topics", "renamed")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    EXCLUDED_TOPICS_FIELD_NUMBER: _ClassVar[int]
    RENAMED_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    topics: _containers.RepeatedScalarFieldContainer[str]
    excluded_topics: _containers.RepeatedScalarFieldContainer[str]
    renamed: bool
    def __init__(self, cluster_id: _Optional[str] = ..., topics: _Optional[_Iterable[str]] = ..., excluded_topics: _Optional[_Iterable[str]] = ..., renamed: _Optional[bool] = ...) -> None: ...

class KeepRecordsResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class MirrorProgress(_message.Message):
    __slots__ = ("topic_id", "partition", "end_offset", "needed_offset")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    NEEDED_OFFSET_FIELD_NUMBER: _ClassVar[int]
    topic_id: str
    partition: int
    end_offset: int
    needed_offset: int
    def __init__(self, topic_id: _Optional[str] = ..., partition: _Optional[int] = ..., end_offset: _Optional[int] = ..., needed_offset: _Optional[int] = ...) -> None: ...

class ReportMirrorsRequest(_message.Message):
    __slots__ = ("cluster_id", "mirrors", "renamed")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    MIRRORS_FIELD_NUMBER: _ClassVar[int]
    RENAMED_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    mirrors: _containers.RepeatedCompositeFieldContainer[MirrorProgress]
    renamed: bool
    def __init__(self, cluster_id: _Optional[str] = ..., mirrors: _Optional[_Iterable[_Union[MirrorProgress, _Mapping]]] = ..., renamed: _Optional[bool] = ...) -> None: ...

class MirrorLag(_message.Message):
    __slots__ = ("high_watermark", "lag_ms", "error", "keep_error", "skips")
    HIGH_WATERMARK_FIELD_NUMBER: _ClassVar[int]
    LAG_MS_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    KEEP_ERROR_FIELD_NUMBER: _ClassVar[int]
    SKIPS_FIELD_NUMBER: _ClassVar[int]
    high_watermark: int
    lag_ms: int
    error: _error_pb2.ErrorDetail
    keep_error: _error_pb2.ErrorDetail
    skips: _containers.RepeatedCompositeFieldContainer[_record_pb2.OffsetRange]
    def __init__(self, high_watermark: _Optional[int] = ..., lag_ms: _Optional[int] = ..., error: _Optional[_Union[_error_pb2.ErrorDetail, _Mapping]] = ..., keep_error: _Optional[_Union[_error_pb2.ErrorDetail, _Mapping]] = ..., skips: _Optional[_Iterable[_Union[_record_pb2.OffsetRange, _Mapping]]] = ...) -> None: ...

class ReportMirrorsResponse(_message.Message):
    __slots__ = ("lags",)
    LAGS_FIELD_NUMBER: _ClassVar[int]
    lags: _containers.RepeatedCompositeFieldContainer[MirrorLag]
    def __init__(self, lags: _Optional[_Iterable[_Union[MirrorLag, _Mapping]]] = ...) -> None: ...

class PullRequest(_message.Message):
    __slots__ = ("topic", "topic_id", "partition", "after", "end", "deleted_before")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    DELETED_BEFORE_FIELD_NUMBER: _ClassVar[int]
    topic: str
    topic_id: str
    partition: int
    after: bytes
    end: LogEnd
    deleted_before: int
    def __init__(self, topic: _Optional[str] = ..., topic_id: _Optional[str] = ..., partition: _Optional[int] = ..., after: _Optional[bytes] = ..., end: _Optional[_Union[LogEnd, _Mapping]] = ..., deleted_before: _Optional[int] = ...) -> None: ...

class LogEnd(_message.Message):
    __slots__ = ("offset", "last_batch", "log_id", "is_settled")
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    LAST_BATCH_FIELD_NUMBER: _ClassVar[int]
    LOG_ID_FIELD_NUMBER: _ClassVar[int]
    IS_SETTLED_FIELD_NUMBER: _ClassVar[int]
    offset: int
    last_batch: bytes
    log_id: str
    is_settled: bool
    def __init__(self, offset: _Optional[int] = ..., last_batch: _Optional[bytes] = ..., log_id: _Optional[str] = ..., is_settled: _Optional[bool] = ...) -> None: ...

class PullStart(_message.Message):
    __slots__ = ("position", "state", "is_complete", "log_start_offset")
    POSITION_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    IS_COMPLETE_FIELD_NUMBER: _ClassVar[int]
    LOG_START_OFFSET_FIELD_NUMBER: _ClassVar[int]
    position: bytes
    state: bytes
    is_complete: bool
    log_start_offset: int
    def __init__(self, position: _Optional[bytes] = ..., state: _Optional[bytes] = ..., is_complete: _Optional[bool] = ..., log_start_offset: _Optional[int] = ...) -> None: ...

class PullEntry(_message.Message):
    __slots__ = ("header", "payload")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    header: bytes
    payload: bytes
    def __init__(self, header: _Optional[bytes] = ..., payload: _Optional[bytes] = ...) -> None: ...

class PullResponse(_message.Message):
    __slots__ = ("start", "entries", "high_watermark", "time_ms", "skips")
    START_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    HIGH_WATERMARK_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    SKIPS_FIELD_NUMBER: _ClassVar[int]
    start: PullStart
    entries: _containers.RepeatedCompositeFieldContainer[PullEntry]
    high_watermark: int
    time_ms: int
    skips: _containers.RepeatedCompositeFieldContainer[_record_pb2.OffsetRange]
    def __init__(self, start: _Optional[_Union[PullStart, _Mapping]] = ..., entries: _Optional[_Iterable[_Union[PullEntry, _Mapping]]] = ..., high_watermark: _Optional[int] = ..., time_ms: _Optional[int] = ..., skips: _Optional[_Iterable[_Union[_record_pb2.OffsetRange, _Mapping]]] = ...) -> None: ...
