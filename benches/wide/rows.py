"""The work to time: what each row prepares, and how it checks the result on the nodes."""

import random
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import batched

from interfaces import aws
from quipu.v1 import exchange_pb2, group_pb2, log_pb2, queue_pb2
from trial import MIDDLE_MS, ZONES, Record, Trial

type Step = Callable[[Trial], None]


@dataclass(frozen=True)
class Row:
    name: str
    # The function that does the work. Each interface that defines it has a cell in this row.
    operation: str
    # The number of records in the large input.
    size: int
    prepare: Step
    checks: Sequence[Step] = ()
    batch: int = 100


def empty_topic(trial: Trial, name: str = "") -> None:
    trial.admin.create_topic(name or trial.name, partitions=1, replicas=3)
    trial.topics.append(name or trial.name)


def store(trial: Trial, records: Sequence[Record], due_ms: Callable[[], int] | None = None) -> None:
    for batch in batched(records, 200, strict=False):
        request = log_pb2.ProduceRequest(topic=trial.name, partition=0)
        for key, value in batch:
            record = request.batch.records.add(key=key, value=value)
            if due_ms:
                record.headers.add(name="deliver-at-ms", value=b"%d" % due_ms())
        trial.admin.call(request)


def stream(trial: Trial) -> None:
    empty_topic(trial)
    store(trial, trial.records)


def stream_with_key(trial: Trial) -> None:
    stream(trial)
    trial.expected = sum(key == trial.records[0].key for key, _ in trial.records)


def stream_with_word(trial: Trial) -> None:
    stream(trial)
    trial.expected = sum(trial.word.encode() in value for _, value in trial.records)


def indexed_stream(trial: Trial) -> None:
    stream(trial)
    trial.look_up(100)
    # The first read by key builds the index.
    trial.admin.latest(trial.name, trial.records[0].key)


def stream_with_event_times(trial: Trial) -> None:
    empty_topic(trial)
    earlier = len(trial.records) // 2
    for batch in batched(enumerate(trial.records, MIDDLE_MS - earlier), 200, strict=False):
        request = log_pb2.ProduceRequest(topic=trial.name, partition=0)
        for time_ms, (key, value) in batch:
            request.batch.records.add(key=key, value=value, event_time_ms=time_ms)
        trial.admin.call(request)
    trial.expected -= earlier


def group(trial: Trial) -> None:
    stream(trial)
    trial.admin.create_group(trial.name, trial.name)


def empty_queue(trial: Trial, keyed: bool = False, filter: str = "") -> None:
    empty_topic(trial)
    trial.admin.create_queue(trial.name, trial.name, keyed=keyed, filter=filter)


def jobs(trial: Trial, keyed: bool = False) -> None:
    empty_queue(trial, keyed)
    store(trial, trial.records)


def filtered_jobs(trial: Trial) -> None:
    empty_queue(trial, filter="key <> 'other'")
    mixed = []
    for job in trial.records:
        mixed += [*[job._replace(key=b"other")] * 9, job]
    store(trial, mixed)


def failed_jobs(trial: Trial, are_dead: bool = False) -> None:
    jobs(trial)
    receipts: list[str] = []
    while len(receipts) < trial.expected:
        response = trial.admin.call(queue_pb2.ReceiveRequest(group=trial.name, max_records=1000))
        receipts += (job.receipt for job in response.deliveries)
    for batch in batched(receipts, 1000, strict=False):
        nack = queue_pb2.NackRequest(receipts=batch, error="outage", dead_letter=are_dead)
        if not are_dead:
            nack.retry_after_ms = 0
        trial.admin.call(nack)


def delayed_jobs(trial: Trial) -> None:
    empty_queue(trial)
    first_ms = int(time.time() * 1000) + 500
    last_ms = first_ms + 200
    store(trial, trial.records, partial(random.Random(0).randint, first_ms, last_ms))
    # The queue sets a job aside only if a worker asks for it before it is due.
    if trial.admin.call(queue_pb2.ReceiveRequest(group=trial.name, wait_ms=100)).deliveries:
        raise RuntimeError("the jobs were due before they were stored: the machine is too busy")
    time.sleep(max(0, last_ms / 1000 - time.time()))


def sqs_queue(trial: Trial, is_fifo: bool = False, is_full: bool = False) -> None:
    aws.create_queue(trial, is_fifo)
    if is_full:
        store(trial, trial.records)


def exchange(trial: Trial, kind: exchange_pb2.ExchangeType) -> None:
    """Binds a queue for each zone, so that each record reaches exactly one."""
    created = exchange_pb2.Exchange(name=trial.name, type=kind)
    trial.admin.call(exchange_pb2.CreateExchangeRequest(exchange=created))
    trial.has_exchange = True
    is_direct = kind == exchange_pb2.EXCHANGE_TYPE_DIRECT
    if is_direct:
        trial.records = [Record(key.partition(b".")[0], value) for key, value in trial.records]
    for zone in range(ZONES):
        queue = f"{trial.name}-{zone}"
        empty_topic(trial, queue)
        trial.admin.create_queue(queue, queue)
        key = f"zone{zone}" if is_direct else f"zone{zone}.*"
        binding = exchange_pb2.Binding(source=trial.name, destination=queue, key=key)
        trial.admin.call(exchange_pb2.BindRequest(binding=binding))


def with_output(prepare: Step) -> Step:
    def prepare_both(trial: Trial) -> None:
        prepare(trial)
        empty_topic(trial, trial.output)

    return prepare_both


def stored(trial: Trial) -> None:
    trial.expect("stored", sum(1 for topic in trial.topics for _ in trial.admin.replay(topic)))


def written(trial: Trial) -> None:
    trial.expect("wrote", sum(1 for _ in trial.admin.replay(trial.output)))


def finished(trial: Trial) -> None:
    """Checks the group or queue. Not every protocol waits until its acknowledgements are stored."""
    for _ in range(100):
        [offset] = trial.admin.call(group_pb2.FetchOffsetsRequest(group=trial.name)).offsets
        if offset.HasField("lag") and not (offset.lag or offset.delayed or offset.dead_letters):
            return
        time.sleep(0.02)
    raise AssertionError(f"records are unfinished: {offset}")


direct_exchange = partial(exchange, kind=exchange_pb2.EXCHANGE_TYPE_DIRECT)
topic_exchange = partial(exchange, kind=exchange_pb2.EXCHANGE_TYPE_TOPIC)
sqs_jobs = partial(sqs_queue, is_full=True)

ROWS = [
    Row("produce", "produce", 20_000, empty_topic, [stored]),
    Row("replay", "replay", 50_000, stream),
    Row("replay half by event time", "replay_by_event_time", 50_000, stream_with_event_times),
    Row("consume in a group", "consume", 50_000, group, [finished]),
    Row("search by key", "search_key", 50_000, stream_with_key),
    Row("history of a key, indexed", "history", 50_000, indexed_stream),
    Row("latest record of a key, indexed", "latest", 50_000, indexed_stream),
    Row("search for text", "search_text", 50_000, stream_with_word),
    Row("search with LIKE", "search_like", 50_000, stream_with_word),
    Row("transform", "transform", 10_000, with_output(group), [finished, written]),
    Row("plain jobs", "work", 5_000, jobs, [finished]),
    Row("keyed jobs", "work", 5_000, partial(jobs, keyed=True), [finished]),
    Row("filtered jobs, 1 of 10", "work", 5_000, filtered_jobs, [finished]),
    Row("retried jobs", "work", 5_000, failed_jobs, [finished]),
    Row("jobs delayed out of order", "work", 5_000, delayed_jobs, [finished]),
    Row("jobs in transactions", "work_atomically", 1_000, with_output(jobs), [finished, written]),
    Row("list dead letters", "list_dead_letters", 5_000, partial(failed_jobs, are_dead=True)),
    Row("publish to a direct exchange", "publish", 5_000, direct_exchange, [stored]),
    Row("publish to a topic exchange", "publish", 5_000, topic_exchange, [stored]),
    # SQS and SNS allow ten records in a call, so the other interfaces are limited likewise.
    Row("send by ten", "send", 2_000, sqs_queue, [stored], batch=10),
    Row("send by ten, FIFO", "send_fifo", 2_000, partial(sqs_queue, is_fifo=True), [stored], 10),
    Row("receive by ten", "receive", 2_000, sqs_jobs, [finished], batch=10),
    Row("receive by ten, FIFO", "receive", 2_000, partial(sqs_jobs, is_fifo=True), [finished], 10),
    Row("SNS publish by ten", "notify", 2_000, aws.create_subscription, [stored], batch=10),
    # This work takes a call for each record.
    Row("conditional append", "append", 500, empty_topic, [stored]),
    Row("request and reply", "request", 500, with_output(empty_queue), [finished]),
    Row("webhook", "serve_webhook", 500, stream, [finished]),
]
