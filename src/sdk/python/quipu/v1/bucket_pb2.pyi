from quipu.v1 import access_pb2 as _access_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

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
    __slots__ = ("url", "state", "history_ms", "restore")
    URL_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    HISTORY_MS_FIELD_NUMBER: _ClassVar[int]
    RESTORE_FIELD_NUMBER: _ClassVar[int]
    url: str
    state: BucketState
    history_ms: int
    restore: RestoreProgress
    def __init__(self, url: _Optional[str] = ..., state: _Optional[_Union[BucketState, str]] = ..., history_ms: _Optional[int] = ..., restore: _Optional[_Union[RestoreProgress, _Mapping]] = ...) -> None: ...

class RestoreProgress(_message.Message):
    __slots__ = ("time_ms", "partitions", "complete_partitions", "error")
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    COMPLETE_PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    time_ms: int
    partitions: int
    complete_partitions: int
    error: str
    def __init__(self, time_ms: _Optional[int] = ..., partitions: _Optional[int] = ..., complete_partitions: _Optional[int] = ..., error: _Optional[str] = ...) -> None: ...

class SetBucketRequest(_message.Message):
    __slots__ = ("url", "history_ms", "is_paused")
    URL_FIELD_NUMBER: _ClassVar[int]
    HISTORY_MS_FIELD_NUMBER: _ClassVar[int]
    IS_PAUSED_FIELD_NUMBER: _ClassVar[int]
    url: str
    history_ms: int
    is_paused: bool
    def __init__(self, url: _Optional[str] = ..., history_ms: _Optional[int] = ..., is_paused: bool = ...) -> None: ...

class SetBucketResponse(_message.Message):
    __slots__ = ("bucket",)
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    bucket: Bucket
    def __init__(self, bucket: _Optional[_Union[Bucket, _Mapping]] = ...) -> None: ...

class DescribeBucketRequest(_message.Message):
    __slots__ = ("with_details",)
    WITH_DETAILS_FIELD_NUMBER: _ClassVar[int]
    with_details: bool
    def __init__(self, with_details: bool = ...) -> None: ...

class DescribeBucketResponse(_message.Message):
    __slots__ = ("bucket", "oldest_ms", "newest_ms", "error", "excluded_topics")
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    OLDEST_MS_FIELD_NUMBER: _ClassVar[int]
    NEWEST_MS_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    EXCLUDED_TOPICS_FIELD_NUMBER: _ClassVar[int]
    bucket: Bucket
    oldest_ms: int
    newest_ms: int
    error: str
    excluded_topics: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, bucket: _Optional[_Union[Bucket, _Mapping]] = ..., oldest_ms: _Optional[int] = ..., newest_ms: _Optional[int] = ..., error: _Optional[str] = ..., excluded_topics: _Optional[_Iterable[str]] = ...) -> None: ...

class RestoreRequest(_message.Message):
    __slots__ = ("url", "topics", "time_ms", "rename", "is_copy", "is_partial", "validate_only")
    URL_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    RENAME_FIELD_NUMBER: _ClassVar[int]
    IS_COPY_FIELD_NUMBER: _ClassVar[int]
    IS_PARTIAL_FIELD_NUMBER: _ClassVar[int]
    VALIDATE_ONLY_FIELD_NUMBER: _ClassVar[int]
    url: str
    topics: _containers.RepeatedScalarFieldContainer[str]
    time_ms: int
    rename: str
    is_copy: bool
    is_partial: bool
    validate_only: bool
    def __init__(self, url: _Optional[str] = ..., topics: _Optional[_Iterable[str]] = ..., time_ms: _Optional[int] = ..., rename: _Optional[str] = ..., is_copy: bool = ..., is_partial: bool = ..., validate_only: bool = ...) -> None: ...

class RestoreResponse(_message.Message):
    __slots__ = ("time_ms", "topics", "takes_over")
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    TAKES_OVER_FIELD_NUMBER: _ClassVar[int]
    time_ms: int
    topics: _containers.RepeatedCompositeFieldContainer[RestoredTopic]
    takes_over: bool
    def __init__(self, time_ms: _Optional[int] = ..., topics: _Optional[_Iterable[_Union[RestoredTopic, _Mapping]]] = ..., takes_over: bool = ...) -> None: ...

class RestoredTopic(_message.Message):
    __slots__ = ("name", "partitions", "incomplete_partitions", "empty_partitions")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    INCOMPLETE_PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    EMPTY_PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    name: str
    partitions: int
    incomplete_partitions: int
    empty_partitions: int
    def __init__(self, name: _Optional[str] = ..., partitions: _Optional[int] = ..., incomplete_partitions: _Optional[int] = ..., empty_partitions: _Optional[int] = ...) -> None: ...

class CancelRestoreRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CancelRestoreResponse(_message.Message):
    __slots__ = ("was_running",)
    WAS_RUNNING_FIELD_NUMBER: _ClassVar[int]
    was_running: bool
    def __init__(self, was_running: bool = ...) -> None: ...
