"""The asyncio API of the Python library."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import quipu.aio
from trial import CONCURRENCY, Trial

from .threads import Tally


@asynccontextmanager
async def timed(trial: Trial) -> AsyncIterator[quipu.aio.Client]:
    async with quipu.aio.connect(trial.address) as client:
        with trial.timed():
            yield client


async def produce(trial: Trial) -> None:
    async with timed(trial) as client, client.producer(trial.name) as producer:
        for key, value in trial.records:
            await producer.send(value, key=key)


async def replay(trial: Trial, key: bytes | None = None) -> int:
    async with timed(trial) as client, client.replay(trial.name, key=key) as reader:
        return sum([1 async for _ in reader])


async def search_key(trial: Trial) -> int:
    return await replay(trial, trial.records[0].key)


async def consume(trial: Trial) -> int:
    async with timed(trial) as client, client.consume(trial.name, group=trial.name) as consumer:
        tally = Tally(trial, client)
        async for record in consumer:
            tally.add(record)
    return len(tally)


async def transform(trial: Trial) -> int:
    async def copy(record: quipu.Record, transaction: quipu.aio.Transaction) -> None:
        transaction.send(trial.output, record.value, key=record.key)
        tally.add(record)

    async with timed(trial) as client:
        tally = Tally(trial, client)
        await client.transform(trial.name, copy, group=trial.name)
    return len(tally)


async def work(trial: Trial) -> int:
    async def handle(job: quipu.Job) -> None:
        tally.add(job)

    async with timed(trial) as client:
        tally = Tally(trial, client)
        await client.work(trial.name, handle, concurrency=CONCURRENCY)
    return len(tally)


async def work_atomically(trial: Trial) -> int:
    async def advance(job: quipu.Job) -> None:
        async with client.transaction() as transaction:
            transaction.ack(job)
            transaction.send(trial.output, job.value, key=job.key)
        tally.add(job)

    async with timed(trial) as client:
        tally = Tally(trial, client)
        await client.work(trial.name, advance, concurrency=CONCURRENCY)
    return len(tally)


async def append(trial: Trial) -> None:
    async with timed(trial) as client:
        for offset, (key, value) in enumerate(trial.records):
            await client.append(trial.name, [value], key=key, unchanged_since=f"0:{offset}")


async def request(trial: Trial) -> int:
    echoes = 0
    async with timed(trial) as client, asyncio.TaskGroup() as tasks:
        tasks.create_task(client.work(trial.name, lambda job: client.reply(job, job.value or b"")))
        for _, value in trial.records:
            reply = await client.request(trial.name, value, reply_topic=trial.output)
            echoes += reply.value == value
        client.stop()
    return echoes
