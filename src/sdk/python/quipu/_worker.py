"""Runs a handler for the jobs of a queue, extends their leases, and reports the outcomes."""

from __future__ import annotations

import queue
import random
import threading
import time
from collections.abc import Callable

from ._connection import Connection, Retries
from ._decode import job_of
from ._errors import ConflictError, InvalidArgumentError, QuipuError, Reject, Retry, is_temporary
from ._records import Job
from ._runtime import STOP_TIMEOUT, Future, Runtime, log
from .v1.queue_pb2 import AckRequest, ExtendRequest, NackRequest, ReceiveRequest

# The longest wait of a Receive call. A worker that stops lets its last call end, because the jobs
# of a cancelled call would stay leased.
_WAIT_MS = 2_000
_CONCURRENCY_MAX = 1_000
# The number of leases after which, again and again, a running job is reported.
_LEASES_PER_WARNING = 10


class Worker:
    """The state of a worker. Its tasks run in the pool, and share the lock of `_changed`."""

    def __init__(
        self,
        runtime: Runtime,
        connection: Connection,
        name: str,
        handler: Callable[[Job], object],
        concurrency: int,
        lease: float,
    ) -> None:
        if not 1 <= concurrency <= _CONCURRENCY_MAX:
            raise InvalidArgumentError(f"concurrency must be 1 to 1000, not {concurrency}")
        if not 1 <= lease <= 12 * 3600:
            raise InvalidArgumentError(f"lease must be 1 to 43200 seconds, not {lease}")
        self.is_started = False
        self.is_stopped = False
        self.done: Future[None] = Future(runtime)
        """Is done when the worker has stopped and its handlers have returned. Has its error."""
        self._runtime = runtime
        self._connection = connection
        self._queue = name
        self._handler = handler
        self._concurrency = concurrency
        self._lease = lease
        self._changed = threading.Condition()
        self._running: dict[str, tuple[Job, float]] = {}
        """Each job that has no outcome yet, and the time at which its lease last began."""
        self._warn_at: dict[str, float] = {}
        """The time of the next warning about each running job."""
        self._finished: set[str] = set()
        """The receipts of running jobs that a transaction has acknowledged."""
        # Handlers keep their threads, because they often have a connection for each thread.
        self._jobs: queue.SimpleQueue[Job | None] = queue.SimpleQueue()
        self._threads = 0
        self._handling = 0
        self._is_receiving = True
        self._error: BaseException | None = None

    def start(self) -> None:
        """Begins to receive jobs. Runs in the event thread."""
        self.is_started = True
        self._runtime.spawn(self._receive)
        self._runtime.spawn(self._extend)
        self._runtime.spawn(self._wait_for_end)

    def stop(self) -> None:
        """Takes no further jobs. Safe in any thread."""
        self.is_stopped = True
        self._runtime.post(self._notify)

    def note_acknowledged(self, receipts: list[str]) -> None:
        """Notes that a transaction has finished jobs, which may be jobs of this worker."""
        with self._changed:
            for receipt in self._running.keys() & receipts:
                self._finished.add(receipt)
                # An extension that overlapped the transaction may have marked the job as lost.
                job, _ = self._running[receipt]
                job.is_lost = False

    def _notify(self) -> None:
        with self._changed:
            self._changed.notify_all()

    def _wait_for_end(self) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self.is_stopped and not self._handling)
            if not self._changed.wait_for(self._is_idle, STOP_TIMEOUT):
                text = "jobs of queue %s may run again, because the cluster does not answer"
                log.warning(text, self._queue)
            self._concurrency = 0
            for _ in range(self._threads):
                self._jobs.put(None)
        if self._error:
            self.done.set_error(self._error)
        else:
            self.done.set_result(None)

    def _is_idle(self) -> bool:
        return not (self._is_receiving or self._running)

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
        return self._concurrency - len(self._running)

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
                self._running[job.receipt] = job, began
                self._warn_at[job.receipt] = began + _LEASES_PER_WARNING * self._lease
                self._jobs.put(job)
            while self._threads < min(len(self._running), self._concurrency):
                self._threads += 1
                self._runtime.post(self._runtime.spawn, self._handle_jobs)

    def _handle_jobs(self) -> None:
        while job := self._jobs.get():
            self._report(job, self._handle(job))

    def _handle(self, job: Job) -> BaseException | None:
        """Returns the failure of the handler."""
        with self._changed:
            if self.is_stopped:
                return Retry(0)
            self._handling += 1
        try:
            self._handler(job)
            return None
        except BaseException as failure:
            if isinstance(failure, SystemExit):
                self._fail(failure)
            return failure
        finally:
            with self._changed:
                self._handling -= 1
                self._changed.notify_all()

    def _fail(self, error: BaseException) -> None:
        self._error = self._error or error
        self.is_stopped = True
        self._notify()

    def _report(self, job: Job, failure: BaseException | None) -> None:
        place = _place(job)
        if failure is None and job.is_lost:
            # DURABILITY: the handler may have returned early, and the node may still accept an ack.
            failure = TimeoutError("the lease has expired")
        if failure is not None and not isinstance(failure, Retry):
            trace = None if isinstance(failure, Reject) else failure
            log.warning("%s failed in attempt %d: %r", place, job.attempt, failure, exc_info=trace)
        try:
            is_open = job.receipt not in self._finished
            if is_open and self._connection.call(_outcome(job, failure)).lost:
                log.warning("the lease of %s had ended, so the job may run twice", place)
        except Exception as error:
            log.warning("%s may run again, because its outcome is not stored: %s", place, error)
        finally:
            with self._changed:
                del self._running[job.receipt], self._warn_at[job.receipt]
                self._finished.discard(job.receipt)
                self._changed.notify_all()

    def _extend(self) -> None:
        """Extends each lease after a third of its time, until the worker is done."""
        while not (self._connection.closed.wait(min(self._lease / 10, 1)) or self.done.done()):
            began = time.monotonic()
            with self._changed:
                due = []
                for job, since in self._running.values():
                    self._warn_if_slow(job, began)
                    if job.is_lost or job.receipt in self._finished:
                        continue
                    if began - since >= self._lease:
                        job.is_lost = True
                    elif began - since >= self._lease / 3:
                        due.append(job)
            if due:
                self._extend_leases(due, began)

    def _warn_if_slow(self, job: Job, now: float) -> None:
        interval = _LEASES_PER_WARNING * self._lease
        if now >= self._warn_at[job.receipt]:
            self._warn_at[job.receipt] = now + interval
            text = "the handler of %s is still running after %g more seconds, and may hang"
            log.warning(text, _place(job), interval)

    def _extend_leases(self, jobs: list[Job], began: float) -> None:
        receipts = [job.receipt for job in jobs]
        request = ExtendRequest(receipts=receipts, lease_ms=int(self._lease * 1000))
        try:
            lost = self._connection.call(request, timeout=self._lease / 4).lost
        except Exception as error:
            log.warning("cannot extend the leases of queue %s: %s", self._queue, error)
            return
        with self._changed:
            for job in jobs:
                if job.receipt in lost:
                    job.is_lost = job.receipt not in self._finished
                elif job.receipt in self._running:
                    self._running[job.receipt] = job, began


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
