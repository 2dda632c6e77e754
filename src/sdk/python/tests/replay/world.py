"""Runs the threads of a client as greenlets, one at a time and in virtual time."""

import asyncio
import heapq
import os
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace
from unittest import mock

from greenlet import getcurrent, greenlet

from quipu._log import log
from quipu._runtime import Future, Runtime

TICK_MS = 50


class EventLoop(asyncio.SelectorEventLoop):
    """An event loop that knows whether one of its tasks can proceed."""

    has_work = False

    def call_soon(self, *arguments, **options):
        self.has_work = True
        return super().call_soon(*arguments, **options)

    call_soon_threadsafe = call_soon

    def step(self) -> None:
        self.has_work = False
        self.stop()
        self.run_forever()


class VirtualRuntime(Runtime):
    def __init__(self, world: World) -> None:
        super().__init__(world.clock)
        self.spawn = world.spawn
        world.runtimes.append(self)

    def start(self) -> None:
        pass

    def step(self) -> bool:
        """Runs one event, as the event thread does. Returns False if none is due."""
        if self.has_ended:
            return False
        if self._timers[0][0] <= self.clock():
            heapq.heappop(self._timers)[2]()
        elif not self._events.empty():
            self._events.get()()
        else:
            return False
        return True


class Queue:
    """A `SimpleQueue` for greenlets."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._items = deque()
        self.put = self._items.append

    def get(self):
        self._world.block_until(lambda: self._items)
        return self._items.popleft()


class World(ExitStack):
    """The clock and the scheduler. Clients that connect in its `with` block belong to it."""

    def __init__(self) -> None:
        super().__init__()
        self.now_ms = 0
        self.runtimes: list[VirtualRuntime] = []
        self.on_tick: list[Callable[[], None]] = []
        self.loop = EventLoop()
        self._main = getcurrent()
        self._blocked: dict[greenlet, Callable[[], object]] = {}
        self.callback(self.loop.close)
        for name, replacement in {
            "quipu._session.Runtime": partial(VirtualRuntime, self),
            "quipu._runtime.Future.wait": lambda *arguments: self._wait(*arguments),
            "quipu._stream.queue": SimpleNamespace(SimpleQueue=partial(Queue, self)),
        }.items():
            self.enter_context(mock.patch(name, replacement))
        # The tests check deliveries and commits, and need neither messages nor a real cluster.
        self.enter_context(mock.patch.object(log, "handle"))
        self.enter_context(mock.patch.dict(os.environ, clear=True))

    def clock(self) -> float:
        return 1000 + self.now_ms / 1000

    def spawn(self, task: Callable[..., object], *arguments: object) -> greenlet:
        thread = greenlet(partial(task, *arguments), self._main)
        self._blocked[thread] = lambda: True
        return thread

    def block_until(self, is_ready: Callable[[], object]) -> None:
        """Suspends the calling greenlet."""
        assert getcurrent() is not self._main, "the event thread must never block"
        while not is_ready():
            self._blocked[getcurrent()] = is_ready
            self._main.switch()

    def interrupt(self, thread: greenlet, error: BaseException) -> None:
        """Raises an exception in a blocked greenlet, as a signal handler would."""
        del self._blocked[thread]
        thread.throw(error)

    def settle(self) -> None:
        """Lets everything run until nothing can proceed."""
        for _ in range(100_000):
            if any(runtime.step() for runtime in self.runtimes):
                continue
            if self.loop.has_work:
                self.loop.step()
                continue
            thread = next((it for it, is_ready in self._blocked.items() if is_ready()), None)
            if thread is None:
                return
            del self._blocked[thread]
            thread.switch()
        raise AssertionError("the library spins without waiting")

    def run_until(self, is_done: Callable[[], object], within_ms: int) -> bool:
        """Lets time pass until a condition holds. Returns False on timeout."""
        end_ms = self.now_ms + within_ms
        self.settle()
        while not is_done() and self.now_ms < end_ms:
            self.now_ms = min(self.now_ms + TICK_MS, end_ms)
            for react in self.on_tick:
                react()
            self.settle()
        return bool(is_done())

    def _wait(self, future: Future, timeout: float | None = None) -> bool:
        deadline = float("inf") if timeout is None else self.clock() + timeout
        self.block_until(lambda: future.done() or self.clock() >= deadline)
        return future.done()
