"""Collects records in batches, and reports their outcomes.

The application appends encoded records to a queue, and the event thread moves them into batches.
Each partition has at most one call in flight. Records that are sent meanwhile form the next batch,
so batches grow with the load, and no record waits for a timer.
"""

from __future__ import annotations

import math
import os
import random
import threading
import time
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Generator
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from typing import Any

from ._connection import Connection
from ._decode import decode_record
from ._encode import Compression, compressor
from ._errors import (
    ClosedError,
    DeliveryError,
    FailedRecord,
    InvalidArgumentError,
    NotFoundError,
    OutcomeUnknownError,
    QuipuError,
    UnavailableError,
)
from ._lane import Batch, Destination, Lane, Layout, Outcome, find_layout
from ._log import log
from ._records import RecordMetadata, hash_key
from ._runtime import Action, Future, Runtime
from .v1.log_pb2 import InitProducerRequest

BUFFER_BYTES = 32 << 20
# A partition recognizes a repeated batch for five minutes.
DELIVERY_TIMEOUT_MAX = 240.0
_BATCH_BYTES = 1 << 20
# The memory of a record besides its content. It also limits the number of records in a batch.
_RECORD_OVERHEAD = 100
_CALLS_MAX = 32
# The time for which a waiting batch accepts records. They share the time limit of the last one.
_BATCH_OPEN_FOR = 1.0
# The time after which the producer asks whether the topic has more partitions.
_REFRESH_AFTER = 10.0
# Hashing a key takes longer than all other work for a record, so short keys are remembered.
_CACHED_KEYS_MAX = 16_384
_CACHED_KEY_BYTES_MAX = 100


class Delivery:
    """The outcome of sending one record. With `quipu.aio`, await it instead of calling `result`."""

    __slots__ = ("_batch", "_index", "_sender")
    _batch: Batch | None
    _index: int
    _sender: Sender

    def done(self) -> bool:
        """Returns True if the record is stored or has failed."""
        return self._batch is not None and self._batch.is_done

    def result(self, timeout: float | None = None) -> RecordMetadata:
        """Waits until a majority of the replicas store the record, and returns its offset.

        Args:
            timeout: The maximum wait in seconds. By default, until the producer gives up.

        Raises:
            TimeoutError: The wait timed out. The producer continues to send the record.
            OutcomeUnknownError: The producer has given up, and the record may be stored.
            QuipuError: The record is not stored. `flush` and `close` do not report it again.
        """
        if not self.done() and not self._sender.watch(self).wait(timeout):
            raise TimeoutError(f"the record is not stored yet after {timeout} s")
        assert self._batch is not None
        outcome = next(it for it in self._batch.outcomes if self._index < it.end)
        if isinstance(outcome.result, int):
            offset = outcome.result + self._index - outcome.first
            return RecordMetadata(self._batch.partition, offset)
        self._batch.seen_failures.add(self._index)
        raise type(outcome.result)(str(outcome.result), outcome.result.reason)

    def add_done_callback(self, callback: Callable[[Delivery], object]) -> None:
        """Calls a function when the record is stored or has failed.

        The callbacks of a producer run one after the other in another thread, and `flush` waits for
        them. If the delivery is done, the function is called immediately.
        """
        if self.done():
            callback(self)
        else:
            self._sender.add_callback(self, partial(callback, self))

    def __await__(self) -> Generator[Any, None, RecordMetadata]:
        if not self.done():
            yield from self._sender.watch(self).__await__()
        return self.result()


@dataclass(eq=False)
class _Failure:
    """Records that have failed together, and that a flush has to report."""

    batch: Batch
    first: int
    records: list[bytes]
    error: QuipuError
    omitted: int = 0
    """The number of later failed records that were not kept, to bound the memory."""
    reported_at: float = math.inf

    def unseen(self) -> list[bytes]:
        seen = self.batch.seen_failures
        return [it for index, it in enumerate(self.records, self.first) if index not in seen]


@dataclass(frozen=True)
class Report:
    """The result of a flush."""

    topic: str
    failures: list[_Failure]
    pending: int

    def check(self) -> None:
        """Raises the error for the records that are not stored.

        Only this marks them as reported, because an interrupted flush has reported nothing.
        """
        failed = [
            FailedRecord(decode_record(self.topic, it.batch.partition, record), it.error)
            for it in self.failures
            for record in it.unseen()
        ]
        count = len(failed) + sum(it.omitted for it in self.failures)
        parts = []
        if self.pending:
            parts.append(f"{_records(self.pending)} for {self.topic} still pending")
        if count:
            # Any other error would suggest that none of the records is stored.
            errors = [it.error for it in failed or self.failures]
            cause = next((it for it in errors if isinstance(it, OutcomeUnknownError)), errors[0])
            parts.append(f"{_records(count)} for {self.topic} failed: {cause}")
        for failure in self.failures:
            failure.reported_at = time.monotonic()
        if parts:
            reason = cause.reason if count else ""
            raise DeliveryError(", and ".join(parts), reason, failed, count, self.pending)


@dataclass(eq=False)
class _Flush:
    future: Future[Report]
    batches: set[Batch]
    began: float
    waits_for_callbacks: bool


class Sender:
    """The state of a producer. The event thread owns it, except where an attribute says so."""

    def __init__(
        self,
        runtime: Runtime,
        connection: Connection,
        topic: str,
        compression: Compression,
        buffer_bytes: int,
        delivery_timeout: float,
    ) -> None:
        """Looks up the topic. Runs in the pool."""
        if not 0 < delivery_timeout <= DELIVERY_TIMEOUT_MAX:
            text = f"delivery_timeout must be above 0 and at most 240 s, not {delivery_timeout}"
            raise InvalidArgumentError(text)
        if buffer_bytes <= 0:
            raise InvalidArgumentError(f"buffer_bytes must be above 0, not {buffer_bytes}")
        compress = compressor(compression)
        self._runtime = runtime
        self._layout = find_layout(connection, topic)
        self._counted_at = time.monotonic()
        self._to = Destination(
            connection,
            topic,
            connection.call(InitProducerRequest()).producer_id,
            compress,
            delivery_timeout,
            on_layout=partial(runtime.post, self._set_layout),
            is_wanted=lambda: not self._is_abandoned,
        )
        # The application appends to the queue, counts the bytes, and sets the flag. If it is
        # interrupted in between, the next `_collect` repairs that.
        self._queue: deque[tuple[Delivery, bytes, bytes | None, int | None]] = deque()
        self._added_bytes = 0
        self._is_collect_posted = False
        # The value of `_added_bytes` at which the buffer is full.
        self._added_bytes_max = self._free_bytes = buffer_bytes
        self._waiting_for_room: list[Future[None]] = []
        self._lanes: dict[int, Lane] = {}
        self._ready: deque[Lane] = deque()
        self._calls = 0
        self._stored_at = 0.0
        self._keyless = random.randrange(self._layout.count)
        self._partitions_of_keys: dict[bytes, int] = {}
        self._unfinished: set[Batch] = set()
        self._failures: list[_Failure] = []
        self._failed_bytes = 0
        self._flushes: list[_Flush] = []
        self._callbacks: deque[Action] = deque()
        self._runs_callbacks = False
        self._in_callback = ContextVar("quipu_in_callback", default=False)
        self._is_closed = False
        self._is_abandoned = False

    # The application's side.

    def try_send(self, record: bytes, key: bytes | None, partition: int | None) -> Delivery | None:
        """Queues an encoded record. Returns None if the buffer is full."""
        if self._is_closed or os.getpid() != self._runtime.pid:
            raise self._runtime.find_error() or ClosedError("the producer is closed")
        if self._added_bytes >= self._added_bytes_max:
            return None
        if partition is not None:
            check_partition(partition)
        delivery = Delivery()
        delivery._sender = self
        delivery._batch = None
        self._queue.append((delivery, record, key, partition))
        self._added_bytes += len(record) + _RECORD_OVERHEAD
        if not self._is_collect_posted:
            self._is_collect_posted = True
            self._runtime.post(self._collect)
        return delivery

    def wait_for_room(self) -> Future[None]:
        """Returns a future that is done when `try_send` is worth another attempt."""
        return self._runtime.ask(self._on_full)

    def watch(self, delivery: Delivery) -> Future[None]:
        """Returns a future that is done when a delivery is."""
        return self._runtime.ask(self._on_watch, delivery)

    def add_callback(self, delivery: Delivery, callback: Action) -> None:
        """Calls a function in the pool when a delivery is done."""
        self._runtime.post(self._on_callback, delivery, callback)

    def flush(self, timeout: float | None, closes: bool = False) -> Future[Report]:
        """Waits for the records sent so far. With `closes`, gives them up after the timeout."""
        check_timeout(timeout)
        if self._runtime.find_error() and closes:
            # The records were reported when the client was closed, or belong to the parent process.
            return self._runtime.ready(Report(self._to.topic, [], 0))
        return self._runtime.ask(self._on_flush, timeout, closes, not self._in_callback.get())

    # The event thread's side.

    def flush_at_exit(self) -> None:
        """Starts a thread for which Python waits, so that a forgotten `close` loses no record."""
        try:
            _ExitThread(target=self._wait_for_exit, name="quipu-exit", daemon=False).start()
        except RuntimeError as error:
            log.debug("the producer must be closed, because Python is exiting: %s", error)

    def is_finished(self) -> bool:
        """Returns True if the producer is closed, and has nothing left to report."""
        return self._is_closed and not (self._unfinished or self._failures or self._flushes)

    def tick(self) -> None:
        """Does the periodic work. An idle producer must learn of new partitions, too."""
        self._collect()
        if not self._flushes:
            self._failures = [it for it in self._failures if _is_unreported(it)]
            self._failed_bytes = sum(_size(it.records) for it in self._failures)
        if time.monotonic() >= self._counted_at + _REFRESH_AFTER and not self._is_closed:
            self._counted_at = time.monotonic()
            self._runtime.spawn(self._refresh_layout)

    def _set_layout(self, layout: Layout) -> None:
        if layout != self._layout:
            self._layout = layout
            self._keyless %= layout.count
            self._partitions_of_keys.clear()

    def _collect(self) -> None:
        """Moves the queued records into batches, and starts the calls that can start."""
        self._is_collect_posted = False
        added_bytes, now, layout = self._added_bytes, time.monotonic(), self._layout
        take, known = self._queue.popleft, self._partitions_of_keys
        open_batches: dict[int, Batch] = {}
        collected_bytes = 0
        for _ in range(len(self._queue)):
            delivery, record, key, named = take()
            if named is not None:
                partition = named
            elif key is None:
                partition = self._place_keyless(open_batches)
            elif (partition := known.get(key, -1)) < 0:
                partition = self._place(key)
            size = len(record) + _RECORD_OVERHEAD
            batch = open_batches.get(partition)
            if batch is None or batch.bytes + size > _BATCH_BYTES:
                batch = open_batches[partition] = self._open_batch(partition, size, layout, now)
            if key is not None and named is None:
                batch.is_placed_by_key = True
            delivery._index = len(batch.records)
            delivery._batch = batch
            batch.records.append(record)
            batch.bytes += size
            collected_bytes += size
        self._free_bytes -= collected_bytes
        self._added_bytes_max = added_bytes + self._free_bytes
        if self._is_abandoned:
            self.abandon()
        self._dispatch()
        while self._waiting_for_room and (self._free_bytes > 0 or self._is_closed):
            self._waiting_for_room.pop().set_result(None)

    def _place(self, key: bytes) -> int:
        partition = hash_key(key) % self._layout.count
        if len(key) <= _CACHED_KEY_BYTES_MAX:
            if len(self._partitions_of_keys) >= _CACHED_KEYS_MAX:
                self._partitions_of_keys.clear()
            self._partitions_of_keys[key] = partition
        return partition

    def _place_keyless(self, open_batches: dict[int, Batch]) -> int:
        """Fills one batch with records without a key, and then moves on to the next partition."""
        batch = open_batches.get(self._keyless)
        if batch is None and (lane := self._lanes.get(self._keyless)) and lane.batches:
            batch = lane.batches[-1]
        if batch is None or batch.sent or batch.bytes >= _BATCH_BYTES // 2:
            self._keyless = (self._keyless + 1) % self._layout.count
        return self._keyless

    def _open_batch(self, partition: int, size: int, layout: Layout, now: float) -> Batch:
        """Returns a waiting batch of a partition that has room for a record."""
        lane = self._lanes.get(partition) or self._lanes.setdefault(partition, Lane(self._to))
        batch = lane.batches[-1] if lane.batches else None
        if (
            batch is None
            or batch.sent
            or batch.bytes + size > _BATCH_BYTES
            or now > batch.open_until
            or batch.layout != layout
        ):
            batch = Batch(partition, layout, now + _BATCH_OPEN_FOR)
            lane.batches.append(batch)
            self._unfinished.add(batch)
        batch.last_added_at = now
        if not lane.is_scheduled:
            lane.is_scheduled = True
            self._ready.append(lane)
        return batch

    def _dispatch(self) -> None:
        """Starts a call for each ready partition, with as many records as the network takes."""
        while self._ready and self._calls < _CALLS_MAX:
            lane = self._ready.popleft()
            batch = lane.batches[0]
            first, records = batch.sent, batch.records[batch.sent :]
            bytes_max = self._to.connection.window.bytes_max // 2 * lane.compression_ratio
            if batch.bytes > bytes_max:
                fitting = bisect_right(list(accumulate(map(len, records))), bytes_max)
                del records[max(fitting, 1) :]
            batch.sent += len(records)
            self._calls += 1
            lane.begin_call(batch, self._stored_at)
            self._runtime.spawn(self._store, lane, batch, first, records)

    def _on_stored(self, lane: Lane, batch: Batch, outcomes: list[Outcome]) -> None:
        self._calls -= 1
        if self._is_abandoned:
            return
        if isinstance(outcomes[-1].result, int):
            self._stored_at = time.monotonic()
        self._add_outcomes(batch, outcomes)
        if batch.is_done:
            lane.batches.popleft()
        lane.is_scheduled = bool(lane.batches)
        if lane.batches:
            self._ready.append(lane)
        self._collect()
        self._end_flushes()

    def _add_outcomes(self, batch: Batch, outcomes: list[Outcome]) -> None:
        batch.outcomes += outcomes
        for outcome in outcomes:
            if isinstance(outcome.result, QuipuError):
                self._note_failure(batch, outcome, outcome.result)
        if batch.finished < len(batch.records):
            return
        batch.records = []
        batch.is_done = True
        self._unfinished.remove(batch)
        self._free_bytes += batch.bytes
        while batch.waiters:
            batch.waiters.pop().set_result(None)
        self._callbacks += batch.callbacks
        batch.callbacks = []
        self._start_callbacks()

    def _note_failure(self, batch: Batch, outcome: Outcome, error: QuipuError) -> None:
        records = batch.records[outcome.first : outcome.end]
        place = f"{self._to.topic}/{batch.partition}"
        log.error("%s for %s failed: %s", _records(len(records)), place, error)
        if isinstance(error, NotFoundError):
            # The topic may have been created again with fewer partitions.
            self._counted_at = -math.inf
        # The records that `close` gives up are all kept, because nothing follows them.
        is_full = self._failed_bytes >= BUFFER_BYTES and not self._is_abandoned
        if is_full and self._failures[-1].reported_at == math.inf:
            self._failures[-1].omitted += len(records)
        else:
            self._failures.append(_Failure(batch, outcome.first, records, error))
            self._failed_bytes += _size(records)

    def _on_full(self, future: Future[None]) -> None:
        self._waiting_for_room.append(future)
        error = UnavailableError("the client is stopped, and the buffer of the producer stays full")
        self._runtime.limit(future, None, partial(future.set_error, error))
        self._collect()

    def _batch_of(self, delivery: Delivery) -> Batch:
        if delivery._batch is None:
            self._collect()
        assert delivery._batch is not None, "a delivery is queued before it is returned"
        return delivery._batch

    def _on_watch(self, future: Future[None], delivery: Delivery) -> None:
        batch = self._batch_of(delivery)
        if batch.is_done:
            future.set_result(None)
        else:
            batch.waiters.append(future)

    def _on_callback(self, delivery: Delivery, callback: Action) -> None:
        batch = self._batch_of(delivery)
        (self._callbacks if batch.is_done else batch.callbacks).append(callback)
        self._start_callbacks()

    def _start_callbacks(self) -> None:
        if self._callbacks and not self._runs_callbacks:
            self._runs_callbacks = True
            self._runtime.spawn(self._run_callbacks, list(self._callbacks))
            self._callbacks.clear()

    def _on_callbacks_done(self) -> None:
        self._runs_callbacks = False
        self._start_callbacks()
        self._end_flushes()

    def _on_flush(
        self, future: Future[Report], timeout: float | None, closes: bool, waits_for_callbacks: bool
    ) -> None:
        self._is_closed |= closes
        self._collect()
        flush = _Flush(future, set(self._unfinished), time.monotonic(), waits_for_callbacks)
        self._flushes.append(flush)
        self._runtime.limit(future, timeout, partial(self._on_flush_timeout, flush, closes))
        self._end_flushes()

    def _on_flush_timeout(self, flush: _Flush, closes: bool) -> None:
        if closes:
            self.abandon()
        self._report(flush)
        self._end_flushes()

    def _end_flushes(self) -> None:
        for flush in list(self._flushes):
            if flush.future.done():
                self._flushes.remove(flush)
            elif flush.batches.isdisjoint(self._unfinished):
                self._flushes.remove(flush)
                if flush.waits_for_callbacks and self._runs_callbacks:
                    self._callbacks.append(partial(self._runtime.post, self._report, flush))
                else:
                    self._report(flush)

    def _report(self, flush: _Flush) -> None:
        # Flushes that overlap report the same failures, so that none of their threads misses one.
        failures = [it for it in self._failures if it.reported_at > flush.began]
        pending = sum(len(it.records) - it.finished for it in flush.batches & self._unfinished)
        flush.future.set_result(Report(self._to.topic, failures, pending))

    def abandon(self) -> None:
        """Fails all records without an outcome."""
        self._is_closed = self._is_abandoned = True
        self._ready.clear()
        unknown = OutcomeUnknownError("the producer was closed before the cluster confirmed them")
        unsent = UnavailableError("the producer was closed before it could send them")
        for lane in self._lanes.values():
            while lane.batches:
                batch = lane.batches.popleft()
                outcomes = (
                    Outcome(batch.finished, batch.sent, unknown),
                    Outcome(batch.sent, len(batch.records), unsent),
                )
                self._add_outcomes(batch, [it for it in outcomes if it.first < it.end])

    # The pool's side.

    def _store(self, lane: Lane, batch: Batch, first: int, records: list[bytes]) -> None:
        self._runtime.post(self._on_stored, lane, batch, lane.store(batch, first, records))

    def _refresh_layout(self) -> None:
        try:
            self._to.on_layout(find_layout(self._to.connection, self._to.topic, timeout=1))
        except QuipuError as error:
            # If the cause lasts, the batches fail, too, and report it.
            log.debug("cannot count the partitions of %s: %s", self._to.topic, error)

    def _run_callbacks(self, callbacks: list[Action]) -> None:
        token = self._in_callback.set(True)
        for callback in callbacks:
            try:
                callback()
            except BaseException:
                log.exception("the callback of a delivery has failed")
        self._in_callback.reset(token)
        self._runtime.post(self._on_callbacks_done)

    def _wait_for_exit(self) -> None:
        while not (self._is_closed or self._runtime.has_ended):
            running = (it for it in threading.enumerate() if it.is_alive() and not it.daemon)
            thread = next((it for it in running if not isinstance(it, _ExitThread)), None)
            if thread is None:
                break
            thread.join(0.5)
        if not self._runtime.has_ended:
            try:
                self.flush(None).wait()  # Each failure is logged.
            except ClosedError:
                log.debug("the client was closed while a producer sent its last records")


class _ExitThread(threading.Thread):
    """The only kind of thread of the library that is not a daemon."""


def check_partition(partition: int) -> None:
    """Raises an error if the argument `partition` is invalid."""
    if not isinstance(partition, int) or not 0 <= partition < 2**32:
        raise InvalidArgumentError(f"partition must be 0 or above, not {partition!r}")


def check_timeout(timeout: float | None) -> None:
    """Raises an error if the argument `timeout` is invalid."""
    if timeout is not None and not (isinstance(timeout, int | float) and timeout >= 0):
        raise InvalidArgumentError(f"timeout must be None, or 0 seconds or above, not {timeout!r}")


def _is_unreported(failure: _Failure) -> bool:
    return failure.reported_at == math.inf and bool(failure.omitted or failure.unseen())


def _size(records: list[bytes]) -> int:
    return sum(map(len, records)) + len(records) * _RECORD_OVERHEAD


def _records(count: int) -> str:
    return "1 record" if count == 1 else f"{count} records"
