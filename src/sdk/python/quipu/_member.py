"""The membership of a consumer in its group.

A thread of the pool reads the stream, and the event thread puts its records into a buffer. The
application asks for one turn after another: see `_buffer`. If the stream breaks, the member joins
again under the same id, and continues after the records that it still has.

After each event, `_advance` derives from the state what to send and what to answer.
"""

from __future__ import annotations

import math
import os
import socket
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal

from ._buffer import Buffer, Partition, Turn
from ._connection import Connection, Retries
from ._decode import Chunk, ConsumedData, accepted_codecs, gap_of
from ._errors import (
    ClosedError,
    ConflictError,
    InvalidArgumentError,
    NotFoundError,
    QuipuError,
    is_temporary,
)
from ._log import log
from ._records import Gap, Record, TopicPartition
from ._runtime import Future, Runtime
from ._stream import Stream
from ._window import Credit
from .v1.group_pb2 import CommitOffsetsRequest, CreateGroupRequest, OffsetCommit
from .v1.log_pb2 import (
    LOST_REASON_TOPIC_DELETED,
    Assignment,
    AssignmentCommit,
    ConsumeCommit,
    ConsumeCredit,
    ConsumeJoin,
    ConsumeJoined,
    ConsumeLeave,
    ConsumePause,
    ConsumeRequest,
    ConsumeResponse,
    ConsumeResume,
    ConsumeRevokeAck,
    ConsumeStart,
    ResumePosition,
)

# The time after which a busy member turns to its next partition.
_TURN = 0.1
# A second of work for each transaction keeps stops and rebalances short.
_TRANSACTION_TURN = 1.0
# The minimum time between automatic commits. Each one is a write on all replicas of its partitions.
_COMMIT_INTERVAL = 0.1
# The time by which the member enforces `processing_timeout` later than the node, which reassigns
# the partitions sooner. It also covers the earlier records of a turn.
_TIMEOUT_MARGIN = 1.0
# The size of the buffer above which the node gets no credit.
_BUFFER_BYTES = 32 << 20
# The buffered bytes at which a partition is paused, to leave room for the others.
_PARTITION_BYTES = 2 << 20
_MOVED = "the partition has moved to another member"
_TOO_SLOW = "a record, batch or callback took longer than processing_timeout, so it is repeated"


@dataclass(frozen=True)
class Options:
    """The arguments of `consume` that concern the member and not its group."""

    commits: Literal["auto", "manual", "transactional"]
    on_gap: Callable[[Gap], object] | None = None
    on_assign: Callable[[list[TopicPartition]], object] | None = None
    on_revoke: Callable[[list[TopicPartition]], object] | None = None
    on_lost: Callable[[list[TopicPartition]], object] | None = None
    processing_timeout: float = 300

    def __post_init__(self) -> None:
        if not 1 <= self.processing_timeout <= 86_400:
            text = f"processing_timeout must be 1 to 86400 seconds, not {self.processing_timeout}"
            raise InvalidArgumentError(text)


@dataclass(frozen=True)
class Wanted:
    """The records that a loop takes at once: see `Consumer.batches`."""

    max_records: int = 1
    max_wait: float = 0
    idle_timeout: float | None = None

    def __post_init__(self) -> None:
        if not isinstance(self.max_records, int) or self.max_records < 1:
            raise InvalidArgumentError(f"max_records must be 1 or above, not {self.max_records}")
        for name, seconds in ("max_wait", self.max_wait), ("idle_timeout", self.idle_timeout or 0):
            if not seconds >= 0:
                raise InvalidArgumentError(f"{name} must be 0 seconds or above, not {seconds}")


@dataclass
class _Request:
    """A loop that waits for its next turn."""

    future: Future[Turn | None]
    wanted: Wanted
    idle_at: float
    batch_due_at: float = math.inf


@dataclass
class _Commit:
    """A manual commit that waits for its confirmation."""

    future: Future[bool]
    offsets: dict[Partition, int]
    failure: str


class Member:
    """A member of a group. The event thread owns the state, except for `is_stopped`."""

    def __init__(
        self, runtime: Runtime, connection: Connection, group: CreateGroupRequest, options: Options
    ) -> None:
        self.options = options
        self.is_stopped = False
        self.joined: Future[None] = Future(runtime)
        self.left: Future[None] = Future(runtime)
        self._runtime = runtime
        self._clock = runtime.clock
        self._connection = connection
        self._join = ConsumeJoin(
            group=group.name,
            topics=group.topics,
            start=group.start,
            client_id=f"python-{socket.gethostname()}-{os.getpid()}",
            processing_timeout_ms=int(options.processing_timeout * 1000),
            stored_batches=True,
            decompress=True,
            manual_start=options.on_assign is not None,
        )
        self._retries = Retries(connection, f"group {group.name}", connection.timeout)
        self._group_id = ""
        self._stream: Stream | None = None
        # The time of the next attempt to join. Never, until the last attempt has ended.
        self._join_at = math.inf
        # True from a processing timeout until the application asks for records again.
        self._is_hanging = False
        # The time by which the application must ask for records or commit. The node has the same
        # limit, but begins it anew with each stream.
        self._overdue_at = math.inf
        # The partitions of the open stream by assignment id, and those of earlier streams that the
        # node has not confirmed yet.
        self._assigned: dict[int, Partition] = {}
        self._former: list[Partition] = []
        self._resume_by = math.inf
        # The partitions for which a callback is due.
        self._new: list[Partition] = []
        self._revoked: list[Partition] = []
        self._lost: list[Partition] = []
        self._buffer = Buffer()
        self._credit = Credit(self._clock())
        self._sent_at = -math.inf
        self._turn: Turn | None = None
        self._request: _Request | None = None
        self._commits: list[_Commit] = []
        self._committed_at = -math.inf
        # True if a partition with uncommitted records has moved since the last `commit()`.
        self._has_lost_records = False
        # After this time without a message, other members may have the partitions.
        self._lease = self._lease_ends_at = math.inf
        # The time at which the stream is given up. It is the end of the lease, unless a message
        # seems to be on its way.
        self._silent_at = math.inf
        self._wake_at = math.inf
        self._error: Exception | None = None
        self._has_ended_loop = False
        self._is_leaving = False

    # The application's side.

    def next_turn(self, last: Turn | None, wanted: Wanted) -> Future[Turn | None]:
        """Finishes the `last` turn of a loop, and asks for the next one. None ends the loop."""
        if self.left.done():
            future: Future[Turn | None] = Future(self._runtime)
            self._answer_after_end(future, last)
            return future
        return self._runtime.ask(self._on_request, last, wanted)

    def commit(self, record: Record | None) -> Future[bool]:
        """Commits up to a record, or all returned records."""
        if self.options.commits != "manual":
            raise InvalidArgumentError("commit needs a consumer with auto_commit=False")
        if record is None:
            return self._runtime.ask(self._on_commit, None, 0)
        return self._runtime.ask(self._on_commit, record._assignment, int(record.offset) + 1)

    def stop(self) -> None:
        """Ends the loop after its current record."""
        self.is_stopped = True
        self._end_turn()
        self._runtime.post(self._advance)

    def leave(self, timeout: float | None = None) -> Future[None]:
        """Commits the processed records, and leaves the group."""
        self.stop()
        if self._runtime.find_error():
            self.left.set_result(None)
        self._runtime.post(self._on_leave, timeout)
        return self.left

    # The event thread's side.

    def start(self) -> None:
        """Begins to join."""
        self._join.accepted_codecs.extend(accepted_codecs())
        self._join_at = 0
        self._advance()

    def offsets_of(self, future: Future[CommitOffsetsRequest], turn: Turn) -> None:
        """Returns the commit of the records that a turn has returned, for a transaction."""
        if self._error:
            future.set_error(self._error)
            return
        *_, (partition, chunk, end) = turn.ends(turn.returned)
        assignment = partition.assignment
        offset = OffsetCommit(
            topic=assignment.topic,
            topic_id=assignment.topic_id,
            partition=assignment.partition,
            generation=assignment.generation,
            next_offset=chunk.offsets[end - 1] + 1,
        )
        join = self._join
        future.set_result(
            CommitOffsetsRequest(group=join.group, member_id=join.member_id, offsets=[offset])
        )

    def on_transaction(self, turn: Turn, is_stored: bool) -> None:
        """Notes the outcome of the transaction for a turn, which fails if its partition is lost."""
        if is_stored:
            self._note_progress(turn, turn.returned)
            for partition, chunk, end in turn.ends(turn.returned):
                self._buffer.remove(partition, chunk, end)
        elif self._is_assigned(turn.slices[0].partition):
            self._forget_stream()

    def _advance(self) -> None:
        """Does everything that is due, and sets a timer for the next such time."""
        if self.left.done():
            return
        now = self._clock()
        if self._stream and now >= self._silent_at:
            self._stream.avoid_node()
            self._forget_stream()
        if now >= self._resume_by:
            self._lose_former()
        if now >= self._overdue_at and not self._is_leaving:
            self._on_too_slow()
        due = [self._silent_at, self._resume_by if self._former else math.inf]
        if not (self._is_leaving or self._is_hanging or self._error):
            if now >= self._join_at:
                self._open_stream()
            due.append(self._join_at)
        if self._request:
            self._grant_credit(self._request.wanted.max_records)
            due += [self._answer(self._request, now), now + self.options.processing_timeout / 4]
        due.append(self._commit_when_due(now))
        self._confirm_commits()
        if self._overdue_at == math.inf and self._waits_for_application():
            self._overdue_at = now + self.options.processing_timeout + _TIMEOUT_MARGIN
        due.append(self._overdue_at)
        if min(due) < self._wake_at and not self._is_leaving:
            self._wake_at = min(due)
            self._runtime.call_at(self._wake_at, partial(self._on_timer, self._wake_at))

    def _waits_for_application(self) -> bool:
        """Returns True if the application is outside of the library, and has work to finish."""
        if self._request or self._is_hanging:
            return False
        has_uncommitted = any(it.processed < it.returned for it in self._partitions())
        return bool(has_uncommitted or self._buffer.count or self._new or self._revoked)

    def _on_too_slow(self) -> None:
        """Leaves the partitions to other members, until the application asks for records again."""
        log.warning("group %s: %s", self._join.group, _TOO_SLOW)
        self._commit()
        self._forget_stream()
        self._lose_former()
        self._overdue_at = math.inf
        self._is_hanging = self._request is None

    def _on_timer(self, wake_at: float) -> None:
        if wake_at == self._wake_at:
            self._wake_at = math.inf
            self._advance()

    def _on_request(self, future: Future[Turn | None], last: Turn | None, wanted: Wanted) -> None:
        if self._is_leaving or (self._has_ended_loop and last is None):
            self._answer_after_end(future, last)
            return
        replaced = ConflictError(
            "another loop has taken over the consumer: call consume in each thread or task"
        )
        if last is not None and last is not self._turn:
            future.set_error(replaced)
            return
        if self._request:
            self._request.future.set_error(replaced)
        self._settle_turn()
        if last is None and self.options.commits == "manual":
            self._return_to_commits()
        idle_timeout = math.inf if wanted.idle_timeout is None else wanted.idle_timeout
        self._request = _Request(future, wanted, self._clock() + idle_timeout)
        self._is_hanging = False
        self._overdue_at = math.inf
        self._advance()

    def _answer_after_end(self, future: Future[Turn | None], last: Turn | None) -> None:
        if last is None:
            # An empty loop would look like an empty topic.
            text = "the consumer is stopped or closed: create another one with consume"
            future.set_error(ClosedError(text))
        else:
            future.set_result(None)

    def _settle_turn(self) -> None:
        """Removes what the last turn has processed. The rest will be delivered again."""
        turn = self._turn
        if turn is None:
            return
        self._end_turn()
        self._read_progress()
        self._turn = None
        if turn.on_processed:
            if turn.processed:
                turn.on_processed(turn.result)
        elif self.options.commits != "transactional":
            for partition, chunk, end in turn.ends(turn.processed):
                self._buffer.remove(partition, chunk, end)

    def _return_to_commits(self) -> None:
        """Lets a new loop begin at the manual commits.

        DURABILITY: the last loop may have failed at any record that it has not committed. A later
        commit would cover that record.
        """
        uncommitted = [it for it in self._partitions() if it.processed < it.returned]
        if uncommitted:
            self._forget_stream()
        for partition in uncommitted:
            self._buffer.truncate(partition)
            partition.start_at(partition.processed)

    def _end_turn(self) -> None:
        if turn := self._turn:
            turn.until = 0

    def _read_progress(self) -> None:
        if turn := self._turn:
            self._note_progress(turn, turn.processed if self.options.commits == "auto" else 0)

    def _note_progress(self, turn: Turn, processed: int) -> None:
        for partition, chunk, end in turn.ends(turn.returned):
            partition.returned = max(partition.returned, chunk.offsets[end - 1] + 1)
            partition.taken = max(partition.taken, chunk.offset_after(end))
        for partition, chunk, end in turn.ends(processed):
            partition.mark_processed(chunk.offsets[end - 1] + 1)

    def _answer(self, request: _Request, now: float) -> float:
        """Gives a loop its next turn if there is one. Otherwise, returns when to try again."""
        turn = self._next_callback()
        if turn is None and not (self.is_stopped or self._error):
            turn = self._next_records(request, now)
            if turn is None:
                has_batch = request.batch_due_at < math.inf
                return request.batch_due_at if has_batch else request.idle_at
        self._request = None
        self._turn = turn
        if self.is_stopped:
            self._end_turn()  # Another thread may have called `stop` just now.
        if turn is None and self._error and not self.is_stopped:
            request.future.set_error(self._error)
        else:
            self._has_ended_loop = turn is None
            request.future.set_result(turn)
        return math.inf

    def _next_callback(self) -> Turn | None:
        options = self.options
        if self._lost:
            return self._announce(options.on_lost, self._lost, self._on_lost_done)
        if self._revoked:
            return self._announce(options.on_revoke, self._revoked, self._on_revoke_done)
        if self.is_stopped:
            remaining = [it for it in self._partitions() if it.is_announced]
            return self._announce(options.on_revoke, remaining, _forget) if remaining else None
        if self._new:
            for partition in self._new:
                partition.is_announced = True
            turn = self._announce(options.on_assign, self._new, self._on_assign_done)
            assert turn, "only a member with on_assign lets new partitions wait"
            turn.check_result = _check_start_offsets
            return turn
        return None

    def _announce(
        self,
        callback: Callable[[list[TopicPartition]], object] | None,
        partitions: list[Partition],
        finish: Callable[[list[Partition], Any], None],
    ) -> Turn | None:
        """Returns the turn for a callback. Without one, finishes this step and returns the next."""
        partitions = list(partitions)
        if callback is None:
            finish(partitions, None)
            return self._next_callback()
        turn = Turn([], 0, self._clock)
        turn.callback = partial(callback, [it.name for it in partitions])
        turn.on_processed = partial(finish, partitions)
        return turn

    def _on_lost_done(self, partitions: list[Partition], _: None) -> None:
        self._lost = [it for it in self._lost if it not in partitions]

    def _on_revoke_done(self, partitions: list[Partition], _: None) -> None:
        # The callback has run, even if a partition was lost meanwhile.
        self._on_lost_done(partitions, None)
        self._release(partitions)

    def _on_assign_done(
        self, partitions: list[Partition], offsets: dict[TopicPartition, int]
    ) -> None:
        for partition in partitions:
            if partition in self._new:
                self._new.remove(partition)
                partition.is_started = True
                partition.start_at(offsets.get(partition.name, partition.taken))
                start = ConsumeStart(
                    assignment_id=partition.assignment.assignment_id, next_offset=partition.taken
                )
                self._send(ConsumeRequest(start=start))

    def _next_records(self, request: _Request, now: float) -> Turn | None:
        buffer, wanted = self._buffer, request.wanted
        has_lease = now < self._lease_ends_at
        ready = [it for it in buffer.ready if has_lease and self._is_assigned(it)]
        for partition in ready:
            if gap := partition.chunks[0].gap:
                turn = Turn([], 0, self._clock)
                turn.callback = partial(self.options.on_gap or _warn_of_gap, gap)
                chunk = partition.chunks[0]
                turn.on_processed = lambda _: buffer.remove(partition, chunk, 0)  # noqa: B023
                return turn
        if not ready:
            request.batch_due_at = math.inf
            return Turn([], now + _TURN, self._clock) if now >= request.idle_at else None
        request.batch_due_at = min(request.batch_due_at, now + wanted.max_wait)
        is_full = buffer.count >= wanted.max_records or buffer.bytes >= _BUFFER_BYTES
        if not is_full and now < request.batch_due_at:
            return None
        length = _TURN
        if self.options.commits == "transactional":
            ready, length = ready[:1], _TRANSACTION_TURN
        slices = buffer.view(ready, wanted.max_records, _BUFFER_BYTES)
        return Turn(slices, min(now + length, self._lease_ends_at), self._clock)

    def _grant_credit(self, wanted: int) -> None:
        """Asks for further records. Even without bytes, this is a sign of life."""
        if not self._stream:
            return
        full_topics = self._full_topics()
        paused: list[int] = []
        resumed: list[int] = []
        for assignment_id, partition in self._assigned.items():
            is_full = (partition.is_started and self._buffer.count >= wanted) and (
                partition.bytes >= _PARTITION_BYTES or partition.assignment.topic in full_topics
            )
            if is_full != partition.is_paused:
                partition.is_paused = is_full
                (paused if is_full else resumed).append(assignment_id)
        if paused:
            self._send(ConsumeRequest(pause=ConsumePause(assignment_ids=paused)))
        if resumed:
            # The node reads in this order, and the topic may be full again after a few partitions.
            resumed.sort(key=lambda it: self._assigned[it].last_arrival)
            self._send(ConsumeRequest(resume=ConsumeResume(assignment_ids=resumed)))
        credit = self._credit.owed if self._buffer.bytes < _BUFFER_BYTES else 0
        if credit >= self._credit.bytes_max // 4 or self._clock() >= self._sent_at + _TURN:
            self._credit.owed -= credit
            self._send(ConsumeRequest(credit=ConsumeCredit(bytes=credit)))

    def _full_topics(self) -> set[str]:
        """Returns the topics that occupy more of the buffer than remains free for other topics."""
        sizes: Counter[str] = Counter()
        for partition in self._assigned.values():
            sizes[partition.assignment.topic] += partition.bytes
        if len(sizes) == 1:
            return set()
        free = max(_BUFFER_BYTES - self._buffer.bytes, 0)
        return {topic for topic, size in sizes.items() if size > free}

    def _commit_when_due(self, now: float) -> float:
        """Commits unless the last commit is recent. Returns when to try again."""
        self._read_progress()
        if self.is_stopped or now >= self._committed_at + _COMMIT_INTERVAL:
            self._commit()
        elif any(it.processed > it.committed for it in self._assigned.values()):
            return self._committed_at + _COMMIT_INTERVAL
        # A slow record must not delay the commit of the earlier ones in its turn.
        turn = self._turn
        return now + _COMMIT_INTERVAL if turn and turn.count and now <= turn.until else math.inf

    def _commit(self) -> None:
        """Commits all processed records."""
        offsets = []
        for assignment_id, partition in self._assigned.items():
            if partition.processed > partition.committed:
                offset = partition.committed = partition.processed
                offsets.append(AssignmentCommit(assignment_id=assignment_id, next_offset=offset))
        if offsets:
            self._committed_at = self._clock()
            # The node responds only to a commit with a request id.
            request_id = int(self.options.commits == "manual")
            self._send(ConsumeRequest(commit=ConsumeCommit(offsets=offsets, request_id=request_id)))

    def _on_commit(self, future: Future[bool], assignment: int | None, next_offset: int) -> None:
        if self._is_leaving:
            future.set_error(ClosedError("the consumer is closed: commit inside its `with` block"))
            return
        self._read_progress()
        partitions = self._partitions()
        processed = sum(it.processed for it in partitions)
        if assignment is None:
            failure = _MOVED if self._has_lost_records else ""
            self._has_lost_records = False
        else:
            partitions = [it for it in partitions if it.id == assignment]
            failure = "" if partitions else _MOVED
        for partition in partitions:
            partition.mark_processed(partition.taken if assignment is None else next_offset)
            if partition.commit_error:  # The failed commit is sent again.
                partition.commit_error, partition.committed = "", partition.confirmed
        if sum(it.processed for it in self._partitions()) > processed:
            self._overdue_at = math.inf
        commit = _Commit(future, {it: it.processed for it in partitions}, failure)
        self._commits.append(commit)
        give_up = partial(self._end_commit, commit, "the cluster does not answer")
        self._runtime.limit(future, self._connection.timeout, give_up)
        self._runtime.limit(future, None, give_up)
        self._commit()
        self._advance()

    def _confirm_commits(self) -> None:
        for commit in list(self._commits):
            errors = [it.commit_error for it, end in commit.offsets.items() if it.confirmed < end]
            if self._error:
                commit.future.set_error(self._error)
                self._commits.remove(commit)
            elif all(errors):
                self._end_commit(commit, commit.failure or next(iter(errors), ""))

    def _end_commit(self, commit: _Commit, failure: str) -> None:
        self._commits.remove(commit)
        if failure:
            self._warn_of_repetition(failure)
        commit.future.set_result(not failure)

    def _on_leave(self, timeout: float | None) -> None:
        if self.left.done():
            return
        if not self._is_leaving:
            self._settle_turn()
            self._commit()
            self._send(ConsumeRequest(leave=ConsumeLeave()))
            self._is_leaving = True
            if self._request:
                self._request.future.set_result(None)
                self._request = None
        if not self._stream:
            is_pending = any(it.processed > it.confirmed for it in self._former)
            self._end("the node does not answer" if is_pending else None)
            return
        give_up = partial(self._end, "the node does not answer")
        self._runtime.limit(self.left, timeout, give_up)
        if timeout is None:
            self._runtime.limit(self.left, self._connection.timeout, give_up)

    def _end(self, failure: object) -> None:
        if failure:
            self._warn_of_repetition(failure)
        self._confirm_commits()
        for commit in list(self._commits):
            self._end_commit(commit, "the consumer was closed")
        self._forget_stream()
        self.joined.set_result(None)
        self.left.set_result(None)

    def _warn_of_repetition(self, cause: object) -> None:
        text = "group %s may get its last records again, because their commit is not confirmed: %s"
        log.warning(text, self._join.group, cause)

    def _send(self, request: ConsumeRequest) -> None:
        if self._stream and not self._is_leaving:
            self._stream.send(request)
            self._sent_at = self._clock()

    def _release(self, partitions: list[Partition]) -> None:
        """Commits the processed records, and then lets other members have the partitions."""
        self._commit()
        _forget(partitions, None)
        ids = [it.assignment.assignment_id for it in partitions if self._is_assigned(it)]
        if ids:
            self._send(ConsumeRequest(revoke_ack=ConsumeRevokeAck(assignment_ids=ids)))
        for assignment_id in ids:
            self._lose(self._assigned.pop(assignment_id))

    def _lose(self, partition: Partition) -> None:
        self._drop_records(partition)
        self._has_lost_records |= partition.processed < partition.returned
        partition.commit_error = _MOVED
        for due in self._new, self._revoked:
            if partition in due:
                due.remove(partition)
        if partition.is_announced:
            partition.is_announced = False
            self._lost.append(partition)
            self._end_turn()

    def _drop_records(self, partition: Partition) -> None:
        if self._chunks_in_turn(partition):
            self._end_turn()
            self._read_progress()
        self._buffer.truncate(partition)

    def _chunks_in_turn(self, partition: Partition) -> int:
        return sum(it.partition is partition for it in self._turn.slices) if self._turn else 0

    def _lose_former(self) -> None:
        while self._former:
            self._lose(self._former.pop())

    def _partitions(self) -> list[Partition]:
        return [*self._assigned.values(), *self._former]

    def _is_assigned(self, partition: Partition) -> bool:
        return self._assigned.get(partition.assignment.assignment_id) is partition

    # The stream.

    def _open_stream(self) -> None:
        self._join_at = math.inf
        self._credit = Credit(self._clock())
        self._join.credit_bytes = self._credit.bytes_max
        del self._join.positions[:]
        for partition in self._former:
            position = ResumePosition(
                topic_id=partition.assignment.topic_id,
                partition=partition.assignment.partition,
                generation=partition.assignment.generation,
                next_offset=partition.received,
            )
            self._join.positions.append(position)
        self._runtime.spawn(self._read_stream, ConsumeRequest(join=self._join))

    def _read_stream(self, first: ConsumeRequest) -> None:
        """Runs in the pool. The credit limits the messages that wait for the event thread."""
        post = self._runtime.post
        try:
            stream = Stream(self._runtime, self._connection, first, self._on_delay)
            post(self._on_opened, stream)
            for response in stream:
                post(self._on_response, stream, response)
            post(self._on_ended, None)
        except Exception as error:
            post(self._on_ended, error)

    def _on_opened(self, stream: Stream) -> None:
        if self._is_leaving or self._is_hanging:
            stream.cancel()
        else:
            self._stream = stream
            self._sent_at = -math.inf

    def _on_delay(self, stream: Stream) -> None:
        """Waits longer for a message, but does not renew the lease: see `_stream`."""
        now = self._clock()
        if stream is self._stream and now < self._silent_at:
            self._silent_at = max(self._silent_at, now + self._lease)

    def _on_ended(self, error: Exception | None) -> None:
        if self._is_leaving:
            if not self.left.done():
                self._end(error)
            return
        self._forget_stream()
        if error is None:
            self._join_at = 0
        elif not isinstance(error, QuipuError) or not is_temporary(error):
            self._fail(error)
        elif error.reason == "SLOW_CONSUMER":
            if not self._is_hanging:
                self._on_too_slow()
            self._join_at = 0
        elif not self.joined.done() and self._retries.time_left() <= 0:
            self._fail(self._retries.give_up(error))
        else:
            self._join_at = self._clock() + self._retries.next_pause(error)
        self._advance()

    def _fail(self, error: Exception) -> None:
        self._error = self._error or error
        self._forget_stream()
        self._lose_former()
        self.joined.set_error(self._error)

    def _forget_stream(self) -> None:
        if self._stream:
            self._stream.cancel()
        self._stream = None
        self._end_turn()
        assigned, self._assigned = self._assigned.values(), {}
        for partition in assigned:
            # The results of a transaction may be lost, so a new stream begins at the committed
            # offsets.
            is_transactional = self.options.commits == "transactional"
            if is_transactional or partition.is_revoked or not partition.is_started:
                self._lose(partition)
            else:
                # Each stream has its own credit, so the buffer would grow with each one.
                self._buffer.truncate(partition, keep=self._chunks_in_turn(partition) or 1)
                self._former.append(partition)
        self._lease_ends_at = self._silent_at = self._resume_by = math.inf

    def _on_response(self, stream: Stream, response: ConsumedData | ConsumeResponse) -> None:
        # After a freeze of the process, the message may be as old as the freeze.
        if stream is self._stream and self._clock() < self._silent_at:
            self._handle(response)
            if self._stream:
                self._lease_ends_at = self._silent_at = self._clock() + self._lease
        self._advance()

    def _handle(self, response: ConsumedData | ConsumeResponse) -> None:
        if isinstance(response, ConsumedData):
            self._retries.reset()
            self._credit.use(response.credit_used_bytes, self._clock())
            partition = self._assigned.get(response.assignment_id)
            if partition and not partition.is_revoked:
                for chunk in response.chunks:
                    self._buffer.add(partition, chunk)
            return
        match response.WhichOneof("message"):
            case "joined":
                self._on_joined(response.joined)
            case "heartbeat":
                self._retries.reset()
            case "assigned":
                for assignment in response.assigned.assignments:
                    if self._stream:
                        self._assign(assignment)
            case "gap":
                if partition := self._assigned.get(response.gap.assignment_id):
                    chunk = Chunk(*partition.name, response.gap.to_offset)
                    chunk.gap = gap_of(*partition.name, response.gap)
                    self._buffer.add(partition, chunk)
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

    def _on_joined(self, joined: ConsumeJoined) -> None:
        if self._group_id not in ("", joined.group_id):
            # The new group may read other topics, and uses the same generations again.
            text = f"group {self._join.group!r} was deleted and created again"
            self._fail(NotFoundError(f"{text}: start the consumer again", "UNKNOWN_GROUP"))
            return
        self._group_id = joined.group_id
        if joined.member_id != self._join.member_id:
            self._lose_former()
        self._join.member_id = joined.member_id
        self._lease = 2.5 * joined.heartbeat_interval_ms / 1000
        self._resume_by = self._clock() + joined.session_timeout_ms / 1000
        self.joined.set_result(None)

    def _revoke(self, partition: Partition) -> None:
        partition.is_revoked = True
        self._drop_records(partition)
        if partition in self._new:
            self._new.remove(partition)
        is_in_use = self.options.commits == "manual" or self._chunks_in_turn(partition)
        if partition.is_announced and (is_in_use or self.options.on_revoke):
            self._revoked.append(partition)
            self._end_turn()
        else:
            self._read_progress()
            self._release([partition])

    def _assign(self, assignment: Assignment) -> None:
        name = TopicPartition(assignment.topic, assignment.partition)
        partition = next((it for it in self._former if it.name == name), None)
        if assignment.resumed and not (partition and partition.received == assignment.next_offset):
            # DURABILITY: records before the resumed offset may be unprocessed.
            self._forget_stream()
            self._lose_former()
            return
        if partition:
            self._former.remove(partition)
        if partition and assignment.resumed:
            partition.assignment = assignment
            partition.is_paused = False
            # The last commits of the broken stream may be lost, so they are sent again.
            partition.committed = partition.confirmed
        else:
            if partition:
                self._lose(partition)
            partition = Partition(assignment)
            if self.options.on_assign:
                self._new.append(partition)
                self._end_turn()
            else:
                partition.is_started = partition.is_announced = True
        self._assigned[assignment.assignment_id] = partition
        log.info("group %s reads %s/%d from %d", self._join.group, *name, assignment.next_offset)


def _forget(partitions: list[Partition], _: None) -> None:
    for partition in partitions:
        partition.is_announced = False


def _warn_of_gap(gap: Gap) -> None:
    log.warning("%s", gap)


def _check_start_offsets(offsets: object) -> dict[TopicPartition, int]:
    if offsets is None:
        return {}
    expected = "on_assign must return None, or a dict from TopicPartition to the next offset"
    if not isinstance(offsets, Mapping):
        raise TypeError(f"{expected}, not {type(offsets).__name__}")
    for name, offset in offsets.items():
        is_name = isinstance(name, tuple) and [*map(type, name)] == [str, int]
        if not (is_name and isinstance(offset, int) and 0 <= offset < 2**63):
            raise TypeError(f"{expected}, not {{{name!r}: {offset!r}}}")
    return dict(offsets)
