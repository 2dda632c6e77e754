"""Conditional appends.

Each call borrows a producer id and uses its next epoch. A new epoch starts at sequence number 0 in
every partition, so the call is safe to repeat although the node chooses the partition.
"""

from __future__ import annotations

from collections.abc import Mapping

from ._connection import Connection
from ._producer import DELIVERY_TIMEOUT_MAX
from ._records import Position, ReadPosition
from .v1.log_pb2 import InitProducerRequest, ProduceRequest, ProducerSequence
from .v1.record_pb2 import LogRecord

_EPOCH_MAX = 2**15 - 1


class ConditionalSender:
    """Sends records with a condition. Threads can share it, and do not wait for each other."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._idle: list[ProducerSequence] = []

    def send(
        self, topic: str, record: LogRecord, partition: int | None, since: Mapping[int, int]
    ) -> Position:
        """Stores a record exactly once, unless its key has a record at or after a position."""
        if not isinstance(since, Mapping):
            raise TypeError("unchanged_since must be the position of a reader, or like {0: 17}")
        request = ProduceRequest(topic=topic, partition=partition)
        request.batch.records.append(record)
        request.unchanged_since.SetInParent()
        request.unchanged_since.offsets.update(since)
        if isinstance(since, ReadPosition):
            request.unchanged_since.topic_id = since.topic_id
            request.unchanged_since.includes_lost_records = since.includes_lost_records
            if since.key is not None:
                request.unchanged_since.key = since.key
        producer = self._borrow()
        request.producer.CopyFrom(producer)
        timeout = min(self._connection.timeout, DELIVERY_TIMEOUT_MAX)
        try:
            stored = self._connection.call(
                request, timeout=timeout, is_repeatable=True, what="sending"
            )
        finally:
            if producer.producer_epoch < _EPOCH_MAX:
                producer.producer_epoch += 1
                self._idle.append(producer)
        return Position(stored.positions[0].partition, stored.positions[0].offset)

    def _borrow(self) -> ProducerSequence:
        try:
            return self._idle.pop()
        except IndexError:
            begun = self._connection.call(InitProducerRequest())
            return ProducerSequence(producer_id=begun.producer_id)
