"""Collects the changes of a transaction, and stores them with one call that is safe to repeat."""

from __future__ import annotations

import threading
import uuid
from collections.abc import Callable
from datetime import datetime

from ._connection import Connection
from ._errors import ClosedError, InvalidArgumentError, OutcomeUnknownError, UnavailableError
from ._records import Data, Headers, Job, new_record
from .v1.log_pb2 import ProduceRequest
from .v1.transaction_pb2 import WriteRequest, WriteResponse

_BATCH_BYTES = 1 << 20
# The size at which a transform ends its transaction, because nodes limit the size of a request.
_FULL_BYTES = 4 << 20


class Changes:
    """The changes of a transaction. They are sent to the cluster only when the transaction ends.

    Attributes:
        is_repeated: After the end of a transaction with `writer` and `number`, True if the changes
            had been stored before.
    """

    def __init__(self, writer: str | None = None, number: int | None = None) -> None:
        if (writer is None) != (number is None):
            raise InvalidArgumentError("give both writer and number, or neither")
        if writer == "":
            raise InvalidArgumentError("the name of a writer must not be empty")
        self.is_repeated = False
        self._request = WriteRequest(writer=writer, number=number)
        self._batches: dict[tuple[str, int | None], tuple[ProduceRequest, int]] = {}
        """The last batch for each topic and partition, with its size."""
        self._partitions: dict[tuple[str, bytes], int | None] = {}
        """The argument `partition` of the last record for each topic and key."""
        self._bytes = 0
        self._has_ended = False

    def send(
        self,
        topic: str,
        value: Data | None,
        *,
        key: Data | None = None,
        headers: Headers | None = None,
        partition: int | None = None,
        delay: float | None = None,
        event_time: datetime | None = None,
    ) -> None:
        """Adds a record to the transaction. `quipu.Producer.send` describes the arguments."""
        self._check_open()
        record = new_record(value, key, headers, delay, event_time)
        record_bytes = record.ByteSize() + 16
        request, size = self._batches.get((topic, partition), (None, 0))
        if key is not None:
            last = self._partitions.get((topic, record.key), partition)
            if (last is None) != (partition is None):
                request = None  # A later batch may have the last record of this key.
            self._partitions[topic, record.key] = partition
        if request is None or size + record_bytes > _BATCH_BYTES:
            request, size = self._request.records.add(topic=topic, partition=partition), 0
        request.batch.records.append(record)
        self._batches[topic, partition] = request, size + record_bytes
        self._bytes += record_bytes

    def ack(self, job: Job) -> None:
        """Acknowledges a job atomically with the other changes.

        If another worker has since leased the job, the transaction fails with `ConflictError`.
        """
        self._check_open()
        if not isinstance(job, Job):
            raise TypeError("only a job of a queue can be acknowledged: for a group, see transform")
        self._request.acks.add(receipts=[job.receipt])

    def _is_full(self) -> bool:
        return self._bytes >= _FULL_BYTES

    def _check_open(self) -> None:
        if self._has_ended:
            raise ClosedError("the transaction has ended")

    def _end(self) -> WriteRequest:
        self._check_open()
        self._has_ended = True
        return self._request


class Writers:
    """The writer names of a client. A name and a number make a Write call safe to repeat."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._lock = threading.Lock()
        # The cluster remembers each name for days, so names are used again, by one call at a time.
        self._idle: list[tuple[str, int]] = []

    def write(self, request: WriteRequest, keeps_trying: Callable[[], bool]) -> WriteResponse:
        """Stores the changes exactly once. After each timeout, asks whether to keep trying."""
        if not (request.records or request.acks or request.offsets):
            return WriteResponse()
        if request.writer:
            return self._call(request, keeps_trying)
        with self._lock:
            name, number = self._idle.pop() if self._idle else (f"python-{uuid.uuid4()}", 1)
        request.writer, request.number = name, number
        try:
            return self._call(request, keeps_trying)
        finally:
            with self._lock:
                self._idle.append((name, number + 1))

    def _call(self, request: WriteRequest, keeps_trying: Callable[[], bool]) -> WriteResponse:
        may_be_done = False
        while True:
            try:
                response: WriteResponse = self._connection.call(
                    request, is_repeatable=True, may_be_done=may_be_done
                )
                return response
            except (UnavailableError, OutcomeUnknownError) as error:
                may_be_done |= isinstance(error, OutcomeUnknownError)
                if error._is_final or not keeps_trying():
                    raise


def next_transform_size(count: int, seconds: float) -> int:
    """Returns the records for the next transaction, if the handler took this long for `count`."""
    # A second of work keeps stops and rebalances short.
    return max(1, min(500, int(count / max(seconds, 1e-3))))
