"""One run of one cell: its input, its topics and its stopwatch."""

import re
import resource
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import cached_property
from itertools import batched, count
from typing import NamedTuple

from cluster import Cluster, processor_seconds
from quipu.v1.exchange_pb2 import DeleteExchangeRequest
from quipu.v1.topic_pb2 import DeleteTopicRequest, DescribeTopicRequest

# Handlers that a library's worker runs at once.
CONCURRENCY = 16
RECORDS_PER_KEY = 5
ZONES = 4
# The event time of the record in the middle of the input. The drivers repeat it.
MIDDLE_MS = 10**12
MIDDLE = datetime.fromtimestamp(MIDDLE_MS / 1000, UTC)

_numbers = count()


class Record(NamedTuple):
    key: bytes
    value: bytes


class Cost(NamedTuple):
    """Processor time for each record, in microseconds."""

    client: float
    nodes: float


class Trial:
    def __init__(self, cluster: Cluster, operation: str, batch: int, values: list[bytes]) -> None:
        self.cluster = cluster
        self.admin = cluster.admin
        self.operation = operation
        # Records in each call, for interfaces that leave batching to the application.
        self.batch = batch
        # Names the topic, and the queue, group or exchange that belongs to it.
        self.name = f"trial{next(_numbers)}"
        # The topic for results and replies.
        self.output = f"{self.name}-output"
        self.topics: list[str] = []
        self.has_exchange = False
        keys = max(1, len(values) // RECORDS_PER_KEY)
        self.records = [Record(key_of(n % keys), value) for n, value in enumerate(values)]
        # The number of records that the work must yield.
        self.expected = len(values)
        # The records whose keys the work looks up. If there are any, costs count these.
        self.lookups: list[Record] = []
        self.cost: Cost | None = None

    @cached_property
    def address(self) -> str:
        """The leader of the first topic, so that no cell pays for forwarding by chance."""
        topic = self.admin.call(DescribeTopicRequest(name=self.topics[0])).topic
        return self.cluster.addresses[topic.partitions[0].leader_id]

    @cached_property
    def word(self) -> str:
        """The text to search for. It is long, and therefore rare."""
        text = b" ".join(record.value for record in self.records[:10]).decode()
        return str(max(re.findall("[A-Za-z0-9]+", text), key=len))

    def look_up(self, count: int) -> None:
        """Makes the work look up the keys of the first records."""
        self.lookups = self.records[:count]
        self.expected = len(self.lookups)
        if self.operation == "history":
            lengths = Counter(key for key, _ in self.records)
            self.expected = sum(lengths[key] for key, _ in self.lookups)

    def batches(self) -> Iterator[tuple[Record, ...]]:
        return batched(self.records, self.batch, strict=False)

    @contextmanager
    def timed(self, *pids: int) -> Iterator[None]:
        """Measures the block, and subtracts nothing.

        The client's time is that of this process, of the children that end in the block, and of
        the running processes `pids`.
        """

        def read_clocks() -> tuple[float, float]:
            children = resource.getrusage(resource.RUSAGE_CHILDREN)
            client = time.process_time() + children.ru_utime + children.ru_stime
            return client + sum(map(processor_seconds, pids)), self.cluster.processor_seconds()

        time.sleep(0.05)  # The slowest follower may still be storing the input.
        before = read_clocks()
        yield
        spent = (end - start for start, end in zip(before, read_clocks(), strict=True))
        units = len(self.lookups or self.records)
        self.cost = Cost(*(seconds * 1e6 / units for seconds in spent))

    def expect(self, verb: str, records: int | None) -> None:
        if records != self.expected:
            raise AssertionError(f"{verb} {records} records instead of {self.expected}")

    def clean_up(self) -> None:
        """Deletes the topics, whose heartbeats would count towards later cells."""
        if self.has_exchange:
            self.admin.call(DeleteExchangeRequest(name=self.name, force=True))
        for topic in self.topics:
            self.admin.call(DeleteTopicRequest(name=topic))


def key_of(user: int) -> bytes:
    return f"zone{user % ZONES}.user{user}".encode()
