"""The blocking API of the Python library."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import quipu
import quipu.aio
from trial import CONCURRENCY, MIDDLE, Trial


class Tally:
    """Counts records on any thread, and stops the client at the last one."""

    def __init__(self, trial: Trial, client: quipu.Client | quipu.aio.Client) -> None:
        self.expected = trial.expected
        self.client = client
        self.offsets: set[int] = set()

    def __len__(self) -> int:
        return len(self.offsets)

    def add(self, record: quipu.Record) -> None:
        self.offsets.add(record.offset)
        if len(self.offsets) == self.expected:
            self.client.stop()


@contextmanager
def timed(trial: Trial) -> Iterator[quipu.Client]:
    with quipu.connect(trial.address) as client, trial.timed():
        yield client


def produce(trial: Trial) -> None:
    with timed(trial) as client, client.producer(trial.name) as producer:
        for key, value in trial.records:
            producer.send(value, key=key)


def replay(trial: Trial, key: bytes | None = None) -> int:
    with timed(trial) as client:
        return sum(1 for _ in client.replay(trial.name, key=key))


def search_key(trial: Trial) -> int:
    return replay(trial, trial.records[0].key)


def history(trial: Trial) -> int:
    with timed(trial) as client:
        return sum(1 for key, _ in trial.lookups for _ in client.replay(trial.name, key=key))


def latest(trial: Trial) -> int:
    with timed(trial) as client:
        return sum(client.latest(trial.name, key).record is not None for key, _ in trial.lookups)


def replay_by_event_time(trial: Trial) -> int:
    with timed(trial) as client:
        return sum(1 for _ in client.replay(trial.name, start=quipu.EventTime(MIDDLE)))


def consume(trial: Trial) -> int:
    with timed(trial) as client:
        tally = Tally(trial, client)
        for record in client.consume(trial.name, group=trial.name):
            tally.add(record)
    return len(tally)


def transform(trial: Trial) -> int:
    def copy(record: quipu.Record, transaction: quipu.Transaction) -> None:
        transaction.send(trial.output, record.value, key=record.key)
        tally.add(record)

    with timed(trial) as client:
        tally = Tally(trial, client)
        client.transform(trial.name, copy, group=trial.name)
    return len(tally)


def work(trial: Trial) -> int:
    with timed(trial) as client:
        tally = Tally(trial, client)
        client.work(trial.name, tally.add, concurrency=CONCURRENCY)
    return len(tally)


def work_atomically(trial: Trial) -> int:
    def advance(job: quipu.Job) -> None:
        with client.transaction() as transaction:
            transaction.ack(job)
            transaction.send(trial.output, job.value, key=job.key)
        tally.add(job)

    with timed(trial) as client:
        tally = Tally(trial, client)
        client.work(trial.name, advance, concurrency=CONCURRENCY)
    return len(tally)


def append(trial: Trial) -> None:
    with timed(trial) as client:
        for offset, (key, value) in enumerate(trial.records):
            client.append(trial.name, [value], key=key, unchanged_since=f"0:{offset}")


def request(trial: Trial) -> int:
    def echo(job: quipu.Job) -> None:
        client.reply(job, job.value or b"")

    echoes = 0
    with timed(trial) as client, ThreadPoolExecutor() as pool:
        service = pool.submit(client.work, trial.name, echo)
        try:
            for _, value in trial.records:
                echoes += client.request(trial.name, value, reply_topic=trial.output).value == value
        finally:
            client.stop()
        service.result()
    return echoes
