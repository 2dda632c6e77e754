"""Compares what the clients have reported with the guarantees. Nothing here performs I/O.

A value is the name of its sender and a number, such as `rust-17`.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from processes import expect

# Follows a value, to make its record long enough for a node to compress it.
PADDING = " padding" * 520
# A node that restarts can hold a message until its lease ends, and a member must join again.
REDELIVERY_DELAY_SECONDS = 45


class Record(NamedTuple):
    topic: str
    partition: int
    offset: int
    value: str


class Event(NamedTuple):
    """A line of a client: it has `sent`, `got` or `finished` a value."""

    time: float
    verb: str
    value: str


@dataclass(frozen=True)
class Interruption:
    """A restart in the primary or a switchover, until all clients have continued."""

    start: float
    end: float


def sender_of(value: str) -> str:
    return value.rpartition("-")[0]


def number_of(value: str) -> int:
    return int(value.rpartition("-")[2])


def expect_none(values: Iterable[object], failure: str) -> None:
    found = sorted(map(str, values))
    expect(not found, f"{failure}: {', '.join(found[:10])} ({len(found)} in all)")


def expect_once(topic: str, records: list[Record], acknowledged: set[str]) -> None:
    """Checks that a topic contains each acknowledged value, and no value twice."""
    counts = Counter(record.value for record in records)
    expect_none(acknowledged - counts.keys(), f"{topic} has lost acknowledged records")
    expect_none((value for value in counts if counts[value] > 1), f"{topic} has duplicates")


def expect_order(topic: str, records: list[Record]) -> None:
    """Checks that each partition contains the values of each sender in the order of sending."""
    last: dict[tuple[int, str], int] = {}
    for record in sorted(records):
        sequence = record.partition, sender_of(record.value)
        number = number_of(record.value)
        expect(last.get(sequence, -1) < number, f"{topic} has changed the order at {record}")
        last[sequence] = number


def expect_copy(name: str, copy: set[Record], before: set[Record], after: set[Record]) -> None:
    """Compares a copy with its original, which was read before and after the copy."""
    expect_none(before - copy, f"{name} lacks records")
    expect_none(copy - after, f"{name} has records that the primary lacks")


def count_redeliveries(
    name: str, events: list[Event], commit_seconds: float | None, interruptions: list[Interruption]
) -> int:
    """Counts the redeliveries to a client, and checks that the guarantees allow each one.

    A worker that reports `finished` has no `commit_seconds`, and may receive a value until then.
    Any other client may repeat only what it had not committed when an interruption began.
    """
    delivered: dict[str, float] = {}
    finished = set()
    count = 0
    for time, verb, value in events:
        if verb == "finished":
            finished.add(value)
        if verb != "got":
            continue
        expect(value not in finished, f"{name} has received {value} after finishing it")
        if value in delivered:
            count += 1
            earlier = delivered[value]
            is_allowed = commit_seconds is None or any(
                it.start - commit_seconds <= earlier <= it.end
                and it.start <= time <= it.end + REDELIVERY_DELAY_SECONDS
                for it in interruptions
            )
            expect(is_allowed, f"{name} has received {value} again after {time - earlier:.1f} s")
        delivered[value] = time
    return count
