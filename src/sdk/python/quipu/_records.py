"""Records as applications see them, and their conversion from and to messages of the API."""

from __future__ import annotations

import copy
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone
from typing import Literal, NamedTuple

from ._errors import InvalidArgumentError
from .v1.log_pb2 import LOG_BOUNDARY_EARLIEST, LOG_BOUNDARY_LATEST, ConsumeData, OffsetSpec
from .v1.queue_pb2 import Delivery
from .v1.record_pb2 import Header, LogRecord

Data = bytes | str
"""A key or a value. Text is encoded as UTF-8."""
Headers = Mapping[str, Data]
Start = Literal["earliest", "latest"] | int | datetime | timedelta
"""A place in a partition: one of its ends, an offset, a time, or an age."""

# About 30 years. A higher number is probably a point in time, and not a duration.
_DELAY_MAX = 1_000_000_000
# The length of a skip is a multiple of this number.
_SKIP_OFFSETS = 1_000_000_000
_DELIVER_AT = "deliver-at-ms"


@dataclass(slots=True)
class Record:
    """A record of a topic.

    Attributes:
        topic: The name of the topic.
        partition: The index of the partition.
        offset: The position in the partition.
        key: The key, or None if the record has no key.
        value: The value. Empty for a tombstone.
        is_tombstone: True if the record has no value, which marks its key as deleted.
        headers: The headers. If a name occurs several times, the last value wins.
        time_ms: The time at which the cluster stored the record, in milliseconds since 1970.
        event_time_ms: The time set by the producer, in milliseconds since 1970, or None.
        generation: Identifies the assignment in which a member received the record. Otherwise 0.
    """

    topic: str
    partition: int
    offset: int
    key: bytes | None
    value: bytes
    is_tombstone: bool
    headers: dict[str, bytes]
    time_ms: int
    event_time_ms: int | None
    generation: int = field(default=0, repr=False, compare=False)

    @property
    def time(self) -> datetime:
        """The time at which the cluster stored the record, in UTC."""
        return datetime.fromtimestamp(self.time_ms / 1000, timezone.utc)


@dataclass(slots=True)
class Job(Record):
    """A record that a queue has leased to a worker.

    Attributes:
        attempt: The delivery attempt, starting at 1.
        receipt: Identifies the delivery in the calls of the gRPC API.
        is_lost: Becomes True if the lease has expired and another worker may receive the job. A
            long-running handler should check this attribute periodically, and return if it is set.
            A lost job is never acknowledged, so it is redelivered.
    """

    attempt: int = 1
    receipt: str = field(default="", repr=False)
    is_lost: bool = False


class Position(NamedTuple):
    """The location of a stored record."""

    partition: int
    offset: int


class TopicPartition(NamedTuple):
    """A partition of a topic."""

    topic: str
    partition: int


class ReadPosition(dict[int, int]):
    """The next offset of a reader in each partition.

    Attributes:
        topic_id: Distinguishes the topic from a later topic with the same name.
        key: The only key that the reader has read, or None.
        includes_lost_records: True if the reader has seen records that the topic has since lost.
    """

    topic_id: str = ""
    key: bytes | None = None
    includes_lost_records: bool = False

    def copy(self) -> ReadPosition:
        """Returns a copy that keeps the attributes."""
        return copy.copy(self)


class Gap(NamedTuple):
    """Records that were deleted before they were read. `to_offset` is exclusive.

    With `is_skip`, the partition has skipped these offsets after a recovery, a forced move or a
    restore. Records previously stored at these offsets may have been lost.
    """

    topic: str
    partition: int
    from_offset: int
    to_offset: int
    is_skip: bool = False

    @property
    def follows_lost_records(self) -> bool:
        """True if the reader was in the skipped range, having read records that are now lost."""
        return self.is_skip and (self.to_offset - self.from_offset) % _SKIP_OFFSETS != 0

    def __str__(self) -> str:
        if self.is_skip:
            return (
                f"{self.topic}/{self.partition} may have lost records, "
                f"and continues at offset {self.to_offset}"
            )
        return (
            f"the records of {self.topic}/{self.partition} from offset {self.from_offset} "
            f"to {self.to_offset - 1} were deleted before they were read"
        )


def records_of(data: ConsumeData, generation: int = 0) -> Iterator[Record]:
    """Decodes the records of a message with uncompressed batches."""
    topic, partition = data.topic, data.partition
    for stored in data.batches:
        time_ms = stored.append_time_ms
        for offset, record in enumerate(stored.batch.records, stored.base_offset):
            key, value, headers = record.key, record.value, record.headers
            yield Record(
                topic,
                partition,
                offset,
                key if key or record.HasField("key") else None,
                value,
                not value and not record.HasField("value"),
                _dict_of(headers) if headers else {},
                time_ms,
                record.event_time_ms if record.HasField("event_time_ms") else None,
                generation,
            )


def job_of(delivery: Delivery) -> Job:
    """Returns the job of a delivery."""
    record = delivery.record
    return Job(
        delivery.topic,
        delivery.partition,
        delivery.offset,
        record.key if record.HasField("key") else None,
        record.value,
        not record.HasField("value"),
        _dict_of(record.headers),
        delivery.append_time_ms,
        record.event_time_ms if record.HasField("event_time_ms") else None,
        attempt=delivery.attempt,
        receipt=delivery.receipt,
    )


def _dict_of(headers: Iterable[Header]) -> dict[str, bytes]:
    return {header.name: header.value for header in headers}


def new_record(
    value: Data | None,
    key: Data | None,
    headers: Headers | None,
    delay: float | None,
    event_time: datetime | None,
) -> LogRecord:
    """Returns the message for a record that an application sends."""
    record = LogRecord()
    if value is not None:
        record.value = value if type(value) is bytes else encode("value", value)
    if key is not None:
        record.key = key if type(key) is bytes else encode("key", key)
    if headers:
        if not isinstance(headers, Mapping):
            raise TypeError(f"headers must be a dict, not {type(headers).__name__}")
        for name, text in headers.items():
            if name == _DELIVER_AT and delay is not None:
                continue  # Queues would obey this header of an earlier job, and not the delay.
            record.headers.add(name=name, value=encode(f"the header {name!r}", text))
    if delay is not None:
        if not isinstance(delay, int | float) or not 0 <= delay <= _DELAY_MAX:
            raise InvalidArgumentError(f"delay must be 0 to {_DELAY_MAX} seconds, not {delay!r}")
        due_ms = int((time.time() + delay) * 1000)
        record.headers.add(name=_DELIVER_AT, value=str(due_ms).encode())
    if event_time is not None:
        if not isinstance(event_time, datetime):
            raise TypeError(f"event_time must be a datetime, not {type(event_time).__name__}")
        record.event_time_ms = int(event_time.timestamp() * 1000)
    return record


def encode(name: str, data: object) -> bytes:
    """Returns the bytes of the argument `name`."""
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, bytes | bytearray | memoryview):
        return bytes(data)
    kind = type(data).__name__
    raise TypeError(f"{name} must be bytes or str, not {kind}: encode it, e.g. with json.dumps")


def offset_spec(name: str, place: Start) -> OffsetSpec:
    """Returns the message for the argument `name`, which names a place in a partition."""
    if place == "earliest":
        return OffsetSpec(boundary=LOG_BOUNDARY_EARLIEST)
    if place == "latest":
        return OffsetSpec(boundary=LOG_BOUNDARY_LATEST)
    if isinstance(place, int) and place >= 0:
        return OffsetSpec(offset=place)
    if isinstance(place, timedelta):
        place = datetime.now(timezone.utc) - place
    if isinstance(place, datetime):
        return OffsetSpec(time_ms=int(place.timestamp() * 1000))
    raise InvalidArgumentError(
        f'{name} must be "earliest", "latest", an offset, a datetime or a timedelta, not {place!r}'
    )


def hash_key(key: bytes) -> int:
    """Returns the lower 31 bits of MurmurHash2 with Kafka's seed. All clients place keys by it."""
    multiplier, mask = 0x5BD1E995, 0xFFFFFFFF
    value = 0x9747B28C ^ len(key)
    whole = len(key) & ~3
    for start in range(0, whole, 4):
        word = int.from_bytes(key[start : start + 4], "little") * multiplier & mask
        value = (value * multiplier ^ (word ^ word >> 24) * multiplier) & mask
    if whole < len(key):
        value = (value ^ int.from_bytes(key[whole:], "little")) * multiplier & mask
    value = (value ^ value >> 13) * multiplier & mask
    return (value ^ value >> 15) & 0x7FFFFFFF
