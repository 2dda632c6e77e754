"""The records that a member has received, and the turns in which the application takes them.

The application never removes records from the buffer. It receives a `Turn`, which is a view of
some of them, and counts there how many it has processed. The event thread removes those later. So
an exception at any point can only cause a redelivery. No I/O.
"""

from __future__ import annotations

import random
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from itertools import chain, islice
from typing import Any, NamedTuple

from ._decode import Chunk
from ._records import Record, TopicPartition
from ._runtime import Clock
from .v1.log_pb2 import Assignment


class Partition:
    """An assigned partition. Each offset is the one after the last record in that state."""

    def __init__(self, assignment: Assignment) -> None:
        self.assignment = assignment
        self.id = random.SystemRandom().getrandbits(63) + 1
        """Identifies the assignment in its records, even after its stream is resumed."""
        self.committed = assignment.next_offset
        """Sent on the open stream."""
        self.confirmed = assignment.next_offset
        self.commit_error = ""
        self.is_started = False
        """False until the application has had the chance to choose the first offset."""
        self.is_announced = False
        """True while the application knows of the assignment, and not of its end."""
        self.is_revoked = False
        self.is_paused = False
        self.chunks: deque[Chunk] = deque()
        self.removed = 0
        """The number of records in the first chunk that are no longer in the buffer."""
        self.bytes = 0
        self.last_arrival = 0
        """The number of its latest chunk, counted over all partitions."""
        self.start_at(assignment.next_offset)

    @property
    def name(self) -> TopicPartition:
        """The topic and the index of the partition."""
        return TopicPartition(self.assignment.topic, self.assignment.partition)

    @property
    def received(self) -> int:
        """The offset after the records in the buffer."""
        return self.chunks[-1].next_offset if self.chunks else self.taken

    def start_at(self, offset: int) -> None:
        """Sets the first offset."""
        self.returned = self.processed = offset
        self.taken = offset
        """Unlike `returned`, includes offsets without a record, for example filtered ones."""

    def pass_to(self, offset: int) -> None:
        """Passes offsets without records."""
        self.taken = max(self.taken, offset)
        self.mark_processed(self.processed)

    def mark_processed(self, next_offset: int) -> None:
        """Marks the records before an offset as processed."""
        self.processed = max(self.processed, min(next_offset, self.taken))
        if self.processed >= self.returned:
            self.processed = self.taken


class Slice(NamedTuple):
    """The records of a chunk from the index `first` on."""

    partition: Partition
    chunk: Chunk
    first: int


class Turn:
    """The next step of the application's loop: records, or a callback to run.

    Attributes:
        until: The time after which the application takes no further record from this turn. Any
            thread can end the turn by setting it to 0.
        returned: The number of records that the loop has received. Only the loop writes it.
        processed: The number of records that the loop has finished, or 1 after the callback.
    """

    def __init__(self, slices: list[Slice], until: float, clock: Clock) -> None:
        self._clock = clock
        self.slices = slices
        self.count = sum(len(it.chunk.offsets) - it.first for it in slices)
        self.until = until
        self.returned = 0
        self.processed = 0
        self.callback: Callable[[], Any] | None = None
        self.check_result: Callable[[Any], Any] = lambda _: None
        self.result: Any = None
        self.on_processed: Callable[[Any], None] | None = None
        """Receives the result of the callback, in the event thread."""
        self._records = chain.from_iterable(
            chunk.records(first, partition.id) for partition, chunk, first in slices
        )

    def records(self, limit: int | None = None) -> Iterator[Record]:
        """Iterates over records. Asking for the next one marks the last one as processed."""
        clock = self._clock
        for count, record in enumerate(islice(self._records, limit), self.returned + 1):
            # The clock also ends the turn after the process was frozen.
            if clock() > self.until:
                return
            self.returned = count
            yield record
            self.processed = count

    def batches(self, size: int) -> Iterator[list[Record]]:
        """Like `records`, for lists. Only the first one can be shorter, or even empty."""
        while self._clock() <= self.until:
            batch = list(islice(self._records, size))
            self.returned += len(batch)
            yield batch
            self.processed = self.returned
            if self.count - self.returned < size:
                return

    def finish_records(self) -> None:
        """Marks the returned records as processed, without asking for the next one."""
        if not self.callback:
            self.processed = self.returned

    def finish_callback(self, result: object) -> None:
        """Notes that the callback has returned."""
        self.result = self.check_result(result)
        self.processed = 1

    def ends(self, count: int) -> Iterator[tuple[Partition, Chunk, int]]:
        """Returns, for each chunk among the first `count` records, the index after the last one."""
        for partition, chunk, first in self.slices:
            if count <= 0:
                return
            end = min(first + count, len(chunk.offsets))
            count -= end - first
            yield partition, chunk, end


class Buffer:
    """The chunks of all partitions, which take turns."""

    def __init__(self) -> None:
        self.count = 0
        self.bytes = 0
        self.ready: OrderedDict[Partition, None] = OrderedDict()
        """The partitions that have chunks, in the order of their next turns."""
        self._arrivals = 0

    def add(self, partition: Partition, chunk: Chunk) -> None:
        """Appends a chunk."""
        if not chunk.offsets and not chunk.gap:
            if partition.chunks:
                partition.chunks[-1].next_offset = chunk.next_offset
            else:
                partition.pass_to(chunk.next_offset)
            return
        self._arrivals += 1
        partition.last_arrival = self._arrivals
        partition.chunks.append(chunk)
        partition.bytes += chunk.size
        self.bytes += chunk.size
        self.count += len(chunk.offsets)
        self.ready[partition] = None

    def view(self, partitions: list[Partition], count: int, size: int) -> list[Slice]:
        """Returns the next chunks of some partitions, up to `count` records or `size` bytes."""
        slices: list[Slice] = []
        for partition in partitions:
            first = partition.removed
            for chunk in partition.chunks:
                if count <= 0 or size <= 0:
                    return slices
                if chunk.gap:
                    break
                slices.append(Slice(partition, chunk, first))
                count -= len(chunk.offsets) - first
                size -= chunk.size
                first = 0
        return slices

    def remove(self, partition: Partition, chunk: Chunk, end: int) -> None:
        """Removes the records of a chunk before an index, and lets other partitions go first."""
        if not partition.chunks or partition.chunks[0] is not chunk:
            return  # The partition was revoked or lost during the turn.
        self.count -= end - partition.removed
        partition.removed = end
        self.ready.move_to_end(partition)
        if end == len(chunk.offsets):
            partition.chunks.popleft()
            partition.removed = 0
            partition.bytes -= chunk.size
            self.bytes -= chunk.size
            partition.pass_to(chunk.next_offset)
            if not partition.chunks:
                del self.ready[partition]

    def truncate(self, partition: Partition, keep: int = 0) -> None:
        """Drops the chunks of a partition, except for the first `keep`."""
        while len(partition.chunks) > keep:
            chunk = partition.chunks.pop()
            self.count -= len(chunk.offsets)
            partition.bytes -= chunk.size
            self.bytes -= chunk.size
        if not partition.chunks:
            self.count += partition.removed
            partition.removed = 0
            self.ready.pop(partition, None)
