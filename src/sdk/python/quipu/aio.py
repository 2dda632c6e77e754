"""The API of `quipu` for asyncio.

Example::

    import quipu.aio

    async with quipu.aio.connect("log-1:7401") as client:
        async with client.producer("orders") as producer:
            await producer.send("2 cups", key="alice")

        async for record in client.consume("orders", group="audit"):
            print(record.key, record.value)

The classes and methods take the same arguments and raise the same errors as their counterparts in
`quipu`, and share its records and exceptions. No method blocks the event loop. Use the results of
`connect`, `producer`, `consume`, `replay` and `follow` with `async with`, or await them.
"""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import time
from collections.abc import (
    AsyncIterable,
    AsyncIterator,
    Awaitable,
    Callable,
    Generator,
    Iterable,
    Mapping,
)
from datetime import datetime
from typing import Any, Generic, Protocol, TypeVar

from google.protobuf.message import Message

from ._client import first_reply
from ._connection import Connection, File, Token
from ._errors import ConflictError
from ._member import Member, OnRevoke, Options, check_batch
from ._pool import Pool
from ._producer import Compression, Delivery, Sender
from ._reader import Cursor
from ._records import Data, Gap, Headers, Job, Position, ReadPosition, Record, Start, new_record
from ._requests import reply_address
from ._session import BUFFER_BYTES, Session, Topics, group_request, queue_request, warn_of_gap
from ._transaction import Changes, next_transform_size

__all__ = ["Client", "Consumer", "Producer", "Reader", "Transaction", "connect"]


class _Closeable(Protocol):
    async def close(self) -> None: ...


T = TypeVar("T")
C = TypeVar("C", bound=_Closeable)

# Each waiting reader takes a thread. The default pool of asyncio is too small for that.
_threads = Pool("quipu-aio", 1_024, idle=10, daemon=True)


async def _in_thread(function: Callable[..., T], *arguments: Any) -> T:
    context = contextvars.copy_context()
    return await asyncio.wrap_future(_threads.submit(lambda: context.run(function, *arguments)))


class _Opening(Generic[C]):
    """An object that a thread creates when the application awaits it or enters its block."""

    def __init__(self, create: Callable[[], C]) -> None:
        self._create = create
        self._is_entered = False

    def __await__(self) -> Generator[Any, None, C]:
        return self._open().__await__()

    async def _open(self) -> C:
        creating = asyncio.ensure_future(_in_thread(self._create))
        try:
            return await asyncio.shield(creating)
        except asyncio.CancelledError:
            # The thread cannot be cancelled. A member without an application would hold partitions.
            creating.add_done_callback(_close_abandoned)
            raise

    async def __aenter__(self) -> C:
        self._opened = await self
        self._is_entered = True
        return self._opened

    async def __aexit__(self, *_: object) -> None:
        self._is_entered = False
        await self._opened.close()


_closing: set[asyncio.Task[None]] = set()


def _close_abandoned(creating: asyncio.Future[C]) -> None:
    if not creating.cancelled() and creating.exception() is None:
        task = asyncio.ensure_future(creating.result().close())
        _closing.add(task)
        task.add_done_callback(_closing.discard)


R = TypeVar("R", "Consumer", "Reader")


class _OpeningRecords(_Opening[R]):
    async def __aiter__(self) -> AsyncIterator[Record]:
        if self._is_entered:
            # A second follower would skip the records stored since the block began.
            async for record in self._opened:
                yield record
            return
        # Each loop closes its own source, because a concurrent loop can replace `_opened`.
        async with _Opening(self._create) as source:
            self._opened = source
            async for record in source:
                yield record


class _OpeningReader(_OpeningRecords["Reader"]):
    _has_loop = False

    def __aiter__(self) -> AsyncIterator[Record]:
        if not self._is_entered and (self._has_loop or hasattr(self, "_opened")):
            raise ConflictError(
                "this loop would open a second reader, which can repeat or skip records: to "
                "resume, iterate over the reader from `await` or `async with ... as reader`; to "
                "start over, call replay or follow again"
            )
        self._has_loop = True
        return super().__aiter__()

    @property
    def position(self) -> ReadPosition:
        """The position of the reader that `async for` has opened: see `quipu.Reader.position`."""
        if not hasattr(self, "_opened"):
            raise AttributeError("the reader has no position yet: iterate over it first")
        return self._opened.position


def connect(
    servers: str | Iterable[str] | None = None,
    *,
    ca: File | None = None,
    token: Token | None = None,
    client_cert: File | None = None,
    client_key: File | None = None,
    timeout: float = 30,
) -> _Opening[Client]:
    """Connects to a cluster: see `quipu.connect`."""
    arguments = servers, ca, token, client_cert, client_key, timeout
    return _Opening(lambda: Client(Session(Connection(*arguments))))


class Client:
    """A connection to a cluster: see `quipu.Client`."""

    def __init__(self, session: Session) -> None:
        self._session = session

    def stop(self) -> None:
        """Ends all loops after their current records: see `quipu.Client.stop`."""
        self._session.stop()

    async def close(self) -> None:
        """Waits for running handlers, closes all producers and consumers, and disconnects."""
        try:
            await _in_thread(self._session.close)
        except asyncio.CancelledError:
            self._session.connection.close()
            raise

    async def create_topic(
        self,
        name: str,
        *,
        partitions: int | None = None,
        replicas: int | None = None,
        config: Mapping[str, str | int] | None = None,
        exist_ok: bool = False,
    ) -> None:
        """Creates a topic: see `quipu.Client.create_topic`."""
        await _in_thread(self._session.create_topic, name, partitions, replicas, config, exist_ok)

    async def create_group(
        self,
        name: str,
        topics: Topics,
        *,
        start: Start = "earliest",
        filter: str = "",
        session_timeout: float = 30,
        exist_ok: bool = False,
    ) -> None:
        """Creates a consumer group: see `quipu.Client.create_group`."""
        request = group_request(name, topics, start)
        request.filter = filter
        request.session_timeout_ms = int(session_timeout * 1000)
        await _in_thread(self._session.create_group, request, exist_ok)

    async def create_queue(
        self,
        name: str,
        topics: Topics,
        *,
        start: Start = "earliest",
        keyed: bool = False,
        max_attempts: int | None = None,
        filter: str = "",
        exist_ok: bool = False,
    ) -> None:
        """Creates a queue: see `quipu.Client.create_queue`."""
        request = queue_request(name, topics, start, keyed, max_attempts, filter)
        await _in_thread(self._session.create_group, request, exist_ok)

    async def send(
        self,
        topic: str,
        value: Data | None,
        *,
        key: Data | None = None,
        headers: Headers | None = None,
        partition: int | None = None,
        delay: float | None = None,
        event_time: datetime | None = None,
        unchanged_since: Mapping[int, int] | None = None,
    ) -> Position:
        """Stores one record, and returns its position: see `quipu.Client.send`.

        If the task is cancelled, the client continues to send the record.
        """
        session = self._session
        if unchanged_since is not None:
            record = new_record(value, key, headers, delay, event_time)
            return await _in_thread(
                session.conditional.send, topic, record, partition, unchanged_since
            )
        sender = session.find_sender(topic) or await _in_thread(session.shared_sender, topic)
        delivery = await Producer(session, sender).send(
            value, key=key, headers=headers, partition=partition, delay=delay, event_time=event_time
        )
        return await delivery

    def producer(
        self,
        topic: str,
        *,
        compression: Compression = None,
        buffer_bytes: int = BUFFER_BYTES,
        delivery_timeout: float = 120,
    ) -> _Opening[Producer]:
        """Opens a producer: see `quipu.Client.producer`."""
        arguments = topic, compression, buffer_bytes, delivery_timeout
        return _Opening(lambda: Producer(self._session, self._session.sender(*arguments)))

    def consume(
        self,
        topics: Topics,
        *,
        group: str,
        start: Start = "earliest",
        auto_commit: bool = True,
        on_revoke: OnRevoke | None = None,
        processing_timeout: float = 300,
        on_gap: Callable[[Gap], object] = warn_of_gap,
    ) -> _OpeningRecords[Consumer]:
        """Joins a consumer group, for `async for`: see `quipu.Client.consume`."""
        options = Options(
            "auto" if auto_commit else "manual", on_gap, on_revoke, processing_timeout
        )
        return _OpeningRecords(
            lambda: Consumer(self._session.member(topics, group, start, options))
        )

    def replay(
        self,
        topic: str,
        *,
        start: Start | Mapping[int, int] = "earliest",
        end: Start = "latest",
        partitions: Iterable[int] | None = None,
        key: Data | None = None,
    ) -> _OpeningReader:
        """Reads stored records, for `async for`: see `quipu.Client.replay`."""
        connection = self._session.connection
        return _OpeningReader(
            lambda: Reader(Cursor(connection, topic, start, end, partitions, key))
        )

    def follow(
        self,
        topic: str,
        *,
        start: Start | Mapping[int, int] = "latest",
        partitions: Iterable[int] | None = None,
        key: Data | None = None,
    ) -> _OpeningReader:
        """Like `replay`, but without an end. "latest" is the time at which the reader is opened."""
        connection = self._session.connection
        return _OpeningReader(
            lambda: Reader(
                self._session.until_stop(Cursor(connection, topic, start, None, partitions, key))
            )
        )

    async def work(
        self,
        queue: str,
        handler: Callable[[Job], Awaitable[object]],
        *,
        concurrency: int = 1,
        lease: float = 30,
    ) -> None:
        """Awaits a handler for each job of a queue: see `quipu.Client.work`.

        If the task is cancelled, the worker first lets the running handlers finish.
        """
        _check_async(handler)
        loop = asyncio.get_running_loop()

        async def handle(job: Job) -> object:
            with self._session.handling():
                return await handler(job)

        worker = self._session.worker(queue, concurrency, lease)
        worker.start(lambda job: asyncio.run_coroutine_threadsafe(handle(job), loop))
        try:
            await worker.monitor.wait_async(worker.is_done)
        finally:
            worker.stop()
            await worker.monitor.wait_async(worker.is_done)
        worker.check()

    def transaction(self, *, writer: str | None = None, number: int | None = None) -> Transaction:
        """Returns a transaction for an `async with` block: see `quipu.Client.transaction`."""
        return Transaction(self._session, writer, number)

    async def transform(
        self,
        topics: Topics,
        handler: Callable[[Record, Transaction], Awaitable[object]],
        *,
        group: str,
        start: Start = "earliest",
        on_gap: Callable[[Gap], object] = warn_of_gap,
    ) -> None:
        """Stores results for each record exactly once: see `quipu.Client.transform`."""
        _check_async(handler)
        session = self._session

        def join() -> Consumer:
            return Consumer(session.member(topics, group, start, Options("transactional", on_gap)))

        async with _Opening(join) as consumer:
            size = 1
            while records := await consumer._take(size, None):
                transaction = self.transaction()
                began = time.monotonic()
                for count, record in enumerate(records, 1):
                    with session.handling():
                        await handler(record, transaction)
                    is_stopped = not consumer._member.is_running()
                    if is_stopped or record is records[-1] or transaction._is_full():
                        size = next_transform_size(count, time.monotonic() - began)
                        commit = session.commit_with_offsets
                        if not await _in_thread(commit, transaction, consumer._member, record):
                            break
                        if is_stopped:
                            return  # Asking for more would commit the rest of `records`.
                        transaction = self.transaction()

    async def request(
        self,
        topic: str,
        value: Data,
        *,
        reply_topic: str,
        key: Data | None = None,
        headers: Headers | None = None,
        timeout: float = 30,
    ) -> Record:
        """Stores a request, and returns the first reply: see `quipu.Client.request`."""
        replies = await self.gather(
            topic,
            value,
            reply_topic=reply_topic,
            count=1,
            key=key,
            headers=headers,
            timeout=timeout,
        )
        return first_reply(replies, topic, timeout)

    async def gather(
        self,
        topic: str,
        value: Data,
        *,
        reply_topic: str,
        count: int,
        key: Data | None = None,
        headers: Headers | None = None,
        timeout: float = 30,
    ) -> list[Record]:
        """Like `request`, but waits for `count` replies. Returns fewer on timeout."""
        inbox = await _in_thread(self._session.inbox, reply_topic)
        with inbox.expect(count) as pending:
            await self.send(topic, value, key=key, headers={**(headers or {}), **pending.headers})
            await inbox.monitor.wait_async(pending.is_complete, timeout)
        return pending.replies

    async def reply(
        self,
        request: Record,
        value: Data,
        *,
        key: Data | None = None,
        headers: Headers | None = None,
    ) -> None:
        """Stores the reply to a request: see `quipu.Client.reply`."""
        topic, partition, own = reply_address(request)
        headers = {**(headers or {}), **own}
        await self.send(topic, value, key=key, headers=headers, partition=partition)

    async def call(self, request: Message) -> Any:
        """Makes any unary call of the gRPC API: see `quipu.Client.call`."""
        return await _in_thread(self._session.connection.call, request)


class Producer:
    """Sends records to one topic in batches: see `quipu.Producer`."""

    def __init__(self, session: Session, sender: Sender) -> None:
        self._session = session
        self._sender = sender

    async def send(
        self,
        value: Data | None,
        *,
        key: Data | None = None,
        headers: Headers | None = None,
        partition: int | None = None,
        delay: float | None = None,
        event_time: datetime | None = None,
    ) -> Delivery:
        """Sends a record in the background. Waits only while the buffer is full.

        Await the returned delivery to wait until the record is stored.
        """
        sender = self._sender
        record = new_record(value, key, headers, delay, event_time)
        delivery = sender.try_send(record, partition)
        while delivery is None:
            delivery = await sender.monitor.wait_async(lambda: sender.try_send(record, partition))
        return delivery

    async def flush(self) -> None:
        """Waits for all records sent so far: see `quipu.Producer.flush`."""
        await self._sender.monitor.wait_async(self._sender.begin_flush(closes=False))
        self._sender.end_flush()

    async def close(self) -> None:
        """Like `flush`, but also stops accepting records."""
        await self._sender.monitor.wait_async(self._sender.begin_flush(closes=True))
        self._session.close_sender(self._sender)


class _Batches:
    """Starts a generator for each loop. Resuming a shared one would commit a failed batch."""

    def __init__(self, start: Callable[[], AsyncIterator[list[Record]]]) -> None:
        self._start = start

    def __aiter__(self) -> AsyncIterator[list[Record]]:
        return self._start()


class Consumer:
    """A member of a consumer group: see `quipu.Consumer`."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._taken = 0
        self._has_loop = False

    async def __aiter__(self) -> AsyncIterator[Record]:
        await self._check_open()
        self._has_loop = True
        try:
            while records := await self._take(1, None):
                yield records[0]
        finally:
            await self.close()

    def batches(self, max_records: int = 500, max_wait: float = 0) -> AsyncIterable[list[Record]]:
        """Iterates over lists of records: see `quipu.Consumer.batches`."""
        check_batch(max_records, max_wait)
        return _Batches(lambda: self._batches(max_records, max_wait))

    async def _batches(self, max_records: int, max_wait: float) -> AsyncIterator[list[Record]]:
        await self._check_open()
        self._has_loop = True
        try:
            while records := await self._take(max_records, None, max_wait):
                yield records
        finally:
            await self.close()

    async def poll(self, timeout: float) -> Record | None:
        """Like one step of the loop, but returns None after `timeout` seconds or `stop`."""
        await self._check_open()
        records = await self._take(1, timeout)
        return records[0] if records else None

    async def commit(self, record: Record | None = None) -> bool:
        """Commits records, and waits for the confirmation: see `quipu.Consumer.commit`."""
        return await _in_thread(self._member.begin_commit(record))

    @property
    def is_running(self) -> bool:
        """False after `stop` or `close`. A loop with `poll` ends on this condition.

        With automatic commits, it stays True for the one `poll` that commits the current record.
        """
        return self._member.needs_poll()

    def stop(self) -> None:
        """Ends the loop after the current record, which is committed."""
        self._member.stop()

    async def close(self) -> None:
        """Waits for the last commits, and leaves the group."""
        await _in_thread(self._member.close)

    def __del__(self) -> None:
        self._member.leave()

    async def _check_open(self) -> None:
        # After `break` or an exception, asyncio runs the `finally` of a loop only later. Asking for
        # a record until then would commit the record at which the loop has failed.
        if self._has_loop:
            await self.close()
        self._member.check_open()

    async def _take(self, count: int, timeout: float | None, max_wait: float = 0) -> list[Record]:
        member = self._member
        self._taken += count
        if self._taken >= 100:
            # During a backlog, a loop without any other `await` would starve all other tasks.
            self._taken = 0
            with member.monitor.lock:
                member.finish()
            await asyncio.sleep(0)
        while True:
            taken = await member.monitor.wait_async(
                lambda: member.take(count, max_wait), timeout, lambda: member.next_poll(max_wait)
            )
            if isinstance(taken, list):
                return taken
            if not callable(taken):
                return []
            if inspect.isawaitable(result := taken()):
                await result


class Reader:
    """An asynchronous iterator over records, without a group: see `quipu.Reader`."""

    def __init__(self, cursor: Cursor) -> None:
        self._cursor = cursor
        self._reading: asyncio.Future[Record | None] | None = None

    @property
    def position(self) -> ReadPosition:
        """The offsets after the finished records: see `quipu.Reader.position`."""
        return self._cursor.position()

    def __aiter__(self) -> Reader:
        return self

    async def __anext__(self) -> Record:
        record = None if self._reading else self._cursor.take()
        if record is None:
            # If this call is cancelled, for example by a timeout, the next call gets its record.
            self._reading = self._reading or asyncio.ensure_future(_in_thread(self._cursor.read))
            await asyncio.wait([self._reading])
            reading, self._reading = self._reading, None
            record = reading.result()
        if record is None:
            raise StopAsyncIteration
        return record

    async def close(self) -> None:
        """Ends the iteration."""
        self._cursor.close()

    def __del__(self) -> None:
        self._cursor.close()


class Transaction(Changes):
    """Stores its changes at the end of an `async with` block: see `quipu.Transaction`."""

    def __init__(self, session: Session, writer: str | None, number: int | None) -> None:
        super().__init__(writer, number)
        self._session = session

    async def __aenter__(self) -> Transaction:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            await _in_thread(self._session.commit, self)
        else:
            self._end()


def _check_async(handler: object) -> None:
    # A lambda can return a coroutine, so only a named function is known to block.
    is_named = inspect.isfunction(handler) and handler.__name__ != "<lambda>"
    if not callable(handler) or (is_named and not inspect.iscoroutinefunction(handler)):
        raise TypeError("the handler must be declared with `async def`")
