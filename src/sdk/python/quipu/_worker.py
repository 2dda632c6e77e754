"""Leases the jobs of a queue, extends their leases, and reports the outcomes.

The event thread owns the state, and the pool makes the calls. `_prefetch` decides how many jobs to
request, `_inventory` passes them to `_handlers`, and `_outbox` collects their outcomes.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import random
import time
from dataclasses import dataclass

from ._connection import Connection, Retries
from ._decode import job_of
from ._errors import ConflictError, InvalidArgumentError, QuipuError, is_temporary
from ._handlers import Tasks, Threads
from ._inventory import Inventory, Slot, nack_of, place
from ._log import log
from ._outbox import UNSTARTED, Batch, Nack, Outbox
from ._prefetch import RECORDS_MAX, Demand, Prefetch
from ._records import Job
from ._runtime import STOP_TIMEOUT, Future, Runtime
from .v1.queue_pb2 import ExtendRequest, ReceiveRequest

_CONCURRENCY_MAX = 1_000
# The lease of an ExtendRequest that names none.
_DEFAULT_LEASE_MS = 30_000
# The time for which a worker that stops waits for handlers that it has told to end.
_CLEANUP_TIMEOUT = 1.0
# The longest interval at which leases and time limits are checked.
_TICK_MAX = 0.25
# The time for which a job may wait for a handler. With a tick, it is back within a second.
_HOLD_MAX = 0.7

PROCESSING_TIMEOUT = 1800
"""The default of `processing_timeout`."""
PREFETCH = 256
"""The default of `prefetch`."""


@dataclass(frozen=True)
class WorkerOptions:
    """The arguments of `work`."""

    queue: str
    concurrency: int
    asked_lease: float | None
    processing_timeout: float | None
    prefetch: int = PREFETCH

    def __post_init__(self) -> None:
        if not 1 <= self.concurrency <= _CONCURRENCY_MAX:
            raise InvalidArgumentError(f"concurrency must be 1 to 1000, not {self.concurrency}")
        if not (isinstance(self.prefetch, int) and 0 <= self.prefetch <= RECORDS_MAX):
            raise InvalidArgumentError(f"prefetch must be 0 to 1000, not {self.prefetch!r}")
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


class Worker:
    """The state of a worker. The event thread owns it, except where a method says so."""

    def __init__(
        self,
        runtime: Runtime,
        connection: Connection,
        handlers: Threads | Tasks,
        options: WorkerOptions,
    ) -> None:
        self.is_started = False
        self.done: Future[None] = Future(runtime)
        """Is done when the worker has stopped and its handlers have returned. Has its error."""
        self._runtime = runtime
        self._connection = connection
        self._handlers = handlers
        self._queue = options.queue
        self._concurrency = options.concurrency
        self._lease = options.lease
        self._inventory = Inventory(runtime, options.limit, self._advance)
        self._prefetch = Prefetch(options.prefetch)
        self._outbox = Outbox()
        self._slots: dict[str, Slot] = {}
        """By receipt."""
        # The number of jobs without an outcome.
        self._unfinished = 0
        self._extensions = 0
        # The times at which a worker that stops gives up on the cluster, and on hung handlers.
        self._give_up_at = math.inf
        self._leave_at = math.inf

    def start(self) -> None:
        """Begins to receive jobs."""
        self.is_started = True
        self._tick()

    def stop(self) -> None:
        """Starts no further jobs. Safe in any thread."""
        self._inventory.stop()

    def note_acknowledged(self, jobs: list[Job]) -> None:
        """Notes that a transaction has finished jobs, maybe of this worker. Runs in the pool."""
        for job in jobs:
            if slot := self._slots.get(job.receipt):
                slot.is_acknowledged = True
                # An extension that overlapped the transaction may have marked the job as lost.
                slot.job.is_lost = slot.job._is_overdue

    def note_extended(self, request: ExtendRequest) -> None:
        """Notes leases that the application has extended beyond the timeout. Runs in the pool."""
        until = time.monotonic() + (request.lease_ms or _DEFAULT_LEASE_MS) / 1000
        for receipt in request.receipts:
            if slot := self._slots.get(receipt):
                slot.overdue_at = max(slot.overdue_at, until)

    def _tick(self) -> None:
        if self.done.done():
            return
        now = time.monotonic()
        for slot in self._inventory.running.copy():
            if now >= slot.overdue_at:
                self._time_out(slot)
        self._check_leases(now)
        self._advance()
        interval = min(self._lease / 10, _TICK_MAX)
        self._runtime.call_at(self._runtime.clock() + interval, self._tick)

    def _advance(self) -> None:
        """Collects the outcomes, and starts the calls and handlers that can start."""
        inventory, outbox, now = self._inventory, self._outbox, time.monotonic()
        inventory.is_change_posted = False
        if not self.is_started or self.done.done():
            return
        for _ in range(len(inventory.ended)):
            slot, nack = inventory.ended.popleft()
            self._prefetch.on_done(slot.started_at)
            self._settle(slot, nack)
        self._return_unstarted(math.inf if inventory.is_stopped else now)
        while batch := outbox.next():
            self._runtime.spawn(self._report, batch)
        inventory.is_paused = outbox.is_congested()
        # Each unconfirmed outcome is a job that may have to run again.
        if not (inventory.is_stopped or inventory.is_paused or outbox.count >= RECORDS_MAX):
            while demand := self._prefetch.next(self._concurrency - self._unfinished, now):
                self._runtime.spawn(self._receive, demand)
        self._handlers.wake(inventory, min(self._concurrency, self._unfinished))
        if inventory.is_stopped and not inventory.running:
            self._end_when_due(now)

    def _settle(self, slot: Slot, nack: Nack | None) -> None:
        self._unfinished -= 1
        if slot.is_acknowledged:
            self._slots.pop(slot.job.receipt, None)
        else:
            self._outbox.add(slot.job, nack)

    def _return_unstarted(self, until: float) -> None:
        held = self._inventory.held
        with contextlib.suppress(IndexError):  # Handlers take jobs meanwhile.
            while held[0].return_at <= until:
                slot = held.popleft()
                if slot.return_at > until:
                    held.appendleft(slot)
                else:
                    self._settle(slot, UNSTARTED)

    def _time_out(self, slot: Slot) -> None:
        """Tells a handler to end, and gives its job back as a failure."""
        inventory, job = self._inventory, slot.job
        inventory.overdue.add(slot)
        if not inventory.running.pop(slot, False):
            inventory.overdue.remove(slot)  # The handler has just returned.
            return
        job.is_lost = job._is_overdue = True
        self._handlers.cancel(slot)
        seconds = round(slot.overdue_at - slot.started_at, 1)
        failure = TimeoutError(f"the handler has exceeded processing_timeout ({seconds:g} s)")
        self._settle(slot, nack_of(failure))
        text = "%s failed in attempt %d: %s. For longer jobs, raise that argument of work"
        log.error(text, place(job), job.attempt, failure)

    def _check_leases(self, now: float) -> None:
        """Extends each lease after a third of its time."""
        due = []
        for slot in self._slots.values():
            if slot.job.is_lost or slot.is_acknowledged:
                continue
            if now - slot.leased_at >= self._lease:
                slot.job.is_lost = True
            elif now - slot.leased_at >= self._lease / 3:
                due.append(slot)
        if not self._extensions:
            for slots in itertools.batched(due, RECORDS_MAX, strict=False):
                self._extensions += 1
                self._runtime.spawn(self._extend, slots, now)

    def _end_when_due(self, now: float) -> None:
        """Ends a stopped worker whose handlers have returned, once its outcomes are stored."""
        if self._slots or self._prefetch.calls:
            self._give_up_at = min(self._give_up_at, now + STOP_TIMEOUT)
            if now < self._give_up_at:
                return
            text = "jobs of queue %s may run again, because the cluster does not answer"
            log.warning(text, self._queue)
        elif hanging := len(self._inventory.overdue):
            self._leave_at = min(self._leave_at, now + _CLEANUP_TIMEOUT)
            if now < self._leave_at:
                return
            text = "the worker of queue %s stops, although %d of its handlers still hang"
            log.warning(text, self._queue, hanging)
        self._handlers.close()
        if error := self._inventory.error:
            self.done.set_error(error)
        else:
            self.done.set_result(None)

    def _on_received(self, demand: Demand, slots: list[Slot], seconds: float) -> None:
        self._prefetch.on_answer(demand, len(slots), seconds)
        self._slots.update({slot.job.receipt: slot for slot in slots})
        self._unfinished += len(slots)
        held = self._inventory.held
        if demand.wait and len(slots) == 1 and slots[0].job.attempt > 1:
            # This may be the job's last attempt, which must not be spent behind prefetched jobs.
            held.appendleft(slots[0])
        else:
            held.extend(slots)
        self._advance()

    def _on_reported(self, batch: Batch, is_stored: bool) -> None:
        self._outbox.on_answer(batch)
        for job in batch.jobs:
            self._slots.pop(job.receipt, None)
        if is_stored:
            self._give_up_at = math.inf
        self._advance()

    def _on_extended(self, slots: tuple[Slot, ...], lost: set[str] | None, began: float) -> None:
        self._extensions -= 1
        if lost is None:
            return
        for slot in slots:
            if slot.job.receipt not in lost:
                slot.leased_at = began
            elif not slot.is_acknowledged:
                slot.job.is_lost = True
                slot.return_at = -math.inf

    # The pool's side.

    def _receive(self, demand: Demand) -> None:
        began, slots = time.monotonic(), []
        try:
            slots = self._lease_jobs(demand)
        except Exception as error:
            self._inventory.stop(error)
        self._runtime.post(self._on_received, demand, slots, time.monotonic() - began)

    def _lease_jobs(self, demand: Demand) -> list[Slot]:
        request = ReceiveRequest(
            group=self._queue,
            max_records=demand.jobs,
            lease_ms=int(self._lease * 1000),
            wait_ms=int(min(demand.wait, self._lease / 4) * 1000),
            prefetch=not demand.wait,
            # With this id, a repeated call returns the jobs of a lost response.
            call_id=random.SystemRandom().getrandbits(64),
        )
        retries = Retries(self._connection, f"queue {self._queue}")
        while not self._inventory.is_stopped:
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
            # The lease of a repeated call may have begun with the first attempt, and a late
            # response may have used it up.
            if jobs and (request.repetition or time.monotonic() - began > self._lease / 3):
                return self._renew(jobs)
            return self._hold(jobs, began)
        return []

    def _renew(self, jobs: list[Job]) -> list[Slot]:
        """Extends leases of unknown age before their jobs start, and drops the lost jobs."""
        began = time.monotonic()
        lost = self._extend_leases(jobs)
        if lost is None:
            return self._hold(jobs, -math.inf)
        return self._hold([job for job in jobs if job.receipt not in lost], began)

    def _hold(self, jobs: list[Job], leased_at: float) -> list[Slot]:
        # A job that starts needs time to extend its lease.
        return_at = min(time.monotonic() + _HOLD_MAX, leased_at + self._lease * 2 / 3)
        return [Slot(job, leased_at, return_at) for job in jobs]

    def _report(self, batch: Batch) -> None:
        try:
            lost = set(self._connection.call(batch.request()).lost)
        except Exception as error:
            for job in batch.jobs:
                text = "%s may run again, because its outcome is not stored: %s"
                log.warning(text, place(job), error)
            self._runtime.post(self._on_reported, batch, False)
            return
        for job in batch.jobs:
            if job.receipt in lost:
                log.warning("the lease of %s had ended, so the job may run twice", place(job))
        self._runtime.post(self._on_reported, batch, True)

    def _extend(self, slots: tuple[Slot, ...], began: float) -> None:
        lost = self._extend_leases([slot.job for slot in slots])
        self._runtime.post(self._on_extended, slots, lost, began)

    def _extend_leases(self, jobs: list[Job]) -> set[str] | None:
        """Returns the receipts that are lost, or None if the call has failed."""
        receipts = [job.receipt for job in jobs]
        request = ExtendRequest(receipts=receipts, lease_ms=int(self._lease * 1000))
        try:
            return set(self._connection.call(request, timeout=self._lease / 4).lost)
        except Exception as error:
            log.warning("cannot extend the leases of queue %s: %s", self._queue, error)
            return None
