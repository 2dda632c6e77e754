"""Request and reply.

A request is a record with two headers. `reply-to` names the topic and the partition for the
replies, and `correlation-id` identifies the request. A service stores its reply there, with the
same id. The libraries of all languages use these headers.
"""

from __future__ import annotations

import contextlib
import random
import threading
import uuid
from collections.abc import Iterator

from ._connection import Connection
from ._errors import ClosedError, InvalidArgumentError
from ._monitor import Monitor
from ._producer import partition_count
from ._reader import Cursor
from ._records import Data, Record

_REPLY_TO = "reply-to"
_CORRELATION_ID = "correlation-id"


class Pending:
    """A request that waits for its replies."""

    def __init__(self, inbox: Inbox, reply_to: str, count: int) -> None:
        self._inbox = inbox
        self.id = str(uuid.uuid4())
        self.headers = {_REPLY_TO: reply_to, _CORRELATION_ID: self.id}
        self.count = count
        self.replies: list[Record] = []

    def is_complete(self) -> bool:
        """Returns True if the request has all replies. Raises the error of the inbox."""
        if len(self.replies) < self.count and self._inbox.error:
            raise self._inbox.error
        return len(self.replies) >= self.count


class Inbox:
    """Reads one partition of a topic, and gives each reply to its request."""

    def __init__(self, connection: Connection, topic: str) -> None:
        partition = random.randrange(partition_count(connection, topic))
        self.monitor = Monitor()
        self.error: Exception | None = None
        self._reply_to = f"{topic}/{partition}"
        self._pending: dict[bytes, Pending] = {}
        self._cursor = Cursor(connection, topic, "latest", None, [partition])
        threading.Thread(target=self._run, name="quipu-replies", daemon=True).start()

    @contextlib.contextmanager
    def expect(self, count: int) -> Iterator[Pending]:
        """Collects up to `count` replies to a new request."""
        if count < 1:
            raise InvalidArgumentError(f"count must be 1 or above, not {count}")
        pending = Pending(self, self._reply_to, count)
        with self.monitor.lock:
            self._pending[pending.id.encode()] = pending
        try:
            yield pending
        finally:
            with self.monitor.lock:
                del self._pending[pending.id.encode()]

    def _run(self) -> None:
        error: Exception = ClosedError("the client is closed")
        try:
            while reply := self._cursor.read():
                with self.monitor.lock:
                    # Other clients can share the topic, and a reply can come too late.
                    pending = self._pending.get(reply.headers.get(_CORRELATION_ID, b""))
                    if pending and len(pending.replies) < pending.count:
                        pending.replies.append(reply)
                        self.monitor.notify()
        except Exception as cause:
            error = cause
        with self.monitor.lock:
            self.error = error
            self.monitor.notify()


def reply_address(request: Record) -> tuple[str, int, dict[str, Data]]:
    """Returns the topic, the partition and the headers for the reply to a request."""
    reply_to = request.headers.get(_REPLY_TO, b"").decode(errors="replace")
    topic, _, partition = reply_to.rpartition("/")
    if not (topic and partition.isdecimal() and _CORRELATION_ID in request.headers):
        raise InvalidArgumentError("the record is no request: it lacks reply-to or correlation-id")
    return topic, int(partition), {_CORRELATION_ID: request.headers[_CORRELATION_ID]}
