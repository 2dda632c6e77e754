"""Stores and reads records through kafka-python, like the programs beside this one.

See `real_clients.rs`.
"""

import faulthandler
import logging
import os
import sys
import time

import kafka

CONFIG = {
    "bootstrap_servers": os.environ["SERVERS"].split(","),
    "security_protocol": "SASL_SSL",
    "ssl_cafile": os.environ["CA"],
    "sasl_mechanism": "PLAIN",
    "sasl_plain_username": os.environ["USER_NAME"],
    "sasl_plain_password": os.environ["TOKEN"],
}

# A test that fails shows this log.
logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s %(message).300s")
# The test would end a program that hangs without this log.
faulthandler.dump_traceback_later(280, exit=True)


async def refresh_metadata(
    cluster, node_id=None, refresh=kafka.cluster.ClusterMetadata.refresh_metadata
):
    """A dying node can reset a new connection. The loop that refreshes the metadata in
    kafka-python 3.0.13 catches only `KafkaError`, so it ends, and the client never finds the new
    leaders."""
    try:
        await refresh(cluster, node_id)
    except OSError as error:
        raise kafka.errors.KafkaConnectionError(error) from error


kafka.cluster.ClusterMetadata.refresh_metadata = refresh_metadata


def produce(topic):
    pauses = []
    # A new producer can fail if a node refuses the connection. The tests kill one after the first
    # record.
    codecs = (None, "gzip", "snappy", "lz4", "zstd")
    # With the defaults, a producer can keep a dead leader for 5 minutes, and pauses for 30 s
    # between connections.
    limits = {"metadata_max_age_ms": 3000, "reconnect_backoff_max_ms": 1000}
    producers = [
        kafka.KafkaProducer(**CONFIG, **limits, compression_type=codec) for codec in codecs
    ]
    for codec, producer in zip(codecs, producers):
        for first in range(0, 200, 10):
            started = time.monotonic()
            numbers = range(first, first + 10)
            sent = [
                producer.send(topic, f"{codec or 'none'} {n}".encode(), str(n).encode())
                for n in numbers
            ]
            for future in sent:
                future.get(60)
            pauses += [time.monotonic() - started] if first else []
        producer.close()
    print("longest pause:", round(1000 * max(pauses)), "ms")


def consume(group, reset, count, *topics):
    consumer = kafka.KafkaConsumer(
        *topics, **CONFIG, group_id=group, group_instance_id="reader", auto_offset_reset=reset
    )
    # A group leader that does not know its topics yet assigns no partitions, and then may not join
    # again.
    for topic in topics:
        consumer.partitions_for_topic(topic)
    found = set()
    while len(found) < int(count):
        try:
            for records in consumer.poll(1000).values():
                found |= {f"{record.topic} {record.value.decode()}" for record in records}
        except kafka.errors.OffsetOutOfRangeError:
            found.add("out of range")
    consumer.close()
    print(*found, sep="\n")


command, *arguments = sys.argv[1:]
{"produce": produce, "consume": consume}[command](*arguments)
