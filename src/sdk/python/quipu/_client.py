"""The blocking API."""

from __future__ import annotations

import inspect
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import datetime
from typing import Any

from google.protobuf.message import Message

from ._connection import Connection, File, Token
from ._errors import ConflictError, NoReplyError
from ._member import Member, OnRevoke, Options, check_batch
from ._pool import Pool
from ._producer import Compression, Delivery, Sender
from ._reader import Cursor
from ._records import Data, Gap, Headers, Job, Position, ReadPosition, Record, Start, new_record
from ._requests import reply_address
from ._session import BUFFER_BYTES, Session, Topics, group_request, queue_request, warn_of_gap
from ._transaction import Changes, next_transform_size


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
            or the function invoked, for each call. By default QUIPU_TOKEN.
        client_cert: A PEM file with a certificate to log in with. By default QUIPU_CLIENT_CERT.
        client_key: A PEM file with the key of that certificate. By default QUIPU_CLIENT_KEY.
        timeout: How long, in seconds, to retry a call while the cluster is unavailable.

    Raises:
        InvalidArgumentError: An address is invalid, or a file cannot be read.
        PermissionDeniedError: The cluster does not accept the token.
        UnavailableError: No node has answered within 10 seconds.
    """
    return Client(Session(Connection(servers, ca, token, client_cert, client_key, timeout)))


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

    def __exit__(self, *_: object) -> None:
        self.close()

    def stop(self) -> None:
        """Ends `consume`, `follow`, `work` and `transform` after their current records.

        The method does not wait, so a handler or a signal handler can call it. Producers and
        replays continue, because a handler may need them to finish its record.
        """
        self._session.stop()

    def close(self) -> None:
        """Waits for running handlers, closes all producers and consumers, and disconnects.

        Ctrl-C during the wait abandons unsent records. In a handler, this method is like `stop`.

        Raises:
            QuipuError: Records of a producer have failed: see `Producer.flush`.
        """
        self._session.close()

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
        self._session.create_topic(name, partitions, replicas, config, exist_ok)

    def create_group(
        self,
        name: str,
        topics: Topics,
        *,
        start: Start = "earliest",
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
        request = group_request(name, topics, start)
        request.filter = filter
        request.session_timeout_ms = int(session_timeout * 1000)
        self._session.create_group(request, exist_ok)

    def create_queue(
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
        self._session.create_group(request, exist_ok)

    def send(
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
        """Stores one record exactly once, waits for acknowledgement, and returns its position.

        `Producer.send` describes the arguments. For many records, a `producer` is much faster.

        With `unchanged_since`, the `position` of a reader, the record is stored only if no record
        with its key follows that position. Without a key, no record at all may follow it.

        Raises:
            ConditionFailedError: Such a record exists, or the node cannot rule that out.
            NotFoundError: The topic or the partition does not exist.
        """
        if unchanged_since is not None:
            record = new_record(value, key, headers, delay, event_time)
            return self._session.conditional.send(topic, record, partition, unchanged_since)
        producer = Producer(self._session, self._session.shared_sender(topic))
        delivery = producer.send(
            value, key=key, headers=headers, partition=partition, delay=delay, event_time=event_time
        )
        return delivery.result()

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
            compression: "zstd" or None. Compression needs the package `zstandard`.
            buffer_bytes: The capacity of the send buffer. When it is full, `send` blocks.
            delivery_timeout: Seconds until the producer gives up on a record, at most 240.

        Raises:
            NotFoundError: The topic does not exist.
        """
        sender = self._session.sender(topic, compression, buffer_bytes, delivery_timeout)
        return Producer(self._session, sender)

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
    ) -> Consumer:
        """Joins a consumer group, whose members share the partitions. Iterate over the result.

        Args:
            topics: The topic or topics that this member reads. New ones are added to the group.
            group: The name of the group. It is created if it does not exist.
            start: The first record of each topic that is new to the group.
            auto_commit: If False, only `Consumer.commit` commits records.
            on_revoke: Called with partitions before they move to another member, and after `stop`.
                It runs in the thread of the loop, and should finish and commit pending records.
            processing_timeout: Time limit in seconds for one record or batch. If it is exceeded,
                other members take over the partitions, and process the records again.
            on_gap: Called if records were deleted before the group read them. By default, the
                consumer logs a warning.

        Raises:
            ConflictError: The group is a queue.
            NotFoundError: A topic does not exist.
        """
        options = Options(
            "auto" if auto_commit else "manual", on_gap, on_revoke, processing_timeout
        )
        return Consumer(self._session.member(topics, group, start, options))

    def replay(
        self,
        topic: str,
        *,
        start: Start | Mapping[int, int] = "earliest",
        end: Start = "latest",
        partitions: Iterable[int] | None = None,
        key: Data | None = None,
    ) -> Reader:
        """Reads stored records without a group. Iterate over the result.

        Args:
            topic: The name of the topic.
            start: The first record: "earliest", an offset, a time, or an age. A dict gives an
                offset for each partition, and omitted partitions begin at "earliest".
            end: The end, exclusive. "latest" includes all records that were stored before the call.
            partitions: The partitions to read. By default all.
            key: Read only the records with this key. The node still scans all records.

        Raises:
            NotFoundError: The topic, a partition or the start offset does not exist.
        """
        return Reader(Cursor(self._session.connection, topic, start, end, partitions, key))

    def follow(
        self,
        topic: str,
        *,
        start: Start | Mapping[int, int] = "latest",
        partitions: Iterable[int] | None = None,
        key: Data | None = None,
    ) -> Reader:
        """Like `replay`, but waits for new records. By default, it starts at the current end."""
        return Reader(
            self._session.until_stop(
                Cursor(self._session.connection, topic, start, None, partitions, key)
            )
        )

    def work(
        self,
        queue: str,
        handler: Callable[[Job], object],
        *,
        concurrency: int = 1,
        lease: float = 30,
    ) -> None:
        """Calls a function for each job of a queue, until Ctrl-C, `stop` or `close`.

        If the handler returns, the job is finished. If it raises an exception, the job is
        redelivered after a backoff: see also `Reject` and `Retry`. The worker waits while the
        cluster is unavailable. When it stops, it first lets the running handlers finish.

        Args:
            queue: The name of the queue: see `create_queue`.
            handler: The function. It runs in other threads.
            concurrency: The number of concurrent jobs, at most 1,000.
            lease: Seconds until the jobs of a crashed worker are redelivered. The worker extends
                the lease for as long as the handler runs.

        Raises:
            ConflictError: The name is that of a consumer group.
            NotFoundError: The queue does not exist.
        """
        _check_blocking(handler)
        worker = self._session.worker(queue, concurrency, lease)
        handlers = Pool("quipu-handler", concurrency, idle=None, daemon=True)

        def handle(job: Job) -> None:
            with self._session.handling():
                _call_blocking(handler, job)

        worker.start(lambda job: handlers.submit(lambda: handle(job)))
        try:
            worker.monitor.wait(worker.is_done)
        finally:
            worker.stop()
            handlers.close()
            self._session.connection.wait(worker.monitor, worker.is_done)
        worker.check()

    def transaction(self, *, writer: str | None = None, number: int | None = None) -> Transaction:
        """Returns a transaction for a `with` block, which stores its changes atomically.

        Args:
            writer: A name that the program keeps across restarts. Only needed with `number`.
            number: Increases with each transaction of the writer. A transaction with the same
                number as the last one has no effect, and one with a lower number fails.
        """
        return Transaction(self._session, writer, number)

    def transform(
        self,
        topics: Topics,
        handler: Callable[[Record, Transaction], object],
        *,
        group: str,
        start: Start = "earliest",
        on_gap: Callable[[Gap], object] = warn_of_gap,
    ) -> None:
        """Stores results for each record exactly once, until Ctrl-C, `stop` or `close`.

        The handler adds its results to a transaction, which also commits the offset of the record.
        Up to 500 records share a transaction. After a failure, the handler may receive these
        records again, but its results are stored only once.

        An exception in the handler propagates from this method, which otherwise waits while the
        cluster is unavailable. `consume` describes the other arguments.
        """
        _check_blocking(handler)
        member = self._session.member(topics, group, start, Options("transactional", on_gap))
        with self._session.handling(), Consumer(member) as consumer:
            size = 1
            while records := consumer._take(size, None):
                transaction = self.transaction()
                began = time.monotonic()
                for count, record in enumerate(records, 1):
                    _call_blocking(handler, record, transaction)
                    is_stopped = not member.is_running()
                    if is_stopped or record is records[-1] or transaction._is_full():
                        size = next_transform_size(count, time.monotonic() - began)
                        if not self._session.commit_with_offsets(transaction, member, record):
                            break
                        if is_stopped:
                            return  # Asking for more would commit the rest of `records`.
                        transaction = self.transaction()

    def request(
        self,
        topic: str,
        value: Data,
        *,
        reply_topic: str,
        key: Data | None = None,
        headers: Headers | None = None,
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
        headers: Headers | None = None,
        timeout: float = 30,
    ) -> list[Record]:
        """Like `request`, but waits for `count` replies. Returns fewer on timeout."""
        inbox = self._session.inbox(reply_topic)
        with inbox.expect(count) as pending:
            self.send(topic, value, key=key, headers={**(headers or {}), **pending.headers})
            inbox.monitor.wait(pending.is_complete, timeout)
        return pending.replies

    def reply(
        self,
        request: Record,
        value: Data,
        *,
        key: Data | None = None,
        headers: Headers | None = None,
    ) -> None:
        """Stores the reply to a request.

        Raises:
            InvalidArgumentError: The record is not a request.
        """
        topic, partition, own = reply_address(request)
        self.send(topic, value, key=key, headers={**(headers or {}), **own}, partition=partition)

    def call(self, request: Message) -> Any:
        """Makes any unary call of the gRPC API, and returns its response.

        The type of the request selects the call, for example
        `client.call(quipu.v1.topic_pb2.DeleteTopicRequest(name="orders"))`. The client retries a
        failed call when it is safe to do so.
        """
        return self._session.connection.call(request)


class Producer:
    """Sends records to one topic in batches. It is thread-safe.

    The producer stores each record once, and preserves the order of records with the same key, even
    across retries. Use it in a `with` block, or call `close`, to detect failed records.
    """

    def __init__(self, session: Session, sender: Sender) -> None:
        self._session = session
        self._sender = sender

    def __enter__(self) -> Producer:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def send(
        self,
        value: Data | None,
        *,
        key: Data | None = None,
        headers: Headers | None = None,
        partition: int | None = None,
        delay: float | None = None,
        event_time: datetime | None = None,
    ) -> Delivery:
        """Sends a record asynchronously. Blocks only while the buffer is full.

        Args:
            value: Bytes, or text to encode as UTF-8. None deletes the key in a compacted topic.
            key: Records with the same key go to the same partition, and keep their order.
            headers: Named values, for example {"traceparent": ...}.
            partition: The partition. By default it is chosen by key.
            delay: Seconds until queues deliver the record. Other readers receive it immediately.
            event_time: The time of the event that the record describes.

        Returns:
            A future with the position of the record.

        Raises:
            ClosedError: The producer is closed.
            TypeError: The value, the key or a header is neither bytes nor text.
        """
        sender = self._sender
        record = new_record(value, key, headers, delay, event_time)
        delivery = sender.try_send(record, partition)
        while delivery is None:
            delivery = sender.monitor.wait(lambda: sender.try_send(record, partition))
        return delivery

    def flush(self) -> None:
        """Waits until all records sent so far are stored or have failed.

        Raises:
            QuipuError: A record of the producer has failed, and its `Delivery.result` has not
                raised the error. All later calls raise it, too, so threads that share the producer
                cannot miss a failure. To continue without that record, create another producer.
        """
        self._sender.monitor.wait(self._sender.begin_flush(closes=False))
        self._sender.end_flush()

    def close(self) -> None:
        """Like `flush`, but also stops accepting records."""
        self._session.close_sender(self._sender)


class _Batches:
    """Starts a generator for each loop. Resuming a shared one would commit a failed batch."""

    def __init__(self, start: Callable[[], Iterator[list[Record]]]) -> None:
        self._start = start

    def __iter__(self) -> Iterator[list[Record]]:
        return self._start()


class Consumer:
    """A member of a consumer group. Other threads may call `stop` and `commit`.

    By default, asking for the next record commits the previous one, so each record is processed at
    least once. If the loop ends with `break` or an exception, its last record is not committed, and
    the consumer closes. The consumer waits while the cluster is unavailable.
    """

    def __init__(self, member: Member) -> None:
        self._member = member
        self._has_loop = False

    def __enter__(self) -> Consumer:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Iterator[Record]:
        self._begin_loop()
        try:
            while records := self._take(1, None):
                yield records[0]
        finally:
            self.close()

    def batches(self, max_records: int = 500, max_wait: float = 0) -> Iterable[list[Record]]:
        """Iterates over lists of records. Asking for the next list commits the previous one.

        A list is never empty, and can mix partitions. The records of each partition are in order.

        Args:
            max_records: The maximum length of a list. A list is also complete at about 32 MiB.
            max_wait: How long, in seconds, an incomplete list waits for more records.
        """
        check_batch(max_records, max_wait)
        return _Batches(lambda: self._batches(max_records, max_wait))

    def _batches(self, max_records: int, max_wait: float) -> Iterator[list[Record]]:
        self._begin_loop()
        try:
            while records := self._take(max_records, None, max_wait):
                yield records
        finally:
            self.close()

    def poll(self, timeout: float) -> Record | None:
        """Like one step of the loop, but returns None after `timeout` seconds or `stop`."""
        self._member.check_open()
        records = self._take(1, timeout)
        return records[0] if records else None

    def commit(self, record: Record | None = None) -> bool:
        """Commits records, and waits for the confirmation. Requires `auto_commit=False`.

        Args:
            record: Commit this record and *all earlier records of its partition*. By default, all
                records that the consumer has returned, including the current one.

        Returns:
            False if records may be redelivered, because their partition has moved or the cluster
            has not responded. The consumer logs a warning, and can continue.
        """
        return self._member.begin_commit(record)()

    @property
    def is_running(self) -> bool:
        """False after `stop` or `close`. A loop with `poll` ends on this condition.

        With automatic commits, it stays True for the one `poll` that commits the current record.
        """
        return self._member.needs_poll()

    def stop(self) -> None:
        """Ends the loop after the current record, which is committed. Safe in a signal handler."""
        self._member.stop()

    def close(self) -> None:
        """Waits for the last commits, and leaves the group. Other members take over immediately."""
        self._member.close()

    def __del__(self) -> None:
        self._member.leave()

    def _begin_loop(self) -> None:
        # The first loop may run in another thread, or a traceback may keep its generator alive.
        with self._member.monitor.lock:
            self._member.check_open()
            if self._has_loop:
                raise ConflictError(
                    "a second loop would commit the unfinished records of the first one: "
                    "call consume for each thread and each retry"
                )
            self._has_loop = True

    def _take(self, count: int, timeout: float | None, max_wait: float = 0) -> list[Record]:
        member = self._member
        while True:
            with member.monitor.lock:
                taken = member.take(count, max_wait) or member.monitor.wait(
                    lambda: member.take(count, max_wait),
                    timeout,
                    lambda: member.next_poll(max_wait),
                )
            if isinstance(taken, list):
                return taken
            if not callable(taken):
                return []
            _call_blocking(taken)


class Reader:
    """An iterator over records, without a group. The records of each partition are in order.

    Iteration raises `NotFoundError` if records were deleted before they were read. A reader with
    an end raises `UnavailableError` after the client's timeout. A reader without an end waits
    while the cluster is unavailable.
    """

    def __init__(self, cursor: Cursor) -> None:
        self._cursor = cursor

    def __enter__(self) -> Reader:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def position(self) -> ReadPosition:
        """A snapshot of the offsets after the finished records, for `start` or `unchanged_since`.

        A record is finished when the loop asks for the next one. Other threads may read this.
        """
        return self._cursor.position()

    def __iter__(self) -> Reader:
        return self

    def __next__(self) -> Record:
        record = self._cursor.take() or self._cursor.read()
        if record is None:
            raise StopIteration
        return record

    def close(self) -> None:
        """Ends the iteration. May be called from another thread."""
        self._cursor.close()

    def __del__(self) -> None:
        self._cursor.close()


class Transaction(Changes):
    """Stores its changes at the end of a `with` block, unless the block raises an exception.

    The end of the block raises `ConflictError` if a job is lost or the number is too low, and
    `OutcomeUnknownError` if the cluster has not confirmed the changes within the client's timeout.
    """

    def __init__(self, session: Session, writer: str | None, number: int | None) -> None:
        super().__init__(writer, number)
        self._session = session

    def __enter__(self) -> Transaction:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            self._session.commit(self)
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


def _call_blocking(handler: Callable[..., object], *arguments: object) -> None:
    # Otherwise, the record would count as processed although the code of the handler never ran.
    result = handler(*arguments)
    if inspect.isawaitable(result) or inspect.isasyncgen(result):
        raise TypeError("the handler has returned an awaitable: use quipu.aio")
    if inspect.isgenerator(result):
        raise TypeError("the handler must not yield: send its results with a transaction")
