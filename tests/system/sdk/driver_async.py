"""The program of the conformance test for the asyncio API of the Python library.

See conformance/mod.rs.
"""

import asyncio
import signal
import sys
from contextlib import suppress

from tasks import Sink, fields_of, next_numbers, show

import quipu.aio


async def run(client: quipu.aio.Client) -> None:
    client.stop_on_signals()
    match sys.argv[2:]:
        case ["produce"]:
            async with client.producer("orders", compression="zstd") as producer:
                while line := await asyncio.to_thread(sys.stdin.readline):
                    key, value = line.strip().split(":", 1)
                    await producer.send(value, key=key)
        case ["consume", group, name, seconds, *more]:
            async with client.consume(["orders", *more], group=group) as consumer:
                async for record in consumer:
                    await asyncio.sleep(float(seconds))
                    show(name, record)
        case ["sink", group]:
            async with client.consume("orders", group=group) as consumer:
                async for batch in consumer.batches(6_000, max_wait=3):
                    await asyncio.sleep(1)
                    for record in batch:
                        show(str(len(batch)), record)
        case ["collect", group, name]:
            pending: list[quipu.Record] = []

            async def flush(_: object = None) -> None:
                while pending:
                    show(name, pending.pop(0))
                assert await member.commit()

            options = {"group": group, "auto_commit": False, "on_revoke": flush}
            async with client.consume("orders", **options) as member:
                async for record in member:
                    await asyncio.sleep(0.01)
                    pending.append(record)
                    if len(pending) == 100:
                        await flush()
        case ["follow"]:
            async with client.follow("orders", start="earliest") as records:
                async for record in records:
                    show("follower", record)
        case ["transform", group, topic]:

            async def add(record: quipu.Record, transaction: quipu.aio.Transaction) -> None:
                transaction.send(topic, record.value)

            await client.transform("orders", add, group=group)
        case ["work", queue, topic]:

            async def copy(job: quipu.Job) -> None:
                async with client.transaction() as transaction:
                    transaction.send(topic, job.value)
                    transaction.ack(job)

            await client.work(queue, copy, concurrency=8, lease=5)
        case ["store", group, path]:
            sink = Sink(path)
            async with client.consume("orders", group=group, **sink.callbacks()) as consumer:
                async for record in consumer:
                    sink.store(record)
            assert not sink.owned
        case ["count", topic]:
            asyncio.get_running_loop().add_signal_handler(
                signal.SIGTERM, asyncio.current_task().cancel
            )
            with suppress(asyncio.CancelledError):
                await count(client, topic)
        case ["copy", source, topic]:
            async with client.replay(source) as records:
                for record in 2 * [record async for record in records]:
                    await client.send(topic, **fields_of(record))


async def count(client: quipu.aio.Client, topic: str) -> None:
    count, position = 0, ""
    while True:
        async with client.replay(topic, key="counter", start=position) as history:
            count += len([event async for event in history])
        position = str(history.position)
        with suppress(quipu.ConditionFailedError):
            await client.append(topic, **next_numbers(count, position))
        await asyncio.sleep(0.05)


async def main() -> None:
    async with quipu.aio.connect(sys.argv[1]) as client:
        await run(client)


asyncio.run(main())
