"""Decodes records without a Protobuf object for each of them, which would take most of the time.

Protobuf merges all occurrences of a singular message field, and appends to repeated fields. With a
schema in which `records` is singular and its fields are repeated, the parser therefore returns one
*column* of all keys, one of all values, and so on. Nodes refuse a record that contains a field
twice, so a column with one entry for each record is in the order of the records. If only some
records have a field, the generated code decodes them instead. Headers stay encoded until the
application reads them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice, repeat
from typing import Any, NamedTuple

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from ._records import Gap, Job, Pairs, Record, pairs_of
from .v1.log_pb2 import ConsumeGap, ConsumeResponse
from .v1.queue_pb2 import Delivery
from .v1.record_pb2 import CODEC_ZSTD, Codec, LogRecord, RecordBatch, StoredRecord

# The size to which the records of a chunk decompress, unless a single batch is larger.
_CHUNK_BYTES = 1 << 20
# Other views of the messages in log.proto and record.proto.
_SCHEMA = {
    "Response": "Data data 5",
    "Data": "uint64 assignment_id 1, Stored[] batches 2, uint64 next_offset 3, "
    "uint64 high_watermark 4, uint32 credit_used_bytes 5, string topic 6, uint32 partition 7",
    "Stored": "uint64 base_offset 1, uint32 record_count 2, int64 time_ms 3, bytes batch 6",
    "EncodedRecords": "bytes[] records 2",
    "MergedRecords": "Columns records 2",
    "Columns": "bytes[] keys 1, bytes[] values 2, bytes[] headers 3, int64[] event_times 4",
    "HeadersOfRecords": "OnlyHeaders[] records 2",
    "OnlyHeaders": "bytes[] headers 3",
}


def _parsers() -> dict[str, Any]:
    file = descriptor_pb2.FileDescriptorProto(name="columns.proto", syntax="proto3")
    for message, fields in _SCHEMA.items():
        added = file.message_type.add(name=message)
        for kind, name, number in map(str.split, fields.split(",")):
            item = kind.removesuffix("[]")
            options: dict[str, Any] = {
                "label": "LABEL_OPTIONAL" if item == kind else "LABEL_REPEATED",
                **({"type_name": item} if item in _SCHEMA else {"type": f"TYPE_{item.upper()}"}),
            }
            added.field.add(name=name, number=int(number), **options)
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    classes = (message_factory.GetMessageClass(pool.FindMessageTypeByName(it)) for it in _SCHEMA)
    return {kind.DESCRIPTOR.name: kind.FromString for kind in classes}


_PARSE = _parsers()
# Only an uncompressed batch can begin with the tag of `RecordBatch.records`.
_RECORDS_TAG = b"\x12"


class _Columns(NamedTuple):
    keys: Iterable[bytes | None]
    values: Iterable[bytes | None]
    headers: Iterable[Pairs | bytes]
    event_times: Iterable[int | None]


class Chunk:
    """A gap, or records of one partition that are decoded when the application takes them.

    Attributes:
        offsets: The offset of each record.
        next_offset: The offset at which reading continues after the chunk.
        size: The bytes of the records without compression.
    """

    def __init__(self, topic: str, partition: int, next_offset: int) -> None:
        self.topic = topic
        self.partition = partition
        self.next_offset = next_offset
        self.offsets: list[int] = []
        self.size = 0
        self.gap: Gap | None = None
        self._times: list[int] = []
        self._batches: list[bytes | RecordBatch] = []
        self._columns: _Columns | None = None

    def offset_after(self, count: int) -> int:
        """Returns the next offset after the first `count` records, at least one."""
        return self.next_offset if count == len(self.offsets) else self.offsets[count - 1] + 1

    def records(self, first: int = 0, assignment: int = 0) -> Iterator[Record]:
        """Iterates over the records from an index on."""
        if self._columns is None:
            self._columns = _decode(b"".join(map(_decompress, self._batches)), len(self.offsets))
        topic, partition, new = self.topic, self.partition, Record.__new__
        rows = zip(self.offsets, self._times, *self._columns, strict=False)
        for offset, time_ms, key, value, headers, event_time_ms in islice(rows, first, None):
            record = new(Record)  # The constructor would validate each field.
            record.topic = topic
            record.partition = partition
            record.offset = offset
            record.time_ms = time_ms
            record.key = key
            record.value = value
            record._headers = headers
            record.event_time_ms = event_time_ms
            record._assignment = assignment
            yield record

    def _add(self, stored: Any) -> None:
        batch = stored.batch
        if batch.startswith(_RECORDS_TAG):
            self._batches.append(batch)
            self.size += len(batch)
        else:
            parsed = RecordBatch.FromString(batch)
            self._batches.append(parsed if parsed.codec else batch)
            self.size += parsed.uncompressed_bytes or len(batch)
        self.offsets += range(stored.base_offset, stored.base_offset + stored.record_count)
        self._times += repeat(stored.time_ms, stored.record_count)


@dataclass
class ConsumedData:
    """A ConsumeData. It has at least one chunk, and only a single chunk can be without records."""

    assignment_id: int
    credit_used_bytes: int
    high_watermark: int
    chunks: list[Chunk]


def accepted_codecs() -> list[Codec]:
    """Returns the codecs that the node does not need to decompress for this process."""
    try:
        from compression import zstd  # noqa: F401
    except ImportError:
        # The module is optional in a build of Python.
        return []
    return [CODEC_ZSTD]


def parse_response(encoded: bytes) -> ConsumedData | ConsumeResponse:
    """Decodes a ConsumeResponse, except for its records."""
    response = _PARSE["Response"](encoded)
    if not response.HasField("data"):
        return ConsumeResponse.FromString(encoded)
    data = response.data
    chunks = [Chunk(data.topic, data.partition, data.next_offset)]
    for stored in data.batches:
        if chunks[-1].size >= _CHUNK_BYTES:
            chunks[-1].next_offset = stored.base_offset
            chunks.append(Chunk(data.topic, data.partition, data.next_offset))
        chunks[-1]._add(stored)
    return ConsumedData(data.assignment_id, data.credit_used_bytes, data.high_watermark, chunks)


def gap_of(topic: str, partition: int, gap: ConsumeGap) -> Gap:
    """Converts a gap."""
    offsets = gap.from_offset, gap.to_offset
    return Gap(topic, partition, *offsets, gap.is_skip, gap.follows_lost_records)


def job_of(delivery: Delivery) -> Job:
    """Converts a delivery."""
    job = Job.__new__(Job)  # The constructor would validate each field.
    job.topic = delivery.topic
    job.partition = delivery.partition
    job.offset = delivery.offset
    job.key, job.value, job._headers, job.event_time_ms = _fields(delivery.record)
    job.time_ms = delivery.append_time_ms
    job.attempt = delivery.attempt
    job.receipt = delivery.receipt
    job.is_lost = job._is_overdue = False
    job._assignment = 0
    return job


def record_of(topic: str, partition: int, stored: StoredRecord) -> Record:
    """Converts a stored record."""
    record = Record(None, topic=topic, partition=partition)
    record.offset = stored.offset
    record.time_ms = stored.append_time_ms
    record.key, record.value, record._headers, record.event_time_ms = _fields(stored)
    return record


def decode_record(topic: str, partition: int, encoded: bytes) -> Record:
    """Reverses `encode_record`."""
    record = Record(None, topic=topic, partition=partition)
    [message] = RecordBatch.FromString(encoded).records
    record.key, record.value, record._headers, record.event_time_ms = _fields(message)
    return record


def _decompress(batch: bytes | RecordBatch) -> bytes:
    if isinstance(batch, bytes):
        return batch
    from compression import zstd

    return zstd.decompress(batch.compressed)


def _decode(plain: bytes, count: int) -> _Columns:
    """Decodes an uncompressed RecordBatch."""
    found = _PARSE["MergedRecords"](plain).records
    if {len(found.keys), len(found.values), len(found.event_times)} <= {0, count}:
        keys, values, times = (
            column[:] or repeat(None) for column in (found.keys, found.values, found.event_times)
        )
        headers = _encoded_headers(plain) if found.headers else repeat(())
        return _Columns(keys, values, headers, times)
    return _Columns(*zip(*map(_fields, RecordBatch.FromString(plain).records), strict=True))


def _encoded_headers(plain: bytes) -> list[bytes]:
    """Returns each record as an encoded LogRecord that contains only its headers."""
    batch = _PARSE["HeadersOfRecords"](plain)
    batch.DiscardUnknownFields()
    records: list[bytes] = _PARSE["EncodedRecords"](batch.SerializeToString()).records[:]
    return records


def _fields(
    record: LogRecord | StoredRecord,
) -> tuple[bytes | None, bytes | None, Pairs, int | None]:
    return (
        record.key if record.HasField("key") else None,
        record.value if record.HasField("value") else None,
        pairs_of(record),
        record.event_time_ms if record.HasField("event_time_ms") else None,
    )
