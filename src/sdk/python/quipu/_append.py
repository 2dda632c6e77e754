"""Stores records with a call of their own, because they have a condition or a message id.

Without a message id, each call borrows a producer id and uses its next epoch. A new epoch starts at
sequence number 0 in every partition, so the call is safe to repeat although the node chooses the
partition.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from ._connection import Connection
from ._encode import encode_with_key, fill_batch
from ._errors import InvalidArgumentError
from ._position import parse_position
from ._producer import DELIVERY_TIMEOUT_MAX, check_partition
from ._records import Data, Record, RecordMetadata, to_bytes
from .v1.log_pb2 import InitProducerRequest, ProduceRequest, ProducerSequence

_EPOCH_MAX = 2**15 - 1


class Appender:
    """Makes the calls. The threads of the pool share it, and do not wait for each other."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._idle: list[ProducerSequence] = []

    def store(self, request: ProduceRequest) -> list[RecordMetadata]:
        """Stores the records of a request exactly once."""
        if request.message_id:
            return self._call(request)
        producer = self._borrow()
        request.producer.CopyFrom(producer)
        try:
            return self._call(request)
        finally:
            if producer.producer_epoch < _EPOCH_MAX:
                producer.producer_epoch += 1
                self._idle.append(producer)

    def _call(self, request: ProduceRequest) -> list[RecordMetadata]:
        timeout = min(self._connection.timeout, DELIVERY_TIMEOUT_MAX)
        stored = self._connection.call(request, timeout=timeout, is_repeatable=True, what="sending")
        if not stored.positions:
            return [RecordMetadata(request.partition, stored.base_offset)]
        return [RecordMetadata(at.partition, at.offset) for at in stored.positions]

    def _borrow(self) -> ProducerSequence:
        try:
            return self._idle.pop()
        except IndexError:
            begun = self._connection.call(InitProducerRequest())
            return ProducerSequence(producer_id=begun.producer_id)


def produce_request(
    topic: str, records: list[bytes], partition: int | None, message_id: str | None
) -> ProduceRequest:
    """Returns the request for encoded records."""
    if message_id == "":
        raise InvalidArgumentError("message_id must not be empty")
    if partition is not None:
        check_partition(partition)
    request = ProduceRequest(topic=topic, partition=partition, message_id=message_id)
    fill_batch(request.batch, records)
    return request


def append_request(
    topic: str,
    records: Iterable[Record | Data | None],
    key: Data | None,
    unchanged_since: str | None,
    if_absent: bool,
    partition: int | None,
    message_id: str | None,
) -> ProduceRequest:
    """Returns the request for the arguments of `Client.append`."""
    if isinstance(records, str | bytes | Record | Mapping):
        raise TypeError("records must be a list: put a single record in brackets")
    if (unchanged_since is None) != if_absent:
        raise InvalidArgumentError("give either unchanged_since or if_absent=True")
    items = list(records)
    if not items:
        raise InvalidArgumentError("records is empty: give at least one record")
    if key is None and isinstance(items[0], Record):
        key = items[0].key
    encoded = [encode_with_key(item, to_bytes("key", key)) for item in items]
    request = produce_request(topic, encoded, partition, message_id)
    request.if_absent = if_absent
    if unchanged_since is not None:
        request.unchanged_since.CopyFrom(parse_position(unchanged_since))
        request.unchanged_since.SetInParent()
    return request
