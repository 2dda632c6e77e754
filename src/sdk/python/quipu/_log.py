"""Passes the library's messages to the logger "quipu", in a thread that does nothing else.

A log handler is code of the application. It may block, or even send its message to Quipu and wait
for the thread that has logged it. So the library only queues its messages.
"""

from __future__ import annotations

import atexit
import contextvars
import logging
import os
import queue
import threading
from collections.abc import Callable
from functools import partial

# The number of waiting messages above which further ones are only counted.
_QUEUED_MAX = 10_000
# The time for which `flush` waits for a handler, which may be waiting for the caller of `flush`.
_FLUSH_TIMEOUT = 2.0

_logger = logging.getLogger("quipu")


class _QueuedLogger(logging.Logger):
    """A logger that takes no lock and runs no handler in the calling thread."""

    def __init__(self) -> None:
        super().__init__(_logger.name)
        self._queue: queue.SimpleQueue[Callable[[], object]] = queue.SimpleQueue()
        self._pids: dict[int, object] = {}
        self._dropped = 0
        self._current: str | None = None

    def start(self) -> None:
        """Starts the thread, unless this process has it."""
        mark = object()
        if self._pids.setdefault(os.getpid(), mark) is mark:
            # After a fork, the waiting messages belong to the parent.
            self._queue = queue.SimpleQueue()
            threading.Thread(target=self._run, name="quipu-log", daemon=True).start()

    def flush(self, timeout: float | None = None) -> None:
        """Waits for a short time until the handlers have received all earlier messages."""
        if os.getpid() in self._pids:
            flushed = threading.Event()
            self._queue.put(flushed.set)
            flushed.wait(_FLUSH_TIMEOUT if timeout is None else min(timeout, _FLUSH_TIMEOUT))

    def isEnabledFor(self, level: int) -> bool:
        """Like the method of `Logger`, which takes the lock of the module `logging`."""
        return level >= _logger.getEffectiveLevel()

    def handle(self, record: logging.LogRecord) -> None:
        """Queues a message."""
        if record.getMessage() == self._current:
            # A handler that fails to send this message to Quipu would cause it again without end.
            return
        if self._queue.qsize() < _QUEUED_MAX:
            self._queue.put(partial(contextvars.copy_context().run, self._emit, record))
        else:
            self._dropped += 1

    def _run(self) -> None:
        while True:
            self._queue.get()()
            if self._dropped and self._queue.empty():
                self.warning("a log handler is too slow: about %d messages are lost", self._dropped)
                self._dropped = 0

    def _emit(self, record: logging.LogRecord) -> None:
        self._current = record.getMessage()
        try:
            if _logger.isEnabledFor(record.levelno):
                _logger.handle(record)
        except BaseException:
            # This prints the exception and the message, as the handlers of `logging` do.
            logging.Handler().handleError(record)
        self._current = None


log = _QueuedLogger()
atexit.register(log.flush)
