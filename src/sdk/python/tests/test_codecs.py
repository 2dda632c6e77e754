"""Tests that need no cluster."""

import json
import random
import unittest
from compression import zstd
from datetime import UTC, datetime, timedelta
from pathlib import Path

import quipu
from quipu._decode import parse_response
from quipu._encode import encode_record, fill_batch
from quipu._position import parse_position
from quipu.v1.log_pb2 import ConsumeResponse
from quipu.v1.record_pb2 import LogRecord, RecordBatch

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def random_records(chance: random.Random) -> list[quipu.Record]:
    """Returns records whose fields are each always, never or sometimes present."""

    def optional(probability: float) -> bytes | None:
        length = chance.choice([0, 1, 127, 128, 3000, 20_000])
        return chance.randbytes(1) * length if chance.random() < probability else None

    keys, values, header_values, times = chance.choices([0, 0.5, 1, 1, 1], k=4)
    names = chance.choice([["a"], ["a", "größe"], ["a", ""], ["a", "\0"]])
    counts = chance.choice([[0], [1], [3], [0, 2], [0, 1, 5]])
    return [
        quipu.Record(
            optional(values),
            key=optional(keys),
            headers=[
                (chance.choice(names), optional(header_values))
                for _ in range(chance.choice(counts))
            ],
            event_time=EPOCH + timedelta(milliseconds=chance.randint(-(2**41), 2**41))
            if chance.random() < times
            else None,
        )
        for _ in range(chance.choice([1, 2, 3, 60]))
    ]


def message_of(record: quipu.Record) -> LogRecord:
    headers = [{"name": name, "value": value} for name, value in record.headers.pairs]
    return LogRecord(
        key=record.key, value=record.value, headers=headers, event_time_ms=record.event_time_ms
    )


class CodecTest(unittest.TestCase):
    def test_the_direct_codecs_agree_with_the_generated_code(self) -> None:
        for seed in range(1000):
            chance = random.Random(seed)
            records = rest = random_records(chance)
            response = ConsumeResponse(data={"topic": "orders", "partition": seed % 2})
            data = response.data
            while rest:
                count = chance.randint(1, len(rest))
                batch, rest = rest[:count], rest[count:]
                encoded = [
                    encode_record(it.value, it.key, it.headers, None, it.event_time) for it in batch
                ]
                generated = RecordBatch(records=map(message_of, batch))
                self.assertEqual(RecordBatch.FromString(b"".join(encoded)), generated, seed)
                stored = data.batches.add(
                    base_offset=data.next_offset, record_count=count, append_time_ms=count - 1
                )
                compress = chance.choice([None, zstd.compress])
                fill_batch(stored.batch, [generated.SerializeToString()], compress)
                if stored.batch.codec and chance.random() < 0.5:
                    # A node ends the batches that it compresses with the fixed32 field 14.
                    stored.batch.MergeFromString(b"\x75" + chance.randbytes(4))
                for offset, record in enumerate(batch, data.next_offset):
                    record.topic, record.partition = data.topic, data.partition
                    record.offset, record.time_ms = offset, stored.append_time_ms
                data.next_offset += count + chance.randint(0, 1)
            chunks = parse_response(response.SerializeToString()).chunks
            self.assertTrue([it for chunk in chunks for it in chunk.records()] == records, seed)

    def test_headers_are_decoded_only_when_they_are_read(self) -> None:
        response = ConsumeResponse()
        batch = response.data.batches.add(record_count=1).batch
        fill_batch(batch, [encode_record("cup" * 100, b"alice", {"trace": "1"})])
        [record] = parse_response(response.SerializeToString()).chunks[0].records()
        self.assertEqual(LogRecord.FromString(record._headers).value, b"")
        self.assertEqual(record.headers.pairs, (("trace", b"1"),))

    def test_the_common_vectors_of_positions_hold(self) -> None:
        vectors = json.loads((Path(__file__).parents[4] / "proto/positions.json").read_text())
        for vector in vectors["valid"]:
            position = quipu.Position(vector["text"])
            message = parse_position(position)
            self.assertEqual(position, vector.get("canonical", vector["text"]))
            self.assertEqual(json.loads(json.dumps(position.offsets)), vector["offsets"])
            self.assertEqual(message.topic_id, vector.get("topic_id", ""))
            key_hex = message.key.hex() if message.HasField("key") else None
            self.assertEqual(key_hex, vector.get("key_hex"))
            self.assertEqual(position.includes_lost_records, vector.get("lost", False))
        for text in vectors["invalid"]:
            self.assertRaises(quipu.InvalidArgumentError, quipu.Position, text)
