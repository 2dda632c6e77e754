"""Produces and consumes with Quipu's library or with confluent-kafka. See ../../libraries.rs."""

import itertools
import os
import sys
import time
import uuid

import confluent_kafka
import quipu

KIND, RECORD_BYTES, SERVERS = sys.argv[1:]
TOPIC = "libraries"
KEYS = [b"%d" % number for number in range(1000)]
VALUE = os.urandom(int(RECORD_BYTES))


class Quipu:
    def __init__(self):
        self.client = quipu.connect(SERVERS)
        self.producer = self.client.producer(TOPIC)

    def produce(self, keys):
        for key in keys:
            self.producer.send(VALUE, key=key)
        self.producer.flush()

    def values(self, group):
        for record in self.client.consume(TOPIC, group=group):
            yield record.value


class Kafka:
    def __init__(self):
        self.producer = confluent_kafka.Producer(
            {"bootstrap.servers": SERVERS, "enable.idempotence": True}
        )

    def produce(self, keys):
        def check(error, _):
            assert error is None, error

        for key in keys:
            while True:
                try:
                    self.producer.produce(TOPIC, VALUE, key, on_delivery=check)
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


def produce(library, count):
    started = time.monotonic_ns()
    library.produce(itertools.islice(itertools.cycle(KEYS), count))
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


library = {"quipu": Quipu, "kafka": Kafka}[KIND]()
print("ready", flush=True)
for line in sys.stdin:
    command, count = line.split()
    print(count, {"produce": produce, "consume": consume}[command](library, int(count)), flush=True)
