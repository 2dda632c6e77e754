from quipu.v1 import access_pb2 as _access_pb2
from quipu.v1 import error_pb2 as _error_pb2
from quipu.v1 import record_pb2 as _record_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ReceiveRequest(_message.Message):
    __slots__ = ("group", "max_records", "lease_ms", "wait_ms", "call_id", "is_repeated", "repetition", "dead_letters", "prefetch")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    MAX_RECORDS_FIELD_NUMBER: _ClassVar[int]
    LEASE_MS_FIELD_NUMBER: _ClassVar[int]
    WAIT_MS_FIELD_NUMBER: _ClassVar[int]
    CALL_ID_FIELD_NUMBER: _ClassVar[int]
    IS_REPEATED_FIELD_NUMBER: _ClassVar[int]
    REPETITION_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTERS_FIELD_NUMBER: _ClassVar[int]
    PREFETCH_FIELD_NUMBER: _ClassVar[int]
    group: str
    max_records: int
    lease_ms: int
    wait_ms: int
    call_id: int
    is_repeated: bool
    repetition: int
    dead_letters: bool
    prefetch: bool
    def __init__(self, group: _Optional[str] = ..., max_records: _Optional[int] = ..., lease_ms: _Optional[int] = ..., wait_ms: _Optional[int] = ..., call_id: _Optional[int] = ..., is_repeated: _Optional[bool] = ..., repetition: _Optional[int] = ..., dead_letters: _Optional[bool] = ..., prefetch: _Optional[bool] = ...) -> None: ...

class Delivery(_message.Message):
    __slots__ = ("receipt", "record", "attempt", "topic", "partition", "offset", "append_time_ms", "redelivered")
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    RECORD_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    APPEND_TIME_MS_FIELD_NUMBER: _ClassVar[int]
    REDELIVERED_FIELD_NUMBER: _ClassVar[int]
    receipt: str
    record: _record_pb2.LogRecord
    attempt: int
    topic: str
    partition: int
    offset: int
    append_time_ms: int
    redelivered: bool
    def __init__(self, receipt: _Optional[str] = ..., record: _Optional[_Union[_record_pb2.LogRecord, _Mapping]] = ..., attempt: _Optional[int] = ..., topic: _Optional[str] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ..., append_time_ms: _Optional[int] = ..., redelivered: _Optional[bool] = ...) -> None: ...

class ReceiveResponse(_message.Message):
    __slots__ = ("deliveries", "queue_full")
    DELIVERIES_FIELD_NUMBER: _ClassVar[int]
    QUEUE_FULL_FIELD_NUMBER: _ClassVar[int]
    deliveries: _containers.RepeatedCompositeFieldContainer[Delivery]
    queue_full: _error_pb2.ErrorDetail
    def __init__(self, deliveries: _Optional[_Iterable[_Union[Delivery, _Mapping]]] = ..., queue_full: _Optional[_Union[_error_pb2.ErrorDetail, _Mapping]] = ...) -> None: ...

class AckRequest(_message.Message):
    __slots__ = ("receipts",)
    RECEIPTS_FIELD_NUMBER: _ClassVar[int]
    receipts: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, receipts: _Optional[_Iterable[str]] = ...) -> None: ...

class AckResponse(_message.Message):
    __slots__ = ("lost",)
    LOST_FIELD_NUMBER: _ClassVar[int]
    lost: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, lost: _Optional[_Iterable[str]] = ...) -> None: ...

class NackRequest(_message.Message):
    __slots__ = ("receipts", "error", "retry_after_ms", "postpone", "dead_letter")
    RECEIPTS_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    RETRY_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    POSTPONE_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTER_FIELD_NUMBER: _ClassVar[int]
    receipts: _containers.RepeatedScalarFieldContainer[str]
    error: str
    retry_after_ms: int
    postpone: bool
    dead_letter: bool
    def __init__(self, receipts: _Optional[_Iterable[str]] = ..., error: _Optional[str] = ..., retry_after_ms: _Optional[int] = ..., postpone: _Optional[bool] = ..., dead_letter: _Optional[bool] = ...) -> None: ...

class NackResponse(_message.Message):
    __slots__ = ("lost",)
    LOST_FIELD_NUMBER: _ClassVar[int]
    lost: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, lost: _Optional[_Iterable[str]] = ...) -> None: ...

class ExtendRequest(_message.Message):
    __slots__ = ("receipts", "lease_ms", "may_shorten")
    RECEIPTS_FIELD_NUMBER: _ClassVar[int]
    LEASE_MS_FIELD_NUMBER: _ClassVar[int]
    MAY_SHORTEN_FIELD_NUMBER: _ClassVar[int]
    receipts: _containers.RepeatedScalarFieldContainer[str]
    lease_ms: int
    may_shorten: bool
    def __init__(self, receipts: _Optional[_Iterable[str]] = ..., lease_ms: _Optional[int] = ..., may_shorten: _Optional[bool] = ...) -> None: ...

class ExtendResponse(_message.Message):
    __slots__ = ("lost",)
    LOST_FIELD_NUMBER: _ClassVar[int]
    lost: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, lost: _Optional[_Iterable[str]] = ...) -> None: ...

class WorkRequest(_message.Message):
    __slots__ = ("request_id", "receive", "ack", "nack", "extend")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    RECEIVE_FIELD_NUMBER: _ClassVar[int]
    ACK_FIELD_NUMBER: _ClassVar[int]
    NACK_FIELD_NUMBER: _ClassVar[int]
    EXTEND_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    receive: ReceiveRequest
    ack: AckRequest
    nack: NackRequest
    extend: ExtendRequest
    def __init__(self, request_id: _Optional[int] = ..., receive: _Optional[_Union[ReceiveRequest, _Mapping]] = ..., ack: _Optional[_Union[AckRequest, _Mapping]] = ..., nack: _Optional[_Union[NackRequest, _Mapping]] = ..., extend: _Optional[_Union[ExtendRequest, _Mapping]] = ...) -> None: ...

class WorkResponse(_message.Message):
    __slots__ = ("request_id", "receive", "ack", "nack", "extend", "error")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    RECEIVE_FIELD_NUMBER: _ClassVar[int]
    ACK_FIELD_NUMBER: _ClassVar[int]
    NACK_FIELD_NUMBER: _ClassVar[int]
    EXTEND_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    receive: ReceiveResponse
    ack: AckResponse
    nack: NackResponse
    extend: ExtendResponse
    error: _error_pb2.ErrorDetail
    def __init__(self, request_id: _Optional[int] = ..., receive: _Optional[_Union[ReceiveResponse, _Mapping]] = ..., ack: _Optional[_Union[AckResponse, _Mapping]] = ..., nack: _Optional[_Union[NackResponse, _Mapping]] = ..., extend: _Optional[_Union[ExtendResponse, _Mapping]] = ..., error: _Optional[_Union[_error_pb2.ErrorDetail, _Mapping]] = ...) -> None: ...

class FailedRecordFilter(_message.Message):
    __slots__ = ("group", "error", "retrying", "topic", "partition", "offset", "failed_until_ms", "exact_error")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    RETRYING_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    FAILED_UNTIL_MS_FIELD_NUMBER: _ClassVar[int]
    EXACT_ERROR_FIELD_NUMBER: _ClassVar[int]
    group: str
    error: str
    retrying: bool
    topic: str
    partition: int
    offset: int
    failed_until_ms: int
    exact_error: bool
    def __init__(self, group: _Optional[str] = ..., error: _Optional[str] = ..., retrying: _Optional[bool] = ..., topic: _Optional[str] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ..., failed_until_ms: _Optional[int] = ..., exact_error: _Optional[bool] = ...) -> None: ...

class FailedRecord(_message.Message):
    __slots__ = ("topic", "partition", "offset", "failures", "error", "failed_ms", "is_dead", "record", "first_failed_ms")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    FAILURES_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    FAILED_MS_FIELD_NUMBER: _ClassVar[int]
    IS_DEAD_FIELD_NUMBER: _ClassVar[int]
    RECORD_FIELD_NUMBER: _ClassVar[int]
    FIRST_FAILED_MS_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    offset: int
    failures: int
    error: str
    failed_ms: int
    is_dead: bool
    record: _record_pb2.LogRecord
    first_failed_ms: int
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ..., failures: _Optional[int] = ..., error: _Optional[str] = ..., failed_ms: _Optional[int] = ..., is_dead: _Optional[bool] = ..., record: _Optional[_Union[_record_pb2.LogRecord, _Mapping]] = ..., first_failed_ms: _Optional[int] = ...) -> None: ...

class ListFailedRecordsRequest(_message.Message):
    __slots__ = ("filter", "page_size", "page_token", "with_records")
    FILTER_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    WITH_RECORDS_FIELD_NUMBER: _ClassVar[int]
    filter: FailedRecordFilter
    page_size: int
    page_token: str
    with_records: bool
    def __init__(self, filter: _Optional[_Union[FailedRecordFilter, _Mapping]] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ..., with_records: _Optional[bool] = ...) -> None: ...

class ListFailedRecordsResponse(_message.Message):
    __slots__ = ("records", "next_page_token")
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    records: _containers.RepeatedCompositeFieldContainer[FailedRecord]
    next_page_token: str
    def __init__(self, records: _Optional[_Iterable[_Union[FailedRecord, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class RedriveRecordsRequest(_message.Message):
    __slots__ = ("filter", "max_records", "validate_only")
    FILTER_FIELD_NUMBER: _ClassVar[int]
    MAX_RECORDS_FIELD_NUMBER: _ClassVar[int]
    VALIDATE_ONLY_FIELD_NUMBER: _ClassVar[int]
    filter: FailedRecordFilter
    max_records: int
    validate_only: bool
    def __init__(self, filter: _Optional[_Union[FailedRecordFilter, _Mapping]] = ..., max_records: _Optional[int] = ..., validate_only: _Optional[bool] = ...) -> None: ...

class RedriveRecordsResponse(_message.Message):
    __slots__ = ("records", "deleted", "expired")
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    EXPIRED_FIELD_NUMBER: _ClassVar[int]
    records: int
    deleted: int
    expired: int
    def __init__(self, records: _Optional[int] = ..., deleted: _Optional[int] = ..., expired: _Optional[int] = ...) -> None: ...

class DropRecordsRequest(_message.Message):
    __slots__ = ("filter", "max_records", "validate_only")
    FILTER_FIELD_NUMBER: _ClassVar[int]
    MAX_RECORDS_FIELD_NUMBER: _ClassVar[int]
    VALIDATE_ONLY_FIELD_NUMBER: _ClassVar[int]
    filter: FailedRecordFilter
    max_records: int
    validate_only: bool
    def __init__(self, filter: _Optional[_Union[FailedRecordFilter, _Mapping]] = ..., max_records: _Optional[int] = ..., validate_only: _Optional[bool] = ...) -> None: ...

class DropRecordsResponse(_message.Message):
    __slots__ = ("records", "last_failed_ms")
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    LAST_FAILED_MS_FIELD_NUMBER: _ClassVar[int]
    records: int
    last_failed_ms: int
    def __init__(self, records: _Optional[int] = ..., last_failed_ms: _Optional[int] = ...) -> None: ...
