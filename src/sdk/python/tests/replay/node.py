"""The node of the transcripts, behind the interface of a gRPC channel."""

import itertools
from collections import defaultdict, deque
from collections.abc import Iterator
from dataclasses import dataclass, field

import grpc

from quipu.v1.cluster_pb2 import GetTopologyResponse
from quipu.v1.group_pb2 import DescribeGroupResponse
from quipu.v1.log_pb2 import ConsumeJoin, ConsumeRequest, ConsumeResponse
from quipu.v1.record_pb2 import RecordBatch
from quipu.v1.transaction_pb2 import WriteRequest, WriteResponse

from .world import World

TOPIC = "orders"
GROUP = "billing"
HEARTBEAT_MS = 3000


class Status(grpc.RpcError):
    def __init__(self, code: str = "UNAVAILABLE", reason: str = "") -> None:
        self.code = lambda: grpc.StatusCode[code]
        self.details = lambda: f"{reason}: as the transcript says" if reason else "broken"
        self.trailing_metadata = lambda: ()


@dataclass
class Entry:
    """An `append` or a `gap`."""

    records: list[int]
    end: int
    gap_from: int | None = None


@dataclass
class Partition:
    log: list[Entry] = field(default_factory=list)
    committed: int = 0
    is_granted: bool = False
    generation: int = 0
    resumable_from: int = 0
    """The lowest generation that a position may have."""
    revoked: Assignment | None = None
    processed: set[int] = field(default_factory=set)
    """The offsets of processed records, and the last offsets of processed gaps."""
    chosen_start: int = 0

    def passed_by(self, next_offset: int) -> list[int]:
        """Returns the offsets of the records that a commit passes."""
        offsets = (offset for entry in self.log for offset in entry.records)
        return [offset for offset in offsets if self.committed <= offset < next_offset]


@dataclass
class Assignment:
    id: int
    partition: int
    reached: int
    is_sending: bool
    records_end: int = 0
    is_acknowledged: bool = False
    is_lost: bool = False


class Stream:
    """A Consume call, as gRPC returns it."""

    def __init__(self, world: World, token: str) -> None:
        self.token = token
        self.join = ConsumeJoin()
        self.assignments: dict[int, Assignment] = {}
        self.is_deaf = self.is_mute = self.has_left = False
        self.heartbeat_ms = world.now_ms + HEARTBEAT_MS
        self._world = world
        self._responses: deque[bytes | BaseException] = deque()

    def send(self, **message: object) -> None:
        if not self.is_mute:
            self._responses.append(ConsumeResponse(**message).SerializeToString())

    def end(self, status: BaseException) -> None:
        self._responses.append(status)

    def cancel(self) -> None:
        self._responses.appendleft(Status("CANCELLED"))

    def __iter__(self) -> Stream:
        return self

    def __next__(self) -> bytes:
        self._world.block_until(lambda: self._responses)
        response = self._responses.popleft()
        if isinstance(response, BaseException):
            raise response
        return response


class Node:
    """A method `do_x` is the step `x`. Broken rules are collected in `violations`."""

    def __init__(self, world: World) -> None:
        self.partitions: defaultdict[int, Partition] = defaultdict(Partition)
        self.violations: list[str] = []
        self._world = world
        self._stream: Stream | None = None
        self._last_stream: Stream | None = None
        self._counter = 1
        self._ids = map(str, itertools.count())
        self._group_id = next(self._ids)
        self._member_id = next(self._ids)
        self._is_down = False
        self._expired_tokens: set[str] = set()
        world.on_tick.append(self._send_heartbeat)

    # The steps.

    def do_append(self, partition: int, records: list[int], next: int | None = None) -> None:
        self.partitions[partition].log.append(Entry(records, next or records[-1] + 1))
        self._send_records()

    def do_gap(self, partition: int, from_: int, to: int) -> None:
        self.partitions[partition].log.append(Entry([], to, from_))
        self._send_records()

    def do_assign(
        self, partition: int, committed: int | None = None, resumable: bool = False
    ) -> None:
        state = self.partitions[partition]
        state.is_granted = True
        if committed is not None:
            state.committed = committed
        if not resumable:
            state.resumable_from = self._counter
        if self._stream:
            self._assign(self._stream, partition)

    def do_revoke(self, partition: int) -> None:
        self.partitions[partition].is_granted = False
        if self._stream:
            assignment = self.partitions[partition].revoked = self._assignment_of(partition)
            assignment.is_sending = False
            self._stream.send(revoke={"assignment_ids": [assignment.id], "deadline_ms": 60_000})

    def do_lose(self, partition: int) -> None:
        self.partitions[partition].is_granted = False
        if self._stream:
            assignment = self._assignment_of(partition)
            assignment.is_sending, assignment.is_lost = False, True
            lost = {"assignment_ids": [assignment.id], "reason": "LOST_REASON_REASSIGNED"}
            self._stream.send(lost=lost)

    def do_expel(self) -> None:
        self._member_id = next(self._ids)
        for partition in self.partitions.values():
            partition.resumable_from = self._counter

    def do_end(self, code: str = "UNAVAILABLE", reason: str = "") -> None:
        if self._stream:
            self._stream.end(Status(code, reason))
            self._stream = None

    def do_drop_requests(self) -> None:
        self._stream.is_deaf = True

    def do_freeze(self) -> None:
        self._stream.is_deaf = self._stream.is_mute = True

    def do_down(self) -> None:
        self._is_down = True

    def do_up(self) -> None:
        self._is_down = False

    def do_expire_token(self) -> None:
        self._expired_tokens.add(self._stream.token)
        self.do_end("UNAUTHENTICATED", "INVALID_TOKEN")

    def do_recreate_group(self) -> None:
        self._group_id = next(self._ids)
        self.do_expel()

    def do_expect_committed(self, offsets: dict[str, int]) -> None:
        found = {index: self.partitions[int(index)].committed for index in offsets}
        assert found == offsets, f"the committed offsets are {found}"

    def do_expect_released(self, partition: int) -> None:
        assert self._is_released(partition), "the member has kept the partition"

    def do_expect_kept(self, partition: int) -> None:
        assert not self._is_released(partition), "the member has released the partition"

    def do_expect_connected(self) -> None:
        assert self._stream, "no stream is open"

    def do_expect_absent(self) -> None:
        assert not self._stream, "a stream is open"

    def do_expect_left(self) -> None:
        self.do_expect_absent()
        assert self._last_stream.has_left, "the member has sent no `leave`"

    # The channel.

    def close(self) -> None:
        if self._stream:
            self._stream.cancel()

    def unary_unary(self, path: str, *_: object):
        def call(request: bytes, timeout: float, metadata: tuple) -> object:
            if dict(metadata)["authorization"] in self._expired_tokens:
                raise Status("UNAUTHENTICATED", "INVALID_TOKEN")
            match path.rpartition("/")[2]:
                case "GetTopology":
                    if self._is_down or (self._stream and self._stream.is_mute):
                        raise Status
                    return GetTopologyResponse()
                case "DescribeGroup":
                    return DescribeGroupResponse(group={"name": GROUP, "topics": [TOPIC]})
                case "Write":
                    return self._write(WriteRequest.FromString(request))
            raise AssertionError(f"the node has no call {path}")

        return call

    def stream_stream(self, *_: object):
        def call(requests: Iterator[ConsumeRequest], metadata: tuple) -> Stream:
            stream = Stream(self._world, dict(metadata)["authorization"])
            if self._is_down:
                stream.end(Status())
            elif stream.token in self._expired_tokens:
                stream.end(Status("UNAUTHENTICATED", "INVALID_TOKEN"))
            else:
                self._world.spawn(self._serve, stream, requests)
            return stream

        return call

    def _serve(self, stream: Stream, requests: Iterator[ConsumeRequest]) -> None:
        self._join(stream, next(requests).join)
        for request in requests:
            if stream is self._stream and not stream.is_deaf:
                self._handle(stream, request)
        if stream is self._stream:
            self._stream = None

    def _join(self, stream: Stream, join: ConsumeJoin) -> None:
        self.do_end()
        self._stream = self._last_stream = stream
        stream.join = join
        if join.member_id != self._member_id:
            self.do_expel()
        joined = {
            "group_id": self._group_id,
            "member_id": self._member_id,
            "session_timeout_ms": 9000,
            "heartbeat_interval_ms": HEARTBEAT_MS,
            "disconnect_timeout_ms": 3000,
        }
        stream.send(joined=joined)
        for index, partition in sorted(self.partitions.items()):
            if partition.is_granted:
                self._assign(stream, index)

    def _assign(self, stream: Stream, index: int) -> None:
        partition = self.partitions[index]
        position = next((it for it in stream.join.positions if it.partition == index), None)
        is_resumed = position is not None and position.generation >= partition.resumable_from
        offset = position.next_offset if is_resumed else partition.committed
        if position is not None:
            stream.join.positions.remove(position)
        number = partition.generation = self._counter
        self._counter += 1
        is_started = is_resumed or not stream.join.manual_start
        stream.assignments[number] = Assignment(number, index, offset, is_started)
        assignment = {
            "assignment_id": number,
            "generation": number,
            "topic": TOPIC,
            "topic_id": TOPIC,
            "partition": index,
            "next_offset": offset,
            "resumed": is_resumed,
        }
        stream.send(assigned={"assignments": [assignment]})
        self._send_records()

    def _handle(self, stream: Stream, request: ConsumeRequest) -> None:
        match request.WhichOneof("message"):
            case "commit":
                outcomes = [self._commit(stream, offset) for offset in request.commit.offsets]
                if request_id := request.commit.request_id:
                    stream.send(committed={"request_id": request_id, "outcomes": outcomes})
            case "start":
                assignment = stream.assignments[request.start.assignment_id]
                is_granted = self.partitions[assignment.partition].is_granted
                if is_granted and not (assignment.is_sending or assignment.is_lost):
                    assignment.is_sending = True
                    if request.start.HasField("next_offset"):
                        assignment.reached = request.start.next_offset
                    self._send_records()
            case "revoke_ack":
                for number in request.revoke_ack.assignment_ids:
                    stream.assignments[number].is_acknowledged = True
            case "leave":
                self.do_expel()
                stream.has_left = True
                stream.end(StopIteration())
                self._stream = None
            case kind:
                assert kind in ("credit", "pause", "resume", "heartbeat"), f"unexpected {kind}"

    def _commit(self, stream: Stream, offset) -> dict:
        outcome = {"assignment_id": offset.assignment_id}
        assignment = stream.assignments.get(offset.assignment_id)
        if assignment is None or assignment.is_lost or assignment.is_acknowledged:
            error = {"reason": "ERROR_REASON_PARTITION_NOT_ASSIGNED", "message": "not assigned"}
            return outcome | {"error": error}
        self._raise_commit(assignment.partition, offset.next_offset)
        return outcome | {"next_offset": self.partitions[assignment.partition].committed}

    def _write(self, request: WriteRequest) -> WriteResponse:
        [[offset]] = [commit.offsets for commit in request.offsets]
        partition = self.partitions[offset.partition]
        if not partition.is_granted or offset.generation != partition.generation:
            raise Status("FAILED_PRECONDITION", "ILLEGAL_GENERATION")
        results = [it.value.decode() for part in request.records for it in part.batch.records]
        expected = [f"{offset.partition}:{it}" for it in partition.passed_by(offset.next_offset)]
        if results != expected:
            self.violations.append(f"a transaction has the results {results}, not {expected}")
        self._raise_commit(offset.partition, offset.next_offset)
        return WriteResponse()

    def _raise_commit(self, index: int, next_offset: int) -> None:
        partition = self.partitions[index]
        first = max(partition.committed, partition.chosen_start)
        gaps = (it for it in partition.log if it.gap_from is not None)
        passed = [it for it in partition.passed_by(next_offset) if it >= first]
        passed += [it.end - 1 for it in gaps if first < it.end <= next_offset]
        if skipped := sorted(set(passed) - partition.processed):
            self.violations.append(f"the commit of {index}:{next_offset} skips {skipped}")
        partition.committed = max(partition.committed, next_offset)

    def _send_records(self) -> None:
        for assignment in self._stream.assignments.values() if self._stream else ():
            for entry in self.partitions[assignment.partition].log:
                if assignment.is_sending and entry.end > assignment.reached:
                    self._send_entry(assignment, entry)
                    assignment.reached = entry.end

    def _send_entry(self, assignment: Assignment, entry: Entry) -> None:
        if entry.gap_from is not None:
            offsets = {
                "from_offset": max(entry.gap_from, assignment.reached),
                "to_offset": entry.end,
            }
            self._stream.send(gap={"assignment_id": assignment.id, **offsets})
            return
        batches = []
        for offset in entry.records:
            if offset >= assignment.reached:
                batch = RecordBatch(records=[{"value": b"%d" % offset}])
                batches.append({"base_offset": offset, "record_count": 1, "batch": batch})
                assignment.records_end = offset + 1
        data = {
            "assignment_id": assignment.id,
            "topic": TOPIC,
            "partition": assignment.partition,
            "batches": batches,
            "next_offset": entry.end,
            "credit_used_bytes": 1,
        }
        self._stream.send(data=data)

    def _send_heartbeat(self) -> None:
        if self._stream and self._world.now_ms >= self._stream.heartbeat_ms:
            self._stream.heartbeat_ms += HEARTBEAT_MS
            self._stream.send(heartbeat={})

    def _assignment_of(self, partition: int) -> Assignment:
        return self._stream.assignments[self.partitions[partition].generation]

    def _is_released(self, index: int) -> bool:
        partition = self.partitions[index]
        revoked = partition.revoked
        return revoked.is_acknowledged or partition.committed >= revoked.records_end
