"""Positions of readers, and the other ways to name a place in a topic."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Literal

from ._errors import InvalidArgumentError
from ._records import to_milliseconds
from .v1 import log_pb2
from .v1.log_pb2 import LOG_BOUNDARY_EARLIEST, LOG_BOUNDARY_LATEST, OffsetSpec

_TEXT = re.compile(
    r"(?P<offsets>\d+:\d+(?:,\d+:\d+)*)?(?:@(?P<topic_id>[\da-fA-F-]{36}))?"
    r"(?:\.key-(?P<key>(?:[\da-fA-F]{2})*))?(?:\.since-(?P<since>\d{1,19}))?(?P<lost>\.lost)?",
    re.ASCII,
)


@dataclass(frozen=True)
class EventTime:
    """A time or an age that selects records by their event times, or else by their append times."""

    time: datetime | timedelta


@dataclass(frozen=True)
class AppendTime:
    """A time or an age that selects records by the times at which the cluster stored them."""

    time: datetime | timedelta


Place = Literal["earliest", "latest"] | int | datetime | timedelta | EventTime | AppendTime
"""A place in a partition: one of its ends, an offset, a time, or an age.

A plain time or age is an append time. If the event times of the records are far from it, a reader
logs a warning, and a new group is refused.
"""


class Position(str):
    """The point up to which a reader has read a topic, such as "0:42,1:7@TOPIC_ID".

    A position is a string, so store it like any other, and pass the stored text wherever a position
    is expected. The other libraries, the command line and HTTP accept the same text. The empty
    position precedes all records.

    Raises:
        InvalidArgumentError: The text is not a position.
    """

    __slots__ = ()

    def __new__(cls, text: str = "") -> Position:
        """Validates the text of a position."""
        return position_of(parse_position(text))

    @classmethod
    def from_offsets(cls, offsets: Mapping[int, int]) -> Position:
        """Returns the position with these next offsets. It cannot reveal a recreated topic."""
        return cls(",".join(f"{partition}:{offset}" for partition, offset in offsets.items()))

    @property
    def offsets(self) -> dict[int, int]:
        """The next offset of each partition."""
        return dict(sorted(parse_position(self).offsets.items()))

    @property
    def includes_lost_records(self) -> bool:
        """True if the reader has seen records that the topic has since lost."""
        return parse_position(self).includes_lost_records


def parse_position(text: str) -> log_pb2.Position:
    """Returns the message for the text of a position."""
    if not isinstance(text, str):
        raise TypeError(f"a position must be a str, not {type(text).__name__}: see quipu.Position")
    invalid = InvalidArgumentError(
        f"invalid position {text!r}: use the position of a reader, or pairs such as '0:42,1:7'"
    )
    match = _TEXT.fullmatch(text)
    if not match or int(match["since"] or 0) >= 2**63:
        raise invalid
    message = log_pb2.Position(
        topic_id=match["topic_id"],
        key=None if match["key"] is None else bytes.fromhex(match["key"]),
        includes_lost_records=bool(match["lost"]),
        reading_since_ms=int(match["since"] or 0),
    )
    for pair in match["offsets"].split(",") if match["offsets"] else ():
        partition, offset = map(int, pair.split(":"))
        if partition >= 2**32 or offset >= 2**63 or partition in message.offsets:
            raise invalid
        message.offsets[partition] = offset
    return message


def position_of(message: log_pb2.Position) -> Position:
    """Returns the text form of a message."""
    text = ",".join(
        f"{partition}:{offset}" for partition, offset in sorted(message.offsets.items())
    )
    if message.topic_id:
        text += f"@{message.topic_id}"
    if message.HasField("key"):
        text += f".key-{message.key.hex()}"
    if message.reading_since_ms:
        text += f".since-{message.reading_since_ms}"
    if message.includes_lost_records:
        text += ".lost"
    return str.__new__(Position, text)


def offset_spec(name: str, place: object) -> OffsetSpec:
    """Returns the message for the argument `name`, which must be a `Place`."""
    if place == "earliest":
        return OffsetSpec(boundary=LOG_BOUNDARY_EARLIEST)
    if place == "latest":
        return OffsetSpec(boundary=LOG_BOUNDARY_LATEST)
    if isinstance(place, int) and place >= 0:
        return OffsetSpec(offset=place)
    if isinstance(place, datetime | timedelta):
        return OffsetSpec(time_ms=_time_ms(name, place))
    if isinstance(place, EventTime):
        return OffsetSpec(event_time_ms=_time_ms(name, place.time))
    if isinstance(place, AppendTime):
        return OffsetSpec(append_time_ms=_time_ms(name, place.time))
    raise InvalidArgumentError(
        f'{name} must be "earliest", "latest", an offset, a datetime or a timedelta, not {place!r}'
    )


def _time_ms(name: str, time: datetime | timedelta) -> int:
    return to_milliseconds(name, datetime.now(UTC) - time if isinstance(time, timedelta) else time)
