"""JSON over one HTTP/1.1 connection: the calls of the API, and `/topics/NAME`."""

import json
from base64 import b64encode
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from typing import Any
from urllib.parse import urlencode

from trial import MIDDLE, Record, Trial


class Connection(HTTPConnection):
    def fetch(self, path: str, body: bytes | None = None, **query: object) -> bytes:
        self.request("POST" if body else "GET", f"{path}?{urlencode(query)}".rstrip("?"), body)
        response = self.getresponse()
        if response.status != 200:
            raise RuntimeError(f"status {response.status}: {response.read().decode()}")
        return response.read()

    def count(self, topic: str, query: dict[str, str]) -> int:
        lines = self.fetch(f"/topics/{topic}", None, **query)
        return sum("offset" in json.loads(line) for line in lines.splitlines())

    def call(self, method: str, **request: object) -> Any:
        return json.loads(self.fetch(f"/quipu.v1.{method}", json.dumps(request).encode()))


@contextmanager
def timed(trial: Trial) -> Iterator[Connection]:
    with closing(Connection(trial.address)) as node:
        node.connect()
        with trial.timed():
            yield node


def encode(records: Iterable[Record]) -> list[dict[str, str]]:
    return [{"key": b64encode(k).decode(), "value": b64encode(v).decode()} for k, v in records]


def produce(trial: Trial) -> None:
    with timed(trial) as node:
        for records in trial.batches():
            node.call("LogService/Produce", topic=trial.name, batch={"records": encode(records)})


def replay(trial: Trial, **query: str) -> int:
    with timed(trial) as node:
        return node.count(trial.name, {"from": "earliest", **query})


def search_key(trial: Trial) -> int:
    return replay(trial, filter=f"key = '{trial.records[0].key.decode()}'")


def history(trial: Trial) -> int:
    queries = [{"key": key.decode(), "from": "earliest"} for key, _ in trial.lookups]
    with timed(trial) as node:
        return sum(node.count(trial.name, query) for query in queries)


def latest(trial: Trial) -> int:
    queries = [{"key": key.decode(), "last": "1"} for key, _ in trial.lookups]
    with timed(trial) as node:
        return sum(node.count(trial.name, query) for query in queries)


def replay_by_event_time(trial: Trial) -> int:
    return replay(trial, **{"from": f"event:{MIDDLE.isoformat()}"})


def search_text(trial: Trial) -> int:
    return replay(trial, contains=trial.word)


def search_like(trial: Trial) -> int:
    return replay(trial, filter=f"value LIKE '%{trial.word}%'")


def work(trial: Trial) -> int:
    received = 0
    request = {"group": trial.name, "maxRecords": trial.batch, "waitMs": 5000}
    with timed(trial) as node:
        while received < trial.expected:
            if not (jobs := node.call("QueueService/Receive", **request).get("deliveries")):
                break
            node.call("QueueService/Ack", receipts=[job["receipt"] for job in jobs])
            received += len(jobs)
    return received


send = produce
receive = work


def list_dead_letters(trial: Trial) -> int:
    received = 0
    request = {"filter": {"group": trial.name}, "withRecords": True}
    with timed(trial) as node:
        while True:
            page = node.call("QueueService/ListFailedRecords", **request)
            received += sum("value" in letter["record"] for letter in page["records"])
            if not page.get("next_page_token"):
                return received
            request["page_token"] = page["next_page_token"]


def publish(trial: Trial) -> None:
    with timed(trial) as node:
        for records in trial.batches():
            node.call("ExchangeService/Publish", exchange=trial.name, records=encode(records))


def append(trial: Trial) -> None:
    with timed(trial) as node:
        for offset, (key, value) in enumerate(trial.records):
            node.fetch(f"/topics/{trial.name}", value, key=key, unchanged_since=f"0:{offset}")
