"""The program of the conformance test for the blocking API of the Python library.

See conformance/mod.rs.
"""

import os
import signal
import sys
import time

import quipu


def show(name: str, record: quipu.Record) -> None:
    os.write(1, f"{name} {record.partition} {record.offset} {record.value.decode()}\n".encode())


with quipu.connect(sys.argv[1]) as client:
    signal.signal(signal.SIGTERM, lambda *_: client.stop())
    match sys.argv[2:]:
        case ["produce"]:
            with client.producer("orders", compression="zstd") as producer:
                for line in sys.stdin:
                    key, value = line.strip().split(":", 1)
                    producer.send(value, key=key)
        case ["consume", group, name, seconds, *more]:
            for record in client.consume(["orders", *more], group=group):
                time.sleep(float(seconds))
                show(name, record)
        case ["sink", group]:
            consumer = client.consume("orders", group=group)
            for batch in consumer.batches(6_000, max_wait=3):
                time.sleep(1)
                for record in batch:
                    show(str(len(batch)), record)
        case ["collect", group, name]:
            pending: list[quipu.Record] = []

            def flush(_: object = None) -> None:
                while pending:
                    show(name, pending.pop(0))
                assert member.commit()

            member = client.consume("orders", group=group, auto_commit=False, on_revoke=flush)
            for record in member:
                time.sleep(0.01)
                pending.append(record)
                if len(pending) == 100:
                    flush()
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
