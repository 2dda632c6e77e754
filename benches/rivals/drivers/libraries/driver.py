"""Produces and consumes with Quipu's library or with a Kafka client. See ../../libraries.rs."""

import asyncio
import itertools
import sys
import time
import uuid
from pathlib import Path

import aiokafka
import confluent_kafka
import quipu

KIND, *NUMBERS, VALUES_FILE, SERVERS = sys.argv[1:]
VARIANTS, VALUE_BYTES, HAS_HEADER, IS_COMPRESSED = map(int, NUMBERS)
TOPIC = "libraries"
VALUES = Path(VALUES_FILE).read_bytes()
RECORDS = [(b"%d" % n, VALUES[n * VALUE_BYTES : (n + 1) * VALUE_BYTES]) for n in range(VARIANTS)]
HEADERS = [("trace", b"0123456789abcdef")] if HAS_HEADER else None
COMPRESSION = "zstd" if IS_COMPRESSED else None


class Quipu:
    def __init__(self):
        self.client = quipu.connect(SERVERS)
        self.producer = self.client.producer(TOPIC, compression=COMPRESSION)

    def produce(self, records):
        for key, value in records:
            self.producer.send(value, key=key, headers=HEADERS)
        self.producer.flush()

    def values(self, group):
        with self.client.consume(TOPIC, group=group) as consumer:
            for record in consumer:
                yield record.value


class ConfluentKafka:
    def __init__(self):
        config = {"enable.idempotence": True, "compression.type": COMPRESSION or "none"}
        self.producer = confluent_kafka.Producer({"bootstrap.servers": SERVERS, **config})

    def produce(self, records):
        def check(error, _):
            assert error is None, error

        for key, value in records:
            while True:
                try:
                    self.producer.produce(TOPIC, value, key, on_delivery=check, headers=HEADERS)
                    break
                except BufferError:
                    self.producer.poll(0.01)
        self.producer.flush()

    def values(self, group):
        # With the default backoff, the consumer pauses for a second whenever its buffer is full.
        config = {"group.id": group, "auto.offset.reset": "earliest", "fetch.queue.backoff.ms": 10}
        consumer = confluent_kafka.Consumer({"bootstrap.servers": SERVERS, **config})
        consumer.subscribe([TOPIC])
        try:
            while True:
                if (message := consumer.poll(1)) is not None:
                    assert message.error() is None, message.error()
                    yield message.value()
        finally:
            consumer.close()


class Aiokafka:
    def __init__(self):
        self.run = asyncio.Runner().run
        config = {"enable_idempotence": True, "compression_type": COMPRESSION}
        self.producer = self.start(aiokafka.AIOKafkaProducer, **config)

    def start(self, kind, *topics, **config):
        async def start():
            client = kind(*topics, bootstrap_servers=SERVERS, **config)
            await client.start()
            return client

        return self.run(start())

    def produce(self, records):
        async def send_all():
            for key, value in records:
                await self.producer.send(TOPIC, value, key, headers=HEADERS)
            await self.producer.flush()

        self.run(send_all())

    def values(self, group):
        config = {"group_id": group, "auto_offset_reset": "earliest"}
        consumer = self.start(aiokafka.AIOKafkaConsumer, TOPIC, **config)
        try:
            while True:
                # The limit keeps the decoding of most records inside the measured time.
                batches = self.run(consumer.getmany(timeout_ms=1000, max_records=1000))
                for records in batches.values():
                    for record in records:
                        yield record.value
        finally:
            self.run(consumer.stop())


def produce(library, count):
    started = time.monotonic_ns()
    library.produce(itertools.islice(itertools.cycle(RECORDS), count))
    return time.monotonic_ns() - started


def consume(library, count):
    values = library.values(group=str(uuid.uuid4()))
    next(values)
    started = time.monotonic_ns()
    for _ in itertools.islice(values, count):
        pass
    took = time.monotonic_ns() - started
    values.close()
    return took


library = {"quipu": Quipu, "confluent-kafka": ConfluentKafka, "aiokafka": Aiokafka}[KIND]()
print("ready", flush=True)
for line in sys.stdin:
    command, count = line.split()
    print(count, {"produce": produce, "consume": consume}[command](library, int(count)), flush=True)
