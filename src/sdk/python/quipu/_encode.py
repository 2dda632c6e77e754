"""Encodes records without a Protobuf object for each of them, which would take most of the time.

A record is encoded as a RecordBatch with only that record, so a batch is their concatenation.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import datetime
from typing import Literal

from ._errors import InvalidArgumentError
from ._records import Data, Headers, HeadersLike, Record, to_bytes, to_milliseconds, to_pairs
from .v1.record_pb2 import CODEC_ZSTD, LogRecord, RecordBatch

Compression = Literal["zstd"] | None
"""The codec of a producer."""
Compress = Callable[[bytes], bytes]

# About 30 years. A higher number is probably a point in time, and not a duration.
_DELAY_MAX = 1_000_000_000
_DELIVER_AT = "deliver-at-ms"
# The tags of length-delimited fields with the numbers 1 to 3.
_FIELD_1, _FIELD_2, _FIELD_3 = b"\x0a", b"\x12", b"\x1a"


def _varint(number: int) -> bytes:
    encoded = bytearray()
    while number >= 0x80:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


class _Prefixes(dict[int, bytes]):
    """The tag of a field followed by each length. Only those of short fields are precomputed."""

    def __init__(self, tag: bytes) -> None:
        super().__init__((length, tag + _varint(length)) for length in range(2048))
        self._tag = tag

    def __missing__(self, length: int) -> bytes:
        return self._tag + _varint(length)


_KEY = _HEADER_NAME = _Prefixes(_FIELD_1)
_RECORD = _VALUE = _Prefixes(_FIELD_2)
_HEADER = _Prefixes(_FIELD_3)


def encode_record(
    value: Data | None,
    key: bytes | None,
    headers: HeadersLike | None = None,
    delay: float | None = None,
    event_time: datetime | None = None,
) -> bytes:
    """Returns an encoded RecordBatch with one record."""
    # The order of the fields is free, and this one copies the value only once.
    head = b"" if key is None else _KEY[len(key)] + key
    if delay is not None:
        # This replaces the header that a job still has from an earlier delay.
        headers = Headers(headers or ()) | {_DELIVER_AT: _due_ms(delay)}
    if headers:
        for name, data in headers.items() if type(headers) is dict else to_pairs(headers):
            if type(name) is not str or type(data) is not bytes:
                name, data = _checked(name, data)
            header = name.encode()
            header = _HEADER_NAME[len(header)] + header
            if data is not None:
                header += _VALUE[len(data)] + data
            head += _HEADER[len(header)] + header
    if event_time is not None:
        event_time_ms = to_milliseconds("event_time", event_time)
        head += LogRecord(event_time_ms=event_time_ms).SerializeToString()
    content = value if type(value) is bytes else to_bytes("value", value)
    if content is None:
        return _RECORD[len(head)] + head
    head += _VALUE[len(content)]
    return _RECORD[len(head) + len(content)] + head + content


def _checked(name: object, data: object) -> tuple[str, bytes | None]:
    if not isinstance(name, str):
        raise TypeError(f"the name of a header must be a str, not {name!r}")
    return name, data.encode() if type(data) is str else to_bytes(f"the header {name!r}", data)


def _due_ms(delay: float) -> str:
    if not isinstance(delay, int | float) or not 0 <= delay <= _DELAY_MAX:
        raise InvalidArgumentError(f"delay must be 0 to {_DELAY_MAX} seconds, not {delay!r}")
    return str(int((time.time() + delay) * 1000))


def encode_with_key(record: Record | Data | None, key: bytes | None) -> bytes:
    """Encodes a value, or a record that has either no key or this one."""
    if not isinstance(record, Record):
        return encode_record(record, key)
    if record.key not in (None, key):
        raise InvalidArgumentError(f"all records must have the key {key!r}, not {record.key!r}")
    return encode_record(record.value, key, record.headers, None, record.event_time)


def compressor(compression: Compression) -> Compress | None:
    """Returns the function for a codec."""
    if compression is None:
        return None
    if compression != "zstd":
        raise InvalidArgumentError(f'compression must be "zstd" or None, not {compression!r}')
    try:
        from compression import zstd
    except ImportError:
        raise InvalidArgumentError("compression needs a Python with compression.zstd") from None
    return zstd.compress


def fill_batch(batch: RecordBatch, records: list[bytes], compress: Compress | None = None) -> None:
    """Puts encoded records into an empty batch."""
    plain = b"".join(records)
    compressed = compress(plain) if compress else plain
    # Nodes refuse batches that expand more than 100 times, or to more than 16 MiB.
    if len(compressed) < len(plain) <= min(100 * len(compressed), 16 << 20):
        batch.codec = CODEC_ZSTD
        batch.record_count = len(records)
        batch.uncompressed_bytes = len(plain)
        batch.compressed = compressed
    else:
        batch.MergeFromString(plain)
