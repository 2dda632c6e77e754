"""Collects records in batches, and stores each batch exactly once.

Each partition has at most one batch on its way. Records that are sent meanwhile form the next
batch, so batches grow with the load, and no record waits for a timer. A batch carries a sequence
number, by which the partition recognizes a repetition.
"""

from __future__ import annotations

import functools
import random
import time
from collections import deque
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Any, Literal

from ._connection import Connection, log
from ._errors import (
    ClosedError,
    InvalidArgumentError,
    NotFoundError,
    OutcomeUnknownError,
    QuipuError,
    UnavailableError,
)
from ._monitor import Monitor
from ._pool import Pool
from ._records import Position, hash_key
from .v1.cluster_pb2 import GetTopologyRequest
from .v1.log_pb2 import InitProducerRequest, ProduceRequest, ProducerSequence
from .v1.record_pb2 import CODEC_ZSTD, LogRecord, RecordBatch

Compression = Literal["zstd"] | None

_BATCH_BYTES = 1 << 20
# The memory of a record besides its content. It also limits the number of records in a batch.
_RECORD_OVERHEAD = 100
_THREADS_MAX = 32
# The time for which a waiting batch accepts records. They share the time limit of the last one.
_BATCH_OPEN_FOR = 1.0
# The time after which the producer asks whether the topic has more partitions.
_REFRESH_AFTER = 10.0
# A partition recognizes a repeated batch for five minutes.
DELIVERY_TIMEOUT_MAX = 240.0
_REASONS_TO_SPLIT = {"BATCH_TOO_LARGE", "KEY_REQUIRED", "RECORD_TOO_LARGE"}

_hash_short_key = functools.lru_cache(maxsize=16_384)(hash_key)


@dataclass(frozen=True)
class _Layout:
    """The id of a topic, and its number of partitions."""

    topic_id: str
    count: int


class _Batch:
    def __init__(self, partition: int, layout: _Layout, now: float) -> None:
        self.partition = partition
        self.layout = layout
        """The topic for which the records were placed."""
        self.is_placed_by_key = False
        self.open_until = now + _BATCH_OPEN_FOR
        self.last_added_at = now
        self.records: list[LogRecord] = []
        self.bytes = 0
        self.outcomes: list[int | QuipuError] | None = None
        """The offset or the error of each record. None until the batch is finished."""
        self.callbacks: list[Callable[[], object]] = []


class _Partition:
    def __init__(self, producer_id: int) -> None:
        self.waiting: deque[_Batch] = deque()
        self.is_sending = False
        self.sequence = ProducerSequence(producer_id=producer_id)
        self.needs_fence = False
        """True if a batch with the present sequence number may still arrive at the partition."""


class Delivery:
    """The outcome of sending one record. With `quipu.aio`, await it instead of calling `result`."""

    __slots__ = ("_batch", "_index", "_is_reported", "_sender")

    def __init__(self, sender: Sender, batch: _Batch, index: int) -> None:
        self._sender = sender
        self._batch = batch
        self._index = index
        self._is_reported = False

    def done(self) -> bool:
        """Returns True if the record is stored or has failed."""
        return self._batch.outcomes is not None

    def result(self, timeout: float | None = None) -> Position:
        """Waits until a majority of the replicas store the record, and returns its position.

        Args:
            timeout: The maximum wait in seconds. By default, the producer's `delivery_timeout`.

        Raises:
            TimeoutError: The wait timed out. The producer continues to send the record.
            OutcomeUnknownError: The producer has given up, and the record may be stored.
            QuipuError: The record is not stored. `flush` and `close` do not raise this error again.
        """
        outcomes = self._sender.monitor.wait(lambda: self._batch.outcomes, timeout)
        if outcomes is None:
            raise TimeoutError(f"the record is not stored yet after {timeout} s")
        outcome = outcomes[self._index]
        if isinstance(outcome, int):
            return Position(self._batch.partition, outcome)
        if not self._is_reported:
            self._is_reported = True
            self._sender.note_reported()
        raise type(outcome)(str(outcome), outcome.reason)

    def add_done_callback(self, callback: Callable[[Delivery], object]) -> None:
        """Calls a function when the record is stored or has failed.

        The function runs in a thread of the producer, and must not wait for the producer.
        """
        with self._sender.monitor.lock:
            if not self.done():
                self._batch.callbacks.append(lambda: callback(self))
                return
        callback(self)

    def __await__(self) -> Generator[Any, None, Position]:
        yield from self._sender.monitor.wait_async(self.done).__await__()
        return self.result()


class Sender:
    """The state and the threads of a producer. The lock of `monitor` protects the state."""

    def __init__(
        self,
        connection: Connection,
        topic: str,
        compression: Compression,
        buffer_bytes: int,
        delivery_timeout: float,
    ) -> None:
        if not 0 < delivery_timeout <= DELIVERY_TIMEOUT_MAX:
            text = f"delivery_timeout must be above 0 and at most 240 s, not {delivery_timeout}"
            raise InvalidArgumentError(text)
        if buffer_bytes <= 0:
            raise InvalidArgumentError(f"buffer_bytes must be above 0, not {buffer_bytes}")
        self.monitor = Monitor()
        self._connection = connection
        self._topic = topic
        self._compress = _compressor(compression)
        self._free_bytes = buffer_bytes
        self._delivery_timeout = delivery_timeout
        self._layout = _find_layout(connection, topic)
        self._counted_at = time.monotonic()
        self._producer_id = connection.call(InitProducerRequest()).producer_id
        self._partitions: dict[int, _Partition] = {}
        self._keyless = random.randrange(self._layout.count)
        self._unfinished: set[_Batch] = set()
        # The records that have failed without the application's knowledge.
        self._unreported = 0
        self._last_error: QuipuError | None = None
        self._is_closed = False
        # Python waits for these threads at its exit, so a program without `close` loses no record.
        self._threads = Pool("quipu-producer", _THREADS_MAX, idle=0.2, daemon=False)

    def try_send(self, record: LogRecord, partition: int | None) -> Delivery | None:
        """Adds a record to a batch. Returns None if the buffer is full."""
        size = record.ByteSize() + _RECORD_OVERHEAD
        with self.monitor.lock:
            if self._is_closed:
                raise ClosedError("the producer is closed")
            if self._free_bytes <= 0:
                return None
            is_placed_by_key = partition is None and record.HasField("key")
            partition = self._place(record, partition)
            state = self._partitions.get(partition)
            if state is None:
                state = self._partitions[partition] = _Partition(self._producer_id)
            now = time.monotonic()
            batch = state.waiting[-1] if state.waiting else None
            if (
                batch is None
                or batch.bytes + size > _BATCH_BYTES
                or now > batch.open_until
                or batch.layout is not self._layout
            ):
                batch = self._begin_batch(_Batch(partition, self._layout, now), state)
            batch.is_placed_by_key |= is_placed_by_key
            batch.last_added_at = now
            batch.records.append(record)
            batch.bytes += size
            self._free_bytes -= size
            return Delivery(self, batch, len(batch.records) - 1)

    def _place(self, record: LogRecord, partition: int | None) -> int:
        if partition is not None:
            if not isinstance(partition, int) or partition < 0:
                raise InvalidArgumentError(f"partition must be 0 or above, not {partition!r}")
            return partition
        if record.HasField("key"):
            key = record.key
            return (_hash_short_key(key) if len(key) <= 100 else hash_key(key)) % self._layout.count
        # Records without a key fill one batch, and then move on to the next partition.
        state = self._partitions.get(self._keyless)
        if not state or not state.waiting or state.waiting[-1].bytes >= _BATCH_BYTES // 2:
            self._keyless = (self._keyless + 1) % self._layout.count
        return self._keyless

    def _begin_batch(self, batch: _Batch, state: _Partition) -> _Batch:
        self._connection.check_open()
        if not state.is_sending:
            self._threads.submit(lambda: self._store_next_batch(state))
            state.is_sending = True
        state.waiting.append(batch)
        self._unfinished.add(batch)
        return batch

    def begin_flush(self, closes: bool) -> Callable[[], bool]:
        """Returns a function that says whether all records sent so far are finished."""
        with self.monitor.lock:
            self._is_closed |= closes
            self.monitor.notify()
            batches = set(self._unfinished)
        return lambda: batches.isdisjoint(self._unfinished)

    def end_flush(self) -> None:
        """Raises an error if records have failed, and the application has not seen their errors."""
        with self.monitor.lock:
            count, error = self._unreported, self._last_error
            if self._is_closed:
                self._threads.close()
        if count > 0 and error:
            raise type(error)(f"{_records(count)} for {self._topic} failed: {error}", error.reason)

    def note_reported(self) -> None:
        """Notes that the application has seen the error of one record."""
        with self.monitor.lock:
            self._unreported -= 1

    def _store_next_batch(self, state: _Partition) -> None:
        with self.monitor.lock:
            batch = state.waiting.popleft()
        outcomes = self._store_or_split(state, batch, batch.records)
        if isinstance(outcomes[0], NotFoundError):
            # The topic may have been created again with fewer partitions.
            self._counted_at -= _REFRESH_AFTER
            self.refresh_count()
        self._finish(batch, outcomes)
        with self.monitor.lock:
            state.is_sending = bool(state.waiting)
            if state.waiting:
                # The next batch is a new task, because other partitions may wait for a thread.
                self._threads.submit(lambda: self._store_next_batch(state))

    def refresh_count(self) -> None:
        """Asks for the number of partitions, if the last answer is old."""
        with self.monitor.lock:
            if time.monotonic() < self._counted_at + _REFRESH_AFTER:
                return
            self._counted_at = time.monotonic()
        try:
            self._refresh_layout(timeout=1)
        except Exception as error:
            # If the cause lasts, the batches fail, too, and report it.
            log.debug("cannot count the partitions of %s: %s", self._topic, error)

    def _refresh_layout(self, timeout: float) -> _Layout:
        layout = _find_layout(self._connection, self._topic, timeout)
        with self.monitor.lock:
            self._layout = layout
        return layout

    def _move_to_new_topic(self, batch: _Batch) -> None:
        """Directs a batch to a topic that was created again, unless that would misplace keys."""
        time_left = batch.last_added_at + self._delivery_timeout - time.monotonic()
        layout = self._refresh_layout(max(time_left, 0.1))
        if layout.topic_id == batch.layout.topic_id:
            time.sleep(0.1)  # The node does not know the new topic yet.
        elif batch.is_placed_by_key and layout.count != batch.layout.count:
            text = f"topic {self._topic!r} was created again with another number of partitions"
            raise NotFoundError(f"{text}: send the record again", "UNKNOWN_TOPIC_ID")
        else:
            batch.layout = layout

    def _store_or_split(
        self, state: _Partition, batch: _Batch, records: list[LogRecord]
    ) -> list[int | QuipuError]:
        """Returns the offset or the error of each record."""
        try:
            first = self._store(state, batch, records)
            return list(range(first, first + len(records)))
        except InvalidArgumentError as error:
            # One invalid record must not fail the others.
            if len(records) == 1 or error.reason not in _REASONS_TO_SPLIT:
                return [error] * len(records)
        except Exception as cause:
            state.needs_fence = True
            failure = cause if isinstance(cause, QuipuError) else QuipuError(repr(cause))
            return [failure] * len(records)
        middle = len(records) // 2
        outcomes = self._store_or_split(state, batch, records[:middle])
        return outcomes + self._store_or_split(state, batch, records[middle:])

    def _store(self, state: _Partition, batch: _Batch, records: list[LogRecord]) -> int:
        """Stores records in one call, and returns the offset of the first one."""
        request = ProduceRequest(topic=self._topic, partition=batch.partition)
        request.batch.records.extend(records)
        if self._compress:
            _compress_batch(request.batch, self._compress)
        while True:
            if time.monotonic() >= batch.last_added_at + self._delivery_timeout:
                text = f"the cluster accepted no records for {self._delivery_timeout:g} s"
                raise UnavailableError(text)
            if state.needs_fence:
                self._fence(state, batch)
            request.topic_id = batch.layout.topic_id
            request.producer.CopyFrom(state.sequence)
            try:
                stored = self._call(request, batch)
            except QuipuError as error:
                if error.reason == "UNKNOWN_TOPIC_ID":
                    self._move_to_new_topic(batch)
                    continue
                if error.reason not in ("UNKNOWN_PRODUCER_ID", "OUT_OF_ORDER_SEQUENCE"):
                    raise
                # The partition has forgotten an idle producer, or lacks its last batches after a
                # failover. It would know this batch if an earlier attempt had stored it.
                state.needs_fence = True
                continue
            state.sequence.base_sequence = (state.sequence.base_sequence + len(records)) % 2**31
            return int(stored.base_offset)

    def _fence(self, state: _Partition, batch: _Batch) -> None:
        """Begins a new epoch, so that a batch that was given up cannot arrive after later ones."""
        request = InitProducerRequest(
            topic=self._topic, partition=batch.partition, producer_id=state.sequence.producer_id
        )
        try:
            begun = self._call(request, batch)
        except OutcomeUnknownError as error:
            # Only the outcome of the fence is unknown. The records were not sent.
            raise UnavailableError(str(error), error.reason) from None
        state.sequence = ProducerSequence(
            producer_id=begun.producer_id,
            producer_epoch=begun.producer_epoch,
            base_sequence=begun.next_sequence,
        )
        state.needs_fence = False

    def _call(self, request: ProduceRequest | InitProducerRequest, batch: _Batch) -> Any:
        timeout, began = self._delivery_timeout, batch.last_added_at
        return self._connection.call(
            request, timeout=timeout, began=began, is_repeatable=True, what="sending"
        )

    def _finish(self, batch: _Batch, outcomes: list[int | QuipuError]) -> None:
        errors = [outcome for outcome in outcomes if not isinstance(outcome, int)]
        if errors:
            place = f"{self._topic}/{batch.partition}"
            log.error("%s for %s failed: %s", _records(len(errors)), place, errors[0])
        with self.monitor.lock:
            if errors:
                self._unreported += len(errors)
                for error in errors:
                    # Any other error would tell the caller of `flush` that no record is stored.
                    if not isinstance(self._last_error, OutcomeUnknownError):
                        self._last_error = error
            batch.outcomes = outcomes
            batch.records = []
            self._free_bytes += batch.bytes
            self.monitor.notify()
        for callback in batch.callbacks:
            try:
                callback()
            except Exception:
                log.exception("the callback of a delivery has failed")
        with self.monitor.lock:
            self._unfinished.remove(batch)
            self.monitor.notify()


def partition_count(connection: Connection, topic: str) -> int:
    """Returns the number of partitions of a topic."""
    return _find_layout(connection, topic).count


def _find_layout(connection: Connection, topic: str, timeout: float | None = None) -> _Layout:
    topics = connection.call(GetTopologyRequest(topics=[topic]), timeout=timeout).topics
    if not topics:
        text = f"topic {topic!r} does not exist: create it with create_topic"
        raise NotFoundError(text, "UNKNOWN_TOPIC")
    return _Layout(topics[0].id, len(topics[0].partitions))


def _records(count: int) -> str:
    return "1 record" if count == 1 else f"{count} records"


def _compressor(compression: Compression) -> Callable[[bytes], bytes] | None:
    if compression is None:
        return None
    if compression != "zstd":
        raise InvalidArgumentError(f'compression must be "zstd" or None, not {compression!r}')
    try:
        import zstandard
    except ImportError:
        raise InvalidArgumentError("compression needs: pip install zstandard") from None
    return zstandard.compress


def _compress_batch(batch: RecordBatch, compress: Callable[[bytes], bytes]) -> None:
    plain = batch.SerializeToString()
    compressed = compress(plain)
    # Nodes refuse batches that expand more than 100 times, or to more than 16 MiB.
    if len(compressed) < len(plain) <= min(100 * len(compressed), 16 << 20):
        batch.record_count = len(batch.records)
        batch.ClearField("records")
        batch.codec = CODEC_ZSTD
        batch.uncompressed_bytes = len(plain)
        batch.compressed = compressed
