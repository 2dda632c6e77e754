"""The parts of a client that the blocking API and the API for asyncio share. All calls block."""

from __future__ import annotations

import contextlib
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextvars import ContextVar

from ._conditional import ConditionalSender
from ._connection import Connection, log
from ._errors import (
    AlreadyExistsError,
    ConflictError,
    InvalidArgumentError,
    NotFoundError,
    OutcomeUnknownError,
    PermissionDeniedError,
    QuipuError,
)
from ._member import Member, Options
from ._producer import Compression, Sender, partition_count
from ._reader import Cursor
from ._records import Gap, Record, Start, offset_spec
from ._requests import Inbox
from ._transaction import Changes, Writers
from ._worker import Worker
from .v1.cluster_pb2 import GetTopologyRequest
from .v1.group_pb2 import (
    GROUP_MODE_KEYED_QUEUE,
    GROUP_MODE_QUEUE,
    CreateGroupRequest,
    DescribeGroupRequest,
    Group,
)
from .v1.topic_pb2 import CreateTopicRequest

Topics = str | Iterable[str]

BUFFER_BYTES = 32 << 20
_CONNECT_TIMEOUT = 10.0
_QUEUES = (GROUP_MODE_QUEUE, GROUP_MODE_KEYED_QUEUE)
# The reasons with which a transaction fails if the partition of its offset has moved or is gone.
_LOST = ("ILLEGAL_GENERATION", "PARTITION_NOT_ASSIGNED", "UNKNOWN_TOPIC_ID")
# The session whose `work` or `transform` runs the present code.
_handling: ContextVar[Session | None] = ContextVar("quipu_handling", default=None)


class Session:
    """A connection, with the producers, consumers and workers that use it."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self.conditional = ConditionalSender(connection)
        self._writers = Writers(connection)
        # The lock is reentrant, so that a signal handler can call `stop`.
        self._lock = threading.RLock()
        self._senders: set[Sender] = set()
        self._members: weakref.WeakSet[Member] = weakref.WeakSet()
        self._workers: weakref.WeakSet[Worker] = weakref.WeakSet()
        self._followers: weakref.WeakSet[Cursor] = weakref.WeakSet()
        self._shared_senders: dict[str, Sender] = {}
        self._inboxes: dict[str, Inbox] = {}
        self._is_stopped = False
        try:
            timeout = min(connection.timeout, _CONNECT_TIMEOUT)
            topology = connection.call(GetTopologyRequest(), timeout=timeout, what="connecting")
        except BaseException:
            connection.close()
            raise
        _repeat(self._refresh_counts, 1, connection.closed)
        if len(topology.nodes) > connection.configured_count:
            _repeat(connection.discover_nodes, 60, connection.closed)

    def _refresh_counts(self) -> None:
        """Lets all producers learn of new partitions.

        An idle producer needs that, too, because `send` places a record without asking a node.
        """
        with self._lock:
            senders = list(self._senders)
        for sender in senders:
            sender.refresh_count()

    def stop(self) -> None:
        """Ends the loops of all workers, consumers and followers after their present records."""
        with self._lock:
            self._is_stopped = True
            loops: list[Worker | Member] = [*self._workers, *self._members]
            followers = list(self._followers)
        for loop in loops:
            loop.stop()
        for cursor in followers:
            # A signal handler may have interrupted the reader while it holds a lock of gRPC.
            cursor.is_closed = True
            threading.Thread(target=cursor.close, name="quipu-stop", daemon=True).start()

    def until_stop(self, cursor: Cursor) -> Cursor:
        """Lets `stop` close a cursor."""
        with self._lock:
            self._followers.add(cursor)
            if self._is_stopped:
                cursor.close()
        return cursor

    @contextlib.contextmanager
    def handling(self) -> Iterator[None]:
        """Marks code for which `close` waits."""
        token = _handling.set(self)
        try:
            yield
        finally:
            _handling.reset(token)

    def close(self) -> None:
        """Stops the workers, closes the consumers and producers, and then the connection."""
        self.stop()
        if _handling.get() is self:
            return  # The handler would wait for itself.
        with self._lock:
            workers, members = list(self._workers), list(self._members)
        # The stack runs all steps, also after an error, in the reverse order.
        with contextlib.ExitStack() as steps:
            steps.callback(self.connection.close)
            for worker in workers:
                self.connection.wait(worker.monitor, worker.is_done)
            for member in members:
                # A transform closes its member after the last transaction.
                if member.options.commits == "transactional":
                    self.connection.wait(member.monitor, member.is_closed)
                steps.callback(member.close)
            with self._lock:
                senders = list(self._senders)
            for sender in senders:
                steps.callback(self.close_sender, sender)

    def create_topic(
        self,
        name: str,
        partitions: int | None,
        replicas: int | None,
        config: Mapping[str, str | int] | None,
        exist_ok: bool,
    ) -> None:
        """Creates a topic."""
        for argument, number in ("partitions", partitions), ("replicas", replicas):
            if number is not None and number < 1:
                raise InvalidArgumentError(f"{argument} must be 1 or above, not {number}")
        request = CreateTopicRequest(
            name=name,
            partition_count=partitions,
            replication_factor=replicas,
        )
        for key, value in (config or {}).items():
            request.config[key] = str(value).lower() if isinstance(value, bool) else str(value)
        self._create(request, exist_ok)

    def create_group(self, request: CreateGroupRequest, exist_ok: bool) -> None:
        """Creates a group or a queue. An existing one must be of the requested kind."""
        if not self._create(request, exist_ok):
            group = self._describe_group(request.name)
            _check_group(group, request.topics, is_queue=request.mode in _QUEUES)
            if request.mode in _QUEUES and request.mode != group.mode:
                kind = "keyed" if group.mode == GROUP_MODE_KEYED_QUEUE else "not keyed"
                raise ConflictError(f"queue {group.name!r} exists, and is {kind}")

    def _create(self, request: CreateTopicRequest | CreateGroupRequest, exist_ok: bool) -> bool:
        """Returns False if the name existed before."""
        failures: list[QuipuError] = []
        try:
            self.connection.call(request, is_repeatable=True, before_retry=failures.append)
        except AlreadyExistsError:
            # An attempt without a response may have created it.
            if not exist_ok and not any(isinstance(it, OutcomeUnknownError) for it in failures):
                raise
            return False
        except PermissionDeniedError:
            # A user who may only use the topic or the group runs the same program.
            if not exist_ok or not self._exists(request):
                raise
            return False
        return True

    def _exists(self, request: CreateTopicRequest | CreateGroupRequest) -> bool:
        try:
            if isinstance(request, CreateTopicRequest):
                partition_count(self.connection, request.name)
            else:
                self._describe_group(request.name)
        except (NotFoundError, PermissionDeniedError):
            return False
        return True

    def _describe_group(self, name: str) -> Group:
        group: Group = self.connection.call(DescribeGroupRequest(group=name)).group
        return group

    def sender(
        self, topic: str, compression: Compression, buffer_bytes: int, delivery_timeout: float
    ) -> Sender:
        """Creates the state of a producer."""
        sender = Sender(self.connection, topic, compression, buffer_bytes, delivery_timeout)
        with self._lock:
            self._senders.add(sender)
        return sender

    def close_sender(self, sender: Sender) -> None:
        """Waits for the records of a producer, and raises an error if some have failed."""
        self.connection.wait(sender.monitor, sender.begin_flush(closes=True))
        with self._lock:
            self._senders.discard(sender)
        sender.end_flush()

    def find_sender(self, topic: str) -> Sender | None:
        """Returns the client's own producer for a topic, if it exists. Does not block."""
        return self._shared_senders.get(topic)

    def shared_sender(self, topic: str) -> Sender:
        """Returns the client's own producer for a topic."""
        if found := self.find_sender(topic):
            return found
        new = self.sender(topic, None, BUFFER_BYTES, min(self.connection.timeout, 240))
        sender = self._shared_senders.setdefault(topic, new)
        if sender is not new:  # Another thread was faster.
            self.close_sender(new)
        return sender

    def inbox(self, topic: str) -> Inbox:
        """Returns the reader of the replies in a topic."""
        with self._lock:
            if topic not in self._inboxes or self._inboxes[topic].error:
                self._inboxes[topic] = Inbox(self.connection, topic)
            return self._inboxes[topic]

    def member(self, topics: Topics, group: str, start: Start, options: Options) -> Member:
        """Joins a group, and creates the group if necessary."""
        request = group_request(group, topics, start)
        if not request.topics:
            raise InvalidArgumentError("topics is empty: name at least one topic")
        try:
            # This needs fewer permissions than an attempt to create the group.
            _check_group(self._describe_group(group), request.topics, is_queue=False)
        except NotFoundError:
            self.create_group(request, exist_ok=True)
        member = Member(self.connection, request, options)
        with self._lock:
            self._members.add(member)
            if self._is_stopped:
                member.stop()
        return member

    def worker(self, queue: str, concurrency: int, lease: float) -> Worker:
        """Creates a worker. The caller starts it."""
        self.connection.check_open()
        worker = Worker(self.connection, queue, concurrency, lease)
        with self._lock:
            self._workers.add(worker)
            if self._is_stopped:
                worker.stop()
        return worker

    def commit(self, changes: Changes, keeps_trying: Callable[[], bool] = lambda: False) -> None:
        """Stores the changes of a transaction."""
        request = changes._end()
        changes.is_repeated = self._writers.write(request, keeps_trying).is_repeated
        receipts = [receipt for ack in request.acks for receipt in ack.receipts]
        with self._lock:
            workers = list(self._workers)
        for worker in workers:
            worker.note_acknowledged(receipts)

    def commit_with_offsets(self, changes: Changes, member: Member, last: Record) -> bool:
        """Stores changes with the offset after `last`. Returns False if the partition is lost."""
        changes._request.offsets.append(member.offsets_in_hand(last))
        try:
            self.commit(changes, keeps_trying=member.is_running)
        except (ConflictError, NotFoundError) as error:
            if error.reason not in _LOST:
                raise
            # Nothing is stored, and the next owner of the partition gets the same records.
            log.info("a transaction is dropped, because its partition is lost: %s", error)
            member.drop_partition_in_hand()
            return False
        return True


def group_request(name: str, topics: Topics, start: Start) -> CreateGroupRequest:
    """Returns the request that creates a consumer group."""
    topics = [topics] if isinstance(topics, str) else topics
    return CreateGroupRequest(name=name, topics=topics, start=offset_spec("start", start))


def queue_request(
    name: str, topics: Topics, start: Start, keyed: bool, max_attempts: int | None, filter: str
) -> CreateGroupRequest:
    """Returns the request that creates a queue."""
    if max_attempts is not None and max_attempts < 1:
        raise InvalidArgumentError(f"max_attempts must be 1 or above, not {max_attempts}")
    request = group_request(name, topics, start)
    request.mode = GROUP_MODE_KEYED_QUEUE if keyed else GROUP_MODE_QUEUE
    request.max_attempts = max_attempts or 0
    request.filter = filter
    return request


def warn_of_gap(gap: Gap) -> None:
    """Logs records that a group has missed."""
    log.warning("%s", gap)


def _repeat(method: Callable[[], None], interval: float, closed: threading.Event) -> None:
    """Starts a thread that calls a method now and then every `interval` seconds."""
    # With a weak reference, the thread also ends if the application drops an open client.
    reference = weakref.WeakMethod(method)

    def run() -> None:
        while not closed.is_set() and (call := reference()):
            call()
            del call  # The variable would keep the object of the method alive.
            closed.wait(interval)

    threading.Thread(target=run, name="quipu-refresh", daemon=True).start()


def _check_group(group: Group, topics: Iterable[str], is_queue: bool) -> None:
    if (group.mode in _QUEUES) != is_queue:
        kind = (
            "a consumer group: read it with consume" if is_queue else "a queue: read it with work"
        )
        raise ConflictError(f"{group.name!r} exists and is {kind}", "WRONG_GROUP_MODE")
    if is_queue and set(group.topics) != set(topics):
        raise ConflictError(
            f"{group.name!r} exists and reads {sorted(group.topics)}, not {sorted(topics)}: "
            "change its topics with `quipu queue subscribe` or `quipu queue unsubscribe`"
        )
    for topic in set(group.topics) - set(topics):
        command = f"quipu group unsubscribe {group.name} --topic {topic}"
        log.warning(
            "group %s also has topic %s: if no member needs it, run `%s`",
            group.name,
            topic,
            command,
        )
