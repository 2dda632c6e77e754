"""Collects the outcomes of jobs, so that many of them share a call. No I/O.

An outcome is sent immediately, unless a call of the same kind is running. Then it goes with the
next call. So batches grow with the load, and no outcome waits for a timer.
"""

from __future__ import annotations

from typing import NamedTuple

from ._prefetch import RECORDS_MAX
from ._records import Job
from .v1.queue_pb2 import AckRequest, NackRequest

_CALLS_MAX = 48
# The running calls of a partition at which further calls with a text or a delay have to wait.
_PARTITION_CALLS_MAX = 4


class Nack(NamedTuple):
    """The outcome of a job that is not finished. That of a finished job is None."""

    error: str = ""
    is_final: bool = False
    postponed_for: float | None = None


UNSTARTED = Nack(postponed_for=0)
"""Returns a job immediately, without counting an attempt."""

# Each partition has its own calls, so that a partition without a leader holds up no other one.
type _Kind = tuple[str, int, Nack | None]


class Batch(NamedTuple):
    """The outcomes of one call."""

    kind: _Kind
    jobs: list[Job]

    def request(self) -> AckRequest | NackRequest:
        """Returns the request of the call."""
        receipts = [job.receipt for job in self.jobs]
        nack = self.kind[2]
        if nack is None:
            return AckRequest(receipts=receipts)
        if nack.postponed_for is None:
            return NackRequest(receipts=receipts, error=nack.error, dead_letter=nack.is_final)
        after_ms = int(nack.postponed_for * 1000)
        return NackRequest(receipts=receipts, postpone=True, retry_after_ms=after_ms)


class Outbox:
    """The outcomes that the cluster has not confirmed, of which there are `count`."""

    def __init__(self) -> None:
        self.count = 0
        self._unsent: dict[_Kind, list[Job]] = {}
        self._running: set[_Kind] = set()

    def is_congested(self) -> bool:
        """Returns True if so many calls wait that the worker must start no further job.

        Each error text needs a call of its own. Jobs that fail quickly with different texts would
        otherwise pile up here.
        """
        return len(self._unsent) >= _CALLS_MAX

    def add(self, job: Job, nack: Nack | None) -> None:
        """Adds an outcome."""
        self._unsent.setdefault((job.topic, job.partition, nack), []).append(job)
        self.count += 1

    def next(self) -> Batch | None:
        """Begins the next call, if there is one."""
        if len(self._running) == _CALLS_MAX:
            return None
        kind = next(filter(self._may_begin, self._unsent), None)
        if kind is None:
            return None
        jobs = self._unsent.pop(kind)
        if len(jobs) > RECORDS_MAX:
            self._unsent[kind] = jobs[RECORDS_MAX:]
        self._running.add(kind)
        return Batch(kind, jobs[:RECORDS_MAX])

    def on_answer(self, batch: Batch) -> None:
        """Ends a call, whether or not it has succeeded."""
        self._running.remove(batch.kind)
        self.count -= len(batch.jobs)

    def _may_begin(self, kind: _Kind) -> bool:
        if kind in self._running:
            return False
        if kind[2] in (None, UNSTARTED):
            return True
        return sum(it[:2] == kind[:2] for it in self._running) < _PARTITION_CALLS_MAX
