"""The jobs that pass between a worker's event thread and its handlers, without locks.

A job moves from `held` to `running`, and its outcome to `ended`. Both sides may want the same job,
for example when a handler returns just at its time limit. The side that removes the job from its
collection, which is atomic, decides the outcome.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from ._errors import Reject, Retry
from ._log import log
from ._outbox import UNSTARTED, Nack
from ._records import Job
from ._runtime import Runtime


@dataclass(slots=True, eq=False)
class Slot:
    """A job whose outcome is not stored yet."""

    job: Job
    leased_at: float
    """The time at which the lease last began."""
    return_at: float
    """The time at which the job returns to the queue, unless it has started."""
    started_at: float = -math.inf
    overdue_at: float = math.inf
    """The time at which the job is given back if its handler is still running."""
    is_acknowledged: bool = False
    """True if a transaction has finished the job."""


class Inventory:
    """The jobs of a worker. Any thread may call the methods.

    Attributes:
        is_paused: True while too many outcomes wait for their calls.
        overdue: The jobs whose handlers are still running after their time limit.
        error: The error that has stopped the worker.
    """

    def __init__(self, runtime: Runtime, limit: float, on_change: Callable[[], None]) -> None:
        self.held: deque[Slot] = deque()
        self.running: dict[Slot, bool] = {}
        self.ended: deque[tuple[Slot, Nack | None]] = deque()
        self.overdue: set[Slot] = set()
        self.is_paused = False
        self.is_stopped = False
        self.is_change_posted = False
        self.error: BaseException | None = None
        self._runtime = runtime
        self._limit = limit
        self._on_change = on_change

    def stop(self, error: BaseException | None = None) -> None:
        """Lets no further job start."""
        self.error = self.error or error
        self.is_stopped = True
        self._runtime.post(self._on_change)

    def take(self) -> Slot | None:
        """Starts the next job, if there is one. The caller must pass it to `finish`."""
        while self.held and not self.is_paused:
            try:
                slot = self.held.popleft()
            except IndexError:
                break
            now = time.monotonic()
            self.running[slot] = True
            # The process may have been suspended, and the event thread has not run since.
            if not self.is_stopped and now < slot.return_at:
                slot.started_at = now
                slot.overdue_at = now + self._limit
                return slot
            self.finish(slot, Retry(0))
        return None

    def finish(self, slot: Slot, failure: BaseException | None) -> bool:
        """Notes the end of a handler. Returns False if it comes after the time limit."""
        job = slot.job
        if isinstance(failure, SystemExit):
            self.stop(failure)
        is_in_time = self.running.pop(slot, False)
        if not is_in_time:
            self.overdue.discard(slot)
            if not isinstance(failure, asyncio.CancelledError):
                result = "has returned" if failure is None else f"has raised {failure!r}"
                text = "the handler of %s %s after processing_timeout, which has no effect"
                log.warning(text, place(job), result)
        elif failure is None and (slot.is_acknowledged or not job.is_lost):
            self.ended.append((slot, None))
        else:
            # DURABILITY: the handler of a lost job may have returned early, and the node may still
            # accept an ack.
            failure = TimeoutError("the lease has expired") if failure is None else failure
            self.ended.append((slot, nack_of(failure)))
            if not isinstance(failure, Retry):
                trace = None if isinstance(failure, Reject) else failure
                text = "%s failed in attempt %d: %r"
                log.warning(text, place(job), job.attempt, failure, exc_info=trace)
        if self._runtime.has_ended:
            log.warning("%s may run again, because the client is closed", place(job))
        elif not self.is_change_posted:
            self.is_change_posted = True
            self._runtime.post(self._on_change)
        return is_in_time


def nack_of(failure: BaseException) -> Nack:
    """Returns the outcome for the exception of a handler."""
    if isinstance(failure, Retry):
        return Nack(postponed_for=failure.after) if failure.after else UNSTARTED
    is_final = isinstance(failure, Reject)
    try:
        text = str(failure) if is_final else f"{type(failure).__name__}: {failure}"
    except Exception:
        text = type(failure).__name__  # The application's `__str__` is broken.
    return Nack(text[:200].encode(errors="replace").decode(), is_final)


def place(job: Job) -> str:
    """Names a job in a message."""
    return f"job {job.topic}/{job.partition}/{job.offset}"
