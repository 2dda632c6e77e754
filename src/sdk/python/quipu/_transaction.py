"""Collects the changes of a transaction, and stores them with one call that is safe to repeat."""

from __future__ import annotations

import threading
import uuid
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime

from ._connection import Connection
from ._encode import encode_record, fill_batch
from ._errors import (
    ClosedError,
    ConflictError,
    InvalidArgumentError,
    OutcomeUnknownError,
    QuipuError,
    is_temporary,
)
from ._producer import check_partition
from ._records import Data, HeadersLike, Job, to_bytes
from .v1.group_pb2 import CommitOffsetsRequest
from .v1.transaction_pb2 import WriteRequest, WriteResponse

TRANSFORM_RECORDS_MAX = 500
"""The maximum number of input records that share a transaction."""
_BATCH_BYTES = 1 << 20
# The size at which a transform ends its transaction, because nodes limit the size of a request.
_FULL_BYTES = 4 << 20


@dataclass
class _Batch:
    topic: str
    partition: int | None
    records: list[bytes] = field(default_factory=list)
    size: int = 0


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
        self._writer = writer
        self._number = number
        self._offsets: list[CommitOffsetsRequest] = []
        self._records: list[tuple[str, int | None, bytes | None, bytes]] = []
        self._jobs: list[Job] = []
        self._bytes = 0
        self._has_ended = False

    def send(
        self,
        topic: str,
        value: Data | None,
        *,
        key: Data | None = None,
        headers: HeadersLike | None = None,
        partition: int | None = None,
        delay: float | None = None,
        event_time: datetime | None = None,
    ) -> None:
        """Adds a record to the transaction. `quipu.Producer.send` describes the arguments."""
        self._check_open()
        if partition is not None:
            check_partition(partition)
        key = to_bytes("key", key)
        record = encode_record(value, key, headers, delay, event_time)
        self._records.append((topic, partition, key, record))
        self._bytes += len(record)
        # Another thread may have ended the transaction meanwhile, without this record.
        self._check_open()

    def ack(self, job: Job) -> None:
        """Acknowledges a job atomically with the other changes.

        If another worker has since leased the job, or if its handler has exceeded
        `processing_timeout`, the transaction fails with `ConflictError`.
        """
        self._check_open()
        if not isinstance(job, Job):
            raise TypeError("only a job of a queue can be acknowledged: for a group, see transform")
        self._jobs.append(job)
        self._check_open()

    def _absorb(self, part: Changes) -> None:
        """Takes over the changes of one call of a handler, which can then add no more."""
        part._end()
        self._records += part._records
        self._jobs += part._jobs
        self._bytes += part._bytes

    def _is_full(self) -> bool:
        return self._bytes >= _FULL_BYTES

    def _check_open(self) -> None:
        if self._has_ended:
            raise ClosedError("the transaction has ended")

    def _end(self) -> None:
        self._check_open()
        self._has_ended = True

    def _build(self) -> WriteRequest:
        """Returns the request of a transaction that has ended."""
        batches: list[_Batch] = []
        last_batches: dict[tuple[str, int | None], _Batch] = {}
        is_named: dict[tuple[str, bytes], bool] = {}
        for topic, partition, key, record in self._records:
            batch = last_batches.get((topic, partition))
            if key is not None:
                if is_named.get((topic, key), partition is not None) != (partition is not None):
                    batch = None  # A later batch may have the last record of this key.
                is_named[topic, key] = partition is not None
            if batch is None or batch.size + len(record) > _BATCH_BYTES:
                batch = last_batches[topic, partition] = _Batch(topic, partition)
                batches.append(batch)
            batch.records.append(record)
            batch.size += len(record) + 16
        request = WriteRequest(writer=self._writer, number=self._number, offsets=self._offsets)
        for batch in batches:
            added = request.records.add(topic=batch.topic, partition=batch.partition)
            fill_batch(added.batch, batch.records)
        for job in self._jobs:
            if job._is_overdue:
                # The node would accept the acknowledgement until it redelivers the job.
                raise ConflictError("the job was given back after processing_timeout")
            request.acks.add(receipts=[job.receipt])
        return request


class Writers:
    """The writer names of a client, which make Write calls safe to repeat. Only for the pool."""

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
            except QuipuError as error:
                may_be_done |= isinstance(error, OutcomeUnknownError)
                if error._is_final or not is_temporary(error) or not keeps_trying():
                    raise
