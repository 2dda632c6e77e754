"""Stores the batches of one partition, each exactly once. Runs in the pool, one call at a time.

A batch carries a sequence number, by which the partition recognizes a repetition.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from ._connection import Connection
from ._encode import Compress, fill_batch
from ._errors import (
    InvalidArgumentError,
    NotFoundError,
    OutcomeUnknownError,
    QuipuError,
    UnavailableError,
)
from ._runtime import Action, Future
from .v1.cluster_pb2 import GetTopologyRequest
from .v1.log_pb2 import InitProducerRequest, ProduceRequest, ProducerSequence

_REASONS_TO_SPLIT = {"BATCH_TOO_LARGE", "KEY_REQUIRED", "RECORD_TOO_LARGE"}


@dataclass(frozen=True)
class Layout:
    """The id of a topic, and its number of partitions."""

    topic_id: str
    count: int


@dataclass(frozen=True)
class Outcome:
    """The result for the records of a batch from the index `first` to `end`, exclusive."""

    first: int
    end: int
    result: int | QuipuError
    """The offset of the first record, or the error of all."""


class Batch:
    """Records for one partition. A slow network or a limit can divide them among several calls."""

    def __init__(self, partition: int, layout: Layout, open_until: float) -> None:
        self.partition = partition
        self.layout = layout
        """The topic for which the records were placed."""
        self.is_placed_by_key = False
        self.open_until = open_until
        self.last_added_at = 0.0
        self.records: list[bytes] = []
        self.bytes = 0
        self.sent = 0
        """The number of records that were passed to a call."""
        self.outcomes: list[Outcome] = []
        self.is_done = False
        self.waiters: list[Future[None]] = []
        self.callbacks: list[Action] = []
        self.seen_failures: set[int] = set()
        """The indices of the records whose error `Delivery.result` has raised."""

    @property
    def finished(self) -> int:
        """The number of records with an outcome."""
        return self.outcomes[-1].end if self.outcomes else 0


@dataclass(frozen=True)
class Destination:
    """What the partitions of a producer share."""

    connection: Connection
    topic: str
    producer_id: int
    compress: Compress | None
    delivery_timeout: float
    on_layout: Callable[[Layout], None]
    is_wanted: Callable[[], bool]
    """Returns False once the producer has given up its records."""


class Lane:
    """The batches of a partition. The event thread owns the public attributes."""

    def __init__(self, destination: Destination) -> None:
        self.batches: deque[Batch] = deque()
        self.is_scheduled = False
        self.compression_ratio = 1.0
        """The factor by which the records of the last call shrank. That call sets it."""
        self._to = destination
        self._sequence = ProducerSequence(producer_id=destination.producer_id)
        # True if a batch with the present sequence number may still arrive at the partition.
        self._needs_fence = False
        self._waits_since = 0.0

    def begin_call(self, batch: Batch, stored_at: float) -> None:
        """Starts the delivery timeout. `stored_at` is the last success in any partition.

        Waiting behind other records does not count, unless this partition is failing.
        """
        self._waits_since = max(batch.last_added_at, 0 if self._needs_fence else stored_at)

    def store(self, batch: Batch, first: int, records: list[bytes]) -> list[Outcome]:
        """Stores the records of a batch from the index `first` on."""
        end = first + len(records)
        try:
            return [Outcome(first, end, self._store(batch, records))]
        except InvalidArgumentError as error:
            # One invalid record must not fail the others.
            if len(records) == 1 or error.reason not in _REASONS_TO_SPLIT:
                return [Outcome(first, end, error)]
        except Exception as cause:
            self._needs_fence = True
            failure = cause if isinstance(cause, QuipuError) else QuipuError(repr(cause))
            return [Outcome(first, end, failure)]
        middle = len(records) // 2
        outcomes = self.store(batch, first, records[:middle])
        return outcomes + self.store(batch, first + middle, records[middle:])

    def _store(self, batch: Batch, records: list[bytes]) -> int:
        """Stores records in one call, and returns the offset of the first one."""
        request = ProduceRequest(topic=self._to.topic, partition=batch.partition)
        fill_batch(request.batch, records, self._to.compress)
        plain_bytes = request.batch.uncompressed_bytes
        self.compression_ratio = plain_bytes / len(request.batch.compressed) if plain_bytes else 1
        while True:
            if self._time_left() <= 0 or not self._to.is_wanted():
                text = f"the cluster accepted no records for {self._to.delivery_timeout:g} s"
                raise UnavailableError(text)
            if self._needs_fence:
                self._fence(batch)
            request.topic_id = batch.layout.topic_id
            request.producer.CopyFrom(self._sequence)
            try:
                stored = self._call(request)
            except QuipuError as error:
                if error.reason == "UNKNOWN_TOPIC_ID":
                    self._move_to_new_topic(batch)
                    continue
                if error.reason not in ("UNKNOWN_PRODUCER_ID", "OUT_OF_ORDER_SEQUENCE"):
                    raise
                # The partition has forgotten an idle producer, or lacks its last batches after a
                # failover. It would know this batch if an earlier attempt had stored it.
                self._needs_fence = True
                continue
            self._sequence.base_sequence = (self._sequence.base_sequence + len(records)) % 2**31
            return int(stored.base_offset)

    def _time_left(self) -> float:
        return self._waits_since + self._to.delivery_timeout - time.monotonic()

    def _move_to_new_topic(self, batch: Batch) -> None:
        """Directs a batch to a topic that was created again, unless that would misplace keys."""
        layout = find_layout(self._to.connection, self._to.topic, max(self._time_left(), 0.1))
        self._to.on_layout(layout)
        if layout.topic_id == batch.layout.topic_id:
            time.sleep(0.1)  # The node does not know the new topic yet.
        elif batch.is_placed_by_key and layout.count != batch.layout.count:
            text = f"topic {self._to.topic!r} was created again with another number of partitions"
            raise NotFoundError(f"{text}: send the record again", "UNKNOWN_TOPIC_ID")
        else:
            batch.layout = layout

    def _fence(self, batch: Batch) -> None:
        """Begins a new epoch, so that a batch that was given up cannot arrive after later ones."""
        request = InitProducerRequest(
            topic=self._to.topic, partition=batch.partition, producer_id=self._to.producer_id
        )
        try:
            begun = self._call(request)
        except OutcomeUnknownError as error:
            # Only the outcome of the fence is unknown. The records were not sent.
            raise UnavailableError(str(error), error.reason) from None
        self._sequence = ProducerSequence(
            producer_id=begun.producer_id,
            producer_epoch=begun.producer_epoch,
            base_sequence=begun.next_sequence,
        )
        self._needs_fence = False

    def _call(self, request: ProduceRequest | InitProducerRequest) -> Any:
        return self._to.connection.call(
            request,
            timeout=self._to.delivery_timeout,
            began=self._waits_since,
            is_repeatable=True,
            is_wanted=self._to.is_wanted,
            what="sending",
        )


def find_layout(connection: Connection, topic: str, timeout: float | None = None) -> Layout:
    """Asks for the id and the number of partitions of a topic."""
    topics = connection.call(GetTopologyRequest(topics=[topic]), timeout=timeout).topics
    if not topics:
        text = f"topic {topic!r} does not exist: create it with create_topic"
        raise NotFoundError(text, "UNKNOWN_TOPIC")
    return Layout(topics[0].id, len(topics[0].partitions))
