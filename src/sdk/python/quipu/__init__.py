"""The Python client of the Quipu log server.

Example::

    import quipu

    with quipu.connect("log-1:7401,log-2:7401,log-3:7401") as client:
        client.create_topic("orders", partitions=6, exist_ok=True)

        with client.producer("orders") as producer:
            producer.send("2 cups", key="alice")

        for record in client.consume("orders", group="audit"):
            print(record.key, record.value)

`quipu.aio` provides the same API for asyncio, and `quipu.v1` contains the messages of the gRPC API.
The library logs to the logger "quipu". All times are in seconds.
"""

from ._client import Client, Consumer, Producer, Reader, Transaction, connect
from ._errors import (
    AlreadyExistsError,
    ClosedError,
    ConditionFailedError,
    ConflictError,
    InvalidArgumentError,
    NoReplyError,
    NotFoundError,
    OutcomeUnknownError,
    PermissionDeniedError,
    QuipuError,
    Reject,
    Retry,
    UnavailableError,
)
from ._producer import Delivery
from ._records import Gap, Job, Position, ReadPosition, Record, TopicPartition

__all__ = [
    "AlreadyExistsError",
    "Client",
    "ClosedError",
    "ConditionFailedError",
    "ConflictError",
    "Consumer",
    "Delivery",
    "Gap",
    "InvalidArgumentError",
    "Job",
    "NoReplyError",
    "NotFoundError",
    "OutcomeUnknownError",
    "PermissionDeniedError",
    "Position",
    "Producer",
    "QuipuError",
    "ReadPosition",
    "Reader",
    "Record",
    "Reject",
    "Retry",
    "TopicPartition",
    "Transaction",
    "UnavailableError",
    "connect",
]
