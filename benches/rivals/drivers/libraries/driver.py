"""Produces, consumes and works with Quipu's library or another client. See ../../libraries.rs."""

import asyncio
import itertools
import sys
import time
import uuid
from pathlib import Path

import aiokafka
import confluent_kafka
import pika
import quipu
import quipu.aio

KIND, *NUMBERS, VALUES_FILE, SERVERS = sys.argv[1:]
VARIANTS, VALUE_BYTES, HAS_HEADER, IS_COMPRESSED = map(int, NUMBERS)
TOPIC = "libraries"
QUEUE = "workers"
CONCURRENCY = 16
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

    def work(self, count):
        # A stopped client starts no further worker, so each lap has its own.
        with quipu.connect(SERVERS) as client:
            handled = itertools.count(1)

            def handle(_):
                if next(handled) == count:
                    client.stop()

            started = time.monotonic_ns()
            client.work(QUEUE, handle, concurrency=CONCURRENCY)
            return time.monotonic_ns() - started


class QuipuAsyncio:
    def work(self, count):
        return asyncio.run(self.work_async(count))

    async def work_async(self, count):
        async with quipu.aio.connect(SERVERS) as client:
            handled = itertools.count(1)

            async def handle(_):
                if next(handled) == count:
                    client.stop()

            started = time.monotonic_ns()
            await client.work(QUEUE, handle, concurrency=CONCURRENCY)
            return time.monotonic_ns() - started


class Pika:
    def work(self, count):
        address = pika.URLParameters(f"amqp://{SERVERS.split(',')[0]}")
        with pika.BlockingConnection(address) as connection:
            handled = itertools.count(1)

            def handle(channel, delivery, _properties, _body):
                channel.basic_ack(delivery.delivery_tag)
                if next(handled) == count:
                    channel.stop_consuming()

            channel = connection.channel()
            channel.basic_qos(prefetch_count=200)
            started = time.monotonic_ns()
            channel.basic_consume(QUEUE, handle)
            channel.start_consuming()
            channel.close()
            return time.monotonic_ns() - started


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


def work(library, count):
    return library.work(count)


KINDS = {
    "quipu": Quipu,
    "quipu-asyncio": QuipuAsyncio,
    "confluent-kafka": ConfluentKafka,
    "aiokafka": Aiokafka,
    "pika": Pika,
}
COMMANDS = {"produce": produce, "consume": consume, "work": work}

library = KINDS[KIND]()
print("ready", flush=True)
for line in sys.stdin:
    command, count = line.split()
    print(count, COMMANDS[command](library, int(count)), flush=True)
