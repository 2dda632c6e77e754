"""The program of the conformance test for the blocking API of the Python library.

See conformance.rs.
"""

import os
import signal
import sys
import time

import quipu


def show(name: str, record: quipu.Record) -> None:
    os.write(1, f"{name} {record.partition} {record.offset} {record.value.decode()}\n".encode())


with quipu.connect(sys.argv[1]) as client:
    match sys.argv[2:]:
        case ["produce"]:
            with client.producer("orders", compression="zstd") as producer:
                for line in sys.stdin:
                    key, value = line.strip().split(":", 1)
                    producer.send(value, key=key)
        case ["consume", group, name, seconds]:
            consumer = client.consume("orders", group=group)
            signal.signal(signal.SIGTERM, lambda *_: consumer.stop())
            for record in consumer:
                time.sleep(float(seconds))
                show(name, record)
        case ["follow"]:
            for record in client.follow("orders", start="earliest"):
                show("follower", record)
        case ["transform", group, topic]:
            client.transform("orders", lambda record, tx: tx.send(topic, record.value), group=group)
        case ["work", queue, topic]:

            def copy(job: quipu.Job) -> None:
                with client.transaction() as transaction:
                    transaction.send(topic, job.value)
                    transaction.ack(job)

            client.work(queue, copy, concurrency=8, lease=5)
