"""The exceptions, with one class for each reaction of a caller."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

import grpc
from grpc import StatusCode

from ._records import Record


class QuipuError(Exception):
    """The base class of all errors of this library.

    Attributes:
        reason: The reason reported by the node, for example "UNKNOWN_TOPIC". The manual lists all
            reasons. Empty if the error does not come from a node.
    """

    # True if the node has verified that no earlier attempt of the call has stored its records.
    _is_not_stored = False
    # True if the outcome is unknown, and no further attempt can clarify it.
    _is_final = False
    # True if the node has refused a token or a certificate that may be renewed soon.
    _awaits_renewal = False

    def __init__(self, message: str, reason: str = "") -> None:
        super().__init__(message)
        self.reason = reason


class InvalidArgumentError(QuipuError, ValueError):
    """An argument is invalid. The call had no effect."""


class NotFoundError(QuipuError):
    """The topic, partition, group or offset does not exist."""


class AlreadyExistsError(QuipuError):
    """A topic or group with this name exists."""


class PermissionDeniedError(QuipuError):
    """The token is missing or invalid, or its user lacks a permission."""


class ConflictError(QuipuError):
    """The state of the cluster does not allow the call. The call had no effect."""


class ConditionFailedError(ConflictError):
    """The condition of `append` does not hold, or the node cannot verify it. Reread the key."""


class StalePositionError(QuipuError):
    """The topic cannot continue a position. Discard the state built from it, and replay.

    The topic was recreated, it has lost records that the reader has seen, or records after the
    position were deleted.
    """


class UnavailableError(QuipuError):
    """The cluster could not serve the call in time. The call had no effect."""


class OutcomeUnknownError(QuipuError):
    """The cluster did not confirm a change in time. It may or may not have been applied."""


class FailedRecord(NamedTuple):
    """A record that a producer has given up. It may be stored only after `OutcomeUnknownError`."""

    record: Record
    error: QuipuError


class DeliveryError(QuipuError):
    """`flush` or `close` could not deliver all records.

    Attributes:
        failed: The records that have failed, with their errors. A producer that continues to fail
            keeps only the first 32 MiB of them until the next flush.
        failed_count: The number of records that have failed.
        pending_count: The number of records that the producer is still sending, because `flush` has
            timed out. Do not send those again.
    """

    def __init__(
        self,
        message: str,
        reason: str = "",
        failed: Sequence[FailedRecord] = (),
        failed_count: int = 0,
        pending_count: int = 0,
    ) -> None:
        super().__init__(message, reason)
        self.failed = list(failed)
        self.failed_count = failed_count
        self.pending_count = pending_count


class NoReplyError(QuipuError, TimeoutError):
    """The request was stored, but no service replied in time."""


class ClosedError(QuipuError):
    """The client, producer, consumer or reader is stopped or closed."""


class Reject(Exception):
    """Raise this in a handler to dead-letter the job immediately, when retrying cannot help."""


class Retry(Exception):
    """Raise this in a handler to have the job redelivered later, without counting a failure.

    Attributes:
        after: The time until the next delivery in seconds, at most 12 hours.
    """

    def __init__(self, after: float) -> None:
        if not 0 <= after <= 12 * 3600:
            raise InvalidArgumentError(f"after must be 0 to 43200 seconds, not {after}")
        super().__init__(after)  # Pickling passes these arguments to the constructor.
        self.after = after

    def __str__(self) -> str:
        return f"the handler asks for a retry in {self.after} s"


_CLASSES: dict[StatusCode, type[QuipuError]] = {
    StatusCode.INVALID_ARGUMENT: InvalidArgumentError,
    StatusCode.NOT_FOUND: NotFoundError,
    StatusCode.OUT_OF_RANGE: NotFoundError,
    StatusCode.ALREADY_EXISTS: AlreadyExistsError,
    StatusCode.UNAUTHENTICATED: PermissionDeniedError,
    StatusCode.PERMISSION_DENIED: PermissionDeniedError,
    StatusCode.FAILED_PRECONDITION: ConflictError,
    StatusCode.ABORTED: ConflictError,
    StatusCode.UNAVAILABLE: UnavailableError,
    StatusCode.RESOURCE_EXHAUSTED: UnavailableError,
}
_CLASSES_BY_REASON: dict[str, type[QuipuError]] = {
    "CONDITION_FAILED": ConditionFailedError,
    "OUTCOME_UNKNOWN": OutcomeUnknownError,
    "PARTLY_STORED": OutcomeUnknownError,
    "STALE_POSITION": StalePositionError,
}
# The gRPC library reports a broken connection or an oversized response with these codes.
_BROKEN = {
    StatusCode.CANCELLED,
    StatusCode.DEADLINE_EXCEEDED,
    StatusCode.INTERNAL,
    StatusCode.RESOURCE_EXHAUSTED,
    StatusCode.UNAVAILABLE,
    StatusCode.UNKNOWN,
}
_NOT_CONNECTED = ("failed to connect", "DNS resolution failed", "errors resolving")
_TLS_FAILURE = re.compile("SSL|TLS|Socket closed|Connection reset", re.IGNORECASE)
_REASON = re.compile(r"([A-Z][A-Z_]+): (.*)", re.DOTALL)


def from_status(status: grpc.RpcError, address: str) -> QuipuError:
    """Converts the error of a gRPC call to a node."""
    code, text = status.code(), status.details() or ""
    match = _REASON.fullmatch(text)
    # The gRPC library can begin its own messages with the name of a code.
    if match and not (code in _BROKEN and match[1] in StatusCode.__members__):
        kind = _CLASSES_BY_REASON.get(match[1]) or _CLASSES.get(code, QuipuError)
        error = kind(match[2], match[1])
        error._is_not_stored = any(
            it.key == "quipu-not-stored" for it in status.trailing_metadata() or ()
        )
        return error
    message = f"{address}: {text or code.name}"
    if code not in _BROKEN:
        return _CLASSES.get(code, QuipuError)(message)
    if text.startswith(_NOT_CONNECTED):
        cause = text.split("last error: ")[-1]
        if _TLS_FAILURE.search(cause):
            cause = f"TLS may have failed, so check the argument `ca` of connect ({cause})"
        return UnavailableError(f"cannot connect to {address}: {cause}")
    return OutcomeUnknownError(message)


def is_temporary(error: QuipuError) -> bool:
    """Returns True if the same call can succeed later."""
    return isinstance(error, UnavailableError | OutcomeUnknownError) or error._awaits_renewal
