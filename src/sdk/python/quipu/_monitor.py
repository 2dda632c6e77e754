"""A lock with a condition on which threads and coroutines can wait.

The library does its work in threads. The blocking API and the API for asyncio differ only in how
they wait for these threads.
"""

import asyncio
import contextlib
import math
import threading
import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")

# A signal handler can change the state just before its own thread begins to wait.
_WAIT_MAX = 0.5


class Monitor:
    """Protects a state, and wakes those who wait for a change of the state."""

    def __init__(self) -> None:
        # The lock is reentrant, so that a signal handler can stop a consumer.
        self.lock = threading.RLock()
        self._condition = threading.Condition(self.lock)
        self._waiters: set[asyncio.Future[None]] = set()

    def notify(self) -> None:
        """Wakes all waiters. The caller holds the lock."""
        self._condition.notify_all()
        while self._waiters:
            waiter = self._waiters.pop()
            with contextlib.suppress(RuntimeError):  # The event loop of the waiter has ended.
                waiter.get_loop().call_soon_threadsafe(_wake, waiter)

    def wait(
        self,
        poll: Callable[[], T | None],
        timeout: float | None = None,
        next_poll: Callable[[], float] = lambda: math.inf,
    ) -> T | None:
        """Calls `poll` under the lock until it returns a true value. Returns None on timeout.

        `next_poll` returns the seconds after which `poll` is due even without a notification.
        """
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        with self.lock:
            while not (result := poll()):
                left = deadline - time.monotonic()
                if left <= 0:
                    return None
                self._condition.wait(min(left, next_poll(), _WAIT_MAX))
            return result

    async def wait_async(
        self,
        poll: Callable[[], T | None],
        timeout: float | None = None,
        next_poll: Callable[[], float] = lambda: math.inf,
    ) -> T | None:
        """Like `wait`, for a coroutine."""
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        while True:
            with self.lock:
                if result := poll():
                    return result
                left = deadline - time.monotonic()
                if left <= 0:
                    return None
                left = min(left, next_poll())
                waiter = asyncio.get_running_loop().create_future()
                self._waiters.add(waiter)
            try:
                await asyncio.wait([waiter], timeout=None if left == math.inf else left)
            finally:
                with self.lock:
                    self._waiters.discard(waiter)


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)
