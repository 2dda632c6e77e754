"""The blocking API."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import datetime
from typing import Any

from google.protobuf.message import Message

from ._connection import Connection, File, Token
from ._errors import NoReplyError
from ._member import Member, check_max_records
from ._pool import Pool
from ._producer import Compression, Delivery, Sender
from ._reader import Cursor
from ._records import Data, Gap, Headers, Job, Position, Record, Start, new_record
from ._requests import reply_address
from ._session import BUFFER_BYTES, Session, Topics, group_request, queue_request, warn_of_gap
from ._transaction import Changes


def connect(
    servers: str | Iterable[str] | None = None,
    *,
    ca: File | None = None,
    token: Token | None = None,
    client_cert: File | None = None,
    client_key: File | None = None,
    timeout: float = 30,
) -> Client:
    """Connects to a cluster. The defaults are the variables that the `quipu` command reads.

    Args:
        servers: The addresses of some nodes, as a list or separated by commas. By default
            QUIPU_SERVER, or "127.0.0.1:7401". The client uses only these addresses.
        ca: The file `ca.crt` of the cluster, or "system" for public authorities. By default
            QUIPU_CA. The client uses TLS if it has this, a token or a certificate.
        token: A token, a file with a token, or a function that returns a token. The file and the
            function are asked for each call. By default QUIPU_TOKEN.
        client_cert: A PEM file with a certificate to log in with. By default QUIPU_CLIENT_CERT.
        client_key: A PEM file with the key of that certificate. By default QUIPU_CLIENT_KEY.
        timeout: The time in seconds for which a call is repeated while the cluster is unavailable.

    Raises:
        InvalidArgumentError: An address is invalid, or a file cannot be read.
        PermissionDeniedError: The cluster does not accept the token.
        UnavailableError: No node has answered within 10 seconds.
    """
    return Client(Session(Connection(servers, ca, token, client_cert, client_key, timeout)))


class Client:
    """A connection to a cluster. Threads can share it, but a process that forks cannot.

    Besides the errors that it names, each method can raise `InvalidArgumentError`,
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
        """Ends `work`, `transform` and the loops of consumers after their present records.

        The method does not wait, so a handler or a signal handler can call it. Producers continue.
        """
        self._session.stop()

    def close(self) -> None:
        """Waits for running handlers, closes all producers and consumers, and disconnects.

        Ctrl-C during the wait gives up unsent records. In a handler, this method is like `stop`.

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
            partitions: The number of partitions. By default that of the node, usually 1.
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
        """Creates a consumer group. `consume` does that, too, with the default settings.

        Args:
            name: 1 to 249 of the characters A-Z a-z 0-9 . _ -
            topics: The topic or topics that the group reads. `*` matches any text.
            start: The first record: "earliest", "latest", an offset, a time, or an age.
            filter: A condition for the records of the group, for example "region = 'eu'".
            session_timeout: The seconds after which a frozen member loses its partitions.
            exist_ok: Accept an existing group with the same topics. It keeps its settings.

        Raises:
            AlreadyExistsError: The group exists.
            ConflictError: The existing group is a queue, or reads other topics.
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
        """Creates a queue, which gives each record of its topics to one worker: see `work`.

        Args:
            name: 1 to 249 of the characters A-Z a-z 0-9 . _ -
            topics: The topic or topics that the queue reads, the most urgent one first.
            start: The first record: "earliest", "latest", an offset, a time, or an age.
            keyed: Deliver the records of each key one after the other, in their order.
            max_attempts: The number of failures after which a job is a dead letter. By default 20.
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
    ) -> Position:
        """Stores one record exactly once, waits for that, and returns the record's position.

        `Producer.send` describes the arguments. For many records, a `producer` is much faster.

        Raises:
            NotFoundError: The topic or the partition does not exist.
        """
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
            buffer_bytes: The size of the records that may wait. Above it, `send` blocks.
            delivery_timeout: The seconds after which the producer gives up a record, at most 240.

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
        processing_timeout: float = 300,
        on_gap: Callable[[Gap], object] = warn_of_gap,
    ) -> Consumer:
        """Joins a consumer group, whose members share the partitions. Iterate over the result.

        Args:
            topics: The topic or topics that the group reads.
            group: The name of the group. It is created if it does not exist.
            start: The first record of a new group. An existing group continues where it was.
            processing_timeout: The seconds that one record may take. After them, other members
                get the partitions, and process the record again.
            on_gap: Called if records were deleted before the group read them. By default, the
                consumer logs a warning.

        Raises:
            ConflictError: The group is a queue, or reads other topics.
            NotFoundError: A topic does not exist.
        """
        member = self._session.member(topics, group, start, processing_timeout, resumes=True)
        return Consumer(member, on_gap)

    def replay(
        self,
        topic: str,
        *,
        start: Start | Mapping[int, int] = "earliest",
        end: Start = "latest",
        partitions: Iterable[int] | None = None,
    ) -> Reader:
        """Reads stored records without a group. Iterate over the result.

        Args:
            topic: The name of the topic.
            start: The first record: "earliest", an offset, a time, or an age. A dict has an offset
                for each partition, and partitions that it lacks begin at "earliest".
            end: The end, exclusive. "latest" includes all records that were stored before the call.
            partitions: The partitions to read. By default all.

        Raises:
            NotFoundError: The topic, a partition or the start offset does not exist.
        """
        return Reader(Cursor(self._session.connection, topic, start, end, partitions))

    def follow(
        self,
        topic: str,
        *,
        start: Start | Mapping[int, int] = "latest",
        partitions: Iterable[int] | None = None,
    ) -> Reader:
        """Like `replay`, but without an end. By default, it returns the records after this call."""
        return Reader(Cursor(self._session.connection, topic, start, None, partitions))

    def work(
        self,
        queue: str,
        handler: Callable[[Job], object],
        *,
        concurrency: int = 1,
        lease: float = 30,
    ) -> None:
        """Calls a function for each job of a queue, until Ctrl-C, `stop` or `close`.

        If the handler returns, the job is finished. If it raises an exception, the job comes again
        after a backoff: see also `Reject` and `Retry`. The worker waits while the cluster is
        unavailable. When it stops, it first lets the running handlers finish.

        Args:
            queue: The name of the queue: see `create_queue`.
            handler: The function. It runs in other threads.
            concurrency: The number of jobs at a time, at most 1,000.
            lease: The seconds after which the jobs of a crashed worker come again. The worker
                extends the lease for as long as the handler runs.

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
        """Returns a transaction for a `with` block, which stores all of its changes or none.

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
        Up to 500 records share a transaction. After a failure, the handler can get these records
        again, but its results are stored only once.

        An exception of the handler ends this method, which otherwise waits while the cluster is
        unavailable. `consume` describes the other arguments.
        """
        _check_blocking(handler)
        member = self._session.member(topics, group, start, 300, resumes=False)
        with self._session.handling(), Consumer(member, on_gap) as consumer:
            for records in consumer.batches():
                transaction = self.transaction()
                for record in records:
                    _call_blocking(handler, record, transaction)
                    if record is records[-1] or transaction._is_full():
                        if not self._session.commit_with_offsets(transaction, member, record):
                            break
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
            headers: Further headers of the request.
            timeout: The seconds to wait for the reply, after the request is stored.

        Raises:
            NoReplyError: No reply has come in time. A service can still get the request.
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
        """Like `request`, but waits for `count` replies. Returns fewer if the time is over."""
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
            InvalidArgumentError: The record is no request.
        """
        topic, partition, own = reply_address(request)
        self.send(topic, value, key=key, headers={**(headers or {}), **own}, partition=partition)

    def call(self, request: Message) -> Any:
        """Makes any unary call of the gRPC API, and returns its response.

        The type of the request selects the call, for example
        `client.call(quipu.v1.topic_pb2.DeleteTopicRequest(name="orders"))`. The client repeats the
        call after a failure, if that is safe.
        """
        return self._session.connection.call(request)


class Producer:
    """Sends records to one topic in batches. Threads can share it.

    The producer stores each record once, and the records of a key in their order, also if it has
    to repeat a batch. Use it in a `with` block, or call `close`, to learn of failed records.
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
        """Begins to send a record. Blocks only while the buffer is full.

        Args:
            value: Bytes, or text for UTF-8. None deletes the key in a compacted topic.
            key: Records with the same key go to the same partition, and keep their order.
            headers: Named values, for example {"traceparent": ...}.
            partition: The partition. By default the key decides.
            delay: The seconds after which queues deliver the record. Other readers get it at once.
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
        """Waits until all records that were sent so far are stored or have failed.

        Raises:
            QuipuError: A record of the producer has failed, and its `Delivery.result` has not
                raised the error. All later calls raise it, too, so threads that share the producer
                cannot miss a failure. To continue without that record, create another producer.
        """
        self._sender.monitor.wait(self._sender.begin_flush(closes=False))
        self._sender.end_flush()

    def close(self) -> None:
        """Like `flush`, and accepts no further records."""
        self._session.close_sender(self._sender)


class Consumer:
    """A member of a consumer group. Only `stop` may be called from other threads.

    Asking for the next record commits the previous one, so each record is processed at least once.
    If the loop ends with `break` or an exception, its last record is not committed, and the
    consumer closes. The consumer waits while the cluster is unavailable.
    """

    def __init__(self, member: Member, on_gap: Callable[[Gap], object]) -> None:
        self._member = member
        self._on_gap = on_gap

    def __enter__(self) -> Consumer:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Iterator[Record]:
        self._member.check_open()
        try:
            while records := self._take(1, None):
                yield records[0]
        finally:
            self.close()

    def batches(self, max_records: int = 500) -> Iterator[list[Record]]:
        """Iterates over lists of records from one partition, and commits each list as a whole."""
        check_max_records(max_records)
        self._member.check_open()
        try:
            while records := self._take(max_records, None):
                yield records
        finally:
            self.close()

    def poll(self, timeout: float) -> Record | None:
        """Commits the last record, and returns the next one, or None after `timeout` seconds."""
        self._member.check_open()
        records = self._take(1, timeout)
        return records[0] if records else None

    def stop(self) -> None:
        """Ends the loop after the present record, which is committed. Safe in a signal handler."""
        self._member.stop()

    def close(self) -> None:
        """Waits for the last commits, and leaves the group. Other members take over at once."""
        self._member.close()

    def _take(self, count: int, timeout: float | None) -> list[Record]:
        member = self._member
        while True:
            with member.monitor.lock:
                taken = member.take(count) or member.monitor.wait(
                    lambda: member.take(count), timeout
                )
            if isinstance(taken, list):
                return taken
            if not isinstance(taken, Gap):
                return []
            self._on_gap(taken)


class Reader:
    """An iterator over records, without a group. The records of each partition are in order.

    Iteration raises `NotFoundError` if records were deleted before they were read. A reader with
    an end raises `UnavailableError` after the client's timeout. A reader without an end waits
    while the cluster is unavailable.
    """

    def __init__(self, cursor: Cursor) -> None:
        self._cursor = cursor
        self._records: Iterator[Record] = iter(())

    def __enter__(self) -> Reader:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Reader:
        return self

    def __next__(self) -> Record:
        record = next(self._records, None)
        if record is None or self._cursor.is_closed:
            self._records = iter(self._cursor.read())
            return next(self._records)
        return record

    def close(self) -> None:
        """Ends the iteration, also from another thread."""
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
