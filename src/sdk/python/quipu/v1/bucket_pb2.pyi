from quipu.v1 import access_pb2 as _access_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class BucketState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    BUCKET_STATE_UNSPECIFIED: _ClassVar[BucketState]
    BUCKET_STATE_ACTIVE: _ClassVar[BucketState]
    BUCKET_STATE_PAUSED: _ClassVar[BucketState]
    BUCKET_STATE_READ_ONLY: _ClassVar[BucketState]
BUCKET_STATE_UNSPECIFIED: BucketState
BUCKET_STATE_ACTIVE: BucketState
BUCKET_STATE_PAUSED: BucketState
BUCKET_STATE_READ_ONLY: BucketState

class Bucket(_message.Message):
    __slots__ = ("url", "state", "history_ms", "restore", "last_restore")
    URL_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    HISTORY_MS_FIELD_NUMBER: _ClassVar[int]
    RESTORE_FIELD_NUMBER: _ClassVar[int]
    LAST_RESTORE_FIELD_NUMBER: _ClassVar[int]
    url: str
    state: BucketState
    history_ms: int
    restore: RestoreProgress
    last_restore: RestoreReport
    def __init__(self, url: _Optional[str] = ..., state: _Optional[_Union[BucketState, str]] = ..., history_ms: _Optional[int] = ..., restore: _Optional[_Union[RestoreProgress, _Mapping]] = ..., last_restore: _Optional[_Union[RestoreReport, _Mapping]] = ...) -> None: ...

class RestoreReport(_message.Message):
    __slots__ = ("time_ms", "losses", "notes")
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    LOSSES_FIELD_NUMBER: _ClassVar[int]
    NOTES_FIELD_NUMBER: _ClassVar[int]
    time_ms: int
    losses: _containers.RepeatedScalarFieldContainer[str]
    notes: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, time_ms: _Optional[int] = ..., losses: _Optional[_Iterable[str]] = ..., notes: _Optional[_Iterable[str]] = ...) -> None: ...

class RestoreProgress(_message.Message):
    __slots__ = ("time_ms", "partition_count", "complete_partitions", "error", "losses", "is_partial")
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    PARTITION_COUNT_FIELD_NUMBER: _ClassVar[int]
    COMPLETE_PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    LOSSES_FIELD_NUMBER: _ClassVar[int]
    IS_PARTIAL_FIELD_NUMBER: _ClassVar[int]
    time_ms: int
    partition_count: int
    complete_partitions: int
    error: str
    losses: _containers.RepeatedScalarFieldContainer[str]
    is_partial: bool
    def __init__(self, time_ms: _Optional[int] = ..., partition_count: _Optional[int] = ..., complete_partitions: _Optional[int] = ..., error: _Optional[str] = ..., losses: _Optional[_Iterable[str]] = ..., is_partial: _Optional[bool] = ...) -> None: ...

class SetBucketRequest(_message.Message):
    __slots__ = ("url", "history_ms", "is_paused", "force")
    URL_FIELD_NUMBER: _ClassVar[int]
    HISTORY_MS_FIELD_NUMBER: _ClassVar[int]
    IS_PAUSED_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    url: str
    history_ms: int
    is_paused: bool
    force: bool
    def __init__(self, url: _Optional[str] = ..., history_ms: _Optional[int] = ..., is_paused: _Optional[bool] = ..., force: _Optional[bool] = ...) -> None: ...

class SetBucketResponse(_message.Message):
    __slots__ = ("bucket",)
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    bucket: Bucket
    def __init__(self, bucket: _Optional[_Union[Bucket, _Mapping]] = ...) -> None: ...

class DescribeBucketRequest(_message.Message):
    __slots__ = ("with_details",)
    WITH_DETAILS_FIELD_NUMBER: _ClassVar[int]
    with_details: bool
    def __init__(self, with_details: _Optional[bool] = ...) -> None: ...

class DescribeBucketResponse(_message.Message):
    __slots__ = ("bucket", "oldest_ms", "newest_ms", "excluded_topics", "problems")
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    OLDEST_MS_FIELD_NUMBER: _ClassVar[int]
    NEWEST_MS_FIELD_NUMBER: _ClassVar[int]
    EXCLUDED_TOPICS_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    bucket: Bucket
    oldest_ms: int
    newest_ms: int
    excluded_topics: _containers.RepeatedScalarFieldContainer[str]
    problems: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, bucket: _Optional[_Union[Bucket, _Mapping]] = ..., oldest_ms: _Optional[int] = ..., newest_ms: _Optional[int] = ..., excluded_topics: _Optional[_Iterable[str]] = ..., problems: _Optional[_Iterable[str]] = ...) -> None: ...

class VerifyBucketRequest(_message.Message):
    __slots__ = ("url", "page_token")
    URL_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    url: str
    page_token: str
    def __init__(self, url: _Optional[str] = ..., page_token: _Optional[str] = ...) -> None: ...

class VerifyBucketResponse(_message.Message):
    __slots__ = ("objects", "bytes", "damaged", "losses", "directories", "verified_directories", "next_page_token")
    OBJECTS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    DAMAGED_FIELD_NUMBER: _ClassVar[int]
    LOSSES_FIELD_NUMBER: _ClassVar[int]
    DIRECTORIES_FIELD_NUMBER: _ClassVar[int]
    VERIFIED_DIRECTORIES_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    objects: int
    bytes: int
    damaged: _containers.RepeatedScalarFieldContainer[str]
    losses: _containers.RepeatedScalarFieldContainer[str]
    directories: int
    verified_directories: int
    next_page_token: str
    def __init__(self, objects: _Optional[int] = ..., bytes: _Optional[int] = ..., damaged: _Optional[_Iterable[str]] = ..., losses: _Optional[_Iterable[str]] = ..., directories: _Optional[int] = ..., verified_directories: _Optional[int] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class RestoreRequest(_message.Message):
    __slots__ = ("url", "topics", "time_ms", "rename", "is_drill", "is_partial", "validate_only", "excluded_topics", "force")
    URL_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    RENAME_FIELD_NUMBER: _ClassVar[int]
    IS_DRILL_FIELD_NUMBER: _ClassVar[int]
    IS_PARTIAL_FIELD_NUMBER: _ClassVar[int]
    VALIDATE_ONLY_FIELD_NUMBER: _ClassVar[int]
    EXCLUDED_TOPICS_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    url: str
    topics: _containers.RepeatedScalarFieldContainer[str]
    time_ms: int
    rename: str
    is_drill: bool
    is_partial: bool
    validate_only: bool
    excluded_topics: _containers.RepeatedScalarFieldContainer[str]
    force: bool
    def __init__(self, url: _Optional[str] = ..., topics: _Optional[_Iterable[str]] = ..., time_ms: _Optional[int] = ..., rename: _Optional[str] = ..., is_drill: _Optional[bool] = ..., is_partial: _Optional[bool] = ..., validate_only: _Optional[bool] = ..., excluded_topics: _Optional[_Iterable[str]] = ..., force: _Optional[bool] = ...) -> None: ...

class RestoreResponse(_message.Message):
    __slots__ = ("time_ms", "topics", "takes_over", "losses", "notes")
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    TAKES_OVER_FIELD_NUMBER: _ClassVar[int]
    LOSSES_FIELD_NUMBER: _ClassVar[int]
    NOTES_FIELD_NUMBER: _ClassVar[int]
    time_ms: int
    topics: _containers.RepeatedCompositeFieldContainer[RestoredTopic]
    takes_over: bool
    losses: _containers.RepeatedScalarFieldContainer[str]
    notes: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, time_ms: _Optional[int] = ..., topics: _Optional[_Iterable[_Union[RestoredTopic, _Mapping]]] = ..., takes_over: _Optional[bool] = ..., losses: _Optional[_Iterable[str]] = ..., notes: _Optional[_Iterable[str]] = ...) -> None: ...

class RestoredTopic(_message.Message):
    __slots__ = ("name", "partition_count")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PARTITION_COUNT_FIELD_NUMBER: _ClassVar[int]
    name: str
    partition_count: int
    def __init__(self, name: _Optional[str] = ..., partition_count: _Optional[int] = ...) -> None: ...

class CancelRestoreRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CancelRestoreResponse(_message.Message):
    __slots__ = ("was_running",)
    WAS_RUNNING_FIELD_NUMBER: _ClassVar[int]
    was_running: bool
    def __init__(self, was_running: _Optional[bool] = ...) -> None: ...
