"""The Python client of the Quipu log server.

Example::

    import quipu

    with quipu.connect("log-1:7401,log-2:7401,log-3:7401") as client:
        client.create_topic("orders", partitions=6, exist_ok=True)

        with client.producer("orders") as producer:
            producer.send("2 cups", key="alice")

        for record in client.consume("orders", group="audit"):
            print(record.key, record.value)

`quipu.aio` provides the same API for asyncio, `quipu.testing` starts a server for tests, and
`quipu.v1` contains the messages of the gRPC API. The library logs to the logger "quipu".
All times are in seconds.
"""

from ._admin import Topics
from ._client import Client, Consumer, Producer, Reader, Transaction, connect
from ._encode import Compression
from ._errors import (
    AlreadyExistsError,
    ClosedError,
    ConditionFailedError,
    ConflictError,
    DeliveryError,
    FailedRecord,
    InvalidArgumentError,
    NoReplyError,
    NotFoundError,
    OutcomeUnknownError,
    PermissionDeniedError,
    QuipuError,
    Reject,
    Retry,
    StalePositionError,
    UnavailableError,
)
from ._position import AppendTime, EventTime, Place, Position
from ._producer import Delivery
from ._reader import Batch, Latest
from ._records import Data, Gap, Headers, HeadersLike, Job, Record, RecordMetadata, TopicPartition
from ._settings import File, Token

__all__ = [
    "AlreadyExistsError",
    "AppendTime",
    "Batch",
    "Client",
    "ClosedError",
    "Compression",
    "ConditionFailedError",
    "ConflictError",
    "Consumer",
    "Data",
    "Delivery",
    "DeliveryError",
    "EventTime",
    "FailedRecord",
    "File",
    "Gap",
    "Headers",
    "HeadersLike",
    "InvalidArgumentError",
    "Job",
    "Latest",
    "NoReplyError",
    "NotFoundError",
    "OutcomeUnknownError",
    "PermissionDeniedError",
    "Place",
    "Position",
    "Producer",
    "QuipuError",
    "Reader",
    "Record",
    "RecordMetadata",
    "Reject",
    "Retry",
    "StalePositionError",
    "Token",
    "TopicPartition",
    "Topics",
    "Transaction",
    "UnavailableError",
    "connect",
]
