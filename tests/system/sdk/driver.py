"""The program of the conformance test for the blocking API of the Python library.

See conformance/mod.rs.
"""

import signal
import sys
import time
from contextlib import suppress

from tasks import Sink, fields_of, next_numbers, show

import quipu

with quipu.connect(sys.argv[1]) as client:
    client.stop_on_signals()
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
        case ["store", group, path]:
            sink = Sink(path)
            for record in client.consume("orders", group=group, **sink.callbacks()):
                sink.store(record)
            assert not sink.owned
        case ["count", topic]:
            signal.signal(signal.SIGTERM, lambda *_: sys.exit())
            count, position = 0, ""
            while True:
                history = client.replay(topic, key="counter", start=position)
                count += sum(1 for _ in history)
                position = str(history.position)
                with suppress(quipu.ConditionFailedError):
                    client.append(topic, **next_numbers(count, position))
                time.sleep(0.05)
        case ["copy", source, topic]:
            for record in 2 * list(client.replay(source)):
                client.send(topic, **fields_of(record))
