from google.protobuf import descriptor_pb2 as _descriptor_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ErrorReason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ERROR_REASON_UNSPECIFIED: _ClassVar[ErrorReason]
    ERROR_REASON_INVALID_FIELD: _ClassVar[ErrorReason]
    ERROR_REASON_INVALID_NAME: _ClassVar[ErrorReason]
    ERROR_REASON_INVALID_CONFIG: _ClassVar[ErrorReason]
    ERROR_REASON_CORRUPT_BATCH: _ClassVar[ErrorReason]
    ERROR_REASON_CHECKSUM_MISMATCH: _ClassVar[ErrorReason]
    ERROR_REASON_RECORD_TOO_LARGE: _ClassVar[ErrorReason]
    ERROR_REASON_BATCH_TOO_LARGE: _ClassVar[ErrorReason]
    ERROR_REASON_DECOMPRESSED_TOO_LARGE: _ClassVar[ErrorReason]
    ERROR_REASON_UNSUPPORTED_CODEC: _ClassVar[ErrorReason]
    ERROR_REASON_UNKNOWN_TOPIC: _ClassVar[ErrorReason]
    ERROR_REASON_UNKNOWN_TOPIC_ID: _ClassVar[ErrorReason]
    ERROR_REASON_UNKNOWN_PARTITION: _ClassVar[ErrorReason]
    ERROR_REASON_UNKNOWN_NODE: _ClassVar[ErrorReason]
    ERROR_REASON_TOPIC_EXISTS: _ClassVar[ErrorReason]
    ERROR_REASON_OFFSET_OUT_OF_RANGE: _ClassVar[ErrorReason]
    ERROR_REASON_UNKNOWN_PRODUCER_ID: _ClassVar[ErrorReason]
    ERROR_REASON_PRODUCER_FENCED: _ClassVar[ErrorReason]
    ERROR_REASON_OUT_OF_ORDER_SEQUENCE: _ClassVar[ErrorReason]
    ERROR_REASON_SEQUENCE_REUSED: _ClassVar[ErrorReason]
    ERROR_REASON_FAILED_PRECONDITION: _ClassVar[ErrorReason]
    ERROR_REASON_NOT_ENOUGH_NODES: _ClassVar[ErrorReason]
    ERROR_REASON_NOT_LEADER: _ClassVar[ErrorReason]
    ERROR_REASON_LEADER_NOT_AVAILABLE: _ClassVar[ErrorReason]
    ERROR_REASON_NODE_DRAINING: _ClassVar[ErrorReason]
    ERROR_REASON_NODE_STARTING: _ClassVar[ErrorReason]
    ERROR_REASON_OUTCOME_UNKNOWN: _ClassVar[ErrorReason]
    ERROR_REASON_OVERLOADED: _ClassVar[ErrorReason]
    ERROR_REASON_DISK_FULL: _ClassVar[ErrorReason]
    ERROR_REASON_LIMIT_REACHED: _ClassVar[ErrorReason]
    ERROR_REASON_SLOW_CONSUMER: _ClassVar[ErrorReason]
    ERROR_REASON_DATA_LOSS: _ClassVar[ErrorReason]
    ERROR_REASON_STORAGE_FAILED: _ClassVar[ErrorReason]
    ERROR_REASON_INTERNAL: _ClassVar[ErrorReason]
    ERROR_REASON_UNKNOWN_GROUP: _ClassVar[ErrorReason]
    ERROR_REASON_GROUP_EXISTS: _ClassVar[ErrorReason]
    ERROR_REASON_GROUP_NOT_EMPTY: _ClassVar[ErrorReason]
    ERROR_REASON_UNKNOWN_MEMBER_ID: _ClassVar[ErrorReason]
    ERROR_REASON_PARTITION_NOT_ASSIGNED: _ClassVar[ErrorReason]
    ERROR_REASON_ILLEGAL_GENERATION: _ClassVar[ErrorReason]
    ERROR_REASON_FENCED_INSTANCE_ID: _ClassVar[ErrorReason]
    ERROR_REASON_OFFSET_REGRESSED: _ClassVar[ErrorReason]
    ERROR_REASON_CONNECTION_EXPIRED: _ClassVar[ErrorReason]
    ERROR_REASON_READ_ONLY_MIRROR: _ClassVar[ErrorReason]
    ERROR_REASON_LINK_EXISTS: _ClassVar[ErrorReason]
    ERROR_REASON_UNKNOWN_LINK: _ClassVar[ErrorReason]
    ERROR_REASON_DIVERGED: _ClassVar[ErrorReason]
    ERROR_REASON_NOT_PRIMARY: _ClassVar[ErrorReason]
    ERROR_REASON_TLS_REQUIRED: _ClassVar[ErrorReason]
    ERROR_REASON_INVALID_TOKEN: _ClassVar[ErrorReason]
    ERROR_REASON_PERMISSION_DENIED: _ClassVar[ErrorReason]
    ERROR_REASON_UNKNOWN_USER: _ClassVar[ErrorReason]
    ERROR_REASON_USER_EXISTS: _ClassVar[ErrorReason]
    ERROR_REASON_WRONG_GROUP_MODE: _ClassVar[ErrorReason]
    ERROR_REASON_GROUP_HAS_KAFKA_CLIENTS: _ClassVar[ErrorReason]
    ERROR_REASON_QUEUE_FULL: _ClassVar[ErrorReason]
    ERROR_REASON_KEY_REQUIRED: _ClassVar[ErrorReason]
    ERROR_REASON_TRANSACTION_ABORTED: _ClassVar[ErrorReason]
    ERROR_REASON_TRANSACTION_OPEN: _ClassVar[ErrorReason]
    ERROR_REASON_WRITE_NUMBER_PASSED: _ClassVar[ErrorReason]
    ERROR_REASON_RECEIPT_LOST: _ClassVar[ErrorReason]
    ERROR_REASON_MESSAGE_TOO_LARGE: _ClassVar[ErrorReason]
    ERROR_REASON_BUCKET_UNAVAILABLE: _ClassVar[ErrorReason]
    ERROR_REASON_SESSION_EXPIRED: _ClassVar[ErrorReason]
    ERROR_REASON_UNKNOWN_EXCHANGE: _ClassVar[ErrorReason]
    ERROR_REASON_CONDITION_FAILED: _ClassVar[ErrorReason]
    ERROR_REASON_STALE_POSITION: _ClassVar[ErrorReason]
    ERROR_REASON_NOT_READY: _ClassVar[ErrorReason]
    ERROR_REASON_ID_REUSED: _ClassVar[ErrorReason]
    ERROR_REASON_PARTLY_STORED: _ClassVar[ErrorReason]
ERROR_REASON_UNSPECIFIED: ErrorReason
ERROR_REASON_INVALID_FIELD: ErrorReason
ERROR_REASON_INVALID_NAME: ErrorReason
ERROR_REASON_INVALID_CONFIG: ErrorReason
ERROR_REASON_CORRUPT_BATCH: ErrorReason
ERROR_REASON_CHECKSUM_MISMATCH: ErrorReason
ERROR_REASON_RECORD_TOO_LARGE: ErrorReason
ERROR_REASON_BATCH_TOO_LARGE: ErrorReason
ERROR_REASON_DECOMPRESSED_TOO_LARGE: ErrorReason
ERROR_REASON_UNSUPPORTED_CODEC: ErrorReason
ERROR_REASON_UNKNOWN_TOPIC: ErrorReason
ERROR_REASON_UNKNOWN_TOPIC_ID: ErrorReason
ERROR_REASON_UNKNOWN_PARTITION: ErrorReason
ERROR_REASON_UNKNOWN_NODE: ErrorReason
ERROR_REASON_TOPIC_EXISTS: ErrorReason
ERROR_REASON_OFFSET_OUT_OF_RANGE: ErrorReason
ERROR_REASON_UNKNOWN_PRODUCER_ID: ErrorReason
ERROR_REASON_PRODUCER_FENCED: ErrorReason
ERROR_REASON_OUT_OF_ORDER_SEQUENCE: ErrorReason
ERROR_REASON_SEQUENCE_REUSED: ErrorReason
ERROR_REASON_FAILED_PRECONDITION: ErrorReason
ERROR_REASON_NOT_ENOUGH_NODES: ErrorReason
ERROR_REASON_NOT_LEADER: ErrorReason
ERROR_REASON_LEADER_NOT_AVAILABLE: ErrorReason
ERROR_REASON_NODE_DRAINING: ErrorReason
ERROR_REASON_NODE_STARTING: ErrorReason
ERROR_REASON_OUTCOME_UNKNOWN: ErrorReason
ERROR_REASON_OVERLOADED: ErrorReason
ERROR_REASON_DISK_FULL: ErrorReason
ERROR_REASON_LIMIT_REACHED: ErrorReason
ERROR_REASON_SLOW_CONSUMER: ErrorReason
ERROR_REASON_DATA_LOSS: ErrorReason
ERROR_REASON_STORAGE_FAILED: ErrorReason
ERROR_REASON_INTERNAL: ErrorReason
ERROR_REASON_UNKNOWN_GROUP: ErrorReason
ERROR_REASON_GROUP_EXISTS: ErrorReason
ERROR_REASON_GROUP_NOT_EMPTY: ErrorReason
ERROR_REASON_UNKNOWN_MEMBER_ID: ErrorReason
ERROR_REASON_PARTITION_NOT_ASSIGNED: ErrorReason
ERROR_REASON_ILLEGAL_GENERATION: ErrorReason
ERROR_REASON_FENCED_INSTANCE_ID: ErrorReason
ERROR_REASON_OFFSET_REGRESSED: ErrorReason
ERROR_REASON_CONNECTION_EXPIRED: ErrorReason
ERROR_REASON_READ_ONLY_MIRROR: ErrorReason
ERROR_REASON_LINK_EXISTS: ErrorReason
ERROR_REASON_UNKNOWN_LINK: ErrorReason
ERROR_REASON_DIVERGED: ErrorReason
ERROR_REASON_NOT_PRIMARY: ErrorReason
ERROR_REASON_TLS_REQUIRED: ErrorReason
ERROR_REASON_INVALID_TOKEN: ErrorReason
ERROR_REASON_PERMISSION_DENIED: ErrorReason
ERROR_REASON_UNKNOWN_USER: ErrorReason
ERROR_REASON_USER_EXISTS: ErrorReason
ERROR_REASON_WRONG_GROUP_MODE: ErrorReason
ERROR_REASON_GROUP_HAS_KAFKA_CLIENTS: ErrorReason
ERROR_REASON_QUEUE_FULL: ErrorReason
ERROR_REASON_KEY_REQUIRED: ErrorReason
ERROR_REASON_TRANSACTION_ABORTED: ErrorReason
ERROR_REASON_TRANSACTION_OPEN: ErrorReason
ERROR_REASON_WRITE_NUMBER_PASSED: ErrorReason
ERROR_REASON_RECEIPT_LOST: ErrorReason
ERROR_REASON_MESSAGE_TOO_LARGE: ErrorReason
ERROR_REASON_BUCKET_UNAVAILABLE: ErrorReason
ERROR_REASON_SESSION_EXPIRED: ErrorReason
ERROR_REASON_UNKNOWN_EXCHANGE: ErrorReason
ERROR_REASON_CONDITION_FAILED: ErrorReason
ERROR_REASON_STALE_POSITION: ErrorReason
ERROR_REASON_NOT_READY: ErrorReason
ERROR_REASON_ID_REUSED: ErrorReason
ERROR_REASON_PARTLY_STORED: ErrorReason
HANDLING_FIELD_NUMBER: _ClassVar[int]
handling: _descriptor.FieldDescriptor

class ErrorHandling(_message.Message):
    __slots__ = ("code", "retry_after_ms", "remedy", "metadata")
    CODE_FIELD_NUMBER: _ClassVar[int]
    RETRY_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    REMEDY_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    code: str
    retry_after_ms: int
    remedy: str
    metadata: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, code: _Optional[str] = ..., retry_after_ms: _Optional[int] = ..., remedy: _Optional[str] = ..., metadata: _Optional[_Iterable[str]] = ...) -> None: ...

class ErrorDetail(_message.Message):
    __slots__ = ("code", "reason", "message", "metadata", "retry_after_ms", "is_not_stored")
    class MetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    CODE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    RETRY_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    IS_NOT_STORED_FIELD_NUMBER: _ClassVar[int]
    code: int
    reason: ErrorReason
    message: str
    metadata: _containers.ScalarMap[str, str]
    retry_after_ms: int
    is_not_stored: bool
    def __init__(self, code: _Optional[int] = ..., reason: _Optional[_Union[ErrorReason, str]] = ..., message: _Optional[str] = ..., metadata: _Optional[_Mapping[str, str]] = ..., retry_after_ms: _Optional[int] = ..., is_not_stored: _Optional[bool] = ...) -> None: ...
