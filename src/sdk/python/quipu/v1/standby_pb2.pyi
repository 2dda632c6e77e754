from quipu.v1 import access_pb2 as _access_pb2
from quipu.v1 import cluster_pb2 as _cluster_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ClusterRole(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CLUSTER_ROLE_UNSPECIFIED: _ClassVar[ClusterRole]
    CLUSTER_ROLE_PRIMARY: _ClassVar[ClusterRole]
    CLUSTER_ROLE_SEALED: _ClassVar[ClusterRole]
    CLUSTER_ROLE_STANDBY: _ClassVar[ClusterRole]

class StandbyState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    STANDBY_STATE_UNSPECIFIED: _ClassVar[StandbyState]
    STANDBY_STATE_IN_SYNC: _ClassVar[StandbyState]
    STANDBY_STATE_BEHIND: _ClassVar[StandbyState]
    STANDBY_STATE_STOPPED: _ClassVar[StandbyState]
CLUSTER_ROLE_UNSPECIFIED: ClusterRole
CLUSTER_ROLE_PRIMARY: ClusterRole
CLUSTER_ROLE_SEALED: ClusterRole
CLUSTER_ROLE_STANDBY: ClusterRole
STANDBY_STATE_UNSPECIFIED: StandbyState
STANDBY_STATE_IN_SYNC: StandbyState
STANDBY_STATE_BEHIND: StandbyState
STANDBY_STATE_STOPPED: StandbyState

class ClusterStatus(_message.Message):
    __slots__ = ("cluster_id", "name", "role", "pair_id", "peer_id", "epoch", "takeovers", "switchover_token", "switchover_epoch", "sync_count", "digest", "skips_max", "level", "supported_level", "settings", "relies_on_bucket", "diverged_topics", "finalize_after_ms", "node_count", "is_incomplete")
    class SettingsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    PAIR_ID_FIELD_NUMBER: _ClassVar[int]
    PEER_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    TAKEOVERS_FIELD_NUMBER: _ClassVar[int]
    SWITCHOVER_TOKEN_FIELD_NUMBER: _ClassVar[int]
    SWITCHOVER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    SYNC_COUNT_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    SKIPS_MAX_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    SUPPORTED_LEVEL_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    RELIES_ON_BUCKET_FIELD_NUMBER: _ClassVar[int]
    DIVERGED_TOPICS_FIELD_NUMBER: _ClassVar[int]
    FINALIZE_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    NODE_COUNT_FIELD_NUMBER: _ClassVar[int]
    IS_INCOMPLETE_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    name: str
    role: ClusterRole
    pair_id: str
    peer_id: str
    epoch: int
    takeovers: int
    switchover_token: str
    switchover_epoch: int
    sync_count: int
    digest: bytes
    skips_max: int
    level: int
    supported_level: int
    settings: _containers.ScalarMap[str, str]
    relies_on_bucket: bool
    diverged_topics: int
    finalize_after_ms: int
    node_count: int
    is_incomplete: bool
    def __init__(self, cluster_id: _Optional[str] = ..., name: _Optional[str] = ..., role: _Optional[_Union[ClusterRole, str]] = ..., pair_id: _Optional[str] = ..., peer_id: _Optional[str] = ..., epoch: _Optional[int] = ..., takeovers: _Optional[int] = ..., switchover_token: _Optional[str] = ..., switchover_epoch: _Optional[int] = ..., sync_count: _Optional[int] = ..., digest: _Optional[bytes] = ..., skips_max: _Optional[int] = ..., level: _Optional[int] = ..., supported_level: _Optional[int] = ..., settings: _Optional[_Mapping[str, str]] = ..., relies_on_bucket: _Optional[bool] = ..., diverged_topics: _Optional[int] = ..., finalize_after_ms: _Optional[int] = ..., node_count: _Optional[int] = ..., is_incomplete: _Optional[bool] = ...) -> None: ...

class DescribeStandbyRequest(_message.Message):
    __slots__ = ("is_brief",)
    IS_BRIEF_FIELD_NUMBER: _ClassVar[int]
    is_brief: bool
    def __init__(self, is_brief: _Optional[bool] = ...) -> None: ...

class DescribeStandbyResponse(_message.Message):
    __slots__ = ("cluster", "peer", "is_serving", "state", "obstacles", "lag_ms", "lag_records", "silent_ms", "incomplete_topics")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    PEER_FIELD_NUMBER: _ClassVar[int]
    IS_SERVING_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    OBSTACLES_FIELD_NUMBER: _ClassVar[int]
    LAG_MS_FIELD_NUMBER: _ClassVar[int]
    LAG_RECORDS_FIELD_NUMBER: _ClassVar[int]
    SILENT_MS_FIELD_NUMBER: _ClassVar[int]
    INCOMPLETE_TOPICS_FIELD_NUMBER: _ClassVar[int]
    cluster: ClusterStatus
    peer: ClusterStatus
    is_serving: bool
    state: StandbyState
    obstacles: _containers.RepeatedCompositeFieldContainer[_cluster_pb2.Finding]
    lag_ms: int
    lag_records: int
    silent_ms: int
    incomplete_topics: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, cluster: _Optional[_Union[ClusterStatus, _Mapping]] = ..., peer: _Optional[_Union[ClusterStatus, _Mapping]] = ..., is_serving: _Optional[bool] = ..., state: _Optional[_Union[StandbyState, str]] = ..., obstacles: _Optional[_Iterable[_Union[_cluster_pb2.Finding, _Mapping]]] = ..., lag_ms: _Optional[int] = ..., lag_records: _Optional[int] = ..., silent_ms: _Optional[int] = ..., incomplete_topics: _Optional[_Iterable[str]] = ...) -> None: ...

class SwitchoverRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class SwitchoverResponse(_message.Message):
    __slots__ = ("pause_ms",)
    PAUSE_MS_FIELD_NUMBER: _ClassVar[int]
    pause_ms: int
    def __init__(self, pause_ms: _Optional[int] = ...) -> None: ...

class FailoverRequest(_message.Message):
    __slots__ = ("is_partial", "validate_only")
    IS_PARTIAL_FIELD_NUMBER: _ClassVar[int]
    VALIDATE_ONLY_FIELD_NUMBER: _ClassVar[int]
    is_partial: bool
    validate_only: bool
    def __init__(self, is_partial: _Optional[bool] = ..., validate_only: _Optional[bool] = ...) -> None: ...

class FailoverResponse(_message.Message):
    __slots__ = ("before", "aborted_partitions", "copied_until_ms", "differences", "repeated_work")
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    ABORTED_PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    COPIED_UNTIL_MS_FIELD_NUMBER: _ClassVar[int]
    DIFFERENCES_FIELD_NUMBER: _ClassVar[int]
    REPEATED_WORK_FIELD_NUMBER: _ClassVar[int]
    before: DescribeStandbyResponse
    aborted_partitions: _containers.RepeatedScalarFieldContainer[str]
    copied_until_ms: int
    differences: _containers.RepeatedCompositeFieldContainer[_cluster_pb2.Finding]
    repeated_work: _containers.RepeatedCompositeFieldContainer[RepeatedWork]
    def __init__(self, before: _Optional[_Union[DescribeStandbyResponse, _Mapping]] = ..., aborted_partitions: _Optional[_Iterable[str]] = ..., copied_until_ms: _Optional[int] = ..., differences: _Optional[_Iterable[_Union[_cluster_pb2.Finding, _Mapping]]] = ..., repeated_work: _Optional[_Iterable[_Union[RepeatedWork, _Mapping]]] = ...) -> None: ...

class RepeatedWork(_message.Message):
    __slots__ = ("group", "topic", "records")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    group: str
    topic: str
    records: int
    def __init__(self, group: _Optional[str] = ..., topic: _Optional[str] = ..., records: _Optional[int] = ...) -> None: ...

class FencePrimaryRequest(_message.Message):
    __slots__ = ("validate_only",)
    VALIDATE_ONLY_FIELD_NUMBER: _ClassVar[int]
    validate_only: bool
    def __init__(self, validate_only: _Optional[bool] = ...) -> None: ...

class FencePrimaryResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ResyncStandbyRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ResyncStandbyResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class DetachStandbyRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class DetachStandbyResponse(_message.Message):
    __slots__ = ("repeated_work",)
    REPEATED_WORK_FIELD_NUMBER: _ClassVar[int]
    repeated_work: _containers.RepeatedCompositeFieldContainer[RepeatedWork]
    def __init__(self, repeated_work: _Optional[_Iterable[_Union[RepeatedWork, _Mapping]]] = ...) -> None: ...

class ListDivergedRequest(_message.Message):
    __slots__ = ("page_token",)
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    page_token: str
    def __init__(self, page_token: _Optional[str] = ...) -> None: ...

class DivergedTopic(_message.Message):
    __slots__ = ("name", "former_name", "partitions", "records", "processed_records", "caution", "unprocessed_records", "unprocessed_caution", "is_deleted", "shared_records")
    NAME_FIELD_NUMBER: _ClassVar[int]
    FORMER_NAME_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    PROCESSED_RECORDS_FIELD_NUMBER: _ClassVar[int]
    CAUTION_FIELD_NUMBER: _ClassVar[int]
    UNPROCESSED_RECORDS_FIELD_NUMBER: _ClassVar[int]
    UNPROCESSED_CAUTION_FIELD_NUMBER: _ClassVar[int]
    IS_DELETED_FIELD_NUMBER: _ClassVar[int]
    SHARED_RECORDS_FIELD_NUMBER: _ClassVar[int]
    name: str
    former_name: str
    partitions: _containers.RepeatedScalarFieldContainer[int]
    records: int
    processed_records: int
    caution: str
    unprocessed_records: int
    unprocessed_caution: str
    is_deleted: bool
    shared_records: int
    def __init__(self, name: _Optional[str] = ..., former_name: _Optional[str] = ..., partitions: _Optional[_Iterable[int]] = ..., records: _Optional[int] = ..., processed_records: _Optional[int] = ..., caution: _Optional[str] = ..., unprocessed_records: _Optional[int] = ..., unprocessed_caution: _Optional[str] = ..., is_deleted: _Optional[bool] = ..., shared_records: _Optional[int] = ...) -> None: ...

class ListDivergedResponse(_message.Message):
    __slots__ = ("topics", "next_page_token")
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    topics: _containers.RepeatedCompositeFieldContainer[DivergedTopic]
    next_page_token: str
    def __init__(self, topics: _Optional[_Iterable[_Union[DivergedTopic, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class ResendDivergedRequest(_message.Message):
    __slots__ = ("topic", "partition", "force", "unprocessed_only")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    UNPROCESSED_ONLY_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    force: bool
    unprocessed_only: bool
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., force: _Optional[bool] = ..., unprocessed_only: _Optional[bool] = ...) -> None: ...

class ResendDivergedResponse(_message.Message):
    __slots__ = ("records", "is_complete")
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    IS_COMPLETE_FIELD_NUMBER: _ClassVar[int]
    records: int
    is_complete: bool
    def __init__(self, records: _Optional[int] = ..., is_complete: _Optional[bool] = ...) -> None: ...

class WatchPeerRequest(_message.Message):
    __slots__ = ("known",)
    KNOWN_FIELD_NUMBER: _ClassVar[int]
    known: ClusterStatus
    def __init__(self, known: _Optional[_Union[ClusterStatus, _Mapping]] = ...) -> None: ...

class WatchPeerResponse(_message.Message):
    __slots__ = ("status",)
    STATUS_FIELD_NUMBER: _ClassVar[int]
    status: ClusterStatus
    def __init__(self, status: _Optional[_Union[ClusterStatus, _Mapping]] = ...) -> None: ...

class GetDefinitionsRequest(_message.Message):
    __slots__ = ("cluster_id", "sync_count", "known_digest")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    SYNC_COUNT_FIELD_NUMBER: _ClassVar[int]
    KNOWN_DIGEST_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    sync_count: int
    known_digest: bytes
    def __init__(self, cluster_id: _Optional[str] = ..., sync_count: _Optional[int] = ..., known_digest: _Optional[bytes] = ...) -> None: ...

class GetDefinitionsResponse(_message.Message):
    __slots__ = ("part", "sync_count", "digest", "base_digest")
    PART_FIELD_NUMBER: _ClassVar[int]
    SYNC_COUNT_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    BASE_DIGEST_FIELD_NUMBER: _ClassVar[int]
    part: bytes
    sync_count: int
    digest: bytes
    base_digest: bytes
    def __init__(self, part: _Optional[bytes] = ..., sync_count: _Optional[int] = ..., digest: _Optional[bytes] = ..., base_digest: _Optional[bytes] = ...) -> None: ...

class GetWritersRequest(_message.Message):
    __slots__ = ("coordinator", "page_token")
    COORDINATOR_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    coordinator: int
    page_token: str
    def __init__(self, coordinator: _Optional[int] = ..., page_token: _Optional[str] = ...) -> None: ...

class GetWritersResponse(_message.Message):
    __slots__ = ("writers", "next_page_token")
    WRITERS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    writers: bytes
    next_page_token: str
    def __init__(self, writers: _Optional[bytes] = ..., next_page_token: _Optional[str] = ...) -> None: ...
