"""Runs a handler for the jobs of a queue, extends their leases, and reports the outcomes."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import CancelledError, Future

from ._connection import Connection, Retries, log
from ._errors import ConflictError, InvalidArgumentError, QuipuError, Reject, Retry, is_temporary
from ._monitor import Monitor
from ._pool import Pool
from ._records import Job, job_of
from .v1.queue_pb2 import AckRequest, ExtendRequest, NackRequest, ReceiveRequest

# The longest wait of a Receive call. A worker that stops lets its last call end, because the jobs
# of a cancelled call would stay leased.
_WAIT_MS = 2_000
_CONCURRENCY_MAX = 1_000


class Worker:
    """The threads of a worker. The lock of `monitor` protects the state."""

    def __init__(self, connection: Connection, queue: str, concurrency: int, lease: float) -> None:
        if not 1 <= concurrency <= _CONCURRENCY_MAX:
            raise InvalidArgumentError(f"concurrency must be 1 to 1000, not {concurrency}")
        if not 1 <= lease <= 12 * 3600:
            raise InvalidArgumentError(f"lease must be 1 to 43200 seconds, not {lease}")
        self.monitor = Monitor()
        self._connection = connection
        self._queue = queue
        self._concurrency = concurrency
        self._lease = lease
        self._running: dict[str, tuple[Job, float]] = {}
        """Each job that has no outcome yet, and the time at which its lease last began."""
        self._finished: set[str] = set()
        """The receipts of running jobs that a transaction has acknowledged."""
        self._handlers: set[Future[object]] = set()
        """Keeps running handlers alive, because an event loop references its tasks only weakly."""
        self._reports = Pool("quipu-worker-report", concurrency, idle=None, daemon=True)
        self._is_stopping = False
        self._is_receiving = True
        self._error: BaseException | None = None

    def start(self, run: Callable[[Job], Future[object]]) -> None:
        """Begins to receive jobs. `run` starts the handler for a job."""
        threading.Thread(target=self._receive, args=[run], name="quipu-worker", daemon=True).start()
        threading.Thread(target=self._extend, name="quipu-worker-lease", daemon=True).start()

    def stop(self) -> None:
        """Takes no further jobs."""
        with self.monitor.lock:
            self._is_stopping = True
            self.monitor.notify()

    def is_done(self) -> bool:
        """Returns True if the worker has stopped, and all jobs have their outcomes."""
        return self._connection.closed.is_set() or not (self._is_receiving or self._running)

    def check(self) -> None:
        """Raises the error that has stopped the worker, if there is one."""
        if self._error:
            raise self._error

    def note_acknowledged(self, receipts: list[str]) -> None:
        """Notes that a transaction has finished jobs, which may be jobs of this worker."""
        with self.monitor.lock:
            self._finished.update(receipt for receipt in receipts if receipt in self._running)

    def _receive(self, run: Callable[[Job], Future[object]]) -> None:
        try:
            while True:
                self.monitor.wait(lambda: self._is_stopping or self._free_slots())
                if self._is_stopping:
                    return
                for job in self._lease_jobs():
                    self._start_job(job, run)
        except Exception as error:
            self._error = error
        finally:
            with self.monitor.lock:
                self._is_receiving = False
                self.monitor.notify()

    def _free_slots(self) -> int:
        return self._concurrency - len(self._running)

    def _lease_jobs(self) -> list[Job]:
        request = ReceiveRequest(
            group=self._queue,
            max_records=self._free_slots(),
            lease_ms=int(self._lease * 1000),
            wait_ms=min(_WAIT_MS, int(self._lease * 1000 / 4)),
            # With this id, a repeated call returns the jobs of a lost response.
            call_id=random.SystemRandom().getrandbits(64),
        )
        retries = Retries(self._connection, f"queue {self._queue}")
        while not self._is_stopping:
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
            with self.monitor.lock:
                self._running.update((job.receipt, (job, began)) for job in jobs)
            return jobs
        return []

    def _start_job(self, job: Job, run: Callable[[Job], Future[object]]) -> None:
        if self._is_stopping:
            self._report(job, Retry(0))
            return

        def on_done(handled: Future[object]) -> None:
            self._handlers.discard(handled)
            if not handled.cancelled():
                failure = handled.exception()
            elif self._is_stopping:
                failure = Retry(0)
            else:
                # Unless this attempt counts, the job can come again at once and without end.
                failure = CancelledError("the handler, or a task that it awaited, was cancelled")
            if isinstance(failure, SystemExit):
                self._fail(failure)
            self._reports.submit(lambda: self._report(job, failure))

        try:
            handling = run(job)
            self._handlers.add(handling)
            handling.add_done_callback(on_done)
        except RuntimeError as error:  # The event loop has ended, or no thread can start.
            self._fail(error)
            self._report(job, Retry(0))

    def _fail(self, error: BaseException) -> None:
        self._error = error
        self.stop()

    def _report(self, job: Job, failure: BaseException | None) -> None:
        place = f"job {job.topic}/{job.partition}/{job.offset}"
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
            with self.monitor.lock:
                del self._running[job.receipt]
                self._finished.discard(job.receipt)
                self.monitor.notify()

    def _extend(self) -> None:
        """Extends each lease after a third of its time, until the worker is done."""
        while not self.monitor.wait(self.is_done, timeout=min(self._lease / 10, 1)):
            began = time.monotonic()
            with self.monitor.lock:
                due = []
                for job, since in self._running.values():
                    if job.is_lost or job.receipt in self._finished:
                        continue
                    if began - since >= self._lease:
                        job.is_lost = True
                    elif began - since >= self._lease / 3:
                        due.append(job)
            if due:
                self._extend_leases(due, began)
        self._reports.close()

    def _extend_leases(self, jobs: list[Job], began: float) -> None:
        receipts = [job.receipt for job in jobs]
        request = ExtendRequest(receipts=receipts, lease_ms=int(self._lease * 1000))
        try:
            lost = self._connection.call(request, timeout=self._lease / 4).lost
        except Exception as error:
            log.warning("cannot extend the leases of queue %s: %s", self._queue, error)
            return
        with self.monitor.lock:
            for job in jobs:
                if job.receipt in lost:
                    job.is_lost = job.receipt not in self._finished
                elif job.receipt in self._running:
                    self._running[job.receipt] = job, began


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
