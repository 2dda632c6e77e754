"""The program of the conformance test for the asyncio API of the Python library.

See conformance/mod.rs.
"""

import asyncio
import os
import signal
import sys

import quipu.aio


def show(name: str, record: quipu.Record) -> None:
    os.write(1, f"{name} {record.partition} {record.offset} {record.value.decode()}\n".encode())


async def run(client: quipu.aio.Client) -> None:
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, client.stop)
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
            consumer = await client.consume("orders", group=group)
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

            member = await client.consume("orders", group=group, auto_commit=False, on_revoke=flush)
            async for record in member:
                await asyncio.sleep(0.01)
                pending.append(record)
                if len(pending) == 100:
                    await flush()
        case ["follow"]:
            async for record in client.follow("orders", start="earliest"):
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


async def main() -> None:
    async with quipu.aio.connect(sys.argv[1]) as client:
        await run(client)


asyncio.run(main())
