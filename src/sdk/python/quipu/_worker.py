"""Runs a handler for the jobs of a queue, extends their leases, and reports the outcomes.

A worker leases only as many jobs as it can start immediately. So no job waits behind a handler
that hangs, and a crash costs an attempt only for the jobs that were running.
"""

from __future__ import annotations

import math
import queue
import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import CancelledError
from dataclasses import dataclass

from ._connection import Connection, Retries
from ._decode import job_of
from ._errors import ConflictError, InvalidArgumentError, QuipuError, Reject, Retry, is_temporary
from ._log import log
from ._records import Job
from ._runtime import STOP_TIMEOUT, Future, Runtime
from .v1.queue_pb2 import AckRequest, ExtendRequest, NackRequest, ReceiveRequest

# The longest wait of a Receive call. A worker that stops lets its last call end, because the jobs
# of a cancelled call would stay leased.
_WAIT_MS = 2_000
_CONCURRENCY_MAX = 1_000
# The lease of an ExtendRequest that names none.
_DEFAULT_LEASE_MS = 30_000
# The time for which a worker that stops waits for handlers that it has told to end.
_CLEANUP_TIMEOUT = 1.0

PROCESSING_TIMEOUT = 1800
"""The default of `processing_timeout`."""


@dataclass(frozen=True)
class WorkerOptions:
    """The arguments of `work`, and a function that cancels the handler of a job."""

    queue: str
    concurrency: int
    asked_lease: float | None
    processing_timeout: float | None
    cancel: Callable[[Job], None] = lambda _: None

    def __post_init__(self) -> None:
        if not 1 <= self.concurrency <= _CONCURRENCY_MAX:
            raise InvalidArgumentError(f"concurrency must be 1 to 1000, not {self.concurrency}")
        if self.processing_timeout is not None and not self.processing_timeout >= 1:
            expected = "processing_timeout must be 1 second or above, or None for no limit"
            raise InvalidArgumentError(f"{expected}, not {self.processing_timeout}")
        if not 1 <= self.lease <= 12 * 3600:
            raise InvalidArgumentError(f"lease must be 1 to 43200 seconds, not {self.lease}")

    @property
    def lease(self) -> float:
        """The seconds of a lease. Only one that was asked for can outlast the timeout."""
        if self.asked_lease is not None:
            return self.asked_lease
        return min(_DEFAULT_LEASE_MS / 1000, self.processing_timeout or math.inf)

    @property
    def limit(self) -> float:
        """The seconds that a handler may take. The timeout never shortens the lease."""
        return max(self.processing_timeout or math.inf, self.lease)


@dataclass
class _Slot:
    """A job whose outcome is not reported yet."""

    job: Job
    leased_at: float
    """The time at which the lease last began."""
    started_at: float = math.inf
    overdue_at: float = math.inf
    """The time at which the job is given back. Never, unless its handler is running."""
    is_acknowledged: bool = False
    """True if a transaction has finished the job."""


class Worker:
    """The state of a worker. Its tasks run in the pool, and share the lock of `_changed`."""

    def __init__(
        self,
        runtime: Runtime,
        connection: Connection,
        handler: Callable[[Job], object],
        options: WorkerOptions,
    ) -> None:
        self.is_started = False
        self.is_stopped = False
        self.done: Future[None] = Future(runtime)
        """Is done when the worker has stopped and its handlers have returned. Has its error."""
        self._runtime = runtime
        self._connection = connection
        self._handler = handler
        self._queue = options.queue
        self._concurrency = options.concurrency
        self._lease = options.lease
        self._limit = options.limit
        self._cancel = options.cancel
        # The interval at which leases and time limits are checked.
        self._tick = min(options.lease / 10, 1)
        self._changed = threading.Condition()
        self._slots: dict[str, _Slot] = {}
        """By receipt."""
        # Handlers keep their threads, because they often have a connection for each thread.
        self._jobs: queue.SimpleQueue[_Slot | None] = queue.SimpleQueue()
        self._threads = 0
        self._handling = 0
        # The handlers that are still running after their time limit. Neither `_threads` nor
        # `_handling` counts them, because a worker must not wait for a handler that hangs.
        self._overdue = 0
        self._is_receiving = True
        self._error: BaseException | None = None

    def start(self) -> None:
        """Begins to receive jobs. Runs in the event thread."""
        self.is_started = True
        self._runtime.spawn(self._receive)
        self._runtime.spawn(self._extend)
        self._runtime.spawn(self._supervise)

    def stop(self) -> None:
        """Takes no further jobs. Safe in any thread."""
        self.is_stopped = True
        self._runtime.post(self._notify)

    def note_acknowledged(self, jobs: list[Job]) -> None:
        """Notes that a transaction has finished jobs, which may be jobs of this worker."""
        with self._changed:
            for job in jobs:
                if slot := self._slots.get(job.receipt):
                    slot.is_acknowledged = True
                    # An extension that overlapped the transaction may have marked the job as lost.
                    slot.job.is_lost = slot.job._is_overdue

    def note_extended(self, request: ExtendRequest) -> None:
        """Notes that the application has extended leases, which no timeout may shorten."""
        until = time.monotonic() + (request.lease_ms or _DEFAULT_LEASE_MS) / 1000
        with self._changed:
            for receipt in request.receipts:
                if slot := self._slots.get(receipt):
                    slot.overdue_at = max(slot.overdue_at, until)

    def _notify(self) -> None:
        with self._changed:
            self._changed.notify_all()

    def _supervise(self) -> None:
        """Enforces the time limit of the handlers, and ends the worker after the last one."""
        with self._changed:
            while not self._changed.wait_for(self._has_drained, self._tick):
                now = time.monotonic()
                for slot in self._slots.values():
                    if now >= slot.overdue_at:
                        self._time_out(slot)
            if not self._changed.wait_for(self._is_idle, STOP_TIMEOUT):
                text = "jobs of queue %s may run again, because the cluster does not answer"
                log.warning(text, self._queue)
            elif not self._changed.wait_for(lambda: not self._overdue, _CLEANUP_TIMEOUT):
                text = "the worker of queue %s stops, although %d of its handlers still hang"
                log.warning(text, self._queue, self._overdue)
            self._concurrency = 0
            for _ in range(self._threads):
                self._jobs.put(None)
        if self._error:
            self.done.set_error(self._error)
        else:
            self.done.set_result(None)

    def _has_drained(self) -> bool:
        return self.is_stopped and not self._handling

    def _is_idle(self) -> bool:
        return not (self._is_receiving or self._slots)

    def _time_out(self, slot: _Slot) -> None:
        """Tells a handler to end, and gives its job back as a failure. Needs the lock."""
        job = slot.job
        seconds = round(slot.overdue_at - slot.started_at, 1)
        slot.overdue_at = math.inf
        job.is_lost = job._is_overdue = True
        self._threads -= 1
        self._handling -= 1
        self._overdue += 1
        self._cancel(job)
        failure = TimeoutError(f"the handler has exceeded processing_timeout ({seconds:g} s)")
        self._runtime.post(self._runtime.spawn, self._report, slot, failure)
        text = "%s failed in attempt %d: %s. For longer jobs, raise that argument of work"
        log.error(text, _place(job), job.attempt, failure)

    def _receive(self) -> None:
        try:
            while True:
                with self._changed:
                    self._changed.wait_for(lambda: self.is_stopped or self._free_slots())
                if self.is_stopped:
                    return
                self._lease_jobs()
        except Exception as error:
            self._fail(error)
        finally:
            with self._changed:
                self._is_receiving = False
                self._changed.notify_all()

    def _free_slots(self) -> int:
        return self._concurrency - len(self._slots)

    def _lease_jobs(self) -> None:
        request = ReceiveRequest(
            group=self._queue,
            max_records=self._free_slots(),
            lease_ms=int(self._lease * 1000),
            wait_ms=min(_WAIT_MS, int(self._lease * 1000 / 4)),
            # With this id, a repeated call returns the jobs of a lost response.
            call_id=random.SystemRandom().getrandbits(64),
        )
        retries = Retries(self._connection, f"queue {self._queue}")
        while not self.is_stopped:
            began = time.monotonic()
            try:
                response = self._connection.attempt(request)
            except QuipuError as error:
                if error.reason == "WRONG_GROUP_MODE":
                    text = f"{self._queue!r} is a consumer group: read it with consume"
                    raise ConflictError(text, error.reason) from None
                if not is_temporary(error):
                    raise
                retries.wait(error)
                request.repetition += 1
                continue
            if response.HasField("queue_full"):
                log.warning("%s", response.queue_full.message)
            jobs = [job_of(delivery) for delivery in response.deliveries]
            # The lease of a repeated call may have begun with the first attempt, so it is extended
            # at once. A call that has waited for a leader got its lease only at the end.
            began = max(began, time.monotonic() - self._lease / 3)
            if request.repetition > 0:
                began = time.monotonic() - self._lease / 3
            self._start_jobs(jobs, began)
            return

    def _start_jobs(self, jobs: list[Job], began: float) -> None:
        with self._changed:
            for job in jobs:
                slot = self._slots[job.receipt] = _Slot(job, began)
                self._jobs.put(slot)
            while self._threads < min(len(self._slots), self._concurrency):
                self._threads += 1
                self._runtime.post(self._runtime.spawn, self._handle_jobs)

    def _handle_jobs(self) -> None:
        while slot := self._jobs.get():
            job, failure = slot.job, self._handle(slot)
            if job._is_overdue:
                self._end_late(job, failure)
                return  # Another thread takes the place of this one.
            self._report(slot, _judge(job, failure))

    def _end_late(self, job: Job, failure: BaseException | None) -> None:
        if not isinstance(failure, CancelledError):
            result = "has returned" if failure is None else f"has raised {failure!r}"
            text = "the handler of %s %s after processing_timeout, which has no effect"
            log.warning(text, _place(job), result)
        with self._changed:
            self._overdue -= 1
            self._changed.notify_all()

    def _handle(self, slot: _Slot) -> BaseException | None:
        """Returns the failure of the handler."""
        with self._changed:
            if self.is_stopped:
                return Retry(0)
            self._handling += 1
            slot.started_at = time.monotonic()
            slot.overdue_at = slot.started_at + self._limit
        try:
            self._handler(slot.job)
            return None
        except BaseException as failure:
            if isinstance(failure, SystemExit):
                self._fail(failure)
            return failure
        finally:
            with self._changed:
                slot.overdue_at = math.inf
                if not slot.job._is_overdue:
                    self._handling -= 1
                self._changed.notify_all()

    def _fail(self, error: BaseException) -> None:
        self._error = self._error or error
        self.is_stopped = True
        self._notify()

    def _report(self, slot: _Slot, failure: BaseException | None) -> None:
        place = _place(slot.job)
        try:
            if not slot.is_acknowledged and self._connection.call(_outcome(slot.job, failure)).lost:
                log.warning("the lease of %s had ended, so the job may run twice", place)
        except Exception as error:
            log.warning("%s may run again, because its outcome is not stored: %s", place, error)
        finally:
            with self._changed:
                del self._slots[slot.job.receipt]
                self._changed.notify_all()

    def _extend(self) -> None:
        """Extends each lease after a third of its time, until the worker is done."""
        while not (self._connection.closed.wait(self._tick) or self.done.done()):
            began = time.monotonic()
            with self._changed:
                due = []
                for slot in self._slots.values():
                    if slot.job.is_lost or slot.is_acknowledged:
                        continue
                    if began - slot.leased_at >= self._lease:
                        slot.job.is_lost = True
                    elif began - slot.leased_at >= self._lease / 3:
                        due.append(slot)
            if due:
                self._extend_leases(due, began)

    def _extend_leases(self, slots: list[_Slot], began: float) -> None:
        receipts = [slot.job.receipt for slot in slots]
        request = ExtendRequest(receipts=receipts, lease_ms=int(self._lease * 1000))
        try:
            lost = self._connection.call(request, timeout=self._lease / 4).lost
        except Exception as error:
            log.warning("cannot extend the leases of queue %s: %s", self._queue, error)
            return
        with self._changed:
            for slot in slots:
                if slot.job.receipt not in lost:
                    slot.leased_at = began
                elif not slot.is_acknowledged:
                    slot.job.is_lost = True


def _judge(job: Job, failure: BaseException | None) -> BaseException | None:
    """Returns the failure to report for a handler that has ended in time, and logs it."""
    if failure is None and job.is_lost:
        # DURABILITY: the handler may have returned early, and the node may still accept an ack.
        failure = TimeoutError("the lease has expired")
    if failure is not None and not isinstance(failure, Retry):
        trace = None if isinstance(failure, Reject) else failure
        text = "%s failed in attempt %d: %r"
        log.warning(text, _place(job), job.attempt, failure, exc_info=trace)
    return failure


def _place(job: Job) -> str:
    return f"job {job.topic}/{job.partition}/{job.offset}"


def _outcome(job: Job, failure: BaseException | None) -> AckRequest | NackRequest:
    receipts = [job.receipt]
    if failure is None:
        return AckRequest(receipts=receipts)
    if isinstance(failure, Retry):
        after_ms = int(failure.after * 1000)
        return NackRequest(receipts=receipts, postpone=True, retry_after_ms=after_ms)
    is_final = isinstance(failure, Reject)
    text = str(failure) if is_final else f"{type(failure).__name__}: {failure}"
    text = text[:200].encode(errors="replace").decode()
    return NackRequest(receipts=receipts, error=text, dead_letter=is_final)
