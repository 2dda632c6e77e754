"""The connections to the nodes of a cluster, and the repetition of failed calls.

Only the threads of the library use this module.
"""

from __future__ import annotations

import contextlib
import importlib
import math
import os
import queue
import random
import re
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import grpc
from google.protobuf.descriptor_pb2 import MethodOptions
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from ._decode import ConsumedData, parse_response
from ._errors import (
    ClosedError,
    InvalidArgumentError,
    OutcomeUnknownError,
    QuipuError,
    UnavailableError,
    from_status,
    is_temporary,
)
from ._runtime import log
from ._window import Window
from .v1 import (
    bucket_pb2,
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
from .v1.log_pb2 import ConsumeRequest, ConsumeResponse

File = str | os.PathLike[str]
"""The path of a file."""
Token = File | Callable[[], str]
"""A token, the path of a file with a token, or a function that returns a token."""

_ACCEPTED_BYTES = 64 << 20
# The time limit of one attempt. A node waits for a new leader until then.
_ATTEMPT_TIMEOUT = 15.0
# The slowest network for which the time limit of an attempt allows.
_BYTES_PER_SECOND_MIN = 64 << 10
# The time for which other nodes are preferred to a node that did not answer.
_AVOID_FOR = 15.0
_DISCOVERY_TIMEOUT = 3.0
# The time for which a search for a node that serves waits for an answer.
_SEARCH_TIMEOUT = 0.5
_ADDRESS = re.compile(r"([\w.-]+|\[[\da-fA-F:.]+\])(?::(\d{1,5}))?")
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
_FILES = (
    *(bucket_pb2, cluster_pb2, exchange_pb2, group_pb2, link_pb2, log_pb2),
    *(queue_pb2, standby_pb2, topic_pb2, transaction_pb2, user_pb2),
)
_METHODS = {
    method.input_type.full_name: method
    for file in _FILES
    for service in file.DESCRIPTOR.services_by_name.values()
    for method in service.methods
    if not method.client_streaming and not method.server_streaming
}


class _Node:
    def __init__(self, address: str, credentials: grpc.ChannelCredentials | None) -> None:
        self.address = address
        self.avoid_until = 0.0
        self.channel = _open_channel(address, credentials, _OPTIONS + _PINGS)
        self.bulk_channel = _open_channel(address, credentials, _OPTIONS)
        """For requests that may take so long to transmit that a ping behind them would time out.

        Like any channel, it connects when it is first used.
        """

    def close(self) -> None:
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
    ) -> None:
        if timeout <= 0:
            raise InvalidArgumentError(f"timeout must be above 0 seconds, not {timeout}")
        self.timeout = timeout
        self.closed = threading.Event()
        self.window = Window()
        self._token = token or os.environ.get("QUIPU_TOKEN")
        if self._token:
            _read_token(self._token)
        credentials = _credentials(ca, client_cert, client_key, has_token=bool(self._token))
        self._credentials = credentials
        self._nodes = [_Node(address, credentials) for address in _addresses(servers)]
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
                self._add_node(_Node(address, self._credentials), topology.cluster_id)

    def _add_node(self, node: _Node, cluster_id: str) -> None:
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
        return self._send(self._choose_node(), request, timeout)

    def _choose_node(self) -> _Node:
        self.check_open()
        with self._searching:
            if self._needs_search:
                self._search()
            return self._current

    def _search(self) -> None:
        """Asks all nodes at once, and continues with the first one that serves applications.

        Trying them in turn would take seconds for each node of a cluster that has gone silent.
        """
        answers: queue.SimpleQueue[tuple[_Node, QuipuError | None]] = queue.SimpleQueue()

        def ask(node: _Node) -> None:
            try:
                self._send(node, cluster_pb2.GetTopologyRequest(), _SEARCH_TIMEOUT, is_probe=True)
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

    def _send(self, node: _Node, request: Message, timeout: float, is_probe: bool = False) -> Any:
        self.check_open()
        method = _method_of(request)
        path = f"/{method.containing_service.full_name}/{method.name}"
        parse = GetMessageClass(method.output_type).FromString
        encoded = request.SerializeToString()
        deadline = time.monotonic() + timeout
        # The wait of a Receive or Fetch call does not count, nor does a slow transmission.
        wait_ms = getattr(request, "wait_ms", 0) or getattr(request, "max_wait_ms", 0)
        attempt_timeout = _ATTEMPT_TIMEOUT + wait_ms / 1000 + len(encoded) / _BYTES_PER_SECOND_MIN
        try:
            with contextlib.ExitStack() as stack:
                if _has_records(request):
                    stack.enter_context(self.window.sending(len(encoded), deadline))
                is_bulk = len(encoded) > self.window.bytes_max
                send: Any = (node.bulk_channel if is_bulk else node.channel).unary_unary(
                    path, None, parse
                )
                timeout = min(max(deadline - time.monotonic(), 0.1), attempt_timeout)
                return send(encoded, timeout=timeout, metadata=self._metadata())
        except grpc.RpcError as status:
            if is_probe:
                raise from_status(status, node.address) from None
            raise self.note_failure(node, status) from None
        except ValueError:
            self.check_open()  # Another thread has closed the channel.
            raise

    def open_stream(self, first: ConsumeRequest) -> Stream:
        """Begins a Consume call."""
        try:
            return Stream(self, self._choose_node(), first, self._metadata())
        except ValueError:
            self.check_open()  # Another thread has closed the channel.
            raise

    def note_failure(self, node: _Node, status: grpc.RpcError) -> QuipuError:
        """Converts the error of a call. Changes the node if another node may do better."""
        error = from_status(status, node.address)
        if not is_temporary(error):
            return error
        now = time.monotonic()
        if error.reason in ("", "NODE_DRAINING"):
            node.avoid_until = now + _AVOID_FOR
        if node is self._current:
            self._needs_search = len(self._nodes) > 1 and error.reason in ("", "NOT_PRIMARY")
            after = self._nodes.index(node) + 1
            following = self._nodes[after:] + self._nodes[:after]
            self._current = min(following, key=lambda other: max(other.avoid_until, now))
        return error

    def _metadata(self) -> tuple[tuple[str, str], ...]:
        accepted = ("quipu-accepted-bytes", str(_ACCEPTED_BYTES))
        if not self._token:
            return (accepted,)
        try:
            return accepted, ("authorization", f"Bearer {_read_token(self._token)}")
        except Exception as error:
            # The token could be read before, so its file or its issuer is probably back soon.
            raise UnavailableError(f"cannot get a token: {error!r}") from error


class Stream:
    """A Consume call. One thread reads it, and any thread can send on it or cancel it."""

    def __init__(
        self,
        connection: Connection,
        node: _Node,
        first: ConsumeRequest,
        metadata: tuple[tuple[str, str], ...],
    ) -> None:
        self._connection = connection
        self._node = node
        # Each request answers records or a revocation, so the credit limits this queue.
        self._requests: queue.SimpleQueue[ConsumeRequest | None] = queue.SimpleQueue()
        self._requests.put(first)
        consume: Any = node.channel.stream_stream(
            "/quipu.v1.LogService/Consume", ConsumeRequest.SerializeToString
        )
        self._call = consume(iter(self._requests.get, None), metadata=metadata)
        self._is_cancelled = False
        self.sent_at = 0.0

    def send(self, request: ConsumeRequest) -> None:
        """Sends a request without waiting."""
        self._requests.put(request)
        self.sent_at = time.monotonic()

    def cancel(self) -> None:
        """Ends the call, and the iteration in the reading thread."""
        self._is_cancelled = True
        self._call.cancel()
        self._requests.put(None)

    def __iter__(self) -> Iterator[ConsumedData | ConsumeResponse]:
        try:
            yield from map(parse_response, self._call)
        except grpc.RpcError as status:
            if not self._is_cancelled:
                raise self._connection.note_failure(self._node, status) from None
        finally:
            self.cancel()


class Retries:
    """The pauses between the attempts of one operation."""

    def __init__(self, connection: Connection, what: str, timeout: float = math.inf) -> None:
        self._connection = connection
        self._what = what
        self._timeout = timeout
        self.reset()

    def reset(self) -> None:
        """Notes progress, after which the whole time is available again."""
        self.began = time.monotonic()
        self._warn_at = math.inf
        self._pause = 0.02

    def time_left(self) -> float:
        """Returns the seconds until the operation gives up."""
        return self.began + self._timeout - time.monotonic()

    def next_pause(self, error: QuipuError) -> float:
        """Logs a failed attempt, and returns the seconds until the next one."""
        now = time.monotonic()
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
        text = f"{self._what} did not succeed within {self._timeout:g} s: {error}"
        return UnavailableError(text, error.reason)


def _hides_outcome(request: Message, error: QuipuError) -> bool:
    """Returns True if an earlier attempt may have stored the records despite this refusal."""
    return _has_records(request) and not error._is_not_stored


def _has_records(request: Message) -> bool:
    return isinstance(request, log_pb2.ProduceRequest | transaction_pb2.WriteRequest)


def _open_channel(
    address: str, credentials: grpc.ChannelCredentials | None, options: list[tuple[str, int]]
) -> grpc.Channel:
    if credentials is None:
        return grpc.insecure_channel(address, options)
    return grpc.secure_channel(address, credentials, options)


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


def _addresses(servers: str | Iterable[str] | None) -> list[str]:
    if servers is None:
        servers = os.environ.get("QUIPU_SERVER") or "127.0.0.1:7401"
    addresses = []
    for server in servers.split(",") if isinstance(servers, str) else servers:
        match = isinstance(server, str) and _ADDRESS.fullmatch(server.strip())
        if not match or not 0 < int(match[2] or 7401) < 65536:
            raise InvalidArgumentError(f'invalid server {server!r}: use HOST:PORT, as "log-1:7401"')
        addresses.append(f"{match[1]}:{match[2] or 7401}")
    if not addresses:
        raise InvalidArgumentError("servers is empty: give the address of at least one node")
    return addresses


def _credentials(
    ca: File | None, cert: File | None, key: File | None, has_token: bool
) -> grpc.ChannelCredentials | None:
    ca = ca or os.environ.get("QUIPU_CA")
    cert = cert or os.environ.get("QUIPU_CLIENT_CERT")
    key = key or os.environ.get("QUIPU_CLIENT_KEY")
    if bool(cert) != bool(key):
        raise InvalidArgumentError("give both client_cert and client_key, or neither")
    # A token is never sent without TLS.
    if not (ca or cert or has_token):
        return None
    return grpc.ssl_channel_credentials(
        _read_pem("ca", ca) if ca and ca != "system" else None,
        _read_pem("client_key", key) if key else None,
        _read_pem("client_cert", cert) if cert else None,
    )


def _read_pem(name: str, file: File) -> bytes:
    try:
        content = Path(file).read_bytes()
    except OSError as error:
        raise InvalidArgumentError(f"cannot read the file of {name}: {error.strerror}") from None
    if b"-----BEGIN " not in content:
        raise InvalidArgumentError(f"{name} must be a PEM file, and {file} is not one")
    return content


def _read_token(token: Token) -> str:
    """Returns the present token. A file is read for each call, so that it can be replaced."""
    if callable(token):
        text = token()
    elif isinstance(token, str) and token.startswith(("quipu_", "eyJ")):
        text = token
    else:
        try:
            text = Path(token).read_text(errors="replace")
        except OSError as error:
            # The argument is not shown, because it may be a damaged token.
            message = f"token is neither a token nor a readable file: {error.strerror}"
            raise InvalidArgumentError(message) from None
    if not re.fullmatch(r"[!-~]+", text.strip()):
        raise InvalidArgumentError("a token must be one word of ASCII characters")
    return text.strip()
