"""Reads a topic without a group. If the stream breaks, reading continues at the next offsets.

The pool turns the stream into a chain of pages. The application only moves from one page to the
next, and counts the records that it has taken, so an exception cannot make it skip any.
"""

from __future__ import annotations

import itertools
import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

from ._connection import Connection, Retries
from ._decode import Chunk, ConsumedData, accepted_codecs, gap_of, record_of
from ._errors import (
    ClosedError,
    ConflictError,
    InvalidArgumentError,
    NotFoundError,
    QuipuError,
    is_temporary,
)
from ._log import log
from ._position import Place, Position, offset_spec, parse_position, position_of
from ._records import Data, Record, to_bytes
from ._runtime import Future, Runtime
from ._stream import Stream
from .v1 import log_pb2
from .v1.log_pb2 import ConsumeAssign, ConsumeRequest, ConsumeResponse, FetchLatestRequest


@dataclass(frozen=True)
class Batch:
    """Records of one partition, as `Reader.batches` returns them.

    Attributes:
        records: Empty if the batch only says that the reader has caught up.
        position: The position after these records.
        is_caught_up: True if the reader knows of no further record in any partition.
    """

    records: list[Record]
    position: Position
    is_caught_up: bool


class Latest(NamedTuple):
    """The result of `Client.latest`.

    Attributes:
        record: None if the key has no record, or if its last one is a tombstone.
        position: The position for a conditional append, or for a reader of the key.
    """

    record: Record | None
    position: Position


class Page:
    """The records of a chunk, if there are any, and the position before them."""

    def __init__(
        self, runtime: Runtime, number: int, before: log_pb2.Position, chunk: Chunk | None
    ) -> None:
        self.number = number
        self.chunk = chunk
        self.count = len(chunk.offsets) if chunk else 0
        self.returned = 0
        """The number of records that the application has taken. Only the application writes it."""
        self.next: Future[Page | None] = Future(runtime)
        self.is_next_requested = False
        self.is_last = False
        self.is_caught_up = False
        """True if no record is known to follow those of this page."""
        self._before = log_pb2.Position()
        self._before.CopyFrom(before)

    def records(self) -> Iterator[Record]:
        """Iterates over the records that the application has not taken yet."""
        if self.chunk:
            for self.returned, record in enumerate(  # noqa: B020
                self.chunk.records(self.returned), self.returned + 1
            ):
                yield record

    def position(self, count: int) -> Position:
        """Returns the position after the first `count` records."""
        position = log_pb2.Position()
        position.CopyFrom(self._before)
        if self.chunk and count:
            position.offsets[self.chunk.partition] = self.chunk.offset_after(count)
        return position_of(position)


class Pages:
    """The application's place in the chain of pages."""

    def __init__(self, cursor: Cursor, first: Page) -> None:
        self.cursor = cursor
        self._page = first
        self._records: Iterator[Record] = iter(())
        self._owner: object = None
        self.was_caught_up = False
        """True if the last batch of the current loop has said so."""

    def take(self) -> Record | None:
        """Returns the next record of the current page."""
        return None if self.cursor.is_stopped else next(self._records, None)

    def take_batch(self) -> Batch | None:
        """Returns the rest of the current page, unless it has no news for the application."""
        page = self._page
        has_news = page.returned < page.count or (page.is_caught_up and not self.was_caught_up)
        if self.cursor.is_stopped or not has_news:
            return None
        records = list(page.chunk.records(page.returned)) if page.chunk else []
        batch = Batch(records, page.position(page.count), page.is_caught_up)
        self._records = iter(())
        self.was_caught_up = page.is_caught_up
        page.returned = page.count
        return batch

    def next_page(self) -> Future[Page | None]:
        """Returns the page with which to call `enter` after `take` has returned None."""
        page = self._page
        is_exhausted = page.returned == page.count
        if is_exhausted and not self.cursor.is_stopped:
            self.cursor.read_ahead(page)
            return page.next
        future: Future[Page | None] = Future(self.cursor.runtime)
        if not self.cursor.is_stopped:
            future.set_result(page)  # An exception has ended the iterator of its records.
        elif self.cursor.has_end and is_exhausted and page.is_last:
            future.set_result(None)
        else:
            self.cursor.end(future)
        return future

    def enter(self, page: Page | None, owner: object) -> bool:
        """Continues on a page, in the thread or task `owner`. Returns False at the end."""
        if page is None:
            self._page.is_last = True
            self._owner = None
            return False
        self._owner = owner
        if page.number < self._page.number:
            return True  # Another task has already passed this page.
        self._page = page
        self._records = page.records()
        self.cursor.read_ahead(page)
        return True

    def position(self, is_foreign: Callable[[Any], bool]) -> Position:
        """Returns the position after the returned records, unless another loop is reading."""
        if self._owner and not self.cursor.is_stopped and is_foreign(self._owner):
            raise ConflictError(
                "the position may include a record that the loop has not applied yet: read it in "
                "the loop, and share it together with the state"
            )
        return self._page.position(self._page.returned)


class Cursor:
    """The stream of a reader. One thread of the pool at a time reads it."""

    def __init__(self, runtime: Runtime, connection: Connection, request: ConsumeAssign) -> None:
        self.is_stopped = False
        self.has_end = request.HasField("end")
        self.runtime = runtime
        self._connection = connection
        self._request = ConsumeAssign()
        self._request.CopyFrom(request)
        self._position = log_pb2.Position()
        self._position.CopyFrom(request.position)
        if request.HasField("key"):
            self._position.key = request.key
        self._is_exact = request.HasField("position")
        self._ends: dict[int, int] = {}
        """The end of each partition, or for a follower its high watermark."""
        self._behind: set[int] = set()
        self._has_started = False
        self._chunks: deque[Chunk] = deque()
        self._stream: Stream | None = None
        self._responses: Iterator[ConsumedData | ConsumeResponse] | None = None
        self._retries = Retries(connection, f"reading {request.topic}", connection.timeout)
        self._page_numbers = itertools.count()
        self._awaited: Page | None = None

    # The application's side.

    def read_ahead(self, page: Page) -> None:
        """Asks for the page after this one. Further calls have no effect."""
        self.runtime.post(self._on_request, page)

    def stop(self) -> None:
        """Ends the stream."""
        self.is_stopped = True
        self.runtime.post(self._cancel)

    def end(self, future: Future[Page | None]) -> None:
        """Sets the next page of a reader that is stopped."""
        if self.has_end:
            # A replay that merely ended would look complete.
            future.set_error(ClosedError("the reader was closed before it reached its end"))
        else:
            future.set_result(None)

    # The event thread's side.

    def _on_request(self, page: Page) -> None:
        if not page.is_next_requested:
            page.is_next_requested = True
            self.runtime.spawn(self._read_into, page.next)
            self._awaited = page
        if self.is_stopped:
            self._cancel()

    def _cancel(self) -> None:
        self._close_stream()
        if self._awaited:
            self.end(self._awaited.next)

    # The pool's side.

    def open(self) -> Page:
        """Fixes the start offsets, so that "latest" means the time of this call."""
        self._request.accepted_codecs.extend(accepted_codecs())
        page = self.read() or self._new_page(None)
        if not self.has_end:
            self._retries = Retries(self._connection, f"reading {self._request.topic}", math.inf)
        return page

    def _read_into(self, future: Future[Page | None]) -> None:
        try:
            page = self.read()
        except Exception as error:
            self._close_stream()
            future.set_error(error)
            return
        if page is None and self.is_stopped:
            self.end(future)
        else:
            future.set_result(page)

    def _close_stream(self) -> None:
        if self._stream:
            self._stream.cancel()

    def read(self) -> Page | None:
        """Waits for the next page. Returns None at the end, and after `stop`."""
        self._retries.reset()
        while not self._chunks:
            try:
                response = self._receive()
            except QuipuError as error:
                self._responses = None
                if not is_temporary(error):
                    raise
                if not self._retries.wait(error):
                    raise self._retries.give_up(error) from None
                continue
            if response is None:
                return None
            if isinstance(response, ConsumeResponse):
                self._handle(response)
                return self._new_page(None)
            self._chunks += response.chunks
            if not self.has_end:
                self._ends[response.chunks[0].partition] = response.high_watermark
        chunk = self._chunks.popleft()
        if chunk.offsets:
            return self._new_page(chunk)
        self._advance(chunk.partition, chunk.next_offset)
        return self._new_page(None)

    def _new_page(self, chunk: Chunk | None) -> Page:
        """Returns the next page, and advances past its records."""
        page = Page(self.runtime, next(self._page_numbers), self._position, chunk)
        if chunk:
            self._advance(chunk.partition, chunk.next_offset)
        page.is_caught_up = self._has_started and not self._behind
        return page

    def _advance(self, partition: int, offset: int) -> None:
        self._position.offsets[partition] = offset
        if offset < self._ends[partition]:
            self._behind.add(partition)
        else:
            self._behind.discard(partition)

    def _receive(self) -> ConsumedData | ConsumeResponse | None:
        if self._responses is None and not self.is_stopped:
            if self._has_started and not self._prepare_to_resume():
                return None
            first = ConsumeRequest(assign=self._request)
            self._stream = Stream(self.runtime, self._connection, first)
            self._responses = iter(self._stream)
        if self.is_stopped or self._responses is None:
            self._close_stream()
            return None
        return next(self._responses, None)

    def _prepare_to_resume(self) -> bool:
        """Changes the request to continue at the position. Returns False if nothing is left."""
        request = self._request
        request.position.CopyFrom(self._position)
        request.allow_gaps = not self._is_exact
        # Partitions that were added meanwhile begin at their first records.
        request.ClearField("start")
        if not self.has_end:
            return True
        del request.partitions[:]
        for partition in sorted(self._behind):
            request.partitions.add(partition=partition, end={"offset": self._ends[partition]})
        return bool(request.partitions)

    def _handle(self, response: ConsumeResponse) -> None:
        for assignment in response.assigned.assignments:
            self._has_started = True
            self._position.topic_id = assignment.topic_id
            self._position.reading_since_ms = assignment.reading_since_ms
            end = assignment.end_offset if self.has_end else assignment.high_watermark
            self._ends[assignment.partition] = end
            self._advance(assignment.partition, assignment.next_offset)
        if response.assigned.warning:
            log.warning("%s", response.assigned.warning)
        if response.HasField("gap"):
            gap = gap_of(self._request.topic, response.gap.assignment_id, response.gap)
            if not gap.is_skip:
                raise NotFoundError(str(gap), "OFFSET_OUT_OF_RANGE")
            log.warning("%s", gap)
            self._position.includes_lost_records |= gap.follows_lost_records
            self._advance(gap.partition, gap.to_offset)


def assign_request(
    topic: str,
    start: Place | str,
    end: Place | None,
    partitions: Iterable[int] | None,
    key: Data | None,
    in_key_partition: bool = False,
) -> ConsumeAssign:
    """Returns the request for the arguments of `Client.replay`."""
    request = ConsumeAssign(
        topic=topic, key=to_bytes("key", key), stored_batches=True, decompress=True
    )
    request.in_key_partition = in_key_partition
    if isinstance(start, str) and start not in ("earliest", "latest"):
        request.position.CopyFrom(parse_position(start))
        request.position.SetInParent()
    else:
        request.start.CopyFrom(offset_spec("start", start))
    if end is not None:
        request.end.CopyFrom(offset_spec("end", end))
    if partitions is not None:
        for partition in partitions:
            request.partitions.add(partition=partition)
        if not request.partitions:
            raise InvalidArgumentError("partitions is empty: leave it out to read all partitions")
    return request


def fetch_latest(connection: Connection, topic: str, key: Data, in_key_partition: bool) -> Latest:
    """Makes the call of `Client.latest`."""
    if (encoded := to_bytes("key", key)) is None:
        raise TypeError("key must be bytes or str, not None")
    request = FetchLatestRequest(topic=topic, key=encoded, in_key_partition=in_key_partition)
    found = connection.call(request)
    record = record_of(topic, found.partition, found.record) if found.HasField("record") else None
    return Latest(record, position_of(found.position))
