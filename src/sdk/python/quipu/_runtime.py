"""The threads of a client, and the futures through which the application waits for them.

A signal handler can raise an exception between any two instructions of the main thread, a task can
be cancelled at any `await`, and a fork copies locks without the threads that hold them. A library
that takes locks or updates several fields in the application's threads cannot survive that.

So one thread per client, the *event thread*, owns the state of all producers and consumers, and a
pool runs the calls that block. The application's threads only do what is atomic: they post events,
set flags and counters that the library reads, and wait for futures.

Invariants:
* An event never blocks, and never runs code of the application, not even a log handler.
* Every wait ends with an error if the event thread has ended, or is missing after a fork.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import heapq
import itertools
import math
import os
import queue
import threading
import time
from collections.abc import Callable, Generator
from functools import partial
from typing import Any

from ._errors import ClosedError
from ._log import log

Action = Callable[[], object]
Clock = Callable[[], float]
"""A function like `time.monotonic`."""

EVENT_THREAD = "quipu-events"
"""The name of each event thread."""
STOP_TIMEOUT = 10.0
"""The time for which a stopped client waits for the cluster before it gives up."""
# The interval at which a waiting thread checks that the event thread still exists.
_CHECK_INTERVAL = 0.5
# The threads that the pool keeps without a task. Python cannot start any while it exits.
_IDLE_THREADS = 2


class Future[T]:
    """A result that a thread of the library sets once. Any thread or task can wait for it."""

    __slots__ = ("_outcome", "_runtime", "_waiters")

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._outcome: tuple[Any, BaseException | None] | None = None
        self._waiters: set[Action] = set()

    def done(self) -> bool:
        """Returns True if the future has its result or its error."""
        return self._outcome is not None

    def set_result(self, result: T) -> None:
        """Sets the result, unless the future is done."""
        self._finish(result, None)

    def set_error(self, error: BaseException) -> None:
        """Sets the error, unless the future is done."""
        self._finish(None, error)

    def _finish(self, result: T | None, error: BaseException | None) -> None:
        if self._outcome is None:
            self._outcome = result, error
            for wake in self._waiters.copy():
                wake()

    def wait(self, timeout: float | None = None) -> bool:
        """Waits until the future is done. Returns False on timeout."""
        deadline = deadline_after(timeout)
        woken: queue.SimpleQueue[None] = queue.SimpleQueue()
        wake = partial(woken.put, None)
        self._waiters.add(wake)
        try:
            while pause := self._next_pause(deadline):
                with contextlib.suppress(queue.Empty):
                    woken.get(timeout=pause)
        finally:
            self._waiters.discard(wake)
        return self.done()

    async def wait_async(self, timeout: float | None = None) -> bool:
        """Like `wait`, for a coroutine."""
        deadline = deadline_after(timeout)
        loop = asyncio.get_running_loop()
        woken = asyncio.Event()

        def wake() -> None:
            with contextlib.suppress(RuntimeError):  # The event loop has ended.
                loop.call_soon_threadsafe(woken.set)

        self._waiters.add(wake)
        try:
            while pause := self._next_pause(deadline):
                timer = loop.call_later(pause, woken.set)
                await woken.wait()
                woken.clear()
                timer.cancel()
        finally:
            self._waiters.discard(wake)
        return self.done()

    def _next_pause(self, deadline: float) -> float:
        """Returns how long to sleep, or 0 if the wait is over."""
        # The event thread completes futures before it ends, so its end must be read first.
        error = self._runtime.find_error()
        if self._outcome is not None:
            return 0
        if error:
            raise error
        return max(min(deadline - time.monotonic(), _CHECK_INTERVAL), 0)

    def result(self) -> T:
        """Waits for the result, or raises the error."""
        if self._outcome is None:
            self.wait()
        assert self._outcome is not None
        result: T = self._outcome[0]
        if error := self._outcome[1]:
            raise error
        return result

    def __await__(self) -> Generator[Any, None, T]:
        yield from self.wait_async().__await__()
        return self.result()


class Runtime:
    """The event thread and the pool of a client. Its timers follow `clock`."""

    def __init__(self, clock: Clock = time.monotonic) -> None:
        self.clock = clock
        self.pid = os.getpid()
        self.has_ended = False
        self._failure: Exception | None = None
        self._events: queue.SimpleQueue[Action] = queue.SimpleQueue()
        self._timers: list[tuple[float, int, Action]] = []
        self._timer_ids = itertools.count()
        self._is_stopping = False
        self._limited_by_stop: list[tuple[Future[Any], Action]] = []
        self._tasks: queue.SimpleQueue[Action | None] = queue.SimpleQueue()
        self._threads = 0
        self._idle_threads = 0
        self._tidy()

    def start(self) -> None:
        """Starts the event thread."""
        log.start()
        threading.Thread(target=self._run, name=EVENT_THREAD, daemon=True).start()

    def find_error(self) -> ClosedError | None:
        """Returns the reason why the client cannot be used, if there is one."""
        if os.getpid() != self.pid:
            return ClosedError("a client does not survive fork(): connect in each process")
        if self._failure:
            return ClosedError(f"the client has failed: {self._failure!r}")
        return ClosedError("the client is closed") if self.has_ended else None

    def post(self, event: Callable[..., object], *arguments: object) -> None:
        """Calls a function in the event thread. Safe in a signal handler and in `__del__`."""
        self._events.put(partial(event, *arguments) if arguments else event)

    def ask(self, event: Callable[..., object], *arguments: object) -> Future[Any]:
        """Like `post`, but passes a new future as the first argument, and returns it."""
        future: Future[Any] = Future(self)
        self.post(event, future, *arguments)
        return future

    def ready[T](self, result: T) -> Future[T]:
        """Returns a future that is done."""
        future: Future[T] = Future(self)
        future.set_result(result)
        return future

    def submit[T](self, task: Callable[..., T], *arguments: object) -> Future[T]:
        """Calls a function that may block in a thread of the pool."""
        future: Future[T] = Future(self)
        context = contextvars.copy_context()

        def run() -> None:
            try:
                future.set_result(context.run(task, *arguments))
            except BaseException as error:
                future.set_error(error)

        self.post(self.spawn, run)
        return future

    def spawn(self, task: Callable[..., object], *arguments: object) -> None:
        """Like `submit`, for a task that handles its own errors. Only for the event thread."""
        if self._idle_threads <= 0:
            try:
                threading.Thread(target=self._work, name="quipu-pool", daemon=True).start()
                self._threads += 1
                self._idle_threads += 1
            except RuntimeError as error:
                log.warning("a task has to wait for a thread: %s", error)
        self._idle_threads -= 1
        self._tasks.put(partial(task, *arguments))

    def call_at(self, when: float, event: Action) -> None:
        """Calls a function at a time of `clock`. Only for the event thread."""
        heapq.heappush(self._timers, (when, next(self._timer_ids), event))

    def limit(self, future: Future[Any], timeout: float | None, give_up: Action) -> None:
        """Calls `give_up` if a future is not done in time. Only for the event thread.

        Without a timeout, the future has `STOP_TIMEOUT` once the client is stopped.
        """
        if timeout is None and not self._is_stopping:
            self._limited_by_stop.append((future, give_up))
        else:
            deadline = self.clock() + (STOP_TIMEOUT if timeout is None else timeout)
            self.call_at(deadline, lambda: future.done() or give_up())

    def begin_stop(self) -> None:
        """Starts the timeouts of `limit`. Only for the event thread."""
        self._is_stopping = True
        while self._limited_by_stop:
            future, give_up = self._limited_by_stop.pop()
            self.limit(future, None, give_up)

    def end(self) -> None:
        """Ends the event thread, and the pool after its tasks. Only for the event thread."""
        self.has_ended = True

    def _run(self) -> None:
        try:
            while not self.has_ended:
                pause = self._timers[0][0] - self.clock()
                try:
                    event = self._events.get(timeout=pause) if pause > 0 else None
                except queue.Empty:
                    continue
                (event or heapq.heappop(self._timers)[2])()
                del event  # It could keep an object of the application alive.
        except Exception as error:
            log.exception("the client has failed")
            self._failure = error
        finally:
            self.has_ended = True
            for _ in range(self._threads):
                self._tasks.put(None)

    def _tidy(self) -> None:
        """Forgets finished waits, and ends half of the spare threads."""
        self._limited_by_stop = [it for it in self._limited_by_stop if not it[0].done()]
        for _ in range((self._idle_threads - _IDLE_THREADS + 1) // 2):
            self._tasks.put(None)
            self._threads -= 1
            self._idle_threads -= 1
        self.call_at(self.clock() + 2, self._tidy)

    def _work(self) -> None:
        while task := self._tasks.get():
            try:
                task()
            except Exception as error:
                self.post(_raise, error)
            del task
            self.post(self._note_idle)

    def _note_idle(self) -> None:
        self._idle_threads += 1


def deadline_after(timeout: float | None) -> float:
    """Returns the time of `time.monotonic` at which a timeout ends. None never ends."""
    return math.inf if timeout is None else time.monotonic() + timeout


def _raise(error: Exception) -> None:
    raise error
