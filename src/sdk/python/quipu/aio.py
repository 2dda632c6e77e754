"""The API of `quipu` for asyncio.

Example::

    import quipu.aio

    async with quipu.aio.connect("log-1:7401") as client:
        async with client.producer("orders") as producer:
            await producer.send("2 cups", key="alice")

        async with client.consume("orders", group="audit") as consumer:
            async for record in consumer:
                print(record.key, record.value)

The classes and methods take the same arguments and raise the same errors as their counterparts in
`quipu`, and share its records and exceptions. No method blocks the event loop. Open the results of
`connect`, `producer`, `consume`, `replay` and `follow` with `async with`. Where a block does not
fit, use `contextlib.AsyncExitStack`.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import (
    AsyncIterable,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Mapping,
)
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from datetime import datetime
from typing import TYPE_CHECKING, Any, Protocol

from google.protobuf.message import Message

from ._admin import Topics, group_request, queue_request, topic_request
from ._append import append_request, produce_request
from ._buffer import Turn
from ._client import first_reply
from ._encode import Compression, encode_record
from ._errors import ConflictError
from ._handlers import Tasks
from ._member import Member, Options, Wanted
from ._position import Place, Position
from ._producer import BUFFER_BYTES, Delivery, Sender, check_timeout
from ._reader import Batch, Latest, Pages, assign_request
from ._records import (
    Data,
    Gap,
    Headers,
    HeadersLike,
    Job,
    Record,
    RecordMetadata,
    TopicPartition,
    to_bytes,
)
from ._requests import reply_address
from ._runtime import Future
from ._session import Session, exit_timeout
from ._settings import File, Token
from ._transaction import TRANSFORM_RECORDS_MAX, Changes
from ._worker import PREFETCH, PROCESSING_TIMEOUT, WorkerOptions
from .v1.group_pb2 import CreateGroupRequest
from .v1.log_pb2 import ConsumeAssign

if TYPE_CHECKING:
    from .v1.calls import AsyncCall

__all__ = ["Client", "Consumer", "Producer", "Reader", "Transaction", "connect"]

# During a backlog, a loop lets the other tasks run after this many records.
_RECORDS_AT_ONCE = 200

_StartOffsets = Mapping[TopicPartition, int] | None


class _Closeable(Protocol):
    async def close(self, timeout: float | None = None) -> None: ...


@asynccontextmanager
async def _closing[C: _Closeable](opened: C) -> AsyncIterator[C]:
    error = None
    try:
        yield opened
    except BaseException as raised:
        error = type(raised)
        raise
    finally:
        await opened.close(exit_timeout(error))


@asynccontextmanager
async def connect(
    servers: str | Iterable[str] | None = None,
    *,
    ca: File | None = None,
    token: Token | None = None,
    client_cert: File | None = None,
    client_key: File | None = None,
    timeout: float = 30,
) -> AsyncIterator[Client]:
    """Connects to a cluster for an `async with` block: see `quipu.connect`."""
    session = Session()
    try:
        await session.connect(servers, ca, token, client_cert, client_key, timeout)
    except BaseException:
        session.abort()
        raise
    async with _closing(Client(session)) as client:
        yield client


class Client:
    """A connection to a cluster: see `quipu.Client`."""

    def __init__(self, session: Session) -> None:
        self._session = session

    def stop(self) -> None:
        """Begins to shut down: see `quipu.Client.stop`."""
        self._session.stop()

    def stop_on_signals(self) -> None:
        """Lets Ctrl-C and SIGTERM call `stop`: see `quipu.Client.stop_on_signals`."""
        self._session.stop_on_signals()

    async def close(self, timeout: float | None = None) -> None:
        """Closes the client before the end of its block: see `quipu.Client.close`."""
        check_timeout(timeout)
        try:
            reports = await self._session.close(timeout)
        except BaseException:
            self._session.abort()
            raise
        self._session.finish_close(reports)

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
        await self._session.create_topic(
            topic_request(name, partitions, replicas, config), exist_ok
        )

    async def create_group(
        self,
        name: str,
        topics: Topics,
        *,
        start: Place = "earliest",
        filter: str = "",
        session_timeout: float = 30,
        exist_ok: bool = False,
    ) -> None:
        """Creates a consumer group: see `quipu.Client.create_group`."""
        request = group_request(name, topics, start, filter, session_timeout)
        await self._session.create_group(request, exist_ok)

    async def create_queue(
        self,
        name: str,
        topics: Topics,
        *,
        start: Place = "earliest",
        keyed: bool = False,
        max_attempts: int | None = None,
        filter: str = "",
        exist_ok: bool = False,
    ) -> None:
        """Creates a queue: see `quipu.Client.create_queue`."""
        request = queue_request(name, topics, start, keyed, max_attempts, filter)
        await self._session.create_group(request, exist_ok)

    async def send(
        self,
        topic: str,
        value: Data | None,
        *,
        key: Data | None = None,
        headers: HeadersLike | None = None,
        partition: int | None = None,
        delay: float | None = None,
        event_time: datetime | None = None,
        message_id: str | None = None,
    ) -> RecordMetadata:
        """Stores one record, and returns its offset: see `quipu.Client.send`.

        If the task is cancelled, the record may still be stored.
        """
        if message_id is not None:
            record = encode_record(value, to_bytes("key", key), headers, delay, event_time)
            request = produce_request(topic, [record], partition, message_id)
            return (await self._session.append(request))[0]
        delivery = await Producer(await self._session.shared_sender(topic)).send(
            value, key=key, headers=headers, partition=partition, delay=delay, event_time=event_time
        )
        return await delivery

    async def append(
        self,
        topic: str,
        records: Iterable[Record | Data | None],
        *,
        key: Data | None = None,
        unchanged_since: Position | str | None = None,
        if_absent: bool = False,
        partition: int | None = None,
        message_id: str | None = None,
    ) -> list[RecordMetadata]:
        """Stores records of one key atomically if a condition holds: see `quipu.Client.append`."""
        return await self._session.append(
            append_request(topic, records, key, unchanged_since, if_absent, partition, message_id)
        )

    @asynccontextmanager
    async def producer(
        self,
        topic: str,
        *,
        compression: Compression = None,
        buffer_bytes: int = BUFFER_BYTES,
        delivery_timeout: float = 120,
    ) -> AsyncIterator[Producer]:
        """Opens a producer for an `async with` block: see `quipu.Client.producer`."""
        sender = await self._session.sender(topic, compression, buffer_bytes, delivery_timeout)
        async with _closing(Producer(sender)) as producer:
            yield producer

    def consume(
        self,
        topics: Topics,
        *,
        group: str,
        start: Place = "earliest",
        auto_commit: bool = True,
        on_assign: Callable[[list[TopicPartition]], _StartOffsets | Awaitable[_StartOffsets]]
        | None = None,
        on_revoke: Callable[[list[TopicPartition]], object] | None = None,
        on_lost: Callable[[list[TopicPartition]], object] | None = None,
        on_gap: Callable[[Gap], object] | None = None,
        processing_timeout: float = 300,
    ) -> AbstractAsyncContextManager[Consumer]:
        """Joins a consumer group for an `async with` block: see `quipu.Client.consume`.

        The callbacks can be plain functions or coroutine functions.
        """
        callbacks = on_gap, on_assign, on_revoke, on_lost
        options = Options("auto" if auto_commit else "manual", *callbacks, processing_timeout)
        return self._join(group_request(group, topics, start), options)

    @asynccontextmanager
    async def _join(self, group: CreateGroupRequest, options: Options) -> AsyncIterator[Consumer]:
        member = self._session.member(group, options)
        async with _closing(Consumer(member)) as consumer:
            await self._session.join(member, group)
            try:
                yield consumer
            finally:
                # A cancelled wait may have left a callback, which must not outlive the block.
                if (callback := consumer._callback) and callback.cancel():
                    await asyncio.wait([callback])

    async def latest(self, topic: str, key: Data, *, in_key_partition: bool = False) -> Latest:
        """Returns the last record of a key: see `quipu.Client.latest`."""
        return await self._session.latest(topic, key, in_key_partition)

    def replay(
        self,
        topic: str,
        *,
        start: Place | Position | str = "earliest",
        end: Place = "latest",
        partitions: Iterable[int] | None = None,
        key: Data | None = None,
        in_key_partition: bool = False,
    ) -> AbstractAsyncContextManager[Reader]:
        """Opens a reader of stored records for an `async with` block: see `quipu.Client.replay`."""
        return self._read(assign_request(topic, start, end, partitions, key, in_key_partition))

    def follow(
        self,
        topic: str,
        *,
        start: Place | Position | str = "latest",
        partitions: Iterable[int] | None = None,
        key: Data | None = None,
    ) -> AbstractAsyncContextManager[Reader]:
        """Like `replay`, but without an end. "latest" is the time at which the block begins."""
        return self._read(assign_request(topic, start, None, partitions, key))

    @asynccontextmanager
    async def _read(self, request: ConsumeAssign) -> AsyncIterator[Reader]:
        cursor = self._session.cursor(request)
        try:
            yield Reader(Pages(cursor, await cursor.runtime.submit(cursor.open)))
        finally:
            cursor.stop()

    async def work(
        self,
        queue: str,
        handler: Callable[[Job], Awaitable[object]],
        *,
        concurrency: int = 1,
        prefetch: int = PREFETCH,
        lease: float | None = None,
        processing_timeout: float | None = PROCESSING_TIMEOUT,
    ) -> None:
        """Awaits a handler for each job of a queue: see `quipu.Client.work`.

        If the task is cancelled, the worker first lets the running handlers finish. A handler that
        exceeds `processing_timeout` is cancelled.
        """
        _check_async(handler)
        session = self._session
        options = WorkerOptions(queue, concurrency, lease, processing_timeout, prefetch)
        worker = session.worker(Tasks(session.handler_context(), handler), options)
        try:
            session.start(worker)
            await worker.done.wait_async()
        except asyncio.CancelledError, KeyboardInterrupt:
            worker.stop()
            await worker.done.wait_async()
            raise
        finally:
            worker.stop()
        worker.done.result()

    def transaction(self, *, writer: str | None = None, number: int | None = None) -> Transaction:
        """Returns a transaction for an `async with` block: see `quipu.Client.transaction`."""
        return Transaction(self._session, writer, number)

    async def transform(
        self,
        topics: Topics,
        handler: Callable[[Record, Transaction], Awaitable[object]],
        *,
        group: str,
        start: Place = "earliest",
        on_gap: Callable[[Gap], object] | None = None,
        processing_timeout: float = 300,
    ) -> None:
        """Stores results for each record exactly once: see `quipu.Client.transform`."""
        _check_async(handler)
        request = group_request(group, topics, start)
        options = Options("transactional", on_gap, processing_timeout=processing_timeout)
        async with self._join(request, options) as consumer:
            turns = _Turns(consumer, Wanted(TRANSFORM_RECORDS_MAX))
            while turn := await turns.next():
                changes = Changes()
                for record in turn.records(TRANSFORM_RECORDS_MAX):
                    transaction = self.transaction()
                    try:
                        with self._session.handling():
                            await handler(record, transaction)
                    finally:
                        changes._absorb(transaction)
                    if changes._is_full():
                        break
                if turn.returned:
                    await self._session.commit_turn(changes, consumer._member, turn)

    async def request(
        self,
        topic: str,
        value: Data,
        *,
        reply_topic: str,
        key: Data | None = None,
        headers: HeadersLike | None = None,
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
        headers: HeadersLike | None = None,
        timeout: float = 30,
    ) -> list[Record]:
        """Like `request`, but waits for `count` replies. Returns fewer on timeout."""
        with (await self._session.inbox(reply_topic)).expect(count) as pending:
            await self.send(topic, value, key=key, headers=Headers(headers or ()) | pending.headers)
            await pending.complete.wait_async(timeout)
        return pending.result()

    async def reply(
        self,
        request: Record,
        value: Data,
        *,
        key: Data | None = None,
        headers: HeadersLike | None = None,
    ) -> None:
        """Stores the reply to a request: see `quipu.Client.reply`."""
        topic, partition, own = reply_address(request)
        headers = Headers(headers or ()) | own
        await self.send(topic, value, key=key, headers=headers, partition=partition)

    if TYPE_CHECKING:
        call: AsyncCall
    else:

        async def call(self, request: Message) -> Any:
            """Makes any unary call of the gRPC API: see `quipu.Client.call`."""
            return await self._session.call(request)


class Producer:
    """Sends records to one topic in batches: see `quipu.Producer`."""

    def __init__(self, sender: Sender) -> None:
        self._sender = sender

    async def send(
        self,
        value: Data | None,
        *,
        key: Data | None = None,
        headers: HeadersLike | None = None,
        partition: int | None = None,
        delay: float | None = None,
        event_time: datetime | None = None,
    ) -> Delivery:
        """Sends a record in the background. Waits only while the buffer is full.

        Await the returned delivery to wait until the record is stored.
        """
        if type(key) is not bytes:
            key = to_bytes("key", key)
        record = encode_record(value, key, headers, delay, event_time)
        while (delivery := self._sender.try_send(record, key, partition)) is None:
            await self._sender.wait_for_room()
        return delivery

    async def flush(self, timeout: float | None = None) -> None:
        """Waits for all records sent so far: see `quipu.Producer.flush`."""
        (await self._sender.flush(timeout)).check()

    async def close(self, timeout: float | None = None) -> None:
        """Closes the producer before the end of its block: see `quipu.Producer.close`."""
        (await self._sender.flush(timeout, closes=True)).check()


class _Loops:
    """Starts an iterator for each loop. Resuming a shared one would commit a failed batch."""

    def __init__(self, start: Callable[[], AsyncIterator[list[Record]]]) -> None:
        self._start = start

    def __aiter__(self) -> AsyncIterator[list[Record]]:
        return self._start()


class Consumer:
    """A member of a consumer group: see `quipu.Consumer`.

    Cancelling the wait for a record or a batch, for example with a timeout, loses nothing, and the
    iterator continues with its next call. A callback that is running is not interrupted.
    """

    def __init__(self, member: Member) -> None:
        self._member = member
        self._callback: asyncio.Task[None] | None = None

    def __aiter__(self) -> AsyncIterator[Record]:
        return _Loop(_Turns(self, Wanted()), Turn.records)

    def batches(
        self, max_records: int = 500, max_wait: float = 0, *, idle_timeout: float | None = None
    ) -> AsyncIterable[list[Record]]:
        """Iterates over lists of records: see `quipu.Consumer.batches`."""
        wanted = Wanted(max_records, max_wait, idle_timeout)
        return _Loops(lambda: _Loop(_Turns(self, wanted), lambda turn: turn.batches(max_records)))

    async def commit(self, record: Record | None = None) -> bool:
        """Commits records, and waits for the confirmation: see `quipu.Consumer.commit`."""
        return await self._member.commit(record)

    def stop(self) -> None:
        """Ends the loop after the current record, which is committed."""
        self._member.stop()

    async def close(self, timeout: float | None = None) -> None:
        """Closes the consumer before the end of its block: see `quipu.Consumer.close`."""
        check_timeout(timeout)
        await self._member.leave(timeout)

    def _start_callback(self, turn: Turn, callback: Callable[[], Any]) -> None:
        """Runs a callback, a coroutine function in a task that a timeout does not cancel.

        A callback that began again could otherwise commit the work that it had left unfinished.
        """

        async def finish(result: Awaitable[object]) -> None:
            turn.finish_callback(await result)

        result = callback()
        if inspect.isawaitable(result):
            self._callback = asyncio.create_task(finish(result))
        else:
            turn.finish_callback(result)

    async def _finish_callback(self) -> None:
        """Waits for the running callback, and raises its exception once. Cancel safe."""
        if callback := self._callback:
            await asyncio.wait([callback])
            if self._callback is callback:
                self._callback = None
            callback.result()


class _Turns:
    """The turns of one loop. All state is in attributes, so that a cancellation loses none."""

    def __init__(self, consumer: Consumer, wanted: Wanted) -> None:
        self.current: Turn | None = None
        self._consumer = consumer
        self._wanted = wanted
        self._next: Future[Turn | None] | None = None

    async def next(self) -> Turn | None:
        """Returns the next turn with records, and runs the callbacks of the turns before it."""
        consumer = self._consumer
        while True:
            await consumer._finish_callback()
            self._next = self._next or consumer._member.next_turn(self.current, self._wanted)
            turn = await self._next
            if turn is None:
                return None
            self.current, self._next = turn, None
            if not turn.callback:
                return turn
            consumer._start_callback(turn, turn.callback)


class _Loop[T]:
    """An iterator over records or batches. A generator would end when its wait is cancelled."""

    def __init__(self, turns: _Turns, items_of: Callable[[Turn], Iterator[T]]) -> None:
        self._turns = turns
        self._items_of = items_of
        self._items: Iterator[T] = iter(())
        self._taken = 0
        self._is_waiting = False

    def __aiter__(self) -> _Loop[T]:
        return self

    async def __anext__(self) -> T:
        if self._is_waiting:
            # Each task would mark the record of the other one as processed.
            raise ConflictError("another task is waiting for this iterator")
        self._taken += 1
        if self._taken % _RECORDS_AT_ONCE and (item := next(self._items, None)) is not None:
            return item
        self._is_waiting = True
        try:
            if turn := self._turns.current:
                turn.finish_records()
            await asyncio.sleep(0)
            # DURABILITY: no `await` follows the taking of an item, which could otherwise be lost.
            while (item := next(self._items, None)) is None:
                if (turn := await self._turns.next()) is None:
                    raise StopAsyncIteration
                self._items = self._items_of(turn)
            return item
        finally:
            self._is_waiting = False


class Reader:
    """An asynchronous iterator over records, without a group: see `quipu.Reader`.

    Cancelling the wait for a record or a batch, for example with a timeout, loses no record.
    """

    def __init__(self, pages: Pages) -> None:
        self._pages = pages
        self._taken = 0

    @property
    def position(self) -> Position:
        """The position after the returned records: see `quipu.Reader.position`."""
        return self._pages.position(lambda it: not it.done() and it is not asyncio.current_task())

    def __aiter__(self) -> Reader:
        return self

    async def __anext__(self) -> Record:
        pages = self._pages
        self._taken += 1
        if self._taken % _RECORDS_AT_ONCE == 0:
            await asyncio.sleep(0)
        while (record := pages.take()) is None:
            if not pages.enter(await pages.next_page(), asyncio.current_task()):
                raise StopAsyncIteration
        return record

    def batches(self) -> AsyncIterator[Batch]:
        """Returns the records as they arrive: see `quipu.Reader.batches`."""
        self._pages.was_caught_up = False
        return _Batches(self._pages)


class _Batches:
    """The batches of a reader. A generator would end when its wait is cancelled."""

    def __init__(self, pages: Pages) -> None:
        self._pages = pages

    def __aiter__(self) -> _Batches:
        return self

    async def __anext__(self) -> Batch:
        pages = self._pages
        await asyncio.sleep(0)
        while (batch := pages.take_batch()) is None:
            if not pages.enter(await pages.next_page(), asyncio.current_task()):
                raise StopAsyncIteration
        return batch


class Transaction(Changes):
    """Stores its changes at the end of an `async with` block: see `quipu.Transaction`."""

    def __init__(self, session: Session, writer: str | None, number: int | None) -> None:
        super().__init__(writer, number)
        self._session = session

    async def __aenter__(self) -> Transaction:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            await self._session.commit(self)
        else:
            self._end()


def _check_async(handler: object) -> None:
    # A lambda can return a coroutine, so only a named function is known to block.
    is_named = inspect.isfunction(handler) and handler.__name__ != "<lambda>"
    if not callable(handler) or (is_named and not inspect.iscoroutinefunction(handler)):
        raise TypeError("the handler must be declared with `async def`")
