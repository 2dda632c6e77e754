"""Limits the bytes that a client has in flight to what its network carries in about a second.

Without a limit, a slow network would queue the whole buffers of all producers and members. Pings
and responses would then be late, and the client would take a busy connection for a dead one. Only
the threads of the library use this module.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass

from ._errors import UnavailableError

_BYTES_MIN = 64 << 10
_BYTES_MAX = 64 << 20
# The time within which requests should be answered.
_TARGET = 1.0
# The time after which a request no longer counts. It probably waits for a leader, and must not hold
# up the other partitions.
_COUNTS_FOR = 5.0
_CREDIT_BYTES_MIN = 256 << 10
_CREDIT_BYTES_MAX = 4 << 20


@dataclass(eq=False)
class _Request:
    size: int
    sent_at: float = 0


class Window:
    """The requests with records that are in flight, and those that wait for their turn."""

    def __init__(self) -> None:
        self.bytes_max = _BYTES_MIN
        self._changed = threading.Condition()
        self._waiting: deque[_Request] = deque()
        self._sent: list[_Request] = []

    @contextlib.contextmanager
    def sending(self, size: int, deadline: float) -> Iterator[None]:
        """Waits for room, and then adapts the limit to the time that the block takes."""
        request = _Request(size)
        with self._changed:
            # A small request adds no delay, and its caller may wait for it.
            if size > _BYTES_MIN // 8:
                self._wait_for_turn(request, deadline)
            load = self._load() + size
            request.sent_at = time.monotonic()
            self._sent.append(request)
        is_answered = False
        try:
            yield
            is_answered = True
        finally:
            with self._changed:
                self._sent.remove(request)
                self._adapt(size, load, time.monotonic() - request.sent_at, is_answered)
                self._changed.notify_all()

    def _wait_for_turn(self, request: _Request, deadline: float) -> None:
        self._waiting.append(request)
        try:
            while self._waiting[0] is not request or self._load() >= self.bytes_max:
                if time.monotonic() >= deadline:
                    raise UnavailableError("the network is busy with earlier records")
                self._changed.wait(_TARGET)
        finally:
            self._waiting.remove(request)
            self._changed.notify_all()

    def _load(self) -> int:
        oldest = time.monotonic() - _COUNTS_FOR
        return sum(request.size for request in self._sent if request.sent_at > oldest)

    def _adapt(self, size: int, load: int, seconds: float, is_answered: bool) -> None:
        """Notes that a request was carried in this time, as the last of `load` bytes."""
        # The earlier requests were partly carried before, so the load counts at most twice. The
        # request itself counts up to four times, or a partition that sends half of the limit at a
        # time could never raise it.
        rate = max(load / max(seconds, _TARGET / 2), size / max(seconds, _TARGET / 4))
        carried = int(rate * _TARGET)
        carried = min(max(carried, _BYTES_MIN), _BYTES_MAX)
        if seconds > _TARGET:
            self.bytes_max = min(self.bytes_max, carried)
        elif is_answered:
            self.bytes_max = max(self.bytes_max, carried)


class Credit:
    """The bytes that may be on their way from a node to a member, on one stream.

    Attributes:
        bytes_max: The limit. It doubles whenever that many bytes have arrived within a second.
        owed: The bytes that the member has yet to grant, so that the node has the whole limit.
    """

    def __init__(self, now: float) -> None:
        self.bytes_max = _CREDIT_BYTES_MIN
        self.owed = 0
        self._arrived = 0
        self._counted_since = now

    def use(self, size: int, now: float) -> None:
        """Notes the arrival of a message."""
        self.owed += size
        self._arrived += size
        if self._arrived < self.bytes_max:
            return
        if now - self._counted_since <= _TARGET and self.bytes_max < _CREDIT_BYTES_MAX:
            self.owed += self.bytes_max
            self.bytes_max *= 2
        self._arrived = 0
        self._counted_since = now
