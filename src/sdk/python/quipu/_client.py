"""The blocking API."""

from __future__ import annotations

import inspect
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import datetime
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any

from google.protobuf.message import Message

from ._admin import Topics, group_request, queue_request, topic_request
from ._append import append_request, produce_request
from ._buffer import Turn
from ._encode import Compression, encode_record
from ._errors import NoReplyError
from ._handlers import Threads
from ._member import Member, Options, Wanted
from ._position import Place, Position
from ._producer import BUFFER_BYTES, Delivery, Sender, check_timeout
from ._reader import Batch, Cursor, Latest, Pages, assign_request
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
from ._runtime import EVENT_THREAD, STOP_TIMEOUT
from ._session import Session, exit_timeout
from ._settings import File, Token
from ._transaction import TRANSFORM_RECORDS_MAX, Changes
from ._worker import PREFETCH, PROCESSING_TIMEOUT, WorkerOptions
from .v1.group_pb2 import CreateGroupRequest

if TYPE_CHECKING:
    from .v1.calls import Call


def connect(
    servers: str | Iterable[str] | None = None,
    *,
    ca: File | None = None,
    token: Token | None = None,
    client_cert: File | None = None,
    client_key: File | None = None,
    timeout: float = 30,
) -> Client:
    """Connects to a cluster. Defaults come from the same environment variables as for the CLI.

    Args:
        servers: The addresses of some nodes, as a list or separated by commas. By default
            QUIPU_SERVER, or "127.0.0.1:7401". The client discovers the other nodes. With addresses
            of a primary and of its standby, it follows each takeover.
        ca: The cluster's `ca.crt` file, or "system" for public CAs. By default QUIPU_CA. Setting a
            CA, a token or a certificate enables TLS.
        token: A token, a file with a token, or a function that returns a token. The file is read,
            or the function invoked, for each call. If the token expires or is revoked later, the
            client waits for a new one for `timeout`. By default QUIPU_TOKEN.
        client_cert: A PEM file with a certificate to log in with. By default QUIPU_CLIENT_CERT.
        client_key: A PEM file with the key of that certificate. By default QUIPU_CLIENT_KEY.
        timeout: How long, in seconds, to retry a call while the cluster is unavailable.

    Raises:
        InvalidArgumentError: An address is invalid, or a file cannot be read.
        PermissionDeniedError: The cluster does not accept the token.
        UnavailableError: No node has answered within 10 seconds.
    """
    session = Session()
    try:
        session.connect(servers, ca, token, client_cert, client_key, timeout).result()
    except BaseException:
        session.abort()
        raise
    return Client(session)


class Client:
    """A connection to a cluster. It is thread-safe, but cannot be shared across a fork.

    In addition to its documented errors, any method can raise `InvalidArgumentError`,
    `PermissionDeniedError`, `UnavailableError` and `ClosedError`. A method that changes something
    can also raise `OutcomeUnknownError`.
    """

    def __init__(self, session: Session) -> None:
        self._session = session

    def __enter__(self) -> Client:
        return self

    def __exit__(self, error: type[BaseException] | None, *_: object) -> None:
        self.close(exit_timeout(error))

    def __del__(self) -> None:
        self._session.close(None)

    def stop(self) -> None:
        """Begins to shut down. Any thread or signal handler may call this, and it does not wait.

        `consume`, `follow`, `work` and `transform` end after their current records, and later calls
        of them raise `ClosedError`. Producers and replays continue, because a handler may need them
        to finish its record. From now on, `flush` and `close` wait for at most 10 seconds unless
        they are given a timeout.
        """
        self._session.stop()

    def stop_on_signals(self) -> None:
        """Lets Ctrl-C and SIGTERM call `stop`. Only the main thread may call this.

        The first signal, or `close`, restores the previous signal handlers. So a second Ctrl-C
        interrupts the program as usual. Forked child processes keep the previous handlers, too.
        """
        self._session.stop_on_signals()

    def close(self, timeout: float | None = None) -> None:
        """Ends all loops, waits for running handlers, closes all producers, and disconnects.

        In a handler, this method is like `stop`.

        Args:
            timeout: Seconds after which the client gives up: see `Producer.close`.

        Raises:
            DeliveryError: Records of a producer are not stored.
        """
        check_timeout(timeout)
        try:
            reports = self._session.close(timeout).result()
        except BaseException:
            self._session.abort()
            raise
        self._session.finish_close(reports)

    def create_topic(
        self,
        name: str,
        *,
        partitions: int | None = None,
        replicas: int | None = None,
        config: Mapping[str, str | int] | None = None,
        exist_ok: bool = False,
    ) -> None:
        """Creates a topic.

        Args:
            name: 1 to 249 of the characters A-Z a-z 0-9 . _ -
            partitions: The number of partitions. By default the node's setting, usually 1.
            replicas: The number of copies. By default 3, or 1 in a smaller cluster.
            config: Settings of the topic, for example {"retention.ms": "7days"}.
            exist_ok: Accept an existing topic. It keeps its partitions and settings.

        Raises:
            AlreadyExistsError: The topic exists.
        """
        request = topic_request(name, partitions, replicas, config)
        self._session.create_topic(request, exist_ok).result()

    def create_group(
        self,
        name: str,
        topics: Topics,
        *,
        start: Place = "earliest",
        filter: str = "",
        session_timeout: float = 30,
        exist_ok: bool = False,
    ) -> None:
        """Creates a consumer group. `consume` also creates one, with default settings.

        Args:
            name: 1 to 249 of the characters A-Z a-z 0-9 . _ -
            topics: The topic or topics that the group reads. `*` matches any text.
            start: The first record: "earliest", "latest", an offset, a time, or an age.
            filter: A condition for the records of the group, for example "region = 'eu'".
            session_timeout: Seconds until an unresponsive member loses its partitions.
            exist_ok: Accept an existing group. It keeps its topics and settings.

        Raises:
            AlreadyExistsError: The group exists.
            ConflictError: The existing group is a queue.
            NotFoundError: A topic does not exist.
        """
        request = group_request(name, topics, start, filter, session_timeout)
        self._session.create_group(request, exist_ok).result()

    def create_queue(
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
        """Creates a queue, which delivers each record of its topics to one worker: see `work`.

        Args:
            name: 1 to 249 of the characters A-Z a-z 0-9 . _ -
            topics: The topic or topics that the queue reads, highest priority first.
            start: The first record: "earliest", "latest", an offset, a time, or an age.
            keyed: Deliver records with the same key one at a time, in order.
            max_attempts: The number of failures after which a job becomes a dead letter. By default
                20.
            filter: A condition for the records of the queue, for example "region = 'eu'".
            exist_ok: Accept an existing queue with the same topics. It keeps its settings.

        Raises:
            AlreadyExistsError: The queue exists.
            ConflictError: The existing one is of another kind, or reads other topics.
            NotFoundError: A topic does not exist.
        """
        request = queue_request(name, topics, start, keyed, max_attempts, filter)
        self._session.create_group(request, exist_ok).result()

    def send(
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
        """Stores one record exactly once, waits for acknowledgement, and returns its offset.

        `Producer.send` describes the other arguments. For many records, a producer is much faster.

        With a `message_id`, a record is not stored if its partition has stored one with the same id
        in the last five minutes. The call then returns the offset of that record, or raises
        `ConflictError` if the key or the value differs. This is the only safe way to send a record
        again after `OutcomeUnknownError`.

        Raises:
            NotFoundError: The topic or the partition does not exist.
        """
        if message_id is not None:
            record = encode_record(value, to_bytes("key", key), headers, delay, event_time)
            request = produce_request(topic, [record], partition, message_id)
            return self._session.append(request).result()[0]
        producer = Producer(self, self._session.shared_sender(topic).result())
        delivery = producer.send(
            value, key=key, headers=headers, partition=partition, delay=delay, event_time=event_time
        )
        return delivery.result()

    def append(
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
        """Stores records of one key atomically if a condition holds, and returns their offsets.

        Args:
            topic: The name of the topic.
            records: The values, or `Record` objects for values with headers. At most 3.5 MiB.
            key: The key of all records. By default that of the first one.
            unchanged_since: The position of a reader, or of `latest`. The condition is that no
                record with the key follows it. Without a key, no record at all may follow it.
            if_absent: The condition is that the key has no record, or that its last record is a
                tombstone.
            partition: The partition. By default it is chosen by key.
            message_id: Makes it safe to repeat the call after `OutcomeUnknownError`: see `send`.

        Raises:
            ConditionFailedError: The condition does not hold, or the node cannot verify it.
            StalePositionError: Catching up cannot help, because the topic's history has changed.
            NotFoundError: The topic or the partition does not exist.
        """
        request = append_request(
            topic, records, key, unchanged_since, if_absent, partition, message_id
        )
        return self._session.append(request).result()

    def producer(
        self,
        topic: str,
        *,
        compression: Compression = None,
        buffer_bytes: int = BUFFER_BYTES,
        delivery_timeout: float = 120,
    ) -> Producer:
        """Returns a producer, which sends records to a topic in batches.

        Args:
            topic: The name of the topic.
            compression: "zstd" or None.
            buffer_bytes: The capacity of the send buffer. When it is full, `send` blocks.
            delivery_timeout: Seconds without progress until the producer gives up, at most 240.

        Raises:
            NotFoundError: The topic does not exist.
        """
        sender = self._session.sender(topic, compression, buffer_bytes, delivery_timeout)
        return Producer(self, sender.result())

    def consume(
        self,
        topics: Topics,
        *,
        group: str,
        start: Place = "earliest",
        auto_commit: bool = True,
        on_assign: Callable[[list[TopicPartition]], Mapping[TopicPartition, int] | None]
        | None = None,
        on_revoke: Callable[[list[TopicPartition]], object] | None = None,
        on_lost: Callable[[list[TopicPartition]], object] | None = None,
        on_gap: Callable[[Gap], object] | None = None,
        processing_timeout: float = 300,
    ) -> Consumer:
        """Joins a consumer group, whose members share the partitions. Iterate over the result.

        The callbacks run inside the loop, between two records.

        Args:
            topics: The topic or topics that this member reads. New ones are added to the group.
            group: The name of the group. It is created if it does not exist.
            start: The first record of each topic that is new to the group.
            auto_commit: If False, only `Consumer.commit` commits records.
            on_assign: Called with new partitions, before their first records. It can return the
                offsets at which to begin. Other partitions begin at the group's committed offsets.
            on_revoke: Called with partitions that move to another member, and after `stop`. It
                should finish and commit pending records.
            on_lost: Called instead of `on_revoke` if other members may already have the partitions.
                It should discard the pending records of these partitions, and only those.
            on_gap: Called if records were deleted before the group read them. By default, the
                consumer logs a warning.
            processing_timeout: Time limit in seconds for one record or batch. If it is exceeded,
                other members take over the partitions, and process the records again.

        Raises:
            ConflictError: The group is a queue.
            NotFoundError: A topic does not exist.
        """
        callbacks = on_gap, on_assign, on_revoke, on_lost
        options = Options("auto" if auto_commit else "manual", *callbacks, processing_timeout)
        return self._join(group_request(group, topics, start), options)

    def _join(self, group: CreateGroupRequest, options: Options) -> Consumer:
        consumer = Consumer(self, self._session.member(group, options))
        try:
            self._session.join(consumer._member, group).result()
        except BaseException:
            consumer._member.leave()
            raise
        return consumer

    def latest(self, topic: str, key: Data, *, in_key_partition: bool = False) -> Latest:
        """Returns the last record of a key, among all that were acknowledged before the call.

        `replay` describes `in_key_partition`.

        Raises:
            NotFoundError: The topic does not exist.
        """
        return self._session.latest(topic, key, in_key_partition).result()

    def replay(
        self,
        topic: str,
        *,
        start: Place | Position | str = "earliest",
        end: Place = "latest",
        partitions: Iterable[int] | None = None,
        key: Data | None = None,
        in_key_partition: bool = False,
    ) -> Reader:
        """Reads stored records without a group. Iterate over the result.

        Args:
            topic: The name of the topic.
            start: The first record: "earliest", an offset, a time, an age, or the `position` of an
                earlier reader. `EventTime` and `AppendTime` name the clock of a time or an age.
            end: The end, exclusive. "latest" includes all records that were stored before the call.
            partitions: The partitions to read. By default all.
            key: Read only the records with this key.
            in_key_partition: With `key`, read only the partitions in which the key's hash places
                it. That is faster, but misses records whose producers have chosen the partition.

        Raises:
            NotFoundError: The topic, a partition or the start offset does not exist.
            StalePositionError: The topic cannot continue the position.
        """
        request = assign_request(topic, start, end, partitions, key, in_key_partition)
        return self._read(self._session.cursor(request))

    def follow(
        self,
        topic: str,
        *,
        start: Place | Position | str = "latest",
        partitions: Iterable[int] | None = None,
        key: Data | None = None,
    ) -> Reader:
        """Like `replay`, but waits for new records. By default, it starts at the current end."""
        return self._read(self._session.cursor(assign_request(topic, start, None, partitions, key)))

    def _read(self, cursor: Cursor) -> Reader:
        try:
            return Reader(self, Pages(cursor, cursor.runtime.submit(cursor.open).result()))
        except BaseException:
            cursor.stop()
            raise

    def work(
        self,
        queue: str,
        handler: Callable[[Job], object],
        *,
        concurrency: int = 1,
        prefetch: int = PREFETCH,
        lease: float | None = None,
        processing_timeout: float | None = PROCESSING_TIMEOUT,
    ) -> None:
        """Calls a function for each job of a queue, until Ctrl-C, `stop` or `close`.

        If the handler returns, the job is finished. If it raises an exception, the job is
        redelivered after a backoff: see also `Reject` and `Retry`. The worker waits while the
        cluster is unavailable. When it stops, it first lets the running handlers finish.

        Args:
            queue: The name of the queue: see `create_queue`.
            handler: The function. It runs in other threads.
            concurrency: The number of concurrent jobs, at most 1,000.
            prefetch: The maximum number of jobs that are leased ahead while jobs are short, at most
                1,000. With 0, the worker leases only the jobs that it can start immediately.
            lease: Seconds until the jobs of a crashed worker are redelivered. The worker extends
                the lease while the handler runs. The default is 30, or `processing_timeout` if that
                is shorter.
            processing_timeout: Time limit in seconds for one call of the handler, or None for no
                limit. A longer `lease` takes precedence. After the limit, the job is redelivered as
                a failure, `job.is_lost` becomes True, and the result of the handler has no effect.
                The worker no longer waits for that call, and starts another job in its place.

        Raises:
            ConflictError: The name is that of a consumer group.
            NotFoundError: The queue does not exist.
        """
        _check_blocking(handler)
        session = self._session
        options = WorkerOptions(queue, concurrency, lease, processing_timeout, prefetch)
        handle = partial(_call_blocking, handler)
        threads = Threads(session.runtime, session.handler_context(), handle)
        worker = session.worker(threads, options)
        try:
            session.start(worker)
            worker.done.wait()
        except BaseException:
            worker.stop()
            session.start(worker)  # A worker that has not started would never be done.
            worker.done.wait()
            raise
        worker.done.result()

    def transaction(self, *, writer: str | None = None, number: int | None = None) -> Transaction:
        """Returns a transaction for a `with` block, which stores its changes atomically.

        Args:
            writer: A name that the program keeps across restarts. Only needed with `number`.
            number: Increases with each transaction of the writer. A transaction with the same
                number as the last one has no effect, and one with a lower number fails.
        """
        return Transaction(self, writer, number)

    def transform(
        self,
        topics: Topics,
        handler: Callable[[Record, Transaction], object],
        *,
        group: str,
        start: Place = "earliest",
        on_gap: Callable[[Gap], object] | None = None,
        processing_timeout: float = 300,
    ) -> None:
        """Stores results for each record exactly once, until Ctrl-C, `stop` or `close`.

        The handler adds its results to a transaction, which also commits the offset of the record.
        Up to 500 records share a transaction. After a failure, the handler may receive these
        records again, but its results are stored only once.

        An exception in the handler propagates from this method, which otherwise waits while the
        cluster is unavailable. `consume` describes the other arguments.
        """
        _check_blocking(handler)
        request = group_request(group, topics, start)
        options = Options("transactional", on_gap, processing_timeout=processing_timeout)
        with self._session.handling(), self._join(request, options) as consumer:
            for turn in consumer._turns(Wanted(TRANSFORM_RECORDS_MAX)):
                changes = Changes()
                for record in turn.records(TRANSFORM_RECORDS_MAX):
                    transaction = self.transaction()
                    try:
                        _call_blocking(handler, record, transaction)
                    finally:
                        changes._absorb(transaction)
                    if changes._is_full():
                        break
                if turn.returned:
                    self._session.commit_turn(changes, consumer._member, turn).result()

    def request(
        self,
        topic: str,
        value: Data,
        *,
        reply_topic: str,
        key: Data | None = None,
        headers: HeadersLike | None = None,
        timeout: float = 30,
    ) -> Record:
        """Stores a request, and returns the first reply. A service answers with `reply`.

        Args:
            topic: The topic for the request.
            value: The value of the request.
            reply_topic: An existing topic for the replies. Clients can share it.
            key: The key of the request.
            headers: Additional headers for the request.
            timeout: Seconds to wait for the reply, after the request is stored.

        Raises:
            NoReplyError: No reply arrived in time. A service may still receive the request.
            NotFoundError: A topic does not exist.
        """
        replies = self.gather(
            topic,
            value,
            reply_topic=reply_topic,
            count=1,
            key=key,
            headers=headers,
            timeout=timeout,
        )
        return first_reply(replies, topic, timeout)

    def gather(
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
        with self._session.inbox(reply_topic).result().expect(count) as pending:
            self.send(topic, value, key=key, headers=Headers(headers or ()) | pending.headers)
            pending.complete.wait(timeout)
        return pending.result()

    def reply(
        self,
        request: Record,
        value: Data,
        *,
        key: Data | None = None,
        headers: HeadersLike | None = None,
    ) -> None:
        """Stores the reply to a request.

        Raises:
            InvalidArgumentError: The record is not a request.
        """
        topic, partition, own = reply_address(request)
        self.send(topic, value, key=key, headers=Headers(headers or ()) | own, partition=partition)

    if TYPE_CHECKING:
        call: Call
    else:

        def call(self, request: Message) -> Any:
            """Makes any unary call of the gRPC API, and returns its response.

            The type of the request selects the call, for example
            `client.call(quipu.v1.topic_pb2.DeleteTopicRequest(name="orders"))`. The client retries
            a failed call when it is safe to do so.
            """
            return self._session.call(request).result()


class Producer:
    """Sends records to one topic in batches. It is thread-safe.

    The producer stores each record once, and preserves the order of records with the same key, even
    across retries. Use it in a `with` block, or call `close`, to detect failed records.
    """

    def __init__(self, client: Client, sender: Sender) -> None:
        self._client = client  # A client closes when nothing refers to it.
        self._sender = sender

    def __enter__(self) -> Producer:
        return self

    def __exit__(self, error: type[BaseException] | None, *_: object) -> None:
        self.close(exit_timeout(error))

    def send(
        self,
        value: Data | None,
        *,
        key: Data | None = None,
        headers: HeadersLike | None = None,
        partition: int | None = None,
        delay: float | None = None,
        event_time: datetime | None = None,
    ) -> Delivery:
        """Sends a record asynchronously. Blocks only while the buffer is full.

        Args:
            value: Bytes, or text to encode as UTF-8. None deletes the key in a compacted topic.
            key: Records with the same key go to the same partition, and keep their order.
            headers: Named values, for example {"traceparent": ...}, or the headers of a record.
            partition: The partition. By default it is chosen by key.
            delay: Seconds until queues deliver the record. Other readers receive it immediately.
            event_time: The time of the event that the record describes.

        Returns:
            A future with the offset of the record.

        Raises:
            ClosedError: The producer is closed.
            TypeError: The value, the key or a header is neither bytes nor text.
        """
        if type(key) is not bytes:
            key = to_bytes("key", key)
        record = encode_record(value, key, headers, delay, event_time)
        while (delivery := self._sender.try_send(record, key, partition)) is None:
            self._sender.wait_for_room().result()
        return delivery

    def flush(self, timeout: float | None = None) -> None:
        """Waits until all records sent so far are stored or have failed.

        Args:
            timeout: The maximum wait in seconds. The producer then continues to send. By default,
                only `delivery_timeout` limits the wait, or 10 seconds after `Client.stop`.

        Raises:
            DeliveryError: The wait timed out, or records have failed. Each failure is reported
                once, by `flush`, `close` or `Delivery.result`. So threads that share a producer
                should check their own deliveries.
        """
        self._sender.flush(timeout).result().check()

    def close(self, timeout: float | None = None) -> None:
        """Like `flush`, but stops accepting records, and gives up those that miss the timeout.

        A `with` block that ends with Ctrl-C, an exit or a cancellation allows 10 seconds.
        """
        self._sender.flush(timeout, closes=True).result().check()


class _Loops:
    """Starts an iterator for each loop. Resuming a shared one would commit a failed batch."""

    def __init__(self, start: Callable[[], Iterator[list[Record]]]) -> None:
        self._start = start

    def __iter__(self) -> Iterator[list[Record]]:
        return self._start()


class Consumer:
    """A member of a consumer group. Other threads may call `stop` and `commit`.

    By default, asking for the next record marks the previous one as processed, and the consumer
    commits it within 100 ms. So each record is processed at least once. If a loop ends with `break`
    or an exception, its last record is not processed, and the next loop receives it again. With
    `auto_commit=False`, the next loop receives all uncommitted records again.

    The consumer closes at the end of its `with` block, or without one, at the end of its loop. It
    waits while the cluster is unavailable.
    """

    def __init__(self, client: Client, member: Member) -> None:
        self._member = member
        self._client = client  # A client closes when nothing refers to it.
        self._is_in_block = False

    def __enter__(self) -> Consumer:
        self._is_in_block = True
        return self

    def __exit__(self, error: type[BaseException] | None, *_: object) -> None:
        self.close(exit_timeout(error))

    def __del__(self) -> None:
        self._member.leave()

    def __iter__(self) -> Iterator[Record]:
        return self._iterate(Wanted(), Turn.records)

    def batches(
        self, max_records: int = 500, max_wait: float = 0, *, idle_timeout: float | None = None
    ) -> Iterable[list[Record]]:
        """Iterates over lists of records. Asking for the next list commits the previous one.

        A list can mix partitions. The records of each partition are in order.

        Args:
            max_records: The maximum length of a list. A list is also complete at about 32 MiB.
            max_wait: How long, in seconds, an incomplete list waits for more records.
            idle_timeout: Seconds without a record after which the loop receives an empty list, so
                that it can do other work, or end. By default, a list is never empty.
        """
        wanted = Wanted(max_records, max_wait, idle_timeout)
        return _Loops(lambda: self._iterate(wanted, lambda turn: turn.batches(max_records)))

    def commit(self, record: Record | None = None) -> bool:
        """Commits records, and waits for the confirmation. Requires `auto_commit=False`.

        Args:
            record: Commit this record and *all earlier records of its partition*. By default, all
                records that the consumer has returned, including the current one.

        Returns:
            False if records may be redelivered, because their partition has moved or the cluster
            has not responded. The consumer logs a warning, and can continue.
        """
        return self._member.commit(record).result()

    def stop(self) -> None:
        """Ends the loop after the current record, which is committed. Safe in a signal handler."""
        self._member.stop()

    def close(self, timeout: float | None = None) -> None:
        """Waits for the last commits, and leaves the group. Other members take over immediately.

        Args:
            timeout: Seconds after which the consumer gives up, and logs a warning. By default the
                client's timeout, or 10 seconds after `Client.stop`.
        """
        check_timeout(timeout)
        self._member.leave(timeout).wait()

    def _iterate[T](self, wanted: Wanted, items: Callable[[Turn], Iterator[T]]) -> Iterator[T]:
        """Returns an iterator that begins a new loop after it has raised an exception.

        A single generator would seem to have stopped, for example after a timeout of gevent.
        """
        has_stopped = False

        def loop() -> Iterator[T]:
            nonlocal has_stopped
            try:
                for turn in self._turns(wanted):
                    yield from items(turn)
                has_stopped = True
            finally:
                self._end_loop()

        return chain.from_iterable(iter(lambda: None if has_stopped else loop(), None))

    def _turns(self, wanted: Wanted) -> Iterator[Turn]:
        """Iterates over the turns with records, and runs the callbacks of the others."""
        turn = None
        while turn := self._member.next_turn(turn, wanted).result():
            if turn.callback:
                turn.finish_callback(_call_blocking(turn.callback))
            else:
                yield turn

    def _end_loop(self) -> None:
        if not self._is_in_block:
            left = self._member.leave()
            # The garbage collector can end a loop in any thread, also in the event thread.
            if threading.current_thread().name != EVENT_THREAD:
                left.wait(STOP_TIMEOUT)


class Reader:
    """An iterator over records, without a group. The records of each partition are in order.

    A reader that began at a position raises `StalePositionError` if the topic cannot continue it.
    Other readers raise `NotFoundError` if records were deleted before they were read. A reader with
    an end raises `UnavailableError` after the client's timeout. A reader without an end waits while
    the cluster is unavailable. Any error is final.
    """

    def __init__(self, client: Client, pages: Pages) -> None:
        self._pages = pages
        self._client = client  # A client closes when nothing refers to it.

    def __enter__(self) -> Reader:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __del__(self) -> None:
        self.close()

    @property
    def position(self) -> Position:
        """The position after the returned records, for `start` or `unchanged_since`.

        Inside the loop, it includes the current record, so read it after you have applied that
        record. Other threads must not read it while the loop runs.
        """
        return self._pages.position(
            lambda it: it is not threading.current_thread() and it.is_alive()
        )

    def __iter__(self) -> Reader:
        return self

    def __next__(self) -> Record:
        while (record := self._pages.take()) is None:
            self._turn_page()
        return record

    def batches(self) -> Iterator[Batch]:
        """Returns the records as they arrive, with the moments at which a projection should commit.

        Every record is in a batch that has caught up, or is followed by one once the backlog ends.
        """
        self._pages.was_caught_up = False
        return iter(self._next_batch, None)

    def _next_batch(self) -> Batch:
        while (batch := self._pages.take_batch()) is None:
            self._turn_page()
        return batch

    def _turn_page(self) -> None:
        if not self._pages.enter(self._pages.next_page().result(), threading.current_thread()):
            raise StopIteration

    def close(self) -> None:
        """Ends the iteration. May be called from another thread."""
        self._pages.cursor.stop()


class Transaction(Changes):
    """Stores its changes at the end of a `with` block, unless the block raises an exception.

    The end of the block raises `ConflictError` if a job is lost or the number is too low, and
    `OutcomeUnknownError` if the cluster has not confirmed the changes within the client's timeout.
    """

    def __init__(self, client: Client, writer: str | None, number: int | None) -> None:
        super().__init__(writer, number)
        self._client = client

    def __enter__(self) -> Transaction:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            self._client._session.commit(self).result()
        else:
            self._end()


def first_reply(replies: list[Record], topic: str, timeout: float) -> Record:
    """Returns the reply to a request, or raises `NoReplyError`."""
    if not replies:
        raise NoReplyError(f"no service has replied to a request in {topic} within {timeout} s")
    return replies[0]


def _check_blocking(handler: object) -> None:
    if not callable(handler) or inspect.iscoroutinefunction(handler):
        raise TypeError("the handler must be a plain function: for `async def`, use quipu.aio")


def _call_blocking(handler: Callable[..., object], *arguments: object) -> object:
    # Otherwise, the record would count as processed although the code of the handler never ran.
    result = handler(*arguments)
    if result is None:
        return None
    if inspect.isawaitable(result) or inspect.isasyncgen(result):
        raise TypeError("the handler has returned an awaitable: use quipu.aio")
    if inspect.isgenerator(result):
        raise TypeError("the handler must not yield: send its results with a transaction")
    return result
