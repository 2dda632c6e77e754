"""Decides how many jobs a worker requests. No I/O, and the time is an argument.

A worker that leases one job at a time waits for a commit before each job, and a worker that leases
many keeps them from idle workers. So the number follows the worker's speed: it leases ahead twice
as many jobs as it has done in the last `_WINDOW`, unless they would be slow to arrive.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

RECORDS_MAX = 1_000
"""The server's limit for the records or receipts of a call."""
_WINDOW = 0.1
# The time in which the jobs of a call should arrive.
_TRANSFER_MAX = 1.0
_CALLS_MAX = 8
# The limits of a call's wait. A worker that stops lets its last calls end, because the jobs of a
# cancelled call would stay leased.
_WAIT_MIN = 0.02
_WAIT_MAX = 2.0


class Demand(NamedTuple):
    """A Receive call. It waits only if it is for idle handlers, and is a prefetch otherwise."""

    jobs: int
    wait: float


class Prefetch:
    """The speed of a worker, and its unanswered Receive calls."""

    def __init__(self, ahead_max: int) -> None:
        self.calls: list[Demand] = []
        self._ahead_max = ahead_max
        # The starts of the last jobs that are done.
        self._done: deque[float] = deque(maxlen=(ahead_max + 1) // 2)
        # Whether the last call received all the jobs that it requested, or none.
        self._has_backlog = False
        self._is_empty = False
        # The jobs that arrive in `_TRANSFER_MAX`, at the speed of the last full response.
        self._transferable = 0

    def on_done(self, started_at: float) -> None:
        """Notes that a handler has returned."""
        self._done.append(started_at)

    def next(self, free: int, now: float) -> Demand | None:
        """Begins a call, if one is needed. `free` is the concurrency minus the unfinished jobs."""
        if len(self.calls) == _CALLS_MAX:
            return None
        oldest = now - _WINDOW
        recent = len([it for it in self._done if it > oldest])
        ahead = min(2 * recent, self._ahead_max, self._transferable)
        missing = min(free + ahead - sum(it.jobs for it in self.calls), RECORDS_MAX)
        awaited = sum(it.jobs for it in self.calls if it.wait)
        if missing <= 0 or (self._is_empty and awaited):
            return None
        if free > awaited:
            # The more jobs a call requests ahead, the sooner the speed behind it is out of date.
            demand = Demand(missing, max(_WAIT_MAX / (1 + ahead), _WAIT_MIN))
        elif self._has_backlog and 2 * missing >= ahead:
            demand = Demand(missing, 0)
        else:
            return None
        self.calls.append(demand)
        return demand

    def on_answer(self, demand: Demand, jobs: int, seconds: float) -> None:
        """Ends a call."""
        self.calls.remove(demand)
        self._has_backlog = jobs >= demand.jobs
        self._is_empty = not jobs
        if self._has_backlog:
            self._transferable = int(jobs * _TRANSFER_MAX / max(seconds, 1e-6))
