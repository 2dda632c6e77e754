"""A Consume call, and the decision whether its silence means a slow network or a lost node.

A node sends a heartbeat when it has nothing else to send. But gRPC shows only whole messages, and
one stored batch can take minutes on a slow network. So when a heartbeat is late, the stream asks
the node on another connection. If the node answers there, the stream keeps waiting.
"""

from __future__ import annotations

import math
import queue
from collections.abc import Callable, Iterator
from typing import Any

import grpc

from ._connection import Connection
from ._decode import ConsumedData, parse_response
from ._errors import UnavailableError
from ._runtime import Runtime
from .v1.log_pb2 import ConsumeRequest, ConsumeResponse

# The interval of the heartbeats on a stream without a group.
_HEARTBEAT_INTERVAL = 5.0
# The number of intervals after which a heartbeat is late.
_LATE = 1.25
# The number of intervals for which a stream always waits if its node is reachable.
_MISSED_MAX = 3


class Stream:
    """A Consume call. A thread of the pool reads it, and any thread can send on it or cancel it."""

    def __init__(
        self,
        runtime: Runtime,
        connection: Connection,
        first: ConsumeRequest,
        on_delay: Callable[[Stream], None] = lambda _: None,
    ) -> None:
        """Begins the call. The event thread calls `on_delay` while a silent node is reachable."""
        self._runtime = runtime
        self._connection = connection
        self._on_delay = on_delay
        self._node = node = connection.choose_node()
        self._has_pings = not node.is_slow()
        self._channel = node.channel if self._has_pings else node.bulk_channel
        # Each request answers records or a revocation, so the credit limits this queue.
        self._requests: queue.SimpleQueue[ConsumeRequest | None] = queue.SimpleQueue()
        self._requests.put(first)
        with connection.starting_call(node, self._channel):
            consume: Any = self._channel.stream_stream(
                "/quipu.v1.LogService/Consume", ConsumeRequest.SerializeToString
            )
            self._call = consume(iter(self._requests.get, None), metadata=connection.metadata())
        self._is_cancelled = False
        self._is_answered = False
        self._heartbeat_interval = _HEARTBEAT_INTERVAL
        # The time since which the reading thread has been waiting for a message, if it is.
        self._waits_since = math.inf
        self._silence: UnavailableError | None = None
        runtime.post(self._check)

    def send(self, request: ConsumeRequest) -> None:
        """Sends a request without waiting."""
        self._requests.put(request)

    def cancel(self) -> None:
        """Ends the call, and the iteration in the reading thread."""
        self._is_cancelled = True
        self._call.cancel()
        self._requests.put(None)

    def avoid_node(self) -> None:
        """Lets later calls prefer other nodes to the node of this call."""
        self._connection.avoid(self._node)

    def __iter__(self) -> Iterator[ConsumedData | ConsumeResponse]:
        try:
            # The first message may wait for an election. If there are pings, they suffice.
            self._waits_since = math.inf if self._has_pings else self._runtime.clock()
            for response in map(parse_response, self._call):
                self._waits_since = math.inf
                if not self._is_answered:
                    self._on_first(response)
                yield response
                if not (self._has_pings or self._node.is_slow()):
                    # Pings notice a frozen node much sooner than heartbeats do.
                    raise UnavailableError("the stream returns to the connection with pings")
                self._waits_since = self._runtime.clock()
        except grpc.RpcError as status:
            if self._is_cancelled:
                return
            if self._is_answered:
                # The token of this call was valid until now, even if newer calls were refused.
                self._connection.note_success()
            raise self._silence or self._connection.note_failure(self._node, status) from None
        finally:
            self.cancel()

    def _on_first(self, response: ConsumedData | ConsumeResponse) -> None:
        self._connection.note_success()
        if isinstance(response, ConsumeResponse) and response.HasField("joined"):
            self._heartbeat_interval = response.joined.heartbeat_interval_ms / 1000
        self._is_answered = True

    def _check(self) -> None:
        """Runs in the event thread, until the call ends."""
        if self._is_cancelled:
            return
        now, since = self._runtime.clock(), self._waits_since
        late_at = since + _LATE * self._heartbeat_interval
        if now >= late_at:
            self._runtime.spawn(self._ask_node, since)
        else:
            pause = self._heartbeat_interval if self._is_answered else 0.5
            self._runtime.call_at(min(late_at, now + pause), self._check)

    def _ask_node(self, since: float) -> None:
        """Ends the call unless the late message may be on its way. Runs in the pool."""
        node = self._node
        other = node.bulk_channel if self._has_pings else node.channel
        is_reachable = self._connection.is_reachable(node, other, self._heartbeat_interval)
        seconds = self._runtime.clock() - since
        if self._waits_since == since and not self._is_cancelled:
            # Even if the node is reachable, the connection of this call may be broken.
            patience = max(node.patience(), _MISSED_MAX * self._heartbeat_interval)
            if seconds > patience or not (is_reachable or self._has_pings):
                node.note_silence(self._channel, seconds)
                self.avoid_node()
                text = f"{node.address} has sent no complete message for {seconds:.0f} s"
                self._silence = UnavailableError(text)
                self._call.cancel()
                return
            if is_reachable:
                node.note_delay()
                self._runtime.post(self._on_delay, self)
        check_at = self._runtime.clock() + self._heartbeat_interval / 2
        self._runtime.post(self._runtime.call_at, check_at, self._check)
