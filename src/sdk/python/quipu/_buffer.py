"""The records that a member has received and the application has not taken yet. No I/O."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import islice

from ._errors import ClosedError
from ._records import Gap, Record, TopicPartition, records_of
from .v1.log_pb2 import Assignment, ConsumeData


@dataclass(slots=True)
class _Message:
    """A gap, or the records of one message, which are decoded when they are taken."""

    records: Iterator[Record]
    count: int
    bytes: int
    next_offset: int
    gap: Gap | None = None


@dataclass(eq=False, slots=True)
class Partition:
    """An assigned partition. Each offset is the one after the last record in that state."""

    assignment: Assignment
    generation: int
    """Identifies the assignment within this process, even after its stream is resumed."""
    taken: int
    """Includes offsets without a record for the application, for example filtered ones."""
    returned: int
    processed: int
    committed: int
    """Sent on the open stream."""
    confirmed: int
    commit_error: str = ""
    is_revoked: bool = False
    is_paused: bool = False
    messages: deque[_Message] = field(default_factory=deque)
    bytes: int = 0
    last_arrival: int = 0
    """The number of its latest message, counted over all partitions."""

    @property
    def name(self) -> TopicPartition:
        """The topic and the index of the partition."""
        return TopicPartition(self.assignment.topic, self.assignment.partition)

    def mark_processed(self, next_offset: int) -> None:
        """Marks the records before an offset as processed."""
        self.processed = max(self.processed, min(next_offset, self.taken))
        if self.processed >= self.returned:
            self.processed = self.taken


class Buffer:
    """The messages of all partitions, which take turns."""

    def __init__(self) -> None:
        self.count = 0
        self.bytes = 0
        self.ready: OrderedDict[Partition, None] = OrderedDict()
        """The partitions that have messages."""
        self._served: Partition | None = None
        self._arrivals = 0

    def add(self, partition: Partition, content: ConsumeData | Gap) -> None:
        """Appends a message."""
        if isinstance(content, Gap):
            message = _Message(iter(()), 0, 0, content.to_offset, content)
        else:
            records = records_of(content, partition.generation)
            count = sum(stored.record_count for stored in content.batches)
            message = _Message(records, count, content.credit_used_bytes, content.next_offset)
        self._arrivals += 1
        partition.last_arrival = self._arrivals
        partition.messages.append(message)
        partition.bytes += message.bytes
        self.bytes += message.bytes
        self.count += message.count
        self.ready[partition] = None

    def take(self, partition: Partition, count: int) -> list[Record]:
        """Removes up to `count` records from the first message of a partition."""
        self._served = partition
        message = partition.messages[0]
        records = list(islice(message.records, count))
        if records:
            partition.taken = partition.returned = records[-1].offset + 1
            message.count -= len(records)
            self.count -= len(records)
        elif message.count:
            # An exception from a signal handler has finished the generator.
            raise ClosedError("the consumer was interrupted: create another one with consume")
        if not message.count:
            partition.taken = message.next_offset
            partition.messages.popleft()
            partition.bytes -= message.bytes
            self.bytes -= message.bytes
            if not partition.messages:
                del self.ready[partition]
        return records

    def rotate(self) -> None:
        """Gives the next partition its turn."""
        if self._served and self._served in self.ready:
            self.ready.move_to_end(self._served)

    def drop(self, partition: Partition) -> None:
        """Removes the messages of a partition."""
        self.ready.pop(partition, None)
        self.count -= sum(message.count for message in partition.messages)
        self.bytes -= partition.bytes
        partition.messages.clear()
        partition.bytes = 0
