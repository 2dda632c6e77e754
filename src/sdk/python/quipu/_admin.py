"""Creates topics, groups and queues. The functions that take a connection run in the pool."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping

from ._connection import Connection
from ._errors import (
    AlreadyExistsError,
    ConflictError,
    InvalidArgumentError,
    NotFoundError,
    OutcomeUnknownError,
    PermissionDeniedError,
    QuipuError,
)
from ._lane import find_layout
from ._log import log
from ._position import Place, offset_spec
from .v1.group_pb2 import (
    GROUP_MODE_KEYED_QUEUE,
    GROUP_MODE_QUEUE,
    CreateGroupRequest,
    DescribeGroupRequest,
    Group,
)
from .v1.topic_pb2 import CreateTopicRequest

Topics = str | Iterable[str]
"""The name of a topic, or several names."""

_QUEUES = (GROUP_MODE_QUEUE, GROUP_MODE_KEYED_QUEUE)


def topic_request(
    name: str, partitions: int | None, replicas: int | None, config: Mapping[str, str | int] | None
) -> CreateTopicRequest:
    """Returns the request that creates a topic."""
    for argument, number in ("partitions", partitions), ("replicas", replicas):
        if number is not None and number < 1:
            raise InvalidArgumentError(f"{argument} must be 1 or above, not {number}")
    request = CreateTopicRequest(name=name, partition_count=partitions, replication_factor=replicas)
    for key, value in (config or {}).items():
        request.config[key] = str(value).lower() if isinstance(value, bool) else str(value)
    return request


def group_request(
    name: str, topics: Topics, start: Place, filter: str = "", session_timeout: float = 0
) -> CreateGroupRequest:
    """Returns the request that creates a consumer group."""
    request = CreateGroupRequest(
        name=name,
        topics=[topics] if isinstance(topics, str) else topics,
        start=offset_spec("start", start),
        filter=filter,
        session_timeout_ms=int(session_timeout * 1000),
    )
    if not request.topics:
        raise InvalidArgumentError("topics is empty: name at least one topic")
    return request


def queue_request(
    name: str, topics: Topics, start: Place, keyed: bool, max_attempts: int | None, filter: str
) -> CreateGroupRequest:
    """Returns the request that creates a queue."""
    if max_attempts is not None and max_attempts < 1:
        raise InvalidArgumentError(f"max_attempts must be 1 or above, not {max_attempts}")
    request = group_request(name, topics, start, filter)
    request.mode = GROUP_MODE_KEYED_QUEUE if keyed else GROUP_MODE_QUEUE
    request.max_attempts = max_attempts or 0
    return request


def create_topic(connection: Connection, request: CreateTopicRequest, exist_ok: bool) -> None:
    """Creates a topic."""
    _create(connection, request, exist_ok)


def prepare_group(connection: Connection, request: CreateGroupRequest) -> None:
    """Creates a consumer group if it does not exist."""
    try:
        # This needs fewer permissions than an attempt to create the group.
        _check_group(_describe_group(connection, request.name), request.topics, is_queue=False)
    except NotFoundError:
        create_group(connection, request, exist_ok=True)


def create_group(connection: Connection, request: CreateGroupRequest, exist_ok: bool) -> None:
    """Creates a group or a queue. An existing one must be of the requested kind."""
    if not _create(connection, request, exist_ok):
        group = _describe_group(connection, request.name)
        _check_group(group, request.topics, is_queue=request.mode in _QUEUES)
        if request.mode in _QUEUES and request.mode != group.mode:
            kind = "keyed" if group.mode == GROUP_MODE_KEYED_QUEUE else "not keyed"
            raise ConflictError(f"queue {group.name!r} exists, and is {kind}")


def _create(
    connection: Connection, request: CreateTopicRequest | CreateGroupRequest, exist_ok: bool
) -> bool:
    """Returns False if the name existed before."""
    failures: list[QuipuError] = []
    try:
        connection.call(request, is_repeatable=True, before_retry=failures.append)
    except AlreadyExistsError:
        # An attempt without a response may have created it.
        if not exist_ok and not any(isinstance(it, OutcomeUnknownError) for it in failures):
            raise
        return False
    except PermissionDeniedError:
        # A user who may only use the topic or the group runs the same program.
        if not exist_ok or not _exists(connection, request):
            raise
        return False
    return True


def _exists(connection: Connection, request: CreateTopicRequest | CreateGroupRequest) -> bool:
    try:
        if isinstance(request, CreateTopicRequest):
            find_layout(connection, request.name)
        else:
            _describe_group(connection, request.name)
    except NotFoundError, PermissionDeniedError:
        return False
    return True


def _describe_group(connection: Connection, name: str) -> Group:
    group: Group = connection.call(DescribeGroupRequest(group=name)).group
    return group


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
        words = [group.name, "--topic", topic]
        if group.name.startswith("-") or topic.startswith("-"):
            words = [f"--topic={topic}", "--", group.name]
        log.warning(
            "group %s also has topic %s: if no member needs it, run `%s`",
            group.name,
            topic,
            f"quipu group unsubscribe {shlex.join(words)}",
        )
