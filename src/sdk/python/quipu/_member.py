"""The membership of a consumer in its group.

A thread reads the stream into a buffer. The application takes records from that buffer, and grants
the node credit for more. If the stream breaks, the thread joins again as the same member, and
continues after the last record that the application has taken.
"""

from __future__ import annotations

import itertools
import math
import os
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Literal

from ._buffer import Buffer, Partition
from ._connection import Connection, Retries, Stream, log
from ._errors import (
    ClosedError,
    InvalidArgumentError,
    NotFoundError,
    QuipuError,
    UnavailableError,
    is_temporary,
)
from ._monitor import Monitor
from ._records import Gap, Record, TopicPartition
from .v1.group_pb2 import CommitOffsetsRequest, CreateGroupRequest, OffsetCommit
from .v1.log_pb2 import (
    LOST_REASON_TOPIC_DELETED,
    Assignment,
    AssignmentCommit,
    ConsumeCommit,
    ConsumeCredit,
    ConsumeJoin,
    ConsumeLeave,
    ConsumePause,
    ConsumeRequest,
    ConsumeResponse,
    ConsumeResume,
    ConsumeRevokeAck,
    ResumePosition,
)

# The time after which a busy member commits, and turns to its next partition.
_TURN = 0.1
# The bytes that may be on their way from the node.
_CREDIT_BYTES = 4 << 20
# The size of the buffer above which the node gets no credit.
_BUFFER_BYTES = 32 << 20
# The buffered bytes at which a partition is paused, to leave room for the others.
_PARTITION_BYTES = 2 << 20
_MOVED = "the partition has moved to another member"
_TOO_SLOW = "a record or batch took longer than processing_timeout, so it is delivered again"
_generations = itertools.count(1)

OnRevoke = Callable[[list[TopicPartition]], object]
Taken = list[Record] | Callable[[], object] | bool
"""Records, a callback to run, False if there is nothing yet, or True after `stop`."""


@dataclass(frozen=True)
class Options:
    """The arguments of `consume` that concern the member and not its group."""

    commits: Literal["auto", "manual", "transactional"]
    on_gap: Callable[[Gap], object]
    on_revoke: OnRevoke | None = None
    processing_timeout: float = 300

    def __post_init__(self) -> None:
        if not 1 <= self.processing_timeout <= 86_400:
            text = f"processing_timeout must be 1 to 86400 seconds, not {self.processing_timeout}"
            raise InvalidArgumentError(text)
        if self.on_revoke and self.commits != "manual":
            raise InvalidArgumentError("on_revoke needs auto_commit=False")


class Member:
    """A member of a group. The lock of `monitor` protects the state."""

    def __init__(self, connection: Connection, group: CreateGroupRequest, options: Options) -> None:
        """Joins a group."""
        self.monitor = Monitor()
        self.options = options
        self._connection = connection
        self._join = ConsumeJoin(
            group=group.name,
            topics=group.topics,
            start=group.start,
            client_id=f"python-{socket.gethostname()}-{os.getpid()}",
            processing_timeout_ms=int(options.processing_timeout * 1000),
            credit_bytes=_CREDIT_BYTES,
            stored_batches=True,
            decompress=True,
        )
        self._group_id = ""
        self._stream: Stream | None = None
        # The partitions of the open stream by assignment id, and those of earlier streams that the
        # node has not confirmed yet.
        self._assigned: dict[int, Partition] = {}
        self._former: list[Partition] = []
        self._resume_by = math.inf
        self._buffer = Buffer()
        self._used_credit = 0
        # The partitions of the records that the application is processing.
        self._in_hand: list[Partition] = []
        # Revoked partitions, before and after the application has been told.
        self._revoked: list[Partition] = []
        self._releasing: list[Partition] = []
        # True if a partition with uncommitted records has moved since the last `commit()`.
        self._has_lost_records = False
        self._turn_ends_at = 0.0
        self._batch_began_at = math.inf
        # After this time without a message, other members may have the partitions.
        self._lease = self._lease_ends_at = math.inf
        self._error: Exception | None = None
        # True from a processing timeout until the application asks for records again.
        self._is_hanging = False
        self._is_stopped = False
        self._has_announced_stop = False
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, name="quipu-consumer", daemon=True)
        self._thread.start()

    # The application's side.

    def take(self, count: int, max_wait: float) -> Taken:
        """Finishes what was taken last, and takes up to `count` records.

        The caller holds the lock. After False, it calls again within `next_poll` seconds.
        """
        if self._is_hanging:
            self._is_hanging = False
            self.monitor.notify()
        self.finish()
        now = time.monotonic()
        if self._revoked or self._releasing or self._is_stopped:
            if callback := self._hand_over():
                return callback
            if self._is_stopped:
                return True
        if self._error:
            raise self._error
        if now > self._lease_ends_at:
            self._forget_stream()
        is_ready = not max_wait or self._has_batch(count, max_wait, now)
        taken = is_ready and self._take_buffered(count)
        if now >= self._turn_ends_at or count > 1 or not taken:
            self._turn_ends_at = now + _TURN
            self._buffer.rotate()
            self._commit()
            self._grant_credit(count)
        return taken

    def next_poll(self, max_wait: float) -> float:
        """Returns the seconds after which `take` is due even if no message arrives."""
        batch_left = self._batch_began_at + max_wait - time.monotonic()
        return min(batch_left, self.options.processing_timeout / 4)

    def _has_batch(self, count: int, max_wait: float, now: float) -> bool:
        if 0 < self._buffer.count < count and self._buffer.bytes < _BUFFER_BYTES:
            self._batch_began_at = min(self._batch_began_at, now)
            if now < self._batch_began_at + max_wait:
                return False
        self._batch_began_at = math.inf
        return True

    def _take_buffered(self, count: int) -> Taken:
        buffer = self._buffer
        records: list[Record] = []
        while buffer.ready and len(records) < count:
            partition = next(iter(buffer.ready))
            gap = partition.messages[0].gap
            is_single = self.options.commits == "transactional"
            if records and (gap or (is_single and partition is not self._in_hand[0])):
                break
            records += buffer.take(partition, count - len(records))
            self._in_hand.append(partition)
            if gap:
                return partial(self.options.on_gap, gap)
            if not records:
                self.finish()
        return records or False

    def finish(self) -> None:
        """Notes that the application has asked for more. The caller holds the lock."""
        while self._in_hand:
            partition = self._in_hand.pop()
            if self.options.commits != "manual" or partition.processed >= partition.returned:
                partition.processed = partition.taken

    def _hand_over(self) -> Callable[[], object] | None:
        """Releases revoked partitions, or first returns the call of `on_revoke` for them."""
        on_revoke = None if self._is_closed else self.options.on_revoke
        self._release(self._releasing)
        self._releasing, self._revoked = self._revoked, []
        if on_revoke and self._releasing:
            return partial(on_revoke, [it.name for it in self._releasing])
        self._release(self._releasing)
        self._releasing = []
        if on_revoke and self._is_stopped and not self._has_announced_stop:
            self._has_announced_stop = True
            return partial(on_revoke, [it.name for it in self._partitions()])
        return None

    def _grant_credit(self, wanted: int) -> None:
        """Asks for further records. Even without bytes, this is a sign of life."""
        if not self._stream or self._is_closed:
            return
        full_topics = self._full_topics()
        paused: list[int] = []
        resumed: list[int] = []
        for assignment_id, partition in self._assigned.items():
            is_full = self._buffer.count >= wanted and (
                partition.bytes >= _PARTITION_BYTES or partition.assignment.topic in full_topics
            )
            if is_full != partition.is_paused:
                partition.is_paused = is_full
                (paused if is_full else resumed).append(assignment_id)
        if paused:
            self._stream.send(ConsumeRequest(pause=ConsumePause(assignment_ids=paused)))
        if resumed:
            # The node reads in this order, and the topic may be full again after a few partitions.
            resumed.sort(key=lambda it: self._assigned[it].last_arrival)
            self._stream.send(ConsumeRequest(resume=ConsumeResume(assignment_ids=resumed)))
        credit = self._used_credit if self._buffer.bytes < _BUFFER_BYTES else 0
        if credit >= _CREDIT_BYTES // 4 or time.monotonic() >= self._stream.sent_at + _TURN:
            self._used_credit -= credit
            self._stream.send(ConsumeRequest(credit=ConsumeCredit(bytes=credit)))

    def _full_topics(self) -> set[str]:
        """Returns the topics that occupy more of the buffer than remains free for other topics."""
        sizes: Counter[str] = Counter()
        for partition in self._assigned.values():
            sizes[partition.assignment.topic] += partition.bytes
        if len(sizes) == 1:
            return set()
        free = max(_BUFFER_BYTES - self._buffer.bytes, 0)
        return {topic for topic, size in sizes.items() if size > free}

    def begin_commit(self, record: Record | None) -> Callable[[], bool]:
        """Commits up to a record, or all taken records. The result waits for the confirmation."""
        if self.options.commits != "manual":
            raise InvalidArgumentError("commit needs a consumer with auto_commit=False")
        with self.monitor.lock:
            self.check_open()
            partitions = self._partitions()
            if record is None:
                failure, self._has_lost_records = _MOVED if self._has_lost_records else "", False
            else:
                partitions = [it for it in partitions if it.generation == record.generation]
                failure = "" if partitions else _MOVED
            for partition in partitions:
                partition.mark_processed(record.offset + 1 if record else partition.taken)
                if partition.commit_error:  # The failed commit is sent again.
                    partition.commit_error, partition.committed = "", partition.confirmed
            self._commit()
            return partial(self._confirm, {it: it.processed for it in partitions}, failure)

    def _confirm(self, offsets: dict[Partition, int], failure: str) -> bool:
        def errors() -> list[str]:
            if self._error:
                raise self._error
            return [it.commit_error for it, offset in offsets.items() if it.confirmed < offset]

        if not self.monitor.wait(lambda: all(errors()), self._connection.timeout):
            failure = "the cluster does not answer"
        if failure := failure or next(iter(errors()), ""):
            self._warn_of_repetition(failure)
        return not failure

    def offsets_in_hand(self, last: Record) -> CommitOffsetsRequest:
        """Returns the commit of the taken records up to and including `last`, for a transaction."""
        with self.monitor.lock:
            assert self._in_hand, "the application has taken records"
            if self._error:
                raise self._error
            assignment = self._in_hand[0].assignment
            offset = OffsetCommit(
                topic=assignment.topic,
                topic_id=assignment.topic_id,
                partition=assignment.partition,
                generation=assignment.generation,
                next_offset=last.offset + 1,
            )
            join = self._join
            return CommitOffsetsRequest(
                group=join.group, member_id=join.member_id, offsets=[offset]
            )

    def drop_partition_in_hand(self) -> None:
        """Forgets the partition of the taken records, whose assignment has ended."""
        with self.monitor.lock:
            partitions, self._in_hand = self._in_hand, []
            if any(map(self._is_assigned, partitions)):
                # The buffer has later records of the partition, whose commit would skip the taken
                # ones. A new stream begins at the committed offsets.
                self._forget_stream()

    def stop(self) -> None:
        """Lets `take` return True."""
        with self.monitor.lock:
            self._is_stopped = True
            self.monitor.notify()

    def is_running(self) -> bool:
        """Returns False after `stop` or `close`."""
        return not self._is_stopped

    def needs_poll(self) -> bool:
        """Like `is_running`, but stays True until `take` has finished the record to commit."""
        has_record = self.options.commits == "auto" and bool(self._in_hand)
        return self.is_running() or (has_record and not self._is_closed)

    def is_closed(self) -> bool:
        """Returns True after `close`, also after that of the connection."""
        return self._is_closed or self._connection.closed.is_set()

    def check_open(self) -> None:
        """Raises an error if the member is closed."""
        if self._is_closed:
            raise ClosedError("the consumer is closed: create another one with consume")

    def leave(self) -> None:
        """Commits the processed records and leaves the group, without waiting."""
        with self.monitor.lock:
            if not self._is_closed and self._stream:
                self._commit()
                self._stream.send(ConsumeRequest(leave=ConsumeLeave()))
            self._is_closed = self._is_stopped = True
            self.monitor.notify()

    def close(self) -> None:
        """Like `leave`, but waits for the confirmation."""
        self.leave()
        self._thread.join(self._connection.timeout)
        with self.monitor.lock:
            if self._stream:
                self._warn_of_repetition("the node does not answer")
                self._stream.cancel()

    def _commit(self) -> None:
        """Commits all processed records."""
        if not self._stream or self._is_closed:
            return
        offsets = []
        for assignment_id, partition in self._assigned.items():
            if partition.processed > partition.committed:
                offset = partition.committed = partition.processed
                offsets.append(AssignmentCommit(assignment_id=assignment_id, next_offset=offset))
        if offsets:
            # The node responds only to a commit with a request id.
            commit = ConsumeCommit(
                offsets=offsets, request_id=int(self.options.commits == "manual")
            )
            self._stream.send(ConsumeRequest(commit=commit))

    def _release(self, partitions: list[Partition]) -> None:
        """Commits the processed records, and then lets other members have the partitions."""
        self._commit()
        ids = [it.assignment.assignment_id for it in partitions if self._is_assigned(it)]
        if ids and self._stream and not self._is_closed:
            self._stream.send(ConsumeRequest(revoke_ack=ConsumeRevokeAck(assignment_ids=ids)))
            for assignment_id in ids:
                self._lose(self._assigned.pop(assignment_id))

    def _lose(self, partition: Partition) -> None:
        self._buffer.drop(partition)
        self._has_lost_records |= partition.processed < partition.returned
        partition.commit_error = _MOVED
        self.monitor.notify()

    def _partitions(self) -> list[Partition]:
        return [*self._assigned.values(), *self._former]

    def _is_assigned(self, partition: Partition) -> bool:
        return self._assigned.get(partition.assignment.assignment_id) is partition

    # The thread's side.

    def _run(self) -> None:
        retries = Retries(self._connection, f"group {self._join.group}")
        try:
            while not self._is_closed:
                try:
                    self._read_stream(retries.reset)
                except QuipuError as error:
                    if self._is_closed:
                        self._warn_of_repetition(error)
                    elif not is_temporary(error):
                        raise
                    elif error.reason == "SLOW_CONSUMER":
                        log.warning("group %s: %s", self._join.group, _TOO_SLOW)
                        # A member that hangs must leave the partitions to other members.
                        with self.monitor.lock:
                            self._is_hanging = True
                            self._lose_former()
                            self.monitor.notify()
                        self.monitor.wait(lambda: self._is_closed or not self._is_hanging)
                    elif retries.wait(error) and self._is_closed and self._former:
                        self._warn_of_repetition(error)
        except Exception as error:
            with self.monitor.lock:
                self._error = error
                self.monitor.notify()

    def _warn_of_repetition(self, cause: object) -> None:
        text = "group %s may get its last records again, because their commit is not confirmed: %s"
        log.warning(text, self._join.group, cause)

    def _read_stream(self, on_progress: Callable[[], None]) -> None:
        with self.monitor.lock:
            if self._is_closed:
                return
            del self._join.positions[:]
            for partition in self._former:
                position = ResumePosition(
                    topic_id=partition.assignment.topic_id,
                    partition=partition.assignment.partition,
                    generation=partition.assignment.generation,
                    next_offset=partition.taken,
                )
                self._join.positions.append(position)
            first = ConsumeRequest(join=self._join)
            stream = self._stream = self._connection.open_stream(first)
        try:
            for response in stream:
                with self.monitor.lock:
                    if stream is not self._stream:
                        break
                    if time.monotonic() > self._lease_ends_at:
                        # The process was frozen, and this message may be as old as the freeze.
                        raise UnavailableError("no message has arrived for the session timeout")
                    self._handle(response)
                    self._lease_ends_at = time.monotonic() + self._lease
                    self.monitor.notify()
                if response.HasField("data") or response.HasField("heartbeat"):
                    on_progress()
        finally:
            with self.monitor.lock:
                self._forget_stream()

    def _forget_stream(self) -> None:
        if self._stream:
            self._stream.cancel()
        self._stream = None
        for partition in self._assigned.values():
            self._buffer.drop(partition)
            # The results of a transaction may be lost, so a new stream begins at the committed
            # offsets.
            if self.options.commits == "transactional" or partition.is_revoked:
                self._lose(partition)
            else:
                self._former.append(partition)
        self._assigned.clear()
        self._used_credit = 0
        self._lease_ends_at = math.inf

    def _handle(self, response: ConsumeResponse) -> None:
        match response.WhichOneof("message"):
            case "joined":
                if self._group_id not in ("", response.joined.group_id):
                    # The new group may read other topics, and uses the same generations again.
                    text = f"group {self._join.group!r} was deleted and created again"
                    raise NotFoundError(f"{text}: start the consumer again", "UNKNOWN_GROUP")
                self._group_id = response.joined.group_id
                if response.joined.member_id != self._join.member_id:
                    self._lose_former()
                self._join.member_id = response.joined.member_id
                self._lease = 2.5 * response.joined.heartbeat_interval_ms / 1000
                self._resume_by = time.monotonic() + response.joined.session_timeout_ms / 1000
            case "assigned":
                for assignment in response.assigned.assignments:
                    self._assign(assignment)
                self._commit()
            case "data":
                self._used_credit += response.data.credit_used_bytes
                if partition := self._assigned.get(response.data.assignment_id):
                    self._buffer.add(partition, response.data)
            case "gap":
                if partition := self._assigned.get(response.gap.assignment_id):
                    offsets = response.gap.from_offset, response.gap.to_offset
                    self._buffer.add(
                        partition, Gap(*partition.name, *offsets, response.gap.is_skip)
                    )
            case "committed":
                for outcome in response.committed.outcomes:
                    if partition := self._assigned.get(outcome.assignment_id):
                        partition.confirmed = max(partition.confirmed, outcome.next_offset)
                        if outcome.HasField("error"):
                            partition.commit_error = outcome.error.message
            case "revoke":
                for assignment_id in response.revoke.assignment_ids:
                    if partition := self._assigned.get(assignment_id):
                        self._revoke(partition)
            case "lost":
                for assignment_id in response.lost.assignment_ids:
                    if partition := self._assigned.pop(assignment_id, None):
                        self._lose(partition)
                        if response.lost.reason == LOST_REASON_TOPIC_DELETED:
                            topic = partition.assignment.topic
                            log.warning("topic %s of group %s was deleted", topic, self._join.group)
        if time.monotonic() > self._resume_by:
            self._lose_former()

    def _lose_former(self) -> None:
        while self._former:
            self._lose(self._former.pop())

    def _revoke(self, partition: Partition) -> None:
        partition.is_revoked = True
        self._buffer.drop(partition)
        if partition in self._in_hand or self.options.commits == "manual":
            self._revoked.append(partition)
        else:
            self._release([partition])

    def _assign(self, assignment: Assignment) -> None:
        offset = assignment.next_offset
        partition = Partition(
            assignment, next(_generations), offset, offset, offset, offset, offset
        )
        former = next((it for it in self._former if it.name == partition.name), None)
        if assignment.resumed and not former:
            # DURABILITY: records before the resumed offset may be unprocessed.
            raise UnavailableError("the node has resumed a partition too late")
        if former:
            self._former.remove(former)
            if assignment.resumed:
                partition = former
                partition.assignment = assignment
                partition.is_paused = False
                # The last commits of the broken stream may be lost, so they are sent again.
                partition.committed = 0
            else:
                self._lose(former)
        self._assigned[assignment.assignment_id] = partition
        group, topic = self._join.group, assignment.topic
        log.info("group %s reads %s/%d from %d", group, topic, assignment.partition, offset)


def check_batch(max_records: int, max_wait: float) -> None:
    """Raises an error if an argument of `batches` is invalid."""
    if max_records < 1:
        raise InvalidArgumentError(f"max_records must be 1 or above, not {max_records}")
    if not max_wait >= 0:
        raise InvalidArgumentError(f"max_wait must be 0 seconds or above, not {max_wait}")
