"""Request and reply.

A request is a record with two headers. `reply-to` names the topic and the partition for the
replies, and `correlation-id` identifies the request. A service stores its reply there, with the
same id. The libraries of all languages use these headers.
"""

from __future__ import annotations

import contextlib
import random
import uuid
from collections.abc import Iterator

from ._connection import Connection
from ._errors import ClosedError, InvalidArgumentError
from ._lane import find_layout
from ._reader import Cursor, assign_request
from ._records import Record
from ._runtime import Future, Runtime

_REPLY_TO = "reply-to"
_CORRELATION_ID = "correlation-id"


class Pending:
    """A request that waits for its replies."""

    def __init__(self, runtime: Runtime, reply_to: str, count: int) -> None:
        self.id = str(uuid.uuid4()).encode()
        self.headers = {_REPLY_TO: reply_to.encode(), _CORRELATION_ID: self.id}
        self.count = count
        self.replies: list[Record] = []
        self.complete: Future[None] = Future(runtime)

    def result(self) -> list[Record]:
        """Returns the replies so far, or raises the error that has ended the inbox."""
        if self.complete.done():
            self.complete.result()
        return self.replies.copy()


class Inbox:
    """Reads one partition of a topic, and gives each reply to its request."""

    def __init__(self, runtime: Runtime, connection: Connection, topic: str) -> None:
        """Starts to read at the end. Runs in the pool."""
        partition = random.randrange(find_layout(connection, topic).count)
        self.error: Exception | None = None
        self._runtime = runtime
        self._reply_to = f"{topic}/{partition}"
        self._pending: dict[bytes | None, Pending] = {}
        request = assign_request(topic, "latest", None, [partition], None)
        self._cursor = Cursor(runtime, connection, request)
        self._cursor.open()
        runtime.submit(self._read)

    @contextlib.contextmanager
    def expect(self, count: int) -> Iterator[Pending]:
        """Collects up to `count` replies to a new request."""
        if count < 1:
            raise InvalidArgumentError(f"count must be 1 or above, not {count}")
        pending = Pending(self._runtime, self._reply_to, count)
        try:
            self._runtime.post(self._on_expected, pending)
            yield pending
        finally:
            self._runtime.post(self._pending.pop, pending.id, None)

    def _read(self) -> None:
        error: Exception = ClosedError("the client is closed")
        try:
            while page := self._cursor.read():
                self._runtime.post(self._on_replies, list(page.records()))
        except Exception as cause:
            self._cursor.stop()
            error = cause
        self._runtime.post(self._on_ended, error)

    def _on_expected(self, pending: Pending) -> None:
        self._pending[pending.id] = pending
        if self.error:
            pending.complete.set_error(self.error)

    def _on_replies(self, replies: list[Record]) -> None:
        for reply in replies:
            # Other clients can share the topic, and a reply can come too late.
            pending = self._pending.get(reply.headers.get(_CORRELATION_ID))
            if pending and not pending.complete.done():
                pending.replies.append(reply)
                if len(pending.replies) == pending.count:
                    pending.complete.set_result(None)

    def _on_ended(self, error: Exception) -> None:
        self.error = error
        for pending in self._pending.values():
            pending.complete.set_error(error)


def reply_address(request: Record) -> tuple[str, int, dict[str, bytes | None]]:
    """Returns the topic, the partition and the headers for the reply to a request."""
    reply_to = (request.headers.get(_REPLY_TO) or b"").decode(errors="replace")
    topic, _, partition = reply_to.rpartition("/")
    if not (topic and partition.isdecimal() and _CORRELATION_ID in request.headers):
        raise InvalidArgumentError("the record is no request: it lacks reply-to or correlation-id")
    return topic, int(partition), {_CORRELATION_ID: request.headers[_CORRELATION_ID]}
