"""The connections to the nodes of a cluster, and the repetition of failed calls.

Only the threads of the library use this module.
"""

from __future__ import annotations

import contextlib
import importlib
import math
import queue
import random
import re
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

import grpc
from google.protobuf.descriptor_pb2 import MethodOptions
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from ._errors import (
    ClosedError,
    InvalidArgumentError,
    OutcomeUnknownError,
    QuipuError,
    UnavailableError,
    from_status,
    is_temporary,
)
from ._log import log
from ._runtime import Clock
from ._settings import File, Pems, Token, addresses_of, is_literal, read_pems, read_token, variable
from ._window import Window
from .v1 import (
    bucket_pb2,
    change_pb2,
    cluster_pb2,
    exchange_pb2,
    group_pb2,
    link_pb2,
    log_pb2,
    queue_pb2,
    standby_pb2,
    topic_pb2,
    transaction_pb2,
    user_pb2,
)

_ACCEPTED_BYTES = 64 << 20
# The time limit of one attempt. A node waits for a new leader until then.
_ATTEMPT_TIMEOUT = 15.0
# The slowest network for which the time limit of an attempt allows.
_BYTES_PER_SECOND_MIN = 64 << 10
# The time for which other nodes are preferred to a node that did not answer.
_AVOID_FOR = 15.0
# The time for which the network to a node counts as slow after a ping or a response was late.
_SLOW_FOR = 300.0
# The longest wait for one response on a slow network.
_PATIENCE_MAX = 600.0
_DISCOVERY_TIMEOUT = 3.0
# The time for which a search for a node that serves waits for an answer.
_SEARCH_TIMEOUT = 0.5
_OPTIONS = [
    ("grpc.max_receive_message_length", _ACCEPTED_BYTES),
    # Despite its name, the first option is the time limit for connecting.
    ("grpc.min_reconnect_backoff_ms", 3_000),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_retries", 0),
    # Like the other clients, the library ignores http_proxy, which is meant for the web.
    ("grpc.enable_http_proxy", 0),
]
# With these pings, a frozen node is noticed within 4 seconds.
_PINGS = [
    ("grpc.keepalive_time_ms", 2_000),
    ("grpc.keepalive_timeout_ms", 2_000),
    ("grpc.http2.ping_timeout_ms", 2_000),
    ("grpc.http2.max_pings_without_data", 0),
]
_PING_FAILURE = re.compile("ping timeout|keepalive", re.IGNORECASE)
_FILES = (
    *(bucket_pb2, change_pb2, cluster_pb2, exchange_pb2, group_pb2, link_pb2, log_pb2),
    *(queue_pb2, standby_pb2, topic_pb2, transaction_pb2, user_pb2),
)
_METHODS = {
    method.input_type.full_name: method
    for file in _FILES
    for service in file.DESCRIPTOR.services_by_name.values()
    for method in service.methods
    if not method.client_streaming and not method.server_streaming
}


class Node:
    """The two connections to a node. Like any channel, each connects when it is first used."""

    def __init__(self, address: str, pems: Pems | None, clock: Clock) -> None:
        self.address = address
        self.avoid_until = 0.0
        self.channel = _open_channel(address, pems, _OPTIONS + _PINGS)
        self.bulk_channel = _open_channel(address, pems, _OPTIONS)
        """For messages that may take so long to transmit that a ping behind them would time out."""
        self._clock = clock
        self._pems = pems
        self._slow_until = -math.inf
        self._patience = _ATTEMPT_TIMEOUT
        self._is_closed = False
        self._replacing = threading.Lock()

    def is_slow(self) -> bool:
        """Returns True if records from this node should use `bulk_channel`."""
        return self._clock() < self._slow_until

    def patience(self) -> float:
        """Returns the seconds that a response with records may take."""
        return self._patience if self.is_slow() else _ATTEMPT_TIMEOUT

    def note_delay(self) -> None:
        """Notes that a ping or a message is late."""
        self._patience = self.patience()
        self._slow_until = self._clock() + _SLOW_FOR + self._patience

    def note_silence(self, channel: grpc.Channel, seconds: float) -> None:
        """Notes that a response was given up after some time. The next one may take longer."""
        self.note_delay()
        self._patience = min(max(self._patience, 2 * seconds), _PATIENCE_MAX)
        with self._replacing:
            # Without pings, gRPC would keep a connection that is broken, or full of old messages.
            if channel is self.bulk_channel and not self._is_closed:
                self.bulk_channel = _open_channel(self.address, self._pems, _OPTIONS)
                channel.close()

    def use(self, pems: Pems | None) -> None:
        """Replaces the connections if the files for TLS have changed."""
        with self._replacing:
            if pems == self._pems or self._is_closed:
                return
            self._pems = pems
            replaced = self.channel, self.bulk_channel
            self.channel = _open_channel(self.address, pems, _OPTIONS + _PINGS)
            self.bulk_channel = _open_channel(self.address, pems, _OPTIONS)
            for channel in replaced:
                channel.close()

    def close(self) -> None:
        """Ends all calls."""
        with self._replacing:
            self._is_closed = True
            self.channel.close()
            self.bulk_channel.close()


class Connection:
    """Sends calls to one node, and changes to another node when a call fails."""

    def __init__(
        self,
        servers: str | Iterable[str] | None,
        ca: File | None,
        token: Token | None,
        client_cert: File | None,
        client_key: File | None,
        timeout: float,
        clock: Clock,
    ) -> None:
        if timeout <= 0:
            raise InvalidArgumentError(f"timeout must be above 0 seconds, not {timeout}")
        self.timeout = timeout
        self.clock = clock
        self.closed = threading.Event()
        self.window = Window()
        self._token = token or variable("QUIPU_TOKEN")
        if self._token:
            read_token(self._token)
        self._read_pems = partial(read_pems, ca, client_cert, client_key, bool(self._token))
        self._pems = pems = self._read_pems()
        self._is_renewable = (
            not is_literal(self._token) if self._token else bool(pems and pems.cert)
        )
        # The time until which a refused token or certificate may be renewed. It is None while the
        # cluster accepts them, and in the past until it has done so once.
        self._renew_by: float | None = -math.inf
        self._nodes = [Node(address, pems, clock) for address in addresses_of(servers)]
        # Otherwise, all clients would use the first node.
        random.SystemRandom().shuffle(self._nodes)
        self._current = self._nodes[0]
        self.configured_count = len(self._nodes)
        # True after a failure that may concern a whole cluster.
        self._needs_search = False
        self._searching = threading.Lock()

    def discover_nodes(self) -> None:
        """Adds the other nodes of the cluster, for the time when the present node fails."""
        request = cluster_pb2.GetTopologyRequest()
        with contextlib.suppress(QuipuError):  # The next search tries again.
            topology = self._send(self._current, request, _DISCOVERY_TIMEOUT)
            known = {node.address for node in self._nodes}
            for address in {node.address for node in topology.nodes} - known:
                self._add_node(Node(address, self._pems, self.clock), topology.cluster_id)

    def _add_node(self, node: Node, cluster_id: str) -> None:
        # Behind NAT, an advertised address can be unreachable, or belong to another cluster.
        with contextlib.suppress(QuipuError):
            found = self._send(node, cluster_pb2.GetTopologyRequest(), _DISCOVERY_TIMEOUT)
            if found.cluster_id == cluster_id:
                self._nodes.append(node)
                if not self.closed.is_set():
                    return
        node.close()

    def close(self) -> None:
        """Ends all calls."""
        self.closed.set()
        for node in self._nodes:
            node.close()

    def check_open(self) -> None:
        """Raises an error if the connection cannot be used."""
        if self.closed.is_set():
            raise ClosedError("the client is closed")

    def call(
        self,
        request: Message,
        *,
        timeout: float | None = None,
        began: float | None = None,
        is_repeatable: bool = False,
        before_retry: Callable[[QuipuError], None] | None = None,
        is_wanted: Callable[[], bool] = lambda: True,
        what: str | None = None,
        may_be_done: bool = False,
    ) -> Any:
        """Makes the call of a request, and repeats it after temporary errors.

        After an unknown outcome, the call is repeated only if the API or `is_repeatable` says that
        this is safe. `what` names the operation in messages, and the timeout counts from `began`.
        `may_be_done` means that the outcome of an earlier call with this request is unknown. The
        retries end early if `is_wanted` returns False.
        """
        method = _method_of(request)
        what = what or method.name
        level = method.GetOptions().idempotency_level
        is_repeatable = is_repeatable or level != MethodOptions.IDEMPOTENCY_UNKNOWN
        retries = Retries(self, what, self.timeout if timeout is None else timeout)
        retries.began = began or retries.began
        while True:
            try:
                return self.attempt(request, max(retries.time_left(), 0.1))
            except QuipuError as error:
                is_unknown = isinstance(error, OutcomeUnknownError)
                may_be_done |= is_unknown and level != MethodOptions.NO_SIDE_EFFECTS
                is_final = not is_temporary(error) or (is_unknown and not is_repeatable)
                if is_final and not (may_be_done and _hides_outcome(request, error)):
                    raise
                if is_final or not retries.wait(error) or not is_wanted():
                    if may_be_done:
                        text = f"{what} may have succeeded or not: {error}"
                        unknown = OutcomeUnknownError(text, error.reason)
                        unknown._is_final = is_final
                        raise unknown from None
                    raise retries.give_up(error) from None
                if before_retry:
                    before_retry(error)

    def attempt(self, request: Message, timeout: float = math.inf) -> Any:
        """Makes the call of a request once."""
        return self._send(self.choose_node(), request, timeout)

    def choose_node(self) -> Node:
        """Returns the node for the next call."""
        self.check_open()
        with self._searching:
            if self._needs_search:
                self._search()
            return self._current

    def _search(self) -> None:
        """Asks all nodes at once, and continues with the first one that serves applications.

        Trying them in turn would take seconds for each node of a cluster that has gone silent.
        """
        answers: queue.SimpleQueue[tuple[Node, QuipuError | None]] = queue.SimpleQueue()

        def ask(node: Node) -> None:
            try:
                self._probe(node, node.channel, _SEARCH_TIMEOUT)
                answers.put((node, None))
            except QuipuError as error:
                answers.put((node, error))

        nodes = list(self._nodes)
        for node in nodes:
            threading.Thread(target=ask, args=(node,), daemon=True).start()
        for _ in nodes:
            node, error = answers.get()
            # Unlike a silent node, a standby refuses at once, and says why.
            if error is None or error.reason == "NOT_PRIMARY":
                self._current = node
            if error is None:
                break
        self._needs_search = False

    def is_reachable(self, node: Node, channel: grpc.Channel, timeout: float) -> bool:
        """Returns True if a node answers on one of its connections, even with a refusal."""
        try:
            self._probe(node, channel, timeout)
        except QuipuError as error:
            return bool(error.reason)
        return True

    def _probe(self, node: Node, channel: grpc.Channel, timeout: float) -> None:
        request = cluster_pb2.GetTopologyRequest()
        try:
            self._invoke(node, channel, request, request.SerializeToString(), timeout)
        except grpc.RpcError as status:
            raise from_status(status, node.address) from None

    def _send(self, node: Node, request: Message, timeout: float) -> Any:
        self.check_open()
        encoded = request.SerializeToString()
        deadline = self.clock() + timeout
        is_download = isinstance(request, queue_pb2.ReceiveRequest | log_pb2.FetchRequest)
        patience = node.patience() if is_download else _ATTEMPT_TIMEOUT
        # The wait of a Receive or Fetch call does not count, nor does a slow transmission.
        wait_ms = getattr(request, "wait_ms", 0) or getattr(request, "max_wait_ms", 0)
        attempt_timeout = patience + wait_ms / 1000 + len(encoded) / _BYTES_PER_SECOND_MIN
        try:
            with contextlib.ExitStack() as stack:
                if _has_records(request):
                    stack.enter_context(self.window.sending(len(encoded), deadline))
                is_bulk = len(encoded) > self.window.bytes_max or (is_download and node.is_slow())
                channel = node.bulk_channel if is_bulk else node.channel
                timeout = min(max(deadline - self.clock(), 0.1), attempt_timeout)
                response = self._invoke(node, channel, request, encoded, timeout)
        except grpc.RpcError as status:
            is_late = status.code() == grpc.StatusCode.DEADLINE_EXCEEDED
            if is_download and is_late and timeout == attempt_timeout:
                node.note_silence(channel, patience)
            raise self.note_failure(node, status) from None
        self.note_success()
        return response

    def _invoke(
        self, node: Node, channel: grpc.Channel, request: Message, encoded: bytes, timeout: float
    ) -> Any:
        method = _method_of(request)
        path = f"/{method.containing_service.full_name}/{method.name}"
        parse = GetMessageClass(method.output_type).FromString
        with self.starting_call(node, channel):
            send: Any = channel.unary_unary(path, None, parse)
            return send(encoded, timeout=timeout, metadata=self.metadata())

    @contextlib.contextmanager
    def starting_call(self, node: Node, channel: grpc.Channel) -> Iterator[None]:
        """Converts the error of a call on a channel that another thread has just closed."""
        try:
            yield
        except ValueError:
            self.check_open()
            if channel is node.channel or channel is node.bulk_channel:
                raise
            raise UnavailableError(f"the connection to {node.address} was replaced") from None

    def note_success(self) -> None:
        """Notes that a node has accepted the token or the certificate."""
        self._renew_by = None

    def note_failure(self, node: Node, status: grpc.RpcError) -> QuipuError:
        """Converts the error of a call. Changes the node if another node may do better."""
        error = from_status(status, node.address)
        if error.reason in ("", "INVALID_TOKEN"):
            # A file that is being replaced is read again after the next failure.
            with contextlib.suppress(InvalidArgumentError):
                self._pems = self._read_pems()
            node.use(self._pems)
        if error.reason == "INVALID_TOKEN" and self._is_renewable:
            renew_by = self._renew_by = self._renew_by or self.clock() + self.timeout
            error._awaits_renewal = self.clock() < renew_by
        elif is_temporary(error):
            if not error.reason and _PING_FAILURE.search(str(error)):
                # The node may be frozen, but the ping may also have waited behind records.
                node.note_delay()
            self.avoid(node, error.reason)
        return error

    def avoid(self, node: Node, reason: str = "") -> None:
        """Continues with another node after a failure. A silent node has given no reason."""
        now = self.clock()
        if reason in ("", "NODE_DRAINING"):
            node.avoid_until = now + _AVOID_FOR
        if node is self._current:
            self._needs_search = len(self._nodes) > 1 and reason in ("", "NOT_PRIMARY")
            after = self._nodes.index(node) + 1
            following = self._nodes[after:] + self._nodes[:after]
            self._current = min(following, key=lambda other: max(other.avoid_until, now))

    def metadata(self) -> tuple[tuple[str, str], ...]:
        """Returns the headers of a call, with the present token."""
        accepted = ("quipu-accepted-bytes", str(_ACCEPTED_BYTES))
        if not self._token:
            return (accepted,)
        try:
            return accepted, ("authorization", f"Bearer {read_token(self._token)}")
        except Exception as error:
            # The token could be read before, so its file or its issuer is probably back soon.
            raise UnavailableError(f"cannot get a token: {error!r}") from error


class Retries:
    """The pauses between the attempts of one operation."""

    def __init__(self, connection: Connection, what: str, timeout: float = math.inf) -> None:
        self._clock = connection.clock
        self._connection = connection
        self._what = what
        self._timeout = timeout
        self.reset()

    def reset(self) -> None:
        """Notes progress, after which the whole time is available again."""
        self.began = self._clock()
        self._warn_at = math.inf
        self._pause = 0.02

    def time_left(self) -> float:
        """Returns the seconds until the operation gives up."""
        return self.began + self._timeout - self._clock()

    def next_pause(self, error: QuipuError) -> float:
        """Logs a failed attempt, and returns the seconds until the next one."""
        now = self._clock()
        # A change of leaders is routine. A failure that lasts is reported every 10 seconds.
        if now >= self._warn_at:
            log.warning("%s: %s; trying again", self._what, error)
            self._warn_at = now + 10
        else:
            log.debug("%s: %s; trying again", self._what, error)
            self._warn_at = min(self._warn_at, now + 2)
        pause = random.uniform(0.5, 1) * self._pause
        self._pause = min(2 * self._pause, 1.0)
        return pause

    def wait(self, error: QuipuError) -> bool:
        """Pauses after a failed attempt. Returns False on timeout."""
        pause = self.next_pause(error)
        if self.time_left() <= pause:
            return False
        self._connection.closed.wait(pause)
        return not self._connection.closed.is_set() and self.time_left() > 0

    def give_up(self, error: QuipuError) -> QuipuError:
        """Returns the error of an operation that has changed nothing, and whose time is over."""
        if self._connection.closed.is_set():
            return ClosedError("the client is closed")
        if error._awaits_renewal:
            return error
        text = f"{self._what} did not succeed within {self._timeout:g} s: {error}"
        return UnavailableError(text, error.reason)


def _hides_outcome(request: Message, error: QuipuError) -> bool:
    """Returns True if an earlier attempt may have stored the records despite this refusal."""
    return _has_records(request) and not error._is_not_stored


def _has_records(request: Message) -> bool:
    return isinstance(request, log_pb2.ProduceRequest | transaction_pb2.WriteRequest)


def _open_channel(address: str, pems: Pems | None, options: list[tuple[str, int]]) -> grpc.Channel:
    if pems is None:
        return grpc.insecure_channel(address, options)
    return grpc.secure_channel(address, grpc.ssl_channel_credentials(*pems), options)


def adapt_to_gevent() -> None:
    """Lets gRPC yield to other greenlets. Otherwise, a waiting stream would block all of them."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey and monkey.is_module_patched("threading"):
        importlib.import_module("grpc.experimental.gevent").init_gevent()


def _method_of(request: Message) -> Any:
    method = _METHODS.get(request.DESCRIPTOR.full_name)
    if method is None:
        raise InvalidArgumentError(f"{type(request).__name__} is not the request of a unary call")
    return method
