"""Stores and reads records through librdkafka, like the programs beside this one.

See `real_clients.rs`.
"""

import os
import sys
import time

import confluent_kafka

CONFIG = {
    "bootstrap.servers": os.environ["SERVERS"],
    "security.protocol": "SASL_SSL",
    "ssl.ca.location": os.environ["CA"],
    "sasl.mechanism": "PLAIN",
    "sasl.username": os.environ["USER_NAME"],
    "sasl.password": os.environ["TOKEN"],
    # Otherwise, a client can forget all nodes or a request for metadata after a node was
    # killed, and wait forever.
    "metadata.recovery.strategy": "none",
}


def check(error, _):
    assert error is None, error


def produce(topic):
    pauses = []
    for codec in ("none", "gzip", "snappy", "lz4", "zstd"):
        producer = confluent_kafka.Producer(
            CONFIG | {"compression.codec": codec, "enable.idempotence": True}
        )
        for first in range(0, 200, 10):
            started = time.monotonic()
            for n in range(first, first + 10):
                producer.produce(topic, f"{codec} {n}", key=str(n), on_delivery=check)
            assert producer.flush(60) == 0
            pauses += [time.monotonic() - started] if first else []
    print("longest pause:", round(1000 * max(pauses)), "ms")


def consume(group, reset, count, *topics):
    consumer = confluent_kafka.Consumer(
        CONFIG
        | {
            "group.id": group,
            "group.instance.id": "reader",
            "auto.offset.reset": reset.replace("none", "error"),
            "group.protocol": os.environ["PROTOCOL"],
        }
    )
    consumer.subscribe(list(topics))
    found = set()
    while len(found) < int(count):
        record = consumer.poll(1)
        if record is not None and not record.error():
            found.add(f"{record.topic()} {record.value().decode()}")
        elif (
            record is not None
            and record.error().code() == confluent_kafka.KafkaError._AUTO_OFFSET_RESET
        ):
            found.add("out of range")
    consumer.close()
    print(*found, sep="\n")


def share(assignor, topic):
    """Lets two members share the three partitions of a topic.

    The assignor "consumer" is the server's.
    """
    options = (
        {"group.protocol": "consumer"}
        if assignor == "consumer"
        else {"partition.assignment.strategy": assignor, "heartbeat.interval.ms": 500}
    )
    members = [
        confluent_kafka.Consumer(CONFIG | options | {"group.id": assignor}) for _ in range(2)
    ]
    for member in members:
        member.subscribe([topic])
    owned = [set(), set()]
    while not all(owned) or owned[0] | owned[1] != {0, 1, 2} or owned[0] & owned[1]:
        for member in members:
            member.poll(0.1)
        owned = [{partition.partition for partition in member.assignment()} for member in members]
    for member in members:
        member.close()


def transform(source, target):
    """Copies the records of a topic in transactions, each to the same partition of another
    topic."""
    consumer = confluent_kafka.Consumer(
        CONFIG
        | {
            "group.id": "transform",
            "group.instance.id": "transform",
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
            "group.protocol": os.environ["PROTOCOL"],
        }
    )
    producer = confluent_kafka.Producer(CONFIG | {"transactional.id": "transform"})
    producer.init_transactions(60)
    consumer.subscribe([source])
    while True:
        records = [record for record in consumer.consume(20, 0.1) if not record.error()]
        if not records:
            continue
        producer.begin_transaction()
        for record in records:
            producer.produce(target, record.value(), partition=record.partition())
        ends = {record.partition(): record.offset() + 1 for record in records}
        offsets = [confluent_kafka.TopicPartition(source, *end) for end in ends.items()]
        try:
            repeat(
                lambda: producer.send_offsets_to_transaction(
                    offsets, consumer.consumer_group_metadata(), 10
                )
            )
            repeat(lambda: producer.commit_transaction(10))
        except confluent_kafka.KafkaException as error:
            if not error.args[0].txn_requires_abort():
                raise
            print("aborting:", error, file=sys.stderr)
            repeat(lambda: producer.abort_transaction(10))
            for position in consumer.committed(consumer.assignment(), 60):
                position.offset = max(position.offset, 0)
                consumer.seek(position)


def repeat(call):
    while True:
        try:
            return call()
        except confluent_kafka.KafkaException as error:
            if not error.args[0].retriable():
                raise


command, *arguments = sys.argv[1:]
commands = {"produce": produce, "consume": consume, "share": share, "transform": transform}
commands[command](*arguments)
