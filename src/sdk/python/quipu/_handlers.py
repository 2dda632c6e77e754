"""Runs the handlers of a worker, in threads or in the tasks of an event loop.

Both kinds take one job after the other from the inventory, so a backlog of short jobs needs no
switch between threads. The event thread calls their public methods.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import queue
import time
from collections.abc import Awaitable, Callable
from typing import Any

from ._errors import Retry
from ._inventory import Inventory, Slot
from ._records import Job
from ._runtime import Runtime

# The interval at which a sleeping thread checks that its client is still open.
_CHECK_INTERVAL = 5.0
# The time after which handlers that never wait let the other tasks of their event loop run.
_TURN = 0.002


class Threads:
    """Calls a blocking handler. Threads are kept, because handlers often have a connection each."""

    def __init__(
        self, runtime: Runtime, context: contextvars.Context, handler: Callable[[Job], object]
    ) -> None:
        self._runtime = runtime
        self._context = context
        self._handler = handler
        # True wakes a thread, and False ends it.
        self._signals: queue.SimpleQueue[bool] = queue.SimpleQueue()
        # Neither number includes the threads that have exceeded their time limit.
        self._threads = 0
        self._awake = 0
        self._wanted = 0

    def wake(self, inventory: Inventory, wanted: int) -> None:
        """Lets `wanted` handlers run at once."""
        self._wanted = wanted
        while self._awake < wanted and inventory.held and not inventory.is_paused:
            self._awake += 1
            self._signals.put(True)
            if self._threads < self._awake:
                self._threads += 1
                self._runtime.spawn(self._context.copy().run, self._run, inventory)

    def cancel(self, slot: Slot) -> None:
        """Gives up a handler. Another thread takes its place."""
        self._threads -= 1
        self._awake -= 1

    def close(self) -> None:
        """Ends the threads."""
        for _ in range(self._threads):
            self._signals.put(False)

    def _on_asleep(self, inventory: Inventory) -> None:
        self._awake -= 1
        self.wake(inventory, self._wanted)

    def _run(self, inventory: Inventory) -> None:
        while self._sleep():
            while slot := inventory.take():
                if not inventory.finish(slot, self._handle(slot.job)):
                    return
            self._runtime.post(self._on_asleep, inventory)

    def _sleep(self) -> bool:
        while not self._runtime.has_ended:
            with contextlib.suppress(queue.Empty):
                return self._signals.get(timeout=_CHECK_INTERVAL)
        return False

    def _handle(self, job: Job) -> BaseException | None:
        try:
            self._handler(job)
        except BaseException as failure:
            return failure
        return None


class Tasks:
    """Awaits a handler in the event loop of the task that creates this object.

    Each job has a task, so that its context variables and cancellations affect no other job. The
    task starts eagerly, and is only scheduled if the handler waits.
    """

    def __init__(
        self, context: contextvars.Context, handler: Callable[[Job], Awaitable[object]]
    ) -> None:
        self._context = context
        self._handler = handler
        self._loop = asyncio.get_running_loop()
        self._owner = asyncio.current_task()
        self._earlier_cancellations = self._owner.cancelling() if self._owner else 0
        # An event loop refers to its tasks only weakly.
        self._tasks: dict[Slot, asyncio.Task[Any]] = {}
        self._wanted = 0
        self._is_start_posted = False

    def wake(self, inventory: Inventory, wanted: int) -> None:
        """Lets `wanted` handlers run at once."""
        self._wanted = wanted
        if self._loop.is_closed():
            for slot in inventory.running.copy():
                inventory.finish(slot, Retry(0))
            if not inventory.is_stopped:
                inventory.stop()
        elif len(inventory.running) < wanted and inventory.held and not self._is_start_posted:
            self._is_start_posted = True
            self._post(self._start, inventory)

    def cancel(self, slot: Slot) -> None:
        """Cancels a handler."""
        self._post(self._cancel, slot)

    def close(self) -> None:
        """Does nothing, because no task outlives its handler."""

    def _post[T](self, callback: Callable[[T], None], argument: T) -> None:
        with contextlib.suppress(RuntimeError):  # The event loop has ended, and so have its tasks.
            self._loop.call_soon_threadsafe(callback, argument)

    def _cancel(self, slot: Slot) -> None:
        if task := self._tasks.get(slot):
            task.cancel("the handler has exceeded processing_timeout")

    def _start(self, inventory: Inventory) -> None:
        self._is_start_posted = False
        loop, until = self._loop, time.monotonic() + _TURN
        while len(inventory.running) < self._wanted and (slot := inventory.take()):
            handling = self._handle(inventory, slot)
            task = asyncio.Task(handling, loop=loop, context=self._context.copy(), eager_start=True)
            if not task.done():
                self._tasks[slot] = task
            if slot.started_at > until:
                self._start_soon(inventory)
                return

    def _start_soon(self, inventory: Inventory) -> None:
        if inventory.held and not self._is_start_posted:
            self._is_start_posted = True
            self._loop.call_soon(self._start, inventory)

    async def _handle(self, inventory: Inventory, slot: Slot) -> None:
        failure: BaseException | None = None
        try:
            await self._handler(slot.job)
        except GeneratorExit:
            raise  # The event loop is closed, and `wake` has returned the job.
        except asyncio.CancelledError as error:
            # A cancellation counts as a failure, or the job could be redelivered without end.
            is_stopping = inventory.is_stopped or self._is_owner_cancelled()
            failure = Retry(0) if is_stopping and not slot.job._is_overdue else error
        except BaseException as error:
            failure = error
        inventory.finish(slot, failure)
        if self._tasks.pop(slot, None):
            self._start_soon(inventory)
        if isinstance(failure, KeyboardInterrupt):
            raise failure

    def _is_owner_cancelled(self) -> bool:
        return self._owner is not None and self._owner.cancelling() > self._earlier_cancellations
