"""A pool of threads that still accepts tasks after the main thread has ended.

`ThreadPoolExecutor` refuses tasks from then on. A producer could not send its last records, and a
worker in a thread of the application could not run its jobs.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, TypeVar

T = TypeVar("T")


class Pool:
    """Runs tasks in up to `limit` threads, each of which ends after `idle` seconds without a task.

    Unless the threads are daemons, Python waits for them at its exit.
    """

    def __init__(self, name: str, limit: int, idle: float | None, daemon: bool) -> None:
        self._name = name
        self._limit = limit
        self._idle = idle
        self._daemon = daemon
        self._changed = threading.Condition()
        self._tasks: deque[tuple[Future[Any], Callable[[], Any]]] = deque()
        self._threads = 0
        self._waiting = 0

    def submit(self, task: Callable[[], T]) -> Future[T]:
        """Runs a task as soon as a thread is free."""
        future: Future[T] = Future()
        with self._changed:
            if len(self._tasks) >= self._waiting and self._threads < self._limit:
                threading.Thread(target=self._work, name=self._name, daemon=self._daemon).start()
                self._threads += 1
            self._tasks.append((future, task))
            self._changed.notify()
        return future

    def close(self) -> None:
        """Lets each thread end as soon as it has no task."""
        with self._changed:
            self._idle = 0
            self._changed.notify_all()

    def _work(self) -> None:
        while self._run_next_task():
            pass

    def _run_next_task(self) -> bool:
        with self._changed:
            self._waiting += 1
            self._changed.wait_for(lambda: self._tasks or self._idle == 0, self._idle)
            self._waiting -= 1
            if not self._tasks:
                self._threads -= 1
                return False
            future, task = self._tasks.popleft()
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(task())
            except BaseException as error:
                future.set_exception(error)
        return True
