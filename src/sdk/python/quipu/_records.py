"""Records as applications see them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from .v1.record_pb2 import LogRecord, StoredRecord

Data = bytes | str
"""A key or a value. Text is encoded as UTF-8."""
HeadersLike = Mapping[str, Data | None] | Iterable[tuple[str, Data | None]]
"""Headers to send: a dict, the `Headers` of a record, or pairs of a name and a value."""
Pairs = tuple[tuple[str, bytes | None], ...]

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)


class Headers(Mapping[str, bytes | None]):
    """The headers of a record, as a read-only dict. A value of None is a null header.

    A name can occur several times, and indexing returns its last value. Sending the object itself
    preserves all of them. `headers | {"name": "value"}` returns a copy with a header replaced.

    Attributes:
        pairs: All names and values, in the producer's order.
    """

    __slots__ = ("pairs",)

    def __init__(self, headers: HeadersLike = ()) -> None:
        self.pairs: Pairs = to_pairs(headers)

    def __getitem__(self, name: str) -> bytes | None:
        for found, value in reversed(self.pairs):
            if found == name:
                return value
        raise KeyError(name)

    def __iter__(self) -> Iterator[str]:
        return iter(dict(self.pairs))

    def __len__(self) -> int:
        return len(dict(self.pairs))

    def __or__(self, other: HeadersLike) -> Headers:
        added = to_pairs(other)
        names = {name for name, _ in added}
        return Headers([*(pair for pair in self.pairs if pair[0] not in names), *added])

    def __repr__(self) -> str:
        return f"Headers({list(self.pairs)})"


class Record:
    """A record of a topic. Construct one for `Client.append`, or to test a handler.

    Attributes:
        value: The value, or None for a tombstone, which marks its key as deleted.
        key: The key, or None if the record has no key.
        topic: The name of the topic.
        partition: The index of the partition.
        offset: The number of the record in its partition.
        time_ms: The time at which the cluster stored the record, in milliseconds since 1970.
        event_time_ms: The time set by the producer, in milliseconds since 1970, or None.
    """

    __slots__ = (
        "_assignment",
        "_headers",
        "event_time_ms",
        "key",
        "offset",
        "partition",
        "time_ms",
        "topic",
        "value",
    )

    def __init__(
        self,
        value: Data | None,
        *,
        key: Data | None = None,
        headers: HeadersLike | None = None,
        event_time: datetime | None = None,
        topic: str = "",
        partition: int = 0,
        offset: int = 0,
        time: datetime = _EPOCH,
    ) -> None:
        self.value = to_bytes("value", value)
        self.key = to_bytes("key", key)
        # Bytes are an encoded LogRecord, whose headers are decoded when they are first read.
        self._headers: Pairs | bytes = to_pairs(headers or ())
        self.event_time_ms = (
            None if event_time is None else to_milliseconds("event_time", event_time)
        )
        self.topic = topic
        self.partition = partition
        self.offset = offset
        self.time_ms = to_milliseconds("time", time)
        # Identifies the assignment in which a member has received the record.
        self._assignment = 0

    @property
    def headers(self) -> Headers:
        """The headers."""
        pairs = self._headers
        if isinstance(pairs, bytes):
            pairs = self._headers = pairs_of(LogRecord.FromString(pairs))
        headers = Headers.__new__(Headers)
        headers.pairs = pairs
        return headers

    @property
    def time(self) -> datetime:
        """The time at which the cluster stored the record, in UTC."""
        return _EPOCH + self.time_ms * _MILLISECOND

    @property
    def event_time(self) -> datetime | None:
        """The time set by the producer, in UTC."""
        return None if self.event_time_ms is None else _EPOCH + self.event_time_ms * _MILLISECOND

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Record):
            return NotImplemented
        names = set(Record.__slots__) - {"_assignment", "_headers"}
        if self.headers.pairs != other.headers.pairs:
            return False
        return all(getattr(self, name) == getattr(other, name) for name in names)

    def __repr__(self) -> str:
        return (
            f"{type(self).__name__}({self.value!r}, key={self.key!r}, "
            f"headers={list(self.headers.pairs)}, topic={self.topic!r}, "
            f"partition={self.partition}, offset={self.offset})"
        )


class Job(Record):
    """A record that a queue has leased to a worker. Construct one to test a handler.

    Attributes:
        attempt: The delivery attempt, starting at 1.
        receipt: Identifies the delivery in the calls of the gRPC API.
        is_lost: Becomes True if the lease has expired or `processing_timeout` is over, so that
            another worker may receive the job. A long-running handler should check this attribute
            periodically, and return if it is set. A lost job is never acknowledged, so it is
            redelivered.
    """

    __slots__ = ("_is_overdue", "attempt", "is_lost", "receipt")

    def __init__(
        self,
        value: Data | None,
        *,
        key: Data | None = None,
        headers: HeadersLike | None = None,
        event_time: datetime | None = None,
        topic: str = "",
        partition: int = 0,
        offset: int = 0,
        time: datetime = _EPOCH,
        attempt: int = 1,
    ) -> None:
        super().__init__(
            value,
            key=key,
            headers=headers,
            event_time=event_time,
            topic=topic,
            partition=partition,
            offset=offset,
            time=time,
        )
        self.attempt = attempt
        self.receipt = ""
        self.is_lost = False
        self._is_overdue = False


class RecordMetadata(NamedTuple):
    """The partition and the offset at which a record is stored."""

    partition: int
    offset: int


class TopicPartition(NamedTuple):
    """A partition of a topic."""

    topic: str
    partition: int


class Gap(NamedTuple):
    """Offsets of a partition that a consumer has passed without records.

    Attributes:
        topic: The name of the topic.
        partition: The index of the partition.
        from_offset: The first missing offset.
        to_offset: The offset at which reading continues.
        is_skip: True if the partition has skipped these offsets after a recovery, a failover or a
            restore. False if the records were deleted before they were read.
        follows_lost_records: True if the consumer has read records that are now lost.
    """

    topic: str
    partition: int
    from_offset: int
    to_offset: int
    is_skip: bool = False
    follows_lost_records: bool = False

    def __str__(self) -> str:
        if self.is_skip:
            return (
                f"{self.topic}/{self.partition} was recreated or may have lost records, "
                f"and continues at offset {self.to_offset}"
            )
        return (
            f"the records of {self.topic}/{self.partition} from offset {self.from_offset} "
            f"to {self.to_offset - 1} were deleted before they were read"
        )


def to_bytes(name: str, data: object) -> bytes | None:
    """Returns the bytes of the argument `name`."""
    if data is None or type(data) is bytes:
        return data
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, bytes | bytearray | memoryview):
        return bytes(data)
    kind = type(data).__name__
    raise TypeError(f"{name} must be bytes or str, not {kind}: encode it, e.g. with json.dumps")


def to_pairs(headers: HeadersLike) -> Pairs:
    """Returns the names and values of headers."""
    if isinstance(headers, Headers):
        return headers.pairs
    pairs = []
    for pair in headers.items() if isinstance(headers, Mapping) else headers:
        if not (isinstance(pair, tuple | list) and len(pair) == 2 and isinstance(pair[0], str)):
            raise TypeError(f"a header must be a pair of a str and a value, not {pair!r}")
        pairs.append((pair[0], to_bytes(f"the header {pair[0]!r}", pair[1])))
    return tuple(pairs)


def pairs_of(record: LogRecord | StoredRecord) -> Pairs:
    """Returns the names and values of a message's headers."""
    pairs = []
    # A slice is faster than the iterator of a repeated field.
    for header in record.headers[:]:
        value = header.value
        pairs.append((header.name, value if value or header.HasField("value") else None))
    return tuple(pairs)


def to_milliseconds(name: str, time: object) -> int:
    """Returns the milliseconds since 1970 of the argument `name`. A naive time is a local one."""
    if not isinstance(time, datetime):
        raise TypeError(f"{name} must be a datetime, not {type(time).__name__}")
    return ((time if time.tzinfo else time.astimezone()) - _EPOCH) // _MILLISECOND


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
