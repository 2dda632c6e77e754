from quipu.v1 import access_pb2 as _access_pb2
from quipu.v1 import group_pb2 as _group_pb2
from quipu.v1 import log_pb2 as _log_pb2
from quipu.v1 import queue_pb2 as _queue_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class WriteRequest(_message.Message):
    __slots__ = ("records", "offsets", "acks", "writer", "number")
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    ACKS_FIELD_NUMBER: _ClassVar[int]
    WRITER_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    records: _containers.RepeatedCompositeFieldContainer[_log_pb2.ProduceRequest]
    offsets: _containers.RepeatedCompositeFieldContainer[_group_pb2.CommitOffsetsRequest]
    acks: _containers.RepeatedCompositeFieldContainer[_queue_pb2.AckRequest]
    writer: str
    number: int
    def __init__(self, records: _Optional[_Iterable[_Union[_log_pb2.ProduceRequest, _Mapping]]] = ..., offsets: _Optional[_Iterable[_Union[_group_pb2.CommitOffsetsRequest, _Mapping]]] = ..., acks: _Optional[_Iterable[_Union[_queue_pb2.AckRequest, _Mapping]]] = ..., writer: _Optional[str] = ..., number: _Optional[int] = ...) -> None: ...

class WrittenBatch(_message.Message):
    __slots__ = ("topic", "partition", "base_offset", "record_count")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    BASE_OFFSET_FIELD_NUMBER: _ClassVar[int]
    RECORD_COUNT_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    base_offset: int
    record_count: int
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., base_offset: _Optional[int] = ..., record_count: _Optional[int] = ...) -> None: ...

class WriteResponse(_message.Message):
    __slots__ = ("batches", "is_repeated")
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    IS_REPEATED_FIELD_NUMBER: _ClassVar[int]
    batches: _containers.RepeatedCompositeFieldContainer[WrittenBatch]
    is_repeated: bool
    def __init__(self, batches: _Optional[_Iterable[_Union[WrittenBatch, _Mapping]]] = ..., is_repeated: _Optional[bool] = ...) -> None: ...

class ListTransactionsRequest(_message.Message):
    __slots__ = ("page_size", "page_token")
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    page_size: int
    page_token: str
    def __init__(self, page_size: _Optional[int] = ..., page_token: _Optional[str] = ...) -> None: ...

class Transaction(_message.Message):
    __slots__ = ("id", "user", "is_open", "age_ms", "timeout_ms", "topics")
    ID_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    IS_OPEN_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    id: str
    user: str
    is_open: bool
    age_ms: int
    timeout_ms: int
    topics: _containers.RepeatedCompositeFieldContainer[_group_pb2.TopicPartitions]
    def __init__(self, id: _Optional[str] = ..., user: _Optional[str] = ..., is_open: _Optional[bool] = ..., age_ms: _Optional[int] = ..., timeout_ms: _Optional[int] = ..., topics: _Optional[_Iterable[_Union[_group_pb2.TopicPartitions, _Mapping]]] = ...) -> None: ...

class ListTransactionsResponse(_message.Message):
    __slots__ = ("transactions", "next_page_token")
    TRANSACTIONS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    transactions: _containers.RepeatedCompositeFieldContainer[Transaction]
    next_page_token: str
    def __init__(self, transactions: _Optional[_Iterable[_Union[Transaction, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class AbortTransactionRequest(_message.Message):
    __slots__ = ("id",)
    ID_FIELD_NUMBER: _ClassVar[int]
    id: str
    def __init__(self, id: _Optional[str] = ...) -> None: ...

class AbortTransactionResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...
