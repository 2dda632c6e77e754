"""The calls that a worker makes. A queue in memory answers them, so no cluster is needed."""

import asyncio
import contextvars
import itertools
import threading
import time
from collections import deque
from collections.abc import Callable
from unittest import mock

from test_client import LogTest, wait_until

import quipu
from quipu._handlers import Tasks, Threads
from quipu._outbox import Nack, Outbox
from quipu._prefetch import Demand, Prefetch
from quipu._runtime import Runtime
from quipu._worker import Worker, WorkerOptions
from quipu.v1.queue_pb2 import (
    AckRequest,
    AckResponse,
    ExtendRequest,
    NackRequest,
    ReceiveRequest,
    ReceiveResponse,
)


class Queue:
    """Stands in for a connection. It delivers each job once, with its offset as the receipt."""

    def __init__(self, count: int) -> None:
        self.offsets = deque(range(count))
        self.requests = []
        self.lost: list[str] = []
        self.before_answer: Callable[[object], object] = lambda _: None
        self.clock = time.monotonic
        self.closed = threading.Event()
        self._lock = threading.Lock()

    def attempt(self, request: ReceiveRequest) -> ReceiveResponse:
        self.call(request)
        with self._lock:
            count = min(request.max_records, len(self.offsets))
            offsets = [self.offsets.popleft() for _ in range(count)]
        if not offsets:
            time.sleep(min(request.wait_ms / 1000, 0.05))
        deliveries = [{"receipt": str(it), "offset": it, "attempt": 1} for it in offsets]
        return ReceiveResponse(deliveries=deliveries)

    def call(self, request: object, timeout: float | None = None) -> AckResponse:
        self.requests.append(request)
        time.sleep(0.002)
        self.before_answer(request)
        return AckResponse(lost=self.lost)

    def sent(self, kind: type) -> list:
        return [it for it in self.requests if isinstance(it, kind)]

    def receipts(self, kind: type) -> list[int]:
        return sorted(int(receipt) for it in self.sent(kind) for receipt in it.receipts)


class WorkerTest(LogTest):
    def setUp(self) -> None:
        self.runtime = Runtime()
        self.runtime.start()
        self.addCleanup(self.runtime.post, self.runtime.end)

    def start(self, queue: Queue, handler, concurrency=1, lease=None, prefetch=256) -> Worker:
        if not isinstance(handler, Tasks):
            handler = Threads(self.runtime, contextvars.Context(), handler)
        options = WorkerOptions("jobs", concurrency, lease, None, prefetch)
        worker = Worker(self.runtime, queue, handler, options)
        self.runtime.post(worker.start)
        return worker

    def stop(self, worker: Worker) -> None:
        worker.stop()
        self.assertTrue(worker.done.wait(30))
        worker.done.result()

    def test_short_jobs_share_their_calls(self) -> None:
        queue, seen = Queue(5000), []
        worker = self.start(queue, seen.append, concurrency=16)
        wait_until(lambda: len(seen) == 5000)
        self.stop(worker)
        self.assertEqual(queue.receipts(AckRequest), list(range(5000)))
        self.assertLess(len(queue.requests), 1000)
        most = max(it.max_records for it in queue.sent(ReceiveRequest))
        self.assertTrue(16 < most <= 16 + 256, most)

    def test_tasks_keep_to_the_concurrency_and_share_no_context(self) -> None:
        async def handle(job: quipu.Job) -> None:
            inherited.append(variable.get(None))
            variable.set(job.offset)
            running.add(job.offset)
            counts.append(len(running))
            if job.offset % 2:
                await asyncio.sleep(0.001)
            running.remove(job.offset)

        async def work() -> None:
            worker = self.start(queue, Tasks(contextvars.Context(), handle), concurrency=4)
            await asyncio.to_thread(wait_until, lambda: len(counts) == 1000)
            await asyncio.to_thread(self.stop, worker)

        variable = contextvars.ContextVar("offset")
        queue, running, counts, inherited = Queue(1000), set(), [], []
        asyncio.run(work())
        self.assertEqual((max(counts), set(inherited)), (4, {None}))
        self.assertEqual(queue.receipts(AckRequest), list(range(1000)))

    def test_a_closed_event_loop_returns_its_jobs_and_ends_the_worker(self) -> None:
        async def handle(_: quipu.Job) -> None:
            started.set()
            await asyncio.Event().wait()

        async def work() -> Worker:
            worker = self.start(queue, Tasks(contextvars.Context(), handle))
            await started.wait()
            return worker

        queue, started, loop = Queue(1), asyncio.Event(), asyncio.new_event_loop()
        loop.set_exception_handler(lambda *_: None)  # The task is destroyed while it is pending.
        worker = loop.run_until_complete(work())
        loop.close()
        self.assertTrue(worker.done.wait(30))
        self.assertEqual([it.postpone for it in queue.sent(NackRequest)], [True])

    def test_a_handler_does_not_wait_for_its_acknowledgement_but_a_stop_does(self) -> None:
        queue, seen, release = Queue(10), [], threading.Event()
        queue.before_answer = lambda it: isinstance(it, AckRequest) and release.wait(60)
        worker = self.start(queue, seen.append, prefetch=0)
        wait_until(lambda: len(seen) == 10)
        worker.stop()
        self.assertFalse(worker.done.wait(0.3))
        release.set()
        self.stop(worker)
        self.assertEqual([len(it.receipts) for it in queue.sent(AckRequest)], [1, 9])
        receives = {(it.max_records, it.prefetch) for it in queue.sent(ReceiveRequest)}
        self.assertEqual(receives, {(1, False)})

    def hang_with_prefetched_jobs(self) -> tuple[Queue, Worker, threading.Event]:
        def handle(job: quipu.Job) -> None:
            if job.offset > 500 and worker._inventory.held and not release.is_set():
                hangs.set()
                release.wait(60)
            time.sleep(0.0005)

        queue, hangs, release = Queue(100_000), threading.Event(), threading.Event()
        worker = self.start(queue, handle)
        self.assertTrue(hangs.wait(60))
        return queue, worker, release

    def check_returned(self, queue: Queue) -> None:
        nacks = queue.sent(NackRequest)
        kinds = {(it.postpone, it.HasField("retry_after_ms"), it.retry_after_ms) for it in nacks}
        self.assertEqual(kinds, {(True, True, 0)})
        settled = sorted(queue.receipts(AckRequest) + queue.receipts(NackRequest))
        self.assertEqual(settled, list(range(queue.offsets[0])))

    def test_a_busy_worker_returns_the_jobs_that_it_has_prefetched(self) -> None:
        queue, worker, release = self.hang_with_prefetched_jobs()
        wait_until(lambda: len(worker._slots) == 1)
        release.set()
        self.stop(worker)
        self.check_returned(queue)
        waits = {(it.prefetch, it.wait_ms > 0) for it in queue.sent(ReceiveRequest)}
        self.assertEqual(waits, {(True, False), (False, True)})

    @mock.patch("quipu._worker._HOLD_MAX", 60)
    def test_a_stop_returns_prefetched_jobs_before_the_handlers_end(self) -> None:
        queue, worker, release = self.hang_with_prefetched_jobs()
        worker.stop()
        wait_until(lambda: len(worker._slots) == 1)
        self.assertEqual(queue.sent(ExtendRequest), [])
        release.set()
        self.stop(worker)
        self.check_returned(queue)

    def test_a_job_of_a_late_response_starts_only_if_its_lease_still_holds(self) -> None:
        queue, seen, delays = Queue(2), [], [0.7]
        queue.lost = ["0"]
        queue.before_answer = lambda _: delays and time.sleep(delays.pop())
        worker = self.start(queue, lambda job: seen.append(job.offset), concurrency=2, lease=2)
        wait_until(lambda: seen)
        self.stop(worker)
        self.assertEqual(seen, [1])

    def test_an_acknowledgement_that_fails_or_comes_too_late_is_logged(self) -> None:
        def refuse(request: object) -> None:
            if isinstance(request, AckRequest):
                raise quipu.UnavailableError("no leader")

        failing, late = Queue(1), Queue(1)
        failing.before_answer = refuse
        late.lost = ["0"]
        for queue, text in (failing, "is not stored: no leader"), (late, "may run twice"):
            with self.assertLogs("quipu", "WARNING") as logs:
                worker = self.start(queue, id)
                wait_until(lambda queue=queue: queue.sent(AckRequest))
                self.stop(worker)
            self.assertIn(text, logs.output[0])


class BookkeepingTest(LogTest):
    def most_held(self, ahead_max: int, seconds: float, transfer: float = 0) -> int:
        """Returns the most jobs that wait in a worker with one handler, during a backlog."""
        prefetch, held, most = Prefetch(ahead_max), 0, 0
        for number in range(1000):
            while demand := prefetch.next(1 - held, number * seconds):
                prefetch.on_answer(demand, demand.jobs, transfer * demand.jobs)
                held += demand.jobs
            held -= 1
            most = max(most, held)
            prefetch.on_done(number * seconds)
        return most

    def test_a_worker_leases_ahead_only_what_will_soon_arrive_and_start(self) -> None:
        self.assertEqual([self.most_held(256, it) for it in (1e-5, 0.011, 0.11)], [256, 18, 0])
        self.assertEqual(self.most_held(0, 1e-5), 0)
        self.assertEqual(self.most_held(256, 1e-5, transfer=1 / 8), 8)

    def test_idle_handlers_share_at_most_eight_calls_and_one_if_the_queue_is_empty(self) -> None:
        prefetch = Prefetch(256)
        for free in range(100, 120):
            prefetch.next(free, 0)
        self.assertEqual([it.jobs for it in prefetch.calls], [100] + [1] * 7)
        while prefetch.calls:
            prefetch.on_answer(prefetch.calls[0], 0, 2)
        self.assertEqual([prefetch.next(free, 2) for free in (120, 121)], [Demand(120, 2), None])

    def test_failures_with_different_texts_do_not_delay_an_acknowledgement(self) -> None:
        outbox, job, texts = Outbox(), quipu.Job(None), map(str, itertools.count())
        while not outbox.is_congested():
            outbox.add(job, Nack(next(texts)))
        self.assertEqual(len(list(iter(outbox.next, None))), 4)
        for partition in [0] * 1001 + [1]:
            outbox.add(quipu.Job(None, partition=partition), None)
        self.assertEqual([len(it.jobs) for it in iter(outbox.next, None)], [1000, 1])
