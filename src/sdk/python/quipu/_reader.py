"""Reads a topic without a group. If the stream breaks, reading continues at the next offsets."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping

from ._connection import Connection, Retries, Stream, log
from ._errors import InvalidArgumentError, NotFoundError, QuipuError, is_temporary
from ._producer import partition_count
from ._records import Data, Gap, ReadPosition, Record, Start, encode, offset_spec, records_of
from .v1.log_pb2 import (
    Assignment,
    ConsumeAssign,
    ConsumeRequest,
    ConsumeResponse,
    OffsetSpec,
    PartitionStart,
)


class Cursor:
    """The position of a reader. One thread reads, and any thread can close."""

    def __init__(
        self,
        connection: Connection,
        topic: str,
        start: Start | Mapping[int, int],
        end: Start | None,
        partitions: Iterable[int] | None,
        key: Data | None = None,
    ) -> None:
        """Opens the stream, so that "latest" means the time of this call."""
        self._connection = connection
        self._key = None if key is None else encode("key", key)
        self._assign = ConsumeAssign(
            topic=topic, key=self._key, stored_batches=True, decompress=True
        )
        self._has_read_lost_records = False
        if isinstance(start, ReadPosition):
            if start.key not in (None, self._key):
                raise InvalidArgumentError(f"start is the position of the key {start.key!r} only")
            self._assign.topic_id = start.topic_id
            self._has_read_lost_records = start.includes_lost_records
        if end is not None:
            self._assign.end.CopyFrom(offset_spec("end", end))
        self._assign.add_new_partitions = end is None and partitions is None
        if partitions is None and not isinstance(start, Mapping):
            self._assign.start.CopyFrom(offset_spec("start", start))
        else:
            self._name_partitions(start, partitions)
        self._positions: dict[int, PartitionStart] = {}
        # The offsets after the records that the application has finished, and its present record.
        self._finished: dict[int, int] = {}
        self._in_hand: Record | None = None
        self._records: Iterator[Record] = iter(())
        self._stream: Stream | None = None
        self._responses: Iterator[ConsumeResponse] | None = None
        self.is_closed = False
        what = f"reading {topic}"
        self._retries = Retries(connection, what, connection.timeout)
        while self._responses is None:
            self._receive()
        if end is None:
            self._retries = Retries(connection, what, math.inf)

    def _name_partitions(
        self, start: Start | Mapping[int, int], partitions: Iterable[int] | None
    ) -> None:
        if isinstance(start, Mapping) and not all(isinstance(key, int) for key in start):
            raise TypeError("the keys of start must be the numbers of partitions, as in {0: 17}")
        if partitions is None:
            assert isinstance(start, Mapping)
            partitions = {*range(partition_count(self._connection, self._assign.topic)), *start}
        for partition in partitions:
            first: Start = "earliest"
            if not isinstance(start, Mapping):
                first = start
            elif partition in start:
                first = start[partition]
            self._assign.partitions.add(partition=partition, start=offset_spec("start", first))
        if not self._assign.partitions:
            raise InvalidArgumentError("partitions is empty: leave it out to read all partitions")

    def position(self) -> ReadPosition:
        """Returns the offsets after the records that the application has finished."""
        position = ReadPosition(self._finished)
        position.topic_id, position.key = self._assign.topic_id, self._key
        position.includes_lost_records = self._has_read_lost_records
        return position

    def take(self) -> Record | None:
        """Finishes the last record, and returns the next one if it has arrived."""
        if last := self._in_hand:
            self._finished[last.partition] = last.offset + 1
        self._in_hand = None if self.is_closed else next(self._records, None)
        if last and not self._in_hand and not self.is_closed:
            self._finished[last.partition] = self._positions[last.partition].start.offset
        return self._in_hand

    def read(self) -> Record | None:
        """Like `take`, but waits for a record. Returns None at the end, and after `close`."""
        self._retries.reset()
        while not (record := self.take()) and not self.is_closed:
            self._receive()
        return record

    def close(self) -> None:
        """Ends the stream."""
        self.is_closed = True
        if self._stream:
            self._stream.cancel()

    def _receive(self) -> None:
        """Processes one message or one failure."""
        try:
            if self._responses is None:
                self._open()
                return
            response = next(self._responses, None)
            if response is None:
                self.close()
                return
            self._retries.reset()
            self._handle(response)
        except QuipuError as error:
            self._responses = None
            if self.is_closed:
                return
            if not is_temporary(error):
                raise
            if not self._retries.wait(error):
                raise self._retries.give_up(error) from None
        except BaseException:
            # Ctrl-C or a timeout may have ended the generator of the stream, or dropped a message.
            self._responses = None
            raise

    def _open(self) -> None:
        if self._positions:
            del self._assign.partitions[:]
            for position in self._positions.values():
                # The offset of a finished partition may have been deleted since.
                if not position.HasField("end") or position.start.offset < position.end.offset:
                    self._assign.partitions.append(position)
            if not self._assign.partitions:
                self.close()
                return
        self._stream = self._connection.open_stream(ConsumeRequest(assign=self._assign))
        if self.is_closed:
            self._stream.cancel()
        responses = iter(self._stream)
        for assignment in next(responses, ConsumeResponse()).assigned.assignments:
            self._note_assignment(assignment)
        self._responses = responses

    def _note_assignment(self, assignment: Assignment) -> None:
        # A topic that is created again has other records at the same offsets.
        self._assign.topic_id = assignment.topic_id
        start = OffsetSpec(offset=assignment.next_offset)
        position = PartitionStart(partition=assignment.partition, start=start)
        if assignment.HasField("end_offset"):
            position.end.offset = assignment.end_offset
        self._positions[assignment.partition] = position
        self._finished[assignment.partition] = assignment.next_offset

    def _handle(self, response: ConsumeResponse) -> None:
        if response.HasField("gap"):
            gap = response.gap
            place = self._assign.topic, gap.assignment_id
            missed = Gap(*place, gap.from_offset, gap.to_offset, gap.is_skip)
            if not gap.is_skip:
                raise NotFoundError(str(missed), "OFFSET_OUT_OF_RANGE")
            log.warning("%s", missed)
            self._has_read_lost_records |= missed.follows_lost_records
            self._positions[gap.assignment_id].start.offset = gap.to_offset
            self._finished[gap.assignment_id] = gap.to_offset
        if response.HasField("data"):
            # An interrupted generator would silently omit its remaining records.
            records = iter(list(records_of(response.data)))
            self._positions[response.data.partition].start.offset = response.data.next_offset
            self._records = records
            if not response.data.batches:
                self._finished[response.data.partition] = response.data.next_offset
        for assignment in response.assigned.assignments:
            self._note_assignment(assignment)
