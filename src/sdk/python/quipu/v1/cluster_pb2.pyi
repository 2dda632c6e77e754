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

class NodeState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    NODE_STATE_UNSPECIFIED: _ClassVar[NodeState]
    NODE_STATE_ACTIVE: _ClassVar[NodeState]
    NODE_STATE_DRAINING: _ClassVar[NodeState]
    NODE_STATE_REMOVING: _ClassVar[NodeState]

class SilenceCause(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SILENCE_CAUSE_UNSPECIFIED: _ClassVar[SilenceCause]
    SILENCE_CAUSE_REFUSED: _ClassVar[SilenceCause]
    SILENCE_CAUSE_TIMEOUT: _ClassVar[SilenceCause]
    SILENCE_CAUSE_TLS: _ClassVar[SilenceCause]
    SILENCE_CAUSE_CLUSTER_KEY: _ClassVar[SilenceCause]
    SILENCE_CAUSE_OTHER_CLUSTER: _ClassVar[SilenceCause]
    SILENCE_CAUSE_OTHER_NODE: _ClassVar[SilenceCause]
    SILENCE_CAUSE_ERROR: _ClassVar[SilenceCause]

class RebalanceAction(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    REBALANCE_ACTION_UNSPECIFIED: _ClassVar[RebalanceAction]
    REBALANCE_ACTION_DESCRIBE: _ClassVar[RebalanceAction]
    REBALANCE_ACTION_START: _ClassVar[RebalanceAction]
    REBALANCE_ACTION_STOP: _ClassVar[RebalanceAction]
NODE_STATE_UNSPECIFIED: NodeState
NODE_STATE_ACTIVE: NodeState
NODE_STATE_DRAINING: NodeState
NODE_STATE_REMOVING: NodeState
SILENCE_CAUSE_UNSPECIFIED: SilenceCause
SILENCE_CAUSE_REFUSED: SilenceCause
SILENCE_CAUSE_TIMEOUT: SilenceCause
SILENCE_CAUSE_TLS: SilenceCause
SILENCE_CAUSE_CLUSTER_KEY: SilenceCause
SILENCE_CAUSE_OTHER_CLUSTER: SilenceCause
SILENCE_CAUSE_OTHER_NODE: SilenceCause
SILENCE_CAUSE_ERROR: SilenceCause
REBALANCE_ACTION_UNSPECIFIED: RebalanceAction
REBALANCE_ACTION_DESCRIBE: RebalanceAction
REBALANCE_ACTION_START: RebalanceAction
REBALANCE_ACTION_STOP: RebalanceAction

class Node(_message.Message):
    __slots__ = ("id", "address", "peer_address", "rack", "version", "state", "alive", "replica_count", "leader_count", "incarnation", "clock_ahead_ms", "last_seen_ms", "silence")
    ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    PEER_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    RACK_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    ALIVE_FIELD_NUMBER: _ClassVar[int]
    REPLICA_COUNT_FIELD_NUMBER: _ClassVar[int]
    LEADER_COUNT_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    CLOCK_AHEAD_MS_FIELD_NUMBER: _ClassVar[int]
    LAST_SEEN_MS_FIELD_NUMBER: _ClassVar[int]
    SILENCE_FIELD_NUMBER: _ClassVar[int]
    id: int
    address: str
    peer_address: str
    rack: str
    version: str
    state: NodeState
    alive: bool
    replica_count: int
    leader_count: int
    incarnation: int
    clock_ahead_ms: int
    last_seen_ms: int
    silence: Silence
    def __init__(self, id: _Optional[int] = ..., address: _Optional[str] = ..., peer_address: _Optional[str] = ..., rack: _Optional[str] = ..., version: _Optional[str] = ..., state: _Optional[_Union[NodeState, str]] = ..., alive: _Optional[bool] = ..., replica_count: _Optional[int] = ..., leader_count: _Optional[int] = ..., incarnation: _Optional[int] = ..., clock_ahead_ms: _Optional[int] = ..., last_seen_ms: _Optional[int] = ..., silence: _Optional[_Union[Silence, _Mapping]] = ...) -> None: ...

class Silence(_message.Message):
    __slots__ = ("cause", "error")
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    cause: SilenceCause
    error: str
    def __init__(self, cause: _Optional[_Union[SilenceCause, str]] = ..., error: _Optional[str] = ...) -> None: ...

class Upgrade(_message.Message):
    __slots__ = ("outdated_node_ids", "finalized_at_ms")
    OUTDATED_NODE_IDS_FIELD_NUMBER: _ClassVar[int]
    FINALIZED_AT_MS_FIELD_NUMBER: _ClassVar[int]
    outdated_node_ids: _containers.RepeatedScalarFieldContainer[int]
    finalized_at_ms: int
    def __init__(self, outdated_node_ids: _Optional[_Iterable[int]] = ..., finalized_at_ms: _Optional[int] = ...) -> None: ...

class DescribeClusterRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class DescribeClusterResponse(_message.Message):
    __slots__ = ("cluster_id", "metadata_leader_id", "metadata_voter_ids", "responding_node_id", "nodes", "topic_count", "partition_count", "offline_partitions", "reassigning_partitions", "under_replicated_partitions", "retention_delay_ms", "upgrade", "is_standby")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    METADATA_LEADER_ID_FIELD_NUMBER: _ClassVar[int]
    METADATA_VOTER_IDS_FIELD_NUMBER: _ClassVar[int]
    RESPONDING_NODE_ID_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    TOPIC_COUNT_FIELD_NUMBER: _ClassVar[int]
    PARTITION_COUNT_FIELD_NUMBER: _ClassVar[int]
    OFFLINE_PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    REASSIGNING_PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    UNDER_REPLICATED_PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    RETENTION_DELAY_MS_FIELD_NUMBER: _ClassVar[int]
    UPGRADE_FIELD_NUMBER: _ClassVar[int]
    IS_STANDBY_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    metadata_leader_id: int
    metadata_voter_ids: _containers.RepeatedScalarFieldContainer[int]
    responding_node_id: int
    nodes: _containers.RepeatedCompositeFieldContainer[Node]
    topic_count: int
    partition_count: int
    offline_partitions: int
    reassigning_partitions: int
    under_replicated_partitions: int
    retention_delay_ms: int
    upgrade: Upgrade
    is_standby: bool
    def __init__(self, cluster_id: _Optional[str] = ..., metadata_leader_id: _Optional[int] = ..., metadata_voter_ids: _Optional[_Iterable[int]] = ..., responding_node_id: _Optional[int] = ..., nodes: _Optional[_Iterable[_Union[Node, _Mapping]]] = ..., topic_count: _Optional[int] = ..., partition_count: _Optional[int] = ..., offline_partitions: _Optional[int] = ..., reassigning_partitions: _Optional[int] = ..., under_replicated_partitions: _Optional[int] = ..., retention_delay_ms: _Optional[int] = ..., upgrade: _Optional[_Union[Upgrade, _Mapping]] = ..., is_standby: _Optional[bool] = ...) -> None: ...

class DescribeNodeRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class StoppedReplica(_message.Message):
    __slots__ = ("topic", "partition", "reason", "lost")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    reason: str
    lost: bool
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., reason: _Optional[str] = ..., lost: _Optional[bool] = ...) -> None: ...

class QuarantinedLog(_message.Message):
    __slots__ = ("name", "topic", "partition", "missing_records")
    NAME_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    MISSING_RECORDS_FIELD_NUMBER: _ClassVar[int]
    name: str
    topic: str
    partition: int
    missing_records: _record_pb2.OffsetRange
    def __init__(self, name: _Optional[str] = ..., topic: _Optional[str] = ..., partition: _Optional[int] = ..., missing_records: _Optional[_Union[_record_pb2.OffsetRange, _Mapping]] = ...) -> None: ...

class DescribeNodeResponse(_message.Message):
    __slots__ = ("node_id", "version", "clock_ms", "disk_free_bytes", "disk_free_limit_bytes", "disk_failed", "replica_count", "replicas_blocked_by_disk_space", "corrupt_logs", "open_files", "open_files_max", "memory_maps", "memory_maps_max", "stopped_replicas", "quarantined_logs", "silent_nodes", "disk_hanging", "refused_calls", "tls_error", "certificate_expires_ms", "uncompacted_partitions", "task_failures", "replica_limit", "revocation_list_expires_ms", "full_users", "certificate_is_for_other_host", "duplicate_nodes", "crash_recovered_ms")
    class SilentNodesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: Silence
        def __init__(self, key: _Optional[int] = ..., value: _Optional[_Union[Silence, _Mapping]] = ...) -> None: ...
    class DuplicateNodesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: str
        def __init__(self, key: _Optional[int] = ..., value: _Optional[str] = ...) -> None: ...
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    CLOCK_MS_FIELD_NUMBER: _ClassVar[int]
    DISK_FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    DISK_FREE_LIMIT_BYTES_FIELD_NUMBER: _ClassVar[int]
    DISK_FAILED_FIELD_NUMBER: _ClassVar[int]
    REPLICA_COUNT_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_BLOCKED_BY_DISK_SPACE_FIELD_NUMBER: _ClassVar[int]
    CORRUPT_LOGS_FIELD_NUMBER: _ClassVar[int]
    OPEN_FILES_FIELD_NUMBER: _ClassVar[int]
    OPEN_FILES_MAX_FIELD_NUMBER: _ClassVar[int]
    MEMORY_MAPS_FIELD_NUMBER: _ClassVar[int]
    MEMORY_MAPS_MAX_FIELD_NUMBER: _ClassVar[int]
    STOPPED_REPLICAS_FIELD_NUMBER: _ClassVar[int]
    QUARANTINED_LOGS_FIELD_NUMBER: _ClassVar[int]
    SILENT_NODES_FIELD_NUMBER: _ClassVar[int]
    DISK_HANGING_FIELD_NUMBER: _ClassVar[int]
    REFUSED_CALLS_FIELD_NUMBER: _ClassVar[int]
    TLS_ERROR_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_EXPIRES_MS_FIELD_NUMBER: _ClassVar[int]
    UNCOMPACTED_PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    TASK_FAILURES_FIELD_NUMBER: _ClassVar[int]
    REPLICA_LIMIT_FIELD_NUMBER: _ClassVar[int]
    REVOCATION_LIST_EXPIRES_MS_FIELD_NUMBER: _ClassVar[int]
    FULL_USERS_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_IS_FOR_OTHER_HOST_FIELD_NUMBER: _ClassVar[int]
    DUPLICATE_NODES_FIELD_NUMBER: _ClassVar[int]
    CRASH_RECOVERED_MS_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    version: str
    clock_ms: int
    disk_free_bytes: int
    disk_free_limit_bytes: int
    disk_failed: bool
    replica_count: int
    replicas_blocked_by_disk_space: int
    corrupt_logs: int
    open_files: int
    open_files_max: int
    memory_maps: int
    memory_maps_max: int
    stopped_replicas: _containers.RepeatedCompositeFieldContainer[StoppedReplica]
    quarantined_logs: _containers.RepeatedCompositeFieldContainer[QuarantinedLog]
    silent_nodes: _containers.MessageMap[int, Silence]
    disk_hanging: bool
    refused_calls: _containers.RepeatedCompositeFieldContainer[RefusedCall]
    tls_error: str
    certificate_expires_ms: int
    uncompacted_partitions: _containers.RepeatedCompositeFieldContainer[UncompactedPartition]
    task_failures: _containers.RepeatedCompositeFieldContainer[TaskFailure]
    replica_limit: str
    revocation_list_expires_ms: int
    full_users: _containers.RepeatedScalarFieldContainer[str]
    certificate_is_for_other_host: bool
    duplicate_nodes: _containers.ScalarMap[int, str]
    crash_recovered_ms: int
    def __init__(self, node_id: _Optional[int] = ..., version: _Optional[str] = ..., clock_ms: _Optional[int] = ..., disk_free_bytes: _Optional[int] = ..., disk_free_limit_bytes: _Optional[int] = ..., disk_failed: _Optional[bool] = ..., replica_count: _Optional[int] = ..., replicas_blocked_by_disk_space: _Optional[int] = ..., corrupt_logs: _Optional[int] = ..., open_files: _Optional[int] = ..., open_files_max: _Optional[int] = ..., memory_maps: _Optional[int] = ..., memory_maps_max: _Optional[int] = ..., stopped_replicas: _Optional[_Iterable[_Union[StoppedReplica, _Mapping]]] = ..., quarantined_logs: _Optional[_Iterable[_Union[QuarantinedLog, _Mapping]]] = ..., silent_nodes: _Optional[_Mapping[int, Silence]] = ..., disk_hanging: _Optional[bool] = ..., refused_calls: _Optional[_Iterable[_Union[RefusedCall, _Mapping]]] = ..., tls_error: _Optional[str] = ..., certificate_expires_ms: _Optional[int] = ..., uncompacted_partitions: _Optional[_Iterable[_Union[UncompactedPartition, _Mapping]]] = ..., task_failures: _Optional[_Iterable[_Union[TaskFailure, _Mapping]]] = ..., replica_limit: _Optional[str] = ..., revocation_list_expires_ms: _Optional[int] = ..., full_users: _Optional[_Iterable[str]] = ..., certificate_is_for_other_host: _Optional[bool] = ..., duplicate_nodes: _Optional[_Mapping[int, str]] = ..., crash_recovered_ms: _Optional[int] = ...) -> None: ...

class TaskFailure(_message.Message):
    __slots__ = ("task", "subject", "error", "effect", "duration_ms")
    TASK_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    EFFECT_FIELD_NUMBER: _ClassVar[int]
    DURATION_MS_FIELD_NUMBER: _ClassVar[int]
    task: str
    subject: str
    error: str
    effect: str
    duration_ms: int
    def __init__(self, task: _Optional[str] = ..., subject: _Optional[str] = ..., error: _Optional[str] = ..., effect: _Optional[str] = ..., duration_ms: _Optional[int] = ...) -> None: ...

class UncompactedPartition(_message.Message):
    __slots__ = ("topic", "partition", "reason")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    reason: str
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...

class RefusedCall(_message.Message):
    __slots__ = ("client", "method", "error", "count", "accepted")
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    METHOD_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    client: str
    method: str
    error: _error_pb2.ErrorDetail
    count: int
    accepted: bool
    def __init__(self, client: _Optional[str] = ..., method: _Optional[str] = ..., error: _Optional[_Union[_error_pb2.ErrorDetail, _Mapping]] = ..., count: _Optional[int] = ..., accepted: _Optional[bool] = ...) -> None: ...

class FindProblemsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Finding(_message.Message):
    __slots__ = ("is_problem", "about", "what", "remedy")
    IS_PROBLEM_FIELD_NUMBER: _ClassVar[int]
    ABOUT_FIELD_NUMBER: _ClassVar[int]
    WHAT_FIELD_NUMBER: _ClassVar[int]
    REMEDY_FIELD_NUMBER: _ClassVar[int]
    is_problem: bool
    about: _containers.RepeatedScalarFieldContainer[str]
    what: str
    remedy: str
    def __init__(self, is_problem: _Optional[bool] = ..., about: _Optional[_Iterable[str]] = ..., what: _Optional[str] = ..., remedy: _Optional[str] = ...) -> None: ...

class FindProblemsResponse(_message.Message):
    __slots__ = ("ok", "summary", "findings")
    OK_FIELD_NUMBER: _ClassVar[int]
    SUMMARY_FIELD_NUMBER: _ClassVar[int]
    FINDINGS_FIELD_NUMBER: _ClassVar[int]
    ok: bool
    summary: str
    findings: _containers.RepeatedCompositeFieldContainer[Finding]
    def __init__(self, ok: _Optional[bool] = ..., summary: _Optional[str] = ..., findings: _Optional[_Iterable[_Union[Finding, _Mapping]]] = ...) -> None: ...

class GetMetricsRequest(_message.Message):
    __slots__ = ("node_id", "names", "history_of_group")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    NAMES_FIELD_NUMBER: _ClassVar[int]
    HISTORY_OF_GROUP_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    names: _containers.RepeatedScalarFieldContainer[str]
    history_of_group: str
    def __init__(self, node_id: _Optional[int] = ..., names: _Optional[_Iterable[str]] = ..., history_of_group: _Optional[str] = ...) -> None: ...

class LoadSample(_message.Message):
    __slots__ = ("age_ms", "produced_records", "fetched_records", "lag_records")
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    PRODUCED_RECORDS_FIELD_NUMBER: _ClassVar[int]
    FETCHED_RECORDS_FIELD_NUMBER: _ClassVar[int]
    LAG_RECORDS_FIELD_NUMBER: _ClassVar[int]
    age_ms: int
    produced_records: int
    fetched_records: int
    lag_records: int
    def __init__(self, age_ms: _Optional[int] = ..., produced_records: _Optional[int] = ..., fetched_records: _Optional[int] = ..., lag_records: _Optional[int] = ...) -> None: ...

class GetMetricsResponse(_message.Message):
    __slots__ = ("text", "history")
    TEXT_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    text: str
    history: _containers.RepeatedCompositeFieldContainer[LoadSample]
    def __init__(self, text: _Optional[str] = ..., history: _Optional[_Iterable[_Union[LoadSample, _Mapping]]] = ...) -> None: ...

class ListClientsRequest(_message.Message):
    __slots__ = ("node_id",)
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    def __init__(self, node_id: _Optional[int] = ...) -> None: ...

class ConnectedClient(_message.Message):
    __slots__ = ("node_id", "protocol", "address", "user", "client_id", "connected_ms", "token_id")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    CONNECTED_MS_FIELD_NUMBER: _ClassVar[int]
    TOKEN_ID_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    protocol: str
    address: str
    user: str
    client_id: str
    connected_ms: int
    token_id: str
    def __init__(self, node_id: _Optional[int] = ..., protocol: _Optional[str] = ..., address: _Optional[str] = ..., user: _Optional[str] = ..., client_id: _Optional[str] = ..., connected_ms: _Optional[int] = ..., token_id: _Optional[str] = ...) -> None: ...

class ListClientsResponse(_message.Message):
    __slots__ = ("clients", "silent_node_ids")
    CLIENTS_FIELD_NUMBER: _ClassVar[int]
    SILENT_NODE_IDS_FIELD_NUMBER: _ClassVar[int]
    clients: _containers.RepeatedCompositeFieldContainer[ConnectedClient]
    silent_node_ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, clients: _Optional[_Iterable[_Union[ConnectedClient, _Mapping]]] = ..., silent_node_ids: _Optional[_Iterable[int]] = ...) -> None: ...

class GetTopologyRequest(_message.Message):
    __slots__ = ("topics", "page_token")
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    topics: _containers.RepeatedScalarFieldContainer[str]
    page_token: str
    def __init__(self, topics: _Optional[_Iterable[str]] = ..., page_token: _Optional[str] = ...) -> None: ...

class PartitionLeader(_message.Message):
    __slots__ = ("partition", "leader_id", "leader_epoch", "replicas")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    LEADER_ID_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    partition: int
    leader_id: int
    leader_epoch: int
    replicas: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, partition: _Optional[int] = ..., leader_id: _Optional[int] = ..., leader_epoch: _Optional[int] = ..., replicas: _Optional[_Iterable[int]] = ...) -> None: ...

class TopicTopology(_message.Message):
    __slots__ = ("name", "id", "partitions")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    name: str
    id: str
    partitions: _containers.RepeatedCompositeFieldContainer[PartitionLeader]
    def __init__(self, name: _Optional[str] = ..., id: _Optional[str] = ..., partitions: _Optional[_Iterable[_Union[PartitionLeader, _Mapping]]] = ...) -> None: ...

class GetTopologyResponse(_message.Message):
    __slots__ = ("nodes", "topics", "next_page_token", "cluster_id", "epoch")
    NODES_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    nodes: _containers.RepeatedCompositeFieldContainer[Node]
    topics: _containers.RepeatedCompositeFieldContainer[TopicTopology]
    next_page_token: str
    cluster_id: str
    epoch: int
    def __init__(self, nodes: _Optional[_Iterable[_Union[Node, _Mapping]]] = ..., topics: _Optional[_Iterable[_Union[TopicTopology, _Mapping]]] = ..., next_page_token: _Optional[str] = ..., cluster_id: _Optional[str] = ..., epoch: _Optional[int] = ...) -> None: ...

class DrainNodeRequest(_message.Message):
    __slots__ = ("node_id",)
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    def __init__(self, node_id: _Optional[int] = ...) -> None: ...

class DrainNodeResponse(_message.Message):
    __slots__ = ("node",)
    NODE_FIELD_NUMBER: _ClassVar[int]
    node: Node
    def __init__(self, node: _Optional[_Union[Node, _Mapping]] = ...) -> None: ...

class ResumeNodeRequest(_message.Message):
    __slots__ = ("node_id",)
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    def __init__(self, node_id: _Optional[int] = ...) -> None: ...

class ResumeNodeResponse(_message.Message):
    __slots__ = ("node",)
    NODE_FIELD_NUMBER: _ClassVar[int]
    node: Node
    def __init__(self, node: _Optional[_Union[Node, _Mapping]] = ...) -> None: ...

class MovePartitionRequest(_message.Message):
    __slots__ = ("topic", "partition", "replicas")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    replicas: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., replicas: _Optional[_Iterable[int]] = ...) -> None: ...

class MovePartitionResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class TransferLeadershipRequest(_message.Message):
    __slots__ = ("topic", "partition", "target_node_id")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    TARGET_NODE_ID_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    target_node_id: int
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., target_node_id: _Optional[int] = ...) -> None: ...

class TransferLeadershipResponse(_message.Message):
    __slots__ = ("leader_epoch",)
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    leader_epoch: int
    def __init__(self, leader_epoch: _Optional[int] = ...) -> None: ...

class RemoveNodeRequest(_message.Message):
    __slots__ = ("node_id", "permanently_lost")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    PERMANENTLY_LOST_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    permanently_lost: bool
    def __init__(self, node_id: _Optional[int] = ..., permanently_lost: _Optional[bool] = ...) -> None: ...

class RemoveNodeResponse(_message.Message):
    __slots__ = ("replicas_remaining",)
    REPLICAS_REMAINING_FIELD_NUMBER: _ClassVar[int]
    replicas_remaining: int
    def __init__(self, replicas_remaining: _Optional[int] = ...) -> None: ...

class RecoverMetadataRequest(_message.Message):
    __slots__ = ("node_id", "validate_only")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    VALIDATE_ONLY_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    validate_only: bool
    def __init__(self, node_id: _Optional[int] = ..., validate_only: _Optional[bool] = ...) -> None: ...

class MetadataReplica(_message.Message):
    __slots__ = ("node_id", "alive", "applied_index")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    ALIVE_FIELD_NUMBER: _ClassVar[int]
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    alive: bool
    applied_index: int
    def __init__(self, node_id: _Optional[int] = ..., alive: _Optional[bool] = ..., applied_index: _Optional[int] = ...) -> None: ...

class RecoverMetadataResponse(_message.Message):
    __slots__ = ("candidates", "topic_count", "partition_count")
    CANDIDATES_FIELD_NUMBER: _ClassVar[int]
    TOPIC_COUNT_FIELD_NUMBER: _ClassVar[int]
    PARTITION_COUNT_FIELD_NUMBER: _ClassVar[int]
    candidates: _containers.RepeatedCompositeFieldContainer[MetadataReplica]
    topic_count: int
    partition_count: int
    def __init__(self, candidates: _Optional[_Iterable[_Union[MetadataReplica, _Mapping]]] = ..., topic_count: _Optional[int] = ..., partition_count: _Optional[int] = ...) -> None: ...

class RebalanceRequest(_message.Message):
    __slots__ = ("action", "rate_bytes")
    ACTION_FIELD_NUMBER: _ClassVar[int]
    RATE_BYTES_FIELD_NUMBER: _ClassVar[int]
    action: RebalanceAction
    rate_bytes: int
    def __init__(self, action: _Optional[_Union[RebalanceAction, str]] = ..., rate_bytes: _Optional[int] = ...) -> None: ...

class ReplicaMove(_message.Message):
    __slots__ = ("topic", "partition", "from_node_id", "to_node_id")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    FROM_NODE_ID_FIELD_NUMBER: _ClassVar[int]
    TO_NODE_ID_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    from_node_id: int
    to_node_id: int
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., from_node_id: _Optional[int] = ..., to_node_id: _Optional[int] = ...) -> None: ...

class RebalanceResponse(_message.Message):
    __slots__ = ("moves", "reassigning_partitions", "running", "silent_node_ids")
    MOVES_FIELD_NUMBER: _ClassVar[int]
    REASSIGNING_PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    RUNNING_FIELD_NUMBER: _ClassVar[int]
    SILENT_NODE_IDS_FIELD_NUMBER: _ClassVar[int]
    moves: _containers.RepeatedCompositeFieldContainer[ReplicaMove]
    reassigning_partitions: int
    running: bool
    silent_node_ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, moves: _Optional[_Iterable[_Union[ReplicaMove, _Mapping]]] = ..., reassigning_partitions: _Optional[int] = ..., running: _Optional[bool] = ..., silent_node_ids: _Optional[_Iterable[int]] = ...) -> None: ...

class SkipOffsetsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class SkipOffsetsResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class FinalizeUpgradeRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class FinalizeUpgradeResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...
