"""The parts of a client that the blocking API and the API for asyncio share.

The public methods are for the application's threads. They never block, and return futures.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextvars import Context, ContextVar
from functools import partial
from typing import Any

from google.protobuf.message import Message

from . import _signals
from ._admin import create_group, create_topic, prepare_group
from ._append import Appender
from ._buffer import Turn
from ._connection import Connection, adapt_to_gevent
from ._encode import Compression
from ._errors import (
    ClosedError,
    ConflictError,
    NotFoundError,
    OutcomeUnknownError,
)
from ._handlers import Tasks, Threads
from ._log import log
from ._member import Member, Options
from ._producer import BUFFER_BYTES, DELIVERY_TIMEOUT_MAX, Report, Sender, check_timeout
from ._reader import Cursor, Latest, fetch_latest
from ._records import Data, RecordMetadata
from ._requests import Inbox
from ._runtime import STOP_TIMEOUT, Future, Runtime, deadline_after
from ._settings import File, Token
from ._transaction import Changes, Writers
from ._worker import Worker, WorkerOptions
from .v1.cluster_pb2 import GetTopologyRequest
from .v1.group_pb2 import CreateGroupRequest
from .v1.log_pb2 import ConsumeAssign, ProduceRequest
from .v1.queue_pb2 import ExtendRequest
from .v1.topic_pb2 import CreateTopicRequest

_CONNECT_TIMEOUT = 10.0
_DISCOVERY_INTERVAL = 60.0
# The reasons with which a transaction fails if the partition of its offset has moved or is gone.
_LOST = ("ILLEGAL_GENERATION", "PARTITION_NOT_ASSIGNED", "UNKNOWN_TOPIC_ID")


class Session:
    """A connection, with the producers, consumers and workers that use it."""

    connection: Connection

    def __init__(self) -> None:
        self.runtime = Runtime()
        self._is_stopped = False
        self._is_connected = False
        # Several threads can close a client at once, and the first one ends it for all.
        self._closed: Future[list[Report]] = Future(self.runtime)
        self._in_handler = ContextVar("quipu_in_handler", default=False)
        # The event thread replaces these collections, so other threads can iterate over them.
        self._senders: tuple[Sender, ...] = ()
        self._loops: tuple[Member | Worker | Cursor, ...] = ()
        self._shared_senders: dict[str, Sender] = {}
        self._inboxes: dict[str, Inbox] = {}
        self._opening_inbox = threading.Lock()

    def connect(
        self,
        servers: str | Iterable[str] | None,
        ca: File | None,
        token: Token | None,
        client_cert: File | None,
        client_key: File | None,
        timeout: float,
    ) -> Future[None]:
        """Starts the threads, and connects. After an error, the caller calls `abort`."""
        adapt_to_gevent()
        self.runtime.start()
        arguments = servers, ca, token, client_cert, client_key, timeout, self.runtime.clock
        connected = self.runtime.submit(lambda: self._connect(Connection(*arguments)))
        # The deadlines of gRPC do not work if a fork has broken its threads.
        error = ClosedError(
            "gRPC does not respond, probably because the process was forked while a client was "
            "open: close clients before a fork, or use the start method 'spawn'"
        )
        give_up = partial(connected.set_error, error)
        self.runtime.post(self.runtime.limit, connected, _CONNECT_TIMEOUT + 5, give_up)
        return connected

    def _connect(self, connection: Connection) -> None:
        self.connection = connection
        self._appender = Appender(connection)
        self._writers = Writers(connection)
        self._is_connected = True
        if self.runtime.has_ended:
            connection.close()
        timeout = min(connection.timeout, _CONNECT_TIMEOUT)
        topology = connection.call(GetTopologyRequest(), timeout=timeout, what="connecting")
        self.runtime.post(self._tick)
        if len(topology.nodes) > connection.configured_count:
            self.runtime.post(self._discover_nodes)

    def _tick(self) -> None:
        for sender in self._senders:
            sender.tick()
        self._senders = tuple(it for it in self._senders if not it.is_finished())
        self._loops = tuple(it for it in self._loops if not _has_ended(it))
        self.runtime.call_at(self.runtime.clock() + 1, self._tick)

    def _discover_nodes(self) -> None:
        self.runtime.spawn(self.connection.discover_nodes)
        self.runtime.call_at(self.runtime.clock() + _DISCOVERY_INTERVAL, self._discover_nodes)

    def stop(self) -> None:
        """Ends the loops of all workers, consumers and followers after their current records."""
        self._is_stopped = True
        self.runtime.post(self._on_stop)
        # The loops must not take another record before the event thread runs.
        for loop in self._loops:
            loop.stop()

    def _on_stop(self) -> None:
        self.runtime.begin_stop()
        for loop in self._loops:
            loop.stop()

    def stop_on_signals(self) -> None:
        """Lets the first SIGINT or SIGTERM stop the client."""
        _signals.add(self.stop)

    @contextlib.contextmanager
    def handling(self) -> Iterator[None]:
        """Marks code for which `close` waits."""
        token = self._in_handler.set(True)
        try:
            yield
        finally:
            self._in_handler.reset(token)

    def handler_context(self) -> Context:
        """Returns a new context that is marked as with `handling`."""
        context = Context()
        context.run(self._in_handler.set, True)
        return context

    def close(self, timeout: float | None) -> Future[list[Report]]:
        """Ends all loops, closes the producers, and then the connection."""
        check_timeout(timeout)
        if self.runtime.find_error():
            return self.runtime.ready([])
        if self._in_handler.get():
            self.stop()  # The handler would wait for itself.
            return self.runtime.ready([])
        self.runtime.submit(self._close, timeout)
        return self._closed

    def finish_close(self, reports: list[Report]) -> None:
        """Raises the error of the first producer with undelivered records. All are logged."""
        _signals.remove(self.stop)
        for report in reports:
            report.check()

    def _close(self, timeout: float | None) -> None:
        deadline = deadline_after(timeout)

        def time_left() -> float | None:
            return None if timeout is None else max(deadline - time.monotonic(), 0)

        # Unlike `stop`, this leaves the producers all the time that they need.
        self._is_stopped = True
        loops: tuple[Member | Worker | Cursor, ...] = self.runtime.ask(self._get_loops).result()
        for loop in loops:
            loop.stop()
        for loop in loops:
            if isinstance(loop, Worker):
                loop.done.wait(time_left())
            # A transform closes its member after the last transaction.
            elif isinstance(loop, Member) and loop.options.commits == "transactional":
                loop.left.wait(time_left())
        leaving = [loop.leave(time_left()) for loop in loops if isinstance(loop, Member)]
        log.flush(time_left())  # A log handler may still need a producer.
        flushes = [sender.flush(time_left(), closes=True) for sender in self._senders]
        for left in leaving:
            left.wait()
        reports = [flush.result() for flush in flushes]
        log.flush(time_left())
        self.connection.close()
        self.runtime.post(self._end, reports)

    def _get_loops(self, future: Future[Any]) -> None:
        future.set_result(self._loops)

    def _end(self, reports: list[Report]) -> None:
        self._closed.set_result(reports)
        self.runtime.end()

    def abort(self) -> None:
        """Gives up all work without waiting, so that the program can end."""
        self.stop()
        self.runtime.post(self._on_abort)

    def _on_abort(self) -> None:
        for sender in self._senders:
            sender.abandon()
        if self._is_connected:
            self.runtime.spawn(self.connection.close)
        self.runtime.end()

    def call(self, request: Message) -> Future[Any]:
        """Makes a unary call."""
        return self.runtime.submit(self._call, request)

    def _call(self, request: Message) -> Any:
        response = self.connection.call(request)
        if isinstance(request, ExtendRequest):
            for worker in self._workers():
                worker.note_extended(request)
        return response

    def _workers(self) -> list[Worker]:
        return [loop for loop in self._loops if isinstance(loop, Worker)]

    def create_topic(self, request: CreateTopicRequest, exist_ok: bool) -> Future[None]:
        """Creates a topic."""
        return self.runtime.submit(create_topic, self.connection, request, exist_ok)

    def create_group(self, request: CreateGroupRequest, exist_ok: bool) -> Future[None]:
        """Creates a group or a queue."""
        return self.runtime.submit(create_group, self.connection, request, exist_ok)

    def append(self, request: ProduceRequest) -> Future[list[RecordMetadata]]:
        """Stores records that have a condition or a message id."""
        return self.runtime.submit(self._appender.store, request)

    def latest(self, topic: str, key: Data, in_key_partition: bool) -> Future[Latest]:
        """Looks up the last record of a key."""
        return self.runtime.submit(fetch_latest, self.connection, topic, key, in_key_partition)

    def sender(
        self, topic: str, compression: Compression, buffer_bytes: int, delivery_timeout: float
    ) -> Future[Sender]:
        """Creates the state of a producer."""

        def create() -> Sender:
            arguments = topic, compression, buffer_bytes, delivery_timeout
            sender = Sender(self.runtime, self.connection, *arguments)
            self.runtime.ask(self._add_sender, sender).wait()
            return sender

        return self.runtime.submit(create)

    def _add_sender(self, future: Future[None], sender: Sender) -> None:
        self._senders += (sender,)
        sender.flush_at_exit()
        future.set_result(None)

    def shared_sender(self, topic: str) -> Future[Sender]:
        """Returns the client's own producer for a topic."""
        if sender := self._shared_senders.get(topic):
            return self.runtime.ready(sender)

        def create() -> Sender:
            timeout = min(self.connection.timeout, DELIVERY_TIMEOUT_MAX)
            new = Sender(self.runtime, self.connection, topic, None, BUFFER_BYTES, timeout)
            shared: Sender = self.runtime.ask(self._share_sender, topic, new).result()
            return shared

        return self.runtime.submit(create)

    def _share_sender(self, future: Future[Sender], topic: str, sender: Sender) -> None:
        # Another thread may have been faster.
        if topic not in self._shared_senders:
            self._shared_senders[topic] = sender
            self._senders += (sender,)
        future.set_result(self._shared_senders[topic])

    def inbox(self, topic: str) -> Future[Inbox]:
        """Returns the reader of the replies in a topic."""

        def find() -> Inbox | None:
            inbox = self._inboxes.get(topic)
            return inbox if inbox and not inbox.error else None

        def create() -> Inbox:
            with self._opening_inbox:
                self._inboxes[topic] = find() or Inbox(self.runtime, self.connection, topic)
                return self._inboxes[topic]

        inbox = find()
        return self.runtime.ready(inbox) if inbox else self.runtime.submit(create)

    def _check_running(self) -> None:
        # A loop that ended at once would look like an empty topic.
        if error := self.runtime.find_error():
            raise error
        if self._is_stopped:
            raise ClosedError(
                "the client is stopped: connect again, or use Consumer.stop to end only one loop"
            )

    def _add_loop(self, loop: Member | Worker | Cursor) -> None:
        self._loops += (loop,)
        if self._is_stopped:
            loop.stop()
        if not isinstance(loop, Cursor):
            loop.start()

    def member(self, group: CreateGroupRequest, options: Options) -> Member:
        """Creates a member, which does nothing until `join`."""
        self._check_running()
        return Member(self.runtime, self.connection, group, options)

    def join(self, member: Member, group: CreateGroupRequest) -> Future[None]:
        """Joins a group, and creates the group if necessary."""

        def join() -> None:
            prepare_group(self.connection, group)
            self.runtime.post(self._add_loop, member)
            member.joined.result()

        def give_up() -> None:
            member.stop()
            joined.set_result(None)

        joined = self.runtime.submit(join)
        self.runtime.post(self.runtime.limit, joined, None, give_up)
        return joined

    def cursor(self, request: ConsumeAssign) -> Cursor:
        """Creates the state of a reader, which does nothing until it is opened."""
        cursor = Cursor(self.runtime, self.connection, request)
        if not cursor.has_end:
            self._check_running()
            self.runtime.post(self._add_loop, cursor)
        return cursor

    def worker(self, handlers: Threads | Tasks, options: WorkerOptions) -> Worker:
        """Creates a worker, which does nothing until `start`."""
        self._check_running()
        return Worker(self.runtime, self.connection, handlers, options)

    def start(self, worker: Worker) -> None:
        """Starts a worker. Further calls have no effect."""
        self.runtime.post(self._on_start, worker)

    def _on_start(self, worker: Worker) -> None:
        if not worker.is_started:
            self._add_loop(worker)

    def commit(self, changes: Changes) -> Future[None]:
        """Stores the changes of a transaction."""
        changes._end()
        return self.runtime.submit(self._commit, changes, lambda: False)

    def _commit(self, changes: Changes, keeps_trying: Callable[[], bool]) -> None:
        changes.is_repeated = self._writers.write(changes._build(), keeps_trying).is_repeated
        for worker in self._workers():
            worker.note_acknowledged(changes._jobs)

    def commit_turn(self, changes: Changes, member: Member, turn: Turn) -> Future[None]:
        """Stores changes together with the offset after the records that a turn has returned."""
        changes._end()

        def commit() -> None:
            changes._offsets.append(self.runtime.ask(member.offsets_of, turn).result())
            is_stored = True
            try:
                self._commit(changes, keeps_trying=lambda: not member.is_stopped)
            except (ConflictError, NotFoundError) as error:
                if error.reason not in _LOST:
                    raise
                # Nothing is stored, and the next owner of the partition gets the same records.
                log.info("a transaction is dropped, because its partition is lost: %s", error)
                is_stored = False
            self.runtime.post(member.on_transaction, turn, is_stored)

        committed = self.runtime.submit(commit)
        error = OutcomeUnknownError(
            "the client was stopped before the cluster confirmed the results"
        )
        self.runtime.post(self.runtime.limit, committed, None, partial(committed.set_error, error))
        return committed


def exit_timeout(error: type[BaseException] | None) -> float | None:
    """Returns the timeout for closing at the end of a `with` block."""
    is_interrupted = error is not None and not issubclass(error, Exception)
    return STOP_TIMEOUT if is_interrupted else None


def _has_ended(loop: Member | Worker | Cursor) -> bool:
    if isinstance(loop, Member):
        return loop.left.done()
    return loop.done.done() if isinstance(loop, Worker) else loop.is_stopped
