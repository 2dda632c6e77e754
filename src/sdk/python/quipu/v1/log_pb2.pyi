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

class Acks(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ACKS_UNSPECIFIED: _ClassVar[Acks]
    ACKS_QUORUM: _ClassVar[Acks]
    ACKS_NONE: _ClassVar[Acks]

class Durability(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    DURABILITY_UNSPECIFIED: _ClassVar[Durability]
    DURABILITY_FSYNC: _ClassVar[Durability]
    DURABILITY_MEMORY: _ClassVar[Durability]

class KafkaBatch(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    KAFKA_BATCH_UNSPECIFIED: _ClassVar[KafkaBatch]
    KAFKA_BATCH_NEXT: _ClassVar[KafkaBatch]
    KAFKA_BATCH_CONTINUES: _ClassVar[KafkaBatch]

class LogBoundary(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    LOG_BOUNDARY_UNSPECIFIED: _ClassVar[LogBoundary]
    LOG_BOUNDARY_EARLIEST: _ClassVar[LogBoundary]
    LOG_BOUNDARY_LATEST: _ClassVar[LogBoundary]

class LostReason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    LOST_REASON_UNSPECIFIED: _ClassVar[LostReason]
    LOST_REASON_RESET: _ClassVar[LostReason]
    LOST_REASON_TIMEOUT: _ClassVar[LostReason]
    LOST_REASON_TOPIC_DELETED: _ClassVar[LostReason]
    LOST_REASON_REASSIGNED: _ClassVar[LostReason]
ACKS_UNSPECIFIED: Acks
ACKS_QUORUM: Acks
ACKS_NONE: Acks
DURABILITY_UNSPECIFIED: Durability
DURABILITY_FSYNC: Durability
DURABILITY_MEMORY: Durability
KAFKA_BATCH_UNSPECIFIED: KafkaBatch
KAFKA_BATCH_NEXT: KafkaBatch
KAFKA_BATCH_CONTINUES: KafkaBatch
LOG_BOUNDARY_UNSPECIFIED: LogBoundary
LOG_BOUNDARY_EARLIEST: LogBoundary
LOG_BOUNDARY_LATEST: LogBoundary
LOST_REASON_UNSPECIFIED: LostReason
LOST_REASON_RESET: LostReason
LOST_REASON_TIMEOUT: LostReason
LOST_REASON_TOPIC_DELETED: LostReason
LOST_REASON_REASSIGNED: LostReason

class ProducerSequence(_message.Message):
    __slots__ = ("producer_id", "producer_epoch", "base_sequence")
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    BASE_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    producer_id: int
    producer_epoch: int
    base_sequence: int
    def __init__(self, producer_id: _Optional[int] = ..., producer_epoch: _Optional[int] = ..., base_sequence: _Optional[int] = ...) -> None: ...

class ProduceRequest(_message.Message):
    __slots__ = ("topic", "topic_id", "partition", "batch", "crc", "acks", "producer", "message_id", "kafka", "transaction", "unchanged_since", "is_lookup", "if_absent")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    CRC_FIELD_NUMBER: _ClassVar[int]
    ACKS_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_ID_FIELD_NUMBER: _ClassVar[int]
    KAFKA_FIELD_NUMBER: _ClassVar[int]
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    UNCHANGED_SINCE_FIELD_NUMBER: _ClassVar[int]
    IS_LOOKUP_FIELD_NUMBER: _ClassVar[int]
    IF_ABSENT_FIELD_NUMBER: _ClassVar[int]
    topic: str
    topic_id: str
    partition: int
    batch: _record_pb2.RecordBatch
    crc: int
    acks: Acks
    producer: ProducerSequence
    message_id: str
    kafka: KafkaBatch
    transaction: bytes
    unchanged_since: Position
    is_lookup: bool
    if_absent: bool
    def __init__(self, topic: _Optional[str] = ..., topic_id: _Optional[str] = ..., partition: _Optional[int] = ..., batch: _Optional[_Union[_record_pb2.RecordBatch, _Mapping]] = ..., crc: _Optional[int] = ..., acks: _Optional[_Union[Acks, str]] = ..., producer: _Optional[_Union[ProducerSequence, _Mapping]] = ..., message_id: _Optional[str] = ..., kafka: _Optional[_Union[KafkaBatch, str]] = ..., transaction: _Optional[bytes] = ..., unchanged_since: _Optional[_Union[Position, _Mapping]] = ..., is_lookup: _Optional[bool] = ..., if_absent: _Optional[bool] = ...) -> None: ...

class Position(_message.Message):
    __slots__ = ("offsets", "topic_id", "key", "includes_lost_records", "reading_since_ms")
    class OffsetsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    INCLUDES_LOST_RECORDS_FIELD_NUMBER: _ClassVar[int]
    READING_SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    offsets: _containers.ScalarMap[int, int]
    topic_id: str
    key: bytes
    includes_lost_records: bool
    reading_since_ms: int
    def __init__(self, offsets: _Optional[_Mapping[int, int]] = ..., topic_id: _Optional[str] = ..., key: _Optional[bytes] = ..., includes_lost_records: _Optional[bool] = ..., reading_since_ms: _Optional[int] = ...) -> None: ...

class ProduceResponse(_message.Message):
    __slots__ = ("topic_id", "base_offset", "record_count", "durability", "positions", "is_duplicate", "scanned_bytes")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    BASE_OFFSET_FIELD_NUMBER: _ClassVar[int]
    RECORD_COUNT_FIELD_NUMBER: _ClassVar[int]
    DURABILITY_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    IS_DUPLICATE_FIELD_NUMBER: _ClassVar[int]
    SCANNED_BYTES_FIELD_NUMBER: _ClassVar[int]
    topic_id: str
    base_offset: int
    record_count: int
    durability: Durability
    positions: _containers.RepeatedCompositeFieldContainer[RecordPosition]
    is_duplicate: bool
    scanned_bytes: int
    def __init__(self, topic_id: _Optional[str] = ..., base_offset: _Optional[int] = ..., record_count: _Optional[int] = ..., durability: _Optional[_Union[Durability, str]] = ..., positions: _Optional[_Iterable[_Union[RecordPosition, _Mapping]]] = ..., is_duplicate: _Optional[bool] = ..., scanned_bytes: _Optional[int] = ...) -> None: ...

class RecordPosition(_message.Message):
    __slots__ = ("partition", "offset")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    partition: int
    offset: int
    def __init__(self, partition: _Optional[int] = ..., offset: _Optional[int] = ...) -> None: ...

class ProduceStreamRequest(_message.Message):
    __slots__ = ("request_id", "produce")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    PRODUCE_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    produce: ProduceRequest
    def __init__(self, request_id: _Optional[int] = ..., produce: _Optional[_Union[ProduceRequest, _Mapping]] = ...) -> None: ...

class ProduceStreamResponse(_message.Message):
    __slots__ = ("request_id", "produced", "error", "throttled")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    PRODUCED_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    THROTTLED_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    produced: ProduceResponse
    error: _error_pb2.ErrorDetail
    throttled: bool
    def __init__(self, request_id: _Optional[int] = ..., produced: _Optional[_Union[ProduceResponse, _Mapping]] = ..., error: _Optional[_Union[_error_pb2.ErrorDetail, _Mapping]] = ..., throttled: _Optional[bool] = ...) -> None: ...

class OffsetSpec(_message.Message):
    __slots__ = ("boundary", "offset", "time_ms", "group", "end_time_ms", "append_time_ms", "event_time_ms", "end_event_time_ms", "allow_future_time")
    BOUNDARY_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    END_TIME_MS_FIELD_NUMBER: _ClassVar[int]
    APPEND_TIME_MS_FIELD_NUMBER: _ClassVar[int]
    EVENT_TIME_MS_FIELD_NUMBER: _ClassVar[int]
    END_EVENT_TIME_MS_FIELD_NUMBER: _ClassVar[int]
    ALLOW_FUTURE_TIME_FIELD_NUMBER: _ClassVar[int]
    boundary: LogBoundary
    offset: int
    time_ms: int
    group: str
    end_time_ms: int
    append_time_ms: int
    event_time_ms: int
    end_event_time_ms: int
    allow_future_time: bool
    def __init__(self, boundary: _Optional[_Union[LogBoundary, str]] = ..., offset: _Optional[int] = ..., time_ms: _Optional[int] = ..., group: _Optional[str] = ..., end_time_ms: _Optional[int] = ..., append_time_ms: _Optional[int] = ..., event_time_ms: _Optional[int] = ..., end_event_time_ms: _Optional[int] = ..., allow_future_time: _Optional[bool] = ...) -> None: ...

class FetchRequest(_message.Message):
    __slots__ = ("topic", "topic_id", "partition", "offset", "max_bytes", "max_wait_ms", "leader_only", "end_offset", "stored_batches", "accepted_codecs", "key", "needs_only_last")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    MAX_BYTES_FIELD_NUMBER: _ClassVar[int]
    MAX_WAIT_MS_FIELD_NUMBER: _ClassVar[int]
    LEADER_ONLY_FIELD_NUMBER: _ClassVar[int]
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    STORED_BATCHES_FIELD_NUMBER: _ClassVar[int]
    ACCEPTED_CODECS_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    NEEDS_ONLY_LAST_FIELD_NUMBER: _ClassVar[int]
    topic: str
    topic_id: str
    partition: int
    offset: int
    max_bytes: int
    max_wait_ms: int
    leader_only: bool
    end_offset: int
    stored_batches: bool
    accepted_codecs: _containers.RepeatedScalarFieldContainer[_record_pb2.Codec]
    key: bytes
    needs_only_last: bool
    def __init__(self, topic: _Optional[str] = ..., topic_id: _Optional[str] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ..., max_bytes: _Optional[int] = ..., max_wait_ms: _Optional[int] = ..., leader_only: _Optional[bool] = ..., end_offset: _Optional[int] = ..., stored_batches: _Optional[bool] = ..., accepted_codecs: _Optional[_Iterable[_Union[_record_pb2.Codec, str]]] = ..., key: _Optional[bytes] = ..., needs_only_last: _Optional[bool] = ...) -> None: ...

class FetchResponse(_message.Message):
    __slots__ = ("topic_id", "records", "batches", "next_offset", "high_watermark", "log_start_offset", "is_skip", "compacted_end", "scanned_bytes")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    HIGH_WATERMARK_FIELD_NUMBER: _ClassVar[int]
    LOG_START_OFFSET_FIELD_NUMBER: _ClassVar[int]
    IS_SKIP_FIELD_NUMBER: _ClassVar[int]
    COMPACTED_END_FIELD_NUMBER: _ClassVar[int]
    SCANNED_BYTES_FIELD_NUMBER: _ClassVar[int]
    topic_id: str
    records: _containers.RepeatedCompositeFieldContainer[_record_pb2.StoredRecord]
    batches: _containers.RepeatedCompositeFieldContainer[_record_pb2.StoredBatch]
    next_offset: int
    high_watermark: int
    log_start_offset: int
    is_skip: bool
    compacted_end: int
    scanned_bytes: int
    def __init__(self, topic_id: _Optional[str] = ..., records: _Optional[_Iterable[_Union[_record_pb2.StoredRecord, _Mapping]]] = ..., batches: _Optional[_Iterable[_Union[_record_pb2.StoredBatch, _Mapping]]] = ..., next_offset: _Optional[int] = ..., high_watermark: _Optional[int] = ..., log_start_offset: _Optional[int] = ..., is_skip: _Optional[bool] = ..., compacted_end: _Optional[int] = ..., scanned_bytes: _Optional[int] = ...) -> None: ...

class FetchLatestRequest(_message.Message):
    __slots__ = ("topic", "key", "in_key_partition")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    IN_KEY_PARTITION_FIELD_NUMBER: _ClassVar[int]
    topic: str
    key: bytes
    in_key_partition: bool
    def __init__(self, topic: _Optional[str] = ..., key: _Optional[bytes] = ..., in_key_partition: _Optional[bool] = ...) -> None: ...

class FetchLatestResponse(_message.Message):
    __slots__ = ("record", "partition", "position")
    RECORD_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    record: _record_pb2.StoredRecord
    partition: int
    position: Position
    def __init__(self, record: _Optional[_Union[_record_pb2.StoredRecord, _Mapping]] = ..., partition: _Optional[int] = ..., position: _Optional[_Union[Position, _Mapping]] = ...) -> None: ...

class PartitionStart(_message.Message):
    __slots__ = ("partition", "start", "end")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    partition: int
    start: OffsetSpec
    end: OffsetSpec
    def __init__(self, partition: _Optional[int] = ..., start: _Optional[_Union[OffsetSpec, _Mapping]] = ..., end: _Optional[_Union[OffsetSpec, _Mapping]] = ...) -> None: ...

class ConsumeJoin(_message.Message):
    __slots__ = ("group", "member_id", "instance_id", "client_id", "rack", "positions", "processing_timeout_ms", "credit_bytes", "stored_batches", "topics", "start", "decompress", "accepted_codecs", "manual_start")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_ID_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    RACK_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    PROCESSING_TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    CREDIT_BYTES_FIELD_NUMBER: _ClassVar[int]
    STORED_BATCHES_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    DECOMPRESS_FIELD_NUMBER: _ClassVar[int]
    ACCEPTED_CODECS_FIELD_NUMBER: _ClassVar[int]
    MANUAL_START_FIELD_NUMBER: _ClassVar[int]
    group: str
    member_id: str
    instance_id: str
    client_id: str
    rack: str
    positions: _containers.RepeatedCompositeFieldContainer[ResumePosition]
    processing_timeout_ms: int
    credit_bytes: int
    stored_batches: bool
    topics: _containers.RepeatedScalarFieldContainer[str]
    start: OffsetSpec
    decompress: bool
    accepted_codecs: _containers.RepeatedScalarFieldContainer[_record_pb2.Codec]
    manual_start: bool
    def __init__(self, group: _Optional[str] = ..., member_id: _Optional[str] = ..., instance_id: _Optional[str] = ..., client_id: _Optional[str] = ..., rack: _Optional[str] = ..., positions: _Optional[_Iterable[_Union[ResumePosition, _Mapping]]] = ..., processing_timeout_ms: _Optional[int] = ..., credit_bytes: _Optional[int] = ..., stored_batches: _Optional[bool] = ..., topics: _Optional[_Iterable[str]] = ..., start: _Optional[_Union[OffsetSpec, _Mapping]] = ..., decompress: _Optional[bool] = ..., accepted_codecs: _Optional[_Iterable[_Union[_record_pb2.Codec, str]]] = ..., manual_start: _Optional[bool] = ...) -> None: ...

class ResumePosition(_message.Message):
    __slots__ = ("topic_id", "partition", "generation", "next_offset")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    topic_id: str
    partition: int
    generation: int
    next_offset: int
    def __init__(self, topic_id: _Optional[str] = ..., partition: _Optional[int] = ..., generation: _Optional[int] = ..., next_offset: _Optional[int] = ...) -> None: ...

class ConsumeAssign(_message.Message):
    __slots__ = ("topic", "topic_id", "partitions", "start", "credit_bytes", "end", "stored_batches", "decompress", "accepted_codecs", "key", "in_key_partition", "position", "allow_gaps")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    CREDIT_BYTES_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    STORED_BATCHES_FIELD_NUMBER: _ClassVar[int]
    DECOMPRESS_FIELD_NUMBER: _ClassVar[int]
    ACCEPTED_CODECS_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    IN_KEY_PARTITION_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    ALLOW_GAPS_FIELD_NUMBER: _ClassVar[int]
    topic: str
    topic_id: str
    partitions: _containers.RepeatedCompositeFieldContainer[PartitionStart]
    start: OffsetSpec
    credit_bytes: int
    end: OffsetSpec
    stored_batches: bool
    decompress: bool
    accepted_codecs: _containers.RepeatedScalarFieldContainer[_record_pb2.Codec]
    key: bytes
    in_key_partition: bool
    position: Position
    allow_gaps: bool
    def __init__(self, topic: _Optional[str] = ..., topic_id: _Optional[str] = ..., partitions: _Optional[_Iterable[_Union[PartitionStart, _Mapping]]] = ..., start: _Optional[_Union[OffsetSpec, _Mapping]] = ..., credit_bytes: _Optional[int] = ..., end: _Optional[_Union[OffsetSpec, _Mapping]] = ..., stored_batches: _Optional[bool] = ..., decompress: _Optional[bool] = ..., accepted_codecs: _Optional[_Iterable[_Union[_record_pb2.Codec, str]]] = ..., key: _Optional[bytes] = ..., in_key_partition: _Optional[bool] = ..., position: _Optional[_Union[Position, _Mapping]] = ..., allow_gaps: _Optional[bool] = ...) -> None: ...

class ConsumeStart(_message.Message):
    __slots__ = ("assignment_id", "next_offset")
    ASSIGNMENT_ID_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    assignment_id: int
    next_offset: int
    def __init__(self, assignment_id: _Optional[int] = ..., next_offset: _Optional[int] = ...) -> None: ...

class ConsumeCredit(_message.Message):
    __slots__ = ("bytes",)
    BYTES_FIELD_NUMBER: _ClassVar[int]
    bytes: int
    def __init__(self, bytes: _Optional[int] = ...) -> None: ...

class AssignmentCommit(_message.Message):
    __slots__ = ("assignment_id", "next_offset", "leader_epoch", "metadata")
    ASSIGNMENT_ID_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    assignment_id: int
    next_offset: int
    leader_epoch: int
    metadata: str
    def __init__(self, assignment_id: _Optional[int] = ..., next_offset: _Optional[int] = ..., leader_epoch: _Optional[int] = ..., metadata: _Optional[str] = ...) -> None: ...

class ConsumeCommit(_message.Message):
    __slots__ = ("request_id", "offsets")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    offsets: _containers.RepeatedCompositeFieldContainer[AssignmentCommit]
    def __init__(self, request_id: _Optional[int] = ..., offsets: _Optional[_Iterable[_Union[AssignmentCommit, _Mapping]]] = ...) -> None: ...

class ConsumePause(_message.Message):
    __slots__ = ("assignment_ids",)
    ASSIGNMENT_IDS_FIELD_NUMBER: _ClassVar[int]
    assignment_ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, assignment_ids: _Optional[_Iterable[int]] = ...) -> None: ...

class ConsumeResume(_message.Message):
    __slots__ = ("assignment_ids",)
    ASSIGNMENT_IDS_FIELD_NUMBER: _ClassVar[int]
    assignment_ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, assignment_ids: _Optional[_Iterable[int]] = ...) -> None: ...

class ConsumeRevokeAck(_message.Message):
    __slots__ = ("assignment_ids",)
    ASSIGNMENT_IDS_FIELD_NUMBER: _ClassVar[int]
    assignment_ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, assignment_ids: _Optional[_Iterable[int]] = ...) -> None: ...

class ConsumeLeave(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ConsumeHeartbeat(_message.Message):
    __slots__ = ("positions",)
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    positions: _containers.RepeatedCompositeFieldContainer[AssignmentPosition]
    def __init__(self, positions: _Optional[_Iterable[_Union[AssignmentPosition, _Mapping]]] = ...) -> None: ...

class ConsumeRequest(_message.Message):
    __slots__ = ("join", "assign", "credit", "commit", "pause", "resume", "revoke_ack", "heartbeat", "leave", "start")
    JOIN_FIELD_NUMBER: _ClassVar[int]
    ASSIGN_FIELD_NUMBER: _ClassVar[int]
    CREDIT_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    PAUSE_FIELD_NUMBER: _ClassVar[int]
    RESUME_FIELD_NUMBER: _ClassVar[int]
    REVOKE_ACK_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_FIELD_NUMBER: _ClassVar[int]
    LEAVE_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    join: ConsumeJoin
    assign: ConsumeAssign
    credit: ConsumeCredit
    commit: ConsumeCommit
    pause: ConsumePause
    resume: ConsumeResume
    revoke_ack: ConsumeRevokeAck
    heartbeat: ConsumeHeartbeat
    leave: ConsumeLeave
    start: ConsumeStart
    def __init__(self, join: _Optional[_Union[ConsumeJoin, _Mapping]] = ..., assign: _Optional[_Union[ConsumeAssign, _Mapping]] = ..., credit: _Optional[_Union[ConsumeCredit, _Mapping]] = ..., commit: _Optional[_Union[ConsumeCommit, _Mapping]] = ..., pause: _Optional[_Union[ConsumePause, _Mapping]] = ..., resume: _Optional[_Union[ConsumeResume, _Mapping]] = ..., revoke_ack: _Optional[_Union[ConsumeRevokeAck, _Mapping]] = ..., heartbeat: _Optional[_Union[ConsumeHeartbeat, _Mapping]] = ..., leave: _Optional[_Union[ConsumeLeave, _Mapping]] = ..., start: _Optional[_Union[ConsumeStart, _Mapping]] = ...) -> None: ...

class ConsumeJoined(_message.Message):
    __slots__ = ("group_id", "member_id", "session_timeout_ms", "heartbeat_interval_ms", "disconnect_timeout_ms")
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    SESSION_TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_INTERVAL_MS_FIELD_NUMBER: _ClassVar[int]
    DISCONNECT_TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    group_id: str
    member_id: str
    session_timeout_ms: int
    heartbeat_interval_ms: int
    disconnect_timeout_ms: int
    def __init__(self, group_id: _Optional[str] = ..., member_id: _Optional[str] = ..., session_timeout_ms: _Optional[int] = ..., heartbeat_interval_ms: _Optional[int] = ..., disconnect_timeout_ms: _Optional[int] = ...) -> None: ...

class Assignment(_message.Message):
    __slots__ = ("assignment_id", "topic", "topic_id", "partition", "generation", "next_offset", "resumed", "metadata", "high_watermark", "log_start_offset", "end_offset", "reading_since_ms")
    ASSIGNMENT_ID_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    RESUMED_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    HIGH_WATERMARK_FIELD_NUMBER: _ClassVar[int]
    LOG_START_OFFSET_FIELD_NUMBER: _ClassVar[int]
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    READING_SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    assignment_id: int
    topic: str
    topic_id: str
    partition: int
    generation: int
    next_offset: int
    resumed: bool
    metadata: str
    high_watermark: int
    log_start_offset: int
    end_offset: int
    reading_since_ms: int
    def __init__(self, assignment_id: _Optional[int] = ..., topic: _Optional[str] = ..., topic_id: _Optional[str] = ..., partition: _Optional[int] = ..., generation: _Optional[int] = ..., next_offset: _Optional[int] = ..., resumed: _Optional[bool] = ..., metadata: _Optional[str] = ..., high_watermark: _Optional[int] = ..., log_start_offset: _Optional[int] = ..., end_offset: _Optional[int] = ..., reading_since_ms: _Optional[int] = ...) -> None: ...

class ConsumeAssigned(_message.Message):
    __slots__ = ("assignments", "warning")
    ASSIGNMENTS_FIELD_NUMBER: _ClassVar[int]
    WARNING_FIELD_NUMBER: _ClassVar[int]
    assignments: _containers.RepeatedCompositeFieldContainer[Assignment]
    warning: str
    def __init__(self, assignments: _Optional[_Iterable[_Union[Assignment, _Mapping]]] = ..., warning: _Optional[str] = ...) -> None: ...

class ConsumeRevoke(_message.Message):
    __slots__ = ("assignment_ids", "deadline_ms")
    ASSIGNMENT_IDS_FIELD_NUMBER: _ClassVar[int]
    DEADLINE_MS_FIELD_NUMBER: _ClassVar[int]
    assignment_ids: _containers.RepeatedScalarFieldContainer[int]
    deadline_ms: int
    def __init__(self, assignment_ids: _Optional[_Iterable[int]] = ..., deadline_ms: _Optional[int] = ...) -> None: ...

class ConsumeLost(_message.Message):
    __slots__ = ("assignment_ids", "reason")
    ASSIGNMENT_IDS_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    assignment_ids: _containers.RepeatedScalarFieldContainer[int]
    reason: LostReason
    def __init__(self, assignment_ids: _Optional[_Iterable[int]] = ..., reason: _Optional[_Union[LostReason, str]] = ...) -> None: ...

class ConsumeData(_message.Message):
    __slots__ = ("assignment_id", "records", "batches", "next_offset", "high_watermark", "credit_used_bytes", "topic", "partition")
    ASSIGNMENT_ID_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    HIGH_WATERMARK_FIELD_NUMBER: _ClassVar[int]
    CREDIT_USED_BYTES_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    assignment_id: int
    records: _containers.RepeatedCompositeFieldContainer[_record_pb2.StoredRecord]
    batches: _containers.RepeatedCompositeFieldContainer[_record_pb2.StoredBatch]
    next_offset: int
    high_watermark: int
    credit_used_bytes: int
    topic: str
    partition: int
    def __init__(self, assignment_id: _Optional[int] = ..., records: _Optional[_Iterable[_Union[_record_pb2.StoredRecord, _Mapping]]] = ..., batches: _Optional[_Iterable[_Union[_record_pb2.StoredBatch, _Mapping]]] = ..., next_offset: _Optional[int] = ..., high_watermark: _Optional[int] = ..., credit_used_bytes: _Optional[int] = ..., topic: _Optional[str] = ..., partition: _Optional[int] = ...) -> None: ...

class ConsumeGap(_message.Message):
    __slots__ = ("assignment_id", "from_offset", "to_offset", "is_skip", "follows_lost_records")
    ASSIGNMENT_ID_FIELD_NUMBER: _ClassVar[int]
    FROM_OFFSET_FIELD_NUMBER: _ClassVar[int]
    TO_OFFSET_FIELD_NUMBER: _ClassVar[int]
    IS_SKIP_FIELD_NUMBER: _ClassVar[int]
    FOLLOWS_LOST_RECORDS_FIELD_NUMBER: _ClassVar[int]
    assignment_id: int
    from_offset: int
    to_offset: int
    is_skip: bool
    follows_lost_records: bool
    def __init__(self, assignment_id: _Optional[int] = ..., from_offset: _Optional[int] = ..., to_offset: _Optional[int] = ..., is_skip: _Optional[bool] = ..., follows_lost_records: _Optional[bool] = ...) -> None: ...

class AssignmentCommitOutcome(_message.Message):
    __slots__ = ("assignment_id", "next_offset", "error")
    ASSIGNMENT_ID_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    assignment_id: int
    next_offset: int
    error: _error_pb2.ErrorDetail
    def __init__(self, assignment_id: _Optional[int] = ..., next_offset: _Optional[int] = ..., error: _Optional[_Union[_error_pb2.ErrorDetail, _Mapping]] = ...) -> None: ...

class ConsumeCommitted(_message.Message):
    __slots__ = ("request_id", "outcomes")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    OUTCOMES_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    outcomes: _containers.RepeatedCompositeFieldContainer[AssignmentCommitOutcome]
    def __init__(self, request_id: _Optional[int] = ..., outcomes: _Optional[_Iterable[_Union[AssignmentCommitOutcome, _Mapping]]] = ...) -> None: ...

class AssignmentPosition(_message.Message):
    __slots__ = ("assignment_id", "next_offset", "high_watermark", "log_start_offset")
    ASSIGNMENT_ID_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    HIGH_WATERMARK_FIELD_NUMBER: _ClassVar[int]
    LOG_START_OFFSET_FIELD_NUMBER: _ClassVar[int]
    assignment_id: int
    next_offset: int
    high_watermark: int
    log_start_offset: int
    def __init__(self, assignment_id: _Optional[int] = ..., next_offset: _Optional[int] = ..., high_watermark: _Optional[int] = ..., log_start_offset: _Optional[int] = ...) -> None: ...

class ConsumeResponse(_message.Message):
    __slots__ = ("joined", "assigned", "revoke", "lost", "data", "gap", "committed", "heartbeat")
    JOINED_FIELD_NUMBER: _ClassVar[int]
    ASSIGNED_FIELD_NUMBER: _ClassVar[int]
    REVOKE_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    GAP_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_FIELD_NUMBER: _ClassVar[int]
    joined: ConsumeJoined
    assigned: ConsumeAssigned
    revoke: ConsumeRevoke
    lost: ConsumeLost
    data: ConsumeData
    gap: ConsumeGap
    committed: ConsumeCommitted
    heartbeat: ConsumeHeartbeat
    def __init__(self, joined: _Optional[_Union[ConsumeJoined, _Mapping]] = ..., assigned: _Optional[_Union[ConsumeAssigned, _Mapping]] = ..., revoke: _Optional[_Union[ConsumeRevoke, _Mapping]] = ..., lost: _Optional[_Union[ConsumeLost, _Mapping]] = ..., data: _Optional[_Union[ConsumeData, _Mapping]] = ..., gap: _Optional[_Union[ConsumeGap, _Mapping]] = ..., committed: _Optional[_Union[ConsumeCommitted, _Mapping]] = ..., heartbeat: _Optional[_Union[ConsumeHeartbeat, _Mapping]] = ...) -> None: ...

class ListOffsetsRequest(_message.Message):
    __slots__ = ("topic", "topic_id", "partitions", "spec")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    SPEC_FIELD_NUMBER: _ClassVar[int]
    topic: str
    topic_id: str
    partitions: _containers.RepeatedScalarFieldContainer[int]
    spec: OffsetSpec
    def __init__(self, topic: _Optional[str] = ..., topic_id: _Optional[str] = ..., partitions: _Optional[_Iterable[int]] = ..., spec: _Optional[_Union[OffsetSpec, _Mapping]] = ...) -> None: ...

class PartitionOffset(_message.Message):
    __slots__ = ("partition", "offset", "log_start_offset", "high_watermark", "leader_epoch", "acknowledged_end", "skips", "tombstones_deleted_before", "event_time_lead_ms", "local_start_offset")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    LOG_START_OFFSET_FIELD_NUMBER: _ClassVar[int]
    HIGH_WATERMARK_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    ACKNOWLEDGED_END_FIELD_NUMBER: _ClassVar[int]
    SKIPS_FIELD_NUMBER: _ClassVar[int]
    TOMBSTONES_DELETED_BEFORE_FIELD_NUMBER: _ClassVar[int]
    EVENT_TIME_LEAD_MS_FIELD_NUMBER: _ClassVar[int]
    LOCAL_START_OFFSET_FIELD_NUMBER: _ClassVar[int]
    partition: int
    offset: int
    log_start_offset: int
    high_watermark: int
    leader_epoch: int
    acknowledged_end: int
    skips: _containers.RepeatedCompositeFieldContainer[_record_pb2.OffsetRange]
    tombstones_deleted_before: int
    event_time_lead_ms: int
    local_start_offset: int
    def __init__(self, partition: _Optional[int] = ..., offset: _Optional[int] = ..., log_start_offset: _Optional[int] = ..., high_watermark: _Optional[int] = ..., leader_epoch: _Optional[int] = ..., acknowledged_end: _Optional[int] = ..., skips: _Optional[_Iterable[_Union[_record_pb2.OffsetRange, _Mapping]]] = ..., tombstones_deleted_before: _Optional[int] = ..., event_time_lead_ms: _Optional[int] = ..., local_start_offset: _Optional[int] = ...) -> None: ...

class ListOffsetsResponse(_message.Message):
    __slots__ = ("topic_id", "offsets", "warning")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    WARNING_FIELD_NUMBER: _ClassVar[int]
    topic_id: str
    offsets: _containers.RepeatedCompositeFieldContainer[PartitionOffset]
    warning: str
    def __init__(self, topic_id: _Optional[str] = ..., offsets: _Optional[_Iterable[_Union[PartitionOffset, _Mapping]]] = ..., warning: _Optional[str] = ...) -> None: ...

class InitProducerRequest(_message.Message):
    __slots__ = ("topic", "topic_id", "partition", "producer_id")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    topic: str
    topic_id: str
    partition: int
    producer_id: int
    def __init__(self, topic: _Optional[str] = ..., topic_id: _Optional[str] = ..., partition: _Optional[int] = ..., producer_id: _Optional[int] = ...) -> None: ...

class InitProducerResponse(_message.Message):
    __slots__ = ("topic_id", "producer_id", "producer_epoch", "next_sequence", "fenced_end_sequence", "fenced_epoch")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    NEXT_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    FENCED_END_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    FENCED_EPOCH_FIELD_NUMBER: _ClassVar[int]
    topic_id: str
    producer_id: int
    producer_epoch: int
    next_sequence: int
    fenced_end_sequence: int
    fenced_epoch: int
    def __init__(self, topic_id: _Optional[str] = ..., producer_id: _Optional[int] = ..., producer_epoch: _Optional[int] = ..., next_sequence: _Optional[int] = ..., fenced_end_sequence: _Optional[int] = ..., fenced_epoch: _Optional[int] = ...) -> None: ...
