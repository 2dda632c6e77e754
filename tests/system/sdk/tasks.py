"""What the two Python programs of the conformance test share."""

import os
import socket

import quipu


def show(name: str, record: quipu.Record) -> None:
    os.write(1, f"{name} {record.partition} {record.offset} {record.value.decode()}\n".encode())


class Sink:
    """Stores records in the database, and checks the callbacks for its partitions."""

    def __init__(self, path: str) -> None:
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(path)
        self.database = connection.makefile("rw", buffering=1)
        self.owned: set[int] = set()

    def ask(self, *words: object) -> int:
        print(*words, file=self.database, flush=True)
        return int(self.database.readline())

    def assign(self, partitions: list[quipu.TopicPartition]) -> dict[quipu.TopicPartition, int]:
        for it in partitions:
            assert it.partition not in self.owned
            self.owned.add(it.partition)
        return {it: self.ask("offset", it.partition) for it in partitions}

    def drop(self, partitions: list[quipu.TopicPartition]) -> None:
        for it in partitions:
            self.owned.remove(it.partition)

    def callbacks(self) -> dict[str, object]:
        return {"on_assign": self.assign, "on_revoke": self.drop, "on_lost": self.drop}

    def store(self, record: quipu.Record) -> None:
        assert record.partition in self.owned
        self.ask("store", record.partition, record.offset, record.value.decode())


def next_numbers(count: int, position: str) -> dict[str, object]:
    """Returns the arguments of `append` for the task `count`."""
    condition = {"unchanged_since": position} if count else {"if_absent": True}
    return {"records": [str(count), str(count + 1)], "key": "counter", **condition}


def fields_of(record: quipu.Record) -> dict[str, object]:
    """Returns the arguments of `send` for the task `copy`."""
    fields = {name: getattr(record, name) for name in ("key", "value", "headers", "event_time")}
    return {**fields, "message_id": str(record.offset)}
