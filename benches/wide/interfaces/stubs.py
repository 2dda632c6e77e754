"""Plain gRPC stubs in Python, with one call at a time."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from queue import SimpleQueue

from quipu.v1 import exchange_pb2, log_pb2, queue_pb2
from quipu.v1.exchange_pb2_grpc import ExchangeServiceStub
from quipu.v1.log_pb2_grpc import LogServiceStub
from quipu.v1.queue_pb2_grpc import QueueServiceStub
from quipu.v1.record_pb2 import LogRecord, RecordBatch
from trial import MIDDLE_MS, Record, Trial

import grpc

EARLIEST = log_pb2.OffsetSpec(boundary=log_pb2.LOG_BOUNDARY_EARLIEST)


class Stubs:
    def __init__(self, channel: grpc.Channel) -> None:
        self.log = LogServiceStub(channel)  # type: ignore[no-untyped-call]
        self.queue = QueueServiceStub(channel)  # type: ignore[no-untyped-call]
        self.exchange = ExchangeServiceStub(channel)  # type: ignore[no-untyped-call]

    def count(self, topic: str, key: bytes | None, start: log_pb2.OffsetSpec = EARLIEST) -> int:
        assign = log_pb2.ConsumeAssign(topic=topic, key=key, start=start)
        assign.end.boundary = log_pb2.LOG_BOUNDARY_LATEST
        responses = self.log.Consume(iter([log_pb2.ConsumeRequest(assign=assign)]))
        return sum(1 for response in responses for _ in response.data.records)


@contextmanager
def timed(trial: Trial) -> Iterator[Stubs]:
    with grpc.insecure_channel(trial.address) as channel:
        grpc.channel_ready_future(channel).result()
        stubs = Stubs(channel)
        with trial.timed():
            yield stubs


def encode(records: Iterable[Record]) -> list[LogRecord]:
    return [LogRecord(key=key, value=value) for key, value in records]


def produce(trial: Trial) -> None:
    with timed(trial) as stubs:
        for records in trial.batches():
            batch = RecordBatch(records=encode(records))
            stubs.log.Produce(log_pb2.ProduceRequest(topic=trial.name, batch=batch))


def replay(trial: Trial, key: bytes | None = None) -> int:
    with timed(trial) as stubs:
        return stubs.count(trial.name, key)


def search_key(trial: Trial) -> int:
    return replay(trial, trial.records[0].key)


def history(trial: Trial) -> int:
    with timed(trial) as stubs:
        return sum(stubs.count(trial.name, key) for key, _ in trial.lookups)


def latest(trial: Trial) -> int:
    requests = [log_pb2.FetchLatestRequest(topic=trial.name, key=key) for key, _ in trial.lookups]
    with timed(trial) as stubs:
        return sum(stubs.log.FetchLatest(request).HasField("record") for request in requests)


def replay_by_event_time(trial: Trial) -> int:
    with timed(trial) as stubs:
        return stubs.count(trial.name, None, log_pb2.OffsetSpec(event_time_ms=MIDDLE_MS))


def consume(trial: Trial) -> int:
    received = 0
    requests = SimpleQueue[log_pb2.ConsumeRequest | None]()
    requests.put(log_pb2.ConsumeRequest(join={"group": trial.name}))
    with timed(trial) as stubs:
        for response in stubs.log.Consume(iter(requests.get, None)):
            if response.HasField("data"):
                data = response.data
                received += sum(1 for _ in data.records)
                done = {"assignment_id": data.assignment_id, "next_offset": data.next_offset}
                requests.put(log_pb2.ConsumeRequest(commit={"offsets": [done]}))
                if received >= trial.expected:
                    requests.put(log_pb2.ConsumeRequest(leave={}))
    requests.put(None)
    return received


def work(trial: Trial) -> int:
    received = 0
    request = queue_pb2.ReceiveRequest(group=trial.name, max_records=trial.batch, wait_ms=5000)
    with timed(trial) as stubs:
        while received < trial.expected and (jobs := stubs.queue.Receive(request).deliveries):
            stubs.queue.Ack(queue_pb2.AckRequest(receipts=[job.receipt for job in jobs]))
            received += len(jobs)
    return received


send = produce
receive = work


def list_dead_letters(trial: Trial) -> int:
    received = 0
    request = queue_pb2.ListFailedRecordsRequest(filter={"group": trial.name}, with_records=True)
    with timed(trial) as stubs:
        while True:
            page = stubs.queue.ListFailedRecords(request)
            received += sum(bool(letter.record.value) for letter in page.records)
            if not page.next_page_token:
                return received
            request.page_token = page.next_page_token


def publish(trial: Trial) -> None:
    with timed(trial) as stubs:
        for records in trial.batches():
            request = exchange_pb2.PublishRequest(exchange=trial.name, records=encode(records))
            stubs.exchange.Publish(request)


def append(trial: Trial) -> None:
    with timed(trial) as stubs:
        for offset, record in enumerate(trial.records):
            batch = RecordBatch(records=encode([record]))
            request = log_pb2.ProduceRequest(topic=trial.name, batch=batch)
            request.unchanged_since.offsets[0] = offset
            stubs.log.Produce(request)
