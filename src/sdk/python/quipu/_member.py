"""The membership of a consumer in its group.

A thread reads the stream into a buffer, which the node limits to about one second of work. The
application takes records from that buffer. A record counts as processed when the application asks
for the next one. If the stream breaks, the thread joins again as the same member, and continues
after the last record that the application has taken.
"""

from __future__ import annotations

import os
import socket
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from ._connection import Connection, Retries, Stream, log
from ._errors import ClosedError, InvalidArgumentError, NotFoundError, QuipuError, is_temporary
from ._monitor import Monitor
from ._records import Gap, Record, records_of
from .v1.group_pb2 import CommitOffsetsRequest, OffsetCommit
from .v1.log_pb2 import (
    LOST_REASON_TOPIC_DELETED,
    Assignment,
    AssignmentCommit,
    ConsumeCommit,
    ConsumeJoin,
    ConsumeLeave,
    ConsumeRequest,
    ConsumeResponse,
    ConsumeRevokeAck,
    ResumePosition,
)

# The longest time between two commits while the records of one message are processed.
_COMMIT_INTERVAL = 0.1
_TOO_SLOW = "a record took longer than processing_timeout, so other members get the partitions"


@dataclass(eq=False)
class _Partition:
    assignment: Assignment
    taken: int
    """The offset after the last record that the application has taken."""
    processed: int
    """The offset after the last record that the application has processed."""
    committed: int
    """The offset of the last commit on the open stream."""
    is_revoked: bool = False


@dataclass
class _Message:
    """The records of one message, or a gap."""

    partition: _Partition
    records: deque[Record]
    next_offset: int
    gap: Gap | None = None


class Member:
    """A member of a group. The lock of `monitor` protects the state."""

    def __init__(
        self, connection: Connection, group: str, processing_timeout: float, resumes: bool
    ) -> None:
        """Joins a group. Without `resumes`, each new stream begins at the committed offsets."""
        if not 1 <= processing_timeout <= 86_400:
            text = f"processing_timeout must be 1 to 86400 seconds, not {processing_timeout}"
            raise InvalidArgumentError(text)
        self.monitor = Monitor()
        self._connection = connection
        self._join = ConsumeJoin(
            group=group,
            client_id=f"python-{socket.gethostname()}-{os.getpid()}",
            processing_timeout_ms=int(processing_timeout * 1000),
        )
        self.resumes = resumes
        self._group_id = ""
        self._stream: Stream | None = None
        # The partitions of the open stream by assignment id, and those of earlier streams that the
        # node has not confirmed yet.
        self._assigned: dict[int, _Partition] = {}
        self._former: list[_Partition] = []
        self._buffer: deque[_Message] = deque()
        self._in_hand: _Partition | None = None
        self._ends_message = False
        self._committed_at = 0.0
        self._error: Exception | None = None
        self._is_stopped = False
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, name="quipu-consumer", daemon=True)
        self._thread.start()

    # The application's side.

    def take(self, count: int) -> list[Record] | Gap | bool:
        """Marks the last records as processed, and returns up to `count` records of one partition.

        Returns False if there is nothing yet, and True after `stop`. The caller holds the lock.
        """
        if self._in_hand:
            self.finish()
        if self._is_stopped:
            return True
        if self._error:
            raise self._error
        while self._buffer:
            message = self._buffer[0]
            partition, records = message.partition, message.records
            if count == 1 and records:
                taken = [records.popleft()]
            else:
                taken = [records.popleft() for _ in range(min(count, len(records)))]
            if records:
                partition.taken = taken[-1].offset + 1
            else:
                partition.taken = message.next_offset
                self._buffer.popleft()
            self._in_hand = partition
            self._ends_message = not records
            if taken or message.gap:
                return message.gap or taken
            self.finish()
        return False

    def finish(self) -> None:
        """Marks the records that the application has taken as processed."""
        with self.monitor.lock:
            partition, self._in_hand = self._in_hand, None
            if partition is None:
                return
            partition.processed = partition.taken
            is_due = time.monotonic() >= self._committed_at + _COMMIT_INTERVAL
            # The node waits for the commit of each message. Without further records, this may be
            # the last occasion for a commit.
            if is_due or self._ends_message or partition.is_revoked or not self._buffer:
                self._commit()

    def offsets_in_hand(self, last: Record) -> CommitOffsetsRequest:
        """Returns the commit of the taken records up to and including `last`, for a transaction."""
        with self.monitor.lock:
            assert self._in_hand, "the application has taken records"
            if self._error:
                raise self._error
            assignment = self._in_hand.assignment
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
            partition, self._in_hand = self._in_hand, None
            if partition and self._stream and self._is_assigned(partition):
                # The buffer has later records of the partition, whose commit would skip the taken
                # ones. A new stream begins at the committed offsets.
                self._stream.cancel()
                self._forget_stream()

    def stop(self) -> None:
        """Lets `take` return True."""
        with self.monitor.lock:
            self._is_stopped = True
            self.monitor.notify()

    def is_running(self) -> bool:
        """Returns False after `stop` or `close`."""
        return not self._is_stopped

    def is_closed(self) -> bool:
        """Returns True after `close`, also after that of the connection."""
        return self._is_closed or self._connection.closed.is_set()

    def check_open(self) -> None:
        """Raises an error if the member is closed."""
        if self._is_closed:
            raise ClosedError("the consumer is closed: create another one with consume")

    def close(self) -> None:
        """Commits the processed records, and leaves the group."""
        with self.monitor.lock:
            if not self._is_closed and self._stream:
                self._commit()
                self._stream.send(ConsumeRequest(leave=ConsumeLeave()))
            self._is_closed = self._is_stopped = True
            self.monitor.notify()
        self._thread.join(self._connection.timeout)
        with self.monitor.lock:
            if self._stream:
                self._warn_of_repetition("the node does not answer")
                self._stream.cancel()

    def _commit(self) -> None:
        """Commits all processed records, and releases the revoked partitions that are idle."""
        if not self._stream or self._is_closed:
            return
        offsets, released = [], []
        for assignment_id, partition in self._assigned.items():
            if partition.processed > partition.committed:
                partition.committed = partition.processed
                offset = partition.processed
                offsets.append(AssignmentCommit(assignment_id=assignment_id, next_offset=offset))
            if partition.is_revoked and partition is not self._in_hand:
                released.append(assignment_id)
        if offsets:
            self._stream.send(ConsumeRequest(commit=ConsumeCommit(offsets=offsets)))
            self._committed_at = time.monotonic()
        if released:
            self._stream.send(ConsumeRequest(revoke_ack=ConsumeRevokeAck(assignment_ids=released)))
            for assignment_id in released:
                del self._assigned[assignment_id]

    def _is_assigned(self, partition: _Partition) -> bool:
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
                        self.monitor.wait(lambda: self._is_closed or not self._in_hand)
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
                records = records_of(response.data)
                with self.monitor.lock:
                    if stream is self._stream:
                        self._handle(response, records)
                        self.monitor.notify()
                if response.HasField("data") or response.HasField("heartbeat"):
                    on_progress()
        finally:
            stream.cancel()
            with self.monitor.lock:
                self._forget_stream()

    def _forget_stream(self) -> None:
        if self.resumes:
            self._former.extend(self._assigned.values())
        self._assigned.clear()
        self._buffer.clear()
        self._stream = None

    def _handle(self, response: ConsumeResponse, records: list[Record]) -> None:
        match response.WhichOneof("message"):
            case "joined":
                if self._group_id not in ("", response.joined.group_id):
                    # The new group may read other topics, and uses the same generations again.
                    text = f"group {self._join.group!r} was deleted and created again"
                    raise NotFoundError(f"{text}: start the consumer again", "UNKNOWN_GROUP")
                self._group_id = response.joined.group_id
                if response.joined.member_id != self._join.member_id:
                    self._former.clear()
                self._join.member_id = response.joined.member_id
            case "assigned":
                for assignment in response.assigned.assignments:
                    self._assign(assignment)
                self._commit()
            case "data":
                if partition := self._assigned.get(response.data.assignment_id):
                    next_offset = response.data.next_offset
                    self._buffer.append(_Message(partition, deque(records), next_offset))
            case "gap":
                if partition := self._assigned.get(response.gap.assignment_id):
                    place = partition.assignment.topic, partition.assignment.partition
                    offsets = response.gap.from_offset, response.gap.to_offset
                    gap = Gap(*place, *offsets, response.gap.is_skip)
                    self._buffer.append(_Message(partition, deque(), gap.to_offset, gap))
            case "revoke":
                for assignment_id in response.revoke.assignment_ids:
                    if partition := self._assigned.get(assignment_id):
                        partition.is_revoked = True
                        self._drop_records(partition)
                self._commit()
            case "lost":
                for assignment_id in response.lost.assignment_ids:
                    if partition := self._assigned.pop(assignment_id, None):
                        self._drop_records(partition)
                        if response.lost.reason == LOST_REASON_TOPIC_DELETED:
                            topic = partition.assignment.topic
                            log.warning("topic %s of group %s was deleted", topic, self._join.group)

    def _assign(self, assignment: Assignment) -> None:
        offset = assignment.next_offset
        partition = _Partition(assignment, offset, offset, offset)
        for former in self._former:
            place = former.assignment.topic_id, former.assignment.partition
            if place != (assignment.topic_id, assignment.partition):
                continue
            self._former.remove(former)
            if assignment.resumed:
                partition = former
                partition.assignment = assignment
                partition.is_revoked = False
                # The last commits of the broken stream may be lost, so they are sent again.
                partition.committed = 0
            break
        self._assigned[assignment.assignment_id] = partition
        group, topic = self._join.group, assignment.topic
        log.info("group %s reads %s/%d from %d", group, topic, assignment.partition, offset)

    def _drop_records(self, partition: _Partition) -> None:
        self._buffer = deque(kept for kept in self._buffer if kept.partition is not partition)


def check_max_records(max_records: int) -> None:
    """Raises an error if lists of this length cannot have a record."""
    if max_records < 1:
        raise InvalidArgumentError(f"max_records must be 1 or above, not {max_records}")
